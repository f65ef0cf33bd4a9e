//! I9: after all faults were healed and the clients stopped, the ledger, the appliance and the nodes agree:
//! they have the same volumes with the same sizes, exported if a node has them, and connected only where the
//! ledger has them. The exception is a volume that a rollback of the pool has lost or brought back.

use crate::history::{FinalRead, History};

pub(super) fn check(history: &History) -> Vec<String> {
    let Some(end) = &history.end else { return vec!["the run has no final read".to_owned()] };
    let mut found = volumes(end, |volume| !history.was_rolled_back(volume));
    for (node, volume) in &end.connected {
        if !end.ledger.get(volume).is_some_and(|known| known.nodes.contains(node)) {
            found.push(format!("{volume} is connected on {node}, but the ledger has no such attachment"));
        }
    }
    found
}

fn volumes(end: &FinalRead, is_checked: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for (volume, known) in end.ledger.iter().filter(|(volume, _)| is_checked(volume)) {
        match end.appliance.get(volume) {
            None => found.push(format!("{volume} is in the ledger but not on the appliance")),
            Some((size_bytes, exported)) => {
                if *size_bytes != known.size_bytes {
                    let recorded = known.size_bytes;
                    found.push(format!(
                        "{volume} has {size_bytes} bytes on the appliance and {recorded} in the ledger"
                    ));
                }
                if !exported && !known.nodes.is_empty() {
                    found.push(format!("{volume} is attached to {:?} but not exported", known.nodes));
                }
            }
        }
    }
    let orphans =
        end.appliance.keys().filter(|volume| !end.ledger.contains_key(*volume) && is_checked(volume));
    found.extend(orphans.map(|volume| format!("{volume} is on the appliance but not in the ledger")));
    found
}

#[cfg(test)]
mod tests {
    use super::super::builder::*;
    use super::*;
    use crate::history::ApplianceChange;

    fn end(change: impl FnOnce(&mut FinalRead)) -> History {
        Run::default().final_read(10, &["a"]).with_final_read(change).history()
    }

    #[test]
    fn agreement_is_accepted() {
        assert_none(check(&end(|_| {})));
        assert_none(check(&end(|end| end.connected.clear())));
    }

    #[test]
    fn each_disagreement_is_reported() {
        assert_one(check(&end(|end| end.appliance.clear())), "not on the appliance");
        assert_one(
            check(&end(|end| _ = end.appliance.insert("w".to_owned(), (1, true)))),
            "not in the ledger",
        );
        assert_one(check(&end(|end| _ = end.appliance.insert(V.to_owned(), (1, true)))), "has 1 bytes");
        assert_one(check(&end(|end| _ = end.appliance.insert(V.to_owned(), (SIZE, false)))), "not exported");
        let connection = |volume: &str| ("b".to_owned(), volume.to_owned());
        assert_one(check(&end(|end| _ = end.connected.insert(connection(V)))), "no such attachment");
        assert_one(check(&end(|end| _ = end.connected.insert(connection("w")))), "no such attachment");
    }

    #[test]
    fn a_rollback_excuses_only_what_was_created_after_its_copy() {
        let lost = |created_at| {
            let run = Run::default().mutate_at(created_at, V, ApplianceChange::Created).rolled_back(3, 6);
            run.final_read(10, &["a"]).with_final_read(|end| end.appliance.clear()).history()
        };
        assert_none(check(&lost(4)));
        assert_one(check(&lost(2)), "not on the appliance");
        assert_one(check(&lost(7)), "not on the appliance");
    }

    #[test]
    fn a_run_without_a_final_read_is_reported() {
        assert_one(check(&Run::default().history()), "no final read");
    }
}
