//! Temporary: runs the old arbiter beside the new one, and panics on a difference. Also has the comparisons on random inputs.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use state_machine::{PairChange, PairPhase};

use super::{Disk, Link, Refused, Request, Situation, old_arbiter};

pub static ROUNDS: AtomicU64 = AtomicU64::new(0);
pub static MACHINE_CALLS: AtomicU64 = AtomicU64::new(0);
pub static DECISIONS: AtomicU64 = AtomicU64::new(0);
pub static GRANTS: AtomicU64 = AtomicU64::new(0);

pub const LINKS: [Link; 5] = [Link::Off, Link::Waiting, Link::Copying, Link::Verifying, Link::Connected];
pub const DISKS: [Disk; 5] =
    [Disk::Unknown, Disk::Failed, Disk::Incomplete, Disk::Consistent, Disk::UpToDate];
pub const PHASES: [PairPhase; 5] = [
    PairPhase::Adopting,
    PairPhase::Alone,
    PairPhase::Mirrored,
    PairPhase::SwitchingOver,
    PairPhase::TakingOver,
];

pub fn totals() -> String {
    let [rounds, calls, decisions, grants] =
        [&ROUNDS, &MACHINE_CALLS, &DECISIONS, &GRANTS].map(|it| it.load(Relaxed));
    format!("compared: {rounds} rounds, {calls} machine calls, {decisions} decisions, {grants} grants")
}

/// All numbers with these bases.
pub fn digits<const N: usize>(bases: [usize; N]) -> impl Iterator<Item = [usize; N]> {
    (0..bases.iter().product()).map(move |mut rest: usize| {
        bases.map(|base| {
            let digit = rest % base;
            rest /= base;
            digit
        })
    })
}

