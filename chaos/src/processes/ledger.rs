//! Polls the leader for the ledger's records of each volume, and dates each record.
//!
//! A date is never too early. It is late by the duration of the request, or, if a leader died in between, by
//! the time until another replica reports its state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use csi_client::with_timeout;
use proto::operator::v1::{GetVolumeRequest, Record, Volume};
use tokio::time::{sleep, timeout};

use super::lab::Lab;
use invariants::history::{LedgerFact, Micros, Transition};

/// Pause between two polls of all volumes.
const PAUSE: Duration = Duration::from_millis(100);
const POLL_LIMIT: Duration = Duration::from_millis(1_000);
/// A record's age is the difference of two times in whole milliseconds, rounded down.
const ROUNDING_MICROS: Micros = 2_000;

/// The existing volumes, and the state that is needed to interpret their records.
#[derive(Debug, Default)]
pub(super) struct LedgerReader {
    volumes: Mutex<BTreeMap<String, VolumeReader>>,
}

#[derive(Debug, Default)]
struct VolumeReader {
    last_record: u64,
    /// The newest generation of each node's attachment, because records of its end do not contain it.
    generations: BTreeMap<String, u64>,
}

impl LedgerReader {
    fn volumes(&self) -> MutexGuard<'_, BTreeMap<String, VolumeReader>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts to follow the volume.
    pub(super) fn add(&self, volume: &str) {
        self.volumes().entry(volume.to_owned()).or_default();
    }

    /// Stops following a deleted volume.
    pub(super) fn remove(&self, volume: &str) {
        self.volumes().remove(volume);
    }

    pub(super) fn volume_ids(&self) -> BTreeSet<String> {
        self.volumes().keys().cloned().collect()
    }

    /// Adds new records of the volume to the history. `asked` is the time of the request.
    fn add_records(&self, lab: &Lab, volume: &Volume, asked: Micros) {
        let answered = lab.recorder.now();
        let delay = answered.saturating_sub(asked) + ROUNDING_MICROS;
        let mut volumes = self.volumes();
        let Some(reader) = volumes.get_mut(&volume.id) else { return };
        for record in &volume.history {
            if record.number <= reader.last_record {
                continue;
            }
            reader.last_record = record.number;
            // The answer contains the ledger's current time, which gives the age of the record.
            let age = volume.ledger_time_ms.saturating_sub(record.at_ms + 1) * 1_000;
            let is_expected = !matches!(record.fact.as_str(), "Created" | "Expanded");
            match fact(record, &mut reader.generations) {
                Some(fact) => {
                    let (at, ledger_ms) = (answered.saturating_sub(age), record.at_ms);
                    let transition = Transition { at, delay, ledger_ms, volume: volume.id.clone(), fact };
                    lab.recorder.transition(record.number, transition);
                }
                None if is_expected => {
                    lab.recorder.problem(format!("cannot parse a ledger record: {record:?}"));
                }
                None => {}
            }
        }
    }
}

/// Polls all volumes continuously.
pub(super) async fn poll(lab: &Lab) -> anyhow::Result<()> {
    loop {
        for volume in lab.ledger_reader.volume_ids() {
            poll_volume(lab, &volume).await;
        }
        sleep(PAUSE).await;
    }
}

/// Polls one volume. Returns false if the leader did not answer.
pub(super) async fn poll_volume(lab: &Lab, volume: &str) -> bool {
    let Some(leader) = lab.watch.leader() else { return false };
    let Ok(mut operator) = lab.endpoints.operator(&leader.name) else { return false };
    let request = GetVolumeRequest { id: volume.to_owned(), with_history: true, with_usage: false };
    let asked = lab.recorder.now();
    match timeout(POLL_LIMIT, operator.get_volume(with_timeout(POLL_LIMIT, request))).await {
        Ok(Ok(reply)) if reply.get_ref().by_leader => {
            lab.ledger_reader.add_records(lab, reply.get_ref(), asked);
            true
        }
        Ok(Err(status)) => status.code() == tonic::Code::NotFound,
        Ok(Ok(_)) | Err(_) => false,
    }
}

/// Parses a record about an attachment or a migration; none for other or unknown records.
fn fact(record: &Record, generations: &mut BTreeMap<String, u64>) -> Option<LedgerFact> {
    let node = record.node_id.clone();
    let generation = generations.get(&node).copied().unwrap_or(0);
    let words: Vec<&str> = record.detail.split(' ').collect();
    Some(match (record.fact.as_str(), record.migration_id) {
        ("Attached", _) => {
            let generation = words.get(1)?.parse().ok()?;
            generations.insert(node.clone(), generation);
            LedgerFact::Attached { node, generation }
        }
        ("Revoked", _) => LedgerFact::Revoking { node, generation },
        ("Detached", _) => LedgerFact::Detached { node, generation },
        ("MigrationStarted", Some(migration)) => {
            let ["from", source, "to", target, "within", seconds, "s"] = words[..] else { return None };
            let (source, target) = (source.to_owned(), target.to_owned());
            let timeout_ms = seconds.parse::<u64>().ok()? * 1_000;
            LedgerFact::MigrationStarted { migration, source, target, timeout_ms }
        }
        ("MigrationOverdue", Some(migration)) => LedgerFact::MigrationOverdue { migration },
        ("ReapDecided", Some(migration)) => LedgerFact::Reaping { migration, node },
        ("MigrationEnded", Some(migration)) => {
            let outcome = words.first()?.trim_end_matches(',').to_owned();
            LedgerFact::MigrationEnded { migration, outcome }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(fact: &str, node: &str, migration: Option<u64>, detail: &str) -> Record {
        Record {
            fact: fact.to_owned(),
            node_id: node.to_owned(),
            migration_id: migration,
            detail: detail.to_owned(),
            ..Record::default()
        }
    }

    #[test]
    fn records_are_parsed() {
        let mut generations = BTreeMap::new();
        let mut parse = |record: Record| fact(&record, &mut generations);
        let attached = parse(record("Attached", "b", None, "generation 7"));
        assert_eq!(attached, Some(LedgerFact::Attached { node: "b".to_owned(), generation: 7 }));
        let detached = parse(record("Detached", "b", None, "unpublish: reported by the node"));
        assert_eq!(detached, Some(LedgerFact::Detached { node: "b".to_owned(), generation: 7 }));
        let started = parse(record("MigrationStarted", "b", Some(3), "from a to b within 30 s"));
        assert!(
            matches!(started, Some(LedgerFact::MigrationStarted { timeout_ms: 30_000, .. })),
            "{started:?}"
        );
        let ended = parse(record("MigrationEnded", "", Some(3), "timeout, by the reaper: idle"));
        let timeout = LedgerFact::MigrationEnded { migration: 3, outcome: "timeout".to_owned() };
        assert_eq!(ended, Some(timeout));
    }
}
