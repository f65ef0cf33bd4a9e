//! Reads a server's files and its target without the shipped code, writes to them as the kernel does, and judges the pool.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use backend::{ExportId, FenceNumber};
use invariants::history::{ApplianceChange, Export, Mutation};
use state_machine::{CopySource, Generation, SnapshotId, State, Topic, VolumeId};

use super::files::{BLOCK_BYTES, File, below, names_in};
use super::{RECORDS, Server, VOLUMES};
use crate::recorder::situations::Situation;
use crate::runtime::{now_micros, random};
use crate::world::World;

/// Below this much free space, the guard may be at work.
const SHORT_BYTES: u64 = 12 << 30;
/// How long the guard needs after it could not work, in microseconds.
const GUARD_RECOVERY_US: u64 = 2_000_000;
/// A preallocation runs if its last piece is not older, in microseconds.
const PIECE_INTERVAL_US: u64 = 500_000;

impl Server {
    pub(super) fn image(&self, CopySource { volume, snapshot }: &CopySource) -> Option<Arc<File>> {
        let directory =
            snapshot.as_ref().map_or(VOLUMES.to_owned(), |id| format!("{RECORDS}/snapshots/{id}"));
        self.pool.file(&format!("{directory}/{volume}.img")).ok()
    }

    pub(in crate::appliance) fn read<T>(
        &self,
        image: &CopySource,
        read: impl FnOnce(&[u64]) -> T,
    ) -> Option<T> {
        Some(read(&self.image(image)?.content().writes))
    }

    /// Each image's size, and whether it has a record.
    pub(in crate::appliance) fn volumes(&self) -> BTreeMap<String, (u64, bool)> {
        let volume = |name: String| {
            let id = name.strip_suffix(".img")?;
            let size_bytes = self.pool.file(&format!("{VOLUMES}/{name}")).ok()?.content().size_bytes;
            Some((
                id.to_owned(),
                (size_bytes, self.pool.entry(&format!("{RECORDS}/volumes/{id}.json")).is_ok()),
            ))
        };
        names_in(self.pool.names(), VOLUMES).into_iter().filter_map(volume).collect()
    }

    pub(in crate::appliance) fn snapshots(&self) -> Vec<SnapshotId> {
        let names = names_in(self.pool.names(), &format!("{RECORDS}/snapshots"));
        names.iter().filter_map(|name| SnapshotId::parse(name).ok()).collect()
    }

    pub(super) fn present_objects(&self) -> BTreeSet<(String, bool)> {
        let volumes = self.volumes().into_iter().map(|(id, (_, has_record))| (id, has_record));
        volumes.chain(self.snapshots().iter().map(|id| (id.to_string(), true))).collect()
    }

    pub(super) fn recorded_exports(&self) -> BTreeSet<ExportId> {
        let export = |(path, _): (&str, _)| {
            let (volume, generation) = path.strip_suffix(".json")?.split_once('/')?;
            Some(ExportId {
                volume: VolumeId::parse(volume).ok()?,
                generation: Generation(generation.parse().ok()?),
            })
        };
        below(self.pool.names(), &format!("{RECORDS}/exports")).filter_map(export).collect()
    }

    /// Whether the node of this attachment can connect now.
    pub(in crate::appliance) fn offers(&self, volume: &VolumeId, generation: Generation) -> bool {
        let export = ExportId { volume: volume.clone(), generation };
        !self.is_closed && !self.target.is_blocked && self.target.offered.contains_key(&export)
    }
}

impl World {
    /// The content of one of the pool's records.
    pub(crate) fn record_in_pool(&self, on: usize, name: &str) -> Option<Vec<u8>> {
        Some(self.server(on).pool.file(&format!("{RECORDS}/{name}")).ok()?.content().bytes.clone())
    }

    pub(crate) fn term_in_pool(&self, on: usize) -> Option<u64> {
        let text = String::from_utf8(self.record_in_pool(on, "fence")?).ok()?;
        Some(FenceNumber::from_raw(text.trim().parse().ok()?).term())
    }

    pub(super) fn is_pool_short(&self, on: usize) -> bool {
        self.server(on).pool.space.free_bytes() < SHORT_BYTES
    }

    pub(crate) fn is_preallocating(&self, on: usize) -> bool {
        self.server(on).preallocated_at.is_some_and(|at| now_micros() - at < PIECE_INTERVAL_US)
    }

    /// What the file system does in the background, and what only the course of time shows.
    pub(crate) fn step_server(&self, on: usize) {
        let (is_hung, is_short) = (self.is_disk_hung(on), self.is_pool_short(on));
        self.note_space(on);
        let mut server = self.server(on);
        server.pool.space.free_unreferenced();
        if is_hung || server.service.is_none() {
            server.unguarded_at = now_micros();
        }
        if is_short {
            server.delayed_at = now_micros();
        }
    }

