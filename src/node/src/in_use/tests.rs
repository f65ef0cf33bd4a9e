use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::simulated::{OWN_PID, SimulatedBlockDevices, SimulatedMachine};
use super::*;

const NUMBER: Number = (259, 1);

struct Fixture {
    machine: SimulatedMachine,
    blocks: Arc<SimulatedBlockDevices>,
}

impl Fixture {
    /// A machine with one device, which has a partition.
    fn new() -> Self {
        let machine = SimulatedMachine::new();
        machine.block_device("sys/devices/subsystem", "nvme0n1", "259:1", 2048);
        machine.block_device("sys/devices/subsystem/nvme0n1", "nvme0n1p1", "259:2", 1024);
        machine.write("sys/devices/subsystem/nvme0n1/nvme0n1p1/partition", "1\n");
        machine.block_device("sys/devices/other", "nvme9n1", "259:9", 2048);
        Self { machine, blocks: Arc::default() }
    }

    fn node(&self) -> PathBuf {
        self.machine.path("dev/nvme0n1")
    }

    fn partition(&self) -> PathBuf {
        self.machine.path("dev/nvme0n1p1")
    }

    /// Runs one check and returns the holders.
    fn check(&self, coverage: Coverage) -> Result<Vec<String>, String> {
        let roots = self.machine.roots();
        let check = Check { roots, coverage, blocks: self.blocks.clone() };
        match check.try_claim(&self.node(), NUMBER).map_err(|error| error.to_string())? {
            Claimed::Free(_) => Ok(Vec::new()),
            Claimed::Held(holders) => Ok(holders),
        }
    }

    #[track_caller]
    fn assert_held_by(&self, holders: &[&str]) {
        assert_eq!(self.check(Coverage::Complete).unwrap(), holders);
        assert_eq!(*self.blocks.flushes.lock().unwrap(), 0, "a device in use is not flushed");
    }

    /// Asserts that the check fails with a reason that contains all of `words`.
    #[track_caller]
    fn assert_refused(&self, words: &[&str]) {
        let reason = self.check(Coverage::Complete).expect_err("the check must fail");
        for word in words {
            assert!(reason.contains(word), "{word:?} is not in {reason:?}");
        }
    }
}

#[test]
fn an_unused_device_is_claimed_and_flushed() {
    let fixture = Fixture::new();
    let other = fixture.machine.path("dev/nvme9n1");
    fixture.machine.process(7, "qemu-kvm", &[&other, Path::new("socket:[1]"), Path::new("/gone")]);
    assert_eq!(fixture.check(Coverage::Complete).unwrap(), Vec::<String>::new());
    assert_eq!(*fixture.blocks.flushes.lock().unwrap(), 1);
    *fixture.blocks.flush_error.lock().unwrap() = Some(Errno::PERM);
    fixture.assert_refused(&["cannot flush", "nvme0n1"]);
    *fixture.blocks.flush_error.lock().unwrap() = Some(Errno::IO);
    assert_eq!(
        fixture.check(Coverage::Complete).unwrap(),
        Vec::<String>::new(),
        "a dead device cannot be flushed"
    );
}

#[test]
fn descriptors_are_found_by_device_number() {
    let fixture = Fixture::new();
    fixture.machine.node("renamed", "block 259:1");
    let renamed = fixture.machine.path("dev/renamed");
    fixture.machine.process(7, "qemu-kvm", &[Path::new("socket:[1]"), &renamed]);
    fixture.assert_held_by(&["process 7 (qemu-kvm)"]);
}

#[test]
fn control_characters_in_process_names_are_replaced() {
    let fixture = Fixture::new();
    fixture.machine.process(7, "\u{1b}[2Jqemu", &[&fixture.node()]);
    fixture.assert_held_by(&["process 7 ( [2Jqemu)"]);
}

#[test]
fn users_of_a_partition_are_holders() {
    let fixture = Fixture::new();
    fixture.machine.process(7, "dd", &[&fixture.partition()]);
    fixture.assert_held_by(&["process 7 (dd)"]);

    let fixture = Fixture::new();
    let line = "9 1 259:2 / /data rw - ext4 /dev/nvme0n1p1 rw\n";
    fixture.machine.write("proc/1/mountinfo", line);
    fixture.machine.write(&format!("proc/{OWN_PID}/mountinfo"), line);
    fixture.assert_held_by(&["mounted at /data in the mount namespace of process 1 (systemd)"]);

    let fixture = Fixture::new();
    fixture.machine.write("sys/devices/subsystem/nvme0n1/nvme0n1p1/holders/dm-3", "");
    fixture.assert_held_by(&["dm-3"]);
}

