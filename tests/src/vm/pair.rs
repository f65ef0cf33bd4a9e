//! Two more Linux servers in the lab, which mirror one pool. They have a cable of their own for that, and simulated disks that lose
//! unflushed writes with the power. Like SATA disks, these have a cache at each boot, unless it is switched off.
//!
//! The controllers reach the floating address through the lab's first server, which only passes the bytes on.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use backend::pair::Note;
use server_admin::XFS_FEATURES;
use state_machine::Side;

use super::artifacts::Kernel;
use super::guest::{Guest, Relay};
use super::initrd::{self, Contents};
use super::lab::VmLab;
use super::machine::initrd_path;
use super::machines::{Maker, Vm, free_port};
use super::second_server::set_appliances;
use super::target::{self, POOL, SERVER_SETTINGS, STATE_DIRECTORY};
use super::volatile_disk::HostDisk;
use crate::tools;

/// Its name among the cluster's appliances.
pub const PAIR: &str = "pair";
pub const FLOATING_ADDRESS: &str = "10.0.0.9";
/// The agent's name for `storage-server pair`.
pub const MEMBER: &str = "pair";

/// The last release whose set-up accepted a disk with a cache, and its program's path in a guest.
const RELEASE: &str = "3d33e8b";
const RELEASED_PROGRAM: &str = "bin/rds-csi-released";
/// A member of that release is no service for `login`.
const RELEASED_LOGIN: &str =
    "#!/bin/sh\nexec /usr/bin/setpriv --bounding-set=-all,+net_admin rds-csi storage-server serve\n";

/// The pool's partition can grow up to this.
const DISK_BYTES: u64 = 200 << 20;
/// What DRBD needs behind the pool.
const METADATA_BYTES: u64 = 44 << 10;
const PAIR_ID: u32 = 7;
const FILE_SYSTEM: &str = "5ca1ab1e-0000-4000-8000-000000000001";
/// The last byte of each server's addresses, and that of the floating one.
const NUMBERS: [u8; 2] = [3, 4];
const FLOATING_NUMBER: u8 = 9;

/// Which version has set the pair up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The disks' caches are off, and have to be. Both disks end with DRBD's metadata.
    Present,
    /// The same, but the first disk had no room for that.
    Converted,
    /// The caches are on. The members are those of 0.3.0 until [`ServerPair::upgrade`].
    Released,
}

#[derive(Debug)]
struct Server {
    vm: Vm,
    boots_with_cache: bool,
    runs_release: bool,
    has_metadata_on_disk: bool,
    partition_bytes: u64,
    /// The pool's, and the one for the state directory.
    disks: [HostDisk; 2],
}

/// Its servers have the indexes 0 and 1.
#[derive(Debug)]
pub struct ServerPair {
    servers: [Server; 2],
    origin: Origin,
    ssh_port: u16,
    _floating_login: Relay,
}

/// Where the controllers log in.
fn on_host(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, number)
}

impl ServerPair {
    /// Less than `mkfs.xfs` supports, as a resynchronization manages only a few MiB/s in emulation.
    pub const POOL_BYTES: u64 = 144 << 20;
    /// It begins with the disk, and only the kernel knows of it.
    pub const PARTITION: &str = "/dev/vda1";

    /// Boots the first server as a single one that has the floating address, and adds its pool to the cluster.
    pub async fn add_single_to(lab: &mut VmLab, kernel: Kernel, origin: Origin) -> Result<Self> {
        let kernel = kernel.on_server();
        let (maker, ssh_port) = (lab.maker(), free_port()?);
        let directory = maker.directory.join(PAIR);
        fs::create_dir_all(&directory)?;
        let mut programs = Vec::from(maker.artifacts.drbd_tools()?);
        if origin == Origin::Released {
            programs.push((RELEASED_PROGRAM, stripped(&tools::released(RELEASE)?, &directory)?));
        }
        let contents = Contents {
            agent: tools::vm_agent()?,
            more_modules: &["drbd", "nft_reject_inet"],
            more_tools: &[("util-linux", &["addpart", "resizepart"])],
            more_programs: &programs,
            more_files: &[(
                "/usr/lib/rds-csi/drbd-handler",
                include_str!("../../../deploy/server/drbd-handler"),
            )],
        };
        initrd::write_with(maker.artifacts, kernel, &contents, &initrd_path(&directory, kernel))?;
        let maker = Maker { directory: &directory, extras: None, ..maker };
        let mut servers =
            [Server::new(&maker, 0, ssh_port, origin)?, Server::new(&maker, 1, ssh_port, origin)?];
        servers.iter_mut().for_each(|server| server.vm.machine.set_kernel(kernel));
        let login = SocketAddrV4::new(on_host(FLOATING_NUMBER), ssh_port).into();
        let _floating_login =
            lab.target().relay_at(login, &format!("{FLOATING_ADDRESS}:{}", target::SSH_PORT)).await?;
        let mut pair = Self { servers, origin, ssh_port, _floating_login };
        pair.boot_machine(lab, 0).await?;
        pair.guest(0).write(SERVER_SETTINGS, "overcommit_percent = 900\n").await?;
        let single = format!(
            "mount {} {POOL}; rds-csi storage-server init; rds-csi storage-server restore
            ip addr add {FLOATING_ADDRESS}/32 dev eth1",
            Self::PARTITION
        );
        pair.guest(0).sh(&single).await?;
        pair.guest(0).spawn(target::SERVICE, &Vec::from_iter(target::RUN_SERVICE.split(' '))).await?;
        pair.set_settings(lab, None).await?;
        Ok(pair)
    }

