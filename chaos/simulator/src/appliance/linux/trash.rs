//! Judges the trash by the pool's files and by its own count of their blocks, without the shipped code. Its limits are coarse: the
//! pool's own tests have the exact ones.
//!
//! - I24: valuable data goes only from the trash: when its time is over, by a purge, into a volume, or for room. While an entry
//!   is held, only guests' writes get its room.
//! - I25: a request that fits is not refused, and no backup is given up for an entry that is past its hold. I20 covers writes.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use state_machine::{CopySource, REPLACEMENT_VERSION, VolumeId};
use tonic::{Code, Status};

use super::files::{BLOCK_BYTES, Entry, EntryTimes, File, below};
use super::{Server, VOLUMES};
use crate::recorder::situations::Situation;
use crate::runtime::now_micros;
use crate::world::World;

pub(super) const TRASH: &str = "/srv/rds-csi/.rds-csi/trash";
const SNAPSHOTS: &str = "/srv/rds-csi/.rds-csi/snapshots";
/// The copy that a rollback has prepared.
const PREPARED_SUFFIX: &str = ".new";
const LARGEST_REQUEST_BYTES: u64 = 8 << 30;
/// The small pool's reserve and margin, and a growth that has not reached its file yet.
const SLACK_BYTES: u64 = 4 << 30;
/// Below this much free space, a guest may fill the small pool before its server has acted.
const MARGIN_BYTES: u64 = 2 << 30;
/// How late a refusal can reach its caller, and how late a removal can follow its reason, in microseconds.
const REFUSAL_DELAY_US: u64 = 120_000_000;
const REMOVAL_DELAY_US: u64 = 2_000_000;
/// How late the server notices the end of a hold.
const HOLD_DELAY_SECONDS: u64 = 3;

/// What the judge remembers of one pool.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The recent lows of [`Server::room_bytes`], each with its last time in microseconds. Both ascend.
    rooms: VecDeque<(u64, u64)>,
    /// When guests last needed the room of held entries, and when anything last needed that of the others, in microseconds.
    guests_needed_at: Option<u64>,
    crowded_at: Option<u64>,
    /// The images of the entries that an operator wants to purge.
    purged: BTreeSet<String>,
    /// The inodes of the entries whose data a volume has got.
    used_up: BTreeSet<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    Held,
    PastHold,
    Expired,
}

fn is_recent(at: Option<u64>) -> bool {
    at.is_some_and(|at| now_micros() - at <= REMOVAL_DELAY_US)
}

impl Server {
    fn images(&self, directory: &str) -> Vec<(&str, &Arc<File>)> {
        let images = below(self.pool.names(), directory).filter_map(|(name, entry)| match entry {
            Entry::File(file) if name.ends_with(".img") || name.ends_with(PREPARED_SUFFIX) => {
                Some((name, file))
            }
            Entry::File(_) | Entry::Directory | Entry::Link(_) => None,
        });
        images.collect()
    }

    fn age_of(&self, image: &str, hold_seconds: u64) -> Option<Age> {
        let (id, _) = image.rsplit_once('.')?;
        let file = self.pool.file(&format!("{TRASH}/{id}.json")).ok()?;
        let EntryTimes { deleted_at_ms, keep_seconds, is_replaced } = file.times_of_entry()?;
        let age_ms = (tasks::since_1970().as_millis() as u64).saturating_sub(deleted_at_ms);
        Some(if age_ms >= 1_000 * keep_seconds {
            Age::Expired
        } else if age_ms >= 1_000 * hold_seconds && !is_replaced {
            Age::PastHold
        } else {
            Age::Held
        })
    }

    /// Those that the server may hold. It does not trust the time of day after a start, and begins each hold again.
    fn held_images(&self) -> Vec<(&str, &Arc<File>)> {
        let mut images = self.images(TRASH);
        let hold_seconds = match u64::from(self.trash_hold_seconds) {
            0 => 0,
            seconds => seconds + HOLD_DELAY_SECONDS,
        };
        if now_micros() - self.unguarded_at >= 1_000_000 * hold_seconds {
            images.retain(|(name, _)| self.age_of(name, hold_seconds).is_none_or(|age| age != Age::PastHold));
        }
        images
    }

    fn distinct_bytes(&self, lists: &[&[(&str, &Arc<File>)]]) -> u64 {
        self.pool.space.distinct_bytes(lists.iter().copied().flatten().map(|(_, file)| &***file))
    }

