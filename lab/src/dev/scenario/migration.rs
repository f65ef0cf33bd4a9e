//! The steps of a live migration: the volume is attached to the source, then to both nodes, then only to the
//! target.

use anyhow::Context as _;
use backend::Presence;
use csi_client::CreateOptions;
use state_machine::{AppliancePath, VolumeId};
use uuid::Uuid;

use super::actors::{Actors, Disk, SOURCE, TARGET, THIRD, call, describe_attachments, describe_migrations};
use super::timeline::{Aborted, Step, Timeline};

const SIZE_BYTES: i64 = 10 << 30;

/// Creates an RWX block volume with these StorageClass parameters.
pub(crate) async fn create(
    timeline: &mut Timeline,
    actors: &Actors,
    class: &[(&str, &str)],
) -> Result<Disk, Aborted> {
    timeline
        .step("create an RWX block volume of 10 GiB", async |step| {
            let disks_before = actors.disks_on_appliance().await?;
            let name = format!("pvc-{}", Uuid::new_v4());
            let through = first_controller(actors)?;
            let request = csi_client::create(&name, SIZE_BYTES).with_parameters(class);
            let provisioner = actors.sidecars(&through)?;
            let answer = call(|| provisioner.create(request.clone())).await;
            step.equal(format!("CreateVolume through {through}"), "OK", answer.message());
            let volume = answer.ok("CreateVolume")?;
            step.equal("its id", &name, &volume.volume_id);
            step.equal("its size in bytes", SIZE_BYTES, volume.capacity_bytes);
            step.equal("disks on the appliance", disks_before + 1, actors.disks_on_appliance().await?);
            Ok(Disk::new(volume, disks_before))
        })
        .await
}

/// Attaches the volume to the source, as when a VM starts.
pub(crate) async fn attach_source(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &mut Disk,
) -> Result<(), Aborted> {
    timeline
        .step("publish, stage and publish on node-a", async |step| {
            let through = first_controller(actors)?;
            attach(step, actors, disk, &through, SOURCE).await?;
            step.equal("migrations", "none", describe_migrations(&actors.migrations(&through, disk).await?));
            Ok(())
        })
        .await
}

/// Attaches the volume to the target, as for the target pod of a migration.
pub(crate) async fn attach_target(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &mut Disk,
) -> Result<(), Aborted> {
    timeline
        .step("publish, stage and publish on node-b: the migration starts", async |step| {
            let through = first_controller(actors)?;
            attach(step, actors, disk, &through, TARGET).await?;
            let migrations = actors.migrations(&through, disk).await?;
            let id = migrations.first().context("there is no migration")?.id;
            disk.migration = Some(id);
            let expected = format!("{id} from {SOURCE} to {TARGET}: Active");
            step.equal("migrations", expected, describe_migrations(&migrations));
            Ok(())
        })
        .await
}

pub(super) async fn attach(
    step: &mut Step,
    actors: &Actors,
    disk: &mut Disk,
    through: &str,
    node: &'static str,
) -> anyhow::Result<()> {
    let answer = actors.publish(through, disk, node).await?;
    step.equal(format!("ControllerPublishVolume to {node} through {through}"), "OK", answer.message());
    let context = answer.ok("ControllerPublishVolume")?;
    let target = actors.bring_to_pod(disk, node, &context).await?;
    step.equal(format!("the pod on {node} sees the disk"), true, target.symlink_metadata().is_ok());
    disk.published.push((node, context));
    Ok(())
}

/// Every controller refuses to attach a third node.
pub(crate) async fn third_node_is_refused(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    controllers: &[String],
) -> Result<(), Aborted> {
    timeline
        .step("publish on node-c: refused, two nodes are the limit", async |step| {
            for through in controllers {
                let answer = actors.publish(through, disk, THIRD).await?;
                let message = answer.message();
                let is_refused = answer.code() == "FAILED_PRECONDITION"
                    && message.contains(SOURCE)
                    && message.contains(TARGET);
                let expected = format!("FAILED_PRECONDITION, naming {SOURCE} and {TARGET}");
                step.check(format!("through {through}"), is_refused, expected, message);
            }
            Ok(())
        })
        .await
}

/// Detaches the volume from the source, which completes the migration.
pub(crate) async fn detach_source(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    through: &str,
) -> Result<(), Aborted> {
    timeline
        .step("unpublish, unstage and unpublish on node-a: the migration is completed", async |step| {
            detach(step, actors, disk, through, SOURCE).await?;
            let id = disk.migration.context("there is no migration")?;
            let expected = format!("{id} from {SOURCE} to {TARGET}: success");
            step.equal("migrations", expected, describe_migrations(&actors.migrations(through, disk).await?));
            let volume = actors.volume(through, disk).await?.ok("GetVolume")?;
            let left: Vec<&str> = volume.attachments.iter().map(|one| one.node_id.as_str()).collect();
            step.equal("attached nodes", TARGET, left.join(", "));
            Ok(())
        })
        .await
}

pub(crate) async fn detach(
    step: &mut Step,
    actors: &Actors,
    disk: &Disk,
    through: &str,
    node: &str,
) -> anyhow::Result<()> {
    let target = actors.take_from_pod(disk, node).await?;
    step.equal(format!("a pod on {node} sees the disk"), false, target.symlink_metadata().is_ok());
    let answer = actors.unpublish(through, disk, node).await?;
    step.equal(format!("ControllerUnpublishVolume from {node} through {through}"), "OK", answer.message());
    answer.ok("ControllerUnpublishVolume")
}

/// Detaches and deletes the volume, and checks that nothing is left of it.
pub(crate) async fn clean_up(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    through: &str,
) -> Result<(), Aborted> {
    timeline
        .step("unpublish, unstage and unpublish on node-b, delete", async |step| {
            detach(step, actors, disk, through, TARGET).await?;
            let volume = actors.volume(through, disk).await?.ok("GetVolume")?;
            step.equal("attachments", "none", describe_attachments(&volume));
            let path = volume.parameters.get("volumePath").context("the volume has no volumePath")?;
            let provisioner = actors.sidecars(through)?;
            let answer = call(|| provisioner.delete(&disk.volume.id)).await;
            step.equal(format!("DeleteVolume through {through}"), "OK", answer.message());
            answer.ok("DeleteVolume")?;
            let answer = actors.volume(through, disk).await?;
            step.equal("the volume in the ledger", "NOT_FOUND", answer.code());
            step.equal("disks on the appliance", disk.disks_before, actors.disks_on_appliance().await?);
            let (id, path) = (VolumeId::parse(&disk.volume.id)?, AppliancePath::parse(path)?);
            let presence = actors.appliance.volumes.presence(&id, &path).await?;
            let is_gone = matches!(presence, Presence::Absent);
            step.check(
                "disk and file on the appliance",
                is_gone,
                "Absent".to_owned(),
                format!("{presence:?}"),
            );
            Ok(())
        })
        .await
}

/// Sends SIGTERM to every process and checks that each exits cleanly.
pub(crate) async fn stop_cluster(timeline: &mut Timeline, actors: Actors) -> Result<(), Aborted> {
    timeline
        .step("stop all processes with SIGTERM", async |step| {
            for (name, outcome) in actors.cluster.stop().await {
                let actual = match outcome {
                    Ok(status) => status.to_string(),
                    Err(error) => format!("{error:#}"),
                };
                step.equal(name, "exit status: 0", actual);
            }
            Ok(())
        })
        .await
}

pub(crate) fn first_controller(actors: &Actors) -> anyhow::Result<String> {
    actors.cluster.controllers().into_iter().next().context("there is no controller")
}
