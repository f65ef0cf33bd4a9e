//! The controllers' changes. Those of a group share one [turn](super::turns), the write of the fence number, and the final syncs.

use std::collections::BTreeSet;
use std::time::Duration;

use appliance::{
    BackendError, Claimant, DiskSpec, ExportId, ExportSpec, FenceNumber, Host, Keeping, KeyChange,
    Replacement, SnapshotSpec,
};
use planted::Bug;
use types::{AppliancePath, NodeId, Nqn, VolumeId};

use super::Pool;
use super::copies::CopyError;
use super::turns::Scope;
use super::volumes::Chore;
use crate::error::Result;

/// How long the answer to attachments waits for the trash to make room. Cuts may be waiting behind it.
const ATTACHMENTS_WAIT: Duration = Duration::from_secs(2);

/// `Ok(None)` if the change was made, or the number by which the fence has refused it.
pub type Changed = Result<Option<FenceNumber>, BackendError>;

/// What a controller can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Create(DiskSpec),
    Export(DiskSpec),
    Resize(DiskSpec),
    Remove(VolumeId, AppliancePath, Keeping),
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
    /// The same, but the trash keeps it.
    DiscardSnapshot(SnapshotSpec, Keeping),
    /// With the handle of its copy, unless it is prepared already.
    PrepareReplacement(DiskSpec, Replacement, Option<u64>),
    FinishReplacement(DiskSpec, VolumeId),
    AbandonReplacement(DiskSpec, VolumeId),
}

/// What the changes of a group share.
struct Group {
    /// The highest number, which is stored before the first change.
    fence: FenceNumber,
    may_export: bool,
    has_cut: bool,
    /// Hosts that may have lost their last export.
    hosts: BTreeSet<Nqn>,
}

impl Pool {
    /// [`Pool::change_for`] a caller that names no cluster, which only a pool without an owner admits.
    pub fn change(&self, number: FenceNumber, change: &Change) -> Changed {
        self.change_for(None, number, change)
    }

    /// Makes a change if `number` is higher than all before it. Otherwise changes nothing, and returns the stored number.
    pub fn change_for(&self, claimant: Option<&Claimant>, number: FenceNumber, change: &Change) -> Changed {
        self.make_all(claimant, &[(number, change)])?.remove(0)
    }

    /// Makes each change as [`Pool::change_for`] does, unless its volume is being copied, and starts what it leaves to be done.
    pub fn change_group(
        &self,
        claimant: Option<&Claimant>,
        changes: &[(FenceNumber, Change)],
    ) -> Result<Vec<Changed>, BackendError> {
        let mut free = Vec::new();
        let mut busy = Vec::new();
        let mut no_copy_meanwhile = Vec::new();
        for (position, (number, change)) in changes.iter().enumerate() {
            match self.copies.hold_off(change) {
                Ok(locks) => {
                    no_copy_meanwhile.extend(locks);
                    free.push((*number, change));
                }
                Err(error) => busy.push((position, error)),
            }
        }
        let mut results = self.make_all(claimant, &free)?;
        for (position, error) in busy {
            results.insert(position, Err(error));
        }
        for (volume, chore) in
            changes.iter().zip(&results).filter_map(|((_, change), result)| change.chore(result))
        {
            self.chores.begin(volume, chore);
        }
        Ok(results)
    }

    fn make_all(
        &self,
        claimant: Option<&Claimant>,
        changes: &[(FenceNumber, &Change)],
    ) -> Result<Vec<Changed>, BackendError> {
        let results = self.index.audit(|| self.commit(claimant, changes))?;
        let deadline = tasks::now() + ATTACHMENTS_WAIT;
        for ((_, change), result) in changes.iter().zip(&results) {
            if let (Change::Attach(spec, _), Ok(None)) = (change, result) {
                self.make_room_for_attachment(&spec.volume, deadline);
            }
        }
        Ok(results)
    }

    /// One result for each change. The turn lasts until all are durable, so no reader sees one that a power cut could undo.
    fn commit(
        &self,
        claimant: Option<&Claimant>,
        changes: &[(FenceNumber, &Change)],
    ) -> Result<Vec<Changed>, BackendError> {
        if changes.iter().any(|(_, change)| change.needs_index()) {
            // Not in the turn, for which a new term would wait.
            self.index.complete()?;
        }
        let scope =
            changes.iter().fold(Scope::NOTHING, |scope, (_, change)| scope.and(self.scope_of(change)));
        let highest = changes.iter().map(|(number, _)| *number).max().unwrap_or(FenceNumber::from_raw(0));
        let (turn, mut accepted) = self.turns.join(scope.clone(), || self.fence.pass(claimant, highest))?;
        if highest <= accepted {
            return Ok(vec![Ok(Some(accepted)); changes.len()]);
        }
        turn.wait()?;
        // A claim may have come first.
        self.records.identity()?.admit(claimant)?;
        // A power cut ends each connection, and with it each late request of this term. Only a new term has to outlast it.
        if highest.term() > accepted.term()
            || !changes.iter().all(|(_, change)| matches!(change, Change::Attach(..)))
        {
            self.fence.sync()?;
        }
        self.config.reload();
        let _changing = self.index.changing(scope.keys);
        let mut group =
            Group { fence: highest, may_export: scope.exports, has_cut: false, hosts: BTreeSet::new() };
        let in_turn = |&(number, change): &(FenceNumber, &Change)| {
            if number <= accepted {
                return Ok(Some(highest));
            }
            accepted = number;
            self.make(change, &mut group)?;
            change.log(number, turn.ticket);
            Ok(None)
        };
        let results = self.durably(changes, scope.exports, || changes.iter().map(in_turn).collect())?;
        self.hosts.release_soon(group.hosts);
        if group.has_cut {
            self.fence.after_cut(highest)?;
        }
        self.records.fill_ballast();
        Ok(results)
    }

