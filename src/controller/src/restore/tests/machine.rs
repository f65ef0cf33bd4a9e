//! A server whose pool is on XFS, in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use backend::{Backend, ExportId, LinuxServer};
use storage_server::{Pool, ServerConfig};
use tempfile::TempDir;

const STREAM_BYTES: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The server's state when the ledger is restored.
#[derive(Debug, Clone, Copy)]
pub(super) enum Condition {
    InOrder,
    /// It holds the exports back until a leader has confirmed them.
    NewMachine,
    Stopped,
    Full,
    RecordsLost,
}

impl Condition {
    pub(super) const ALL: [Self; 5] =
        [Self::InOrder, Self::NewMachine, Self::Stopped, Self::Full, Self::RecordsLost];
}

pub(super) struct Machine {
    directory: TempDir,
    config: ServerConfig,
}

impl Machine {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join("memory").join(name);
        let config = ServerConfig {
            directory: at("xfs/pool"),
            state_directory: Some(at("system/state")),
            simulated_nvmet: Some(at("system/target")),
            ..ServerConfig::default()
        };
        let machine = Self { directory, config };
        machine.shell(
            "mount --mkdir -t tmpfs tmpfs memory; cd memory; truncate -s 320M disk; mkfs.xfs -q disk
            mount --mkdir -o loop disk xfs; mkdir -p xfs/pool system/state system/target",
        );
        Pool::init(&machine.config).unwrap();
        machine.open().restore().unwrap();
        machine
    }

    fn shell(&self, script: &str) {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn open(&self) -> Pool {
        Pool::open(self.config.clone()).unwrap()
    }

    pub(super) fn log_in(&self) -> Backend {
        let pool = Arc::new(self.open());
        let connect = move || {
            let (ours, theirs) = tokio::io::duplex(STREAM_BYTES);
            tokio::spawn(storage_server::serve(pool.clone(), theirs));
            async { Ok(ours) }
        };
        LinuxServer::new(connect, TIMEOUT, TIMEOUT).into()
    }

    pub(super) fn save(&self) {
        self.shell("cd memory; cp -a xfs/pool xfs/saved; cp -a system saved");
    }

    pub(super) fn roll_back_to(&self, condition: Condition) {
        self.shell("cd memory; rm -rf xfs/pool system; cp -a xfs/saved xfs/pool; cp -a saved system");
        // The copy has holes in place of the ballast.
        self.open().restore().unwrap();
        match condition {
            Condition::InOrder => {}
            Condition::NewMachine => {
                self.shell("rm -rf memory/system/*/*");
                self.open().restore().unwrap();
            }
            Condition::Stopped => self.open().stop().unwrap(),
            Condition::Full => self.shell(
                "cd memory/xfs; size=0
                for step in 67108864 1048576 4096; do
                    while fallocate -o $size -l $step filler 2>/dev/null; do size=$((size + step)); done
                done",
            ),
            Condition::RecordsLost => self.shell("rm -f memory/xfs/pool/.rds-csi/volumes/*"),
        }
    }

    /// What the operator has to do on the server.
    pub(super) fn recover_from(&self, condition: Condition) {
        match condition {
            Condition::InOrder | Condition::NewMachine => {}
            Condition::Stopped => drop(self.open().restore().unwrap()),
            Condition::Full => self.shell("rm memory/xfs/filler"),
            // The ledger repairs those of its own volumes only.
            Condition::RecordsLost => {
                self.shell("cd memory/xfs; cp -anT saved/.rds-csi/volumes pool/.rds-csi/volumes || :")
            }
        }
    }

    pub(super) fn path(&self, in_pool: &str) -> PathBuf {
        self.config.directory.join(in_pool.trim_start_matches('/'))
    }

    /// The content of each volume and each snapshot.
    pub(super) fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        fn collect(directory: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    collect(&path, files);
                } else if path.extension().is_some_and(|extension| extension == "img") {
                    files.insert(path.clone(), fs::read(path).unwrap());
                }
            }
        }
        let mut files = BTreeMap::new();
        collect(&self.config.directory, &mut files);
        files
    }

    /// Those that were not cut.
    pub(super) fn exports(&self) -> BTreeSet<ExportId> {
        self.select(|_| true)
    }

    pub(super) fn offered(&self) -> BTreeSet<ExportId> {
        self.select(|is_offered| is_offered)
    }

    fn select(&self, wanted: impl Fn(bool) -> bool) -> BTreeSet<ExportId> {
        let exports = self.open().exports(None).unwrap().into_iter().filter(|one| wanted(one.is_offered));
        exports.map(|one| ExportId { volume: one.volume, generation: one.generation }).collect()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.directory.path().join("memory")).output();
    }
}
