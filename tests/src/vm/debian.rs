//! A machine as a new user has it: Debian with systemd and sshd, root's SSH login, and the empty disks `/dev/vdb` and `/dev/vdc`.
//!
//! It has nothing of the driver. `tests/vm/prepare` makes its system's disk for each [`Role`].

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use routeros_simulator::generate_client_key;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::artifacts::{Artifacts, Kernel};
use super::cpio::Archive;
use super::directory::LabDirectory;
use super::machine::{Link, Machine, MachineSettings, initrd_path};
use super::modules;

const DISK_BYTES: u64 = 8 << 30;
/// The system's disk of a node that has the images of KubeVirt.
const LARGE_SYSTEM_DISK: &str = "12G";

/// Time limit of a boot and of a script, which only ends one that hangs.
const LIMIT: Duration = Duration::from_secs(1_200);
const POLL: Duration = Duration::from_secs(2);

/// What is installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It lacks xfsprogs, nftables and sudo, which `apt-get` finds on its own disk.
    Server,
    /// The same with disks of this size, and with precedence over the other machines. A starved server completes no login in time,
    /// and the controllers' retries keep it starved.
    ServerWith { disk_mib: u64 },
    /// It has containerd, crun and the CNI plugins.
    Node,
    /// The same with [`Kernel::Old`], which has no NVMe authentication.
    OldNode,
    /// The same on User-Mode Linux, with room for VMs. It can read the host's files, below `/host`.
    UserModeNode,
}

/// Where a machine is connected.
#[derive(Debug, Clone, Copy)]
pub struct Port {
    /// The machine's, in a network with a prefix of 24 bits. Its last byte must be unique.
    pub address: Ipv4Addr,
    pub gateway: Ipv4Addr,
    /// A bridge in this network namespace, which has the gateway's address.
    pub bridge: &'static str,
}

/// Dropping it cuts its power. Its files stay in `target/vm/lab-NAME`.
#[derive(Debug)]
pub struct DebianMachine {
    machine: Machine,
    role: Role,
    address: Ipv4Addr,
    directory: LabDirectory,
}

impl DebianMachine {
    /// Boots a new machine, and waits for its login. It needs root, for a tap device with the machine's name.
    pub async fn start(artifacts: &Artifacts, name: &str, role: Role, port: Port) -> Result<Self> {
        let directory = LabDirectory::claim(artifacts.lab(name))?;
        let path = directory.path();
        let (image, kernel, memory_mib) = match role {
            Role::Server | Role::ServerWith { .. } => (artifacts.debian("server")?, Kernel::New, 768),
            Role::Node => (artifacts.debian("node")?, Kernel::New, 2_048),
            Role::OldNode => (artifacts.debian("node")?, Kernel::Old, 2_048),
            Role::UserModeNode => (artifacts.debian("node")?, Kernel::UserMode, 4_096),
        };
        let disks = vec![path.join("system.img"), path.join("empty.img"), path.join("further.img")];
        succeed(Command::new("cp").arg("--sparse=always").arg(image).arg(&disks[0])).await?;
        if role == Role::UserModeNode {
            succeed(Command::new("resize2fs").arg(&disks[0]).arg(LARGE_SYSTEM_DISK)).await?;
        }
        if role == Role::OldNode {
            let add = r#"mount --mkdir -o loop "$1" "$1.root"; trap 'umount "$1.root"' EXIT
                cp -a "$2" "$1.root/usr/lib/modules"; depmod --basedir "$1.root" "${2##*/}""#;
            succeed(
                Command::new("sh").args(["-ec", add, "sh"]).arg(&disks[0]).arg(artifacts.modules(kernel)?),
            )
            .await?;
        }
        let disk_bytes = if let Role::ServerWith { disk_mib } = role { disk_mib << 20 } else { DISK_BYTES };
        disks[1..].iter().try_for_each(|disk| File::create(disk)?.set_len(disk_bytes))?;
        succeed(Command::new("ip").args(["tuntap", "add", name, "mode", "tap"])).await?;
        succeed(Command::new("ip").args(["link", "set", name, "master", port.bridge, "up"])).await?;
        write_initrd(artifacts, kernel, path, port, &generate_client_key(&path.join("root-key"))?)?;
        fs::write(path.join("ssh_config"), ssh_config(path))?;
        let settings = MachineSettings {
            name: "debian".to_owned(),
            kernel,
            forwards: Vec::new(),
            link: Link::Tap(name.to_owned()),
            memory_mib,
            number: port.address.octets()[3],
            disks,
            can_discard: true,
            extras: None,
            more_arguments: Vec::new(),
            directory: path.to_owned(),
        };
        let mut debian =
            Self { machine: Machine::new(artifacts, settings), role, address: port.address, directory };
        if matches!(role, Role::ServerWith { .. }) {
            debian.machine.give_precedence();
        }
        debian.boot().await?;
        Ok(debian)
    }

    /// With `-F` and this file, `ssh` and `scp` log in as root without a question.
    pub fn ssh_config(&self) -> PathBuf {
        self.directory.path().join("ssh_config")
    }

