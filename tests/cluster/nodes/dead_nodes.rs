//! The recovery of dead nodes with real controllers, plugins and the server's program. Kubernetes and the connections are simulated.

use std::fs;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use lab::dev::{Appliance, Cluster, Server};
use serde_json::json;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::kubernetes::{Kubelets, objects};
use tests::requests::{MIB, eventually, eventually_within, retry};
use tests::server::{self, HungDisk};
use tests::{Lab, lose_everything};

use crate::program::run_scenario;

/// Each has a pod of a StatefulSet and a claim, which are named like the node.
const NODES: [&str; 3] = ["node-a", "node-b", "node-c"];
const A: &str = NODES[0];
const B: &str = NODES[1];
/// A leader that has never seen a node connected waits 20 s.
const PATIENCE_MS: u64 = 90_000;

struct Scene<'a> {
    lab: &'a mut Lab,
    kubelets: Kubelets,
}

async fn run(mode: &str, test: impl AsyncFnOnce(&mut Scene<'_>) -> Result<()>) -> Result<()> {
    let kubelets = Kubelets::start(&NODES).await?;
    let builder = Cluster::builder().nodes(3).appliance(Appliance::Linux).api_server(kubelets.api.address());
    Lab::run_on(builder.recovery(toml::toml! { mode = mode }), async |lab| {
        let mut scene = Scene { lab, kubelets };
        for node in NODES {
            scene.add_pod("StatefulSet", node, node).await?;
            scene.lab.set_peer(node, true)?;
            eventually("the address is known", async || scene.lab.expect_storage_address(node).await).await?;
        }
        test(&mut scene).await
    })
    .await
}

impl Scene<'_> {
    /// Returns its volume's name in a node's status.
    async fn add_pod(&self, kind: &str, name: &str, node: &str) -> Result<String> {
        self.add_pod_in("", kind, name, node).await
    }

    async fn add_pod_in(&self, pools: &str, kind: &str, name: &str, node: &str) -> Result<String> {
        let mut request = create(name, MIB);
        request.parameters.insert("pools".to_owned(), pools.to_owned());
        let volume =
            ConnectedVolume::requested(self.lab, &self.lab.csi("controller-0")?, request, node).await?;
        self.lab.open_device(node, &volume.id)?;
        self.kubelets.api.put(objects::bound_claim(&volume.id, name));
        self.kubelets.api.put([objects::pod_of(kind, name, node, &[name])]);
        Ok(format!("kubernetes.io/csi/rds.csi.srvlab.io^{}", volume.id))
    }

    fn set_alive(&mut self, node: &str, is_alive: bool) -> Result<()> {
        self.lab.set_peer(node, is_alive)?;
        self.kubelets.set_running(node, is_alive);
        if is_alive { self.lab.resume(node) } else { self.lab.suspend(node) }
    }

    async fn until(&self, what: &str, has_happened: impl AsyncFn() -> bool) -> Result<()> {
        eventually_within(PATIENCE_MS, what, async || has_happened().await.then_some(()).context("not yet"))
            .await
    }

    async fn event(&self, name: &str, reason: &str, words: &str) -> Result<()> {
        self.until(words, async || self.kubelets.messages(name, reason).contains(words)).await
    }

    async fn nodes_show(&self, words: &str) -> Result<()> {
        self.until(words, async || ctl_ok(self.lab, &["nodes"]).await.is_ok_and(|text| text.contains(words)))
            .await
    }

    async fn counts_one(&self, state: &str) -> Result<()> {
        self.metrics_have(&format!("rds_csi_dead_nodes{{state=\"{state}\"}} 1")).await
    }

    async fn metrics_have(&self, line: &str) -> Result<()> {
        let metrics = async || self.lab.metrics(&self.lab.leader_name().await?).await;
        self.until(line, async || metrics().await.is_ok_and(|text| text.contains(line))).await
    }

    async fn refuses(&self, arguments: &[&str], words: &str) -> Result<()> {
        let output = ctl(self.lab, arguments).await?;
        ensure!(!output.success && output.stderr.contains(words), "{output:?}");
        Ok(())
    }

    fn expect_untouched(&self) -> Result<()> {
        ensure!(server::offered(self.lab)?.len() == NODES.len(), "an export was cut");
        ensure!(
            NODES.iter().all(|node| self.kubelets.has_pod(node) && self.kubelets.taints(node).is_empty())
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scenario_of_dev_passes() -> Result<()> {
    run_scenario("linux", "dead-node", 25).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_wait_for_their_cuts_the_next_leader_finishes_and_a_second_death_waits() -> Result<()> {
    run("automatic", async |scene| {
        let (cut, kept) =
            (scene.add_pod("ReplicaSet", "web", A).await?, scene.add_pod("Job", "job", A).await?);
        let mut node = objects::node(A);
        node["spec"]["taints"] = json!([{"key": "gpu"}]);
        node["status"]["volumesInUse"] = json!([cut, kept, "kubernetes.io/csi/other^1"]);
        scene.kubelets.api.put([node]);
        let disk = HungDisk::begin(scene.lab)?;
        scene.set_alive(A, false)?;
        scene.event("job", "PodNotRecovered", "belongs to a Job").await?;
        scene
            .until("a cut hangs", async || disk.is_in_mid_cut() && scene.kubelets.taints(A).len() == 2)
            .await?;
        scene.counts_one("recovering").await?;
        ensure!(
            scene.kubelets.has_pod(A) && scene.kubelets.has_pod("web"),
            "a pod was deleted before its cut"
        );

        let leader = scene.lab.leader_name().await?;
        scene.lab.kill(&leader)?;
        // Somebody has replaced the pod meanwhile.
        let mut successor = objects::pod_of("StatefulSet", A, NODES[2], &[A]);
        successor["metadata"]["uid"] = json!("successor");
        scene.kubelets.api.put([successor]);
        disk.recover()?;
        scene.lab.start_again(&leader).await?;
        scene.counts_one("recovered").await?;
        ensure!([A, "web", "job"].map(|pod| scene.kubelets.has_pod(pod)) == [true, false, true]);
        let node = scene.kubelets.api.object("/api/v1/nodes", "", A).unwrap_or_default();
        ensure!(node["status"]["volumesInUse"] == json!([kept, "kubernetes.io/csi/other^1"]), "{node}");

        scene.set_alive(A, true)?;
        scene.until("only the other taint is left", async || scene.kubelets.taints(A) == ["gpu"]).await?;
        scene.event(A, "NodeReturned", "gets pods again").await?;
        scene.set_alive(B, false)?;
        scene.nodes_show("less than 600 s ago").await?;
        ensure!(server::offered(scene.lab)?.len() == 3 && scene.kubelets.has_pod(B));
        Ok(())
    })
    .await
}

/// The living node has only a volume on RouterOS, so the Linux server has no connection at all after the death.
#[tokio::test(flavor = "multi_thread")]
async fn beside_routeros_only_the_pods_on_a_linux_server_are_recovered() -> Result<()> {
    let kubelets = Kubelets::start(&NODES).await?;
    let builder =
        Cluster::builder().nodes(3).server(Server::named("linux")).api_server(kubelets.api.address());
    Lab::run_on(builder.recovery(toml::toml! { mode = "automatic" }), async |lab| {
        let peer = lab.state_directory("server-linux").join("peers").join(A);
        let mut scene = Scene { lab, kubelets };
        for (pool, name, node) in [("linux", "cut", A), ("default", "kept", A), ("default", B, B)] {
            scene.add_pod_in(pool, "StatefulSet", name, node).await?;
        }
        fs::create_dir_all(&peer)?;
        eventually("the address is known", async || scene.lab.expect_storage_address(A).await).await?;
        fs::remove_dir(&peer)?;
        scene.kubelets.set_running(A, false);
        scene.lab.suspend(A)?;
        scene.event("kept", "PodNotRecovered", "pool default").await?;
        scene.counts_one("recovered").await?;
        ensure!(["cut", "kept"].map(|pod| scene.kubelets.has_pod(pod)) == [false, true]);
        scene.lab.resume(A)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_recovers_a_node_but_none_that_is_connected() -> Result<()> {
    run("manual", async |scene| {
        scene.refuses(&["recover", "node-x", "--yes"], "node node-x is unknown").await?;
        scene.refuses(&["recover", A, "--yes"], "still connected").await?;
        scene.set_alive(A, false)?;
        scene.event(A, "RecoveryHeldBack", "kubectl rds recover node-a").await?;
        ensure!(ctl_ok(scene.lab, &["recover", A, "--dry-run"]).await?.contains("recoverable"));
        scene.lab.set_peer("gateway", true)?;
        scene.refuses(&["recover", A, "--yes"], "from gateway may be").await?;
        scene.lab.set_peer("gateway", false)?;
        scene.expect_untouched()?;
        ctl_ok(scene.lab, &["recover", A, "--yes"]).await?;
        scene.counts_one("recovered").await?;
        ensure!(
            !scene.kubelets.has_pod(A) && ctl_ok(scene.lab, &["recover", A]).await?.contains("recovered")
        );
        ensure!(ctl_ok(scene.lab, &["volume", "vms/node-a", "--history"]).await?.contains("operator dev"));
        scene.kubelets.api.delete(objects::node(A));
        scene.metrics_have(r#"rds_csi_dead_nodes{state="recovered"} 0"#).await?;
        // The machine joins again, and still has to clean up.
        scene.kubelets.api.put([objects::node(A)]);
        scene.until("it has the taint", async || !scene.kubelets.taints(A).is_empty()).await?;
        scene.set_alive(A, true)?;
        scene.event(A, "NodeReturned", "gets pods again").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrations_source_is_cut_but_not_deleted_and_a_volume_without_a_pod_is_freed() -> Result<()> {
    run("automatic", async |scene| {
        scene.kubelets.api.delete(objects::pod_of("StatefulSet", A, A, &[A]));
        scene.add_pod("Job", "source", A).await?;
        let mut vmi = objects::vmi("web", A, "1Gi", &["source"]);
        vmi["metadata"]["ownerReferences"] =
            json!([{"kind": "VirtualMachineInstanceReplicaSet", "controller": true}]);
        vmi["status"]["migrationState"] = json!({"targetNode": B, "targetPod": "target"});
        let [source, target] = [("source", A), ("target", B)]
            .map(|(name, node)| objects::launcher(name, "web", node, &["source"]));
        scene.kubelets.api.put([vmi.clone(), source, target]);
        scene.set_alive(A, false)?;
        scene.event("source", "PodNotRecovered", "may have the guest").await?;
        let is_cut = async || server::offered(scene.lab).is_ok_and(|exports| exports.len() == 2);
        scene.until("both volumes are cut", is_cut).await?;
        let listed = ctl_ok(scene.lab, &["recover", A, "--dry-run"]).await?;
        ensure!(listed.contains("none, volume pvc-") && scene.kubelets.has_pod("source"), "{listed}");
        vmi["status"]["nodeName"] = json!(B);
        scene.kubelets.api.put([vmi]);
        scene.counts_one("recovered").await?;
        ensure!(!scene.kubelets.has_pod("source") && scene.kubelets.has_pod("target"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mode_report_changes_nothing() -> Result<()> {
    run("report", async |scene| {
        scene.set_alive(A, false)?;
        scene.event(A, "PodNotRecovered", "it would be recovered").await?;
        scene.counts_one("held_back").await?;
        scene.refuses(&["recover", A, "--yes"], "manual or automatic").await?;
        scene.lab.set_peer("gateway", true)?;
        scene.metrics_have(r#"rds_csi_recovery_blocked{reason="unknown_host"} 1"#).await?;
        scene.expect_untouched()
    })
    .await
}

/// `src/controller/src/nodes/dead_nodes/tests.rs` has the same failures without processes, and at every moment.
mod long_run {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    /// Longer than the slowest recovery. Where nothing may happen, there is nothing else to wait for.
    const QUIET: Duration = Duration::from_secs(30);

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_one_witness_hears_is_not_recovered() -> Result<()> {
        run("automatic", async |scene| {
            for witness in ["the plugin", "kubelet", "the server"] {
                scene.set_alive(A, false)?;
                match witness {
                    "the plugin" => scene.lab.resume(A)?,
                    "kubelet" => scene.kubelets.set_running(A, true),
                    _ => scene.lab.set_peer(A, true)?,
                }
                sleep(QUIET).await;
                scene.expect_untouched().context(witness)?;
                scene.set_alive(A, true)?;
                // Until the leader has heard all three again.
                sleep(QUIET / 6).await;
            }
            Ok(())
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_node_waits_for_its_neighbour_kubernetes_the_server_and_the_quorum() -> Result<()> {
        run("automatic", async |scene| {
            scene.set_alive(A, false)?;
            scene.set_alive(B, false)?;
            scene.nodes_show("node node-b is silent too").await?;
            scene.kubelets.api.set_unavailable(true);
            scene.nodes_show("Kubernetes does not answer").await?;
            scene.set_alive(B, true)?;
            let hung = server::lock(&scene.lab.server_config().directory)?;
            scene.kubelets.api.set_unavailable(false);
            scene.nodes_show("the server cannot tell").await?;
            let (leader, mut followers) = (scene.lab.leader_name().await?, scene.lab.controllers());
            followers.retain(|name| *name != leader);
            followers.iter().try_for_each(|name| scene.lab.suspend(name))?;
            drop(hung);
            sleep(QUIET).await;
            scene.expect_untouched()?;
            followers.iter().try_for_each(|name| scene.lab.resume(name))?;
            scene.event(A, "PodRecovered", "Deleted").await
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_gets_volumes_again_when_recovery_is_turned_off_before_its_return() -> Result<()> {
        run("automatic", async |scene| {
            scene.set_alive(A, false)?;
            scene.counts_one("recovered").await?;
            for name in scene.lab.controllers() {
                scene.lab.kill(&name)?;
                let path = scene.lab.config_path(&name);
                let mut settings: toml::Table = std::fs::read_to_string(&path)?.parse()?;
                settings.remove("recovery");
                std::fs::write(path, settings.to_string())?;
                scene.lab.start_again(&name).await?;
            }
            scene.event(A, "RecoveryAbandoned", "kubectl taint node node-a").await?;
            scene.set_alive(A, true)?;
            eventually("a volume is attached", async || scene.add_pod("Job", "later", A).await)
                .await
                .map(drop)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_whose_attachment_a_restored_ledger_lacks_is_not_recovered() -> Result<()> {
    run("manual", async |scene| {
        let (csi, mut ids) = (scene.lab.csi("controller-0")?, Vec::new());
        for name in ["later", "pending"] {
            let id = retry("create", || csi.create(create(name, MIB))).await?.volume_id;
            scene.kubelets.api.put(objects::bound_claim(&id, name));
            scene.kubelets.api.put([objects::pod_of("StatefulSet", name, A, &[name])]);
            ids.push(id);
        }
        let backup = scene.lab.directory().join("ledger.backup").display().to_string();
        ctl_ok(scene.lab, &["backup", &backup]).await?;
        retry("publish", || csi.publish(&ids[0], A)).await?;
        lose_everything(scene.lab).await?;
        ctl_eventually_ok(scene.lab, &["restore", &backup]).await?;

        let listed = ctl_eventually_ok(scene.lab, &["recover", A, "--dry-run"]).await?;
        for (pod, verdict) in [("later", "the restored ledger lacks"), ("pending", "recoverable")] {
            ensure!(listed.lines().any(|line| line.contains(pod) && line.contains(verdict)), "{listed}");
        }
        Ok(())
    })
    .await
}
