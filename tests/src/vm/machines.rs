//! Creates the machines of a lab.

use std::fs::File;
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::dev::Appliance;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::artifacts::{Artifacts, Kernel};
use super::guest::{Guest, Relay};
use super::lab::READY_MS;
use super::machine::{GUEST_ADDRESS, Link, Machine, MachineSettings};
use super::protocol::AGENT_PORT;
use super::target;

/// How long a machine may take to boot. It takes 3 to 10 s, and longer on a busy host.
const BOOT_MS: u64 = 120_000;

/// A machine with its agent and its main program.
#[derive(Debug)]
pub(super) struct Vm {
    pub(super) guest: Guest,
    pub(super) machine: Machine,
    /// Name of the main program for the agent.
    pub(super) program: &'static str,
    /// Address on the network between the machines.
    pub(super) address: Ipv4Addr,
    /// Forwarded CSI socket.
    pub(super) csi: Option<Relay>,
    /// Number of starts of the main program.
    pub(super) starts: u32,
}

impl Vm {
    /// Runs `work`, which fails immediately if the machine goes off.
    pub(super) async fn while_on<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            done = work => done,
            () = self.machine.wait_until_off() => bail!("{}: the machine went off", self.guest.name()),
        }
    }

    /// Waits until the agent responds.
    pub(super) async fn wait_until_up(&mut self) -> Result<()> {
        let guest = self.guest.clone();
        self.while_on(guest.wait_until_up(BOOT_MS)).await
    }

    /// Waits until the main program is `ready`. Fails immediately if the program or the machine ends.
    pub(super) async fn wait_until_ready<T>(&mut self, ready: impl Future<Output = Result<T>>) -> Result<T> {
        let (guest, program) = (self.guest.clone(), self.program);
        let work = async {
            tokio::select! {
                ready = ready => ready,
                how = guest.wait_for_end(program) => {
                    bail!("{}: {program} ended before it was ready: {}", guest.name(), how?)
                }
            }
        };
        self.while_on(work).await
    }

    /// Waits until the main program serves SSH at this address of the host.
    pub(super) async fn wait_for_ssh(&mut self, ssh: SocketAddr) -> Result<()> {
        let (guest, limit) = (self.guest.clone(), Duration::from_secs(5));
        let ready = guest.eventually("SSH is served", READY_MS, async || {
            // The emulator accepts connections before the guest does, so the server's greeting is needed.
            let greeting = async {
                let mut greeting = [0; 4];
                TcpStream::connect(ssh).await?.read_exact(&mut greeting).await?;
                std::io::Result::Ok(greeting)
            };
            ensure!(
                timeout(limit, greeting).await?? == *b"SSH-",
                "the greeting is not that of an SSH server"
            );
            Ok(())
        });
        self.wait_until_ready(ready).await
    }

    /// Gives the machine its address on the network between the machines.
    pub(super) async fn join_segment(&self) -> Result<()> {
        let script = format!("ip addr replace {}/24 dev eth1; ip link set eth1 mtu 9000 up", self.address);
        self.guest.sh(&script).await.map(drop)
    }

    /// Describes what is not running: the machine or its main program. None if both are running.
    pub(super) async fn stopped(&mut self) -> Option<String> {
        let (name, program) = (self.guest.name(), self.program);
        if !self.machine.is_on() {
            return Some(format!("{name}: the machine is off"));
        }
        match self.guest.ended(program).await {
            Ok(None) => None,
            Ok(Some(how)) => Some(format!("{name}: {program} exited unexpectedly: {how}")),
            Err(error) => Some(format!("{name}: the agent does not respond: {error:#}")),
        }
    }
}

/// Creates the machines of one lab.
pub(super) struct Maker<'a> {
    pub(super) artifacts: &'a Artifacts,
    pub(super) directory: &'a Path,
    pub(super) segment_port: u16,
    /// The disk with extras, if the lab has one.
    pub(super) extras: Option<PathBuf>,
}

