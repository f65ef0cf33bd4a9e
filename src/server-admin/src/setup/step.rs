//! The changes of a plan. Each may be interrupted at any point, and repeated.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use storage_server::{Pool, PublicKey, ServerConfig};
use uuid::Uuid;

use super::activation;
use super::disk::Disk;
use super::kept_settings;
use super::kernel::Kernel;
use super::login;
use super::pair::PairStep;
use super::pool;
use super::protection::Protection;
use super::software::{self, Installer, PROGRAM};
use super::system::{self, tool};
use crate::instance::Instance;
use crate::setup::disk::fstab::FSTAB;
use crate::setup::encryption::luks::LuksStep;

pub(super) enum Step {
    Install(Installer, Vec<&'static str>),
    InstallKernel(Kernel),
    LoadModule(&'static str),
    InstallProgram,
    Write {
        path: PathBuf,
        content: Vec<u8>,
        mode: u32,
    },
    Link {
        path: &'static str,
        target: &'static str,
    },
    /// With the size of the file system, unless that is the whole disk.
    Format(Disk, Uuid, Option<u64>),
    Unmark(Disk),
    AddToFstab(String),
    Mount(Disk),
    Protect(Protection),
    Init,
    /// With the address that the cluster gets.
    RestoreSettings(Instance, Option<IpAddr>),
    CreateUser(Instance),
    Authorize(PathBuf, PublicKey),
    StartUnit(Instance),
    Activate,
    Pair(PairStep),
    Luks(LuksStep),
}

impl Step {
    pub(super) async fn apply(&self, config: &ServerConfig) -> Result<()> {
        match self {
            Self::Install(installer, packages) => installer.install(packages),
            Self::InstallKernel(kernel) => kernel.install(),
            Self::Pair(step) => step.apply(config),
            Self::Luks(step) => step.apply().await,
            Self::LoadModule(module) => tool("modprobe", &[module]).run().map(drop),
            Self::InstallProgram => software::install_program(),
            Self::Write { path, content, mode } => system::write(path, content, *mode),
            Self::Link { path, target } => system::link(Path::new(path), Path::new(target)),
            Self::Format(disk, uuid, bytes) => disk.format(*uuid, *bytes).await,
            Self::Unmark(disk) => disk.unmark(),
            Self::AddToFstab(line) => system::append(Path::new(FSTAB), line),
            Self::Mount(disk) => pool::mount(disk, &config.directory),
            Self::Protect(protection) => protection.apply(config),
            Self::Init => Ok(Pool::init(config).map(drop)?),
            Self::RestoreSettings(instance, address) => kept_settings::restore(instance, config, *address),
            Self::Activate => activation::activate(),
            Self::CreateUser(instance) => login::create_user(instance),
            Self::Authorize(file, key) => system::append(file, &key.authorized_line()),
            Self::StartUnit(instance) => {
                activation::activate()?;
                tool("systemctl", &["enable", "--now", &instance.exports_unit()]).run().map(drop)
            }
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Install(installer, packages) => {
                write!(f, "install {} with {}", packages.join(", "), installer.program())
            }
            Self::InstallKernel(kernel) => kernel.fmt(f),
            Self::Pair(step) => step.fmt(f),
            Self::Luks(step) => step.fmt(f),
            Self::LoadModule(module) => write!(f, "load the kernel module {module}"),
            Self::InstallProgram => write!(f, "write {PROGRAM}"),
            Self::Write { path, .. } => write!(f, "write {}", path.display()),
            Self::Link { path, target } => write!(f, "link {path} to {target}"),
            Self::Format(disk, ..) => {
                write!(f, "format {disk} ({}) with XFS", text::units::size(disk.size_bytes))
            }
            Self::Unmark(disk) => write!(f, "complete the interrupted formatting of {disk}"),
            Self::AddToFstab(line) => write!(f, "add to {FSTAB}: {line}"),
            Self::Mount(disk) => write!(f, "mount {disk}"),
            Self::Protect(protection) => protection.fmt(f),
            Self::Init => write!(f, "create the pool, unless the disk has one"),
            Self::RestoreSettings(instance, _) => {
                write!(f, "write the settings that the pool had to {}", instance.settings().display())
            }
            Self::Activate => write!(f, "restart the service of each pool; existing exports stay"),
            Self::CreateUser(instance) => write!(f, "create the user {}", instance.user()),
            Self::Authorize(_, key) => write!(f, "authorize the key {}", key.fingerprint()),
            Self::StartUnit(instance) => {
                let (service, exports) = (instance.pool_unit(), instance.exports_unit());
                write!(f, "enable and start {service} and {exports}; existing exports stay")
            }
        }
    }
}