    /// Does what `setup` does on both servers, and then tells the controllers.
    pub async fn mirror(&mut self, lab: &mut VmLab, takes_over_automatically: bool) -> Result<()> {
        self.boot_machine(lab, 1).await?;
        for (index, note) in [Note::of_founder(PAIR_ID, Side::First), Note::default()].iter().enumerate() {
            let guest = self.guest(index);
            self.set_up(index, note).await?;
            if index == 0 {
                // With the pair's settings first, so that no login goes on as that of a single server.
                guest.write(SERVER_SETTINGS, &settings(index)).await?;
                guest.kill(target::SERVICE).await?;
            }
            self.start_member(index).await?;
        }
        self.set_automatic_takeover(lab, takes_over_automatically).await
    }

    async fn set_up(&self, index: usize, note: &Note) -> Result<()> {
        let guest = self.guest(index);
        guest.write(&Self::kept("secret"), &"0".repeat(48)).await?;
        guest.write(&Self::kept("note.json"), &serde_json::to_string(note)?).await?;
        if self.origin != Origin::Released {
            guest.write(&Self::kept("no-cache"), "").await?;
        }
        if self.servers[index].has_metadata_on_disk {
            guest.write(&Self::kept("metadata-on-disk"), "").await?;
        }
        guest.sh("sync").await.map(drop)
    }

    /// Boots with nothing but the pool's disk, and does what `setup --join` does.
    pub async fn reinstall(&mut self, lab: &mut VmLab, index: usize) -> Result<()> {
        self.boot_machine(lab, index).await?;
        self.guest(index).sh(&format!("rm -r {STATE_DIRECTORY}/*")).await?;
        self.set_up(index, &Note::default()).await?;
        self.start_member(index).await
    }

    pub async fn enlarge_disk(&mut self, index: usize, by_bytes: u64) -> Result<()> {
        self.servers[index].partition_bytes += by_bytes;
        let sectors = self.servers[index].partition_bytes / 512;
        self.guest(index).sh(&format!("resizepart /dev/vda 1 {sectors}")).await.map(drop)
    }

    pub async fn set_automatic_takeover(&self, lab: &mut VmLab, is_on: bool) -> Result<()> {
        let servers = Vec::from(NUMBERS.map(|number| on_host(number).to_string()));
        self.set_settings(
            lab,
            Some(toml::toml! { servers = servers
            automatic_takeover = is_on }),
        )
        .await
    }

    async fn set_settings(&self, lab: &mut VmLab, pair: Option<toml::Table>) -> Result<()> {
        let keys = lab.cluster().directory().join("ssh");
        let [client_key, host_key] = ["client", "host.pub"].map(|name| keys.join(name).display().to_string());
        let (address, port) = (on_host(FLOATING_NUMBER).to_string(), self.ssh_port);
        let mut login = toml::toml! {
            kind = "linux"
            address = address
            port = port
            private_key_file = client_key
            host_key_file = host_key
            // Six logins at once take long in emulation.
            connect_timeout_ms = 60_000
            read_timeout_ms = 30_000
        };
        login.extend(pair.map(|pair| ("pair".to_owned(), pair.into())));
        let settings = toml::toml! {
            login = login
            volumes = { nvme_address = FLOATING_ADDRESS, volume_path = "/volumes" }
        };
        set_appliances(lab, &toml::Table::from_iter([(PAIR.to_owned(), settings.into())])).await
    }

