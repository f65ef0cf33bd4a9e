//! Limits openraft's warnings: an isolated replica repeats the same ones several times per second.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const MODULE: &str = "openraft";
/// How many lines from one call site are logged per [`WINDOW`].
const LINES_PER_WINDOW: u32 = 3;
const WINDOW: Duration = Duration::from_secs(60);

/// Drops openraft's repeated lines and logs how many were dropped.
#[derive(Default)]
pub(super) struct Repeated {
    call_sites: Mutex<HashMap<Identifier, CallSite>>,
}

/// The lines from one call site in the current window.
struct CallSite {
    since: Instant,
    lines: u32,
}

impl CallSite {
    /// Counts a line. Returns `None` if it has to be dropped, otherwise how many were dropped before it.
    fn count(&mut self, now: Instant) -> Option<u32> {
        let mut dropped = 0;
        if now.duration_since(self.since) >= WINDOW {
            dropped = self.lines.saturating_sub(LINES_PER_WINDOW);
            *self = Self { since: now, lines: 0 };
        }
        self.lines = self.lines.saturating_add(1);
        (self.lines <= LINES_PER_WINDOW).then_some(dropped)
    }
}

impl<S: Subscriber> Layer<S> for Repeated {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // More verbose levels are logged only on request, and then completely.
        if !metadata.target().starts_with(MODULE) || *metadata.level() > tracing::Level::WARN {
            return true;
        }
        let now = Instant::now();
        let counted = {
            let mut call_sites = self.call_sites.lock();
            call_sites.entry(metadata.callsite()).or_insert(CallSite { since: now, lines: 0 }).count(now)
        };
        match counted {
            Some(0) => true,
            Some(left_out) => {
                tracing::warn!(
                    left_out,
                    module = metadata.target(),
                    "dropped repeated lines like the next one"
                );
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_site_logs_three_lines_per_minute_and_then_how_many_were_dropped() {
        let start = Instant::now();
        let mut call_site = CallSite { since: start, lines: 0 };
        let logged: Vec<Option<u32>> =
            (0..600).map(|n| call_site.count(start + Duration::from_millis(n * 100))).collect();
        assert_eq!(logged.iter().flatten().count(), 3);
        assert_eq!(call_site.count(start + WINDOW), Some(597));
        assert_eq!(call_site.count(start + WINDOW), Some(0));
    }
}
