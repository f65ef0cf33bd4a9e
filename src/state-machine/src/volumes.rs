//! The ledger's volumes, with the indexes that keep the cost of a command independent of their number.
//!
//! The trees are persistent: a clone shares their nodes, so a Raft snapshot or a backup starts without stopping writes.
//! The indexes are derived, and not part of the encoding.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{Bound, Index};

use rpds::{RedBlackTreeMapSync as Map, RedBlackTreeSetSync as Set};
use types::{ApplianceName, NodeId, VolumeId};

use crate::volume::{Attachment, AttachmentPhase, Volume, VolumePhase};

/// All lists are in the order of the IDs.
#[derive(Clone, Default)]
pub struct Volumes {
    all: Map<VolumeId, Volume>,
    indexes: Indexes,
    /// The volumes that may have changed since the last `reindex`. They are in no index, and each query checks them.
    changed: BTreeSet<VolumeId>,
}

#[derive(Clone, Default)]
struct Indexes {
    unsettled: Set<VolumeId>,
    by_node: Map<NodeId, Set<VolumeId>>,
    by_last_record: Set<(u64, Option<VolumeId>)>,
    by_appliance: Map<ApplianceName, Totals>,
}

/// The volumes of one appliance, also those that are being created or deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub count: usize,
    /// The sum of their [`Volume::assigned_bytes`].
    pub bytes: u128,
}

impl Totals {
    fn with(self, volume: &Volume) -> Self {
        Self { count: self.count + 1, bytes: self.bytes + u128::from(volume.assigned_bytes()) }
    }

    fn without(self, volume: &Volume) -> Self {
        Self { count: self.count - 1, bytes: self.bytes - u128::from(volume.assigned_bytes()) }
    }
}

impl Indexes {
    fn add(&mut self, id: &VolumeId, volume: &Volume) {
        if volume.is_unsettled() {
            self.unsettled.insert_mut(id.clone());
        }
        for node in volume.attachments.keys() {
            match self.by_node.get_mut(node) {
                Some(ids) => ids.insert_mut(id.clone()),
                None => self.by_node.insert_mut(node.clone(), Set::from_iter([id.clone()])),
            }
        }
        self.by_last_record.insert_mut((volume.last_record(), Some(id.clone())));
        match self.by_appliance.get_mut(&volume.appliance) {
            Some(totals) => *totals = totals.with(volume),
            None => self.by_appliance.insert_mut(volume.appliance.clone(), Totals::default().with(volume)),
        }
    }

    fn remove(&mut self, id: &VolumeId, volume: &Volume) {
        self.unsettled.remove_mut(id);
        for node in volume.attachments.keys() {
            if let Some(ids) = self.by_node.get_mut(node) {
                ids.remove_mut(id);
            }
        }
        self.by_last_record.remove_mut(&(volume.last_record(), Some(id.clone())));
        if let Some(totals) = self.by_appliance.get_mut(&volume.appliance) {
            *totals = totals.without(volume);
        }
    }
}

impl Volume {
    /// What it takes of its pool's space. A read-only restore shares its snapshot's blocks, and reserves nothing.
    pub fn assigned_bytes(&self) -> u64 {
        if self.parameters.is_read_only { 0 } else { self.size.bytes() }
    }

    fn is_unsettled(&self) -> bool {
        self.phase != VolumePhase::Ready
            || self.migration.is_some()
            || self.attachments.values().any(|attachment| attachment.phase != AttachmentPhase::Granted)
    }

    fn last_record(&self) -> u64 {
        self.history.back().map_or(0, |record| record.number)
    }
}

