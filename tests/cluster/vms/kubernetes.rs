//! Kubernetes objects decide which nodes may attach a volume, and events on the claims report it. The API
//! server is simulated.

mod imports;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::{Csi, context, create};
use lab::dev::{Cluster, ClusterBuilder};
use proto::operator::v1::{ListMigrationsRequest, Migration};
use serde_json::{Value, json};
use tests::Lab;
use tests::connected::ConnectedVolume;
use tests::kubernetes::objects::{
    NAMESPACE, bound_claim, launcher, migrating_vm, migration, target_of_migration, vmi,
};
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::{MIB, eventually, retry};
use tonic::{Code, Status};

use crate::nodes::sessions::wait_for_metric;

const SOURCE: &str = "node-a";
const TARGET: &str = "node-b";

/// Creates a volume with these StorageClass parameters, and binds it to a claim with its name.
async fn volume(
    csi: &Csi,
    server: &SimulatedApiServer,
    claim: &str,
    class: &[(&str, &str)],
) -> Result<String> {
    let mut request = create(claim, MIB);
    request.parameters = context(class);
    let id = retry("create", || csi.create(request.clone())).await?.volume_id;
    server.put(bound_claim(&id, claim));
    Ok(id)
}

/// Waits until the publish to the target node is refused with this code. Other refusals are possible until
/// this replica has observed all objects. An admission fails the test.
async fn wait_for_refusal(csi: &Csi, id: &str, code: Code) -> Result<Status> {
    let refused = eventually("the publish is refused", async || match csi.publish(id, TARGET).await {
        Err(status) if status.code() == code => Ok(Some(status)),
        Err(status) => Err(status.into()),
        Ok(_) => Ok(None),
    });
    refused.await?.context("the publish was admitted")
}

/// Waits until the publish to the target node is admitted, which requires that this replica has observed all
/// objects.
async fn wait_for_admission(csi: &Csi, id: &str) -> Result<()> {
    eventually("the publish is admitted", async || Ok(csi.publish(id, TARGET).await.map(drop)?)).await
}

/// The reasons of all events on the claim, sorted.
fn reasons(server: &SimulatedApiServer, claim: &str) -> Vec<String> {
    let of_claim = |event: &Value| event["involvedObject"]["name"] == claim;
    let events = server.events().into_iter().filter(of_claim);
    let mut reasons: Vec<_> =
        events.map(|event| event["reason"].as_str().unwrap_or_default().to_owned()).collect();
    reasons.sort();
    reasons
}

async fn running_migration(lab: &Lab, id: &str) -> Result<Migration> {
    let mut operator = lab.operator(&lab.leader_name().await?)?;
    let migrations = operator.list_migrations(ListMigrationsRequest {}).await?.into_inner().migrations;
    let running = migrations.into_iter().find(|found| found.volume_id == id && found.outcome.is_empty());
    running.with_context(|| format!("{id} has no active migration"))
}