impl<'a> Situation<'a> {
    fn old(&self) -> old_arbiter::Situation<'a> {
        let Self { cluster, pair, servers, owns_pool, takes_over_automatically } = *self;
        old_arbiter::Situation { cluster, pair, servers, owns_pool, takes_over_automatically }
    }

    pub fn decide(&self) -> Option<PairChange> {
        let change = self.new_decide();
        assert_eq!(change, self.old().decide(), "{self:?}");
        DECISIONS.fetch_add(1, Relaxed);
        change
    }

    pub fn grant(&self, request: Request) -> Result<PairChange, Refused> {
        let change = self.new_grant(request);
        assert_eq!(change, self.old().grant(request), "{request:?} {self:?}");
        GRANTS.fetch_add(1, Relaxed);
        change
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap};
    use std::io;
    use std::mem::discriminant;
    use std::time::Duration;

    use state_machine::{ClusterId, Incarnation, Pair, Side};

    use super::super::{Action, Facts, Machine, Member, Note, Order, Report, Seen};
    use super::*;

    /// A value is the usual one, except once in `rarity`.
    struct Random {
        state: u64,
        rarity: u64,
        clusters: [ClusterId; 2],
    }

    const BOOTS: [Option<Incarnation>; 3] = [Some(Incarnation(7)), Some(Incarnation(8)), None];
    const TRISTATE: [Option<bool>; 3] = [None, Some(false), Some(true)];

    impl Random {
        fn new() -> Self {
            Self { state: 1, rarity: 1, clusters: ["one", "two"].map(|it| ClusterId::parse(it).unwrap()) }
        }
        fn below(&mut self, bound: u64) -> u64 {
            self.state = self.state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            ((self.state >> 32) * bound) >> 32
        }
        fn any<T: Copy>(&mut self, all: &[T]) -> T {
            all[self.below(all.len() as u64) as usize]
        }
        fn mostly<T: Copy>(&mut self, usual: T, all: &[T]) -> T {
            if self.below(self.rarity) == 0 { self.any(all) } else { usual }
        }
        fn flag(&mut self, usual: bool) -> bool {
            self.mostly(usual, &[false, true])
        }
        fn pair(&mut self) -> Pair {
            Pair {
                id: 1 + u64::from(self.below(50) == 0) as u32,
                epoch: self.any(&[1, 5, 6, 9]),
                lineage: self.any(&[1, 5, 9]),
                primary: self.any(&Side::BOTH),
                phase: self.any(&PHASES),
                standby: self.any(&[BOOTS[0], BOOTS[0], None]),
                admits_standby: self.any(&[false, true]),
            }
        }
        fn facts(&mut self, is_primary: bool) -> Facts {
            let link = self.any(&[Link::Connected, Link::Connected, Link::Off]);
            Facts {
                incarnation: self.mostly(BOOTS[0], &BOOTS),
                is_primary: self.flag(is_primary),
                peer_is_primary: self.any(&[false, true]),
                link: self.mostly(link, &LINKS),
                disk: self.mostly(Disk::UpToDate, &DISKS),
                peer_disk: self.mostly(Disk::UpToDate, &DISKS),
                is_suspended: self.flag(false),
                differing_bytes: self.mostly(0, &[0, 4096]),
                is_exporting: self.flag(is_primary),
                is_open: self.mostly(Some(is_primary), &TRISTATE),
                has_cache: self.flag(false),
                has_stuck_request: self.mostly(Some(false), &TRISTATE),
            }
        }
        fn note(&mut self, pair: Pair) -> Note {
            let other = self.pair();
            let cluster = self.mostly(Some(0), &[Some(0), Some(0), Some(1), None]);
            Note {
                fence: self.mostly(pair.epoch, &[pair.epoch - 1, pair.epoch, pair.epoch, pair.epoch + 1]),
                cluster: cluster.map(|index| self.clusters[index].clone()),
                pair: self.mostly(Some(pair), &[None, Some(other), Some(other)]),
                lineage: self.mostly(pair.lineage, &[0, 1, 5, 9]),
                unflushed_in: self.any(&BOOTS),
                cached_in: self.mostly(None, &BOOTS),
                is_ahead: self.flag(false),
                is_behind: self.flag(false),
            }
        }
        fn result(&mut self) -> io::Result<()> {
            if self.below(20) == 0 { Err(io::Error::other(self.state.to_string())) } else { Ok(()) }
        }
    }

    impl Machine for Random {
        fn facts(&mut self) -> io::Result<Facts> {
            let is_primary = self.any(&[false, true]);
            self.result().map(|()| Random::facts(self, is_primary))
        }
        fn act(&mut self, _: Action) -> io::Result<()> {
            self.result()
        }
        fn store(&mut self, _: &Note) -> io::Result<()> {
            self.result()
        }
    }

    #[test]
    #[ignore = "slow: tests/long runs it"]
    fn compare_random_inputs() {
        let count: u64 = std::env::var("INPUTS").map_or(1_000_000, |it| it.parse().unwrap());
        let (mut random, mut outcomes) = (Random::new(), HashMap::new());
        let cluster = &random.clusters[0].clone();
        for _ in 0..count {
            random.rarity = random.any(&[1, 2, 4, 8]);
            let pair = random.pair();
            let first = random.any(&Side::BOTH);
            let reports = [first, first.other()].map(|side| Report {
                side: if random.below(50) == 0 { side.other() } else { side },
                pair_id: 1 + u32::from(random.below(50) == 0),
                note: random.note(pair),
                facts: random.facts(side == pair.primary),
                is_flushed: random.flag(true),
                problem: random.flag(false).then(String::new),
            });
            let servers = reports.each_ref().map(|report| match random.below(8) {
                0 => Seen::SilentFor(Duration::from_secs(1)),
                1 => Seen::SilentFor(Duration::from_secs(3)),
                _ => Seen::Answer(report),
            });
            let situation = Situation {
                cluster,
                pair: (random.below(16) > 0).then_some(pair),
                servers,
                owns_pool: random.any(&[false, true]),
                takes_over_automatically: random.any(&[false, true]),
            };
            if let Some(change) = situation.decide() {
                let phase = situation.pair.map(|it| it.phase);
                let key = (phase.as_ref().map(discriminant), discriminant(&change));
                outcomes.entry(key).or_insert((phase, change, 0_u64)).2 += 1;
            }
            for request in [Request::SwitchOver, Request::TakeOver, Request::Adopt, Request::Force(first)] {
                let _ = situation.grant(request);
            }
        }
        for _ in 0..count / 40 {
            random.rarity = random.any(&[1, 2, 4, 8]);
            let pair = random.pair();
            let mut member = Member::new(1, random.any(&Side::BOTH), random.note(pair));
            for _ in 0..4 {
                let other = random.pair();
                let cluster = random.mostly(0, &[0, 1]);
                let order = random.any(&[None, Some(pair), Some(other)]);
                let order = order.map(|pair| Order { cluster: random.clusters[cluster].clone(), pair });
                member.follow(&mut random, order.as_ref());
            }
            let _ = member.restart(&mut random);
        }
        let named = outcomes.values().map(|(phase, change, count)| (format!("{phase:?} {change:?}"), count));
        println!("{:#?}\n{}", BTreeMap::from_iter(named), totals());
    }
}
