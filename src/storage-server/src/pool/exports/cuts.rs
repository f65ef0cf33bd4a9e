//! The end of exports, for the controllers and for an operator.

use appliance::ExportId;
use types::{Generation, NodeId, Nqn, VolumeId};

use super::Exports;
use crate::error::{PoolError, Result};
use crate::nvmet::Subsystem;
use crate::pool::turns::{Key, Scope};
use crate::records::{Damaged, ExportRecord};

/// All that a node may be connected to of one volume.
pub(crate) struct FoundExports {
    pub(crate) recorded: Vec<ExportRecord>,
    damaged: Damaged<Generation>,
    pub(crate) unrecorded: Vec<Subsystem>,
}

impl Exports {
    pub(crate) fn find(&self, volume: &VolumeId) -> Result<FoundExports> {
        let (recorded, damaged) = self.records.read_exports(volume)?;
        Ok(FoundExports { unrecorded: self.unrecorded_of(volume, &recorded)?, recorded, damaged })
    }

    /// The proof must also hold if the export's record is damaged, or was deleted by hand. Returns the hosts to release.
    pub(crate) fn cut(
        &self,
        volume: &VolumeId,
        found: FoundExports,
        node: &NodeId,
        nqn: &Nqn,
    ) -> Result<Vec<Nqn>> {
        let is_of_another = found.recorded.iter().any(|other| other.nqn == *nqn && other.node != *node);
        self.cut_node(volume, found, node, (!is_of_another).then_some(nqn))
    }

    /// Ends this export, whether its record is readable, damaged or missing.
    pub(crate) fn end(&self, ExportId { volume, generation }: &ExportId) -> Result<()> {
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

    /// Ends a node's exports of a volume without the controllers. Returns whether it had one.
    pub(crate) fn cut_by_operator(&self, volume: &VolumeId, node: &NodeId) -> Result<bool> {
        let _turn = self.turns.take(Scope::EXPORTS.with(volume))?;
        let _changing = self.index.changing([Key::from(volume)]);
        let hosts = self.cut_node(volume, self.find(volume)?, node, None)?;
        hosts.iter().for_each(|host| self.hosts.release(host));
        Ok(!hosts.is_empty())
    }

    /// [`Self::end`] outside a change.
    pub(crate) fn end_by_operator(&self, export: &ExportId) -> Result<()> {
        let _turn = self.turns.take(Scope::EXPORTS.with(&export.volume))?;
        let _changing = self.index.changing([Key::from(&export.volume)]);
        self.end(export)
    }

    /// Ends all exports, for a cluster that is lost. Returns their number. Refuses while a host is connected.
    pub(crate) fn cut_all_by_operator(&self) -> Result<usize> {
        let _turn = self.turns.take(Scope::EVERYTHING)?;
        let exports = self.records.all_exports()?;
        let _changing = self.index.changing(exports.iter().map(|export| Key::from(&export.volume)));
        if exports.iter().any(|export| self.nvmet.is_offered(&export.nqn))
            && let Some(address) = self.nvmet.peers()?.into_keys().next()
        {
            return Err(PoolError::Conflict(format!(
                "a node is still connected from {address}, so nothing was cut; power it off, and retry after 15 s"
            )));
        }
        self.records.exported_volumes()?.iter().try_for_each(|volume| self.end_all_exports(volume))?;
        Ok(exports.len())
    }

    /// Ends the exports that the records or the kernel show to be the node's, and the one called `named`. Returns their hosts.
    fn cut_node(
        &self,
        volume: &VolumeId,
        found: FoundExports,
        node: &NodeId,
        named: Option<&Nqn>,
    ) -> Result<Vec<Nqn>> {
        let FoundExports { recorded: mut exports, damaged, mut unrecorded } = found;
        unrecorded.retain(|subsystem| Some(&subsystem.nqn) == named || self.admits(subsystem, node));
        exports.retain(|export| export.node == *node);
        self.cut_exports(volume, &exports)?;
        if let Some(nqn) = named
            && exports.iter().all(|ended| ended.nqn != *nqn)
            && !self.nvmet.is_foreign(nqn)?
        {
            self.nvmet.withdraw(nqn)?;
        }
        unrecorded.iter().try_for_each(|subsystem| self.nvmet.withdraw(&subsystem.nqn))?;
        // A damaged record may become readable again, and must not bring the export back then.
        let ended = unrecorded.iter().map(|subsystem| &subsystem.nqn).chain(named);
        let mut generations: Vec<_> = damaged.into_iter().map(|(generation, _)| generation).collect();
        generations
            .retain(|damaged| ended.clone().any(|nqn| Nqn::attachment_of(nqn.as_str()) == Some(*damaged)));
        if !generations.is_empty() {
            self.records.store_cuts(volume, &generations)?;
        }
        let of_unrecorded = unrecorded.into_iter().flat_map(|subsystem| subsystem.hosts);
        Ok(exports.into_iter().map(|export| export.host).chain(of_unrecorded).collect())
    }

    fn end_all_exports(&self, volume: &VolumeId) -> Result<()> {
        let exports = self.records.exports_of(volume)?;
        self.withdraw_all(&self.unrecorded_of(volume, &exports)?)?;
        self.end_exports(volume, &exports)
    }

    fn end_exports(&self, volume: &VolumeId, exports: &[ExportRecord]) -> Result<()> {
        self.cut_exports(volume, exports)?;
        exports.iter().for_each(|export| self.hosts.release(&export.host));
        Ok(())
    }

    fn cut_exports(&self, volume: &VolumeId, exports: &[ExportRecord]) -> Result<()> {
        exports.iter().try_for_each(|export| self.nvmet.withdraw(&export.nqn))?;
        let generations: Vec<Generation> = exports.iter().map(|export| export.generation).collect();
        self.records.store_cuts(volume, &generations)
    }
}
