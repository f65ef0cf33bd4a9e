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

mod long_run {
    use std::path::Path;
    use std::process::Stdio;
    use std::time::Duration;

    use anyhow::{anyhow, bail, ensure};
    use ctl::{Access, AccessFile};
    use proto::operator::v1::operator_client::OperatorClient;
    use proto::operator::v1::{EndLeadershipRequest, StatusRequest};
    use tests::requests::eventually;
    use tests::tools;
    use tokio::io::{AsyncBufReadExt, BufReader};
    use tokio::process::Command;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::program::RUN_LIMIT_S;

    /// The steps of `slow-migration` that are followed by a long wait.
    const BEFORE_A_WAIT: [&str; 2] = ["the migration has a timeout of 30 s", "it catches up"];
    /// By then the scenario has looked up the leader.
    const INTO_THE_WAIT: Duration = Duration::from_secs(5);

    /// As `ctl drill leader`, whose measurements take too long on a busy machine.
    async fn transfer_leadership(access: &Path) -> Result<()> {
        let access = AccessFile::read(access).and_then(|file| Access::load(&file));
        for (_, channel) in access.map_err(|mistakes| anyhow!(mistakes.join("; ")))?.channels() {
            let mut replica = OperatorClient::new(channel);
            let status = replica.status(StatusRequest { without_hash: true }).await?.into_inner();
            if status.leader_id == Some(status.responder_id) {
                replica.end_leadership(EndLeadershipRequest { term: status.term, kill: false }).await?;
                return Ok(());
            }
        }
        bail!("there is no leader")
    }

    /// A busy machine has elections that the scenario has not planned.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_migration_is_shown_although_the_leader_changes_in_each_wait() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let access = directory.path().join("ctl.toml");
        let mut scenario = Command::new(tools::rds_csi()?)
            .args(["dev", "--scenario", "slow-migration", "--data-dir"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(scenario.stdout.take().context("no standard output")?).lines();
        let mut changes = 0;
        let disturb = async {
            while let Some(line) = lines.next_line().await? {
                println!("{line}");
                if BEFORE_A_WAIT.iter().any(|step| line.contains(step)) {
                    sleep(INTO_THE_WAIT).await;
                    eventually("another replica leads", async || transfer_leadership(&access).await).await?;
                    changes += 1;
                }
            }
            anyhow::Ok(scenario.wait().await?)
        };
        let status =
            timeout(Duration::from_secs(RUN_LIMIT_S), disturb).await.context("the scenario hangs")??;
        ensure!(status.success() && changes == BEFORE_A_WAIT.len(), "{status} after {changes} changes");
        Ok(())
    }
}
