//! The tools, the kernel module, the program and its units.
//!
//! A static program installs the files of the Debian package in the package's places, so that the package can replace them later.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use storage_server::ServerConfig;

use super::login::SHELL;
use super::step::Step;
use super::system::{self, has, has_systemd, tool};
use super::{Plan, activation};
use crate::instance::Instance;

pub(super) const PROGRAM: &str = "/usr/bin/rds-csi";
const THIS_PROGRAM: &str = "/proc/self/exe";
const POOL_UNIT: &str = "/usr/lib/systemd/system/rds-csi-pool.service";

/// Path, content and mode.
const FILES: [(&str, &str, u32); 9] = [
    (
        "/etc/needrestart/conf.d/rds-csi.conf",
        include_str!("../../../../deploy/server/needrestart.conf"),
        0o644,
    ),
    ("/usr/lib/rds-csi/drbd-handler", include_str!("../../../../deploy/server/drbd-handler"), 0o755),
    (
        "/usr/lib/systemd/system/rds-csi-pair.service",
        include_str!("../../../../deploy/server/rds-csi-pair.service"),
        0o644,
    ),
    (
        "/usr/lib/systemd/system/rds-csi-pair@.service",
        include_str!("../../../../deploy/server/rds-csi-pair@.service"),
        0o644,
    ),
    (
        "/usr/lib/systemd/system/rds-csi-exports@.service",
        include_str!("../../../../deploy/server/rds-csi-exports@.service"),
        0o644,
    ),
    (
        "/usr/lib/systemd/system/rds-csi-pool@.service",
        include_str!("../../../../deploy/server/rds-csi-pool@.service"),
        0o644,
    ),
    (
        "/usr/lib/systemd/system/rds-csi-exports.service",
        include_str!("../../../../deploy/server/rds-csi-exports.service"),
        0o644,
    ),
    (POOL_UNIT, include_str!("../../../../deploy/server/rds-csi-pool.service"), 0o644),
    (SHELL, include_str!("../../../../deploy/server/serve"), 0o755),
];

/// The units' names up to 0.3.0, and their present ones.
const ALIASES: [(&str, &str); 2] = [
    ("/usr/lib/systemd/system/rds-csi-space.service", "rds-csi-pool.service"),
    ("/usr/lib/systemd/system/rds-csi-space@.service", "rds-csi-pool@.service"),
];

/// A tool, its package for apt-get, and its package for dnf.
const TOOLS: [(&str, &str, &str); 4] = [
    ("mkfs.xfs", "xfsprogs", "xfsprogs"),
    ("nft", "nftables", "nftables"),
    ("setpriv", "util-linux", "util-linux"),
    ("useradd", "passwd", "shadow-utils"),
];

const TOOLS_OF_PAIR: [(&str, &str, &str); 3] = [
    ("arping", "iputils-arping", "iputils"),
    ("drbdmeta", "drbd-utils", "drbd-utils"),
    ("losetup", "mount", "util-linux"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Installer {
    Apt,
    Dnf,
}

impl Installer {
    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Apt => "apt-get",
            Self::Dnf => "dnf",
        }
    }

    pub(super) fn install(self, packages: &[&str]) -> Result<()> {
        let options: &[&str] = match self {
            Self::Apt => {
                // The first completes an installation that was killed. If either fails and that matters, so does the next call.
                tool("dpkg", &["--configure", "--pending"]).succeeds();
                tool("apt-get", &["update"]).succeeds();
                // A new machine may be installing its updates.
                &[
                    "install",
                    "--yes",
                    "--reinstall",
                    "--no-remove",
                    "--no-install-recommends",
                    "-oDPkg::Lock::Timeout=600",
                ]
            }
            Self::Dnf => &["install", "--assumeyes"],
        };
        tool(self.program(), &[options, packages].concat()).run().map(drop)
    }
}