    /// Without the member.
    pub async fn boot_machine(&mut self, lab: &mut VmLab, index: usize) -> Result<()> {
        let switch_cache = cache_switch(self.servers[index].boots_with_cache);
        let (runs_release, sectors) =
            (self.servers[index].runs_release, self.servers[index].partition_bytes / 512);
        let (vm, number) = (&mut self.servers[index].vm, NUMBERS[index]);
        vm.machine.start()?;
        vm.wait_until_up().await?;
        vm.join_segment().await?;
        let client_key = target::copy_keys(&vm.guest, &lab.cluster().directory().join("ssh")).await?;
        let script = format!(
            "ip addr add 10.0.1.{number}/24 dev eth2; ip link set eth2 mtu 9000 up
            mount -t debugfs debugfs /sys/kernel/debug; {switch_cache}; addpart /dev/vda 1 0 {sectors}
            mkdir -p {POOL} {STATE_DIRECTORY} /var/lock /var/lib/drbd; mount /dev/vdb {STATE_DIRECTORY}"
        );
        vm.guest.sh(&script).await?;
        vm.guest.write(SERVER_SETTINGS, &settings(index)).await?;
        if runs_release {
            vm.guest.write(target::LOGIN.0, RELEASED_LOGIN).await?;
        }
        target::start_sshd(&vm.guest, &client_key).await?;
        vm.wait_for_ssh((on_host(number), self.ssh_port).into()).await
    }

    pub async fn start_member(&self, index: usize) -> Result<()> {
        self.guest(index).write(SERVER_SETTINGS, &settings(index)).await?;
        // The console outlasts a power cut.
        let program = if self.servers[index].runs_release { RELEASED_PROGRAM } else { "bin/rds-csi" };
        let command = format!("exec /{program} --log info storage-server pair >>/dev/console 2>&1");
        self.guest(index).spawn(MEMBER, &["sh", "-c", &command]).await
    }

    /// Replaces the member's program and ends the logins, as the package does.
    pub async fn upgrade(&mut self, index: usize) -> Result<()> {
        self.servers[index].runs_release = false;
        let (guest, (login, script)) = (self.guest(index), target::LOGIN);
        guest.write(login, script).await?;
        guest.kill(MEMBER).await?;
        guest.sh("for id in $(pidof rds-csi); do kill -9 $id || true; done").await?;
        self.start_member(index).await
    }

    /// From the next boot on.
    pub fn boot_with_cache(&mut self, index: usize, has_cache: bool) {
        self.servers[index].boots_with_cache = has_cache;
    }

    /// Now, and at each boot.
    pub async fn switch_cache(&mut self, index: usize, has_cache: bool) -> Result<()> {
        self.boot_with_cache(index, has_cache);
        self.guest(index).sh(&cache_switch(has_cache)).await.map(drop)
    }

    /// As if 0.3.0 had set this server up.
    pub async fn allow_cache(&self, index: usize) -> Result<()> {
        self.guest(index).sh(&format!("rm {}; sync", Self::kept("no-cache"))).await.map(drop)
    }

    pub async fn boot(&mut self, lab: &mut VmLab, index: usize) -> Result<()> {
        self.boot_machine(lab, index).await?;
        self.start_member(index).await
    }

    /// Returns at once. The member's log is in the machine's console.
    pub fn cut_power(&mut self, index: usize) -> Result<()> {
        // The machine must not notice that its disks are gone.
        let server = &mut self.servers[index];
        server.vm.machine.set_frozen(true)?;
        server.disks.iter().for_each(HostDisk::cut_power);
        server.vm.machine.kill()
    }

    pub fn set_frozen(&self, index: usize, is_frozen: bool) -> Result<()> {
        self.servers[index].vm.machine.set_frozen(is_frozen)
    }

    pub fn disk(&self, index: usize) -> &HostDisk {
        &self.servers[index].disks[0]
    }

    /// That of the state directory.
    pub fn system_disk(&self, index: usize) -> &HostDisk {
        &self.servers[index].disks[1]
    }

    pub fn guest(&self, index: usize) -> &Guest {
        &self.servers[index].vm.guest
    }

    /// The path of one of the pair's files in a server's state directory.
    pub fn kept(name: &str) -> String {
        format!("{STATE_DIRECTORY}/pair-4420/{name}")
    }

    /// As the controllers know it.
    pub fn address(index: usize) -> String {
        on_host(NUMBERS[index]).to_string()
    }

    /// On the network of the nodes.
    pub fn hardware_address(index: usize) -> String {
        format!("52:54:00:00:02:{:02x}", NUMBERS[index])
    }

