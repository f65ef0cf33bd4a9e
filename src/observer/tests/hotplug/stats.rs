//! Statistics of runs.

use std::collections::BTreeMap;

use observer::hotplug::{HoldTimes, Reason};

use crate::guard::ms_since;
use crate::world::Ms;

/// Of one run or of many.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    pub(crate) runs: u64,
    pub(crate) pods: u64,
    pub(crate) plugged: u64,
    pub(crate) unplugged: u64,
    /// A volume was unstaged while QEMU had it open, so that the VM pauses.
    pub(crate) pauses: u64,
    /// Pauses that the guard could not prevent: when the last pod was deleted, the API did not show that QEMU
    /// had the volume.
    pub(crate) undetectable_pauses: u64,
    /// A deletion left a volume in use without a running pod that exposes it.
    pub(crate) uncovered: u64,
    pub(crate) unstages_refused: u64,
    pub(crate) verdicts: BTreeMap<Reason, u64>,
    /// From the first denial of a hold to the last.
    pub(crate) longest_hold_ms: Ms,
    /// The same for a series of holds of one pod.
    pub(crate) longest_series_ms: Ms,
    /// New holds of pods that had been held before.
    pub(crate) restarted_holds: u64,
    /// Descriptions of leftovers at the end of a run.
    pub(crate) stuck: Vec<String>,
    pub(crate) seeds_with_pauses: Vec<u64>,
}

impl Stats {
    /// Records a denial, with the pod's hold before and after it.
    pub(crate) fn add_denial(&mut self, before: Option<HoldTimes>, hold: HoldTimes, now: Ms) {
        self.longest_hold_ms = self.longest_hold_ms.max(ms_since(hold.since, now));
        self.longest_series_ms = self.longest_series_ms.max(ms_since(hold.series_since, now));
        self.restarted_holds += u64::from(before.is_some_and(|before| before.since != hold.since));
    }

    pub(crate) fn denied(&self) -> u64 {
        self.count(Reason::LastHolder) + self.count(Reason::WaitingReady)
    }

    pub(crate) fn count(&self, reason: Reason) -> u64 {
        self.verdicts.get(&reason).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, seed: u64, run: Self) {
        self.runs += 1;
        self.pods += run.pods;
        self.plugged += run.plugged;
        self.unplugged += run.unplugged;
        self.pauses += run.pauses;
        self.undetectable_pauses += run.undetectable_pauses;
        self.uncovered += run.uncovered;
        self.unstages_refused += run.unstages_refused;
        for (reason, count) in run.verdicts {
            *self.verdicts.entry(reason).or_default() += count;
        }
        self.longest_hold_ms = self.longest_hold_ms.max(run.longest_hold_ms);
        self.longest_series_ms = self.longest_series_ms.max(run.longest_series_ms);
        self.restarted_holds += run.restarted_holds;
        self.stuck.extend(run.stuck.into_iter().map(|leftover| format!("seed {seed}: {leftover}")));
        if run.pauses + run.uncovered > 0 {
            self.seeds_with_pauses.push(seed);
        }
    }
}
