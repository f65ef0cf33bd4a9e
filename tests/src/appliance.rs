//! The state of the simulated appliance, read from its state file.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use proto::operator::v1::Volume;
use serde::Deserialize;

/// The persistent state of the simulated appliance.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Appliance {
    /// By disk ID.
    disks: BTreeMap<u64, Disk>,
    /// Size in bytes of each file, by name.
    files: BTreeMap<String, u64>,
    /// The script objects contain the fence, which every change increases.
    scripts: Vec<Script>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Disk {
    file_path: String,
    size_bytes: u64,
    exported: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Script {
    name: String,
    source: String,
}

impl Disk {
    /// The volume of the disk's file, whatever the slot is called.
    fn volume(&self) -> &str {
        let name = self.file_path.rsplit('/').next().unwrap_or_default();
        name.trim_suffix(".img")
    }
}

impl Appliance {
    /// Reads the state file. It does not exist until the appliance has stored something.
    pub fn read(state_file: &Path) -> Result<Self> {
        if !state_file.exists() {
            return Ok(Self { disks: BTreeMap::new(), files: BTreeMap::new(), scripts: Vec::new() });
        }
        let text = fs::read_to_string(state_file)
            .with_context(|| format!("cannot read {}", state_file.display()))?;
        serde_json::from_str(&text).with_context(|| format!("cannot parse {}", state_file.display()))
    }

    /// Whether it has neither disks nor files.
    pub fn is_empty(&self) -> bool {
        self.disks.is_empty() && self.files.is_empty()
    }

    /// The size in bytes of the volume's disk; none if it has no disk.
    pub fn size_of(&self, volume: &str) -> Option<u64> {
        self.disks.values().find(|disk| disk.volume() == volume).map(|disk| disk.size_bytes)
    }

    /// Fails unless the appliance and the ledger have the same volumes, and all are complete.
    pub fn expect_agrees(&self, ledger: &[Volume]) -> Result<()> {
        for volume in ledger {
            ensure!(volume.phase == "Ready", "{} is {}: {:?}", volume.id, volume.phase, volume.problem);
            let disk = self.disks.values().find(|disk| disk.volume() == volume.id);
            let disk =
                disk.with_context(|| format!("{} is in the ledger, but not on the appliance", volume.id))?;
            ensure!(disk.exported, "{} is not exported", volume.id);
            ensure!(
                disk.size_bytes == volume.size_bytes,
                "{} has {} bytes in the ledger, {} on the appliance",
                volume.id,
                volume.size_bytes,
                disk.size_bytes
            );
        }
        let is_known = |id: &str| ledger.iter().any(|volume| volume.id == id);
        for disk in self.disks.values() {
            ensure!(is_known(disk.volume()), "{} is on the appliance, but not in the ledger", disk.file_path);
        }
        for name in self.files.keys() {
            let has_disk = self.disks.values().any(|disk| disk.file_path.trim_start_matches('/') == name);
            ensure!(has_disk, "the file {name} belongs to no disk");
        }
        Ok(())
    }
}
