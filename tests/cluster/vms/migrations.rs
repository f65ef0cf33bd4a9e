//! Overdue migrations, with the program's own scenarios. Each takes at least the minimum timeout, which
//! cannot be shortened for a test. They mostly wait, so both appliances run at the same time.

use anyhow::{Context, Result};

use crate::program::run_scenario;

async fn run_with_each_appliance(scenario: &str, least_checks: usize) -> Result<()> {
    let (routeros, linux) = tokio::join!(
        run_scenario("routeros", scenario, least_checks),
        run_scenario("linux", scenario, least_checks)
    );
    routeros.context("with RouterOS").and(linux.context("with a Linux server"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_side_is_reaped_once_although_two_leaders_are_killed() -> Result<()> {
    run_with_each_appliance("stale-migration", 70).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_migration_is_reported_but_not_reaped() -> Result<()> {
    run_with_each_appliance("slow-migration", 50).await
}
