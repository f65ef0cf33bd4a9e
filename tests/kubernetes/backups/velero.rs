//! Velero's images, and the results of its backups and restores.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{BACKUPS, store};
use crate::cluster::images;
use crate::cluster::program::built;
use crate::cluster::{Cluster, elapsed_since};

const PLUGIN: &str = "velero-plugin-for-aws";
/// Of the snapshot controller, as `docs/backups.md` has them for groups.
const FLAGS: [&str; 3] =
    ["--feature-gates=CSIVolumeGroupSnapshot=true", "--kube-api-qps=50", "--kube-api-burst=100"];

/// Gives the nodes the images that `docs/backups.md` installs, made of the programs that `tests/kubernetes/prepare` has built.
pub(crate) fn import_images(cluster: &Cluster) -> Result<()> {
    let version = cluster.shell("velero version --client-only | sed -n 's/.*Version: //p'")?;
    let page = fs::read_to_string(crate::cluster::program::tree().join(BACKUPS))?;
    let plugin =
        page.split_whitespace().find(|word| word.contains(PLUGIN)).context("no plugin is installed")?;
    let mut archives = Vec::new();
    for (program, reference, config) in [
        ("velero", format!("velero/velero:{}", version.trim()), json!({"Env": ["PATH=/bin", "HOME=/tmp"]})),
        (PLUGIN, plugin.to_owned(), json!({"Entrypoint": ["/bin/cp", format!("/{PLUGIN}"), "/target"]})),
    ] {
        let directory = cluster.directory.join(format!("image-of-{program}"));
        images::install_busybox(&directory)?;
        fs::copy(built(program)?, directory.join("root").join(program))?;
        archives.push(images::archive_all(&directory, None, &[(reference, config)])?);
    }
    cluster.import(&archives)
}

/// `tests/kubernetes/prepare` says why Velero needs this one for groups. The CRDs and the driver's sidecar stay.
pub(crate) fn replace_snapshot_controller(cluster: &mut Cluster) -> Result<()> {
    cluster.services.retain(|program| program.name != "snapshot-controller");
    cluster.start_snapshot_controller("older-snapshot-controller", &FLAGS)
}

pub(crate) async fn install(cluster: &Cluster) -> Result<()> {
    cluster.section(BACKUPS, "Install Velero", &[("https://s3.example.com", &store::url())])?.run_rest()?;
    wait_for_phase(cluster, "backupstoragelocation/default", &["Available"]).await
}

fn get(cluster: &Cluster, what: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(
        &cluster.kubectl(&[&["--namespace=velero", "get", "--output=json"], what].concat())?,
    )?)
}

pub(crate) async fn wait_for_phase(cluster: &Cluster, object: &str, phases: &[&str]) -> Result<()> {
    let has_phase = async || {
        let status = get(cluster, &[object])?["status"].take();
        ensure!(phases.iter().any(|phase| status["phase"] == *phase), "{status}");
        Ok(())
    };
    cluster.eventually_slowly(&format!("{object} is {phases:?}"), has_phase).await
}

/// The phases of a backup's uploads.
pub(crate) fn uploads(cluster: &Cluster, backup: &str) -> Result<Vec<String>> {
    let found = get(cluster, &["datauploads", &format!("--selector=velero.io/backup-name={backup}")])?;
    let phase = |upload: &Value| upload["status"]["phase"].as_str().unwrap_or_default().to_owned();
    Ok(found["items"].as_array().into_iter().flatten().map(phase).collect())
}

pub(crate) async fn expect_backed_up(
    cluster: &Cluster,
    backup: &str,
    volumes: usize,
    begun: Instant,
) -> Result<()> {
    let (status, uploads) = (get(cluster, &["backup", backup])?["status"].take(), uploads(cluster, backup)?);
    ensure!(status["phase"] == "Completed" && uploads == vec!["Completed"; volumes], "{status}: {uploads:?}");
    cluster.print(&format!("the backup {backup} took {}", elapsed_since(begun)));
    expect_nothing_left(cluster, volumes).await
}

/// Expects that there is one restore, that it is complete, and deletes it.
pub(crate) async fn expect_restored(cluster: &Cluster, volumes: usize) -> Result<()> {
    let restores = get(cluster, &["restores"])?["items"].take();
    ensure!(restores[0]["status"]["phase"] == "Completed" && restores[1].is_null(), "{restores}");
    cluster.kubectl(&["--namespace=velero", "delete", "restores", "--all"])?;
    expect_nothing_left(cluster, volumes).await
}

/// Only so many volumes exist: in Kubernetes, in the ledger and in the pool.
pub(crate) async fn expect_nothing_left(cluster: &Cluster, volumes: usize) -> Result<()> {
    let is_clean = async || {
        let kinds = "volumesnapshots,volumesnapshotcontents,volumegroupsnapshots,volumegroupsnapshotcontents";
        let objects = cluster.kubectl(&["get", kinds, "--all-namespaces", "--output=name"])?;
        let claims = cluster.kubectl(&["--namespace=velero", "get", "pvc", "--output=name"])?;
        ensure!(objects.is_empty() && claims.is_empty(), "{objects}{claims}");
        for (what, count) in [("volumes", volumes), ("snapshots", 0), ("orphans", 0)] {
            let found = cluster.ctl(&[what], None)?;
            ensure!(found[what].as_array().map(Vec::len) == Some(count), "{found}");
        }
        let files = cluster.shell("find volumes -name '*.img' ! -path '*/.rds-csi/trash/*'")?;
        ensure!(files.lines().count() == volumes, "{files}");
        Ok(())
    };
    cluster.eventually_slowly("nothing is left", is_clean).await
}
