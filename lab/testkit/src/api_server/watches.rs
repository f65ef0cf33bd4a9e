//! An open watch of the simulated API server.

use std::io;
use std::time::Duration;

use futures::Stream;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::replies::status;
use super::scene::Shared;

/// Interval of bookmarks in a watch without events.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Watch {
    shared: Shared,
    path: String,
    /// The version of the last change that was sent.
    from: u64,
    /// The scene's number of cuts when the watch was opened.
    cuts: u64,
    changed: watch::Receiver<()>,
    ends_at: Instant,
    bookmark_at: Instant,
}

impl Watch {
    pub(super) fn open(shared: Shared, path: String, from: u64, lasts: Duration) -> Self {
        let cuts = shared.change(|scene| {
            scene.watching += 1;
            scene.cuts
        });
        let (changed, now) = (shared.changed.subscribe(), Instant::now());
        Self { shared, path, from, cuts, changed, ends_at: now + lasts, bookmark_at: now + BOOKMARK_INTERVAL }
    }

    pub(super) fn events(self) -> impl Stream<Item = io::Result<String>> {
        futures::stream::unfold(self, async |mut watch| {
            let event = watch.next().await?;
            Some((event.map(|event| format!("{event}\n")), watch))
        })
    }

    /// The next event; none after the duration of the watch.
    async fn next(&mut self) -> Option<io::Result<Value>> {
        loop {
            if let Some(event) = self.due_event().transpose() {
                return Some(event);
            }
            if Instant::now() >= self.ends_at {
                return None;
            }
            // Both a change and a timeout are handled by the next iteration.
            let _ = timeout_at(self.ends_at.min(self.bookmark_at), self.changed.changed()).await;
        }
    }

    fn due_event(&mut self) -> io::Result<Option<Value>> {
        let scene = self.shared.lock();
        if scene.cuts != self.cuts {
            return Err(io::Error::other("the connection is cut"));
        }
        let is_bookmark_due = Instant::now() >= self.bookmark_at;
        if is_bookmark_due {
            self.bookmark_at = Instant::now() + BOOKMARK_INTERVAL;
        }
        if scene.mute.as_ref().is_some_and(|part| self.path.contains(part.as_str())) {
            return Ok(None);
        }
        if self.from < scene.oldest_version {
            self.from = u64::MAX;
            return Ok(Some(json!({"type": "ERROR", "object": status(410, "Expired")})));
        }
        if let Some(change) =
            scene.changes.iter().find(|change| change.path == self.path && change.version > self.from)
        {
            self.from = change.version;
            return Ok(Some(change.event.clone()));
        }
        if !is_bookmark_due || scene.omits_bookmarks {
            return Ok(None);
        }
        self.from = self.from.max(scene.version);
        Ok(Some(bookmark(&self.path, scene.version)))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.shared.change(|scene| scene.watching -= 1);
    }
}

/// A bookmark: an object of the watched kind with only the current resource version.
fn bookmark(path: &str, version: u64) -> Value {
    let version_of_kind = path.trim_start_matches("/apis/").trim_start_matches("/api/");
    let (api_version, _) = version_of_kind.rsplit_once('/').unwrap_or_default();
    json!({"type": "BOOKMARK",
           "object": {"apiVersion": api_version, "kind": "Bookmark",
                      "metadata": {"resourceVersion": version.to_string()}}})
}
