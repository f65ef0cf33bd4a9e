//! Several appliances in one cluster. The Linux servers are the real program, with a simulated NVMe target; RouterOS is simulated.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, bail, ensure};
use csi_client::{CreateOptions, Csi, context, create, of_snapshot, of_volume};
use futures::future::{join_all, try_join_all};
use lab::dev::{Cluster, Server};
use proto::csi::v1::{
    CreateVolumeRequest, GetCapacityRequest, NodeGetInfoRequest, Topology, TopologyRequirement, Volume,
};
use serde_json::{Value, json};
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::kubernetes::{Kubelets, objects};
use tests::requests::{MIB, created, eventually, expect_refused, retry};
use tests::{Lab, lose_everything, server};
use tonic::Code;

use crate::pools::linux::cluster;
use crate::restore::recover::DRIVER;

const NODE: &str = "node-a";
const ZONE: &str = "topology.kubernetes.io/zone";

pub(crate) fn in_pools(name: &str, pools: &str) -> CreateVolumeRequest {
    create(name, MIB).with_parameters(&[("pools", pools)])
}

fn zone(name: &str) -> Topology {
    Topology { segments: context(&[(ZONE, name)]) }
}

pub(crate) fn pool_of(volume: &Volume) -> &str {
    volume.volume_context.get("pool").map_or("default", String::as_str)
}

pub(crate) async fn free_bytes(csi: &Csi, pools: &str) -> Result<i64> {
    let request = GetCapacityRequest { parameters: context(&[("pools", pools)]), ..Default::default() };
    Ok(csi.capacity(request).await?.available_capacity)
}

/// Waits until the replica can put volumes into each of these pools.
pub(crate) async fn wait_for_pools(csi: &Csi, pools: &[&str]) -> Result<()> {
    for pool in pools {
        eventually("the pool has room", async || {
            (free_bytes(csi, pool).await? > 0).then_some(()).context("none")
        })
        .await?;
    }
    Ok(())
}

async fn expect_in_status(lab: &Lab, words: &str) -> Result<()> {
    eventually(words, async || {
        let shown = ctl(lab, &["status"]).await?.stdout;
        ensure!(shown.contains(words), "{shown}");
        Ok(())
    })
    .await
}

/// Restarts one replica after the other with changed `[appliances]`.
pub(crate) async fn roll_out(
    lab: &mut Lab,
    replicas: &[String],
    change: impl Fn(&mut toml::Table),
) -> Result<()> {
    for name in replicas {
        lab.terminate(name).await?;
        lab.change_appliances(name, &change)?;
        lab.start_again(name).await?;
    }
    Ok(())
}

fn put(name: &str, settings: &toml::Table) -> impl Fn(&mut toml::Table) {
    move |appliances| drop(appliances.insert(name.to_owned(), settings.clone().into()))
}

