//! What is left to do for each fragmented volume. It is only in memory, and there is no IO here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use types::VolumeId;

use crate::store::Fragmented;

const SURVEY_INTERVAL: Duration = Duration::from_secs(300);
/// A volume whose pieces were all tried is read again after this time, or when it has a twentieth more extents.
const PLAN_LASTS: Duration = Duration::from_secs(24 * 3_600);
/// A piece that had to be moved back is not tried again for this long, unless the pool gets room.
const SHARED_LASTS: Duration = Duration::from_secs(7 * 24 * 3_600);
/// With more, a snapshot can stall the volume for 4 s, and a group is refused.
const ALARMING_EXTENTS: u64 = 1_000_000;
/// Below that number, a piece stays unless it would lose this many extents. A rewritten block adds two, so at most 32 bytes are
/// copied for each that a guest has written.
const GOOD_GAIN: u64 = 64;
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Why a volume waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// It passes by itself, as a copy does.
    Passing,
    Backup,
    Off,
    NoRoom,
    FreeSpace,
    Failure(String),
}

#[derive(Debug)]
pub(super) enum Next {
    Read(VolumeId),
    Move(VolumeId, Fragmented),
}

#[derive(Debug, Default)]
pub(super) struct Plans {
    volumes: BTreeMap<VolumeId, Plan>,
    surveyed_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Plan {
    extents: u64,
    /// The worst one is last. `None` until the volume is read.
    pieces: Option<Vec<Fragmented>>,
    /// When it was read, and the fewest extents that it has had since.
    read: Option<(Instant, u64)>,
    /// By their starts: when pieces were moved back.
    shared: BTreeMap<u64, Instant>,
    waits_until: Option<Instant>,
    /// The last one, until a piece is moved.
    obstacle: Option<Obstacle>,
}

impl Plans {
    pub(super) fn needs_survey(&self, now: Instant) -> bool {
        self.surveyed_at.is_none_or(|at| now - at >= SURVEY_INTERVAL)
    }

    pub(super) fn want_survey(&mut self) {
        self.surveyed_at = None;
    }

    /// Work begins above `most` extents.
    pub(super) fn survey(&mut self, found: BTreeMap<VolumeId, u64>, most: u64, has_room: bool, now: Instant) {
        self.surveyed_at = Some(now);
        self.volumes.retain(|volume, _| found.get(volume).is_some_and(|extents| *extents > goal(most)));
        for (volume, extents) in found {
            if extents <= most.min(ALARMING_EXTENTS) && !self.volumes.contains_key(&volume) {
                continue;
            }
            let plan = self.volumes.entry(volume).or_default();
            let shared = plan.shared.len();
            plan.shared.retain(|_, at| !has_room && now - *at < SHARED_LASTS);
            let is_outdated =
                plan.read.is_none_or(|(at, fewest)| now - at >= PLAN_LASTS || extents > fewest + fewest / 20);
            if is_outdated || plan.shared.len() < shared {
                plan.pieces = None;
            }
            (plan.extents, plan.waits_until) = (extents, None);
        }
    }

    /// The worst piece of all volumes, once those are read.
    pub(super) fn next(&self, now: Instant) -> Option<Next> {
        let ready = || self.volumes.iter().filter(|(_, plan)| plan.waits_until.is_none_or(|at| at <= now));
        if let Some((volume, _)) = ready().find(|(_, plan)| plan.pieces.is_none()) {
            return Some(Next::Read(volume.clone()));
        }
        let worst = ready().filter_map(|(volume, plan)| Some((plan.worst_piece()?, volume))).max();
        worst.map(|(piece, volume)| Next::Move(volume.clone(), piece))
    }

    pub(super) fn has_read(&mut self, volume: &VolumeId, mut pieces: Vec<Fragmented>, now: Instant) {
        let Some(plan) = self.volumes.get_mut(volume) else { return };
        let shared = BTreeSet::from_iter(plan.shared.keys());
        pieces.retain(|piece| !shared.contains(&piece.start));
        (plan.pieces, plan.read, plan.obstacle) = (Some(pieces), Some((now, plan.extents)), None);
    }

    /// The piece is not tried again in this plan.
    pub(super) fn has_tried(&mut self, volume: &VolumeId, shared_at: Option<Instant>) {
        let Some(plan) = self.volumes.get_mut(volume) else { return };
        let piece = plan.pieces.as_mut().and_then(Vec::pop);
        plan.shared.extend(piece.map(|piece| piece.start).zip(shared_at));
        plan.obstacle = None;
    }

