//! I5: a migration is reaped at most once, and the reaper never detaches the last attachment or a side that
//! is in use: a side that has been open since before the migration became overdue is not chosen, and an open
//! side is not disconnected. The ledger frees no attachment while the node is really connected.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Connection, ConnectionChange, History, LedgerFact, Micros, Operation, Transition};

use super::queries::{OBSERVER_LAG_MICROS, OBSERVER_LEAD_MICROS, time};

/// The connection changes of each volume, node and machine, ordered by time.
type Connections<'a> = BTreeMap<(&'a str, &'a str, u32), Vec<&'a ConnectionChange>>;

pub(super) fn check(history: &History) -> Vec<String> {
    let mut found = reap_decisions(history);
    let mut connections = Connections::new();
    for change in &history.connections {
        connections.entry((&change.volume, &change.node, change.machine)).or_default().push(change);
    }
    for changes in connections.values_mut() {
        changes.sort_by_key(|change| change.at);
    }
    for transition in &history.ledger {
        match &transition.fact {
            LedgerFact::Detached { node, generation } => {
                let connections = connections_of(&connections, &transition.volume, node);
                found.extend(
                    connections.filter_map(|changes| {
                        freed_too_early(history, transition, node, *generation, changes)
                    }),
                );
            }
            LedgerFact::Reaping { migration, node } => {
                let connections = connections_of(&connections, &transition.volume, node);
                found.extend(
                    connections.filter_map(|changes| {
                        chosen_while_open(history, transition, *migration, node, changes)
                    }),
                );
            }
            LedgerFact::Attached { .. }
            | LedgerFact::Revoking { .. }
            | LedgerFact::MigrationStarted { .. }
            | LedgerFact::MigrationOverdue { .. }
            | LedgerFact::MigrationEnded { .. } => {}
        }
    }
    for ((volume, node, _), changes) in &connections {
        found.extend(disconnected_while_open(history, volume, node, changes));
    }
    found
}

/// The connections of all machines with this node name.
fn connections_of<'w, 'a>(
    connections: &'w Connections<'a>,
    volume: &'a str,
    node: &'a str,
) -> impl Iterator<Item = &'w [&'a ConnectionChange]> {
    connections.range((volume, node, 0)..=(volume, node, u32::MAX)).map(|(_, changes)| changes.as_slice())
}

/// The state of one node's attachment.
#[derive(Clone, Copy, PartialEq)]
enum Side {
    Attached,
    Leaving,
    /// Leaving because it was reaped. It is attached again if the other side leaves first.
    Reaped,
}

/// Checks the ledger's decisions to reap.
fn reap_decisions(history: &History) -> Vec<String> {
    let mut found = Vec::new();
    let mut reaped = BTreeSet::new();
    let mut attached: BTreeMap<&str, BTreeMap<&str, Side>> = BTreeMap::new();
    for transition in &history.ledger {
        let nodes = attached.entry(&transition.volume).or_default();
        match &transition.fact {
            LedgerFact::Attached { node, .. } => {
                nodes.insert(node, Side::Attached);
            }
            LedgerFact::Revoking { node, .. } => {
                let side = nodes.entry(node).or_insert(Side::Leaving);
                if *side == Side::Attached {
                    *side = Side::Leaving;
                }
            }
            LedgerFact::Detached { node, .. } => {
                nodes.remove(node.as_str());
                nodes
                    .values_mut()
                    .filter(|side| **side == Side::Reaped)
                    .for_each(|side| *side = Side::Attached);
            }
            LedgerFact::Reaping { migration, node } => {
                let (volume, at) = (&transition.volume, time(transition.at));
                if !reaped.insert(*migration) {
                    found.push(format!("migration {migration} of {volume} was reaped again at {at}"));
                }
                if !nodes.iter().any(|(other, side)| *other != node.as_str() && *side == Side::Attached) {
                    found.push(format!(
                        "{volume} was reaped from {node} at {at}, though no other node keeps it"
                    ));
                }
                nodes.insert(node, Side::Reaped);
            }
            LedgerFact::MigrationStarted { .. }
            | LedgerFact::MigrationOverdue { .. }
            | LedgerFact::MigrationEnded { .. } => {}
        }
    }
    found
}

/// When the ledger had freed the attachment at the latest. The answer to an unpublish can show that before the recorder sees it.
fn freed_by(history: &History, transition: &Transition, node: &str, generation: u64) -> Micros {
    let attached = LedgerFact::Attached { node: node.to_owned(), generation };
    let began = history.ledger.iter().find(|one| one.volume == transition.volume && one.fact == attached);
    let unpublishes = history.operations.iter().filter(|one| {
        one.request.unpublishes(&transition.volume, node)
            && began.is_some_and(|began| began.at <= one.started)
    });
    let answers = unpublishes.filter_map(Operation::acknowledged);
    answers.filter(|at| transition.at <= at + OBSERVER_LAG_MICROS).fold(transition.at, Micros::min)
}