/// The number of volumes whose file is on a named server.
fn files_on(lab: &Cluster, name: &str) -> usize {
    fs::read_dir(lab.named_server_config(name).directory.join(name)).map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_goes_to_the_roomiest_pool_of_its_class_that_its_node_reaches() -> Result<()> {
    let server = |name, mebibytes: u64, zone| Server {
        capacity_bytes: Some(mebibytes << 20),
        settings: toml::toml! {
            labels = { disk = "flash" }
            topology = { "topology.kubernetes.io/zone" = zone }
        },
        ..Server::named(name)
    };
    let builder = Cluster::builder().server(server("small", 1_000, "a")).server(server("large", 1_300, "b"));
    Lab::run_on(builder, async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        wait_for_pools(&csi, &["default", "small", "large"]).await?;
        let flash = |name| create(name, 200 * MIB).with_parameters(&[("poolSelector", "disk=flash")]);
        let mut pools = Vec::new();
        for name in ["first", "second", "third", "first"] {
            pools.push(pool_of(&created(&csi, flash(name)).await?).to_owned());
        }
        ensure!(pools == ["large", "large", "small", "large"], "{pools:?}");
        ensure!(pool_of(&created(&csi, create("of-an-old-class", MIB)).await?) == "default");

        let mut request = flash("near");
        request.accessibility_requirements =
            Some(TopologyRequirement { requisite: vec![zone("a")], preferred: vec![] });
        let near = created(&csi, request).await?;
        ensure!(pool_of(&near) == "small" && near.accessible_topology == [zone("a")], "{near:?}");
        for (place, expected) in
            [(None, (1_500, Some(900))), (Some("a"), (600, Some(600))), (Some("c"), (0, None))]
        {
            let request = GetCapacityRequest {
                parameters: flash("").parameters,
                accessible_topology: place.map(zone),
                ..Default::default()
            };
            let answer = csi.capacity(request).await?;
            ensure!(
                (answer.available_capacity / MIB, answer.maximum_volume_size.map(|bytes| bytes / MIB))
                    == expected,
                "{place:?}: {answer:?}"
            );
        }

        // All replicas get the same request at once, and each may see other room.
        let replicas: Vec<Csi> = lab.controllers().iter().map(|name| lab.csi(name)).collect::<Result<_>>()?;
        let answers = try_join_all(replicas.iter().map(|csi| created(csi, flash("raced")))).await?;
        ensure!(answers.iter().all(|answer| Some(answer) == answers.first()), "{answers:?}");

        for (key, value, problem) in
            [("pools", "small,huge", "no pool huge"), ("poolSelector", "disk=tape", "no pool has")]
        {
            let refused = csi.create(create("refused", MIB).with_parameters(&[(key, value)])).await;
            expect_refused(
                refused,
                Code::InvalidArgument,
                &[&format!("parameters[{key}]"), problem, "default, large, small"],
            )?;
        }
        expect_refused(
            csi.create(in_pools("of-an-old-class", "small")).await,
            Code::AlreadyExists,
            &["default"],
        )?;
        ensure!(lab.ledger().await?.len() == 6 && files_on(lab, "small") + files_on(lab, "large") == 5);

        let shown = ctl_ok(lab, &["appliances"]).await?;
        ensure!(["routeros", "large", "disk=flash"].iter().all(|word| shown.contains(word)), "{shown}");
        ensure!(ctl_ok(lab, &["volumes"]).await?.contains("POOL"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_hangs_holds_up_only_its_own_volumes() -> Result<()> {
    Lab::run_on(cluster().server(Server::named("slow")), async |lab| {
        let csi = lab.csi(&lab.leader_name().await?)?;
        let names = Vec::from_iter((0..20).map(|number| format!("stuck-{number}")));
        let stuck = try_join_all(names.iter().map(|name| created(&csi, in_pools(name, "slow")))).await?;
        let hang = server::lock(&lab.named_server_config("slow").directory)?;
        let publishes = async { join_all(stuck.iter().map(|one| csi.publish(&one.volume_id, NODE))).await };

        // None of these calls is repeated, and they end before any of the others does.
        let on_the_other = async {
            let id = csi.create(create("healthy", MIB)).await?.volume_id;
            csi.publish(&id, NODE).await?;
            csi.unpublish(&id, NODE).await?;
            free_bytes(&csi, "default,slow").await?;
            anyhow::Ok(id)
        };
        let healthy = tokio::select! {
            biased;
            answers = publishes => bail!("the server that hangs was faster: {answers:?}"),
            id = on_the_other => id?,
        };

        // The next leader cannot begin its term on that server.
        let leader = lab.leader_name().await?;
        lab.kill(&leader)?;
        lab.start_again(&leader).await?;
        let csi = lab.csi(&leader)?;
        retry("publish", || csi.publish(&healthy, NODE)).await?;
        ensure!(pool_of(&created(&csi, in_pools("either", "default,slow")).await?) == "default");

        drop(hang);
        try_join_all(stuck.iter().map(|one| retry("publish", || csi.publish(&one.volume_id, NODE))))
            .await
            .map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_keeps_its_own_rules_on_one_node() -> Result<()> {
    Lab::run_on(Cluster::builder().cut_after_ms(2_500).server(Server::named("linux")), async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let shared = ConnectedVolume::create(lab, &csi, "shared", NODE).await?;
        let own = ConnectedVolume::requested(lab, &csi, in_pools("own", "linux"), NODE).await?;
        lab.open_device(NODE, &shared.id)?;
        lab.open_device(NODE, &own.id)?;
        let refused = csi.snapshot("none", &shared.id).await;
        expect_refused(refused, Code::InvalidArgument, &["is in the pool default"])?;
        retry("snapshot", || csi.snapshot("one", &own.id)).await?;

        lab.suspend(NODE)?;
        let not_cut = tokio::spawn({
            let csi = csi.clone();
            let id = shared.id.clone();
            async move { csi.unpublish(&id, NODE).await }
        });
        eventually("the server cuts its export", async || Ok(csi.unpublish(&own.id, NODE).await?)).await?;
        ensure!(not_cut.await?.is_err(), "RouterOS cannot cut, so a silent node keeps its volume");
        let attached = lab.ledger().await?.into_iter().filter(|volume| !volume.attachments.is_empty());
        ensure!(attached.map(|volume| volume.id).eq([shared.id]));
        lab.resume(NODE)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_stay_in_their_pool() -> Result<()> {
    let small = Server { capacity_bytes: Some(1 << 30), ..Server::named("small") };
    Lab::run_on(cluster().controllers(1).nodes(0).server(small), async |lab| {
        let csi = lab.csi("controller-0")?;
        let source = created(&csi, in_pools("source", "small")).await?.volume_id;
        let other = created(&csi, create("other", MIB)).await?.volume_id;
        let snapshot = retry("snapshot", || csi.snapshot("one", &source)).await?.snapshot_id;
        for (name, content) in [("clone", of_volume(&source)), ("restored", of_snapshot(&snapshot))] {
            let copy = |pools| in_pools(name, pools).with_source(content.clone());
            let words = ["volume_content_source", "is in the pool small", "strategy `copy`"];
            expect_refused(csi.create(copy("default")).await, Code::InvalidArgument, &words)?;
            ensure!(pool_of(&created(&csi, copy("default,small")).await?) == "small");
        }
        expect_refused(
            csi.snapshot_group("both", &[&source, &other]).await,
            Code::InvalidArgument,
            &["one pool", "small"],
        )?;
        ensure!(files_on(lab, "small") == 3 && server::client(lab)?.snapshots().await?.is_empty());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_appliance_is_added_closed_and_removed_once_it_is_empty() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let (replicas, csi) = (lab.controllers(), lab.csi("controller-0")?);
        let old = ConnectedVolume::create(lab, &csi, "old", NODE).await?;
        let exports = server::offered(lab)?;
        let mut settings = lab.create_server(&Server::named("new")).await?;
        roll_out(lab, &replicas[..2], put("new", &settings)).await?;
        let differs = "appliances.new: is not in the settings of replica controller-2";
        expect_in_status(lab, differs).await?;
        eventually("the new appliance is not used", async || {
            expect_refused(csi.create(in_pools("early", "new")).await, Code::Unavailable, &[differs])
        })
        .await?;
        ensure!(lab.ledger().await?.len() == 1);

        roll_out(lab, &replicas[2..], put("new", &settings)).await?;
        let new = created(&csi, in_pools("new", "new")).await?.volume_id;
        ensure!(server::offered(lab)? == exports && old.is_connected(lab));

        settings.insert("closed".to_owned(), true.into());
        roll_out(lab, &replicas, put("new", &settings)).await?;
        eventually("it is closed", async || {
            expect_refused(
                csi.create(in_pools("late", "new")).await,
                Code::ResourceExhausted,
                &["appliances.new.closed"],
            )
        })
        .await?;
        ensure!(
            created(&csi, in_pools("new", "new")).await?.volume_id == new
                && free_bytes(&csi, "new").await? == 0
        );
        retry("publish", || csi.publish(&new, NODE)).await?;
        retry("unpublish", || csi.unpublish(&new, NODE)).await?;

        // Kubernetes ends a rollout at a replica that is not ready.
        lab.terminate(&replicas[0]).await?;
        lab.change_appliances(&replicas[0], toml::Table::clear)?;
        lab.start(&replicas[0])?;
        let missing = "appliances.new: is missing from this replica's settings";
        eventually("the deletion is refused", async || {
            expect_refused(csi.delete(&new).await, Code::FailedPrecondition, &[missing])
        })
        .await?;
        let readiness = lab.page(&replicas[0], "/readyz").await?;
        ensure!(readiness.contains(missing) && files_on(lab, "new") == 1, "{readiness}");

        let other = lab.csi(&replicas[1])?;
        retry("delete", || other.delete(&new)).await?;
        lab.wait_until_ready(&replicas[0]).await?;
        roll_out(lab, &replicas[1..], toml::Table::clear).await?;
        eventually("nothing of it is left", async || {
            let shown = ctl_ok(lab, &["status"]).await? + &ctl_ok(lab, &["appliances"]).await?;
            ensure!(!shown.contains("appliances.new") && !shown.contains("\nnew "), "{shown}");
            Ok(())
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_has_one_name_and_a_name_has_one_pool() -> Result<()> {
    Lab::run_on(cluster().controllers(1).nodes(0).server(Server::named("first")), async |lab| {
        let (replicas, csi) = (lab.controllers(), lab.csi("controller-0")?);
        let kept = created(&csi, in_pools("kept", "first")).await?.volume_id;
        let file = |name: &str| lab.config_path(&format!("server-{name}"));
        let (first, second) = (file("first"), file("second"));

        // Another way to the same pool, which the settings do not show.
        let settings = lab.create_server(&Server::named("second")).await?;
        let empty_pool = fs::read_to_string(&second)?;
        fs::copy(&first, &second)?;
        roll_out(lab, &replicas, put("second", &settings)).await?;
        expect_in_status(lab, "already has the name first").await?;
        let refused = csi.create(in_pools("twice", "second")).await;
        expect_refused(refused, Code::Unavailable, &["appliances.second", "already has the name first"])?;
        ensure!(pool_of(&created(&csi, in_pools("twice", "first,second")).await?) == "first");

        fs::write(&first, empty_pool)?;
        roll_out(lab, &replicas, |appliances| drop(appliances.remove("second"))).await?;
        expect_in_status(lab, "keep the claims").await?;
        expect_refused(csi.delete(&kept).await, Code::Unavailable, &["appliances.first", "keep the claims"])?;
        ensure!(
            files_on(lab, "first") == 2
                && !lab.named_server_config("first").directory.join("second").exists()
        );
        created(&csi, create("elsewhere", MIB)).await?;

        // The first pool is given up for the empty one, which takes its name.
        let objects = lab.directory().join("objects.json").display().to_string();
        fs::write(&objects, r#"{"items": []}"#)?;
        let rebuild = ["rebuild", "--from-json", &objects, "--apply", "--appliance", "first"];
        let of_all = ctl(lab, &rebuild[..4]).await?;
        ensure!(format!("{of_all:?}").contains("--pool first"), "{of_all:?}");
        ensure!(csi.delete(&kept).await.is_err(), "a rebuild took a pool that has none of the volumes");
        ctl(lab, &rebuild).await?;
        eventually("the lost volume is deleted", async || Ok(csi.delete(&kept).await?)).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_topology_keys_reports_its_labels() -> Result<()> {
    let kubelets = Kubelets::start(&[NODE]).await?;
    Lab::run_on(cluster().controllers(1).nodes(1).api_server(kubelets.api.address()), async |lab| {
        let file = lab.config_path(NODE);
        lab.terminate(NODE).await?;
        fs::write(&file, format!("topology_keys = [{ZONE:?}]\n{}", fs::read_to_string(&file)?))?;
        lab.start_again(NODE).await?;
        let mut plugin = lab.csi(NODE)?.node();
        expect_refused(
            plugin.node_get_info(NodeGetInfoRequest {}).await,
            Code::FailedPrecondition,
            &["topology_keys", ZONE],
        )?;
        let mut node = objects::node(NODE);
        node["metadata"]["labels"] = json!({ZONE: "a", "private": "yes"});
        kubelets.api.put([node]);
        let info = plugin.node_get_info(NodeGetInfoRequest {}).await?.into_inner();
        ensure!(info.accessible_topology == Some(zone("a")), "{info:?}");
        Ok(())
    })
    .await
}

/// The appliance of each volume of the ledger.
async fn places(lab: &Lab) -> Result<BTreeMap<String, String>> {
    Ok(lab.ledger().await?.into_iter().map(|volume| (volume.id, volume.appliance)).collect())
}

fn persistent_volume(volume: &Volume) -> Value {
    json!({
        "kind": "PersistentVolume",
        "metadata": { "name": volume.volume_id, "creationTimestamp": "2026-01-01T00:00:00Z" },
        "spec": {
            "accessModes": ["ReadWriteMany"],
            "volumeMode": "Block",
            "capacity": { "storage": volume.capacity_bytes.to_string() },
            "csi": { "driver": DRIVER, "volumeHandle": volume.volume_id, "volumeAttributes": volume.volume_context },
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_ledger_is_restored_and_rebuilt_with_each_volumes_appliance() -> Result<()> {
    Lab::run_on(Cluster::builder().server(Server::named("one")).server(Server::named("two")), async |lab| {
        let (csi, pools) = (lab.csi("controller-0")?, ["default", "one", "two"]);
        let volumes = try_join_all(pools.map(|pool| created(&csi, in_pools(pool, pool)))).await?;
        retry("snapshot", || csi.snapshot("kept", &volumes[2].volume_id)).await?;
        let before = places(lab).await?;
        let [backup, objects] =
            ["ledger.backup", "objects.json"].map(|name| lab.directory().join(name).display().to_string());
        ctl_ok(lab, &["backup", &backup]).await?;
        fs::write(
            &objects,
            json!({ "items": Vec::from_iter(volumes.iter().map(persistent_volume)) }).to_string(),
        )?;

        for command in [&["restore", &backup][..], &["rebuild", "--from-json", &objects, "--apply"]] {
            lose_everything(lab).await?;
            ctl_eventually_ok(lab, command).await?;
            ensure!(places(lab).await? == before, "after {command:?}");
            ensure!(ctl_ok(lab, &["snapshots"]).await?.contains(" two "), "after {command:?}");
            for pool in pools {
                let id = created(&csi, in_pools("later", pool)).await?.volume_id;
                retry("delete", || csi.delete(&id)).await?;
            }
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_findings_and_metrics_name_their_appliance() -> Result<()> {
    Lab::run_on(cluster().controllers(1).nodes(0).server(Server::named("other")), async |lab| {
        let csi = lab.csi("controller-0")?;
        created(&csi, create("intact", MIB)).await?;
        let lost = created(&csi, in_pools("lost", "other")).await?.volume_id;
        let directory = lab.named_server_config("other").directory.join("other");
        fs::rename(directory.join(format!("{lost}.img")), directory.join("pvc-orphan.img"))?;

        eventually("all of them name it", async || {
            let orphans: Value = serde_json::from_str(&ctl_ok(lab, &["orphans", "-o", "json"]).await?)?;
            let found = orphans["orphans"].as_array().context("no list")?;
            ensure!(found.iter().map(|orphan| &orphan["appliance"]).eq(["other"]), "{orphans}");
            let findings = lab.status("controller-0").await?.findings;
            ensure!(findings.iter().map(|finding| &finding.appliance).eq(["other"]), "{findings:?}");
            let metrics = lab.metrics("controller-0").await?;
            for line in [
                r#"rds_csi_appliance_findings{appliance="other",kind="volume",severity="error"} 1"#,
                r#"rds_csi_pool_bytes{appliance="default",kind="writable"}"#,
                r#"rds_csi_pool_bytes{appliance="other",kind="writable"}"#,
            ] {
                ensure!(metrics.contains(line), "no {line} in\n{metrics}");
            }
            Ok(())
        })
        .await
    })
    .await
}
