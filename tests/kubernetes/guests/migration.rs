//! The main job: a writing guest migrates back and forth, and each time the driver's leader is killed.
//!
//! It also prints the driver's share of a migration's time, which is no condition of the test.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;

use super::calls::{self, Attachments, Step};
use super::leader::Replicas;
use super::site::other_than;
use super::vm::{ROOT, Vm};
use crate::cluster::{Cluster, path};

const UNDISTURBED: usize = 2;
const WITH_KILLS: usize = 10;
/// A migration is repeated if the kill came after its moment had passed.
const MAX_REPEATS: usize = 10;

/// When the leader is killed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Moment {
    /// Kubernetes has asked for the second attachment, and has no answer yet.
    BeforeSecondAttachment,
    /// KubeVirt reports that the guest is being copied.
    WithBothAttachments,
    DuringDetachment,
}

const MOMENTS: [Moment; 3] =
    [Moment::BeforeSecondAttachment, Moment::WithBothAttachments, Moment::DuringDetachment];

#[derive(Clone, Copy)]
struct Times {
    kill: Option<Moment>,
    /// From the creation of the migration to its success.
    migration: Duration,
    /// The part of that in which the target waited for the driver.
    arrival: Duration,
    /// The driver's calls for the source, for which the guest does not wait.
    departure: Duration,
}

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    let before = outcomes(cluster).await?;
    let mut undisturbed = Vec::new();
    for _ in 0..UNDISTURBED {
        undisturbed.extend(migrate(&vm, None).await?);
    }
    let mut with_kills = Vec::new();
    let mut repeats = 0;
    while with_kills.len() < WITH_KILLS {
        match migrate(&vm, Some(MOMENTS[with_kills.len() % MOMENTS.len()])).await? {
            Some(times) => with_kills.push(times),
            None => repeats += 1,
        }
        ensure!(repeats <= MAX_REPEATS, "the kills keep missing their moment");
    }
    vm.verify(&[ROOT]).await?;
    vm.expect_no_stall().await?;
    cluster.print(&format!("without a kill: {}", summary(&undisturbed)));
    cluster.print(&format!("with a killed leader: {}", summary(&with_kills)));
    for moment in MOMENTS {
        let some = Vec::from_iter(with_kills.iter().copied().filter(|times| times.kill == Some(moment)));
        cluster.print(&format!("of those, {moment:?}: {}", summary(&some)));
    }
    expect_only_successes(&vm, before, u64::try_from(UNDISTURBED + WITH_KILLS + repeats)?).await
}

