//! Decides on one overdue migration: whether one side is stale, and which.
//!
//! The first row that matches decides. "Reported" means by the node's session, after the migration's
//! deadline.
//!
//! | # | Facts | Verdict |
//! |---|---|---|
//! | | not overdue, or a side is already being revoked | wait |
//! | 1 | KubeVirt has an unfinished migration, or has not been read since the deadline | wait |
//! | | KubeVirt's migration ended, the side without the VM is reported in use | leave alone (contradiction) |
//! | | KubeVirt's migration ended | the side without the VM is stale |
//! | 2 | one side reported in use, the other idle or absent | the other is stale |
//! | | both reported, none in use; only the target is connected | the source is stale |
//! | | both reported, none in use | the target is stale |
//! | 3 | a side is proven off and not reported in use | it is stale; if both are, as in row 2 |
//! | | a side is proven off and reported in use | leave alone (contradiction) |
//! | 4 | both reported in use | leave alone |
//! | 5 | anything else | wait |
//!
//! Rows 1 and 2 have to hold for a while before a side is reaped ([`Ground::may_be_temporary`]): a migration
//! that has just succeeded looks the same until the source is unpublished.
//!
//! If neither side is in use, the target is reaped, because the source had the volume first. If only the
//! target is connected, the source is reaped: a VM that restarts would start where the volume is connected,
//! and revoking an unconnected side interrupts nothing.

use std::fmt;

use state_machine::{MAX_TEXT_CHARS, Migration, MigrationPhase, NodeId, ReapDecision, truncate};

use crate::nodes::sessions::{ConnectionState, Usage};

/// Length of each fact in the evidence of a reap. The ledger keeps [`MAX_TEXT_CHARS`] of the evidence: with
/// this limit, both sides fit in.
const MAX_FACT_CHARS: usize = 40;

/// A side of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    /// The node that had the volume first.
    Source,
    /// The second node.
    Target,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Source => "source",
            Self::Target => "target",
        })
    }
}

/// The state of the migration in KubeVirt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KubeVirt {
    /// Not available, and waiting does not help: there is no Kubernetes, or its objects contradict each
    /// other.
    Unknown { why: String },
    /// Not read since the deadline yet: not listed, or the watch is lost.
    Awaited { why: String },
    /// The migration is still running.
    Unfinished { phase: String },
    /// The migration ended, and the VM is not on the `lost` side.
    Ended { lost: Side, how: String },
    /// No VM uses the volume.
    NoVm,
}

/// Proof that a node is off, without a report from the node itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    None,
    /// The node has the out-of-service taint.
    OutOfService,
    /// The node was deleted from Kubernetes and has been silent since.
    NodeDeleted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SideFacts {
    /// From a report that is newer than the deadline.
    pub(crate) connection: ConnectionState,
    pub(crate) proof: Proof,
    /// Its attachment is already being revoked.
    pub(crate) is_revoking: bool,
}

/// The facts about a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) migration: Migration,
    pub(crate) kubevirt: KubeVirt,
    pub(crate) source: SideFacts,
    pub(crate) target: SideFacts,
}

/// A decision, with its reason for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No side can be reaped yet.
    Wait { why: String },
    /// Neither side can be reaped, and a person has to look at it.
    LeaveAlone { why: String },
    /// One side is stale.
    Reap { decision: ReapDecision, ground: Ground },
}

/// The kind of evidence that a side is stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ground {
    KubeVirt,
    Sessions,
    Proof,
}

impl Ground {
    /// Whether the side may still be unpublished in the normal way. On a node that is off, that cannot
    /// happen.
    pub(crate) fn may_be_temporary(self) -> bool {
        match self {
            Self::KubeVirt | Self::Sessions => true,
            Self::Proof => false,
        }
    }
}

impl fmt::Display for Ground {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KubeVirt => "the migration's state in KubeVirt",
            Self::Sessions => "node reports",
            Self::Proof => "proof that the node is off",
        })
    }
}

