//! `rds-csi dev`: runs a cluster of real processes on this machine, with a simulated appliance.
//!
//! The command runs the cluster until Ctrl-C, or runs a scenario on it and reports whether every check
//! passed. Tests use [`Cluster`] directly.

mod clients;
mod cluster;
mod environment;
mod external_appliance;
mod fake_devices;
mod files;
mod killed_leader;
mod layout;
mod overview;
mod ports;
mod process;
mod readiness;
mod samples;
mod scenario;
mod servers;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::time::interval;
use tokio_util::sync::CancellationToken;

pub use clients::Leader;
pub use cluster::{Cluster, ClusterBuilder};
pub use environment::ProcessEnvironment;
pub use external_appliance::ExternalAppliance;
pub use layout::{Appliance, Fabric, STORAGE_SERVER};
pub use scenario::Scenario;
pub(crate) use scenario::overdue::poll_until;
pub use servers::Server;

use commands::Failure;
use commands::choice::Choice;
use commands::output::print_progress;
use layout::LayoutOptions;
use samples::Samples;

/// How often to check whether a process has exited, and to count the samples' I/O.
const WATCH_INTERVAL_MS: u64 = 100;

#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  rds-csi dev                                   migrate a sample VM through the leader's death; run until Ctrl-C
  rds-csi dev --empty --appliance linux         an empty cluster with a Linux server
  rds-csi dev --data-dir /tmp/rds               keep the cluster; the next start continues with it
  rds-csi dev --scenario migration-failover     kill the leader during a live migration
  rds-csi dev --scenario stale-migration        an overdue migration, source unused: it is detached
  rds-csi dev --scenario slow-migration         an overdue migration, both nodes in use: it is only reported
  rds-csi dev --scenario dead-node              a node dies with the leader, and its VM runs on another one
  rds-csi dev --scenario migration-failover --json

While the cluster runs, try in another terminal:
  rds-csi ctl --config DIR/ctl.toml status
  kill -9 PID                                   kill a controller; the others take over")]
pub struct DevArguments {
    /// Directory that keeps the cluster [default: a temporary directory, deleted at the end]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of controller replicas, an odd number [default: 3]
    #[arg(long, value_name = "N")]
    controllers: Option<u32>,
    /// Number of nodes [default: 2, or as many as the scenario needs]
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// What stores the volumes [default: linux with samples and for dead-node, otherwise routeros]
    #[arg(long, value_parser = Choice::<Appliance>::new())]
    appliance: Option<Appliance>,
    /// How nodes connect to volumes [default: fake]
    #[arg(long, value_parser = Choice::<Fabric>::new())]
    fabric: Option<Fabric>,
    /// Create no samples. There are also none with --data-dir, --scenario, --fabric loop, or fewer than two nodes
    #[arg(long)]
    empty: bool,
    /// Run a scenario on the cluster, print a timeline, and exit with status 0 if every check passed
    #[arg(long, value_parser = Choice::<Scenario>::new())]
    scenario: Option<Scenario>,
    /// Print the scenario's timeline as one JSON document
    #[arg(long, requires = "scenario")]
    json: bool,
}

/// Runs the cluster until `stop` is cancelled, or the scenario to its end.
pub async fn run(
    arguments: DevArguments,
    log_filter: Option<&str>,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let builder = arguments.builder(log_filter)?;
    let work = async {
        match arguments.scenario {
            Some(scenario) => scenario::run(scenario, builder, arguments.json).await,
            None => Ok(run_until_stopped(builder.status_pages(), arguments.has_samples(), &stop).await?),
        }
    };
    if arguments.scenario.is_none() {
        return work.await;
    }
    tokio::select! {
        outcome = work => outcome,
        // Dropping the scenario kills its processes.
        () = stop.cancelled() => Err(anyhow::anyhow!("interrupted").into()),
    }
}

impl DevArguments {
    /// The simulated Kubernetes does not outlive this process, so a cluster that is kept has no samples.
    fn has_samples(&self) -> bool {
        let is_kept_or_driven = self.empty || self.data_dir.is_some() || self.scenario.is_some();
        !is_kept_or_driven && self.fabric != Some(Fabric::Loop) && self.nodes.is_none_or(|nodes| nodes >= 2)
    }

