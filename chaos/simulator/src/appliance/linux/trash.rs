//! Judges the trash by the pool's files, without the shipped code. Its limits are coarse: the pool's own tests have the exact ones.
//!
//! - I24: an image that a VM has written goes only from the trash, when its time is over or room is needed.
//! - I25: the trash causes no refusal, and no backup is given up for it. I20 covers writes.

use state_machine::VolumeId;
use tonic::{Code, Status};

use super::files::{BLOCK_BYTES, Content, Entry, File, below};
use super::{Server, VOLUMES};
use crate::recorder::situations::Situation;
use crate::runtime::now_micros;
use crate::world::World;

const TRASH: &str = "/srv/rds-csi/.rds-csi/trash";
const SNAPSHOTS: &str = "/srv/rds-csi/.rds-csi/snapshots";
/// The largest request, with the pool's reserve.
const ROOM_BYTES: u64 = 9 << 30;
/// How late a refusal can reach its caller, in microseconds.
const REFUSAL_DELAY_US: u64 = 120_000_000;

fn data_bytes(content: &Content) -> u64 {
    content.blocks.len() as u64 * BLOCK_BYTES
}

impl Server {
    fn sum(&self, directory: &str, bytes: fn(&Content) -> u64) -> u64 {
        let of = |(_, entry): (&str, &Entry)| {
            if let Entry::File(file) = entry { bytes(&file.content()) } else { 0 }
        };
        below(self.pool.names(), directory).map(of).sum()
    }

    fn unpromised_bytes(&self) -> u64 {
        let promised = self.sum(VOLUMES, |content| content.size_bytes) + self.sum(SNAPSHOTS, data_bytes);
        self.capacity_bytes.unwrap_or(self.pool.space.size_bytes()).saturating_sub(promised)
    }

    /// With room for a volume that comes and goes between two calls.
    pub(super) fn note_crowding(&mut self) {
        if self.unpromised_bytes() < 2 * ROOM_BYTES {
            self.crowded_at = Some(now_micros());
        }
    }

    fn has_expired(&self, image: &str) -> Option<bool> {
        let file = self.pool.file(&image.replace(".img", ".json")).ok()?;
        let record: serde_json::Value = serde_json::from_slice(&file.content().bytes).ok()?;
        let end_ms = record["deleted_at_ms"].as_u64()? + 1_000 * record["keep_seconds"].as_u64()?;
        Some(tasks::since_1970().as_millis() >= end_ms.into())
    }
}

impl World {
    pub(crate) fn writes_in_trash(&self, on: usize, id: &VolumeId) -> Option<Vec<u64>> {
        Some(self.server(on).pool.file(&format!("{TRASH}/{id}.img")).ok()?.content().writes.clone())
    }

    pub(super) fn judge_removal(&self, on: usize, path: &str, file: &File) {
        if !file.content().is_used {
            return;
        }
        let server = self.server(on);
        let room_bytes = server.unpromised_bytes().saturating_sub(server.sum(TRASH, data_bytes));
        let cause = if server.has_expired(path) == Some(true) {
            Some(Situation::TrashExpired)
        } else {
            (room_bytes.min(server.pool.space.free_bytes()) < ROOM_BYTES).then_some(Situation::TrashMadeRoom)
        };
        drop(server);
        match cause.filter(|_| path.starts_with(TRASH)) {
            Some(cause) => self.count(cause),
            None => self
                .records()
                .add_violation("I24", format!("{path} was removed before its time, and without need")),
        }
    }

    /// Of a creation. With several appliances, the status does not say whose it is.
    pub(crate) fn judge_refusal(&self, status: &Status) {
        if status.code() != Code::ResourceExhausted
            || !matches!(&self.appliances[..], [only] if only.is_linux)
        {
            return;
        }
        let had_room = self.server(0).crowded_at.is_none_or(|at| now_micros() - at > REFUSAL_DELAY_US);
        if had_room {
            self.records()
                .add_violation("I25", format!("a pool with room has refused: {}", status.message()));
        }
    }

    pub(crate) fn judge_loss_of_backup(&self, on: usize, snapshot: &str) {
        let server = self.server(on);
        // Otherwise the guard has only completed an earlier decision.
        let is_short = server.pool.space.free_bytes() < server.pool.space.size_bytes() / 25;
        let has_trash = server.sum(TRASH, data_bytes) > 0;
        drop(server);
        if is_short && has_trash {
            self.records().add_violation("I25", format!("{snapshot} was given up before the trash"));
        }
    }
}
