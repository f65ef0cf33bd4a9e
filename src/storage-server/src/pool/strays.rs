//! Subsystems of this pool that the kernel has without a readable record. nvmetcli restores them from an old configuration,
//! also those that were cut since; a record may also be damaged, or lost with a restore of the pool.

use std::collections::BTreeSet;
use std::io;

use state_machine::{NodeId, Nqn, VolumeId};

use super::Pool;
use crate::nvmet::Subsystem;
use crate::records::ExportRecord;
use crate::store::volume_of_file;

impl Pool {
    /// The subsystems with this program's model and a file in this pool, but without a record. The subsystem of a damaged
    /// record is not among them: its node may use it by right. The caller holds the lock.
    pub(crate) fn stray_subsystems(&self) -> io::Result<Vec<Nqn>> {
        Ok(self.strays()?.into_iter().map(|stray| stray.nqn).collect())
    }

    /// Ends [`Pool::stray_subsystems`], and returns them. The caller holds the lock.
    pub(crate) fn withdraw_strays(&self) -> io::Result<Vec<Nqn>> {
        let strays = self.strays()?;
        self.withdraw_all(&strays)?;
        for Subsystem { nqn, .. } in &strays {
            tracing::warn!(%nqn, "removed an export without a record");
        }
        Ok(strays.into_iter().map(|stray| stray.nqn).collect())
    }

    fn strays(&self) -> io::Result<Vec<Subsystem>> {
        let mut strays = Vec::new();
        for subsystem in self.unrecorded(&self.records.all_exports()?, |_| true)? {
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
    pub(super) fn unrecorded_of(
        &self,
        volume: &VolumeId,
        exports: &[ExportRecord],
    ) -> io::Result<Vec<Subsystem>> {
        // An attachment's NQN ends with its volume, which spares reading the attributes of all others.
        let suffix = format!(":{volume}");
        let mut found =
            self.unrecorded(exports, |nqn| nqn.ends_with(&suffix) || Nqn::attachment_of(nqn).is_none())?;
        found.retain(|subsystem| volume_of_file(&subsystem.file).as_ref() == Some(volume));
        Ok(found)
    }

    pub(super) fn unrecorded(
        &self,
        exports: &[ExportRecord],
        is_wanted: impl Fn(&str) -> bool,
    ) -> io::Result<Vec<Subsystem>> {
        let recorded: BTreeSet<&str> = exports.iter().map(|export| export.nqn.as_str()).collect();
        let mut found = self.nvmet.own_subsystems(|nqn| !recorded.contains(nqn) && is_wanted(nqn))?;
        found.retain(|subsystem| subsystem.file.starts_with(&self.config.directory));
        Ok(found)
    }

    /// Whether the records of its hosts show that this node can connect to a subsystem.
    pub(super) fn admits(&self, subsystem: &Subsystem, node: &NodeId) -> bool {
        let is_of_node = |host| matches!(self.records.host(host), Ok(Some(record)) if record.node == *node);
        subsystem.hosts.iter().any(is_of_node)
    }

    pub(super) fn withdraw_all(&self, subsystems: &[Subsystem]) -> io::Result<()> {
        subsystems.iter().try_for_each(|subsystem| self.nvmet.withdraw(&subsystem.nqn))?;
        subsystems.iter().flat_map(|subsystem| &subsystem.hosts).for_each(|host| self.release_host(host));
        Ok(())
    }
}
