//! What the leader compares with the ledger, and the end of an export that the ledger does not have.

use std::collections::BTreeMap;
use std::time::Duration;

use appliance::{BackendError, ExportId, ExportReport, Inventory};
use state_machine::{Finding, Nqn, Severity};

use super::Pool;
use super::index::Key;
use super::turns::Scope;
use crate::check::{self, Verdict};
use crate::error::Result;
use crate::store::volume_of_file;

impl Pool {
    /// The addresses of the connected hosts, and how long each has been silent. Waits for a restore of the exports, during which
    /// no host can connect.
    pub fn peers(&self) -> Result<BTreeMap<String, Duration>, BackendError> {
        drop(self.turn(Scope::NOTHING)?);
        Ok(self.nvmet.peers()?)
    }

    /// Makes a step of the patrol first, so a pool of usual size is reported as it is now.
    pub fn inventory(&self) -> Result<Inventory, BackendError> {
        self.look_around()?;
        let finding = |found: check::Finding| {
            let severity = if found.verdict == Verdict::Failed { Severity::Error } else { Severity::Warning };
            (found.subject.to_owned(), Finding { severity, message: found.detail })
        };
        let findings = check::indexed_findings(self).into_iter().map(finding).collect();
        // As one state: a restore of the exports changes all of them.
        let (is_serving, is_current) =
            self.turn(Scope::NOTHING).map(|_turn| (self.nvmet.has_port(), self.is_current()))?;
        let mut inventory =
            Inventory { findings, is_serving, needs_confirmation: !is_current?, ..Inventory::default() };
        self.compare_offers()?;
        for found in self.unrecorded_now()? {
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
        self.update_index()?;
        let index = self.index();
        Ok([index.volumes().len(), index.snapshots().len(), index.trash().len()])
    }

    fn add_indexed(&self, inventory: &mut Inventory) {
        let volumes = self.index().volumes();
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
        let snapshots = self.index().snapshots().into_iter();
        inventory.snapshots = snapshots
            .map(|(id, entry)| (id, entry.damage.iter().chain(entry.problems()).next().cloned()))
            .collect();
    }

    /// Reads again each volume with an export that is not offered, by the kernel or by the index: an operator's command may have
    /// cut or restored it.
    pub(super) fn compare_offers(&self) -> Result<()> {
        let (offered, mut exported) = (self.nvmet.offered()?, self.index().exported());
        exported.retain(|_, entry| {
            entry
                .exports
                .iter()
                .any(|(export, is_offered)| !(*is_offered && offered.contains(export.nqn.as_str())))
        });
        self.look_again(exported.into_keys().map(Key::Volume))
    }

    /// Ends this export, whether its record is readable, damaged or missing.
    pub(super) fn end_export(&self, ExportId { volume, generation }: &ExportId) -> Result<()> {
        let (mut exports, damaged) = self.records.read_exports(volume)?;
        let mut unrecorded = self.unrecorded_of(volume, &exports)?;
        unrecorded.retain(|found| Nqn::attachment_of(found.nqn.as_str()) == Some(*generation));
        self.withdraw_all(&unrecorded)?;
        exports.retain(|export| export.generation == *generation);
        self.end_exports(volume, &exports)?;
        if damaged.iter().any(|(other, _)| other == generation) {
            self.records.store_cuts(volume, &[*generation])?;
        }
        Ok(())
    }
}
