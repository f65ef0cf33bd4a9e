//! A machine as a new user has it: Debian with systemd and sshd, root's SSH login, and an empty disk `/dev/vdb`.
//!
//! It has nothing of the driver, and lacks xfsprogs, nftables and sudo, which `apt-get` finds on its own disk.
//! `tests/vm/prepare debian` makes that disk.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddrV4};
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
use super::machine::{GUEST_ADDRESS, Machine, MachineSettings, initrd_path};
use super::modules;

const FORWARDED_PORTS: [u16; 2] = [22, 4420];
const DISK_BYTES: u64 = 8 << 30;
/// Time limit of a boot and of a script, which only ends one that hangs.
const LIMIT: Duration = Duration::from_secs(1_200);
const POLL: Duration = Duration::from_secs(2);

/// Dropping it cuts its power. Its files stay in `target/vm/lab-NAME`.
#[derive(Debug)]
pub struct DebianMachine {
    machine: Machine,
    address: Ipv4Addr,
    directory: LabDirectory,
}

impl DebianMachine {
    /// Boots a new machine, and waits for its login. Ports 22 and 4420 of `address` are forwarded to it.
    ///
    /// The machine has that address too, so that it sees what its clients connect to. Their own address has to be another one,
    /// as after `ip route add local ADDRESS dev lo src OTHER`. A loopback address is only forwarded.
    pub async fn start(artifacts: &Artifacts, name: &str, address: Ipv4Addr) -> Result<Self> {
        let directory = LabDirectory::claim(artifacts.lab(name))?;
        let path = directory.path();
        let disks = vec![path.join("system.img"), path.join("empty.img")];
        let copied =
            Command::new("cp").arg("--sparse=always").arg(artifacts.debian()?).arg(&disks[0]).status();
        ensure!(copied.await?.success(), "cannot copy Debian's disk");
        File::create(&disks[1])?.set_len(DISK_BYTES)?;
        let inside = if address.is_loopback() { GUEST_ADDRESS } else { address };
        write_initrd(artifacts, path, inside, &generate_client_key(&path.join("root-key"))?)?;
        fs::write(path.join("ssh_config"), ssh_config(path))?;
        let forward = |port| (SocketAddrV4::new(address, port), SocketAddrV4::new(inside, port));
        let settings = MachineSettings {
            name: "debian".to_owned(),
            kernel: Kernel::New,
            forwards: FORWARDED_PORTS.map(forward).into(),
            segment_port: None,
            number: 1,
            disks,
            can_discard: true,
            extras: None,
            directory: path.to_owned(),
        };
        let mut debian = Self { machine: Machine::new(artifacts, settings), address, directory };
        debian.boot().await?;
        Ok(debian)
    }

    /// With `-F` and this file, `ssh` and `scp` log in as root without a question.
    pub fn ssh_config(&self) -> PathBuf {
        self.directory.path().join("ssh_config")
    }

    /// Runs a script as root, in `sh -e` over SSH.
    pub async fn try_sh(&self, script: &str) -> Result<Output> {
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(self.ssh_config()).arg(format!("root@{}", self.address));
        ssh.arg(format!("set -e; {script}")).stdin(Stdio::null()).kill_on_drop(true);
        timeout(LIMIT, ssh.output())
            .await
            .with_context(|| format!("hangs: {script}"))?
            .context("cannot run ssh")
    }

    /// The same, but fails if the script does. Returns its standard output.
    pub async fn sh(&self, script: &str) -> Result<String> {
        let Output { status, stdout, stderr } = self.try_sh(script).await?;
        let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        ensure!(status.success(), "{script}\nfailed ({status}):\n{stdout}{stderr}");
        Ok(stdout.into_owned())
    }

    pub async fn reboot(&mut self) -> Result<()> {
        // The connection may end before the command's status arrives.
        self.try_sh("systemctl reboot").await?;
        timeout(LIMIT, self.machine.wait_until_off()).await.context("the machine does not shut down")?;
        self.boot().await
    }

    async fn boot(&mut self) -> Result<()> {
        self.machine.start()?;
        let deadline = Instant::now() + LIMIT;
        while let Err(error) = self
            .sh("systemctl is-system-running --wait || test $(systemctl is-system-running) = degraded")
            .await
        {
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

fn ssh_config(directory: &Path) -> String {
    let directory = directory.display();
    format!(
        "IdentityFile \"{directory}/root-key\"\nIdentitiesOnly yes\nUserKnownHostsFile \"{directory}/known_hosts\"\n\
         StrictHostKeyChecking accept-new\nBatchMode yes\nConnectTimeout 60\nLogLevel ERROR\n"
    )
}

/// The initial RAM disk configures the network and root's key, and starts systemd.
fn write_initrd(artifacts: &Artifacts, directory: &Path, address: Ipv4Addr, root_key: &str) -> Result<()> {
    let wanted = ["virtio_pci", "virtio_blk", "virtio_net", "ext4"];
    let mut archive = Archive::default();
    let mut init = "#!/bin/busybox sh\nset -e\n/bin/busybox --install -s /bin\n".to_owned();
    for module in modules::in_order(&artifacts.modules(Kernel::New)?, &wanted, directory)? {
        archive.add(&format!("{}.ko", module.name), &module.content);
        init += &format!("insmod /{}.ko\n", module.name);
    }
    init += &format!(
        "mkdir -p /dev /system; mount -t devtmpfs dev /dev; mount -t ext4 /dev/vda /system
        ip addr add {GUEST_ADDRESS}/24 dev eth0; ip addr add {address}/32 dev eth0
        ip link set eth0 up; ip route add default via 10.0.2.2
        mkdir -p /system/root/.ssh; echo '{root_key}' >/system/root/.ssh/authorized_keys
        exec switch_root /system /sbin/init\n"
    );
    archive.add("init", init.as_bytes());
    archive.add("bin/busybox", &fs::read(artifacts.busybox())?);
    Ok(fs::write(initrd_path(directory, Kernel::New), archive.finish())?)
}
