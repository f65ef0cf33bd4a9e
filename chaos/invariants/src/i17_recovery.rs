//! I17: a leader deletes a pod only when none of the pod's volumes is attached to its node. By I15, their exports are then gone.

use crate::history::{History, LedgerFact, PodDeletion};

use super::queries::time;

pub(super) fn check(history: &History) -> Vec<String> {
    let early = history.deletions.iter().filter(|deletion| is_attached(history, deletion));
    early
        .map(|PodDeletion { at, node, volume }| {
            format!("a pod was deleted at {}, before {node} was cut off from {volume}", time(*at))
        })
        .collect()
}

fn is_attached(history: &History, deletion: &PodDeletion) -> bool {
    let before = history.ledger.iter().filter(|one| one.at <= deletion.at && one.volume == deletion.volume);
    let mut facts = before.map(|one| &one.fact);
    let last = facts.rfind(|fact| matches!(fact, LedgerFact::Attached { node, .. } | LedgerFact::Detached { node, .. } if *node == deletion.node));
    matches!(last, Some(LedgerFact::Attached { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Transition;

    #[test]
    fn a_deletion_has_to_follow_the_detachment() {
        let (node, volume) = (|| "a".to_owned(), || "v".to_owned());
        let facts = [
            (1, LedgerFact::Attached { node: node(), generation: 1 }),
            (3, LedgerFact::Detached { node: node(), generation: 1 }),
        ];
        let ledger = Vec::from(facts.map(|(at, fact)| Transition {
            at,
            delay: 0,
            ledger_ms: 0,
            volume: volume(),
            fact,
        }));
        for (at, violations) in [(2, 1), (4, 0)] {
            let deletions = vec![PodDeletion { at, node: node(), volume: volume() }];
            assert_eq!(
                check(&History { ledger: ledger.clone(), deletions, ..History::default() }).len(),
                violations
            );
        }
    }
}