/// Returns no times if the kill was too late.
async fn migrate(vm: &Vm<'_>, kill: Option<Moment>) -> Result<Option<Times>> {
    let cluster = vm.cluster;
    let replicas = Replicas::ready(cluster).await?;
    let attacher = replicas.with_leading_attacher().await?;
    let source = &vm.node().await?;
    let target = other_than(source);
    let attachments = Attachments::watch(cluster, cluster.volume_of(&vm.claim().await?)?, source).await?;
    let time_of = async |node: &str, step: Step| attachments.time_of(node, step).await;

    let begun = Instant::now();
    let migration = vm.start_migration().await?;
    let disturb = async {
        let Some(moment) = kill else { return Ok(true) };
        match moment {
            Moment::BeforeSecondAttachment => time_of(target, Step::Attaching).await.map(drop)?,
            Moment::WithBothAttachments => migration.reaches(&["Running", "Succeeded"]).await?,
            Moment::DuringDetachment => time_of(source, Step::Detaching).await.map(drop)?,
        }
        let leader = replicas.kill_leader().await?;
        let killed = Timestamp::now();
        cluster.print(&format!(
            "{moment:?}: {leader} is killed as the leader; the attacher of {attacher} leads"
        ));
        let (node, step, method) = match moment {
            Moment::BeforeSecondAttachment => (target, Step::Attached, "ControllerPublishVolume"),
            Moment::WithBothAttachments => return migration.is_running().await,
            Moment::DuringDetachment => (source.as_str(), Step::Detached, "ControllerUnpublishVolume"),
        };
        time_of(node, step).await?;
        calls::has_succeeded_since(cluster, method, killed)
    };
    let succeed = async { migration.reaches(&["Succeeded"]).await.map(|()| begun.elapsed()) };
    let (was_in_time, duration) = tokio::try_join!(disturb, succeed)?;
    let ((), records) = tokio::try_join!(vm.has_left(source, begun), vm.acknowledged(&[ROOT]))?;
    cluster.print(&format!("the guest has written {} records", records.iter().sum::<u64>()));
    vm.expect_never_paused()?;

    let attach = time_of(target, Step::Attached).await? - time_of(target, Step::Attaching).await?;
    let stage = calls::on_node(cluster, target, ["NodeStageVolume", "NodePublishVolume"], begun)?;
    let unstage = calls::on_node(cluster, source, ["NodeUnpublishVolume", "NodeUnstageVolume"], begun)?;
    let detach = time_of(source, Step::Detached).await? - time_of(source, Step::Detaching).await?;
    cluster.print(&format!(
        "the migration took {duration:.1?}, with {attach:.2?} to attach and {stage:.2?} to stage; \
         then {unstage:.2?} to unstage and {detach:.2?} to detach"
    ));
    if !was_in_time {
        cluster.print("the kill was too late, so this migration does not count");
        return Ok(None);
    }
    Ok(Some(Times { kill, migration: duration, arrival: attach + stage, departure: unstage + detach }))
}

fn summary(all: &[Times]) -> String {
    let mean = |part: fn(&Times) -> Duration| {
        all.iter().map(part).sum::<Duration>().as_secs_f64() / all.len() as f64
    };
    let migration = mean(|times| times.migration);
    let worst = all.iter().map(|times| times.arrival.div_duration_f64(times.migration)).fold(0.0, f64::max);
    format!(
        "{} migrations took {migration:.1} s on average; the driver's calls were {:.1} % of that, and {:.1} % at most; \
         its calls for the source then took {:.2} s",
        all.len(),
        100.0 * mean(|times| times.arrival) / migration,
        100.0 * worst,
        mean(|times| times.departure),
    )
}

/// How many migrations the driver counts with each result.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Outcomes {
    pub(super) success: u64,
    pub(super) failed: u64,
    pub(super) timeout: u64,
}

pub(super) async fn outcomes(cluster: &Cluster) -> Result<Outcomes> {
    let replicas = Replicas::ready(cluster).await?;
    let count = async |result: &str| {
        replicas.metric(&format!(r#"rds_csi_migration_migrations_total{{result="{result}"}}"#)).await
    };
    Ok(Outcomes {
        success: count("success").await?,
        failed: count("failed").await?,
        timeout: count("timeout").await?,
    })
}

async fn expect_only_successes(vm: &Vm<'_>, before: Outcomes, migrations: u64) -> Result<()> {
    let cluster = vm.cluster;
    let expected = Outcomes { success: before.success + migrations, ..before };
    let agrees = async || {
        let found = outcomes(cluster).await?;
        ensure!(found == expected, "the driver counts {found:?}, and KubeVirt {expected:?}");
        Ok(())
    };
    cluster.eventually("the driver has each result", agrees).await?;
    let claim = cluster.api.get(&format!("{}/{}", path("persistentvolumeclaims"), vm.claim().await?)).await?;
    let uid = claim["metadata"]["uid"].as_str().context("a claim without a UID")?;
    let selected = format!("{}?fieldSelector=involvedObject.uid={uid}", path("events"));
    let has_events = async || {
        for (reason, count) in
            [("MigrationStarted", migrations), ("MigrationCompleted", migrations), ("MigrationFailed", 0)]
        {
            let events = cluster.api.list(&format!("{selected},reason={reason}")).await?;
            ensure!(events.len() as u64 == count, "{} times {reason}, not {count}", events.len());
        }
        Ok(())
    };
    cluster.eventually("each migration has its events, once", has_events).await
}
