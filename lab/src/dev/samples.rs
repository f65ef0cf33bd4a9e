//! What `dev` puts into its cluster to look at: claims and VMs in a simulated Kubernetes, a snapshot, two migrations, and
//! invented I/O.

use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use csi_client::CreateOptions;
use serde_json::Value;
use testkit::{SimulatedApiServer, objects};
use uuid::Uuid;

use super::cluster::{Cluster, ClusterBuilder};
use super::files;
use super::killed_leader::KilledLeader;
use super::layout::Appliance;
use super::scenario::actors::{Actors, Answer, Disk, LEADER_LIMIT_MS, SOURCE, TARGET};
use super::scenario::overdue::{event_timeout, poll_until};

/// The longest that a class allows, so that the running migration does not become overdue while somebody looks.
const MIGRATION_TIMEOUT_SECONDS: u32 = state_machine::MAX_MIGRATION_TIMEOUT_SECONDS;
/// Small enough for a laptop's disk, so that the pool is not overcommitted.
const POOL_BYTES: u64 = 8 << 30;

struct Sample {
    claim: &'static str,
    size_gib: i64,
    written_mib: usize,
    /// Its VM starts on [`SOURCE`].
    vm: Option<&'static str>,
    /// Reads and writes a second, on average.
    load: [u64; 2],
}

const SAMPLES: [Sample; 4] = [
    Sample { claim: "web-root", size_gib: 1, written_mib: 12, vm: Some("web"), load: [140, 25] },
    Sample { claim: "db-root", size_gib: 1, written_mib: 9, vm: Some("db"), load: [12, 8] },
    Sample { claim: "db-data", size_gib: 2, written_mib: 24, vm: Some("db"), load: [900, 300] },
    Sample { claim: "debian-image", size_gib: 1, written_mib: 6, vm: None, load: [0, 0] },
];
/// Has migrated to [`TARGET`] while the leader was killed, and has snapshots.
const MIGRATED: &str = "db";
/// Is migrating to [`TARGET`].
const MIGRATING: &str = "web";

/// Keeps the simulated Kubernetes and the I/O going.
pub(super) struct Samples {
    kubernetes: SimulatedApiServer,
    started: Instant,
    /// The node, the volume and its load.
    loads: Vec<(&'static str, String, [u64; 2])>,
    /// What the completed migration has shown.
    pub(super) story: Option<String>,
}

impl Samples {
    /// Starts the cluster, and fills it.
    pub(super) async fn start(builder: ClusterBuilder) -> Result<(Cluster, Self)> {
        // A node without an object counts as deleted. Those that the cluster does not have do no harm.
        let nodes = ('a'..='z').map(|letter| objects::node(&format!("node-{letter}")));
        let kubernetes = SimulatedApiServer::start(nodes).await?;
        let cluster = builder.pool_bytes(POOL_BYTES).api_server(kubernetes.address()).start().await?;
        let leader = cluster.leader(Duration::from_millis(LEADER_LIMIT_MS)).await?.name;
        let mut actors = Actors::of(cluster, &leader).await?;
        let mut samples = Self { kubernetes, started: Instant::now(), loads: Vec::new(), story: None };
        samples
            .fill(&mut actors, &leader)
            .await
            .context("cannot create the samples; --empty starts without them")?;
        Ok((actors.cluster, samples))
    }

    async fn fill(&mut self, actors: &mut Actors, through: &str) -> Result<()> {
        let mut disks = Vec::new();
        for sample in &SAMPLES {
            let disk = create(actors, through, sample).await?;
            self.kubernetes.put(objects::bound_claim(&disk.volume.id, sample.claim));
            disks.push((sample, disk));
        }
        for vm in [MIGRATED, MIGRATING] {
            let own = Vec::from_iter(disks.iter().filter(|(sample, _)| sample.vm == Some(vm)));
            let claims = Vec::from_iter(own.iter().map(|(sample, _)| sample.claim));
            let [vmi, migration, source_pod, target_pod] = objects::migrating_vm(vm, SOURCE, TARGET, &claims);
            for (node, new) in [(SOURCE, [vmi, source_pod.clone()]), (TARGET, [migration, target_pod])] {
                self.kubernetes.put(new);
                for (_, disk) in &own {
                    connect(actors, through, disk, node).await?;
                }
            }
            let runs_on = if vm == MIGRATED { TARGET } else { SOURCE };
            self.loads
                .extend(own.iter().map(|(sample, disk)| (runs_on, disk.volume.id.clone(), sample.load)));
            if vm == MIGRATED {
                let disks = Vec::from_iter(own.iter().map(|(_, disk)| disk));
                let killed = KilledLeader::kill(actors, &disks).await?;
                let through = killed.as_ref().map_or(through, |killed| &killed.successor);
                self.end_migration(vm, &claims, source_pod);
                for disk in &disks {
                    disconnect(actors, through, disk, SOURCE).await?;
                    take_snapshot(actors, through, disk).await?;
                }
                if let Some(killed) = killed {
                    self.story = Some(killed.restart(actors, vm, &disks).await?);
                }
            }
        }
        self.update_io(&actors.cluster)
    }

