//! Temporary: plays seeds while the old decisions run beside the new ones. A planted bug may violate an invariant.

#[test]
#[ignore = "slow: tests/long runs it"]
fn compare_on_seeds() {
    let seeds: u64 = std::env::var("SEEDS").map_or(100, |it| it.parse().unwrap());
    let (mut totals, mut violations) = (pair_simulator::Statistics::default(), 0);
    for seed in 0..seeds {
        let outcome = pair_simulator::run(seed, false);
        totals.merge(&outcome.statistics);
        violations += u64::from(outcome.violation.is_some());
    }
    println!(
        "{seeds} seeds, {} hours, {violations} violations; {}",
        totals.hours(),
        appliance::pair::shadow::totals()
    );
}