impl Maker<'_> {
    /// A machine with this name and main program. `number` is the last byte of its address.
    pub(super) fn vm(&self, name: &str, number: u8, kernel: Kernel, program: &'static str) -> Result<Vm> {
        self.with(self.settings(name, number, kernel), program)
    }

    /// The machine of the appliance, with its disks. `ssh_port` on the host is forwarded to it.
    pub(super) fn target(&self, appliance: Appliance, ssh_port: u16) -> Result<Vm> {
        let disks = match appliance {
            Appliance::RouterOs => vec![self.disk("target.img", target::DISK_BYTES, "mkfs.ext4")?],
            Appliance::Linux => vec![
                self.disk("target.img", target::DISK_BYTES, "mkfs.xfs")?,
                self.disk("state.img", target::STATE_DISK_BYTES, "mkfs.ext4")?,
            ],
        };
        let settings = self.settings("target", 1, Kernel::New.on_server());
        let forwards = vec![forward(ssh_port, target::SSH_PORT)];
        self.with(MachineSettings { disks, forwards, ..settings }, target::PROGRAM)
    }

    /// A Linux server with a disk for a further pool.
    pub(super) fn second_server(&self, ssh_port: u16) -> Result<Vm> {
        let disks = vec![
            self.disk("second.img", target::DISK_BYTES, "mkfs.xfs")?,
            self.disk("second-state.img", target::STATE_DISK_BYTES, "mkfs.ext4")?,
            self.disk("further.img", target::DISK_BYTES, "mkfs.xfs")?,
        ];
        let forwards = vec![forward(ssh_port, target::SSH_PORT)];
        self.with(
            MachineSettings { disks, forwards, ..self.settings("second", 2, Kernel::New.on_server()) },
            target::PROGRAM,
        )
    }

    /// `more_arguments` have its disks.
    pub(super) fn server_of_pair(
        &self,
        name: &str,
        number: u8,
        ssh: SocketAddrV4,
        more_arguments: Vec<String>,
    ) -> Result<Vm> {
        let forwards = vec![(ssh, SocketAddrV4::new(GUEST_ADDRESS, target::SSH_PORT))];
        self.with(
            MachineSettings {
                forwards,
                more_arguments,
                ..self.settings(name, number, Kernel::New.on_server())
            },
            target::PROGRAM,
        )
    }

    fn disk(&self, name: &str, size_bytes: u64, mkfs: &str) -> Result<PathBuf> {
        let disk = self.directory.join(name);
        File::create(&disk)?.set_len(size_bytes)?;
        let status = Command::new(mkfs).arg("-q").arg(&disk).status();
        ensure!(status.with_context(|| format!("cannot run {mkfs}"))?.success(), "cannot create {name}");
        Ok(disk)
    }

    fn settings(&self, name: &str, number: u8, kernel: Kernel) -> MachineSettings {
        MachineSettings {
            name: name.to_owned(),
            kernel,
            forwards: Vec::new(),
            link: Link::Segment(self.segment_port),
            memory_mib: 768,
            number,
            disks: Vec::new(),
            can_discard: false,
            extras: self.extras.clone(),
            more_arguments: Vec::new(),
            directory: self.directory.to_owned(),
        }
    }

    fn with(&self, mut settings: MachineSettings, program: &'static str) -> Result<Vm> {
        let agent = forward(free_port()?, AGENT_PORT);
        settings.forwards.push(agent);
        let guest = Guest::new(&settings.name, agent.0.into());
        let address = Ipv4Addr::new(10, 0, 0, settings.number);
        Ok(Vm {
            guest,
            machine: Machine::new(self.artifacts, settings),
            program,
            address,
            csi: None,
            starts: 0,
        })
    }
}

fn forward(on_host: u16, in_guest: u16) -> (SocketAddrV4, SocketAddrV4) {
    (SocketAddrV4::new(Ipv4Addr::LOCALHOST, on_host), SocketAddrV4::new(GUEST_ADDRESS, in_guest))
}

/// A free TCP port.
pub fn free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}
