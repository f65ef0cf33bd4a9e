//! Checks the decision for every combination of facts, and the properties that every decision has.

use std::collections::BTreeMap;

use state_machine::{
    LedgerTime, MAX_TEXT_CHARS, Migration, MigrationId, MigrationPhase, NodeId, ReapDecision,
};

use super::decide::{Facts, KubeVirt, Proof, Side, SideFacts, Verdict, decide};
use super::testing::{IDLE, in_use};
use crate::nodes::sessions::{ConnectionState, Usage};

/// Each fact is one letter, so that a row of the table is a pattern: `.` matches any letter, `[..]` one of
/// these.
///
/// - phase: A ctive, O verdue, R eaping
/// - sides that are being revoked: `-` none, s ource, t arget, b oth
/// - KubeVirt: ? unknown, w not read yet, M igrating, s ended and not on the source, t ended and not on the
///   target, n o VM
/// - connection of the source, then of the target: ? unknown, a bsent, i dle, U sed
/// - proof that the source is off, then the target: `-` none, o ut of service, d eleted
const PHASES: &str = "AOR";
const REVOKING: &str = "-stb";
const KUBEVIRT: &str = "?wMstn";
const CONNECTIONS: &str = "?aiU";
const PROOFS: &str = "-od";

/// The first row that matches has the expected decision.
#[rustfmt::skip]
const ROWS: [(&str, Expected); 30] = [
    // Not overdue, or already decided, or a side is being revoked.
    ("[AR].. .. ..",          Expected::Wait),
    ("O[stb]. .. ..",         Expected::Wait),
    // 1. KubeVirt.
    ("O-M .. ..",             Expected::Wait),
    ("O-w .. ..",             Expected::Wait),
    ("O-s U. ..",             Expected::LeaveAlone),
    ("O-s .. ..",             Expected::Source),
    ("O-t .U ..",             Expected::LeaveAlone),
    ("O-t .. ..",             Expected::Target),
    // 2. Node reports.
    ("O-. Ua ..",             Expected::Target),
    ("O-. Ui ..",             Expected::Target),
    ("O-. aU ..",             Expected::Source),
    ("O-. iU ..",             Expected::Source),
    ("O-. aa ..",             Expected::Target),
    ("O-. ia ..",             Expected::Target),
    ("O-. ii ..",             Expected::Target),
    ("O-. ai ..",             Expected::Source),
    // 3. Proof, unless the side is reported in use. From here on, one side is unknown, or both are in use.
    ("O-. UU --",             Expected::LeaveAlone),
    ("O-. UU ..",             Expected::LeaveAlone),
    ("O-. .. --",             Expected::Wait),
    ("O-. U? .-",             Expected::LeaveAlone),
    ("O-. U? .[od]",          Expected::Target),
    ("O-. ?U -.",             Expected::LeaveAlone),
    ("O-. ?U [od].",          Expected::Source),
    ("O-. .. [od]-",          Expected::Source),
    ("O-. .. -[od]",          Expected::Target),
    // Both are proven off and none is in use: the one that is connected stays, else the source.
    ("O-. ?i [od][od]",       Expected::Source),
    ("O-. ?[?a] [od][od]",    Expected::Target),
    ("O-. a? [od][od]",       Expected::Target),
    ("O-. i? [od][od]",       Expected::Target),
    // 5. Every combination has a row above.
    (".. .. .. ..",           Expected::Unreachable),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Wait,
    LeaveAlone,
    Source,
    Target,
    Unreachable,
}

/// Whether `letters` fits the row's pattern, in which spaces only separate.
fn fits(pattern: &str, letters: &str) -> bool {
    let mut pattern = pattern.chars().filter(|c| *c != ' ');
    letters.chars().all(|letter| match pattern.next() {
        Some('.') => true,
        Some('[') => pattern.by_ref().take_while(|c| *c != ']').filter(|c| *c == letter).count() > 0,
        Some(exact) => exact == letter,
        None => false,
    })
}

fn combinations() -> Vec<String> {
    let columns = [PHASES, REVOKING, KUBEVIRT, CONNECTIONS, CONNECTIONS, PROOFS, PROOFS];
    columns.iter().fold(vec![String::new()], |rows, column| {
        rows.iter().flat_map(|row| column.chars().map(move |letter| format!("{row}{letter}"))).collect()
    })
}

fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn connection(letter: char) -> ConnectionState {
    match letter {
        '?' => ConnectionState::Unknown { why: "no session".to_owned() },
        'a' => ConnectionState::Absent,
        'i' => IDLE,
        'U' => in_use(),
        other => panic!("no connection state {other}"),
    }
}

fn proof(letter: char) -> Proof {
    match letter {
        '-' => Proof::None,
        'o' => Proof::OutOfService,
        'd' => Proof::NodeDeleted,
        other => panic!("no proof {other}"),
    }
}

