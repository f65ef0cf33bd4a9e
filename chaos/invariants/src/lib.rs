//! The invariants of the chaos suite: what must hold in every run, whatever faults it had.
//!
//! Each invariant is checked against the recorded [`History`] alone, and does not depend on the code under
//! test. If the history leaves something open, the check assumes the legal case: an unanswered call may have
//! taken effect or not.
//!
//! | | Invariant |
//! |---|---|
//! | I1 | A shared volume is on at most two nodes, in the ledger and in real connections |
//! | I2 | Any other volume is on at most one node |
//! | I3 | An acknowledged change is not lost, and what was undone does not return |
//! | I4 | The appliance executes no command with a stale fence |
//! | I5 | A migration is reaped at most once: never the last attachment, never a side in use |
//! | I6 | A migration becomes overdue on time: never early, and late within a bound |
//! | I7 | Each volume's history is linearizable |
//! | I8 | The same log entries produce the same state |
//! | I9 | At the end, the ledger, the appliance and the nodes agree |
//! | I10 | A repeated request gets the same answer |
//! | I11 | A replica votes once per term, a wiped replica does not reuse its ID, and there is one cluster |
//! | I12 | Two VMs never have a volume open at the same time |
//! | I13 | A ready snapshot never changes and is never lost |
//! | I14 | A copy has the content of its source, and no block of another volume |
//! | I15 | The export of an attachment is gone when it is freed, and never returns |
//! | I16 | No cluster changes the pool of another one |
//! | I17 | No pod of a dead node is deleted before its cuts are proven |
//! | I18 | No volume is on two appliances at once |

#[cfg(test)]
mod builder;
pub mod history;
mod i01_two_nodes;
mod i02_one_node;
mod i03_acknowledged;
mod i03_appliance;
mod i04_fence;
mod i05_reaping;
mod i06_deadlines;
mod i07_linearizable;
mod i08_same_state;
mod i09_agreement;
mod i10_repeated;
mod i11_votes;
mod i12_writers;
mod i13_copies;
mod i15_cuts;
mod i16_owner;
mod i17_recovery;
mod i18_one_pool;
mod linearization;
mod node_limit;
mod queries;

use std::fmt;

use crate::history::History;

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name, `I1` to `I18`.
    pub invariant: &'static str,
    /// A sentence that describes the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The result of checking a history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub violations: Vec<Violation>,
    /// Number of volumes that were searched for a linearization (I7).
    pub searched: usize,
    /// Volumes whose search exceeded its limits: I7 is undecided for them.
    pub given_up: Vec<String>,
}

/// Returns a sentence for each violation.
type Check = fn(&History) -> Vec<String>;

/// All invariants except I7, which can also be undecided.
const CHECKS: &[(&str, Check)] = &[
    ("I1", i01_two_nodes::check),
    ("I2", i02_one_node::check),
    ("I3", i03_acknowledged::check),
    ("I4", i04_fence::check),
    ("I5", i05_reaping::check),
    ("I6", i06_deadlines::check),
    ("I8", i08_same_state::check),
    ("I9", i09_agreement::check),
    ("I10", i10_repeated::check),
    ("I11", i11_votes::check),
    ("I12", i12_writers::check),
    ("I13", i13_copies::check_snapshots),
    ("I14", i13_copies::check_sources),
    ("I15", i15_cuts::check),
    ("I16", i16_owner::check),
    ("I17", i17_recovery::check),
    ("I18", i18_one_pool::check),
];

/// Checks all invariants against a finished run.
pub fn judge(history: &History) -> Report {
    let found = |invariant: &'static str, what: String| Violation { invariant, what };
    let mut report = Report::default();
    for (name, check) in CHECKS {
        report.violations.extend(check(history).into_iter().map(|what| found(name, what)));
    }
    let linearizable = i07_linearizable::check(history);
    report.violations.extend(linearizable.broken.into_iter().map(|what| found("I7", what)));
    (report.searched, report.given_up) = (linearizable.searched, linearizable.undecided);
    report
}

/// The violations in a finished run. [`judge`] also reports the volumes for which I7 is undecided.
pub fn check(history: &History) -> Vec<Violation> {
    judge(history).violations
}

#[cfg(test)]
mod tests {
    use super::builder::*;
    use super::*;

    #[test]
    fn a_correct_run_has_no_violations() {
        let report = judge(&good_migration().history());
        assert_eq!(report.violations, []);
        assert_eq!((report.searched, report.given_up.len()), (1, 0));
    }

    #[test]
    fn a_violation_names_its_invariant() {
        let history = good_migration().hash(1, 7, "a").hash(2, 7, "b").history();
        let found = check(&history);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].to_string().starts_with("I8: "), "{}", found[0]);
    }

    #[test]
    fn every_invariant_is_checked() {
        let mut names: Vec<_> = CHECKS.iter().map(|(name, _)| *name).collect();
        names.push("I7");
        names.sort_by_key(|name| name[1..].parse::<u8>().unwrap());
        let expected: Vec<_> = (1..=18).map(|number| format!("I{number}")).collect();
        assert_eq!(names, expected);
    }
}