pub(super) fn examine_system(plan: &mut Plan) {
    if !has_systemd() {
        plan.problems.push(
            "systemd does not run on this machine; the server needs it to restore its exports at boot"
                .to_owned(),
        );
    }
    plan.add(packages(&TOOLS));
    plan.add(module("nvmet-tcp"));
}

pub(super) fn examine_for_pair(plan: &mut Plan, config: &ServerConfig) {
    // A pair that exists is still upgraded, and the check warns. Set-up removes no package.
    if config.pair.is_none() {
        let help = tool("arping", &["-h"]).run().unwrap_or_default();
        plan.accept(storage_server::pair::check_arping(&help).map_err(Into::into));
    }
    plan.add(packages(&TOOLS_OF_PAIR));
    plan.add(module("drbd"));
}

pub(super) fn for_encryption(with_tpm: bool) -> Result<Vec<Step>> {
    // The second package also reads crypttab at boot.
    let mut tools = vec![
        ("cryptsetup", "cryptsetup-bin", "cryptsetup"),
        ("systemd-cryptenroll", "systemd-cryptsetup", "systemd-udev"),
    ];
    // For its libraries, which systemd loads, and whose packages have other names in each release.
    tools.extend(with_tpm.then_some(("tpm2", "tpm2-tools", "tpm2-tools")));
    // The kernel loads it on demand.
    module("dm-crypt")?;
    packages(&tools)
}

fn packages(tools: &[(&str, &'static str, &'static str)]) -> Result<Vec<Step>> {
    let installer = [Installer::Apt, Installer::Dnf].into_iter().find(|installer| has(installer.program()));
    let is_half_installed = |package| {
        installer == Some(Installer::Apt)
            && tool("dpkg-query", &["--show", "--showformat=${db:Status-Status}", package])
                .run()
                .is_ok_and(|status| status.starts_with("half-") || status == "unpacked")
    };
    let missing: Vec<_> = tools
        .iter()
        .copied()
        .filter(|(tool, apt, _)| !has(tool) || is_half_installed(apt))
        .map(|(_, apt, dnf)| if installer == Some(Installer::Dnf) { dnf } else { apt })
        .collect();
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let installer = installer
        .with_context(|| format!("install {}; there is neither apt-get nor dnf", missing.join(", ")))?;
    Ok(vec![Step::Install(installer, missing)])
}

fn module(name: &'static str) -> Result<Vec<Step>> {
    if Path::new("/sys/module").join(name.replace('-', "_")).exists() {
        return Ok(Vec::new());
    }
    tool("modprobe", &["--dry-run", name]).run().map_err(|error| {
        anyhow!(
            "the kernel module {name} is not available: {error:#}. On Ubuntu, install linux-image-generic and reboot"
        )
    })?;
    Ok(vec![Step::LoadModule(name)])
}

pub(super) fn examine_files(plan: &mut Plan, instance: &Instance, config: &ServerConfig, is_pair: bool) {
    if config.directory != instance.usual_directory() {
        let content = format!("[Unit]\nRequiresMountsFor={}\n", config.directory.display());
        plan.add(file(
            &format!("/etc/systemd/system/{}.d/pool.conf", instance.exports_unit()),
            content.into(),
            0o644,
        ));
    }
    let Some(is_installed) = plan.accept(is_this_program_installed()) else { return };
    if tool("dpkg-query", &["--search", PROGRAM]).succeeds() {
        if !is_installed && is_pair {
            plan.problems.push(format!("{PROGRAM} belongs to a package of another version, which may not know pairs; run setup with {PROGRAM}, after an upgrade of the package"));
        } else if !is_installed && instance.0.is_some() {
            // An older package would serve its first pool to the new user.
            plan.problems.push(format!("--pool: {PROGRAM} belongs to a package of another version; run setup with {PROGRAM}, after an upgrade of the package"));
        } else if !Path::new(POOL_UNIT).exists() {
            plan.problems.push(format!(
                "{PROGRAM} belongs to an older package, which lacks the pool's service; upgrade the package"
            ));
        } else if !is_installed {
            plan.warnings
                .push(format!("{PROGRAM} belongs to a package, and stays; upgrade it with a new package"));
        }
        return;
    }
    examine_static_files(plan, is_installed);
}