fn facts(letters: &str) -> Facts {
    let letters: Vec<char> = letters.chars().collect();
    let [phase, revoking, kubevirt, source, target, source_proof, target_proof] = letters[..] else {
        panic!("seven columns")
    };
    let phase = match phase {
        'A' => MigrationPhase::Active,
        'O' => MigrationPhase::Overdue,
        _ => MigrationPhase::Reaping(ReapDecision {
            stale: node("b"),
            decided_by: "a test".to_owned(),
            evidence: "a test".to_owned(),
        }),
    };
    let ended = |lost| KubeVirt::Ended { lost, how: "completed".to_owned() };
    Facts {
        migration: Migration {
            id: MigrationId(1),
            source: node("a"),
            target: node("b"),
            started_at: LedgerTime(0),
            deadline: LedgerTime(300_000),
            phase,
            vm: None,
            result: None,
        },
        kubevirt: match kubevirt {
            '?' => KubeVirt::Unknown { why: "no Kubernetes".to_owned() },
            'w' => KubeVirt::Awaited { why: "not listed yet".to_owned() },
            'M' => KubeVirt::Unfinished { phase: "Running".to_owned() },
            's' => ended(Side::Source),
            't' => ended(Side::Target),
            _ => KubeVirt::NoVm,
        },
        source: SideFacts {
            connection: connection(source),
            proof: proof(source_proof),
            is_revoking: matches!(revoking, 's' | 'b'),
        },
        target: SideFacts {
            connection: connection(target),
            proof: proof(target_proof),
            is_revoking: matches!(revoking, 't' | 'b'),
        },
    }
}

fn outcome(verdict: &Verdict) -> Expected {
    match verdict {
        Verdict::Wait { .. } => Expected::Wait,
        Verdict::LeaveAlone { .. } => Expected::LeaveAlone,
        Verdict::Reap { decision, .. } if decision.stale == node("a") => Expected::Source,
        Verdict::Reap { decision, .. } if decision.stale == node("b") => Expected::Target,
        Verdict::Reap { decision, .. } => panic!("{decision:?} is not a side"),
    }
}

#[test]
fn every_combination_of_facts_has_its_decision() {
    let mut used = BTreeMap::new();
    for letters in combinations() {
        let (number, (pattern, expected)) =
            ROWS.iter().enumerate().find(|(_, (pattern, _))| fits(pattern, &letters)).unwrap();
        *used.entry(number).or_insert(0) += 1;
        let verdict = decide(&facts(&letters), 7);
        assert_eq!(outcome(&verdict), *expected, "{letters} by row {pattern:?}: {verdict:?}");
    }
    assert_eq!(used.values().sum::<i32>(), 3 * 4 * 6 * 4 * 4 * 3 * 3);
    let unused: Vec<_> = (0..ROWS.len() - 1).filter(|number| !used.contains_key(number)).collect();
    assert!(unused.is_empty(), "rows {unused:?} are never used");
}

#[test]
fn no_decision_reaps_a_side_in_use_or_without_evidence() {
    for letters in combinations() {
        let facts = facts(&letters);
        let Verdict::Reap { decision, ground } = decide(&facts, 7) else { continue };
        let (side, other) = if decision.stale == facts.migration.source {
            (&facts.source, &facts.target)
        } else {
            (&facts.target, &facts.source)
        };
        assert!(!side.is_in_use(), "{letters}: reaps a side that is in use");
        assert_eq!(facts.migration.phase, MigrationPhase::Overdue, "{letters}: not overdue");
        assert!(!side.is_revoking && !other.is_revoking, "{letters}: reaps while a side is being revoked");
        let has_other_evidence =
            matches!(facts.kubevirt, KubeVirt::Ended { .. }) || side.proof != Proof::None;
        assert!(
            !matches!(facts.kubevirt, KubeVirt::Awaited { .. }),
            "{letters}: does not wait for KubeVirt's state"
        );
        let are_known = side.is_known() && other.is_known();
        assert!(has_other_evidence || are_known, "{letters}: decides on an unknown connection");
        let only_connection = side.is_idle() && other.connection == ConnectionState::Absent;
        let is_source = decision.stale == facts.migration.source;
        assert!(has_other_evidence || is_source || !only_connection, "{letters}: reaps the only connection");
        let has_proof = side.proof != Proof::None;
        assert!(ground.may_be_temporary() || has_proof, "{letters}: reaps at once, without proof");
    }
}

#[test]
fn a_decision_has_its_term_and_evidence() {
    let Verdict::Reap { decision, .. } = decide(&facts("O-naU--"), 7) else { panic!("no reap") };
    assert_eq!(decision.decided_by, "the reaper of term 7, based on node reports");
    assert_eq!(
        decision.evidence,
        "the source is stale: only the target is in use \
         (KubeVirt: no VM uses the volume; source a: not connected; target b: in use by qemu)"
    );
}

#[test]
fn long_evidence_fits_into_the_ledger_with_both_sides() {
    let mut long = facts("O-sa?--");
    let text = || "ä".repeat(10_000);
    long.kubevirt = KubeVirt::Ended { lost: Side::Source, how: text() };
    long.source.connection = ConnectionState::Connected(Usage::Unseen { why: text() });
    long.target.connection = ConnectionState::Connected(Usage::InUse { by: vec![text()] });
    let Verdict::Reap { decision, .. } = decide(&long, 7) else { panic!("no reap") };
    let length = decision.evidence.chars().count();
    assert!(length <= MAX_TEXT_CHARS, "the evidence has {length} characters");
    assert!(decision.evidence.contains("target b: in use by ä"), "{}", decision.evidence);
}