    fn durably<T>(
        &self,
        changes: &[(FenceNumber, &Change)],
        may_export: bool,
        work: impl FnOnce() -> T,
    ) -> Result<T, BackendError> {
        if !may_export {
            return Ok(work());
        }
        let expected = Vec::from_iter(changes.iter().filter_map(|(_, change)| {
            let Change::Attach(spec, export) = change else { return None };
            self.exports.expected(spec, export)
        }));
        // Not final, whatever its cause: the changes may be in effect.
        let not_durable = |error| BackendError::unavailable(format!("cannot commit: {error}"));
        self.records.syncing_once(&expected, work).map_err(not_durable)
    }

    fn scope_of(&self, change: &Change) -> Scope {
        match change {
            // A repeated creation also makes the volume's missing exports.
            Change::Create(DiskSpec { volume, .. }) | Change::CloneVolume(DiskSpec { volume, .. }, _) => {
                let was_exported = self.records.was_exported(volume).unwrap_or(true);
                Scope::DATA.with(volume).and(if was_exported { Scope::EXPORTS } else { Scope::NOTHING })
            }
            Change::Resize(DiskSpec { volume, .. })
            | Change::PrepareReplacement(DiskSpec { volume, .. }, ..)
            | Change::FinishReplacement(DiskSpec { volume, .. }, _)
            | Change::AbandonReplacement(DiskSpec { volume, .. }, _)
            | Change::Remove(volume, ..)
            | Change::UndoCreate(volume, _) => Scope::DATA.with(volume),
            Change::CreateSnapshot(spec, _) => Scope::DATA.with(&spec.id),
            Change::RemoveSnapshot(spec) | Change::DiscardSnapshot(spec, _) => {
                self.index.scope_with_restores(&spec.id)
            }
            Change::Cut(..) if planted::is(Bug::CutWaitsForDeletions) => Scope::EVERYTHING,
            Change::Export(DiskSpec { volume, .. })
            | Change::Attach(DiskSpec { volume, .. }, _)
            | Change::Cut(volume, ..)
            | Change::EndExport(ExportId { volume, .. }) => Scope::EXPORTS.with(volume),
            Change::Key(..) => Scope::EXPORTS,
            Change::ConfirmExports(_) => Scope::EVERYTHING,
        }
    }

    fn make(&self, change: &Change, group: &mut Group) -> Result<(), BackendError> {
        match change {
            Change::Create(spec) => self.volumes.create(spec)?,
            Change::Export(spec) => self.export_again(spec)?,
            Change::Resize(spec) => self.volumes.resize(spec)?,
            Change::Remove(volume, directory, keeping) => {
                self.second_key.check_removal(volume)?;
                self.volumes.remove(volume, directory, keeping)?;
            }
            Change::UndoCreate(volume, directory) => {
                if !planted::is(Bug::UndoAfterRestore) {
                    self.second_key.check_undo(volume, directory)?;
                }
                self.volumes.remove(volume, directory, &Keeping::default())?;
            }
            Change::Attach(spec, export) => {
                self.volumes.check_port_of(spec)?;
                let (record, image) = self.volumes.find_exportable(spec)?;
                self.volumes.check_created(&record)?;
                if !planted::is(Bug::PublishDuringRollback) {
                    self.images.check_not_being_replaced(&record)?;
                }
                self.exports.attach(spec, &record, image, export)?;
            }
            Change::Cut(volume, node, nqn) => {
                let found = self.exports.find(volume)?;
                self.second_key.check_cut(volume, &found, node, nqn)?;
                group.hosts.extend(self.exports.cut(volume, found, node, nqn)?);
                group.has_cut = true;
            }
            Change::EndExport(export) => {
                if !planted::is(Bug::ComparisonDuringRestore) {
                    self.second_key.check_end(export)?;
                }
                self.exports.end(export)?;
                group.has_cut = true;
            }
            Change::ConfirmExports(counted) => self.confirm(counted, group.fence)?,
            Change::Key(host, KeyChange::Renew(old)) => self.hosts.renew_key(host, old)?,
            Change::Key(host, KeyChange::Remove) => self.exports.remove_key(host)?,
            Change::CloneVolume(spec, handle) => self.clone_volume(spec, *handle)?,
            Change::CreateSnapshot(spec, handle) => self.snapshots.create(spec, *handle)?,
            Change::RemoveSnapshot(spec) => self.remove_snapshot(spec, None)?,
            Change::DiscardSnapshot(spec, keeping) => self.remove_snapshot(spec, Some(keeping))?,
            Change::PrepareReplacement(spec, replacement, handle) => {
                self.replacements.prepare(spec, replacement, *handle)?
            }
            Change::FinishReplacement(spec, id) => self.replacements.finish(spec, id)?,
            Change::AbandonReplacement(_, id) => self.trash.abandon_replacement(id)?,
        }
        if let Change::Create(spec) | Change::CloneVolume(spec, _) = change
            && group.may_export
        {
            self.export_again(spec)?;
        }
        Ok(())
    }

