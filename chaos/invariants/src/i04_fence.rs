//! I4: in each appliance's own log, no mutation has a lower term than an earlier one, and the sequence numbers
//! within a term increase. So neither a deposed leader nor a late copy of a command changes anything.
//!
//! One command may cause several mutations of its volume, each of another kind, with the same number. A rollback
//! of the pool takes the fence back too, so the order starts again there.

use std::collections::BTreeSet;

use crate::history::{ApplianceChange, History, Mutation};

use super::queries::time;

pub(super) fn check(history: &History) -> Vec<String> {
    let appliances = BTreeSet::from_iter(history.appliance.iter().map(|mutation| mutation.on));
    appliances.difference(&history.watched).flat_map(|on| check_appliance(history, *on)).collect()
}

fn check_appliance(history: &History, on: usize) -> Vec<String> {
    let mut found = Vec::new();
    let mut last: Option<((u64, u64), &Mutation)> = None;
    let mut of_last: Vec<&ApplianceChange> = Vec::new();
    let mut rollbacks = history.rollbacks.iter().filter(|rollback| rollback.on == on).peekable();
    for mutation in history.appliance.iter().filter(|mutation| mutation.on == on) {
        while rollbacks.next_if(|rollback| rollback.at <= mutation.at).is_some() {
            last = None;
        }
        let (what, at) = (format!("{:?} of {}", mutation.change, mutation.volume), time(mutation.at));
        let (Some(term), Some(sequence)) = (mutation.term, mutation.sequence) else {
            found.push(format!("{what} at {at} had no fence"));
            continue;
        };
        let number = (term, sequence);
        match last {
            Some((highest, before)) if number == highest => {
                if mutation.volume != before.volume || of_last.contains(&&mutation.change) {
                    found.push(format!("{what} at {at} reused fence {number:?}"));
                }
            }
            Some((highest, _)) if number < highest => {
                found.push(format!("{what} at {at} had fence {number:?} after {highest:?} took effect"));
                continue;
            }
            Some(_) | None => of_last.clear(),
        }
        of_last.push(&mutation.change);
        last = Some((number, mutation));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::builder::*;
    use super::*;
    use ApplianceChange::{Created, Exported, Grown, Removed};

    fn run() -> Run {
        Run::default().mutate(Some((1, 1)), V, Created).mutate(Some((1, 1)), V, Exported)
    }

    #[test]
    fn increasing_numbers_are_allowed() {
        let run = run().mutate(Some((1, 2)), V, Grown).mutate(Some((3, 1)), V, Removed);
        assert_none(check(&run.mutate(Some((3, 9)), V, Created).history()));
    }

    #[test]
    fn a_lower_term_is_reported() {
        let run = run().mutate(Some((2, 1)), V, Grown).mutate(Some((1, 7)), V, Removed);
        assert_one(check(&run.history()), "(1, 7) after (2, 1)");
    }

    #[test]
    fn a_lower_number_in_the_same_term_is_reported() {
        let run = run().mutate(Some((1, 3)), V, Grown).mutate(Some((1, 2)), V, Removed);
        assert_one(check(&run.history()), "(1, 2) after (1, 3)");
    }

    #[test]
    fn the_order_starts_again_after_a_rollback() {
        let run = run().mutate(Some((2, 1)), V, Grown).rolled_back(0, 3).mutate(Some((1, 7)), V, Removed);
        assert_none(check(&run.clone().history()));
        assert_one(check(&run.mutate(Some((1, 6)), V, Created).history()), "(1, 6) after (1, 7)");
    }

    #[test]
    fn a_fence_is_used_by_one_command_only() {
        assert_one(check(&run().mutate(Some((1, 1)), V, Created).history()), "reused fence");
        assert_one(check(&run().mutate(Some((1, 1)), "other", Grown).history()), "reused fence");
    }

    #[test]
    fn each_appliance_has_its_own_order() {
        let run = run().mutate(Some((2, 1)), V, Grown).mutate(Some((1, 7)), "other", Created).on(1);
        assert_none(check(&run.clone().history()));
        assert_one(check(&run.mutate(Some((1, 6)), "other", Grown).on(1).history()), "(1, 6) after (1, 7)");
    }

    #[test]
    fn a_mutation_without_a_fence_is_reported() {
        assert_one(check(&run().mutate(None, V, Removed).history()), "no fence");
    }
}
