//! The controllers' changes. Those of a group share the lock, the write of the fence number, and the final syncs.

use std::collections::BTreeSet;
use std::sync::Arc;

use appliance::{
    BackendError, Claimant, DiskSpec, ExportId, ExportSpec, FenceNumber, Host, KeyChange, SnapshotSpec,
};
use state_machine::{AppliancePath, NodeId, Nqn, VolumeId};

use super::Pool;
use super::chores::Chore;
use super::space::Space;

/// `Ok(None)` if the change was made, or the number by which the fence has refused it.
pub type Changed = Result<Option<FenceNumber>, BackendError>;

/// What a controller can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Create(DiskSpec),
    Export(DiskSpec),
    Resize(DiskSpec),
    Remove(VolumeId, AppliancePath),
    UndoCreate(VolumeId, AppliancePath),
    Attach(DiskSpec, ExportSpec),
    Cut(VolumeId, NodeId, Nqn),
    EndExport(ExportId),
    ConfirmExports(BTreeSet<ExportId>),
    Key(Host, KeyChange),
    /// With the handle of a [`crate::PreparedCopy`], unless the volume exists already.
    CloneVolume(DiskSpec, Option<u64>),
    CreateSnapshot(SnapshotSpec, Option<u64>),
    RemoveSnapshot(SnapshotSpec),
}

/// What the changes of a group share.
struct Group {
    /// The highest number, which is stored before the first change.
    fence: FenceNumber,
    space: Option<Space>,
    has_cut: bool,
    /// Hosts that may have lost their last export. Finding that out reads the exports of all volumes.
    hosts: BTreeSet<Nqn>,
}

impl Pool {
    /// [`Pool::change_for`] a caller that names no cluster, which only a pool without an owner admits.
    pub fn change(&self, number: FenceNumber, change: &Change) -> Changed {
        self.change_for(None, number, change)
    }

    /// Makes a change if `number` is higher than all before it. Otherwise changes nothing, and returns the stored number.
    pub fn change_for(&self, claimant: Option<&Claimant>, number: FenceNumber, change: &Change) -> Changed {
        self.commit(claimant, &[(number, change)])?.remove(0)
    }

    /// Makes each change as [`Pool::change_for`] does, unless its volume is being copied, and starts what it leaves to be done.
    pub fn change_group(
        self: &Arc<Self>,
        claimant: Option<&Claimant>,
        changes: &[(FenceNumber, Change)],
    ) -> Result<Vec<Changed>, BackendError> {
        let (mut free, mut busy, mut no_copy_meanwhile) = (Vec::new(), Vec::new(), Vec::new());
        for (position, (number, change)) in changes.iter().enumerate() {
            match self.hold_off_copies(change) {
                Ok(locks) => {
                    no_copy_meanwhile.extend(locks);
                    free.push((*number, change));
                }
                Err(error) => busy.push((position, error)),
            }
        }
        let mut results = self.commit(claimant, &free)?;
        for (position, error) in busy {
            results.insert(position, Err(error));
        }
        for (volume, chore) in
            changes.iter().zip(&results).filter_map(|((_, change), result)| change.chore(result))
        {
            self.begin_chore(volume, chore);
        }
        Ok(results)
    }

    /// One result for each change. The lock is held until all are durable, so no reader sees one that a power cut could undo.
    fn commit(
        &self,
        claimant: Option<&Claimant>,
        changes: &[(FenceNumber, &Change)],
    ) -> Result<Vec<Changed>, BackendError> {
        let lock = self.records.lock()?;
        self.admit(claimant)?;
        let mut accepted = self.records.fence()?;
        let fence = changes.iter().map(|(number, _)| *number).fold(accepted, Ord::max);
        if fence == accepted {
            return Ok(vec![Ok(Some(fence)); changes.len()]);
        }
        self.store_fence(fence)?;
        let mut group =
            Group { fence, space: self.space_after(accepted), has_cut: false, hosts: BTreeSet::new() };
        let in_turn = |&(number, change): &(FenceNumber, &Change)| {
            if number <= accepted {
                return Ok(Some(fence));
            }
            accepted = number;
            self.make(change, &mut group).inspect_err(|_| group.space = None)?;
            change.log(number);
            Ok(None)
        };
        let expected = Vec::from_iter(changes.iter().filter_map(|(_, change)| {
            let Change::Attach(spec, export) = change else { return None };
            self.export_record(spec, export).ok()
        }));
        let results = self.records.syncing_once(&lock, &expected, || changes.iter().map(in_turn).collect());
        // Not final, whatever its cause: the changes may be in effect.
        let results =
            results.map_err(|error| BackendError::unavailable(format!("cannot commit: {error}")))?;
        self.release_hosts(group.hosts);
        if group.has_cut {
            self.after_cut(fence)?;
        }
        self.remember_space(fence, group.space);
        self.records.fill_ballast();
        Ok(results)
    }

