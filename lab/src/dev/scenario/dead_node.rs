//! A node dies, and the leader with it. Kubernetes, KubeVirt and the server's connections are simulated.

use std::time::Duration;

use anyhow::{Result, ensure};
use observer::RECOVERY_TAINT;
use testkit::{Kubelets, objects};
use tokio::time::{Instant, sleep};

use super::actors::{Actors, Disk, LEADER_LIMIT_MS, SOURCE, TARGET};
use super::cut::has_export;
use super::migration::{self, first_controller};
use super::overdue::poll_until;
use super::timeline::{Aborted, Step, Timeline};

const VM: &str = "web";
const CLAIM: &str = "web-root";
const POD: &str = "virt-launcher-web-node-a";
/// The keep-alive timeout, after which a real server closes the connections of an idle node.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
const LIMIT: Duration = Duration::from_secs(90);

pub(super) async fn run(
    timeline: &mut Timeline,
    actors: &mut Actors,
    kubelets: &mut Kubelets,
) -> Result<(), Aborted> {
    let mut disk = migration::create(timeline, actors, &[]).await?;
    kubelets.api.put(objects::bound_claim(&disk.volume.id, CLAIM));
    kubelets.api.put(objects::running_vm(VM, SOURCE, &[CLAIM]));
    migration::attach_source(timeline, actors, &mut disk).await?;
    timeline
        .step("the VM runs, and the leader learns node-a's storage address", async |_| {
            actors.cluster.open_device(SOURCE, &disk.volume.id)?;
            actors.cluster.set_peer(SOURCE, true)?;
            poll_until(LIMIT, "the address", async || actors.cluster.expect_storage_address(SOURCE).await)
                .await
        })
        .await?;
    let what =
        "node-a freezes and the leader is killed: the next one cuts node-a off, and then deletes the pod";
    timeline.step(what, async |step| die(step, actors, kubelets, &disk).await).await?;
    let through = timeline
        .step("KubeVirt starts the VM on node-b", async |step| {
            let through = first_controller(actors)?;
            kubelets.api.put(objects::running_vm(VM, TARGET, &[CLAIM]));
            migration::attach(step, actors, &mut disk, &through, TARGET).await?;
            step.equal(
                "ControllerUnpublishVolume from node-a",
                "OK",
                actors.unpublish(&through, &disk, SOURCE).await?.message(),
            );
            Ok(through)
        })
        .await?;
    migration::clean_up(timeline, actors, &disk, &through).await?;
    timeline
        .step(
            "node-a returns, drops its connection to the deleted volume, and loses its taint",
            async |step| {
                step.equal(
                    "node-a is connected before",
                    true,
                    actors.cluster.is_connected(SOURCE, &disk.volume.id),
                );
                actors.cluster.resume(SOURCE)?;
                kubelets.set_running(SOURCE, true);
                until("the end of the taint", || kubelets.taints(SOURCE).is_empty()).await?;
                step.equal(
                    "node-a is connected afterwards",
                    false,
                    actors.cluster.is_connected(SOURCE, &disk.volume.id),
                );
                Ok(())
            },
        )
        .await
}

async fn die(step: &mut Step, actors: &mut Actors, kubelets: &mut Kubelets, disk: &Disk) -> Result<()> {
    let leader = actors.cluster.leader(Duration::from_millis(LEADER_LIMIT_MS)).await?.name;
    let died_at = Instant::now();
    actors.cluster.suspend(SOURCE)?;
    actors.cluster.kill(&leader)?;
    kubelets.set_running(SOURCE, false);
    sleep(KEEP_ALIVE).await;
    step.equal("the pod exists while the server has node-a's connection", true, kubelets.has_pod(POD));
    actors.cluster.set_peer(SOURCE, false)?;
    until("the deletion of the pod", || !kubelets.has_pod(POD)).await?;
    step.measure("from the death to the deletion of the pod", died_at.elapsed());
    step.equal("node-a has an export then", false, has_export(actors, disk, SOURCE).await?);
    step.equal("node-a's taints", RECOVERY_TAINT, kubelets.taints(SOURCE).join(", "));
    until("the pod's event", || !kubelets.messages(POD, "PodRecovered").is_empty()).await?;
    step.note(format!("the pod's event: {}", kubelets.messages(POD, "PodRecovered")));
    actors.cluster.start(&leader)?;
    actors.cluster.wait_until_ready(&leader).await
}

async fn until(what: &str, has_happened: impl Fn() -> bool) -> Result<()> {
    poll_until(LIMIT, what, async || {
        ensure!(has_happened(), "it has not happened");
        Ok(())
    })
    .await
}
