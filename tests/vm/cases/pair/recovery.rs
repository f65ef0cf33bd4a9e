//! A mirrored pair whose ledger is lost, and restored or rebuilt as in the manual.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::lose_everything;
use tests::vm::VmLab;

use crate::mirrored::{Choices, Mirrored};

pub(in crate::cases) async fn loses_its_ledger(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices::MANUAL).await?;
    let result = async {
        restore_with_a_stale_standby(&mut pair).await?;
        restore_while_it_serves(&mut pair).await?;
        rebuild(&mut pair).await?;
        pair.expect_equal_copies().await
    };
    let result = result.await;
    pair.finish(result).await
}

fn path(pair: &mut Mirrored<'_>, name: &str) -> String {
    pair.lab.cluster().directory().join(name).display().to_string()
}

async fn back_up(pair: &mut Mirrored<'_>, name: &str) -> Result<String> {
    let backup = path(pair, name);
    ctl_ok(pair.lab.cluster(), &["backup", &backup]).await?;
    Ok(backup)
}

/// The primary at the time of the backup is stale by now, and the only server that answers.
async fn restore_with_a_stale_standby(pair: &mut Mirrored<'_>) -> Result<()> {
    let backup = back_up(pair, "outdated.backup").await?;
    pair.ctl(&["switch-over"]).await?;
    pair.until_whole().await?;
    let (primary, stale) = pair.roles().await?;
    pair.servers.guest(stale).sh("ip link set eth2 down").await?;
    pair.until_alone().await?;
    // Only now: without the link, a primary that is slow to answer would be replaced.
    pair.servers.set_automatic_takeover(pair.lab, true).await?;
    pair.expect_progress().await?;
    pair.servers.cut_power(primary)?;
    lose_everything(pair.lab.cluster()).await?;

    pair.until("the stale server answers", |now| !now.servers[stale].link.is_empty()).await?;
    pair.expect_refused(&["take-over"], "does not know which server is the primary").await?;
    pair.expect_refused(&["adopt"], "does not answer").await?;
    let early = ctl(pair.lab.cluster(), &["restore", &backup]).await?;
    ensure!(!early.success && early.stderr.contains("appliances.pair"), "without the pool: {early:?}");

    pair.servers.guest(stale).sh("ip link set eth2 up").await?;
    pair.servers.boot(pair.lab, primary).await?;
    let now = pair.until("the pair follows the lost cluster", |now| {
        now.problem.contains("adopt") && now.servers.iter().all(|server| !server.link.is_empty())
    });
    let now = now.await?;
    ensure!(now.servers.iter().all(|server| !server.is_serving), "{now:?}");
    pair.ctl(&["adopt"]).await?;
    ctl_eventually_ok(pair.lab.cluster(), &["restore", &backup]).await?;
    pair.expect_healed("a restore from before a switch-over, with a stale standby").await?;
    ensure!(pair.roles().await? == (primary, stale));
    Ok(())
}

async fn restore_while_it_serves(pair: &mut Mirrored<'_>) -> Result<()> {
    let backup = back_up(pair, "recent.backup").await?;
    lose_everything(pair.lab.cluster()).await?;
    pair.expect_progress().await?;
    ctl_eventually_ok(pair.lab.cluster(), &["restore", &backup]).await?;
    pair.expect_healed("a restore while the pair serves").await
}

/// The new ledger can arbitrate a takeover.
async fn rebuild(pair: &mut Mirrored<'_>) -> Result<()> {
    let (objects, (primary, standby)) = (path(pair, "objects.json"), pair.roles().await?);
    let items = Vec::from_iter(pair.writers.iter().map(|(volume, ..)| volume.persistent_volume()));
    fs::write(&objects, json!({ "items": items }).to_string())?;
    lose_everything(pair.lab.cluster()).await?;
    pair.expect_progress().await?;
    let command = ["rebuild", "--from-json", &objects, "--apply"];
    ctl_eventually_ok(pair.lab.cluster(), &command).await?;
    // The lab's own pool is empty, so it is taken over only by name.
    fs::write(&objects, json!({ "items": [] }).to_string())?;
    ctl_eventually_ok(pair.lab.cluster(), &[&command[..], &["--appliance", "default"]].concat()).await?;
    pair.expect_healed("a rebuild").await?;

    pair.servers.cut_power(primary)?;
    pair.expect_records().await?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("a takeover after the rebuild").await?;
    ensure!(pair.roles().await? == (standby, primary));
    Ok(())
}
