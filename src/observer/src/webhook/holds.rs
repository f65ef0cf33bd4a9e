//! Holds in the annotations of pods and in this replica's memory.
//!
//! The memory only counts if a pod has no annotations: because they could not be written, or the watch does
//! not show them yet.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;

use super::Shared;
use crate::facts::{Answer, HotplugFact, UnknownReason};
use crate::hotplug::{Facts, HoldTimes, Reason, Request, Settings, Verdict, decide};
use crate::objects::pod::{HELD_FIRST, HELD_SINCE};

/// Beyond this number the oldest is removed.
const MAX_REMEMBERED_HOLDS: usize = 10_000;

/// An attachment pod whose deletion is denied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold {
    pub namespace: String,
    pub pod: String,
    pub vmi: String,
    pub node: String,
    /// The VMI's volumes that another pod must expose first.
    pub volumes: Vec<String>,
    /// The first denial.
    pub since: SystemTime,
    pub reason: Reason,
    pub message: String,
}

/// The holds in this replica's memory, by pod UID.
#[derive(Debug, Default)]
pub(super) struct RememberedHolds {
    holds: BTreeMap<String, HoldTimes>,
}

impl RememberedHolds {
    pub(super) fn get(&self, pod_uid: &str) -> Option<HoldTimes> {
        self.holds.get(pod_uid).copied()
    }

    pub(super) fn insert(&mut self, pod_uid: &str, hold: HoldTimes) {
        self.holds.insert(pod_uid.to_owned(), hold);
        if self.holds.len() > MAX_REMEMBERED_HOLDS {
            let oldest = self.holds.iter().min_by_key(|(_, hold)| hold.since).map(|(uid, _)| uid.clone());
            self.holds.retain(|uid, _| Some(uid) != oldest.as_ref());
        }
    }

    pub(super) fn remove(&mut self, pod_uid: &str) {
        self.holds.remove(pod_uid);
    }
}

/// The current time in the precision of the annotations, so that all replicas have the same value.
pub(super) fn now() -> SystemTime {
    let now = SystemTime::now();
    let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    now - Duration::from_nanos(u64::from(since_1970.subsec_nanos() % 1_000_000))
}

/// Parses the time in an annotation.
fn parse_time(text: &str) -> Option<SystemTime> {
    text.parse::<Timestamp>().ok().map(SystemTime::from)
}

/// Formats a time for an annotation.
pub(super) fn format_time(time: SystemTime) -> Option<String> {
    let whole_ms = Timestamp::try_from(time).ok()?.as_millisecond();
    Timestamp::from_millisecond(whole_ms).ok().map(|time| time.to_string())
}

/// The hold in a pod's annotations, and the name of an invalid annotation.
///
/// An older version writes only `held-since`, and does not update an existing `held-first`. A `held-first`
/// that is too old for the series of this hold is such a leftover and is ignored.
pub(super) fn annotated_hold(
    hotplug: &HotplugFact,
    settings: &Settings,
) -> (Option<HoldTimes>, Option<&'static str>) {
    let Some(text) = &hotplug.held_since else { return (None, None) };
    let Some(since) = parse_time(text) else { return (None, Some(HELD_SINCE)) };
    let single = HoldTimes { since, series_since: since };
    let Some(text) = &hotplug.held_first else { return (Some(single), None) };
    let Some(series_since) = parse_time(text) else { return (Some(single), Some(HELD_FIRST)) };
    let is_same_series = since.duration_since(series_since).is_ok_and(|age| age < settings.max_series());
    (Some(if is_same_series { HoldTimes { since, series_since } } else { single }), None)
}

/// Whether the pod has exactly the hotplugged volumes of the VM's spec. Then KubeVirt needs it, and has given
/// up an earlier deletion.
fn is_needed(facts: &Facts) -> bool {
    let Answer::Known(vmi) = &facts.vmi else { return false };
    let hotplugged = vmi.spec_volumes.iter().filter(|(_, volume)| volume.hotplug).map(|(name, _)| name);
    hotplugged.eq(facts.pod.volumes.keys())
}

impl Shared {
    pub(super) fn holds(&self, now: SystemTime) -> Result<Vec<Hold>, UnknownReason> {
        let index = self.observer.index();
        let mut holds = Vec::new();
        for hotplug in index.attachment_pods()? {
            let (annotated, _) = annotated_hold(hotplug, &self.settings.guard);
            let remembered = self.remembered_holds().get(&hotplug.pod.uid);
            if annotated.is_none() && remembered.is_none() {
                continue;
            }
            let request = Request { deletes_attachment_pod: true, by_kubevirt: true, dry_run: true };
            let facts = index.hotplug_facts(hotplug, request, annotated, remembered);
            let verdict = decide(&facts, now, &self.settings.guard);
            if verdict.allowed || verdict.is_new_hold || is_needed(&facts) {
                continue;
            }
            holds.push(hold(facts, verdict));
        }
        Ok(holds)
    }
}

