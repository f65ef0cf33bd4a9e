//! What the server checks by itself before it removes data or ends an export (`docs/design.md`, Destroying takes two keys).
//! The request is the first key. It may come from a ledger that is older than the pool.

use std::sync::Arc;

use appliance::rules::not_undone;
use appliance::{BackendError, ExportId, Remedy, SnapshotSpec};
use types::{AppliancePath, NodeId, Nqn, VolumeId};

use super::Shared;
use super::exports::{Exports, FoundExports};
use super::images::Images;
use crate::error::{PoolError, Result};
use crate::nvmet::Subsystem;
use crate::records::Records;
use crate::settings::Settings;
use crate::store::Store;

const IMPORT: &str = "import the attachment with `rds-csi ctl rebuild`";

#[derive(Debug)]
pub(super) struct SecondKey {
    config: Arc<Settings>,
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    exports: Arc<Exports>,
}

impl SecondKey {
    pub(super) fn new(shared: &Shared, exports: Arc<Exports>) -> Self {
        let Shared { config, records, store, images, .. } = shared.clone();
        Self { config, records, store, images, exports }
    }

    /// A ledger deletes only a volume without attachments, so an export shows that it lacks one.
    pub(super) fn check_removal(&self, volume: &VolumeId) -> Result<()> {
        let (exports, damaged) = self.records.read_exports(volume)?;
        let node = match exports.first() {
            Some(export) => Some(&export.node),
            None if damaged.is_empty() && self.exports.unrecorded_of(volume, &[])?.is_empty() => {
                return Ok(());
            }
            None => None,
        };
        Err(PoolError::Conflict(format!(
            "{volume} is not deleted, because it has an export that is not in the ledger; if no pod uses it, run {} on the server",
            self.config.command(Remedy::Cut(volume, node))
        )))
    }

    pub(super) fn check_undo(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
    ) -> Result<(), BackendError> {
        if self.records.was_exported(volume)? || !self.exports.unrecorded_of(volume, &[])?.is_empty() {
            return Err(not_undone(volume, "it was exported"));
        }
        let exists = self.images.readable_record(volume)?.is_some()
            || self.store.find(&self.store.device_path(directory, volume))?.is_some();
        if exists && !self.records.is_made_by_owner(volume.as_str())? {
            return Err(not_undone(volume, "this cluster did not make it"));
        }
        Ok(())
    }

    /// A ledger gives a node a new attachment only after the cut of the last one, so it does not know a newer export.
    pub(super) fn check_cut(
        &self,
        volume: &VolumeId,
        found: &FoundExports,
        node: &NodeId,
        nqn: &Nqn,
    ) -> Result<()> {
        let Some(named) = Nqn::attachment_of(nqn.as_str()) else { return Ok(()) };
        let of_records =
            found.recorded.iter().filter(|export| export.node == *node).map(|export| export.generation);
        let of_kernel = found.unrecorded.iter().filter(|subsystem| self.exports.admits(subsystem, node));
        let of_kernel = of_kernel.filter_map(|subsystem| Nqn::attachment_of(subsystem.nqn.as_str()));
        match of_records.chain(of_kernel).find(|generation| *generation > named) {
            None => Ok(()),
            Some(newer) => Err(PoolError::Conflict(format!(
                "node {node} has the attachment {newer} of {volume}, which is newer than the ledger's; {IMPORT}, or stop its \
                 pod and run {} on the server",
                self.config.command(Remedy::Cut(volume, Some(node)))
            ))),
        }
    }

    /// That the new owner's ledger lacks an export does not show that its attachment has ended.
    pub(super) fn check_end(&self, ExportId { volume, generation }: &ExportId) -> Result<()> {
        if !self.records.is_of_earlier_owner(*generation)? || self.records.was_cut(volume, *generation)? {
            return Ok(());
        }
        let exports = self.records.exports_of(volume)?;
        let node = exports.iter().find(|export| export.generation == *generation).map(|export| &export.node);
        let is_it = |subsystem: &Subsystem| Nqn::attachment_of(subsystem.nqn.as_str()) == Some(*generation);
        // A damaged record alone is never offered.
        if node.is_none() && !self.exports.unrecorded_of(volume, &exports)?.iter().any(is_it) {
            return Ok(());
        }
        Err(PoolError::Conflict(format!(
            "an earlier owner of the pool made that export; {IMPORT}, or stop its pod and run {} on the server",
            self.config.command(Remedy::Cut(volume, node))
        )))
    }

    /// Whether the pool has another snapshot under this ID than the one that the ledger removes.
    pub(super) fn is_other_snapshot(&self, spec: &SnapshotSpec) -> Result<bool> {
        let id = spec.id.whole();
        Ok(match (spec.taken_at_ms, self.records.snapshot(&id)) {
            (None, _) | (_, Ok(None)) => false,
            (Some(0), _) => !self.records.is_made_by_owner(id.as_str())?,
            (Some(taken_at_ms), Ok(Some(record))) => record.taken_at_ms != taken_at_ms,
            // Deleting it is the remedy for a damaged record.
            (Some(_), Err(_)) => false,
        })
    }
}