    fn make(&self, change: &Change, group: &mut Group) -> Result<(), BackendError> {
        match change {
            Change::Create(spec) => self.create(spec, &mut group.space)?,
            Change::Export(spec) => self.export_again(spec)?,
            Change::Resize(spec) => self.resize(spec, &mut group.space)?,
            Change::Remove(volume, directory) => {
                group.space = None;
                self.check_removal(volume)?;
                self.remove(volume, directory)?;
            }
            Change::UndoCreate(volume, directory) => {
                group.space = None;
                self.check_undo(volume, directory)?;
                self.remove(volume, directory)?;
            }
            Change::Attach(spec, export) => self.attach(spec, export)?,
            Change::Cut(volume, node, nqn) => {
                self.check_cut(volume, node, nqn)?;
                group.hosts.extend(self.cut(volume, node, nqn)?);
                group.has_cut = true;
            }
            Change::EndExport(export) => {
                self.check_end(export)?;
                self.end_export(export)?;
                group.has_cut = true;
            }
            Change::ConfirmExports(counted) => self.confirm(counted, group.fence)?,
            Change::Key(host, change) => self.change_key(host, change)?,
            Change::CloneVolume(spec, handle) => self.clone_volume(spec, *handle, &mut group.space)?,
            Change::CreateSnapshot(spec, handle) => self.create_snapshot(spec, *handle, &mut group.space)?,
            Change::RemoveSnapshot(spec) if self.is_other_snapshot(spec)? => {
                tracing::warn!(snapshot = %spec.id, "kept a snapshot that is not the one in the ledger");
            }
            Change::RemoveSnapshot(spec) => {
                group.space = None;
                self.records.with_room(|| self.remove_snapshot(spec))?;
            }
        }
        Ok(())
    }
}

impl Change {
    /// What the change leaves to be done in the background, if it has ended with `result`.
    fn chore(&self, result: &Changed) -> Option<(&VolumeId, Chore)> {
        match (self, result) {
            (Self::Cut(volume, ..), Ok(None)) => Some((volume, Chore::Thin { start: 0 })),
            (
                Self::Create(spec) | Self::CloneVolume(spec, _) | Self::Resize(spec) | Self::Attach(spec, _),
                Err(BackendError::Unfinished { .. }),
            ) => Some((&spec.volume, Chore::Preallocate)),
            _ => None,
        }
    }

    /// Called under the lock, so that the logs of all processes together have the changes in their order.
    fn log(&self, number: FenceNumber) {
        let of_snapshot = |change: &str, spec: &SnapshotSpec| {
            tracing::info!(change, snapshot = %spec.id, fence = number.raw(), "change completed");
        };
        let (change, volume, node) = match self {
            Self::Create(spec) => ("create", Some(&spec.volume), None),
            Self::Export(spec) => ("export", Some(&spec.volume), None),
            Self::Resize(spec) => ("resize", Some(&spec.volume), None),
            Self::Remove(volume, _) => ("remove", Some(volume), None),
            Self::UndoCreate(volume, _) => ("undo create", Some(volume), None),
            Self::Attach(spec, export) => ("attach", Some(&spec.volume), Some(&export.host.node)),
            Self::Cut(volume, node, _) => ("cut", Some(volume), Some(node)),
            Self::EndExport(export) => ("end export", Some(&export.volume), None),
            Self::ConfirmExports(_) => ("confirm exports", None, None),
            Self::Key(host, _) => ("key", None, Some(&host.node)),
            Self::CloneVolume(spec, _) => ("clone", Some(&spec.volume), None),
            Self::CreateSnapshot(spec, _) => return of_snapshot("snapshot", spec),
            Self::RemoveSnapshot(spec) => return of_snapshot("remove snapshot", spec),
        };
        let (volume, node) = (volume.map(VolumeId::as_str), node.map(NodeId::as_str));
        tracing::info!(change, volume, node, fence = number.raw(), "change completed");
    }
}