    /// Returns whether that ends the work.
    pub(super) fn has_extents(&mut self, volume: &VolumeId, extents: u64, most: u64) -> bool {
        if extents <= goal(most) {
            return self.volumes.remove(volume).is_some();
        }
        if let Some(plan) = self.volumes.get_mut(volume) {
            plan.extents = extents;
            plan.read = plan.read.map(|(at, fewest)| (at, fewest.min(extents)));
        }
        false
    }

    pub(super) fn put_off(&mut self, volume: &VolumeId, obstacle: Obstacle, now: Instant) {
        if let Some(plan) = self.volumes.get_mut(volume) {
            let time = if obstacle == Obstacle::Passing { RETRY_AFTER } else { SURVEY_INTERVAL };
            (plan.waits_until, plan.obstacle) = (Some(now + time), Some(obstacle));
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let alarming = self.volumes.iter().filter(|(_, plan)| plan.extents > ALARMING_EXTENTS);
        let warning = |(volume, plan): (&VolumeId, &Plan)| {
            let why = plan.why_stuck()?;
            Some(format!(
                "{volume} has {} extents, so each snapshot stalls it for seconds, and {why}",
                plan.extents
            ))
        };
        alarming.filter_map(warning).collect()
    }
}

impl Plan {
    fn worst_piece(&self) -> Option<Fragmented> {
        let worst = *self.pieces.as_ref()?.last()?;
        (worst.gain >= GOOD_GAIN || self.extents > ALARMING_EXTENTS).then_some(worst)
    }

    fn why_stuck(&self) -> Option<String> {
        let is_done = self.pieces.as_ref().is_some_and(Vec::is_empty);
        let why = match &self.obstacle {
            Some(Obstacle::Backup) => {
                "it is not defragmented while a backup has a read-only restore of it; if none runs, delete that claim"
            }
            Some(Obstacle::Off) => "the setting `defragment` is off",
            Some(Obstacle::NoRoom) => {
                "the file system is too full to defragment it; free space, or grow the pool"
            }
            Some(Obstacle::FreeSpace) => {
                "the pool's free space is fragmented too; free space, or grow the pool"
            }
            Some(Obstacle::Failure(error)) => return Some(format!("its defragmentation fails: {error}")),
            None if is_done && !self.shared.is_empty() => {
                "the pool has no room to separate it from its clones or its source; delete those, or grow the pool"
            }
            None if is_done => {
                "its extents are too scattered to be joined; spread its data over smaller volumes"
            }
            Some(Obstacle::Passing) | None => return None,
        };
        Some(why.to_owned())
    }
}

/// Work ends here, so that a volume is not read again for each few extents.
fn goal(most: u64) -> u64 {
    most / 4 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: u64 = 200_000;

    fn volume() -> VolumeId {
        VolumeId::parse("pvc-1").unwrap()
    }

    /// After the volume was read.
    fn with(extents: u64, gains: &[u64], now: Instant) -> Plans {
        let mut plans = Plans::default();
        plans.survey([(volume(), extents)].into(), MOST, false, now);
        std::assert_matches!(plans.next(now), Some(Next::Read(_)));
        plans.has_read(&volume(), gains.iter().map(|&gain| Fragmented { gain, start: gain }).collect(), now);
        plans
    }

    #[test]
    fn a_piece_with_a_small_gain_is_moved_only_to_keep_the_snapshots_possible() {
        let now = Instant::now();
        let mut plans = with(ALARMING_EXTENTS + 1, &[10], now);
        std::assert_matches!(plans.next(now), Some(Next::Move(..)));
        plans.has_extents(&volume(), ALARMING_EXTENTS, MOST);
        assert!(plans.next(now).is_none());
    }

    #[test]
    fn a_volume_that_cannot_be_helped_is_a_warning_and_is_read_again_only_when_it_has_changed() {
        let now = Instant::now();
        let mut plans = with(2_000_000, &[100], now);
        plans.put_off(&volume(), Obstacle::Passing, now);
        assert!(
            plans.warnings().is_empty()
                && plans.next(now).is_none()
                && plans.next(now + RETRY_AFTER).is_some()
        );
        plans.put_off(&volume(), Obstacle::Backup, now);
        assert!(plans.warnings()[0].contains("a backup"));
        plans.has_tried(&volume(), Some(now));
        assert!(plans.warnings()[0].contains("its clones"));
        for (extents, is_read) in [(2_050_000, false), (2_200_000, true)] {
            plans.survey([(volume(), extents)].into(), MOST, false, now);
            assert_eq!(plans.next(now).is_some(), is_read);
        }
        plans.survey(BTreeMap::new(), MOST, false, now);
        assert!(plans.warnings().is_empty());
    }
}