    fn volume_bytes(&self) -> u64 {
        self.images(VOLUMES).iter().map(|(_, file)| file.content().size_bytes).sum()
    }

    /// What would be free if each volume were rewritten whole.
    fn unclaimed_bytes(&self) -> u64 {
        let kept_bytes = self.distinct_bytes(&[&self.images(SNAPSHOTS), &self.images(TRASH)]);
        self.pool.space.size_bytes().saturating_sub(self.volume_bytes() + kept_bytes)
    }

    /// What a request can get for certain. Held entries count twice, as all volumes of a run are short-lived and of one tenant.
    fn room_bytes(&self) -> u64 {
        let held = self.held_images();
        let kept_bytes =
            self.distinct_bytes(&[&self.images(SNAPSHOTS), &held]) + self.distinct_bytes(&[&held]);
        let taken_bytes = self.volume_bytes() + kept_bytes + self.pool.space.unreferenced_bytes();
        self.capacity_bytes.unwrap_or(self.pool.space.size_bytes()).saturating_sub(taken_bytes + SLACK_BYTES)
    }

    /// Whether the pool is overdrawn, and has too few free blocks for the guests of these volumes.
    fn do_guests_need_room(&self, attached: &BTreeSet<VolumeId>) -> bool {
        let files = attached.iter().filter_map(|id| self.pool.file(&format!("{VOLUMES}/{id}.img")).ok());
        let unwritten_bytes: u64 = files.map(|file| file.unowned_bytes()).sum();
        self.pool.space.free_bytes() < unwritten_bytes + MARGIN_BYTES
            && self.unclaimed_bytes() < MARGIN_BYTES / 2
    }

    fn note_space(&mut self, mut attached: BTreeSet<VolumeId>, is_hung: bool) {
        let (now, room_bytes) = (now_micros(), self.room_bytes());
        attached.extend(self.recorded_exports().into_iter().map(|export| export.volume));
        // A removal that was decided waits for the disk.
        if self.do_guests_need_room(&attached) || is_hung && is_recent(self.notes.guests_needed_at) {
            self.notes.guests_needed_at = Some(now);
        }
        let spare_bytes = self.unclaimed_bytes().min(self.pool.space.free_bytes());
        if spare_bytes < LARGEST_REQUEST_BYTES + SLACK_BYTES || is_hung && is_recent(self.notes.crowded_at) {
            self.notes.crowded_at = Some(now);
        }
        let rooms = &mut self.notes.rooms;
        rooms.retain(|(at, bytes)| now - at <= REFUSAL_DELAY_US && *bytes < room_bytes);
        rooms.push_back((now, room_bytes));
    }

    /// The valuable files that have no name but this one, or those below it.
    fn valuables_only_at(&self, path: &str) -> Vec<(String, Arc<File>)> {
        let names = self.pool.names();
        let inner = below(names, path).map(|(rest, entry)| (format!("{path}/{rest}"), entry));
        let all = inner.chain(names.get(path).map(|entry| (path.to_owned(), entry)));
        let is_elsewhere = |file: &Arc<File>| {
            let mut others = names.iter().filter(|(name, _)| !name.starts_with(path));
            others.any(|(_, entry)| matches!(entry, Entry::File(other) if Arc::ptr_eq(file, other)))
        };
        let valuables = all.filter_map(|(name, entry)| {
            let Entry::File(file) = entry else { return None };
            let is_valuable = file.content().is_valuable && !name.ends_with(PREPARED_SUFFIX);
            (is_valuable && !is_elsewhere(file)).then(|| (name, file.clone()))
        });
        valuables.collect()
    }

    /// Returns what an allowed removal counts as, or else why it is not allowed.
    fn reason_to_remove(&self, path: &str, file: &File) -> Result<Option<Situation>, &'static str> {
        let name = path.strip_prefix(TRASH).ok_or("without being kept in the trash")?.trim_start_matches('/');
        if self.notes.purged.contains(name) || self.notes.used_up.contains(&file.inode) {
            return Ok(None);
        }
        match self.age_of(name, self.trash_hold_seconds.into()).ok_or("after its record")? {
            Age::Expired => Ok(Some(Situation::TrashExpired)),
            Age::PastHold if is_recent(self.notes.crowded_at) => Ok(Some(Situation::TrashMadeRoom)),
            Age::PastHold => Err("before its time, and without need"),
            Age::Held if is_recent(self.notes.guests_needed_at) => Ok(Some(Situation::TrashMadeRoom)),
            Age::Held => Err("while it was held, and no guest needed its blocks"),
        }
    }
}

