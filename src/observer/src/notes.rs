//! Keeps a note about its claim and VM on each PersistentVolume. It is all that a controller knows of them if it has started after
//! their deletion.

use std::time::Duration;

use backoff::Backoff;
use kube::Client;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::requests::{Collection, RequestError, Requests};
use crate::watch::Observer;

/// The shortest time between two searches for outdated notes, in which the watch shows the written ones.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// The pause is also this many times as long as the search, which reads all volumes.
const PAUSE_PER_SEARCH_TIME: u32 = 200;
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(10);
const MAX_NOTES_PER_SEARCH: usize = 500;
/// After an upgrade, all notes are missing.
const WRITE_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

impl Observer {
    /// Writes the notes that have changed, while `leads` holds. It never returns.
    pub async fn keep_notes(&self, client: &Client, leads: impl Fn() -> bool + Send + Sync) {
        let requests = Requests(client.clone());
        let mut changes = self.changes();
        let mut backoff = Backoff::new(SEARCH_PAUSE, LONGEST_PAUSE);
        let mut is_settled = false;
        loop {
            sleep(SEARCH_PAUSE).await;
            if !leads() || (is_settled && !changes.has_changed().unwrap_or(false)) {
                continue;
            }
            changes.mark_unchanged();
            let started = Instant::now();
            let notes = self.index().notes_to_write(MAX_NOTES_PER_SEARCH);
            let pause = (started.elapsed() * PAUSE_PER_SEARCH_TIME).min(MAX_SEARCH_PAUSE);
            is_settled = notes.is_empty();
            let (mut failure, mut has_written) = (None, false);
            for (name, note) in notes.into_iter().take_while(|_| leads()) {
                let metadata = json!({"annotations": note.annotations()});
                match requests.patch_metadata(Collection::PERSISTENT_VOLUMES, None, &name, metadata).await {
                    Ok(()) | Err(RequestError::NotFound(_)) => has_written = true,
                    Err(error) => failure = Some((name, error)),
                }
                sleep(WRITE_PAUSE).await;
            }
            if has_written {
                backoff.reset();
            }
            let Some((name, error)) = failure else {
                sleep(pause).await;
                continue;
            };
            warn!(name, %error, "cannot note a claim's details on its PersistentVolume; `undelete` may lack them");
            sleep(backoff.pause_with_jitter().max(pause)).await;
        }
    }
}
