//! Temporary: runs the old member beside the new one, and panics on a difference.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;

use super::super::{old_member, shadow};
use super::*;

#[derive(Debug, PartialEq)]
enum Call {
    Facts,
    Act(Action),
    Store(Note),
}

type Calls = VecDeque<(Call, Result<Facts, String>)>;

struct Recording<'a, M>(&'a mut M, Calls);

impl<M: Machine> Recording<'_, M> {
    fn note<T>(&mut self, call: Call, result: io::Result<T>, facts: fn(&T) -> Facts) -> io::Result<T> {
        self.1.push_back((call, result.as_ref().map(facts).map_err(ToString::to_string)));
        result
    }
}

impl<M: Machine> Machine for Recording<'_, M> {
    fn facts(&mut self) -> io::Result<Facts> {
        let result = self.0.facts();
        self.note(Call::Facts, result, |facts| *facts)
    }
    fn act(&mut self, action: Action) -> io::Result<()> {
        let result = self.0.act(action);
        self.note(Call::Act(action), result, |()| Facts::default())
    }
    fn store(&mut self, note: &Note) -> io::Result<()> {
        let result = self.0.store(note);
        self.note(Call::Store(note.clone()), result, |()| Facts::default())
    }
}

struct Replay(Calls);

impl Replay {
    fn next(&mut self, call: Call) -> io::Result<Facts> {
        let (recorded, result) = self.0.pop_front().expect("the old member makes one more call");
        assert_eq!(call, recorded);
        shadow::MACHINE_CALLS.fetch_add(1, Relaxed);
        result.map_err(io::Error::other)
    }
}

impl Machine for Replay {
    fn facts(&mut self) -> io::Result<Facts> {
        self.next(Call::Facts)
    }
    fn act(&mut self, action: Action) -> io::Result<()> {
        self.next(Call::Act(action)).map(drop)
    }
    fn store(&mut self, note: &Note) -> io::Result<()> {
        self.next(Call::Store(note.clone())).map(drop)
    }
}

impl Member {
    pub fn follow(&mut self, machine: &mut impl Machine, order: Option<&Order>) -> Report {
        let mut recording = Recording(machine, Calls::new());
        let report = self.new_follow(&mut recording, order);
        let mut replay = Replay(recording.1);
        assert_eq!(self.old.follow(&mut replay, order), report);
        self.compare(&replay);
        report
    }

    pub fn leave(&mut self, machine: &mut impl Machine) -> io::Result<()> {
        let mut recording = Recording(machine, Calls::new());
        let left = self.new_leave(&mut recording);
        let mut replay = Replay(recording.1);
        let text = |result: &io::Result<()>| result.as_ref().err().map(ToString::to_string);
        assert_eq!(text(&self.old.leave(&mut replay)), text(&left));
        self.compare(&replay);
        left
    }

    fn compare(&self, replay: &Replay) {
        assert_eq!(replay.0, []);
        assert_eq!(
            (&self.note, self.is_confirmed, self.flushed_with),
            (&self.old.note, self.old.is_confirmed, self.old.flushed_with)
        );
        shadow::ROUNDS.fetch_add(1, Relaxed);
    }
}

/// Each combination of what a step depends on. Of the peer's disk, a step tells only three classes apart.
#[test]
#[ignore = "slow: tests/long runs it"]
fn compare_each_step() {
    use shadow::{DISKS, LINKS, PHASES, digits};
    let incarnations = [None, Some(Incarnation(7)), Some(Incarnation(8))];
    let tristate = [None, Some(false), Some(true)];
    let all_facts = Vec::from_iter(digits([2, 2, 2, 5, 5, 3, 2, 2, 2, 3, 2, 3]).map(|d| Facts {
        incarnation: incarnations[d[0]],
        is_primary: d[1] == 1,
        peer_is_primary: d[2] == 1,
        link: LINKS[d[3]],
        disk: DISKS[d[4]],
        peer_disk: [Disk::Unknown, Disk::Failed, Disk::UpToDate][d[5]],
        is_suspended: d[6] == 1,
        differing_bytes: d[7] as u64,
        is_exporting: d[8] == 1,
        is_open: tristate[d[9]],
        has_cache: d[10] == 1,
        has_stuck_request: tristate[d[11]],
    }));
    let pairs = digits([2, 5, 2, 2, 2]).map(|d| {
        let lineage = [1, 5][d[0]];
        let (phase, primary, admits_standby) = (PHASES[d[1]], Side::BOTH[d[2]], d[3] == 1);
        Some(Pair {
            id: 1,
            epoch: lineage + d[4] as u64,
            lineage,
            primary,
            phase,
            standby: None,
            admits_standby,
        })
    });
    let mut count = 0_u64;
    for pair in pairs.chain([None]) {
        for d in digits([2, 3, 3, 2, 2, 2]) {
            let note = Note {
                pair,
                lineage: [1, 5][d[0]],
                unflushed_in: incarnations[d[1]],
                cached_in: incarnations[d[2]],
                is_ahead: d[3] == 1,
                is_behind: d[4] == 1,
                ..Note::default()
            };
            let mut member = Member::new(1, Side::First, note);
            (member.is_confirmed, member.old.is_confirmed) = (d[5] == 1, d[5] == 1);
            for facts in &all_facts {
                let old = match member.old.next_step(facts) {
                    None => Step::Wait,
                    Some(old_member::Step::Do(action)) => Step::Do(action),
                    Some(old_member::Step::Remember(note)) => Step::Remember(note),
                    Some(old_member::Step::Record(action, note)) => Step::Record(action, note),
                };
                assert_eq!(member.next_step(facts), old, "{member:?} {facts:?}");
                count += 1;
            }
        }
    }
    println!("{count} steps compared");
}
