//! The warning about VMs whose next snapshot would be refused. Kubernetes and RouterOS are simulated.

use std::fs::File;
use std::io::Write;

use anyhow::{Result, ensure};
use lab::dev::{Cluster, Server};
use tests::Lab;
use tests::kubernetes::{SimulatedApiServer, objects};
use tests::requests::{created, eventually, expect_refused, retry};
use tonic::Code;

use crate::pools::several::in_pools;

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_whose_disks_cannot_all_get_a_snapshot_is_named_beforehand() -> Result<()> {
    let kubernetes = SimulatedApiServer::start([objects::node("node-a")]).await?;
    // For three disks of 1 MiB, and the snapshot of one.
    let linux = Server { capacity_bytes: Some(9 << 19), ..Server::named("linux") };
    let builder = Cluster::builder().controllers(1).nodes(1).server(linux).api_server(kubernetes.address());
    Lab::run_on(builder, async |lab| {
        let (csi, mut ids) = (lab.csi("controller-0")?, Vec::new());
        for (vm, pool, claims) in
            [("db", "linux", &["root", "data"][..]), ("web", "linux", &["web"]), ("old", "default", &["old"])]
        {
            for claim in claims {
                let id = created(&csi, in_pools(claim, pool)).await?.volume_id;
                if pool == "linux" {
                    let file = lab.named_server_config(pool).directory.join(format!("linux/{id}.img"));
                    File::options().write(true).open(file)?.write_all(&vec![1; 1 << 20])?;
                }
                retry("publish", || csi.publish(&id, "node-a")).await?;
                kubernetes.put(objects::bound_claim(&id, claim));
                ids.push(id);
            }
            kubernetes.put([objects::vmi(vm, "node-a", "1Gi", claims)]);
        }
        eventually("two VMs are named", async || {
            let mut found = lab.status("controller-0").await?.findings;
            found.retain(|one| one.subject.starts_with("vm "));
            ensure!(found.iter().map(|one| &one.subject).eq(["vm vms/old", "vm vms/db"]), "{found:?}");
            ensure!(found[0].message.contains("RouterOS") && found[1].message.contains("2.0 MiB are needed"));
            Ok(())
        })
        .await?;
        let series = r#"rds_csi_appliance_findings{appliance="linux",kind="vm",severity="warning"} 1"#;
        ensure!(lab.metrics("controller-0").await?.contains(series));
        retry("snapshot", || csi.snapshot("root", &ids[0])).await?;
        expect_refused(csi.snapshot("data", &ids[1]).await, Code::FailedPrecondition, &["are needed"])
    })
    .await
}
