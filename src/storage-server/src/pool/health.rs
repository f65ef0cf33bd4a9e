//! The pool is healthy if a write to its disk has just completed. Answers from the index would not show a disk that has failed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use appliance::BackendError;
use parking_lot::Mutex;

use crate::records::Records;

/// The pause between two writes.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A write that takes longer counts as hung.
const WRITE_LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Health {
    records: Arc<Records>,
    probe: Mutex<Probe>,
}

#[derive(Debug, Default)]
struct Probe {
    writing_since: Option<Instant>,
    /// Why the last write has failed.
    failure: Option<String>,
}

impl Health {
    pub(super) fn new(records: Arc<Records>) -> Self {
        Self { records, probe: Mutex::default() }
    }

    pub(super) fn forget(&self) {
        *self.probe.lock() = Probe::default();
    }

    /// Writes once, which may never return. So it needs a thread of its own, and one is enough.
    pub(super) fn probe(&self, now: Instant) {
        self.probe.lock().writing_since = Some(now);
        // A full pool has its own finding, and has to answer so that volumes can be deleted.
        let failure =
            self.records.write_probe().err().filter(|error| !error.is_full()).map(|error| error.to_string());
        let before = std::mem::replace(
            &mut *self.probe.lock(),
            Probe { writing_since: None, failure: failure.clone() },
        );
        match (before.failure, failure) {
            (None, Some(error)) => tracing::error!(error, "cannot write to the pool"),
            (Some(_), None) => tracing::info!("the pool can be written to again"),
            _ => {}
        }
    }

    /// When the write began that has not completed yet.
    pub(crate) fn probing_since(&self) -> Option<Instant> {
        self.probe.lock().writing_since
    }

    /// Touches no disk.
    pub(super) fn check(&self, now: Instant) -> Result<(), BackendError> {
        let health = self.probe.lock();
        let is_hung =
            health.writing_since.is_some_and(|since| now.saturating_duration_since(since) >= WRITE_LIMIT);
        let hang = is_hung.then(|| format!("a write has not completed within {WRITE_LIMIT:?}"));
        match hang.or_else(|| health.failure.clone()) {
            None => Ok(()),
            Some(why) => Err(BackendError::unavailable(format!(
                "the server cannot write to its pool: {why}; check its disk and its kernel log"
            ))),
        }
    }
}
