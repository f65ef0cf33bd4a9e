//! Batches concurrent lookups of volumes: one query to the appliance at a time, for all waiting callers. A
//! hundred claims at once need only a few queries.
//!
//! A caller never gets the response to a query that was sent before its request. If the caller that runs a
//! query is dropped, the others send their queries again.

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::script::Location;
use super::slots::Found;
use crate::BackendError;

/// Maximum number of volumes in one query: a command of about 5 KiB.
const MAX_LOCATIONS: usize = 16;

type LookupResult = Result<Found, BackendError>;

#[derive(Default)]
pub(super) struct Lookups {
    waiting: Mutex<Vec<(Location, oneshot::Sender<LookupResult>)>>,
    turn: tokio::sync::Mutex<()>,
}

impl Lookups {
    fn waiting(&self) -> MutexGuard<'_, Vec<(Location, oneshot::Sender<LookupResult>)>> {
        self.waiting.lock()
    }

    /// What exists at `location`. `query` returns one result for each location that it gets, in order.
    pub(super) async fn look_up<F>(
        &self,
        location: Location,
        query: impl Fn(Vec<Location>) -> F,
    ) -> LookupResult
    where
        F: Future<Output = Result<Vec<LookupResult>, BackendError>>,
    {
        loop {
            let (sender, mut result) = oneshot::channel();
            self.waiting().push((location.clone(), sender));
            let received = loop {
                let _turn = tokio::select! {
                    biased;
                    received = &mut result => break received,
                    turn = self.turn.lock() => turn,
                };
                self.run_next_query(&query).await;
            };
            if let Ok(received) = received {
                return received;
            }
        }
    }

    /// Runs one query for the callers that have waited longest.
    async fn run_next_query<F>(&self, query: impl Fn(Vec<Location>) -> F)
    where
        F: Future<Output = Result<Vec<LookupResult>, BackendError>>,
    {
        let (locations, senders): (Vec<_>, Vec<_>) = {
            let mut waiting = self.waiting();
            waiting.retain(|(_, sender)| !sender.is_closed());
            let count = waiting.len().min(MAX_LOCATIONS);
            waiting.drain(..count).unzip()
        };
        if locations.is_empty() {
            return;
        }
        let results = match query(locations).await {
            Ok(results) => results,
            Err(error) => vec![Err(error); senders.len()],
        };
        for (sender, result) in senders.into_iter().zip(results) {
            // The receiver is gone if the caller was dropped.
            let _ = sender.send(result);
        }
    }
}