    /// A guest's write to a block of a volume, through an export if there is one. Returns whether it was acknowledged.
    ///
    /// I20: it does not fail for space, unless the pool is overcommitted, or the guard could not work.
    pub(in crate::appliance) fn write_on_server(
        &self,
        on: usize,
        (volume, generation): (&VolumeId, Option<Generation>),
        position: Option<u64>,
        number: u64,
    ) -> bool {
        let is_hung = self.is_disk_hung(on);
        let server = self.server(on);
        let file = match generation {
            Some(generation) => server.target.file_of(&ExportId { volume: volume.clone(), generation }),
            None => server.image(&CopySource { volume: volume.clone(), snapshot: None }),
        };
        let Some(file) = file.filter(|_| server.is_on && !server.is_closed && !is_hung) else { return false };
        let blocks = file.content().size_bytes / BLOCK_BYTES;
        if file.own_block(position.unwrap_or_else(|| random(|rng| rng.below(blocks)))).is_ok() {
            file.content().writes.push(number);
            file.content().is_valuable |= generation.is_some();
            return true;
        }
        let is_unguarded = server.service.is_none() || now_micros() - server.unguarded_at < GUARD_RECOVERY_US;
        let is_excused = server.overcommit_percent > 0 || is_unguarded && self.has_backups_on(on);
        drop(server);
        if !is_excused {
            self.records().add_violation("I20", format!("a write to {volume} has failed for space"));
        }
        false
    }

    /// Adds to the history what the pool has gained or lost since the last time.
    pub(super) fn observe_pool(&self, on: usize) {
        self.note_space(on);
        let mut server = self.server(on);
        let after = server.present_objects();
        let before = std::mem::replace(&mut server.objects, after.clone());
        drop(server);
        let is_gone = |(name, _): &&(String, bool)| after.iter().all(|(other, _)| other != name);
        let removed = before.iter().filter(is_gone).map(|object| (object, ApplianceChange::Removed));
        let mut records = self.records();
        for ((volume, _), change) in
            removed.chain(after.difference(&before).map(|new| (new, ApplianceChange::Created)))
        {
            let (at, volume) = (now_micros(), volume.clone());
            records.history.appliance.push(Mutation { on, at, term: None, sequence: None, volume, change });
        }
    }

    /// The pool logs that it has made a change. I4: its fence number is above that of the object's last change.
    pub(crate) fn pool_has_changed(&self, on: usize, change: &str, object: String, number: u64) {
        let before = self.server(on).fence_numbers.insert(object.clone(), number);
        if let Some(before) = before.filter(|before| *before >= number) {
            self.records()
                .add_violation("I4", format!("{change} of {object} had fence {number} after {before}"));
        }
        // The executor never makes these changes.
        match change {
            "end export" => self.count(Situation::ExportEnded),
            "confirm exports" => self.count(Situation::ExportsConfirmed),
            "export" => self.count(Situation::ExportOfferedAgain),
            _ => {}
        }
    }

    pub(super) fn export_begins(&self, ExportId { volume, generation }: &ExportId) {
        self.record_export(volume, *generation, Export::Offered);
        self.judge_export(volume);
    }

    /// Returns whether a VM was writing through it.
    pub(super) fn export_ends(&self, ExportId { volume, generation }: &ExportId) -> bool {
        self.record_export(volume, *generation, Export::Withdrawn);
        self.lose_connections(volume, *generation)
    }

    /// I22: the pool takes no export from a VM unless a ledger has revoked its attachment.
    pub(super) fn pool_ends_export(&self, export: &ExportId) {
        self.count(Situation::Cut);
        if self.export_ends(export) {
            self.count(Situation::CutOfWriter);
            let (mut records, ExportId { volume, generation }) = (self.records(), export);
            if !records.revoked.contains(generation) {
                let what =
                    format!("a VM has lost export {generation} of {volume}, which no ledger has revoked");
                records.add_violation("I22", what);
            }
        }
    }

    /// What the leader still has to repair or report, found without the shipped comparison. A volume or an export may be
    /// missing only after a rollback, or if an import has revived an attachment that was cut. The ledger then has to say so.
    pub(crate) fn difference_from_server(&self, on: usize, state: &State) -> Option<String> {
        let (name, server) = (&self.appliances[on].name, self.server(on));
        let (mut lost, mut recorded, images) = (BTreeSet::new(), server.recorded_exports(), server.volumes());
        let has_rollback = self.records().history.rollbacks.iter().any(|rollback| rollback.on == on);
        let (mut revived, is_judged) =
            (BTreeSet::new(), |id: &VolumeId| !self.objects().left_alone.contains(id));
        for (id, volume) in
            state.volumes().iter().filter(|(id, volume)| volume.appliance == *name && is_judged(id))
        {
            match images.get(id.as_str()) {
                Some((bytes, true)) if *bytes == volume.size.bytes() => {}
                Some((bytes, true)) => {
                    return Some(format!("{id} has {bytes} bytes on the server, not {}", volume.size));
                }
                Some((_, false)) | None => drop(lost.insert(Topic::Volume(id.clone()))),
            }
            for held in volume.attachments.values() {
                if !recorded.remove(&ExportId { volume: id.clone(), generation: held.generation }) {
                    lost.insert(Topic::Volume(id.clone()));
                    let records = self.records();
                    if records.lost_ledger.is_some() && records.revoked.contains(&held.generation) {
                        revived.insert(id);
                    }
                } else if !server.offers(id, held.generation) {
                    return Some(format!("export {} of {id} is not offered", held.generation));
                }
            }
        }
        recorded.retain(|export| is_judged(&export.volume));
        if let Some(ExportId { volume, generation }) = recorded.first() {
            return Some(format!("export {generation} of {volume} has no attachment"));
        }
        if lost.len() > revived.len() && !has_rollback {
            return Some(format!("the server has lost something of {lost:?}"));
        }
        let findings = state.appliance(name).findings;
        let is_judged = |topic: &Topic| matches!(topic, Topic::Volume(id) if is_judged(id));
        let reported = BTreeSet::from_iter(findings.keys().filter(|topic| is_judged(topic)).cloned());
        (reported != lost).then(|| format!("the ledger has findings about {reported:?}, not {lost:?}"))
    }
}