/// A verdict without the facts in its text.
enum Judgement {
    Wait(String),
    LeaveAlone(String),
    Stale { side: Side, ground: Ground, because: String },
}

/// Decides on one migration, for the leader of `term`.
pub(crate) fn decide(facts: &Facts, term: u64) -> Verdict {
    let judgement = by_ledger(facts)
        .or_else(|| by_kubevirt(facts))
        .or_else(|| by_reports(facts))
        .or_else(|| by_proof(facts))
        .unwrap_or_else(|| undecided(facts));
    let with_facts = |reason: &str| format!("{reason} ({})", describe(facts, MAX_TEXT_CHARS));
    match judgement {
        Judgement::Wait(why) => Verdict::Wait { why: with_facts(&why) },
        Judgement::LeaveAlone(why) => Verdict::LeaveAlone { why: with_facts(&why) },
        Judgement::Stale { side, ground, because } => {
            let decision = ReapDecision {
                stale: facts.node(side).clone(),
                decided_by: format!("the reaper of term {term}, based on {ground}"),
                evidence: truncate(format!("{because} ({})", describe(facts, MAX_FACT_CHARS))),
            };
            Verdict::Reap { decision, ground }
        }
    }
}

fn by_ledger(facts: &Facts) -> Option<Judgement> {
    match &facts.migration.phase {
        MigrationPhase::Active => Some(Judgement::Wait("the migration is not overdue".to_owned())),
        MigrationPhase::Reaping(decision) => Some(Judgement::Wait(format!(
            "node {} is being detached; the attachment is freed once the detachment is proven",
            decision.stale
        ))),
        MigrationPhase::Overdue => {
            let side = [Side::Source, Side::Target].into_iter().find(|side| facts.side(*side).is_revoking)?;
            Some(Judgement::Wait(format!(
                "the {side} is already being revoked; the migration ends once its detachment is proven"
            )))
        }
    }
}

fn by_kubevirt(facts: &Facts) -> Option<Judgement> {
    match &facts.kubevirt {
        KubeVirt::Unknown { .. } | KubeVirt::NoVm => None,
        KubeVirt::Awaited { why } => {
            Some(Judgement::Wait(format!("the migration's state in KubeVirt has not been read yet: {why}")))
        }
        KubeVirt::Unfinished { .. } => {
            Some(Judgement::Wait("the migration is still running in KubeVirt".to_owned()))
        }
        KubeVirt::Ended { lost, .. } if facts.side(*lost).is_in_use() => {
            Some(Judgement::LeaveAlone(format!(
                "the VM is not on the {lost} according to KubeVirt, but the volume is in use there: \
                 a volume in use is not detached"
            )))
        }
        KubeVirt::Ended { lost, .. } => Some(Judgement::Stale {
            side: *lost,
            ground: Ground::KubeVirt,
            because: format!("the {lost} is stale: KubeVirt's migration ended and the VM is not there"),
        }),
    }
}

fn by_reports(facts: &Facts) -> Option<Judgement> {
    if !facts.source.is_known() || !facts.target.is_known() {
        return None;
    }
    let (side, because) = match (facts.source.is_in_use(), facts.target.is_in_use()) {
        (true, true) if planted::is(planted::Bug::ReapsInUse) => {
            (Side::Target, "the target is stale: the source is in use")
        }
        (true, true) => return None,
        (true, false) => (Side::Target, "the target is stale: only the source is in use"),
        (false, true) => (Side::Source, "the source is stale: only the target is in use"),
        (false, false) => match facts.more_likely_stale() {
            Side::Source => {
                (Side::Source, "the source is stale: neither side is in use, only the target is connected")
            }
            Side::Target => (Side::Target, "the target is stale: neither side is in use"),
        },
    };
    Some(Judgement::Stale { side, ground: Ground::Sessions, because: because.to_owned() })
}

