//! CDI clones a golden image into other pools, and KubeVirt moves the disk of a writing guest to another server.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use super::servers::{NODE_IN_ZONE_B, Values, expect_in};
use crate::cluster::{Cluster, NAMESPACE, NODES, WAIT, elapsed_since};
use crate::driver::objects;
use crate::guests::data_volumes::{self, GOLDEN, data_volume};
use crate::guests::installation::{self, disk_source};
use crate::guests::vm::{Changes, ROOT, VM, Vm};

const SIZE: &str = "1Gi";

pub(super) async fn run(cluster: &mut Cluster, values: &Values) -> Result<()> {
    cluster.retry_pause = Duration::from_secs(1);
    cluster.import(&[installation::begin(cluster)?])?;
    installation::complete(cluster, &NODES)?;
    // The chart now finds KubeVirt and CDI.
    values.apply(cluster)?;
    clone_across_pools(cluster).await?;
    move_disk(cluster).await?;
    cluster.in_namespace(&["delete", "vm", VM, WAIT]).map(drop)
}

async fn clone_across_pools(cluster: &Cluster) -> Result<()> {
    const POOLS: [&str; 2] = ["fast", "zone-b"];
    data_volumes::create(cluster, &[data_volume(GOLDEN, "rds-vm", SIZE, &disk_source())])?;
    let source = json!({"pvc": {"namespace": NAMESPACE, "name": GOLDEN}});
    data_volumes::create(
        cluster,
        &POOLS.map(|pool| data_volume(pool, &format!("rds-{pool}"), SIZE, &source)),
    )?;
    POOLS.iter().try_for_each(|pool| expect_in(cluster, pool, pool))?;
    data_volumes::expect_image(cluster, NODE_IN_ZONE_B, &POOLS).await?;
    cluster.in_namespace(&["delete", "dv", "--all", WAIT]).map(drop)
}

/// With the commands of `docs/pools.md`.
async fn move_disk(cluster: &Cluster) -> Result<()> {
    let in_namespace = format!("   kubectl --namespace {NAMESPACE}");
    let mut steps = cluster.section(
        "docs/pools.md",
        "Move the disks of a running VM",
        &[("   kubectl", &in_namespace), (" --watch", "")],
    )?;
    steps.run_next()?;
    let vm = Vm::create_as(cluster, VM, Changes { size: Some(SIZE), ..Changes::default() }).await?;
    vm.write(&[ROOT]).await?;
    vm.verify(&[ROOT]).await?;

    let (source, begun) = (vm.node().await?, Instant::now());
    cluster.claim(&objects::claim("cloud-fast", "rds-fast", "ReadWriteMany", "Block")).await?;
    steps.run_rest()?;
    let selector = format!("--selector=kubevirt.io/volume-update-migration={VM}");
    let has_ended = async || {
        let phases = cluster.in_namespace(&[
            "get",
            "vmim",
            &selector,
            "--output=jsonpath={.items[*].status.phase}",
        ])?;
        ensure!(phases.contains("Succeeded") || phases.contains("Failed"), "{phases:?}");
        Ok(phases)
    };
    let phases = cluster.eventually_slowly("the migration ends", has_ended).await?;
    ensure!(phases == "Succeeded", "{phases}");
    cluster.none_attached_to(&source).await?;
    expect_in(cluster, "cloud-fast", "fast")?;
    cluster.print(&format!("the disk has moved to the pool fast in {}", elapsed_since(begun)));
    vm.verify(&[ROOT]).await?;

    cluster.in_namespace(&["delete", "datavolume", VM, WAIT])?;
    cluster.in_namespace(&["delete", "pods", "--field-selector=status.phase=Succeeded"])?;
    let is_alone = async || {
        let files = cluster.shell("find volumes -name '*.img' ! -path '*/.rds-csi/trash/*'")?;
        ensure!(files.lines().count() == 1, "{files}");
        Ok(())
    };
    cluster.eventually("the old disk is deleted", is_alone).await?;
    vm.migrate().await?;
    vm.verify(&[ROOT]).await
}
