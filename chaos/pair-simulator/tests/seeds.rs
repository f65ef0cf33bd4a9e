//! A few hours of the pair. `tests/long pair` plays a month.

use pair_simulator::{run, search};

#[test]
fn the_first_seeds_cover_each_fault_and_violate_nothing() {
    assert_eq!(search(0, 100, u64::MAX), Ok(()));
}

#[test]
fn a_seed_repeats_exactly() {
    assert_eq!(run(7, true), run(7, true));
    assert_eq!(run(7, true).statistics, run(7, false).statistics);
}