fn by_proof(facts: &Facts) -> Option<Judgement> {
    let is_proven_off = |side: Side| facts.side(side).proof != Proof::None;
    let is_stale = |side: Side| is_proven_off(side) && !facts.side(side).is_in_use();
    let side = match (is_stale(Side::Source), is_stale(Side::Target)) {
        (true, true) => facts.more_likely_stale(),
        (true, false) => Side::Source,
        (false, true) => Side::Target,
        (false, false) => {
            let side = [Side::Source, Side::Target].into_iter().find(|side| is_proven_off(*side))?;
            return Some(Judgement::LeaveAlone(format!(
                "the {side}'s node is off according to Kubernetes, but the volume is in use there: \
                 a volume in use is not detached"
            )));
        }
    };
    let because = format!("the {side} is stale: its node is off");
    Some(Judgement::Stale { side, ground: Ground::Proof, because })
}

fn undecided(facts: &Facts) -> Judgement {
    if facts.source.is_in_use() && facts.target.is_in_use() {
        return Judgement::LeaveAlone("both sides are in use: a volume in use is not detached".to_owned());
    }
    Judgement::Wait("not enough evidence to decide which side is stale".to_owned())
}

impl SideFacts {
    /// Whether it is known if the volume is connected and in use there.
    pub(crate) fn is_known(&self) -> bool {
        match &self.connection {
            ConnectionState::Unknown { .. }
            | ConnectionState::Connected(Usage::Busy | Usage::Unseen { .. }) => false,
            ConnectionState::Absent | ConnectionState::Connected(Usage::Idle | Usage::InUse { .. }) => true,
        }
    }

    pub(crate) fn is_in_use(&self) -> bool {
        matches!(self.connection, ConnectionState::Connected(Usage::InUse { .. }))
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.connection == ConnectionState::Connected(Usage::Idle)
    }
}

impl Facts {
    fn side(&self, side: Side) -> &SideFacts {
        match side {
            Side::Source => &self.source,
            Side::Target => &self.target,
        }
    }

    fn node(&self, side: Side) -> &NodeId {
        match side {
            Side::Source => &self.migration.source,
            Side::Target => &self.migration.target,
        }
    }

    /// If neither side is in use: the target, unless it is the only one that is connected.
    fn more_likely_stale(&self) -> Side {
        if self.target.is_idle() && !self.source.is_idle() { Side::Source } else { Side::Target }
    }
}

/// All facts for a person, each with at most `max_chars` characters.
fn describe(facts: &Facts, max_chars: usize) -> String {
    let cut = |text: String| text.chars().take(max_chars).collect::<String>();
    let kubevirt = match &facts.kubevirt {
        KubeVirt::Unknown { why } | KubeVirt::Awaited { why } => format!("unknown, {why}"),
        KubeVirt::Unfinished { phase } => format!("unfinished, {phase}"),
        KubeVirt::Ended { how, .. } => format!("ended, {how}"),
        KubeVirt::NoVm => "no VM uses the volume".to_owned(),
    };
    let side = |side: Side| {
        let known = facts.side(side);
        let connection = match &known.connection {
            ConnectionState::Unknown { why } | ConnectionState::Connected(Usage::Unseen { why }) => {
                format!("unknown, {why}")
            }
            ConnectionState::Absent => "not connected".to_owned(),
            ConnectionState::Connected(Usage::Idle) => "connected, idle".to_owned(),
            ConnectionState::Connected(Usage::Busy) => "unknown, the node plugin is working on it".to_owned(),
            ConnectionState::Connected(Usage::InUse { by }) => format!("in use by {}", by.join(", ")),
        };
        let proof = match known.proof {
            Proof::None => "",
            Proof::OutOfService => ", tainted out-of-service",
            Proof::NodeDeleted => ", deleted and silent",
        };
        format!("{side} {}: {}{proof}", facts.node(side), cut(connection))
    };
    format!("KubeVirt: {}; {}; {}", cut(kubevirt), side(Side::Source), side(Side::Target))
}
