//! Subsystems of this pool that the kernel has without a readable record. nvmetcli restores them from an old configuration,
//! also those that were cut since; a record may also be damaged, or lost with a restore of the pool.

use std::collections::BTreeSet;

use types::{NodeId, Nqn, VolumeId};

use super::Exports;
use crate::error::Result;
use crate::nvmet::Subsystem;
use crate::pool::turns::Scope;
use crate::records::ExportRecord;
use crate::store::volume_of_file;

impl Exports {
    /// The subsystems with this program's model and a file in this pool, but without a record. The subsystem of a damaged
    /// record is not among them: its node may use it by right.
    pub(crate) fn strays(&self) -> Result<Vec<Nqn>> {
        Ok(self.strays_among(self.unrecorded_now()?)?.into_iter().map(|stray| stray.nqn).collect())
    }

    /// Ends [`Exports::strays`], and returns them. The caller has the turn for everything, and has read all `exports` in it.
    pub(super) fn withdraw_strays(&self, exports: &[ExportRecord]) -> Result<Vec<Nqn>> {
        let strays = self.strays_among(self.unrecorded(exports)?)?;
        self.withdraw_all(&strays)?;
        for Subsystem { nqn, .. } in &strays {
            tracing::warn!(%nqn, "removed an export without a record");
        }
        Ok(strays.into_iter().map(|stray| stray.nqn).collect())
    }

    /// The subsystems without a readable record. Only those that the index lacks are checked, each in its volume's turn.
    pub(crate) fn unrecorded_now(&self) -> Result<Vec<Subsystem>> {
        let exported = self.index.entries().exported();
        let mut found = Vec::new();
        let indexed = Vec::from_iter(
            exported.values().flat_map(|entry| &entry.exports).map(|(export, _)| export.clone()),
        );
        for suspect in self.unrecorded(&indexed)? {
            let Some(volume) = volume_of_file(&suspect.file) else {
                found.push(suspect);
                continue;
            };
            let _turn = self.turns.take(Scope::of(&volume))?;
            self.index.refresh(&(&volume).into());
            if self.records.exports_of(&volume)?.iter().all(|export| export.nqn != suspect.nqn) {
                found.extend(self.nvmet.own_subsystem(&suspect.nqn)?);
            }
        }
        Ok(found)
    }

    fn strays_among(&self, unrecorded: Vec<Subsystem>) -> Result<Vec<Subsystem>> {
        let mut strays = Vec::new();
        for subsystem in unrecorded {
            let damaged =
                volume_of_file(&subsystem.file).map(|volume| self.records.damaged_exports_of(&volume));
            let generation = Nqn::attachment_of(subsystem.nqn.as_str());
            if damaged.transpose()?.unwrap_or_default().iter().all(|(other, _)| Some(*other) != generation) {
                strays.push(subsystem);
            }
        }
        Ok(strays)
    }

    /// The subsystems with a volume's file that are not among `exports`.
    pub(crate) fn unrecorded_of(
        &self,
        volume: &VolumeId,
        exports: &[ExportRecord],
    ) -> Result<Vec<Subsystem>> {
        let is_unrecorded = |nqn: &str| exports.iter().all(|export| export.nqn.as_str() != nqn);
        let mut found = self.nvmet.own_subsystems_of(volume, is_unrecorded)?;
        found.retain(|subsystem| {
            subsystem.file.starts_with(&self.config.directory)
                && volume_of_file(&subsystem.file).as_ref() == Some(volume)
        });
        Ok(found)
    }

    fn unrecorded(&self, exports: &[ExportRecord]) -> Result<Vec<Subsystem>> {
        let recorded: BTreeSet<&str> = exports.iter().map(|export| export.nqn.as_str()).collect();
        let mut found = self.nvmet.own_subsystems(|nqn| !recorded.contains(nqn))?;
        found.retain(|subsystem| subsystem.file.starts_with(&self.config.directory));
        Ok(found)
    }

    /// Whether the records of its hosts show that this node can connect to a subsystem.
    pub(crate) fn admits(&self, subsystem: &Subsystem, node: &NodeId) -> bool {
        let is_of_node = |host| matches!(self.records.host(host), Ok(Some(record)) if record.node == *node);
        subsystem.hosts.iter().any(is_of_node)
    }

    pub(super) fn withdraw_all(&self, subsystems: &[Subsystem]) -> Result<()> {
        subsystems.iter().try_for_each(|subsystem| self.nvmet.withdraw(&subsystem.nqn))?;
        subsystems.iter().flat_map(|subsystem| &subsystem.hosts).for_each(|host| self.hosts.release(host));
        Ok(())
    }
}