    fn builder(&self, log_filter: Option<&str>) -> Result<ClusterBuilder, Failure> {
        let nodes = self.nodes.or_else(|| self.scenario.map(Scenario::nodes));
        let needs_cuts = self.scenario == Some(Scenario::DeadNode);
        let options = LayoutOptions {
            controllers: self.controllers,
            nodes,
            fabric: self.fabric,
            appliance: self.appliance.or((self.has_samples() || needs_cuts).then_some(Appliance::Linux)),
            ..LayoutOptions::default()
        };
        let mut mistakes = options.mistakes();
        if let (Some(scenario), Some(count)) = (self.scenario, nodes)
            && count < scenario.nodes()
        {
            mistakes.push(format!("--nodes {count}: the scenario needs {} nodes", scenario.nodes()));
        }
        if let (Some(_), Some(1)) = (self.scenario, self.controllers) {
            mistakes.push("--controllers 1: the scenario kills a controller, so it needs three".to_owned());
        }
        if let (
            Some(Fabric::Loop),
            Some(Scenario::StaleMigration | Scenario::SlowMigration | Scenario::DeadNode),
        ) = (self.fabric, self.scenario)
        {
            mistakes.push("--fabric loop: the scenario only works with the fake fabric".to_owned());
        }
        if needs_cuts && self.appliance == Some(Appliance::RouterOs) {
            mistakes.push(
                "--appliance routeros: the scenario needs linux, as RouterOS cannot cut off a single node"
                    .to_owned(),
            );
        }
        if !mistakes.is_empty() {
            return Err(Failure::Usage(mistakes));
        }
        let mut builder = Cluster::builder();
        if let Some(filter) = log_filter {
            builder = builder.log_filter(filter);
        }
        if let Some(directory) = &self.data_dir {
            // The programs can then be started by hand with these files.
            builder = builder.directory(directory).with_serve();
        }
        Ok(builder.layout_options(options))
    }
}

async fn run_until_stopped(
    builder: ClusterBuilder,
    has_samples: bool,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let start = async {
        if has_samples {
            Samples::start(builder).await.map(|(cluster, samples)| (cluster, Some(samples)))
        } else {
            builder.start().await.map(|cluster| (cluster, None))
        }
    };
    let Some(started) = stop.run_until_cancelled(start).await else { return Ok(()) };
    let (mut cluster, samples) = started?;
    let leader = cluster.leader(Duration::ZERO).await.ok().map(|leader| leader.name);
    print_progress(&overview::render(&mut cluster, leader.as_deref(), samples.as_ref()));
    let mut reported = Vec::new();
    let mut watch = interval(Duration::from_millis(WATCH_INTERVAL_MS));
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            _ = watch.tick() => {}
        }
        if let Some(samples) = &samples {
            samples.update_io(&cluster)?;
        }
        for (name, status) in cluster.ended() {
            if cluster.services().contains(&name) && status.code().is_none() {
                // As its unit does. A service that exits by itself would do so again.
                cluster.start(&name)?;
                print_progress(&format!("{name} exited ({status}), and was restarted\n"));
            } else if !reported.contains(&name) {
                let log = cluster.log_path(&name);
                print_progress(&format!("{name} exited ({status}); log: {}\n", log.display()));
                reported.push(name);
            }
        }
    }
    for (name, outcome) in cluster.stop().await {
        match outcome {
            Ok(status) if status.success() => {}
            Ok(status) => print_progress(&format!("{name} exited ({status})\n")),
            Err(error) => print_progress(&format!("{name} was killed: {error:#}\n")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// Held by each test that starts a process, or takes a port or a file's lock. Until its `exec`, a child has
    /// a copy of every descriptor, so a port or a lock that another test has released is still taken.
    pub(super) static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    #[derive(Debug, Parser)]
    struct CommandLine {
        #[command(flatten)]
        dev: DevArguments,
    }

    fn parse(line: &[&str]) -> DevArguments {
        CommandLine::try_parse_from(["dev"].iter().chain(line)).unwrap().dev
    }

    #[test]
    fn all_invalid_options_are_reported_together() {
        let arguments = parse(&["--controllers", "2", "--nodes", "40"]);
        let Err(Failure::Usage(mistakes)) = arguments.builder(None) else { panic!("accepted") };
        assert_eq!(mistakes.len(), 2, "{mistakes:?}");
    }

    #[test]
    fn a_scenario_has_the_nodes_that_it_needs() {
        assert!(parse(&["--scenario", "migration-failover"]).builder(None).is_ok());
        let few = parse(&["--scenario", "migration-failover", "--nodes", "2", "--controllers", "1"]);
        let Err(Failure::Usage(mistakes)) = few.builder(None) else { panic!("accepted") };
        assert_eq!(mistakes.len(), 2, "{mistakes:?}");
        assert!(parse(&["--scenario", "stale-migration", "--fabric", "loop"]).builder(None).is_err());
    }
}
