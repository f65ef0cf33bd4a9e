//! What the leader compares with the ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use appliance::{BackendError, ExportId, ExportReport, Inventory};
use types::{Finding, Nqn, Severity};

use super::Pool;

use super::turns::Scope;
use crate::check::{self, Verdict};
use crate::error::Result;
use crate::store::volume_of_file;

impl Pool {
    /// The addresses of the connected hosts, and how long each has been silent. Waits for a restore of the exports, during which
    /// no host can connect.
    pub fn peers(&self) -> Result<BTreeMap<String, Duration>, BackendError> {
        drop(self.turns.take(Scope::NOTHING)?);
        Ok(self.nvmet.peers()?)
    }

    /// Makes a step of the patrol first, so a pool of usual size is reported as it is now.
    pub fn inventory(&self) -> Result<Inventory, BackendError> {
        self.trash.note_leader();
        self.index.look_around()?;
        let finding = |found: check::Finding| {
            let severity = if found.verdict == Verdict::Failed { Severity::Error } else { Severity::Warning };
            (found.subject.to_owned(), Finding { severity, message: found.detail })
        };
        let findings = check::indexed_findings(self).into_iter().map(finding).collect();
        // As one state: a restore of the exports changes all of them.
        let turn = self.turns.take(Scope::NOTHING)?;
        let is_serving = self.nvmet.has_port();
        let is_current = self.fence.is_current()?;
        drop(turn);
        let mut inventory =
            Inventory { findings, is_serving, needs_confirmation: !is_current, ..Inventory::default() };
        self.index.compare_offers()?;
        for found in self.exports.unrecorded_now()? {
            if let Some((volume, generation)) =
                volume_of_file(&found.file).zip(Nqn::attachment_of(found.nqn.as_str()))
            {
                let is_offered = self.nvmet.is_offered(&found.nqn);
                inventory
                    .exports
                    .insert(ExportId { volume, generation }, ExportReport { node: None, is_offered });
            }
        }
        self.add_indexed(&mut inventory);
        Ok(inventory)
    }

    /// The numbers of volumes, snapshots and entries of the trash. Those with a damaged or missing record count too.
    pub fn count_content(&self) -> Result<[usize; 3]> {
        self.index.update()?;
        let index = self.index.entries();
        Ok([index.volumes().len(), index.snapshots().len(), index.trash().len()])
    }

    fn add_indexed(&self, inventory: &mut Inventory) {
        let volumes = self.index.entries().volumes();
        for (volume, entry) in volumes {
            for (generation, _) in &entry.damaged_exports {
                let id = ExportId { volume: volume.clone(), generation: *generation };
                inventory.exports.entry(id).or_insert(ExportReport { node: None, is_offered: false });
            }
            inventory.exports.extend(entry.exports.iter().map(|(export, is_offered)| {
                (export.id(), ExportReport { node: Some(export.node.clone()), is_offered: *is_offered })
            }));
            if let Some(recorded) = &entry.recorded {
                let size_bytes = recorded.image.map_or(0, |image| image.size_bytes);
                inventory.volumes.insert(volume, recorded.problem.clone().map_or(Ok(size_bytes), Err));
            }
        }
        let snapshots = self.index.entries().snapshots().into_iter();
        inventory.snapshots = snapshots
            .map(|(id, entry)| (id, entry.damage.iter().chain(entry.problems()).next().cloned()))
            .collect();
    }
}
