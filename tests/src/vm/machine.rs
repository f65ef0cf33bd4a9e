//! A virtual machine: a QEMU process with software emulation, or [User-Mode Linux](user_mode).
//!
//! `eth0` is a user-mode network to the host, which has the address 10.0.2.2 and forwards some ports to the
//! guest. `eth1` is a network with the other machines ([`Link`]). [`start`](Machine::start)
//! switches the machine on, [`kill`](Machine::kill) cuts its power. The kernel kills the machine when the
//! test ends, however it ends.

use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use super::artifacts::{Artifacts, Kernel};
use super::clock::COUNTER_KHZ;
use super::user_mode;

/// Interval of checks whether a machine is on.
const POLL_MS: u64 = 100;

/// The address of `eth0`.
pub(super) const GUEST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);

/// Multicast group of the network between the machines.
const SEGMENT_GROUP: &str = "230.0.0.1";

/// Kernel arguments: log to the console, stop after a panic, and avoid what is slow under emulation.
const KERNEL_ARGUMENTS: &str = "console=ttyS0 loglevel=5 panic=-1 oops=panic mitigations=off nokaslr tsc=reliable \
                                no_timer_check random.trust_cpu=on audit=0 apparmor=0";

/// Prefix of a command that is killed when its parent ends, however that ends. `setpriv` replaces itself with
/// QEMU, so QEMU is the direct child: after its exit was awaited, nothing writes to its disk or uses its
/// ports.
const WITH_PARENT: [&str; 4] = ["setpriv", "--pdeathsig", "KILL", "--"];

/// What `eth1` is connected to.
#[derive(Debug, Clone)]
pub(super) enum Link {
    /// The multicast group with this port.
    Segment(u16),
    /// A tap device of this name, which exists. The machine reaches nothing through `eth0`.
    Tap(String),
    /// No network and no disks, so the machine can have a time of its own: a nanosecond for each instruction, without waits.
    Isolated,
}

#[derive(Debug, Clone)]
pub(super) struct MachineSettings {
    /// The machine's name, which is also that of its files.
    pub(super) name: String,
    pub(super) kernel: Kernel,
    /// Forwarded ports: (on the host, in the guest).
    pub(super) forwards: Vec<(SocketAddrV4, SocketAddrV4)>,
    pub(super) link: Link,
    pub(super) memory_mib: u32,
    /// Makes the MAC addresses unique.
    pub(super) number: u8,
    /// Images of the disks from `/dev/vda` on.
    pub(super) disks: Vec<PathBuf>,
    /// Whether a discard leaves zeros. Otherwise it is ignored.
    pub(super) can_discard: bool,
    /// Image of a last, read-only disk that all machines share.
    pub(super) extras: Option<PathBuf>,
    /// For more devices.
    pub(super) more_arguments: Vec<String>,
    /// Directory of the machine's files.
    pub(super) directory: PathBuf,
}

#[derive(Debug)]
pub(super) struct Machine {
    artifacts: Artifacts,
    settings: MachineSettings,
    child: Option<Child>,
    has_precedence: bool,
}

impl Machine {
    /// A machine that is switched off.
    pub(super) fn new(artifacts: &Artifacts, settings: MachineSettings) -> Self {
        Self { artifacts: artifacts.clone(), settings, child: None, has_precedence: false }
    }

