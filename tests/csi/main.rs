//! Runs csi-sanity on a cluster of real processes, with real loop devices, file systems and mounts. This
//! requires root.
//!
//! The Controller service is tested through the leader and through a follower, each with file systems and
//! with block volumes. No spec is excluded. The test fails if a spec was skipped for any reason other than a
//! capability that the driver does not advertise. Afterwards there must be no disk, file, loop device or
//! mount left.
//!
//! No test of this program may create a mount namespace. That would copy the mounts of the other tests, and the node plugin does
//! not disconnect a volume that is mounted in any namespace.

mod leftovers;

use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use lab::dev::{Appliance, Cluster, ClusterBuilder, Fabric, Server};
use tests::sanity::{self, Sanity};
use tests::{Lab, server, tools};

use leftovers::Leftovers;

/// The node plugin that csi-sanity uses.
const NODE: &str = "node-a";

/// The node's volume limit. It is low, because csi-sanity fills the node.
const MAX_VOLUMES: u32 = 6;

/// Time limit of one run.
const RUN_LIMIT_S: u64 = 300;

/// The replica that csi-sanity uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Through {
    Leader,
    Follower,
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_through_the_leader() -> Result<()> {
    run(Appliance::RouterOs, "mount", Through::Leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_on_a_linux_server() -> Result<()> {
    run(Appliance::Linux, "mount", Through::Follower).await
}

#[tokio::test(flavor = "multi_thread")]
async fn block_on_a_linux_server() -> Result<()> {
    run(Appliance::Linux, "block", Through::Leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_on_two_servers() -> Result<()> {
    run_on(Appliance::Linux, Some("second"), "mount", Through::Follower).await
}

async fn run(appliance: Appliance, access_type: &'static str, through: Through) -> Result<()> {
    run_on(appliance, None, access_type, through).await
}

/// With a `second` server, the class has both pools.
async fn run_on(
    appliance: Appliance,
    second: Option<&str>,
    access_type: &'static str,
    through: Through,
) -> Result<()> {
    // Root is required for the node plugin's loop devices and mounts.
    ensure!(
        fs::metadata("/proc/self")?.uid() == 0,
        "loop devices and mounts require root: run tests/all as root"
    );
    let program = tools::csi_sanity()?;
    let builder = Cluster::builder().appliance(appliance).fabric(Fabric::Loop);
    Lab::run_on(second.map(Server::named).into_iter().fold(builder, ClusterBuilder::server), async |lab| {
        limit_volumes(lab).await?;
        let leftovers = Leftovers::below(lab.directory());
        let controller = match through {
            Through::Leader => lab.leader_name().await?,
            Through::Follower => lab.follower_name().await?,
        };
        let advertised = sanity::advertised(&lab.csi(&controller)?, &lab.csi(NODE)?).await?;
        let endpoint = |name: &str| format!("unix://{}", lab.csi_socket(name).display());
        let sanity = Sanity {
            program,
            node: endpoint(NODE),
            controller: endpoint(&controller),
            access_type,
            paths: lab.directory().to_owned(),
            directory: lab.directory().to_owned(),
            path_commands: None,
            pools: second.map(|name| format!("default,{name}")),
            limit_s: RUN_LIMIT_S,
        };
        let report = sanity.run().await?;
        println!(
            "csi-sanity, {access_type} through the {through:?}: {} passed, {} failed, skipped: {:?}",
            report.passed.len(),
            report.failed.len(),
            report.skipped
        );
        report.expect_good(&advertised)?;
        server::expect_empty(lab, appliance).await?;
        if let Some(name) = second {
            // A pool has a directory of volumes from its first one on.
            for directory in [
                lab.server_config().directory.join("storage-pool/rds-csi"),
                lab.named_server_config(name).directory.join(name),
            ] {
                ensure!(
                    fs::read_dir(&directory).context("a pool got no volume")?.count() == 0,
                    "{directory:?} is not empty"
                );
            }
        }
        leftovers.expect_none()
    })
    .await
}

/// Sets the node's volume limit, which csi-sanity tests.
async fn limit_volumes(lab: &mut Lab) -> Result<()> {
    let path = lab.config_path(NODE);
    let settings = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    fs::write(&path, format!("max_volumes = {MAX_VOLUMES}\n{settings}"))
        .with_context(|| format!("cannot write {}", path.display()))?;
    lab.terminate(NODE).await?;
    lab.start_again(NODE).await
}

/// The remaining combinations. `tests/long programs` runs them.
mod long_run {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn mount_through_a_follower() -> Result<()> {
        run(Appliance::RouterOs, "mount", Through::Follower).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn block_through_a_follower() -> Result<()> {
        run(Appliance::RouterOs, "block", Through::Follower).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn block_through_the_leader() -> Result<()> {
        run(Appliance::RouterOs, "block", Through::Leader).await
    }
}