impl Volumes {
    pub fn len(&self) -> usize {
        self.all.size()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn get(&self, id: &VolumeId) -> Option<&Volume> {
        self.all.get(id)
    }

    pub fn contains_key(&self, id: &VolumeId) -> bool {
        self.all.contains_key(id)
    }

    pub fn first(&self) -> Option<&Volume> {
        self.all.first().map(|(_, volume)| volume)
    }

    pub fn iter(&self) -> <&Self as IntoIterator>::IntoIter {
        self.all.iter()
    }

    pub fn keys(&self) -> impl Iterator<Item = &VolumeId> {
        self.all.keys()
    }

    pub fn values(&self) -> impl Iterator<Item = &Volume> {
        self.all.values()
    }

    /// The volumes with a greater ID; all for `None`.
    pub fn after(&self, id: Option<VolumeId>) -> impl Iterator<Item = &Volume> {
        self.all
            .range((id.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            .map(|(_, volume)| volume)
    }

    /// The volumes with a running operation or migration, or with an attachment that is being granted or revoked.
    pub fn unsettled(&self) -> impl Iterator<Item = &Volume> + Clone {
        self.select(self.indexes.unsettled.iter(), Volume::is_unsettled).into_iter()
    }

    pub fn attached_to(&self, node: &NodeId) -> impl Iterator<Item = &Volume> + use<'_> {
        let indexed = self.indexes.by_node.get(node).into_iter().flatten();
        self.select(indexed, |volume| volume.attachments.contains_key(node)).into_iter()
    }

    /// Reads all volumes.
    pub fn on<'a>(&'a self, appliance: &'a ApplianceName) -> impl Iterator<Item = &'a Volume> {
        self.values().filter(move |volume| volume.appliance == *appliance)
    }

    pub fn totals(&self, appliance: &ApplianceName) -> Totals {
        let indexed = self.indexes.by_appliance.get(appliance).copied().unwrap_or_default();
        let changed = self.changed.iter().filter_map(|id| self.get(id));
        changed.filter(|volume| volume.appliance == *appliance).fold(indexed, Totals::with)
    }

    pub fn attachment_count(&self) -> usize {
        let changed =
            self.changed.iter().filter_map(|id| self.get(id)).map(|volume| volume.attachments.len());
        self.indexes.by_node.values().map(Set::size).chain(changed).sum()
    }

    pub(crate) fn ids_attached_to(&self, node: &NodeId) -> Vec<VolumeId> {
        self.attached_to(node).map(|volume| volume.id.clone()).collect()
    }

    pub(crate) fn with_records_after(&self, number: u64) -> impl Iterator<Item = &Volume> {
        let indexed = self.indexes.by_last_record.range((number, None)..).filter_map(|(_, id)| id.as_ref());
        self.select(indexed, |volume| volume.last_record() > number).into_iter()
    }

    fn select<'a>(
        &'a self,
        indexed: impl Iterator<Item = &'a VolumeId>,
        is_wanted: impl Fn(&Volume) -> bool,
    ) -> Vec<&'a Volume> {
        let mut ids: Vec<&VolumeId> = indexed.chain(&self.changed).collect();
        ids.sort_unstable();
        ids.into_iter().filter_map(|id| self.get(id)).filter(|volume| is_wanted(volume)).collect()
    }

    pub(crate) fn get_mut(&mut self, id: &VolumeId) -> Option<&mut Volume> {
        self.mark_changed(id);
        self.all.get_mut(id)
    }

    pub(crate) fn attachment_mut(&mut self, id: &VolumeId, node: &NodeId) -> Option<&mut Attachment> {
        self.get_mut(id)?.attachments.get_mut(node)
    }

    /// Calls `update` for each volume that may have changed since the last `reindex`.
    pub(crate) fn update_changed(&mut self, update: impl Fn(&mut Volume)) {
        for id in &self.changed {
            if let Some(volume) = self.all.get_mut(id) {
                update(volume);
            }
        }
    }

    /// Collects decoded volumes until `next` has no more.
    pub(crate) fn read<E>(mut next: impl FnMut() -> Result<Option<Volume>, E>) -> Result<Self, E> {
        let (mut volumes, mut names) = (Self::default(), BTreeSet::<ApplianceName>::new());
        while let Some(mut volume) = next()? {
            // As in `store`, which has no index yet.
            match names.get(&volume.appliance) {
                Some(name) => volume.appliance = name.clone(),
                None => drop(names.insert(volume.appliance.clone())),
            }
            if planted::is(planted::Bug::SnapshotWithoutTombstones) {
                volume.force_detached.clear();
            }
            volumes.store(volume.id.clone(), volume);
        }
        // In the order of the largest index, whose path to the next entry then stays in the processor's cache.
        let mut all: Vec<_> = volumes.all.iter().collect();
        all.sort_by_cached_key(|(_, volume)| volume.last_record());
        all.into_iter().for_each(|(id, volume)| volumes.indexes.add(id, volume));
        Ok(volumes)
    }

