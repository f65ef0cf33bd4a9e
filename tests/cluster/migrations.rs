//! Overdue migrations, with the program's own scenarios. Each takes at least the minimum timeout, which
//! cannot be shortened for a test.

use anyhow::Result;

use crate::program::run_scenario;

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_side_is_reaped_once_although_two_leaders_are_killed() -> Result<()> {
    run_scenario("routeros", "stale-migration", 70).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_migration_is_reported_but_not_reaped() -> Result<()> {
    run_scenario("routeros", "slow-migration", 50).await
}