/// Reports a node that was still connected when the ledger freed its attachment. A newer attachment of the
/// same node explains the connection.
fn freed_too_early(
    history: &History,
    transition: &Transition,
    node: &str,
    generation: u64,
    changes: &[&ConnectionChange],
) -> Option<String> {
    let by_then = changes.iter().take_while(|change| change.at <= transition.at + OBSERVER_LEAD_MICROS);
    let (mut connected, mut open) = (None, false);
    for change in by_then {
        match change.change {
            Connection::Connected => connected = Some(change.at),
            Connection::Opened => open = true,
            Connection::Closed => open = false,
            Connection::Disconnected => (connected, open) = (None, false),
        }
    }
    let connected = connected.filter(|since| *since <= freed_by(history, transition, node, generation))?;
    let is_attached_again = history.ledger.iter().any(|later| {
        later.volume == transition.volume
            && later.at <= transition.at + OBSERVER_LAG_MICROS
            && matches!(&later.fact, LedgerFact::Attached { node: to, generation: new }
                if to == node && *new > generation)
    });
    if is_attached_again {
        return None;
    }
    let (volume, at, since) = (&transition.volume, time(transition.at), time(connected));
    let in_use = if open { " and in use" } else { "" };
    Some(format!("{volume} was freed from {node} at {at}, which has been connected since {since}{in_use}"))
}

/// Reports a reaped side that had been open since before the migration became overdue. The node must have
/// reported that, unless a fault kept it from reporting.
fn chosen_while_open(
    history: &History,
    transition: &Transition,
    migration: u64,
    node: &str,
    changes: &[&ConnectionChange],
) -> Option<String> {
    let is_overdue = |fact: &LedgerFact| matches!(fact, LedgerFact::MigrationOverdue { migration: of } if *of == migration);
    let overdue = history.ledger.iter().find(|fact| is_overdue(&fact.fact))?.at;
    let last =
        changes.iter().take_while(|change| change.at <= transition.at + OBSERVER_LEAD_MICROS).last()?;
    let is_open = last.change == Connection::Opened && last.at.saturating_add(OBSERVER_LAG_MICROS) < overdue;
    (is_open && !is_down(history, node, transition.at)).then(|| {
        let (volume, at, since) = (&transition.volume, time(transition.at), time(last.at));
        format!("{volume} was reaped from {node} at {at}, where it has been in use since {since}")
    })
}

/// Reports a reaped side that was disconnected while a process had it open.
fn disconnected_while_open(
    history: &History,
    volume: &str,
    node: &str,
    changes: &[&ConnectionChange],
) -> Option<String> {
    let mut open = false;
    for change in changes {
        match change.change {
            Connection::Opened => open = true,
            Connection::Connected | Connection::Closed => open = false,
            Connection::Disconnected => {
                if open
                    && is_reaped_at(history, volume, node, change.at)
                    && !is_down(history, node, change.at)
                {
                    let at = time(change.at);
                    return Some(format!(
                        "a reap disconnected {volume} from {node} at {at} while it was in use"
                    ));
                }
                open = false;
            }
        }
    }
    None
}

fn is_reaped_at(history: &History, volume: &str, node: &str, at: Micros) -> bool {
    let facts = history.ledger.iter().filter(|transition| transition.volume == volume && transition.at <= at);
    facts.fold(false, |reaped, transition| match &transition.fact {
        LedgerFact::Reaping { node: stale, .. } if stale == node => true,
        LedgerFact::Attached { node: to, .. } if to == node => false,
        // It is detached, or it is the last attachment and keeps the volume.
        LedgerFact::Detached { .. } => false,
        LedgerFact::Attached { .. }
        | LedgerFact::Revoking { .. }
        | LedgerFact::MigrationStarted { .. }
        | LedgerFact::MigrationOverdue { .. }
        | LedgerFact::Reaping { .. }
        | LedgerFact::MigrationEnded { .. } => reaped,
    })
}

/// Whether a fault of the node explains what happened there.
fn is_down(history: &History, node: &str, at: Micros) -> bool {
    let latest = |healed: Option<Micros>, began: Micros| healed.unwrap_or(began) + OBSERVER_LAG_MICROS;
    let mut faults = history.faults.iter().filter(|fault| fault.hit_node_before(node, at));
    faults.any(|fault| at <= latest(fault.healed, fault.at))
}

#[cfg(test)]
mod tests {
    use super::super::builder::*;
    use super::*;
    use crate::history::{Answer, Installed};
    use Connection::{Closed, Connected, Disconnected, Opened};

    /// Both sides are connected, and the migration is overdue.
    fn overdue() -> Run {
        Run::with_shared_volume()
            .attach(1, "a", 1)
            .connection(2, "a", Connected)
            .connection(3, "a", Opened)
            .attach(10, "b", 2)
            .migrate(10, 1, "a", "b", 30_000)
            .connection(11, "b", Connected)
            .overdue(30_010, 30_010, 1)
    }