#[test]
fn mounts_in_every_namespace_are_holders() {
    let fixture = Fixture::new();
    fixture.machine.process(77, "node-exporter", &[]);
    let namespace = fixture.machine.path("proc/77/ns/mnt");
    fs::remove_file(&namespace).unwrap();
    symlink("mnt:[4026532999]", namespace).unwrap();
    fixture.machine.write(
        "proc/77/mountinfo",
        "1 0 254:0 / / rw - ext4 /dev/vda rw\n9 1 259:1 / /host/a\\040b ro,noatime master:1 - xfs  rw\n",
    );
    fixture
        .assert_held_by(&["mounted at /host/a\\040b in the mount namespace of process 77 (node-exporter)"]);
    fixture.machine.write("proc/77/mountinfo", "1 0 here\n");
    fixture.assert_refused(&["proc/77", "unreadable line"]);
}

#[test]
fn kernel_users_are_reported() {
    let fixture = Fixture::new();
    fixture.machine.write("sys/devices/subsystem/nvme0n1/holders/dm-3", "");
    fixture.assert_held_by(&["dm-3"]);

    let fixture = Fixture::new();
    let (node, partition) = (fixture.node(), fixture.partition());
    let swaps = format!(
        "Filename Type Size Used Priority\n/swapfile file 1 0 -2\n{} partition 1 0 -3\n/gone partition 1 0 -4\n",
        partition.display()
    );
    fixture.machine.write("proc/swaps", &swaps);
    fixture.assert_held_by(&[&format!("swap on {}", partition.display())]);
    fixture.machine.write("proc/swaps", "Filename Type Size Used Priority\nunreadable\n");
    fixture.assert_refused(&["swaps has the unexpected content"]);

    // The backing device is read from the loop device, not from its file name.
    let fixture = Fixture::new();
    for (name, over) in [("loop3", "over 259:9"), ("loop4", "over 259:1"), ("loop5", "")] {
        fixture.machine.write(&format!("sys/block/{name}/loop/backing_file"), "/whatever\n");
        fixture.machine.node(name, &format!("block 7:0\n{over}\n"));
    }
    fixture.machine.write("sys/block/loop6/size", "0\n");
    fixture.assert_held_by(&[&fixture.machine.path("dev/loop4").display().to_string()]);
    fs::remove_file(fixture.machine.path("dev/loop3")).unwrap();
    fixture.assert_refused(&["dev/loop3"]);

    let fixture = Fixture::new();
    fixture.blocks.claim_errors.lock().unwrap().insert(node.clone(), Errno::BUSY);
    fixture.blocks.claim_errors.lock().unwrap().insert(fixture.node(), Errno::BUSY);
    let holders = fixture.check(Coverage::Complete).unwrap();
    assert!(holders.len() == 1 && holders[0].starts_with("the kernel (a mount"), "{holders:?}");
}

#[test]
fn a_dead_device_is_checked_without_a_claim() {
    for errno in [Errno::IO, Errno::NXIO, Errno::NODEV] {
        let fixture = Fixture::new();
        fixture.blocks.claim_errors.lock().unwrap().insert(fixture.node(), errno);
        assert_eq!(fixture.check(Coverage::Complete).unwrap(), Vec::<String>::new(), "{errno}");
        fixture.machine.process(7, "qemu-kvm", &[&fixture.node()]);
        fixture.assert_held_by(&["process 7 (qemu-kvm)"]);
    }
    for errno in [Errno::ACCESS, Errno::PERM, Errno::NOENT] {
        let fixture = Fixture::new();
        fixture.blocks.claim_errors.lock().unwrap().insert(fixture.node(), errno);
        fixture.assert_refused(&["dev/nvme0n1"]);
    }
}

#[test]
fn processes_that_end_during_the_scan_are_ignored() {
    let fixture = Fixture::new();
    // A process that has ended, a kernel thread, and a directory that is not a process.
    fs::create_dir(fixture.machine.path("proc/9")).unwrap();
    fixture.machine.process(10, "kworker/0:1", &[]);
    fs::create_dir(fixture.machine.path("proc/sys")).unwrap();
    assert_eq!(fixture.check(Coverage::Complete).unwrap(), Vec::<String>::new());
    // The first thread has ended and has no descriptors; another one runs.
    let fixture = Fixture::new();
    fixture.machine.process(11, "qemu-kvm", &[]);
    fixture.machine.link("proc/11/task/12/fd/5", &fixture.node());
    fixture.assert_held_by(&["process 11 (qemu-kvm)"]);
}

