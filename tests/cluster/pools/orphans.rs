//! Orphaned volumes on the appliance: they are listed, and removed after a grace period if they belong to
//! this installation.
//!
//! The appliance is the simulator. Another installation, with its own fence, creates volumes on it, too.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use backend::{ApplianceConfig, DiskSpec, Fencing, RouterOs, Volumes};
use csi_client::create;
use serde_json::Value;
use state_machine::{AppliancePath, ByteSize, Nqn, VolumeId, VolumeName};
use tests::kubernetes::objects::bound_claim;
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, tools};
use tokio::process::Command;
use tonic::Code;

/// The default directory for volumes.
const SHARED: &str = "/storage-pool/rds-csi";
/// A directory that only this installation uses.
const EXCLUSIVE: &str = "/storage-pool/only-ours";
/// Larger than the simulated pool.
const TOO_LARGE: i64 = 9 << 40;
/// Number of volumes in the ledger.
const LIVE: usize = 4;
const SETTINGS: &str = "
[orphans]
enabled = true
dry_run = true
interval_seconds = 1
grace_seconds = 1
exclusive_volume_paths = [\"/storage-pool/only-ours\"]
";

const THEIRS: &str = "pvc-00000000-0000-4000-8000-000000000001";
const LOST: &str = "pvc-00000000-0000-4000-8000-000000000002";
const BOUND: &str = "pvc-00000000-0000-4000-8000-000000000003";
const CONNECTED: &str = "pvc-00000000-0000-4000-8000-000000000004";
const NODE: &str = "node-a";

/// Another installation on the same appliance.
async fn another_installation(lab: &Lab) -> Result<RouterOs> {
    let settings: toml::Table = fs::read_to_string(lab.config_path("controller-1"))?.parse()?;
    let section = settings.get("appliance").context("no [appliance] table")?.clone();
    let config = ApplianceConfig { fence_name: "another-installation".to_owned(), ..section.try_into()? };
    let backend = RouterOs::new(config)?;
    backend.begin_term(1).await?;
    Ok(backend)
}

async fn create_disk(backend: &RouterOs, id: &str, directory: &str) -> Result<()> {
    let volume = VolumeId::parse(id)?;
    let spec = DiskSpec {
        requester: Default::default(),
        nqn: Nqn::of_volume(&Nqn::parse("nqn.2000-02.com.mikrotik")?, &volume)?,
        has_legacy_name: false,
        is_preallocated: false,
        is_read_only: false,
        volume,
        directory: AppliancePath::parse(directory)?,
        size: ByteSize::exactly(1 << 20).context("invalid size")?,
        nvme_port: 4420,
    };
    Ok(backend.create(&spec).await?)
}

/// Verdict and reason of each volume in `ctl orphans`.
async fn shown(lab: &Lab) -> Result<BTreeMap<String, (String, String)>> {
    let mut command = Command::new(tools::rds_csi()?);
    command.arg("ctl").arg("--config").arg(lab.operator_access()).args(["orphans", "-o", "json"]);
    let output = command.kill_on_drop(true).output().await.context("cannot start ctl")?;
    ensure!(output.status.success(), "{output:?}");
    let reply: Value = serde_json::from_slice(&output.stdout).context("invalid JSON")?;
    let text = |orphan: &Value, key: &str| orphan[key].as_str().unwrap_or_default().to_owned();
    let orphans = reply["orphans"].as_array().context("no orphans in the JSON")?.iter();
    let row = |orphan| (text(orphan, "volume_id"), (text(orphan, "verdict"), text(orphan, "reason")));
    Ok(orphans.map(row).collect())
}

/// Removes the ledger's own volumes from the list. They are listed because this cluster has no
/// PersistentVolumes for them.
fn without_unbound(
    mut shown: BTreeMap<String, (String, String)>,
) -> Result<BTreeMap<String, (String, String)>> {
    let before = shown.len();
    shown.retain(|_, (verdict, why)| {
        !(verdict == "kept" && why.contains("the ledger has this volume, and no PersistentVolume names it"))
    });
    ensure!(before - shown.len() == LIVE, "{} of the ledger's volumes are listed", before - shown.len());
    Ok(shown)
}

/// Restarts all controllers with `dry_run = false`.
async fn disable_dry_run(lab: &mut Lab) -> Result<()> {
    for name in lab.controllers() {
        lab.terminate(&name).await?;
        let path = lab.config_path(&name);
        let settings = fs::read_to_string(&path)?;
        fs::write(&path, settings.replace("dry_run = true", "dry_run = false"))?;
    }
    for name in lab.controllers() {
        lab.start(&name)?;
    }
    for name in lab.controllers() {
        lab.wait_until_ready(&name).await?;
    }
    Ok(())
}

async fn slots(backend: &RouterOs) -> Result<Vec<String>> {
    Ok(backend.list().await?.into_iter().map(|disk| disk.volume.to_string()).collect())
}

/// Number of orphans that the controllers have removed, according to their metrics.
async fn cleaned(lab: &Lab) -> Result<u64> {
    let mut sum = 0;
    for name in lab.controllers() {
        let text = lab.metrics(&name).await?;
        let value = text.lines().find_map(|line| line.strip_prefix("rds_csi_orphans_cleaned_total "));
        sum += value.context("no metric rds_csi_orphans_cleaned_total")?.parse::<u64>()?;
    }
    Ok(sum)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_own_orphans_are_removed_and_not_in_a_dry_run() -> Result<()> {
    Lab::run(async |lab| {
        let server = SimulatedApiServer::start(bound_claim(BOUND, "bound")).await?;
        watch_simulated(lab, &server, SETTINGS).await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        for number in 0..LIVE {
            retry("create", || csi.create(create(&format!("live-{number}"), MIB))).await?;
        }
        let full = csi.create(create("given-up", TOO_LARGE)).await;
        ensure!(full.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted), "{full:?}");
        let given_up = VolumeId::for_name(&VolumeName::parse("given-up")?).to_string();

        let other = another_installation(lab).await?;
        for (id, directory) in [
            (given_up.as_str(), SHARED),
            (THEIRS, SHARED),
            (LOST, EXCLUSIVE),
            (BOUND, EXCLUSIVE),
            (CONNECTED, EXCLUSIVE),
        ] {
            create_disk(&other, id, directory).await?;
        }
        let connection = format!(
            "nqn = \"nqn.2000-02.com.mikrotik:{CONNECTED}\"\naddress = \"127.0.0.1:4420\"\nsize_bytes = {MIB}\n"
        );
        fs::write(lab.state_directory(NODE).join("connected").join(CONNECTED), connection)?;
        let before = slots(&other).await?;
        eventually("the orphans are listed", async || {
            let shown = without_unbound(shown(lab).await?)?;
            ensure!(shown.keys().all(|id| id != BOUND) && shown.len() == 4, "{shown:?}");
            for (id, verdict, reason) in [
                (given_up.as_str(), "removable", "this ledger created it"),
                (LOST, "removable", "declared exclusive"),
                (THEIRS, "kept", "another installation"),
                (CONNECTED, "kept", "connected on node-a"),
            ] {
                let (found, why) = shown.get(id).with_context(|| format!("{id} is not listed"))?;
                ensure!(found == verdict && why.contains(reason), "{id}: {found}, {why}");
            }
            Ok(())
        })
        .await?;
        eventually("the dry run is logged", async || {
            let log = fs::read_to_string(lab.log_path(&lab.leader_name().await?))?;
            ensure!(log.contains("would be removed (dry run)"), "no such line in the leader's log");
            Ok(())
        })
        .await?;
        ensure!(slots(&other).await? == before && cleaned(lab).await? == 0, "the dry run removed a volume");

        disable_dry_run(lab).await?;
        let expected: Vec<_> =
            before.iter().filter(|id| **id != given_up && id.as_str() != LOST).cloned().collect();
        eventually("the orphans are removed", async || {
            let left = slots(&other).await?;
            ensure!(left == expected, "{left:?}");
            ensure!(cleaned(lab).await? == 2, "the metrics count {}", cleaned(lab).await?);
            Ok(())
        })
        .await?;
        let files = other.files_without_disk(&AppliancePath::parse(EXCLUSIVE)?).await?;
        ensure!(files.is_empty(), "files remain: {files:?}");
        let shown = eventually("the list is complete", async || without_unbound(shown(lab).await?)).await?;
        ensure!(shown.len() == 2 && shown.contains_key(THEIRS) && shown.contains_key(CONNECTED), "{shown:?}");
        Ok(())
    })
    .await
}