impl World {
    pub(crate) fn writes_in_trash(&self, on: usize, id: &VolumeId) -> Option<Vec<u64>> {
        Some(self.server(on).pool.file(&format!("{TRASH}/{id}.img")).ok()?.content().writes.clone())
    }

    /// A clone or a snapshot is acknowledged, so its data has to be kept like that which a VM has written.
    pub(crate) fn value_copy(&self, image: &CopySource) {
        if image.snapshot.is_some() && self.records().cluster_version < REPLACEMENT_VERSION {
            return;
        }
        for file in self.servers().filter_map(|on| self.server(on).image(image)) {
            file.content().hand_to_user();
        }
    }

    pub(crate) fn expect_purge(&self, on: usize, entry: &str) {
        self.server(on).notes.purged.insert(format!("{entry}.img"));
    }

    /// Call it after each change of the pool, and as time passes.
    pub(super) fn note_space(&self, on: usize) {
        let is_hung = self.is_disk_hung(on);
        // A large pool has room for all that a run can ask for.
        if self.server(on).is_small() {
            let attached = self.objects().attachments.keys().map(|(volume, _)| volume.clone()).collect();
            self.server(on).note_space(attached, is_hung);
        }
    }

    /// Call it before the path, with all that is below it, is removed or replaced.
    pub(super) fn judge_removal(&self, on: usize, path: &str) {
        let valuables = self.server(on).valuables_only_at(path);
        for (path, file) in valuables {
            self.note_space(on);
            let reason = self.server(on).reason_to_remove(&path, &file);
            let mut records = self.records();
            // The ledger takes a snapshot that it does not know for the remains of a failed attempt.
            let is_unknown = records.lost_ledger.is_some() || !records.history.rollbacks.is_empty();
            match reason {
                Ok(situation) => situation.into_iter().for_each(|situation| records.count(situation)),
                Err(_) if path.starts_with(SNAPSHOTS) && is_unknown => {}
                Err(how) => records.add_violation("I24", format!("{path} was removed {how}")),
            }
        }
    }

    /// Call it before this file replaces the image of a volume. I26: no node can write to that volume.
    pub(super) fn judge_swap(&self, on: usize, image: &str, new: &File) {
        let mut server = self.server(on);
        let Ok(old) = server.pool.file(image) else { return };
        let is_exported = server.target.has_open(&old);
        new.content().hand_to_user();
        server.notes.used_up.extend(new.content().copied_entry);
        drop(server);
        if is_exported {
            self.records().add_violation("I26", format!("{image} was replaced while it had an export"));
        }
    }

    /// Of a request for at most so many bytes. With several appliances, the status does not say whose it is.
    pub(crate) fn judge_refusal(&self, status: &Status, bytes: u64) {
        if status.code() != Code::ResourceExhausted
            || !matches!(&self.appliances[..], [only] if only.is_linux)
        {
            return;
        }
        let least_bytes = self.server(0).notes.rooms.front().map_or(u64::MAX, |(_, bytes)| *bytes);
        // Such a pool has no room for a record, whatever its blocks are.
        let was_filled =
            self.server(0).full_until > 0 && now_micros() < self.server(0).full_until + REFUSAL_DELAY_US;
        if bytes <= least_bytes && !was_filled {
            let what = format!("a pool with room for {least_bytes} bytes has refused: {}", status.message());
            self.records().add_violation("I25", what);
        }
    }

    pub(crate) fn judge_loss_of_backup(&self, on: usize, snapshot: &str) {
        let server = self.server(on);
        // Otherwise the guard has only completed an earlier decision.
        let is_short = server.pool.space.free_bytes() < server.pool.space.size_bytes() / 25;
        let (volumes, snapshots) = (server.images(VOLUMES), server.images(SNAPSHOTS));
        let all_bytes = server.distinct_bytes(&[&volumes, &snapshots, &server.images(TRASH)]);
        let firm_bytes = server.distinct_bytes(&[&volumes, &snapshots, &server.held_images()]);
        drop(server);
        if is_short && all_bytes - firm_bytes >= BLOCK_BYTES {
            let what = format!("{snapshot} was given up before an entry of the trash that is past its hold");
            self.records().add_violation("I25", what);
        }
    }
}