fn hold(facts: Facts, verdict: Verdict) -> Hold {
    Hold {
        vmi: facts.vmi.known().map(|vmi| vmi.name).unwrap_or_default(),
        node: facts.pod.node.as_ref().map(ToString::to_string).unwrap_or_default(),
        namespace: facts.pod.namespace,
        pod: facts.pod.name,
        volumes: verdict.volumes,
        since: verdict.hold.since,
        reason: verdict.reason,
        message: verdict.message,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap as Map, BTreeSet};

    use super::*;
    use crate::hotplug::{AttachmentPod, PodPhase, WAITING_READY_LIMIT};

    const SETTINGS: Settings = Settings {
        strict: false,
        max_hold: Duration::from_secs(600),
        waiting_ready_limit: WAITING_READY_LIMIT,
    };

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds)
    }

    fn hold(since: u64, series_since: u64) -> Option<HoldTimes> {
        Some(HoldTimes { since: at(since), series_since: at(series_since) })
    }

    fn annotated(since: Option<&str>, first: Option<&str>) -> HotplugFact {
        let pod = AttachmentPod {
            namespace: "vms".to_owned(),
            name: "old".to_owned(),
            uid: "uid-old".to_owned(),
            created: None,
            terminating: false,
            phase: PodPhase::Running,
            node: None,
            is_trigger: false,
            containers_ready: true,
            volumes: Map::new(),
            exposes: BTreeSet::new(),
        };
        let owned = |text: Option<&str>| text.map(str::to_owned);
        HotplugFact { pod, owner: None, held_since: owned(since), held_first: owned(first) }
    }

    fn read(since: Option<&str>, first: Option<&str>) -> (Option<HoldTimes>, Option<&'static str>) {
        annotated_hold(&annotated(since, first), &SETTINGS)
    }

    fn formatted(seconds: u64) -> String {
        format_time(at(seconds)).unwrap()
    }

    #[test]
    fn annotations_are_read_as_they_are_written() {
        let (since, first) = (formatted(900), formatted(0));
        assert_eq!(read(Some(&since), Some(&first)), (hold(900, 0), None));
        assert_eq!(read(Some(&since), None), (hold(900, 900), None), "written by an older version");
        assert_eq!(read(None, Some(&first)), (None, None));
        let precise = at(0) + Duration::from_millis(123);
        assert_eq!(parse_time(&format_time(precise).unwrap()), Some(precise));
        assert!(format_time(precise).unwrap().ends_with(".123Z"), "{:?}", format_time(precise));
        let now = now();
        assert_eq!(parse_time(&format_time(now).unwrap()), Some(now), "no precision is lost");
        assert_eq!(parse_time("2027-01-15T09:00:00+01:00"), parse_time("2027-01-15T08:00:00Z"));
    }

    #[test]
    fn an_invalid_annotation_is_ignored_and_named() {
        let valid = formatted(0);
        for invalid in ["yesterday", "2026-13-01T00:00:00Z", "1800000000"] {
            assert_eq!(read(Some(invalid), Some(&valid)), (None, Some(HELD_SINCE)), "{invalid}");
            assert_eq!(read(Some(&valid), Some(invalid)), (hold(0, 0), Some(HELD_FIRST)), "{invalid}");
        }
    }

    #[test]
    fn the_start_of_another_series_is_ignored() {
        let series = SETTINGS.max_series().as_secs();
        let times = |since, first| read(Some(&formatted(since)), Some(&formatted(first))).0;
        assert_eq!(times(series - 1, 0), hold(series - 1, 0));
        assert_eq!(times(series, 0), hold(series, series));
        assert_eq!(times(0, 1), hold(0, 0), "later than the hold itself");
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut remembered = RememberedHolds::default();
        for number in 0..=MAX_REMEMBERED_HOLDS as u64 {
            let hold = HoldTimes { since: at(number), series_since: at(0) };
            remembered.insert(&number.to_string(), hold);
        }
        assert_eq!(remembered.holds.len(), MAX_REMEMBERED_HOLDS);
        assert_eq!(remembered.get("0"), None);
        assert_eq!(remembered.get("1"), hold(1, 0));
        remembered.remove("1");
        assert_eq!(remembered.get("1"), None);
    }
}