    fn end_migration(&self, vm: &str, claims: &[&str], source_pod: Value) {
        self.kubernetes.put([objects::vmi(vm, TARGET, "1Gi", claims), objects::migration(vm, "Succeeded")]);
        self.kubernetes.delete(source_pod);
    }

    /// Operations of 16 KiB; a read takes 0.25 ms, a write 0.5 ms.
    pub(super) fn update_io(&self, cluster: &Cluster) -> Result<()> {
        let seconds = self.started.elapsed().as_secs_f64();
        for (node, volume, load) in &self.loads {
            let [reads, writes] = load.map(|per_second| operations_after(seconds, per_second));
            let stat =
                format!("{reads} 0 {} {} {writes} 0 {} {}", reads * 32, reads / 4, writes * 32, writes / 2);
            cluster.set_stat(node, volume, &stat)?;
        }
        Ok(())
    }
}

/// The rate swings around `per_second` in two waves, by at most 70 %, so the count never falls.
fn operations_after(seconds: f64, per_second: u64) -> u64 {
    let rate = per_second as f64;
    // With the rate as the phase, no two charts look alike.
    let wave = |length: f64| length * ((seconds / length + rate).sin() - rate.sin());
    (rate * (seconds + 0.45 * wave(23.0) + 0.25 * wave(5.0))) as u64
}

async fn create(actors: &Actors, through: &str, sample: &Sample) -> Result<Disk> {
    let name = format!("pvc-{}", Uuid::new_v4());
    let request = csi_client::create(&name, sample.size_gib << 30)
        .with_parameters(&[("migrationTimeoutSeconds", &MIGRATION_TIMEOUT_SECONDS.to_string())]);
    let provisioner = actors.sidecars(through)?;
    let create = async || Answer(provisioner.create(request.clone()).await).ok("CreateVolume");
    let volume = poll_until(event_timeout(), sample.claim, create).await?;
    if actors.cluster.layout().appliance == Appliance::Linux {
        let path = files::volume_file(actors.cluster.layout(), &volume.volume_id);
        let written = File::options()
            .write(true)
            .open(&path)
            .and_then(|mut file| file.write_all(&vec![1; sample.written_mib << 20]));
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(Disk::new(volume, 0))
}

/// Retries as the attacher does: the controllers may not have seen the VM's pods yet.
async fn connect(actors: &Actors, through: &str, disk: &Disk, node: &str) -> Result<()> {
    let publish = async || actors.publish(through, disk, node).await?.ok("ControllerPublishVolume");
    let context = poll_until(event_timeout(), "the attachment", publish).await?;
    actors.bring_to_pod(disk, node, &context).await?;
    actors.cluster.open_device(node, &disk.volume.id)
}

async fn disconnect(actors: &Actors, through: &str, disk: &Disk, node: &str) -> Result<()> {
    actors.cluster.close_device(node, &disk.volume.id)?;
    actors.take_from_pod(disk, node).await?;
    let unpublish = async || actors.unpublish(through, disk, node).await?.ok("ControllerUnpublishVolume");
    poll_until(event_timeout(), "the detachment", unpublish).await
}

async fn take_snapshot(actors: &Actors, through: &str, disk: &Disk) -> Result<()> {
    if actors.appliance.copies.is_none() {
        return Ok(());
    }
    let name = format!("snapshot-{}", Uuid::new_v4());
    let snapshotter = actors.sidecars(through)?;
    let take = async || Answer(snapshotter.snapshot(&name, &disk.volume.id).await).ok("CreateSnapshot");
    poll_until(event_timeout(), "the snapshot", take).await.map(drop)
}
