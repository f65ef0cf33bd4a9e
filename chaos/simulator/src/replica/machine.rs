//! The ledger's state on a simulated replica, applied as in `storage/src/machine.rs`.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bincode::Options;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use state_machine::{Response, State};
use storage::{LogId, SnapshotMeta, StoredMembership};
use tasks::{Watched, Watcher};

use super::disk::LogStore;
use super::types::SimTypeConfig;
use crate::nemesis::faults::CrashPoint;
use crate::runtime::exit_process;
use crate::world::World;

/// Maximum number of entries in a batch.
const APPLY_BATCH_ENTRIES: usize = 64;

type SnapshotOf = openraft::alias::SnapshotOf<SimTypeConfig, Vec<u8>>;

#[derive(Debug, Clone, Default)]
struct Applied {
    state: State,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl Applied {
    fn index(&self) -> u64 {
        self.last.map_or(0, |id| id.index)
    }
}

/// The state machine of one process. Clones share it.
#[derive(Clone)]
pub(crate) struct Machine {
    world: Arc<World>,
    host: usize,
    id: u64,
    log: LogStore,
    applied: Arc<Mutex<Applied>>,
    index: Arc<Watched<u64>>,
}

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding()
}

fn decoded(meta: &SnapshotMeta, body: &[u8]) -> io::Result<Applied> {
    let state = options().deserialize(body).map_err(io::Error::other)?;
    Ok(Applied { state, last: meta.last_log_id, membership: meta.last_membership.clone() })
}

impl Machine {
    /// Starts from the newest snapshot in `log`.
    pub(crate) fn open(world: &Arc<World>, host: usize, id: u64, log: LogStore) -> io::Result<Self> {
        let applied = match log.snapshot() {
            Some((meta, body)) => decoded(&meta, &body)?,
            None => Applied::default(),
        };
        let index = Arc::new(Watched::new(applied.index()));
        Ok(Self { world: world.clone(), host, id, log, applied: Arc::new(Mutex::new(applied)), index })
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.applied().state)
    }

    /// The last applied entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.applied().last
    }

    /// Wakes after each batch, with the last applied index.
    pub(crate) fn watch_applied(&self) -> Watcher<u64> {
        self.index.subscribe()
    }

    fn applied(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply_one(&self, applied: &mut Applied, entry: storage::LogEntry) -> Response {
        let response = match entry.payload {
            EntryPayload::Blank => Response::Done,
            EntryPayload::Normal(proposal) => {
                let command = proposal.0.command.clone();
                let response = applied.state.apply(proposal.0);
                self.world.records().applied(self.id, entry.log_id, &command, &response, &applied.state);
                response
            }
            EntryPayload::Membership(membership) => {
                applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                Response::Done
            }
        };
        applied.last = Some(entry.log_id);
        response
    }

    /// Returns whether the process crashes in the middle.
    fn apply_batch(&self, batch: Vec<EntryResponder<SimTypeConfig>>) -> bool {
        if self.world.reaches(self.host, CrashPoint::BeforeApply) {
            return true;
        }
        let mut answers = Vec::with_capacity(batch.len());
        let index = {
            let mut applied = self.applied();
            for (entry, responder) in batch {
                let response = self.apply_one(&mut applied, entry);
                answers.extend(responder.map(|responder| (responder, response)));
            }
            applied.index()
        };
        if self.world.reaches(self.host, CrashPoint::AfterApply) {
            return true;
        }
        self.index.modify(|seen| std::mem::replace(seen, index) != index);
        for (responder, response) in answers {
            responder.send(response);
        }
        false
    }
}

impl RaftStateMachine<SimTypeConfig> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.applied();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<SimTypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.try_ready_chunks(APPLY_BATCH_ENTRIES);
        while let Some(batch) = batches.try_next().await.map_err(|failed| failed.1)? {
            if self.apply_batch(batch) {
                exit_process().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let applied = decoded(meta, &snapshot)?;
        self.log.save_snapshot(meta.clone(), Arc::new(snapshot)).await?;
        let index = applied.index();
        self.world.log_event(|| format!("replica {} installs a snapshot up to entry {index}", self.id));
        *self.applied() = applied;
        self.index.modify(|seen| std::mem::replace(seen, index) != index);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf>> {
        let newest = self.log.snapshot();
        Ok(newest.map(|(meta, body)| Snapshot { meta, snapshot: body.to_vec() }))
    }
}

impl RaftSnapshotBuilder<SimTypeConfig> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf> {
        let applied = self.applied().clone();
        let snapshot = options().serialize(&applied.state).map_err(io::Error::other)?;
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership };
        self.log.save_snapshot(meta.clone(), Arc::new(snapshot.clone())).await?;
        Ok(Snapshot { meta, snapshot })
    }
}