pub(super) fn examine_upgrade(plan: &mut Plan) {
    let Some(is_installed) = plan.accept(is_this_program_installed()) else { return };
    if !tool("dpkg-query", &["--search", PROGRAM]).succeeds() {
        examine_static_files(plan, is_installed);
    } else if !is_installed {
        plan.problems.push(format!("{PROGRAM} belongs to a package; install the new package instead"));
    }
}

fn examine_static_files(plan: &mut Plan, is_installed: bool) {
    if !is_installed {
        plan.add(refuse_downgrade().map(|()| vec![Step::InstallProgram]));
    }
    for (path, content, mode) in FILES {
        plan.add(file(path, content.into(), mode));
    }
    for (path, target) in ALIASES {
        if !std::fs::read_link(path).is_ok_and(|found| found == Path::new(target)) {
            plan.steps.push(Step::Link { path, target });
        }
    }
}

/// What a static program installs for all pools; the program is last.
pub(super) fn installed_paths() -> Vec<PathBuf> {
    let (aliases, files) = (ALIASES.map(|(path, _)| path), FILES.map(|(path, ..)| path));
    aliases.into_iter().chain(files).chain([PROGRAM]).map(PathBuf::from).collect()
}

/// The step that writes a file, unless it has this content.
pub(super) fn file(path: &str, content: Vec<u8>, mode: u32) -> Result<Vec<Step>> {
    let is_current = system::read(path)?.is_some_and(|found| found == content);
    Ok(if is_current { Vec::new() } else { vec![Step::Write { path: path.into(), content, mode }] })
}

fn is_this_program_installed() -> Result<bool> {
    let size = |path| std::fs::metadata(path).map(|found| found.len()).ok();
    Ok(size(PROGRAM) == size(THIS_PROGRAM) && system::read(PROGRAM)? == system::read(THIS_PROGRAM)?)
}

pub(super) fn install_program() -> Result<()> {
    let program = std::fs::read(THIS_PROGRAM).context("cannot read this program")?;
    system::write(Path::new(PROGRAM), &program, 0o755)
}

fn refuse_downgrade() -> Result<()> {
    let numbers =
        |version: &str| version.split(['.', '-']).map_while(|part| part.parse().ok()).collect::<Vec<u64>>();
    // A program that is missing or does not run is replaced.
    let printed = tool(PROGRAM, &["--version"]).run().unwrap_or_default();
    let (installed, own) = (printed.split_whitespace().nth(1).unwrap_or_default(), env!("CARGO_PKG_VERSION"));
    ensure!(
        numbers(installed) <= numbers(own),
        "{PROGRAM} has version {installed}, which is newer than this program's {own}; run setup with {PROGRAM}"
    );
    Ok(())
}

/// Whether the unit is enabled and active, with its present file.
pub(super) fn is_running(unit: &str) -> bool {
    let state =
        tool("systemctl", &["show", "--property=UnitFileState,ActiveState,NeedDaemonReload", unit]).run();
    state.is_ok_and(|state| {
        let wanted = ["UnitFileState=enabled", "ActiveState=active", "NeedDaemonReload=no"];
        wanted.iter().all(|wanted| state.lines().any(|line| line == *wanted))
    })
}

/// Has to be last, because it looks at the other steps.
pub(super) fn examine_unit(plan: &mut Plan, instance: &Instance, config: &ServerConfig) {
    if !is_running(&instance.exports_unit())
        || !activation::is_done(instance, config)
        || plan.steps.iter().any(|step| {
            matches!(
                step,
                Step::Write { .. } | Step::Link { .. } | Step::InstallProgram | Step::CreateUser(_)
            )
        })
    {
        plan.steps.push(Step::StartUnit(instance.clone()));
    }
}
