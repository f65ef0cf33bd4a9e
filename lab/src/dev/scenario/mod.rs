//! Scenarios that run on a cluster of real processes. Each step is timed and checked.
//!
//! - `migration`, `failover`: a successful migration during which the leader is killed
//! - `stale`: an overdue migration whose source is unused; the source is detached
//! - `cut`: the end of `stale` on a Linux server, which cuts off the source
//! - `slow`: an overdue migration with both nodes in use; it is only reported
//! - `dead_node`: a node dies with the leader, is recovered, and returns
//! - `overdue`: shared by `stale` and `slow`
//! - `actors`: clients that act as sidecars, kubelet and operators
//! - `timeline`: the recorded steps and checks

pub(super) mod actors;
mod cut;
mod dead_node;
mod failover;
mod migration;
pub(super) mod overdue;
mod slow;
mod stale;
mod timeline;

use clap::ValueEnum;
use testkit::Kubelets;

use super::cluster::ClusterBuilder;
use actors::{Actors, SOURCE, TARGET, THIRD};
use commands::Failure;
use commands::output::{print, print_progress};
use timeline::{Aborted, Timeline};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// A live migration during which the leading controller is killed.
    MigrationFailover,
    /// An overdue migration whose source is unused. The source is detached exactly once, although the leader
    /// is killed at the deadline and again during the detach. A Linux server cuts off the source, which does not answer.
    StaleMigration,
    /// A migration that takes three times its timeout, with both nodes in use. It is reported, and nothing is
    /// detached.
    SlowMigration,
    /// A node dies, and the leader with it. The next leader cuts the node off, and has its VM started elsewhere. Then the node returns.
    DeadNode,
}

impl Scenario {
    /// The number of nodes that the scenario needs.
    pub(crate) fn nodes(self) -> u32 {
        match self {
            Self::MigrationFailover | Self::StaleMigration | Self::SlowMigration | Self::DeadNode => 3,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::MigrationFailover => "migration-failover",
            Self::StaleMigration => "stale-migration",
            Self::SlowMigration => "slow-migration",
            Self::DeadNode => "dead-node",
        }
    }

    async fn play(self, timeline: &mut Timeline, builder: ClusterBuilder) -> Result<(), Aborted> {
        match self {
            Self::MigrationFailover => run_on_cluster(timeline, builder, migration_failover).await,
            Self::StaleMigration => run_on_cluster(timeline, builder, stale::run).await,
            Self::SlowMigration => run_on_cluster(timeline, builder, slow::run).await,
            Self::DeadNode => {
                let start = async |_: &mut _| Kubelets::start(&[SOURCE, TARGET, THIRD]).await;
                let mut kubelets = timeline.step("start a simulated Kubernetes", start).await?;
                let settings = toml::toml! { min_interval_seconds = 0 };
                let builder = builder.api_server(kubelets.api.address()).recovery(settings);
                run_on_cluster(timeline, builder, async |timeline, actors| {
                    dead_node::run(timeline, actors, &mut kubelets).await
                })
                .await
            }
        }
    }
}

/// Runs the scenario and prints a timeline, or one JSON document. Fails unless every check passed.
pub(crate) async fn run(scenario: Scenario, builder: ClusterBuilder, json: bool) -> Result<(), Failure> {
    let mut timeline = Timeline::new(scenario.name(), !json);
    // The timeline already contains the reason as a failed check.
    let _aborted = scenario.play(&mut timeline, builder).await;
    if json {
        let text = serde_json::to_string_pretty(&timeline.report())
            .map_err(|error| anyhow::Error::new(error).context("cannot print the report"))?;
        print(&format!("{text}\n"))?;
    } else {
        print_progress(&format!("{}\n", timeline.summary()));
    }
    match timeline.failed_checks() {
        0 => Ok(()),
        count => Err(anyhow::anyhow!("{count} checks failed").into()),
    }
}

async fn run_on_cluster(
    timeline: &mut Timeline,
    builder: ClusterBuilder,
    steps: impl AsyncFnOnce(&mut Timeline, &mut Actors) -> Result<(), Aborted>,
) -> Result<(), Aborted> {
    let mut actors = timeline
        .step("start the appliance, controllers and nodes", async |step| Actors::start(builder, step).await)
        .await?;
    let result = steps(timeline, &mut actors).await;
    if result.is_err() {
        actors.log_directory();
    }
    let stopped = migration::stop_cluster(timeline, actors).await;
    result.and(stopped)
}

async fn migration_failover(timeline: &mut Timeline, actors: &mut Actors) -> Result<(), Aborted> {
    let mut disk = migration::create(timeline, actors, &[]).await?;
    migration::attach_source(timeline, actors, &mut disk).await?;
    migration::attach_target(timeline, actors, &mut disk).await?;
    let every_controller = actors.cluster.controllers();
    migration::third_node_is_refused(timeline, actors, &disk, &every_controller).await?;
    let failover = failover::kill_the_leader(timeline, actors, &disk).await?;
    migration::third_node_is_refused(timeline, actors, &disk, &failover.survivors).await?;
    failover::survivors_know_the_migration(timeline, actors, &disk, &failover).await?;
    migration::detach_source(timeline, actors, &disk, &failover.survivors[0]).await?;
    failover::restart_killed(timeline, actors, &failover.killed).await?;
    // Through the restarted replica, to show that it has caught up.
    migration::clean_up(timeline, actors, &disk, &failover.killed.name).await
}