#[test]
fn the_own_claim_is_not_a_holder() {
    let fixture = Fixture::new();
    let check = Check {
        roots: fixture.machine.roots(),
        coverage: Coverage::Complete,
        blocks: fixture.blocks.clone(),
    };
    let claim = fixture.blocks.claim(&fixture.node()).unwrap();
    fixture.machine.link(&format!("proc/{OWN_PID}/fd/{}", claim.as_raw_fd()), &fixture.node());
    let own = || vec![(NUMBER, format!("process {OWN_PID} (rds-csi)"))];
    assert_eq!(check.processes(&[NUMBER], Some(&claim)).unwrap(), []);
    assert_eq!(check.processes(&[NUMBER], None).unwrap(), own());
    fixture.machine.link(&format!("proc/{OWN_PID}/fd/999"), &fixture.node());
    assert_eq!(check.processes(&[NUMBER], Some(&claim)).unwrap(), own());
}

#[test]
fn an_incomplete_check_fails() {
    // `/proc` of another PID namespace.
    let fixture = Fixture::new();
    let namespace = fixture.machine.path("proc/1/ns/pid");
    fs::remove_file(&namespace).unwrap();
    fixture.assert_refused(&["1/ns/pid"]);
    symlink("pid:[4026532555]", namespace).unwrap();
    fixture.assert_refused(&["does not show all processes", "hostPID: true"]);
    assert_eq!(fixture.check(Coverage::BestEffort).unwrap(), Vec::<String>::new());
    // The setting accepts kubelet's namespace, but not the container's own.
    assert!(fixture.check(Coverage::Nested).unwrap_err().contains("hostPID: true"));
    fs::remove_file(fixture.machine.path("proc/1/ns/mnt")).unwrap();
    fixture.machine.link("proc/1/ns/mnt", "mnt:[4026532554]".as_ref());
    fixture.assert_refused(&["node.nestedPidNamespace"]);
    fixture.machine.process(7, "qemu-kvm", &[&fixture.node()]);
    assert_eq!(fixture.check(Coverage::Nested).unwrap(), ["process 7 (qemu-kvm)"]);

    // Descriptors that cannot be listed.
    let fixture = Fixture::new();
    fixture.machine.write("proc/8/fd", "no directory");
    fixture.assert_refused(&["proc/8"]);

    let fixture = Fixture::new();
    fs::remove_file(fixture.machine.path("proc/swaps")).unwrap();
    assert_eq!(fixture.check(Coverage::Complete).unwrap(), Vec::<String>::new(), "a kernel without swap");
    fs::create_dir(fixture.machine.path("proc/swaps")).unwrap();
    fixture.assert_refused(&["proc/swaps"]);

    let fixture = Fixture::new();
    fs::remove_dir_all(fixture.machine.path("sys/dev")).unwrap();
    fixture.assert_refused(&["sys/dev/block"]);

    // A device node with the same name, in a /dev that is not the machine's.
    let fixture = Fixture::new();
    fixture.machine.node("nvme0n1", "block 259:7");
    fixture.assert_refused(&["is not the device 259:1", "host's /dev"]);
}

#[test]
fn an_unreadable_process_is_reported() {
    // Permissions do not apply to root, so the error is simulated.
    let unreadable = vec!["process 5 (kubelet)".to_owned(); MAX_NAMED + 2];
    assert_eq!(shorten(unreadable).last().unwrap(), "2 more");
    let fixture = Fixture::new();
    let denied = DeniedProcess(fixture.machine.path("proc/8/fd/0"));
    fixture.machine.process(8, "secret", &[&fixture.node()]);
    let check = |coverage| Check {
        roots: fixture.machine.roots(),
        coverage,
        blocks: Arc::new(DeniedProcess(denied.0.clone())),
    };
    let refusal = check(Coverage::Complete).processes(&[NUMBER], None).unwrap_err().to_string();
    assert!(refusal.contains("cannot read the open files of process 8 (secret)"), "{refusal}");
    assert_eq!(check(Coverage::BestEffort).processes(&[NUMBER], None).unwrap(), []);
}

