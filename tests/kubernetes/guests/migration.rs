//! A guest boots from an imported disk and writes. It migrates twice, the second time while the driver's leader is killed.

use anyhow::{Result, ensure};

use super::vm::{ROOT, VM, Vm};
use crate::cluster::Cluster;

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let vm = Vm::create(cluster).await?;
    vm.write(&[ROOT]).await?;
    vm.verify(&[ROOT]).await?;
    vm.migrate(async || Ok(())).await?;
    vm.verify(&[ROOT]).await?;
    cluster.events(VM, &["MigrationStarted", "MigrationCompleted"]).await?;

    vm.migrate(async || {
        let leader = cluster.leader().await?;
        cluster
            .eventually("the disk is attached to two nodes", async || {
                let attached =
                    cluster.kubectl(&["get", "volumeattachments", "--output=jsonpath={..attached}"])?;
                ensure!(attached == "true true", "{attached}");
                Ok(())
            })
            .await?;
        cluster.print(&format!("{} is killed as the leader", leader.kill()?));
        Ok(())
    })
    .await?;
    vm.verify(&[ROOT]).await
}