    fn reaped() -> Run {
        overdue().reap(30_100, 1, "b").revoke(30_100, "b", 2)
    }

    #[test]
    fn a_stale_side_is_disconnected_and_then_freed() {
        let run = reaped().connection(30_200, "b", Disconnected).detach(30_300, "b", 2);
        assert_none(check(&run.migration_ended(30_300, 1, "timeout").history()));
    }

    #[test]
    fn a_second_reap_is_reported() {
        assert_one(check(&reaped().reap(30_150, 1, "b").history()), "reaped again");
    }

    #[test]
    fn a_side_in_use_is_not_chosen() {
        let open = |at| overdue().connection(at, "b", Opened);
        assert_one(check(&open(20).reap(30_100, 1, "b").history()), "where it has been in use since 0.02");
        assert_none(check(&open(20).connection(30_050, "b", Closed).reap(30_100, 1, "b").history()));
        assert_none(check(&open(30_050).reap(30_100, 1, "b").history()));
        let cut_off = open(20).fault(29_000, Some(40_000), "b", Installed::Yes);
        assert_none(check(&cut_off.reap(30_100, 1, "b").history()));
    }

    #[test]
    fn the_last_attachment_is_not_reaped() {
        let alone = Run::with_shared_volume().attach(1, "a", 1).overdue(30_010, 30_010, 1);
        assert_one(check(&alone.reap(30_100, 1, "a").history()), "no other node keeps it");
        let leaving = overdue().revoke(30_050, "a", 1).reap(30_100, 1, "b");
        assert_one(check(&leaving.history()), "no other node keeps it");
    }

    #[test]
    fn a_reaped_side_keeps_the_volume_if_the_other_side_leaves_first() {
        let spared = reaped().connection(30_200, "a", Disconnected).detach(30_300, "a", 1);
        let spared = spared.migration_ended(30_300, 1, "success").attach(40_000, "c", 3);
        let again = spared.migrate(40_000, 2, "b", "c", 30_000).overdue(70_010, 70_010, 2);
        assert_none(check(&again.clone().reap(70_100, 2, "c").history()));
        let leaving = again.revoke(70_050, "b", 2).reap(70_100, 2, "c");
        assert_one(check(&leaving.history()), "no other node keeps it");
    }

    #[test]
    fn a_side_that_opens_the_volume_after_its_reap_is_no_longer_reaped_once_it_is_the_last_one() {
        let opened = reaped().connection(30_150, "b", Opened).connection(30_200, "a", Disconnected);
        let lost = |run: Run| check(&run.connection(35_000, "b", Disconnected).history());
        assert_one(lost(opened.clone()), "a reap disconnected");
        assert_none(lost(opened.detach(30_300, "a", 1).migration_ended(30_300, 1, "success")));
    }

    #[test]
    fn a_connected_side_is_not_freed() {
        let freed = reaped().detach(30_300, "b", 2);
        assert_one(check(&freed.clone().history()), "connected since 0.011000 s");
        assert_one(check(&freed.clone().connection(31_400, "b", Disconnected).history()), "connected since");
        assert_none(check(&freed.connection(31_200, "b", Disconnected).history()));
        let open = reaped().connection(30_150, "b", Opened).detach(30_300, "b", 2);
        assert_one(check(&open.history()), "and in use");
    }

    #[test]
    fn a_node_that_was_attached_again_may_be_connected() {
        let run = reaped().connection(30_200, "b", Disconnected).connection(30_290, "b", Connected);
        assert_none(check(&run.clone().detach(30_300, "b", 2).attach(30_300, "b", 3).history()));
        assert_one(check(&run.detach(30_300, "b", 2).history()), "was freed from b");
    }

    #[test]
    fn a_connection_after_the_answer_to_the_unpublish_belongs_to_the_next_attachment() {
        let run = |answered| {
            let run = reaped().connection(30_200, "b", Disconnected).connection(30_290, "b", Connected);
            run.call(30_100, answered, unpublish("b"), Answer::Ok).detach(30_300, "b", 2).history()
        };
        assert_none(check(&run(30_250)));
        assert_one(check(&run(30_295)), "was freed from b");
    }

    #[test]
    fn a_reap_does_not_disconnect_a_side_in_use() {
        let run = reaped().connection(30_150, "b", Opened).connection(30_200, "b", Disconnected);
        assert_one(check(&run.clone().history()), "while it was in use");
        assert_none(check(&run.fault(30_190, None, "b", Installed::Yes).history()));
        let closed = reaped().connection(30_150, "b", Opened).connection(30_160, "b", Closed);
        assert_none(check(&closed.connection(30_200, "b", Disconnected).history()));
        let not_reaped = overdue().connection(30_200, "a", Disconnected);
        assert_none(check(&not_reaped.history()));
    }
}
