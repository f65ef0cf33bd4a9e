//! What the simulated appliance stores, with indexes: the cost of a command does not grow with the number of disks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::appliance::SimulatedDisk;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScriptObject {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) source: String,
}

/// The content of the state file.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) next_id: u64,
    pub(crate) disks: BTreeMap<u64, SimulatedDisk>,
    /// Sizes in bytes by name, without a leading `/`.
    pub(crate) files: BTreeMap<String, u64>,
    pub(crate) scripts: Vec<ScriptObject>,
}

/// A new value; `None` removes the item.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    NextId(u64),
    Disk(u64, Option<SimulatedDisk>),
    File(String, Option<u64>),
    Scripts(Vec<ScriptObject>),
}

#[derive(Debug, Default)]
pub(crate) struct Contents {
    saved: Saved,
    /// The slot, the file and the NQN of each disk, with its ID.
    names: BTreeSet<(String, u64)>,
    bytes_by_directory: BTreeMap<String, u128>,
    unsaved: Vec<Change>,
}

impl From<Saved> for Contents {
    fn from(Saved { next_id, disks, files, scripts }: Saved) -> Self {
        let mut contents = Self { saved: Saved { next_id, scripts, ..Saved::default() }, ..Self::default() };
        disks.into_iter().for_each(|(id, disk)| contents.apply(Change::Disk(id, Some(disk))));
        files.into_iter().for_each(|(name, bytes)| contents.apply(Change::File(name, Some(bytes))));
        contents
    }
}

impl Contents {
    pub(crate) fn get(&self) -> &Saved {
        &self.saved
    }

    pub(crate) fn change(&mut self, change: Change) {
        self.unsaved.push(change.clone());
        self.apply(change);
    }

    pub(crate) fn take_unsaved(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.unsaved)
    }

    /// Applies a change that is saved already.
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::NextId(id) => self.saved.next_id = id,
            Change::Scripts(scripts) => self.saved.scripts = scripts,
            Change::Disk(id, disk) => {
                let names = |disk: &SimulatedDisk| {
                    [&disk.slot, &disk.file_path, &disk.nqn].map(|name| (name.clone(), id))
                };
                for name in self.saved.disks.remove(&id).iter().flat_map(names) {
                    self.names.remove(&name);
                }
                self.names.extend(disk.iter().flat_map(names));
                self.saved.disks.extend(disk.map(|disk| (id, disk)));
            }
            Change::File(name, bytes) => {
                let directory = name.trim_end_matches(|character| character != '/');
                let used = self.bytes_by_directory.entry(directory.to_owned()).or_default();
                *used -= u128::from(self.saved.files.remove(&name).unwrap_or(0));
                *used += u128::from(bytes.unwrap_or(0));
                self.saved.files.extend(bytes.map(|bytes| (name, bytes)));
            }
        }
    }

    /// The disks that have `name` as their slot, file or NQN.
    pub(crate) fn disks_named(&self, name: &str) -> impl Iterator<Item = (&u64, &SimulatedDisk)> {
        let found = self.names.range((name.to_owned(), 0)..=(name.to_owned(), u64::MAX));
        found.filter_map(|(_, id)| self.saved.disks.get_key_value(id))
    }

    /// The size of all files in some directories, whose names end with `/`.
    pub(crate) fn bytes_in(&self, is_wanted: impl Fn(&str) -> bool) -> u64 {
        let wanted = self.bytes_by_directory.iter().filter(|(directory, _)| is_wanted(directory));
        u64::try_from(wanted.map(|(_, bytes)| bytes).sum::<u128>()).unwrap_or(u64::MAX)
    }
}