    pub fn console(&self, index: usize) -> String {
        self.servers[index].vm.machine.console()
    }

    /// Its pool has to be empty.
    pub async fn remove_from(self, lab: &mut VmLab) -> Result<()> {
        set_appliances(lab, &toml::Table::new()).await?;
        self.power_off(lab).await
    }

    /// Also searches the servers' logs for alarms.
    pub async fn power_off(mut self, lab: &mut VmLab) -> Result<()> {
        for server in &mut self.servers {
            lab.cut_power_of(&mut server.vm).await?;
        }
        Ok(())
    }
}

/// A copy in this directory. A guest keeps its programs in memory.
fn stripped(program: &Path, directory: &Path) -> Result<PathBuf> {
    let copy = directory.join("released");
    let status =
        Command::new("strip").args(["--strip-all", "-o"]).args([copy.as_path(), program]).status()?;
    ensure!(status.success(), "cannot strip {}", program.display());
    Ok(copy)
}

/// A command that makes the disk itself use its cache or not.
fn cache_switch(has_cache: bool) -> String {
    format!("echo write {} >/sys/block/vda/cache_type", if has_cache { "back" } else { "through" })
}

fn settings(index: usize) -> String {
    format!(
        "overcommit_percent = 900\n[pair]\nid = {PAIR_ID}\nside = '{}'\ndisk = '{}'\nfile_system = '{FILE_SYSTEM}'\n\
         link = '10.0.1.{}:7789'\npeer = '10.0.1.{}:7789'\nfloating_address = '{FLOATING_ADDRESS}'\ninterface = 'eth1'\n",
        Side::BOTH[index].name(),
        ServerPair::PARTITION,
        NUMBERS[index],
        NUMBERS[1 - index]
    )
}

impl Server {
    fn new(maker: &Maker<'_>, index: usize, ssh_port: u16, origin: Origin) -> Result<Self> {
        let (name, number) = (format!("pair-{index}"), NUMBERS[index]);
        let path = |what: &str| maker.directory.join(format!("{name}-{what}"));
        let mkfs_xfs = format!(
            "mkfs.xfs -q --unsupported -s size=4096 -d size={} -m {XFS_FEATURES},uuid={FILE_SYSTEM}",
            ServerPair::POOL_BYTES
        );
        let disks = [
            HostDisk::serve(&image(path("pool.img"), DISK_BYTES, &mkfs_xfs)?)?,
            HostDisk::serve(&image(path("state.img"), target::STATE_DISK_BYTES, "mkfs.ext4 -q -b 4096")?)?,
        ];
        let mut arguments =
            Vec::from_iter((0..).zip(&disks).flat_map(|(number, disk)| disk.arguments(number)));
        arguments.extend(cable(maker.directory, index));
        if origin == Origin::Released {
            // The initial RAM disk has two programs.
            arguments.extend(["-m", "1280"].map(str::to_owned));
        }
        let ssh = SocketAddrV4::new(on_host(number), ssh_port);
        let (vm, is_released) =
            (maker.server_of_pair(&name, number, ssh, arguments)?, origin == Origin::Released);
        let has_metadata_on_disk = matches!((origin, index), (Origin::Present, _) | (Origin::Converted, 1));
        let partition_bytes = ServerPair::POOL_BYTES + if has_metadata_on_disk { METADATA_BYTES } else { 0 };
        Ok(Self {
            vm,
            boots_with_cache: is_released,
            runs_release: is_released,
            has_metadata_on_disk,
            partition_bytes,
            disks,
        })
    }
}

fn image(path: PathBuf, size_bytes: u64, mkfs: &str) -> Result<PathBuf> {
    File::create(&path)?.set_len(size_bytes)?;
    let mut words = mkfs.split(' ');
    let status = Command::new(words.next().context("no program")?).args(words).arg(&path).status()?;
    ensure!(status.success(), "cannot create {}", path.display());
    Ok(path)
}

/// QEMU's arguments for `eth2`. The first server listens, and the second one keeps connecting.
fn cable(directory: &Path, index: usize) -> [String; 4] {
    let end = if index == 0 { "server=on" } else { "server=off,reconnect-ms=200" };
    let socket = directory.join("cable");
    [
        "-netdev".to_owned(),
        format!("stream,id=mirror,{end},addr.type=unix,addr.path={}", socket.display()),
        "-device".to_owned(),
        format!("virtio-net-pci,romfile=,netdev=mirror,mac=52:54:00:00:03:{:02x}", NUMBERS[index]),
    ]
}
