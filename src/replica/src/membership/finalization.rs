//! When the cluster version may rise after an upgrade. Until it has risen, the earlier release can read the ledger.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tasks::Instant;

/// The default lets the version rise at once. Clones share their state, which a restart loses: that only postpones the rise.
#[derive(Debug, Clone, Default)]
pub struct Finalization {
    wait: Duration,
    state: Arc<Mutex<Waiting>>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Since when this replica, as a leader, has found no member with the earlier program.
    since: Option<Instant>,
    asked_until: Option<Instant>,
    obstacle: Option<String>,
}

impl Finalization {
    pub fn after(wait: Duration) -> Self {
        Self { wait, state: Arc::default() }
    }

    /// An operator's order. It expires, so that one which has failed cannot take effect later.
    pub fn ask(&self, until: Instant) {
        self.state.lock().asked_until = Some(until);
    }

    /// What the leader's last look has found in the way.
    pub fn obstacle(&self) -> Option<String> {
        self.state.lock().obstacle.clone()
    }

    /// The time until the version rises by itself; `None` unless this replica has seen that it could.
    pub fn left(&self) -> Option<Duration> {
        self.state.lock().since.map(|since| self.wait.saturating_sub(tasks::since(since)))
    }

    /// A member that does not answer is in the way, but does not restart the time.
    pub(super) fn note_silent(&self, name: &str) {
        self.state.lock().obstacle =
            Some(format!("{name} does not answer, and may have the earlier release"));
    }

    pub(super) fn note_old(&self, name: &str) {
        let mut state = self.state.lock();
        (state.since, state.obstacle) = (None, Some(format!("{name} still has the earlier release")));
    }

    /// Call it when all members have the new program.
    pub(super) fn is_due(&self) -> bool {
        let (mut state, now) = (self.state.lock(), tasks::now());
        state.obstacle = None;
        now - *state.since.get_or_insert(now) >= self.wait
            || state.asked_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test(start_paused = true)]
    async fn the_time_counts_from_the_last_sight_of_the_earlier_release() {
        let gate = Finalization::after(2 * HOUR);
        advance(9 * HOUR).await;
        assert!(!gate.is_due());
        advance(HOUR).await;
        gate.note_old("a");
        assert!(gate.left().is_none() && !gate.is_due());
        advance(HOUR).await;
        gate.note_silent("a");
        assert!(gate.left() == Some(HOUR) && !gate.is_due());
        advance(HOUR).await;
        assert!(gate.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_holds_only_until_its_deadline() {
        let gate = Finalization::after(9 * HOUR);
        gate.ask(tasks::now() + HOUR);
        assert!(gate.is_due());
        advance(HOUR).await;
        assert!(!gate.is_due());
    }
}
