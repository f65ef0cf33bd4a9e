//! The entries of a pool's trash that have lost their data before their time. They are read only when their number changes.

use std::time::Duration;

use backend::{TrashEntry, TrashTotals};
use parking_lot::Mutex;
use tasks::Instant;

use super::Appliance;
use super::appliance::if_known;
use crate::csi_service::names_of_entry;

/// The pause after a list that has failed.
const RETRY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct EarlyRemovals(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// [`TrashTotals::listed_removals`] and [`TrashTotals::early_removals`] at the last list.
    counts: (u64, u64),
    /// Newest first.
    names: Vec<String>,
    retry_at: Option<Instant>,
}

impl Appliance {
    /// Their number, and the names that are known.
    pub(crate) fn early_removals(&self) -> (u64, Vec<String>) {
        let known = self.early_removals.0.lock();
        (known.counts.0, known.names.clone())
    }

    pub(super) async fn refresh_early_removals(&self, totals: TrashTotals) {
        let counts = (totals.listed_removals, totals.early_removals);
        let is_current =
            |known: &Known| known.counts == counts && known.retry_at.is_none_or(|at| tasks::now() < at);
        if is_current(&self.early_removals.0.lock()) {
            return;
        }
        let entries = match &self.backend().trash {
            Some(trash) if totals.listed_removals > 0 => if_known(trash.entries(None)).await,
            Some(_) | None => Some(Vec::new()),
        };
        let retry_at = entries.is_none().then(|| tasks::now() + RETRY);
        *self.early_removals.0.lock() = Known { counts, names: names(entries.unwrap_or_default()), retry_at };
    }
}

fn names(mut entries: Vec<TrashEntry>) -> Vec<String> {
    entries.retain(|entry| entry.early_removal.is_some());
    entries.sort_by_key(|entry| entry.early_removal.as_ref().map(|removal| removal.at_ms));
    let name = |entry: &TrashEntry| match names_of_entry(entry) {
        Some(names) => format!("{}/{}", names.namespace, names.claim),
        None => entry.id.to_string(),
    };
    entries.iter().rev().map(name).collect()
}