    pub(crate) fn insert(&mut self, id: VolumeId, volume: Volume) {
        self.mark_changed(&id);
        self.store(id, volume);
    }

    /// Keeps equal texts once: most volumes have their ID as their name, and the same path and address.
    fn store(&mut self, id: VolumeId, mut volume: Volume) {
        fn share<T: Clone + PartialEq>(own: &mut T, other: &T) {
            if own == other {
                own.clone_from(other);
            }
        }
        share(&mut volume.id, &id);
        share(&mut volume.name, &id.to_name());
        if let Some((name, _)) = self.indexes.by_appliance.get_key_value(&volume.appliance) {
            volume.appliance = name.clone();
        }
        if let Some(first) = self.first() {
            share(&mut volume.parameters.volume_path, &first.parameters.volume_path);
            share(&mut volume.parameters.nvme_address, &first.parameters.nvme_address);
        }
        self.all.insert_mut(id, volume);
    }

    pub(crate) fn remove(&mut self, id: &VolumeId) -> Option<Volume> {
        self.mark_changed(id);
        let removed = self.get(id).cloned();
        self.all.remove_mut(id);
        removed
    }

    fn mark_changed(&mut self, id: &VolumeId) {
        if self.changed.insert(id.clone())
            && let Some(volume) = self.all.get(id)
        {
            self.indexes.remove(id, volume);
        }
    }

    /// Changes the cost of queries, never their results.
    pub(crate) fn reindex(&mut self) {
        while let Some(id) = self.changed.pop_first() {
            if let Some(volume) = self.all.get(&id) {
                self.indexes.add(&id, volume);
            }
        }
    }

    /// Whether the indexes give what a scan of all volumes gives.
    pub(crate) fn are_indexed(&self) -> bool {
        let is_found = |volume: &Volume, node: &NodeId| {
            self.changed.contains(&volume.id)
                || self.indexes.by_node.get(node).is_some_and(|ids| ids.contains(&volume.id))
        };
        self.unsettled().count() == self.values().filter(|volume| volume.is_unsettled()).count()
            && self.attachment_count() == self.values().map(|volume| volume.attachments.len()).sum::<usize>()
            && self.values().all(|volume| volume.attachments.keys().all(|node| is_found(volume, node)))
            && (self.indexes.by_appliance.keys())
                .all(|name| self.totals(name) == self.on(name).fold(Totals::default(), Totals::with))
            && self.with_records_after(0).count()
                == self.values().filter(|volume| volume.last_record() > 0).count()
    }
}

impl PartialEq for Volumes {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for Volumes {}

impl fmt::Debug for Volumes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl Index<&VolumeId> for Volumes {
    type Output = Volume;

    fn index(&self, id: &VolumeId) -> &Volume {
        &self.all[id]
    }
}

impl<'a> IntoIterator for &'a Volumes {
    type Item = (&'a VolumeId, &'a Volume);
    type IntoIter = <&'a Map<VolumeId, Volume> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.all.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Ledger;

    #[test]
    fn a_read_only_restore_is_counted_without_its_size() {
        let plain = Ledger::with_volume().volume().clone();
        let mut restore = Volume { id: VolumeId::parse("pvc-restore").unwrap(), ..plain.clone() };
        restore.parameters.is_read_only = true;
        let (mut volumes, bytes) = (Volumes::default(), plain.size.bytes().into());
        for volume in [&plain, &restore] {
            volumes.insert(volume.id.clone(), volume.clone());
        }
        volumes.reindex();
        assert_eq!(volumes.totals(&plain.appliance), Totals { count: 2, bytes });
        volumes.remove(&restore.id);
        assert_eq!(volumes.totals(&plain.appliance), Totals { count: 1, bytes });
    }
}