#[test]
fn a_failed_file_system_does_not_block_other_volumes() {
    let fixture = Fixture::new();
    let denied = fixture.machine.path("proc/8/fd/0");
    fixture.machine.process(8, "logger", &[Path::new("/var/lib/app/log")]);
    let scan = || {
        let check = Check {
            roots: fixture.machine.roots(),
            coverage: Coverage::Complete,
            blocks: Arc::new(DeniedProcess(denied.clone())),
        };
        check.processes(&[NUMBER], None)
    };
    assert!(scan().is_err(), "the file is on the machine's root file system");
    let root = "1 0 254:0 / / rw - ext4 /dev/vda rw\n";
    for (mount, seen) in [
        ("2 1 259:7 / /var/lib/app rw - xfs /dev/nvme7n1 rw\n", true),
        ("2 1 0:31 / /dev rw - tmpfs tmpfs rw\n", false),
        ("3 1 259:7 / /var/lib/app rw - xfs /dev/nvme7n1 rw\n", false),
    ] {
        fixture.machine.write("proc/8/mountinfo", &format!("{root}{mount}"));
        fixture.machine.write("proc/8/fdinfo/0", "pos:\t0\nmnt_id:\t2\n");
        assert_eq!(scan().is_ok(), seen, "{mount}");
    }
}

/// Block devices that fail for one descriptor.
struct DeniedProcess(PathBuf);

impl BlockDevices for DeniedProcess {
    fn number_of(&self, path: &Path) -> io::Result<Option<Number>> {
        if path == self.0 { Err(Errno::ACCESS.into()) } else { Ok(None) }
    }

    fn claim(&self, _device: &Path) -> io::Result<OwnedFd> {
        Err(Errno::ACCESS.into())
    }

    fn flush(&self, _claim: &OwnedFd) -> io::Result<()> {
        Ok(())
    }

    fn backing_of(&self, _loop_device: &Path) -> io::Result<Option<Number>> {
        Ok(None)
    }
}

#[tokio::test]
async fn short_lived_holders_are_waited_for() {
    let fixture = Fixture::new();
    fixture.machine.process(7, "udevd", &[&fixture.node()]);
    let in_use = InUse::new(fixture.machine.roots(), Coverage::Complete, fixture.blocks.clone() as Arc<_>);
    let node = fixture.node();
    let (claimed, ()) = tokio::join!(in_use.claim(&node, NUMBER), async {
        sleep(Duration::from_millis(2 * RECHECK_MS)).await;
        fs::remove_file(fixture.machine.path("proc/7/fd/0")).unwrap();
    });
    assert!(matches!(claimed, Ok(Claimed::Free(_))), "{claimed:?}");
    fixture.machine.process(8, "qemu-kvm", &[&node]);
    let Ok(Claimed::Held(holders)) = in_use.claim(&node, NUMBER).await else {
        panic!("not reported as held")
    };
    assert_eq!(holders, ["process 8 (qemu-kvm)"]);
    // A check that hangs is not repeated.
    let hanging = in_use.claims_running.begin(NUMBER).unwrap();
    let refusal = in_use.claim(&node, NUMBER).await.unwrap_err().to_string();
    assert!(refusal.contains("still hangs"), "{refusal}");
    drop(hanging);
    assert!(in_use.claim(&node, NUMBER).await.is_ok());
}

#[test]
fn holders_are_listed_by_device_without_a_claim() {
    let fixture = Fixture::new();
    let other = fixture.machine.path("dev/nvme9n1");
    fixture.machine.process(7, "qemu-kvm", &[&fixture.node(), &other, &fixture.partition()]);
    fixture.machine.process(8, "dd", &[&fixture.partition()]);
    fixture.machine.write("sys/devices/other/nvme9n1/holders/dm-3", "");
    let check = Check {
        roots: fixture.machine.roots(),
        coverage: Coverage::Complete,
        blocks: fixture.blocks.clone(),
    };
    let held = |numbers: &[Number]| check.holders_by_device(numbers).unwrap();
    let process = |text: &str| text.to_owned();
    let both = held(&[NUMBER, (259, 9)]);
    assert_eq!(both[&NUMBER], [process("process 7 (qemu-kvm)"), process("process 8 (dd)")]);
    assert_eq!(both[&(259, 9)], [process("dm-3"), process("process 7 (qemu-kvm)")]);
    assert_eq!(held(&[(259, 9)]).len(), 1, "only requested devices are listed");
    assert_eq!(*fixture.blocks.flushes.lock().unwrap(), 0);

    fs::remove_file(fixture.machine.path("proc/1/ns/pid")).unwrap();
    symlink("pid:[4026532999]", fixture.machine.path("proc/1/ns/pid")).unwrap();
    let reason = check.holders_by_device(&[NUMBER]).unwrap_err().to_string();
    assert!(reason.contains("hostPID"), "{reason}");
}
