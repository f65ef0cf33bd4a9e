//! Polls the controllers' status and logs: the leader, the applied state and the votes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use csi_client::with_timeout;
use proto::operator::v1::{StatusReply, StatusRequest};
use tokio::time::{Instant, sleep, timeout};

use super::lab::Lab;
use invariants::history::{Micros, StateHash, VoteGranted};

/// Pause between two status requests to one controller.
const PAUSE: Duration = Duration::from_millis(60);
const STATUS_LIMIT: Duration = Duration::from_millis(400);
/// Maximum age of a status.
const FRESH: Duration = Duration::from_millis(500);
/// Pause between two reads of a log.
const LOG_PAUSE: Duration = Duration::from_millis(100);
/// The message that a replica logs when its own vote is on disk.
const VOTE_LINE: &str = "vote on disk";
const WAIT_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Leader {
    pub(super) name: String,
    pub(super) term: u64,
    pub(super) migrations: u64,
}

/// The last status of each controller.
#[derive(Debug, Default)]
pub(super) struct Watch {
    reports: Mutex<Reports>,
}

#[derive(Debug, Default)]
struct Reports {
    latest: BTreeMap<String, (Instant, StatusReply)>,
    /// The highest ledger time in any replica's state, with the time of the report, each time that it
    /// advanced.
    clock: Vec<(u64, Micros)>,
    /// The cluster IDs that each replica has reported, by replica ID.
    clusters: BTreeMap<u64, BTreeSet<String>>,
}

impl Watch {
    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The leader, if a replica in the newest known term reports that it leads.
    pub(super) fn leader(&self) -> Option<Leader> {
        let reports = self.reports();
        let mut fresh = reports.latest.iter().filter(|(_, (at, _))| at.elapsed() < FRESH);
        let newest = fresh.clone().map(|(_, (_, status))| status.term).max()?;
        let leads = |status: &StatusReply| status.leader_id == Some(status.responder_id);
        let found = fresh.rfind(|(_, (_, status))| status.term == newest && leads(status));
        found.map(|(name, (_, status))| Leader {
            name: name.clone(),
            term: status.term,
            migrations: status.active_migrations,
        })
    }

    /// Waits for a leader with a later term.
    pub(super) async fn leader_after(&self, term: u64, limit: Duration) -> Option<Leader> {
        let until = Instant::now() + limit;
        loop {
            match self.leader() {
                Some(leader) if leader.term > term => return Some(leader),
                _ if Instant::now() >= until => return None,
                Some(_) | None => sleep(WAIT_PAUSE).await,
            }
        }
    }

    /// The current status of each controller that responds.
    pub(super) fn statuses(&self) -> BTreeMap<String, StatusReply> {
        let reports = self.reports();
        let fresh = reports.latest.iter().filter(|(_, (at, _))| at.elapsed() < FRESH);
        fresh.map(|(name, (_, status))| (name.clone(), status.clone())).collect()
    }

    /// Whether all `count` controllers respond, there is a leader, and each controller is a voter in a
    /// membership of exactly these replicas. Only then may one of them lose its data.
    pub(super) fn is_healthy(&self, count: usize) -> bool {
        let statuses = self.statuses();
        let ids: BTreeSet<u64> = statuses.values().map(|status| status.responder_id).collect();
        let has_all = |status: &StatusReply| {
            let voters = status.replicas.iter().filter(|replica| replica.voter);
            status.replicas.len() == count && voters.map(|voter| voter.id).collect::<BTreeSet<u64>>() == ids
        };
        ids.len() == count && statuses.values().all(has_all) && self.leader().is_some()
    }

    /// All cluster IDs that were reported during the run.
    pub(super) fn clusters(&self) -> BTreeSet<String> {
        self.reports().clusters.values().flatten().cloned().collect()
    }

    /// The replica's cluster. If the replica died before it reported one, this is the only known cluster.
    pub(super) fn cluster_of(&self, replica: u64) -> Option<String> {
        let reported = self.reports().clusters.get(&replica).cloned();
        let reported = reported.unwrap_or_else(|| self.clusters());
        reported.first().filter(|_| reported.len() == 1).cloned()
    }

    /// When a state beyond this ledger time was first reported: everything recorded at that ledger time had
    /// been applied by then.
    pub(super) fn applied_by(&self, ledger_ms: u64) -> Option<Micros> {
        let reports = self.reports();
        let first = reports.clock.partition_point(|(clock_ms, _)| *clock_ms <= ledger_ms);
        reports.clock.get(first).map(|(_, reported)| *reported)
    }

    fn add(&self, name: &str, at: Micros, status: StatusReply) {
        let mut reports = self.reports();
        if reports.clock.last().is_none_or(|(clock_ms, _)| status.ledger_time_ms > *clock_ms) {
            reports.clock.push((status.ledger_time_ms, at));
        }
        if !status.cluster_id.is_empty() {
            reports.clusters.entry(status.responder_id).or_default().insert(status.cluster_id.clone());
        }
        reports.latest.insert(name.to_owned(), (Instant::now(), status));
    }
}

/// Polls the status of the controller `name` continuously.
pub(super) async fn statuses(lab: &Lab, name: &str) -> anyhow::Result<()> {
    let operator = lab.endpoints.operator(name)?;
    loop {
        let mut operator = operator.clone();
        let reply = operator.status(with_timeout(STATUS_LIMIT, StatusRequest::default()));
        if let Ok(Ok(reply)) = timeout(STATUS_LIMIT, reply).await {
            let status = reply.into_inner();
            lab.recorder.hash(StateHash {
                replica: status.responder_id,
                index: status.applied_index.unwrap_or(0),
                hash: status.state_hash.clone(),
            });
            lab.watch.add(name, lab.recorder.now(), status);
        }
        sleep(PAUSE).await;
    }
}

/// Follows the log of the controller `name`, and records its votes.
pub(super) async fn votes(lab: &Lab, name: &str) -> anyhow::Result<()> {
    let mut log = Log { path: lab.cluster().log_path(name), offset: 0 };
    loop {
        for line in log.new_lines().iter().filter(|line| line.contains(VOTE_LINE)) {
            // An accepted vote is that of an elected leader, which every replica stores. It is not a vote by
            // this replica.
            if field(line, "accepted") != Some("false") {
                continue;
            }
            let number = |key| field(line, key).and_then(|text| text.parse().ok());
            let (Some(replica), Some(term), Some(candidate)) =
                (number("replica"), number("term"), number("candidate"))
            else {
                anyhow::bail!("cannot parse a vote in the log of {name}: {line}");
            };
            // The cluster is filled in at the end, because the replica may not have reported it yet.
            let (at, place, cluster) = (lab.recorder.now(), name.to_owned(), String::new());
            lab.recorder.vote(VoteGranted { at, replica, place, cluster, term, candidate });
        }
        sleep(LOG_PAUSE).await;
    }
}

fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

struct Log {
    path: PathBuf,
    offset: u64,
}

impl Log {
    /// Complete lines that were added since the last call.
    fn new_lines(&mut self) -> Vec<String> {
        let mut bytes = Vec::new();
        let read = File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.offset))?;
            file.read_to_end(&mut bytes)
        });
        let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        if read.is_err() || whole == 0 {
            return Vec::new();
        }
        self.offset += whole as u64;
        String::from_utf8_lossy(&bytes[..whole]).lines().map(str::to_owned).collect()
    }
}