    fn remove_snapshot(&self, spec: &SnapshotSpec, keeping: Option<&Keeping>) -> Result<()> {
        if self.second_key.is_other_snapshot(spec)? {
            tracing::warn!(snapshot = %spec.id, "kept a snapshot that is not the one in the ledger");
            return Ok(());
        }
        self.records.with_room(|| {
            self.restores.keep_bases_of(spec)?;
            self.snapshots.remove(spec, keeping)
        })
    }

    /// Repairs the volume's record, and creates its exports that the kernel does not have.
    fn export_again(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.volumes.find_exportable(spec)?;
        Ok(self.exports.offer_missing(&spec.volume)?)
    }

    /// The ledger counts these exports, so the pool may serve them.
    fn confirm(&self, counted: &BTreeSet<ExportId>, number: FenceNumber) -> Result<()> {
        self.exports.check_counted(counted)?;
        if !self.fence.is_current()? && !self.exports.is_stopped() {
            for problem in self.exports.restore_all()?.problems {
                tracing::warn!(problem, "an export is missing");
            }
        }
        self.fence.confirm(number)
    }

    fn clone_volume(&self, spec: &DiskSpec, handle: Option<u64>) -> Result<(), CopyError> {
        let origin = if spec.is_read_only { self.copies.origin_of(handle)? } else { None };
        if let Some(file) = self.volumes.begin_creation(spec, origin.as_ref()).map_err(CopyError::Naming)? {
            let prepared = self.copies.take(handle).map_err(CopyError::Other)?;
            self.copies.name_as_volume(prepared, spec, &file).map_err(CopyError::Naming)?;
        }
        self.volumes.end_creation(spec, origin, false).map_err(CopyError::Naming)
    }
}

impl Change {
    /// Whether it is about an attachment, for which a pod is waiting.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(
            self,
            Self::Export(_)
                | Self::Attach(..)
                | Self::Cut(..)
                | Self::EndExport(_)
                | Self::ConfirmExports(_)
                | Self::Key(..)
        )
    }

    /// Whether it asks about the pool's space, or about the restores of a snapshot.
    fn needs_index(&self) -> bool {
        matches!(
            self,
            Self::Create(_)
                | Self::Resize(_)
                | Self::CloneVolume(..)
                | Self::CreateSnapshot(..)
                | Self::RemoveSnapshot(_)
                | Self::DiscardSnapshot(..)
                | Self::PrepareReplacement(..)
        )
    }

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

    /// Called in the turn, so that the log has the changes of one volume in their order. `turn` is their order of arrival.
    fn log(&self, number: FenceNumber, turn: u64) {
        let of_snapshot = |change: &str, spec: &SnapshotSpec| {
            tracing::info!(change, snapshot = %spec.id, fence = number.raw(), turn, "change completed");
        };
        let (change, volume, node) = match self {
            Self::Create(spec) => ("create", Some(&spec.volume), None),
            Self::Export(spec) => ("export", Some(&spec.volume), None),
            Self::Resize(spec) => ("resize", Some(&spec.volume), None),
            Self::Remove(volume, ..) => ("remove", Some(volume), None),
            Self::UndoCreate(volume, _) => ("undo create", Some(volume), None),
            Self::Attach(spec, export) => ("attach", Some(&spec.volume), Some(&export.host.node)),
            Self::Cut(volume, node, _) => ("cut", Some(volume), Some(node)),
            Self::EndExport(export) => ("end export", Some(&export.volume), None),
            Self::ConfirmExports(_) => ("confirm exports", None, None),
            Self::Key(host, _) => ("key", None, Some(&host.node)),
            Self::CloneVolume(spec, _) => ("clone", Some(&spec.volume), None),
            Self::CreateSnapshot(spec, _) => return of_snapshot("snapshot", spec),
            Self::RemoveSnapshot(spec) | Self::DiscardSnapshot(spec, _) => {
                return of_snapshot("remove snapshot", spec);
            }
            Self::PrepareReplacement(spec, ..) => ("prepare replacement", Some(&spec.volume), None),
            Self::FinishReplacement(spec, _) => ("finish replacement", Some(&spec.volume), None),
            Self::AbandonReplacement(spec, _) => ("abandon replacement", Some(&spec.volume), None),
        };
        let volume = volume.map(VolumeId::as_str);
        let node = node.map(NodeId::as_str);
        tracing::info!(change, volume, node, fence = number.raw(), turn, "change completed");
    }
}
