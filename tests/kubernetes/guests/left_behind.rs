//! The kubelet of a migration's target stops, so the disk stays attached to two nodes. A third node is refused. The migration is
//! cancelled while Kubernetes' controller manager is frozen, so nothing detaches the target. The driver's leader is killed, and the
//! next one reaps the target, which was exported but has never connected.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;

use super::calls::{Attachments, Step};
use super::leader::Replicas;
use super::migration::{Outcomes, outcomes};
use super::site::{Site, other_than};
use super::vm::{Changes, ROOT, Vm};
use crate::cluster::{Cluster, SPARE_NODE, elapsed_since};
use crate::driver::objects;
use crate::volumes::migration::{holders, refuse_pod};
use crate::whole::node::wait_until_ready;

const VM: &str = "stuck";
/// With this class, a migration is overdue at KubeVirt's own limit. With the chart's class, the test would wait for 15 minutes.
const CLASS: &str = "rds-impatient";

pub(super) async fn run(cluster: &Cluster, site: &mut Site) -> Result<()> {
    cluster.apply(&[objects::class(CLASS, &json!({"migrationTimeoutSeconds": "30"}))])?;
    let changes = Changes { class: Some(CLASS), ..Changes::default() };
    let (vm, ()) = tokio::try_join!(Vm::create_as(cluster, VM, changes), site.start_spare(cluster))?;
    vm.write(&[ROOT]).await?;
    let before = outcomes(cluster).await?;
    let volume = cluster.volume_of(VM)?;
    let source = &vm.node().await?;
    let target = other_than(source);
    // CDI's importer may have run there.
    cluster.none_attached_to(target).await?;

    let attachments = Attachments::watch(cluster, volume.clone(), source).await?;
    site.node(target)?.sh("systemctl stop kubelet").await?;
    let migration = vm.start_migration().await?;
    attachments.time_of(target, Step::Attached).await?;
    let refusal = refuse_pod(cluster, VM, VM, SPARE_NODE, &[source, target]).await?;
    cluster.print(&format!("a pod on {SPARE_NODE} is refused: {refusal}"));

    let manager =
        cluster.control_plane.programs.iter().find(|program| program.name == "kube-controller-manager");
    let manager = manager.context("no controller manager")?;
    manager.signal(Signal::STOP)?;
    migration.cancel().await?;
    let replicas = Replicas::ready(cluster).await?;
    let latest = || anyhow::Ok(cluster.ctl(&["migrations"], None)?["migrations"][0].take());
    let undecided = latest()?;
    ensure!(undecided["phase"] == "Active" || undecided["phase"] == "Overdue", "too early: {undecided}");
    cluster.print(&format!("{} is killed as the leader", replicas.kill_leader().await?));
    let begun = Instant::now();
    let is_reaped = async || {
        let holders = holders(cluster, &volume)?;
        ensure!(holders == [source.as_str()], "{holders:?}");
        Ok(())
    };
    cluster.eventually_slowly("only the source has the disk", is_reaped).await?;
    let reaped = latest()?;
    ensure!(reaped["decided_by"].as_str().is_some_and(|by| by.ends_with("in KubeVirt")), "{reaped}");
    cluster.events(VM, &["MigrationOverdue", "MigrationFailed"]).await?;
    let found = outcomes(cluster).await?;
    ensure!(found == Outcomes { timeout: before.timeout + 1, ..before }, "{found:?} after {before:?}");
    cluster.print(&format!("the next leader has reaped {target} after {}", elapsed_since(begun)));

    manager.signal(Signal::CONT)?;
    site.node(target)?.sh("systemctl start kubelet").await?;
    wait_until_ready(cluster, target).await?;
    cluster.detached(&volume, target).await?;
    vm.migrate().await?;
    vm.verify(&[ROOT]).await
}