async fn attached_nodes(lab: &Lab, id: &str) -> Result<Vec<String>> {
    let ledger = lab.ledger().await?;
    let found =
        ledger.into_iter().find(|volume| volume.id == id).context("the volume is not in the ledger")?;
    Ok(found.attachments.into_iter().map(|attachment| attachment.node_id).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_node_needs_a_migrating_vm() -> Result<()> {
    Lab::run(async |lab| {
        for name in lab.controllers() {
            let log = fs::read_to_string(lab.log_path(&name))?;
            ensure!(
                log.contains("Kubernetes is not watched"),
                "{name} did not log that it has no API server"
            );
        }
        let server = SimulatedApiServer::start([]).await?;
        watch_simulated(lab, &server, "").await?;
        let csi = lab.csi(&lab.follower_name().await?)?;

        let shared = volume(&csi, &server, "shared", &[]).await?;
        server.put([
            launcher("virt-launcher-one", "one", SOURCE, &["shared"]),
            launcher("virt-launcher-two", "two", TARGET, &["shared"]),
        ]);
        let unchecked = volume(&csi, &server, "unchecked", &[("sameVmCheck", "false")]).await?;
        server.put([
            launcher("virt-launcher-three", "three", SOURCE, &["unchecked"]),
            launcher("virt-launcher-four", "four", TARGET, &["unchecked"]),
        ]);
        let long = volume(&csi, &server, "long", &[("migrationTimeoutSeconds", "900")]).await?;
        let long_target = launcher("virt-launcher-long-2", "long-vm", TARGET, &["long"]);
        let large = volume(&csi, &server, "large", &[]).await?;
        let first = volume(&csi, &server, "first", &[]).await?;
        server.put(migrating_vm("large-vm", SOURCE, TARGET, &["large"]));
        server.put([
            vmi("large-vm", SOURCE, "16Gi", &["large"]),
            vmi("long-vm", SOURCE, "1Gi", &["long"]),
            launcher("virt-launcher-long-1", "long-vm", SOURCE, &["long"]),
            long_target.clone(),
        ]);
        for id in [&shared, &unchecked, &long, &large] {
            retry("publish to the source", || csi.publish(id, SOURCE)).await?;
        }

        let refused = wait_for_refusal(&csi, &shared, Code::FailedPrecondition).await?;
        for part in ["virt-launcher-one (VM one)", "virt-launcher-two (VM two)", SOURCE] {
            ensure!(refused.message().contains(part), "{part} is not in {refused}");
        }
        csi.publish(&unchecked, TARGET).await.context("the StorageClass disables the check")?;

        // A restarted VM does not migrate, and a pending migration object does not change that.
        for waiting in [None, Some(migration("long-vm", "Pending"))] {
            server.put(waiting);
            let refused = wait_for_refusal(&csi, &long, Code::FailedPrecondition).await?;
            ensure!(refused.message().contains("does not migrate"), "{refused}");
            // The first start after CDI's import gets the same refusal.
            ensure!(!refused.message().contains("restarted"), "{refused}");
        }
        csi.publish(&large, TARGET).await.context("the VM migrates")?;
        server.put([target_of_migration(long_target, "long-vm")]);
        wait_for_admission(&csi, &long).await?;

        // KubeVirt allows 150 s for each unit of memory. 16 GiB are 18 units; 1 GiB is 2, but the
        // StorageClass allows more.
        for (id, timeout_ms) in [(&large, 2_700_000), (&long, 900_000)] {
            let migration = running_migration(lab, id).await?;
            ensure!(migration.timeout_ms == timeout_ms, "{migration:?}");
        }

        server.set_unavailable(true);
        let refused = wait_for_refusal(&csi, &shared, Code::Unavailable).await?;
        ensure!(refused.message().contains("is broken"), "{refused}");
        ensure!(attached_nodes(lab, &shared).await? == [SOURCE], "the volume was attached during the outage");
        csi.publish(&first, SOURCE).await.context("a first node does not need the API server")?;
        for id in [&large, &long] {
            csi.publish(id, TARGET).await.context("it was admitted before the outage")?;
            ensure!(attached_nodes(lab, id).await? == [SOURCE, TARGET], "the outage changed the attachments");
            running_migration(lab, id).await.context("the outage ended the migration")?;
        }
        server.set_unavailable(false);
        wait_for_refusal(&csi, &shared, Code::FailedPrecondition).await.context("after the outage")?;

        // Many refusals, also by another replica, make one event.
        let other = lab.csi(&lab.leader_name().await?)?;
        wait_for_refusal(&other, &shared, Code::FailedPrecondition).await?;
        eventually("the event is posted", async || {
            let found = reasons(&server, "shared");
            let conflicts = found.iter().filter(|reason| *reason == "AttachmentConflict").count();
            ensure!(conflicts == 1 && server.repeated_events() > 0, "{found:?}");
            Ok(())
        })
        .await
    })
    .await
}

/// A pod of no VM that uses the claim, as CDI's pods do.
fn pod(name: &str, node: &str, claim: &str, phase: &str) -> Value {
    let mut pod = launcher(name, "", node, &[claim]);
    pod["metadata"]["labels"] = json!({});
    pod["metadata"]["ownerReferences"] = json!([]);
    pod["status"]["phase"] = json!(phase);
    pod
}

/// Runs a pod on the node until it has ended and the volume is unstaged. The volume is not unpublished.
async fn run_pod(
    lab: &Lab,
    csi: &Csi,
    server: &SimulatedApiServer,
    id: &str,
    name: &str,
    node: &str,
) -> Result<()> {
    server.put([pod(name, node, "image", "Pending")]);
    let published = eventually("the pod gets the volume", async || Ok(csi.publish(id, node).await?)).await?;
    let volume =
        ConnectedVolume { id: id.to_owned(), node: node.to_owned(), published, context: Default::default() };
    volume.stage(lab).await?;
    ensure!(attached_nodes(lab, id).await? == [node]);
    eventually("unstage", async || Ok(volume.kubelet(lab)?.unstage().await?)).await?;
    server.put([pod(name, node, "image", "Succeeded")]);
    Ok(())
}

async fn a_pod_returns(cluster: ClusterBuilder) -> Result<()> {
    Lab::run_on(cluster, async |lab| {
        let server = SimulatedApiServer::start([]).await?;
        watch_simulated(lab, &server, "").await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = volume(&csi, &server, "image", &[]).await?;
        run_pod(lab, &csi, &server, &id, "first", SOURCE).await?;
        run_pod(lab, &csi, &server, &id, "second", TARGET).await?;

        // Without a pod, as the attacher publishes again for the old VolumeAttachment.
        ensure!(csi.publish(&id, SOURCE).await.is_err() && attached_nodes(lab, &id).await? == [TARGET]);
        run_pod(lab, &csi, &server, &id, "third", SOURCE).await?;

        // The same for the other node, and a volume that is free.
        retry("unpublish", || csi.unpublish(&id, SOURCE)).await?;
        let refused = retry("publish", || csi.publish(&id, TARGET)).await;
        ensure!(format!("{refused:?}").contains("was force-detached from node node-b"), "{refused:?}");
        run_pod(lab, &csi, &server, &id, "fourth", TARGET).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_returns_to_the_node_which_has_lost_the_volume_gets_it() -> Result<()> {
    tokio::try_join!(a_pod_returns(Cluster::builder()), a_pod_returns(crate::pools::linux::cluster()))
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_vm_on_a_third_node_does_not_block_a_migration() -> Result<()> {
    const THIRD: &str = "node-c";
    Lab::run_on(Cluster::builder().nodes(3), async |lab| {
        let other_vm = |node| launcher("virt-launcher-other", "other", node, &["iso"]);
        let server =
            SimulatedApiServer::start([vmi("other", THIRD, "1Gi", &["iso"]), other_vm(THIRD)]).await?;
        server.put(migrating_vm("vm", SOURCE, TARGET, &["iso"]));
        watch_simulated(lab, &server, "").await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = ConnectedVolume::create(lab, &csi, "iso", SOURCE).await?.id;
        server.put(bound_claim(&id, "iso"));
        let refused = retry("publish", || csi.publish(&id, THIRD)).await;
        ensure!(format!("{refused:?}").contains("virt-launcher-other (VM other)"), "{refused:?}");

        wait_for_admission(&csi, &id).await?;
        let published = retry("publish", || csi.publish(&id, TARGET)).await?;
        ensure!(csi.publish(&id, THIRD).await.is_err(), "a third node was admitted");

        // On the target, the other VM would get the device, too. A restart of the controllers makes sure that each has seen it.
        server.put([other_vm(TARGET)]);
        for name in lab.controllers() {
            lab.terminate(&name).await?;
            lab.start_again(&name).await?;
        }
        let target = ConnectedVolume {
            id: id.clone(),
            node: TARGET.to_owned(),
            published,
            context: Default::default(),
        };
        let refused = target.stage(lab).await;
        ensure!(format!("{refused:?}").contains("do not all belong to one VM"), "{refused:?}");
        server.put([other_vm(THIRD)]);
        eventually("the target connects", async || target.stage(lab).await).await
    })
    .await
}

/// Delay between the publish and the appearance of the pod that needs it.
const LATE: Duration = Duration::from_millis(400);

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_waits_for_its_pod_to_appear() -> Result<()> {
    Lab::run(async |lab| {
        let server = SimulatedApiServer::start([]).await?;
        watch_simulated(lab, &server, "").await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = volume(&csi, &server, "late", &[]).await?;
        server.put([launcher("virt-launcher-one", "one", SOURCE, &["late"])]);
        retry("publish to the source", || csi.publish(&id, SOURCE)).await?;

        let appears = async {
            tokio::time::sleep(LATE).await;
            server.put([launcher("virt-launcher-two", "two", TARGET, &["late"])]);
        };
        let (answer, ()) = tokio::join!(csi.publish(&id, TARGET), appears);
        let refused = answer.err().context("admitted although another VM has the volume")?;
        ensure!(refused.message().contains("virt-launcher-two (VM two)"), "{refused}");
        ensure!(attached_nodes(lab, &id).await? == [SOURCE]);

        // The migration object is watched separately, so it can appear later than its target pod.
        let id = volume(&csi, &server, "moves", &[]).await?;
        let [vmi, migration, source, target] = migrating_vm("late-vm", SOURCE, TARGET, &["moves"]);
        server.put([vmi, source, target]);
        retry("publish to the source", || csi.publish(&id, SOURCE)).await?;
        let appears = async {
            tokio::time::sleep(LATE).await;
            server.put([migration]);
        };
        let (answer, ()) = tokio::join!(csi.publish(&id, TARGET), appears);
        answer.context("refused before the migration object appeared").map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_takes_the_outcome_of_a_migration_from_kubevirt() -> Result<()> {
    Lab::run(async |lab| {
        let server = SimulatedApiServer::start([]).await?;
        watch_simulated(lab, &server, "").await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        // The side that leaves suggests the opposite.
        let rows = [
            ("back", TARGET, "Succeeded", "MigrationCompleted", "success"),
            ("cut", SOURCE, "Failed", "MigrationFailed", "failed"),
        ];
        for (name, leaves, ..) in rows {
            let id = volume(&csi, &server, name, &[]).await?;
            server.put(migrating_vm(name, SOURCE, TARGET, &[name]));
            retry("publish to the source", || csi.publish(&id, SOURCE)).await?;
            wait_for_admission(&csi, &id).await?;
            retry("unpublish", || csi.unpublish(&id, leaves)).await?;
        }
        kill_leader(lab).await?;
        for (name, _, phase, event, result) in rows {
            server.put([migration(name, phase)]);
            eventually("the outcome is reported", async || {
                let mut posted = reasons(&server, name);
                posted.retain(|reason| reason.starts_with("Migration"));
                ensure!(posted == [event, "MigrationStarted"], "{posted:?}");
                let text = lab.metrics(&lab.leader_name().await?).await?;
                let line = format!("rds_csi_migration_migrations_total{{result=\"{result}\"}} 1");
                ensure!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_event_is_posted_once_across_changes_of_leader() -> Result<()> {
    Lab::run_on(Cluster::builder().nodes(3), async |lab| {
        let server = SimulatedApiServer::start([]).await?;
        watch_simulated(lab, &server, "").await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = volume(&csi, &server, "posted", &[]).await?;
        server.put(migrating_vm("posted-vm", SOURCE, TARGET, &["posted"]));

        retry("publish to the source", || csi.publish(&id, SOURCE)).await?;
        kill_leader(lab).await?;
        eventually("VolumeAttached", async || {
            ensure!(reasons(&server, "posted") == ["VolumeAttached"], "{:?}", reasons(&server, "posted"));
            Ok(())
        })
        .await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        retry("publish to the target", || csi.publish(&id, TARGET)).await?;
        eventually("the event is counted", async || {
            let text = lab.metrics(&lab.leader_name().await?).await?;
            let line = "rds_csi_events_posted_total{reason=\"MigrationStarted\"} 1";
            ensure!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
            Ok(())
        })
        .await?;
        kill_leader(lab).await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        let third = eventually("the third node is refused", async || {
            csi.publish(&id, "node-c").await.err().context("the third node was admitted")
        });
        let third = third.await?;
        ensure!(third.code() == Code::FailedPrecondition, "{third}");
        server.put([migration("posted-vm", "Succeeded")]);
        retry("unpublish from the source", || csi.unpublish(&id, SOURCE)).await?;
        kill_leader(lab).await?;

        let mut expected = [
            "AttachmentConflict",
            "MigrationCompleted",
            "MigrationStarted",
            "VolumeAttached",
            "VolumeAttached",
            "VolumeDetached",
        ];
        expected.sort_unstable();
        eventually("all events are posted", async || {
            ensure!(reasons(&server, "posted") == expected, "{:?}", reasons(&server, "posted"));
            Ok(())
        })
        .await?;
        let before = server.repeated_events();
        kill_leader(lab).await?;
        eventually("the next leader repeats the events", async || {
            ensure!(server.repeated_events() >= before + 5, "fewer than 5 repeated events");
            Ok(())
        })
        .await?;
        ensure!(reasons(&server, "posted") == expected, "duplicate events: {:?}", reasons(&server, "posted"));
        for event in server.events() {
            ensure!(event["metadata"]["namespace"] == NAMESPACE, "{event}");
            ensure!(event["involvedObject"]["uid"] == "uid-of-posted", "{event}");
        }
        Ok(())
    })
    .await
}

async fn kill_leader(lab: &mut Lab) -> Result<()> {
    let leader = lab.leader_name().await?;
    lab.kill(&leader)?;
    eventually("another replica leads", async || {
        ensure!(lab.leader_name().await? != leader, "{leader} is still the leader");
        Ok(())
    })
    .await?;
    lab.start_again(&leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_volumes_of_one_vm_are_attached_one_after_another() -> Result<()> {
    const DISKS: [&str; 4] = ["disk-0", "disk-1", "disk-2", "disk-3"];
    Lab::run(async |lab| {
        let server = SimulatedApiServer::start([vmi("many", SOURCE, "1Gi", &DISKS)]).await?;
        watch_simulated(lab, &server, "one_publish_per_vm = true").await?;
        let name = lab.follower_name().await?;
        let csi = lab.csi(&name)?;
        let mut ids = Vec::new();
        for disk in DISKS {
            ids.push(volume(&csi, &server, disk, &[]).await?);
        }
        // After a refusal, this replica has observed the VM of the last volume, and so that of the others.
        let last = ids.last().context("no volumes")?;
        retry("publish", || csi.publish(last, SOURCE)).await?;
        wait_for_refusal(&csi, last, Code::FailedPrecondition).await?;
        retry("unpublish", || csi.unpublish(last, SOURCE)).await?;

        let calls = ids.iter().map(|id| {
            let (csi, id) = (csi.clone(), id.clone());
            tokio::spawn(async move { csi.publish(&id, SOURCE).await })
        });
        for call in calls.collect::<Vec<_>>() {
            // There are no retries: a publish that must wait does so within the call.
            call.await?.context("a concurrent publish failed")?;
        }
        let log = fs::read_to_string(lab.log_path(&name))?;
        let waited = log.lines().filter(|line| line.contains("waits for another volume of its VM")).count();
        ensure!(waited >= DISKS.len() - 1, "only {waited} publishes waited");
        wait_for_metric(lab, &lab.leader_name().await?, "rds_csi_sessions_active 2").await
    })
    .await
}
