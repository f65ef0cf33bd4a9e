//! `recover-ledger` with pools that have volumes in use, and others that are empty.

use anyhow::{Result, ensure};

use super::scheduler::request;
use super::servers::expect_in;
use crate::cluster::Cluster;

/// Each with its class.
const IN_USE: [(&str, &str); 2] = [("fast", "rds-fast"), ("zone-b", "rds-zone-b")];

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    for (pool, class) in IN_USE {
        request(cluster, pool, class, "512Mi")?;
        cluster.pod_ready(pool)?;
    }
    let before = cluster.ctl(&["status"], None)?;
    cluster.print(&cluster.shell("kubectl rds recover-ledger --outdated --yes")?);
    let after = cluster.ctl(&["status"], None)?;
    ensure!(after["cluster_id"] != before["cluster_id"] && after["attachments"] == IN_USE.len(), "{after}");
    for (pool, _) in IN_USE {
        cluster.write_data(pool)?;
        expect_in(cluster, pool, pool)?;
    }
    Ok(())
}