    /// The output on the serial console, from all boots.
    pub(super) fn console(&self) -> String {
        let bytes = fs::read(self.console_path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\r', "")
    }

    /// QEMU's own output, or the console of User-Mode Linux.
    pub(super) fn qemu_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.qemu_log_path()).unwrap_or_default()).into_owned()
    }

    fn qemu_log_path(&self) -> PathBuf {
        self.settings.directory.join(format!("{}.qemu", self.settings.name))
    }

    fn console_path(&self) -> PathBuf {
        self.settings.directory.join(format!("{}.console", self.settings.name))
    }

    /// Switches the machine on, and returns before it has booted.
    pub(super) fn start(&mut self) -> Result<()> {
        if self.is_on() {
            bail!("{} is already on", self.settings.name);
        }
        let log = OpenOptions::new().create(true).append(true).open(self.qemu_log_path());
        let log = log.context("cannot open QEMU's log")?;
        let [first, rest @ ..] = WITH_PARENT;
        let mut command = Command::new(first);
        command.args(rest);
        if self.has_precedence {
            command.args(["nice", "--adjustment=-10"]);
        }
        if self.settings.kernel == Kernel::UserMode {
            user_mode::append_to(&mut command, &self.artifacts, &self.settings)?;
        } else {
            command.arg(self.artifacts.qemu()).args(self.arguments()?);
            command.env("LD_LIBRARY_PATH", self.artifacts.libraries());
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("cannot open QEMU's log")?)
            .stderr(log)
            // Ctrl-C at the terminal must not reach QEMU before the test has ended it.
            .process_group(0)
            .spawn()
            .context("cannot start QEMU")?;
        self.child = Some(child);
        Ok(())
    }

    fn arguments(&self) -> Result<Vec<String>> {
        let settings = &self.settings;
        let mut arguments: Vec<String> = Vec::new();
        let mut add = |words: &[&str]| arguments.extend(words.iter().map(|word| (*word).to_owned()));
        for firmware in self.artifacts.firmware() {
            add(&["-L", &firmware.display().to_string()]);
        }
        let counter_khz = if matches!(settings.link, Link::Isolated) {
            add(&["-accel", "tcg", "-icount", "shift=0,sleep=off", "-rtc", "clock=vm"]);
            1_000_000
        } else {
            add(&["-accel", "tcg,thread=multi"]);
            *COUNTER_KHZ
        };
        // The vector and string instructions of newer CPUs are slower in emulation than what they replace.
        add(&["-M", "q35", "-cpu", "qemu64,+rdrand", "-smp", "1"]);
        add(&["-m", &settings.memory_mib.to_string(), "-nodefaults", "-no-user-config", "-no-reboot"]);
        add(&["-display", "none", "-monitor", "none"]);
        // The console is appended to, so that a new boot does not delete the previous output.
        add(&["-chardev", &format!("file,id=console,append=on,path={}", self.console_path().display())]);
        add(&["-serial", "chardev:console"]);
        add(&["-kernel", &self.artifacts.kernel(settings.kernel)?.display().to_string()]);
        add(&[
            "-initrd",
            &initrd_path(&settings.directory, settings.kernel).display().to_string(),
            "-append",
            &format!("{KERNEL_ARGUMENTS} tsc_early_khz={counter_khz}"),
        ]);
        let (restrict, others) = match &settings.link {
            Link::Segment(port) => {
                ("off", format!("socket,mcast={SEGMENT_GROUP}:{port},localaddr=127.0.0.1"))
            }
            Link::Tap(name) => ("on", format!("tap,ifname={name},script=no,downscript=no")),
            Link::Isolated => return Ok(arguments),
        };
        let mut user = format!("user,id=host,restrict={restrict}");
        for (outside, inside) in &settings.forwards {
            user.push_str(&format!(",hostfwd=tcp:{outside}-{inside}"));
        }
        let number = settings.number;
        add(&[
            "-netdev",
            &user,
            "-device",
            &format!("{NETWORK_CARD},netdev=host,mac=52:54:00:00:01:{number:02x}"),
        ]);
        add(&["-netdev", &format!("{others},id=others")]);
        add(&["-device", &format!("{NETWORK_CARD},netdev=others,mac=52:54:00:00:02:{number:02x}")]);
        let discard = if settings.can_discard { "unmap" } else { "ignore" };
        let disks = settings.disks.iter().map(|disk| (disk, "off"));
        for (index, (disk, read_only)) in
            disks.chain(settings.extras.iter().map(|disk| (disk, "on"))).enumerate()
        {
            let file = disk.display();
            let options = format!("format=raw,readonly={read_only},discard={discard}");
            add(&["-drive", &format!("if=none,id=disk{index},{options},file={file}")]);
            add(&["-device", &format!("virtio-blk-pci,drive=disk{index}")]);
        }
        arguments.extend(settings.more_arguments.iter().cloned());
        Ok(arguments)
    }

    /// From the next start on, the machine gets the processor before the others.
    pub(super) fn give_precedence(&mut self) {
        self.has_precedence = true;
    }

    /// From the next start on.
    pub(super) fn set_kernel(&mut self, kernel: Kernel) {
        self.settings.kernel = kernel;
    }

    /// Stops or continues the whole machine. Its clock goes on, so after 20 s its kernel may report a stall, which is
    /// an alarm.
    pub(super) fn set_frozen(&self, is_frozen: bool) -> Result<()> {
        let child = self.child.as_ref().context("the machine is off")?;
        Ok(kill_process(Pid::from_child(child), if is_frozen { Signal::STOP } else { Signal::CONT })?)
    }

    pub(super) fn is_on(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Waits until the machine is off.
    pub(super) async fn wait_until_off(&mut self) {
        while self.is_on() {
            sleep(Duration::from_millis(POLL_MS)).await;
        }
    }

    /// Cuts the power, and waits until QEMU has exited.
    pub(super) fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        child.kill().context("cannot kill QEMU")?;
        child.wait().context("cannot wait for QEMU's exit").map(drop)
    }
}

/// The path of the initial RAM disk for this kernel.
pub(super) fn initrd_path(directory: &Path, kernel: Kernel) -> PathBuf {
    directory.join(format!("{}.cpio", kernel.name()))
}

/// A network card without the ROM for booting from the network.
const NETWORK_CARD: &str = "virtio-net-pci,romfile=";

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("the machine {} may still be running: {error:#}", self.settings.name);
        }
    }
}
