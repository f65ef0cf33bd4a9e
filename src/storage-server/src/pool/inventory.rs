//! What the leader compares with the ledger, and the end of an export that the ledger does not have.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use appliance::{BackendError, ExportId, ExportReport, Inventory};
use state_machine::{Finding, Nqn, Severity, SnapshotId};

use super::Pool;
use crate::check::{self, Verdict};
use crate::store::volume_of_file;

impl Pool {
    /// The addresses of the connected hosts, and how long each has been silent. Waits for a restore of the exports, during which no host can connect.
    pub fn peers(&self) -> Result<BTreeMap<String, Duration>, BackendError> {
        drop(self.records.lock_for_reading()?);
        Ok(self.nvmet.peers()?)
    }

    pub fn inventory(&self) -> Result<Inventory, BackendError> {
        let finding = |found: check::Finding| {
            let severity = if found.verdict == Verdict::Failed { Severity::Error } else { Severity::Warning };
            (found.subject.to_owned(), Finding { severity, message: found.detail })
        };
        let findings = check::standing_findings(self).into_iter().map(finding).collect();
        let _lock = self.records.lock_for_reading()?;
        let volumes = self.records.volumes()?.into_iter().map(|record| {
            let file =
                self.intact_file(&record).map(|file| file.size_bytes).map_err(|error| error.to_string());
            (record.volume, file)
        });
        Ok(Inventory {
            volumes: volumes.collect(),
            exports: self.export_reports()?,
            snapshots: self.snapshot_reports()?,
            findings,
            is_serving: self.nvmet.has_port(),
            needs_confirmation: !self.is_current()?,
        })
    }

    fn export_reports(&self) -> io::Result<BTreeMap<ExportId, ExportReport>> {
        let (mut reports, mut recorded) = (BTreeMap::new(), Vec::new());
        for volume in self.records.exported_volumes()? {
            let (readable, damaged) = self.records.read_exports(&volume)?;
            recorded.extend(readable);
            let unknown = ExportReport { node: None, is_offered: false };
            reports.extend(damaged.iter().map(|(generation, _)| {
                (ExportId { volume: volume.clone(), generation: *generation }, unknown.clone())
            }));
        }
        for found in self.unrecorded(&recorded, |_| true)? {
            if let Some((volume, generation)) =
                volume_of_file(&found.file).zip(Nqn::attachment_of(found.nqn.as_str()))
            {
                let is_offered = self.nvmet.is_offered(&found.nqn);
                reports.insert(ExportId { volume, generation }, ExportReport { node: None, is_offered });
            }
        }
        for export in recorded {
            let is_offered = self.nvmet.is_offered(&export.nqn);
            reports.insert(export.id(), ExportReport { node: Some(export.node), is_offered });
        }
        Ok(reports)
    }

    fn snapshot_reports(&self) -> io::Result<BTreeMap<SnapshotId, Option<String>>> {
        let readable = self.records.snapshots()?.into_iter().map(|record| {
            let intact = record.members().try_for_each(|member| self.check_member(&record, &member));
            (record.id.clone(), intact.err().map(|error| error.to_string()))
        });
        let damaged = self.records.damaged_snapshots()?.into_iter().map(|(id, damage)| (id, Some(damage)));
        Ok(readable.chain(damaged).collect())
    }

    /// Ends this export, whether its record is readable, damaged or missing.
    pub(super) fn end_export(&self, ExportId { volume, generation }: &ExportId) -> io::Result<()> {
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