    /// Runs a script as root, in `sh -e` over SSH.
    pub async fn try_sh(&self, script: &str) -> Result<Output> {
        self.ssh(script, Stdio::null()).await
    }

    async fn ssh(&self, script: &str, input: Stdio) -> Result<Output> {
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(self.ssh_config()).arg(format!("root@{}", self.address));
        ssh.arg(format!("set -e; {script}")).stdin(input).kill_on_drop(true);
        timeout(LIMIT, ssh.output())
            .await
            .with_context(|| format!("hangs: {script}"))?
            .context("cannot run ssh")
    }

    /// The same, but fails if the script does. Returns its standard output.
    pub async fn sh(&self, script: &str) -> Result<String> {
        printed(script, &self.try_sh(script).await?)
    }

    /// The same with a file as the script's standard input.
    pub async fn feed(&self, script: &str, input: &Path) -> Result<String> {
        if self.role == Role::UserModeNode {
            return self.sh(&format!("exec <'/host{}'; {script}", input.canonicalize()?.display())).await;
        }
        let file = File::open(input).with_context(|| format!("cannot open {}", input.display()))?;
        printed(script, &self.ssh(script, file.into()).await?)
    }

    pub fn cut_power(&mut self) -> Result<()> {
        self.machine.kill()
    }

    pub async fn reboot(&mut self) -> Result<()> {
        // The connection may end before the command's status arrives.
        self.try_sh("systemctl reboot").await?;
        self.wait_until_off().await?;
        self.boot().await
    }

    pub async fn wait_until_off(&mut self) -> Result<()> {
        timeout(LIMIT, self.machine.wait_until_off()).await.context("the machine does not shut down")?;
        Ok(())
    }

    /// Switches the machine on, and waits for its login.
    pub async fn boot(&mut self) -> Result<()> {
        self.boot_until(
            "systemctl is-system-running --wait || test $(systemctl is-system-running) = degraded",
        )
        .await
    }

    /// Switches the machine on, and waits until the script succeeds.
    pub async fn boot_until(&mut self, script: &str) -> Result<()> {
        self.machine.start()?;
        let deadline = Instant::now() + LIMIT;
        while let Err(error) = self.sh(script).await {
            if !self.machine.is_on() || Instant::now() > deadline {
                bail!(
                    "Debian does not boot: {error:#}\n{}{}",
                    self.machine.qemu_log(),
                    self.machine.console()
                );
            }
            sleep(POLL).await;
        }
        Ok(())
    }
}

fn printed(script: &str, Output { status, stdout, stderr }: &Output) -> Result<String> {
    let (stdout, stderr) = (String::from_utf8_lossy(stdout), String::from_utf8_lossy(stderr));
    ensure!(status.success(), "{script}\nfailed ({status}):\n{stdout}{stderr}");
    Ok(stdout.into_owned())
}

async fn succeed(command: &mut Command) -> Result<()> {
    printed(&format!("{command:?}"), &command.output().await?).map(drop)
}

fn ssh_config(directory: &Path) -> String {
    let directory = directory.display();
    format!(
        "IdentityFile \"{directory}/root-key\"\nIdentitiesOnly yes\nUserKnownHostsFile \"{directory}/known_hosts\"\n\
         StrictHostKeyChecking accept-new\nBatchMode yes\nConnectTimeout 60\nLogLevel ERROR\n"
    )
}

/// The initial RAM disk configures the network and root's key, and starts systemd.
fn write_initrd(
    artifacts: &Artifacts,
    kernel: Kernel,
    directory: &Path,
    port: Port,
    root_key: &str,
) -> Result<()> {
    let Port { address, gateway, .. } = port;
    let mut archive = Archive::default();
    let mut init = "#!/bin/busybox sh\nset -e\n/bin/busybox --install -s /bin
        mkdir -p /dev /system; mount -t devtmpfs dev /dev\n"
        .to_owned();
    if kernel == Kernel::UserMode {
        archive.add("modules.tar", &fs::read(artifacts.kernel(kernel)?.with_file_name("modules.tar"))?);
        init += "mount -t ext4 /dev/ubda /system; sed -i s/vda/ubda/ /system/etc/fstab
            tar -xf /modules.tar -C /system/usr/lib
            mkdir -p /system/host; mount -r -t hostfs none /system/host
            ip link set vec0 name eth1\n";
    } else {
        let wanted = ["virtio_pci", "virtio_blk", "virtio_net", "ext4"];
        for module in modules::in_order(&artifacts.modules(kernel)?, &wanted, directory)? {
            archive.add(&format!("{}.ko", module.name), &module.content);
            init += &format!("insmod /{}.ko\n", module.name);
        }
        init += "mount -t ext4 /dev/vda /system\n";
    }
    init += &format!(
        "ip addr add {address}/24 dev eth1; ip link set eth1 up; ip route add default via {gateway}
        mkdir -p /system/root/.ssh; echo '{root_key}' >/system/root/.ssh/authorized_keys
        exec switch_root /system /sbin/init\n"
    );
    archive.add("init", init.as_bytes());
    archive.add("bin/busybox", &fs::read(artifacts.busybox())?);
    Ok(fs::write(initrd_path(directory, kernel), archive.finish())?)
}
