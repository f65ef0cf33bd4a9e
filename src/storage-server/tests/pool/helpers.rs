//! What the tests of damage, space, file systems and the target share. Disks are loop devices, which requires root.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;
use std::sync::Arc;

use backend::SnapshotSpec;
use rustix::fs::{major, minor};
use storage_server::Finding;
use types::{CopySource, SnapshotId};

use super::*;

#[track_caller]
pub(crate) fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Unmounts when it is dropped.
pub(crate) struct Mount(pub(crate) PathBuf);

impl Mount {
    /// A new file system of 320 MiB, whose image is in the machine's directory.
    pub(crate) fn new(machine: &Machine, file_system: &str, at: &str) -> Self {
        let image = format!("{}.disk", at.replace('/', "-"));
        let script = format!(
            "truncate -s 320M {image}; mkfs.{file_system} -q {image}; mkdir -p {at}; mount -o loop {image} {at}"
        );
        shell(machine.root.path(), &script);
        Self(machine.root.path().join(at))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

/// A machine whose pool is a file system of its own, at `pool`.
pub(crate) struct OnDisk {
    _mount: Mount,
    pub(crate) machine: Machine,
}

impl OnDisk {
    pub(crate) fn new(file_system: &str) -> Self {
        let mut machine = Machine::new();
        let mount = Mount::new(&machine, file_system, "pool");
        machine.config = ServerConfig { directory: mount.0.clone(), capacity_bytes: None, ..machine.config };
        Pool::init(&machine.config).unwrap();
        Self { _mount: mount, machine }
    }
}

/// Loses all that the pool's XFS has not made durable, and the kernel's exports.
pub(crate) fn cut_power(machine: &Machine) -> Pool {
    // On a copy, because a program that another test is just starting may hold a file of the old mount.
    let script = "! ls pool || xfs_io -xc shutdown pool; umount --lazy pool
        cp pool.disk next; mv next pool.disk; mount -o loop,nouuid pool.disk pool";
    shell(machine.root.path(), script);
    machine
        .configfs
        .path()
        .read_dir()
        .unwrap()
        .for_each(|entry| fs::remove_dir_all(entry.unwrap().path()).unwrap());
    machine.open()
}

/// The flushes that the pool's device has completed.
pub(crate) fn flushes(machine: &Machine) -> u64 {
    let device = fs::metadata(&machine.config.directory).unwrap().dev();
    let counters = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)));
    counters.unwrap().split_whitespace().nth(15).unwrap().parse().unwrap()
}

pub(crate) fn record(machine: &Machine, name: &str) -> PathBuf {
    machine.config.directory.join(format!(".rds-csi/{name}.json"))
}

pub(crate) fn file_of(machine: &Machine, volume: &str) -> PathBuf {
    machine.config.directory.join(format!("csi/{volume}.img"))
}

/// Writes a whole volume, and returns its open file.
pub(crate) fn write_all(machine: &Machine, volume: &str) -> io::Result<File> {
    let file = File::options().write(true).open(file_of(machine, volume))?;
    let piece = vec![7; MIB as usize];
    (0..file.metadata()?.len() / MIB).try_for_each(|index| file.write_all_at(&piece, index * MIB))?;
    file.sync_all()?;
    Ok(file)
}

/// Writes these MiB of a volume with one byte.
pub(crate) fn write_mib(
    machine: &Machine,
    volume: &str,
    mib: std::ops::Range<u64>,
    byte: u8,
) -> io::Result<()> {
    let file = File::options().write(true).open(file_of(machine, volume))?;
    file.write_all_at(&vec![byte; ((mib.end - mib.start) * MIB) as usize], mib.start * MIB)?;
    file.sync_all()
}

pub(crate) fn removal(volume: &str) -> Change {
    let DiskSpec { volume, directory, .. } = spec(volume, MIB);
    Change::Remove(volume, directory, Default::default())
}

pub(crate) fn snapshot_spec(name: &str, volume: &str) -> SnapshotSpec {
    SnapshotSpec {
        id: SnapshotId::parse(name).unwrap(),
        volumes: [VolumeId::parse(volume).unwrap()].into(),
        reserved_percent: None,
        taken_at_ms: None,
        requester: Default::default(),
    }
}

pub(crate) fn take_snapshot(pool: &Arc<Pool>, name: &str, volume: &str) -> Result<(), BackendError> {
    let copy = pool.prepare_copy(
        &[CopySource { volume: VolumeId::parse(volume).unwrap(), snapshot: None }],
        Purpose::SNAPSHOT,
    )?;
    make(pool, &Change::CreateSnapshot(snapshot_spec(name, volume), Some(copy.handle())))
}

/// An attachment of pvc-1, with the NQN that the controllers give it.
pub(crate) struct Attachment(pub(crate) &'static str, pub(crate) u64);

impl Attachment {
    pub(crate) fn nqn(&self) -> Nqn {
        Nqn::of_attachment(&nqn("csi"), &spec("pvc-1", MIB).volume, Generation(self.1)).unwrap()
    }

    pub(crate) fn attach(&self) -> Change {
        let Change::Attach(spec, export) = attach("pvc-1", self.0, self.1) else { unreachable!() };
        Change::Attach(spec, ExportSpec { nqn: self.nqn(), ..export })
    }

    pub(crate) fn cut(&self) -> Change {
        Change::Cut(spec("pvc-1", MIB).volume, host(self.0).node, self.nqn())
    }

    pub(crate) fn subsystem(&self, machine: &Machine) -> PathBuf {
        machine.configfs.path().join("subsystems").join(self.nqn().as_str())
    }

    /// Creates pvc-1 with this attachment.
    pub(crate) fn open(&self, machine: &Machine) -> Pool {
        let pool = machine.open();
        make(&pool, &Change::Create(spec("pvc-1", MIB))).unwrap();
        make(&pool, &self.attach()).unwrap();
        pool
    }
}

/// What `check` says about one subject.
pub(crate) fn checked(machine: &Machine, subject: &str) -> Finding {
    let findings = storage_server::check(&machine.config, Path::new("/no/keys"));
    findings.into_iter().find(|finding| finding.subject == subject).unwrap()
}

#[track_caller]
pub(crate) fn assert_found(machine: &Machine, subject: &str, verdict: Verdict, part: &str) {
    let finding = checked(machine, subject);
    assert!(finding.verdict == verdict && finding.detail.contains(part), "{finding:?}");
}

/// The subjects of the findings that the cluster gets.
pub(crate) fn standing(pool: &Pool) -> Vec<&'static str> {
    storage_server::standing_findings(pool).into_iter().map(|finding| finding.subject).collect()
}
