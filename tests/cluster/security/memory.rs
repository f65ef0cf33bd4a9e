//! Input that is small on the wire and would be large in memory. The peak of a real controller's resident memory has to
//! stay well below the chart's limit.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use certificates::{Authority, Owner};
use csi_client::create;
use futures::future::try_join_all;
use lab::dev::{Appliance, Cluster};
use lab::http::Connection;
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use proto::node::v1::{NodeReport, VolumeReport};
use serde_json::{Value, json};
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok};
use tests::kubernetes::{Kubelets, SimulatedApiServer, objects, watch_simulated};
use tests::requests::{eventually, eventually_within};
use tests::{Lab, SERVER_NAME, tls_channel, tools};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::nodes::sessions::NODE;
use crate::vms::hotplug::{REVIEW, webhook_address};

const MIB: usize = 1 << 20;
/// The largest file that a controller accepts.
const MAX_FILE_BYTES: usize = 256 * MIB;
/// An unoptimized controller's own memory, and that of small input.
const SMALL_BYTES: usize = 192 * MIB;

fn chart_limit_bytes() -> Result<usize> {
    let values: Value = serde_saphyr::from_str(include_str!("../../../deploy/chart/values.yaml"))?;
    let limit = values["controller"]["resources"]["limits"]["memory"].as_str().context("no memory limit")?;
    Ok(limit.strip_suffix("Gi").context("the limit is not in Gi")?.parse::<usize>()? << 30)
}

fn peak_bytes(pid: u32) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    Ok(peak.context("the process has ended")?.parse::<usize>()? << 10)
}

/// Fails if the controller has ever used more than `most_bytes`, which has to be below the chart's limit.
fn expect_peak(lab: &mut Lab, name: &str, after: &str, most_bytes: usize) -> Result<()> {
    let peak = peak_bytes(lab.pid(name).with_context(|| format!("{name} ended after {after}"))?)?;
    println!("peak after {after}: {} MiB", peak / MIB);
    ensure!(peak <= most_bytes, "{name} used {} MiB after {after}", peak / MIB);
    ensure!(most_bytes < chart_limit_bytes()?, "the chart's limit is too low for {after}");
    Ok(())
}

async fn open(lab: &Lab, name: &str) -> Result<Connection> {
    Connection::open_with_tls(&webhook_address(lab, name)?, &lab.certificates().join("ca.pem"), SERVER_NAME)
        .await
}

/// The recorded review of a deletion, with these parts of its pod replaced.
fn review(parts: &[(&str, &str, Value)]) -> Result<String> {
    let mut review: Value = serde_json::from_str(REVIEW)?;
    for (section, field, value) in parts {
        review["request"]["oldObject"][section][field] = value.clone();
    }
    Ok(review.to_string())
}

fn with_ephemeral_volumes(name_bytes: usize, volumes: usize) -> Result<String> {
    let volumes = (0..volumes).map(|number| json!({"name": number.to_string(), "ephemeral": {}})).collect();
    review(&[("metadata", "name", json!("x".repeat(name_bytes))), ("spec", "volumes", volumes)])
}

fn with_managed_fields(fields: usize) -> Result<String> {
    let entry = json!({"fieldsV1": vec![json!({"a": {"a": {"a": 0}}}); fields]});
    review(&[("metadata", "managedFields", json!([entry]))])
}

/// Requests without a body must not delay a review. It is tried again, because a slow machine can let them time out first.
async fn expect_an_answer_beside_unfinished_requests(lab: &Lab, name: &str) -> Result<()> {
    let lines = try_join_all((0..96).map(|_| open(lab, name))).await?;
    let mut unfinished = JoinSet::new();
    for mut line in lines {
        let headers = [("content-length", "100")];
        unfinished.spawn(async move { line.ask("POST", "/hotplug/create", &headers, Vec::new()).await });
    }
    let mut line = open(lab, name).await?;
    for _ in 0..3 {
        let answer = line.post("/hotplug/create", REVIEW.as_bytes()).await?;
        ensure!(answer.status == 200, "{}", answer.text());
    }
    ensure!(unfinished.try_join_next().is_none(), "the reviews waited for an unfinished request");
    for answer in unfinished.join_all().await {
        ensure!(answer?.status == 503, "a request without its body did not time out");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reviews_without_a_credential_need_little_memory_and_do_not_block_others() -> Result<()> {
    Lab::run(async |lab| {
        let server = SimulatedApiServer::start(Vec::new()).await?;
        watch_simulated(lab, &server, "[hotplug]\nlisten = \"127.0.0.1:0\"\n").await?;
        let name = lab.follower_name().await?;
        for (what, body, at_once, status) in [
            ("a long name with many volumes", with_ephemeral_volumes(100_000, 2_000)?, 1, 400),
            ("3 MB of small values", with_managed_fields(150_000)?, 2, 400),
            ("the most volumes that are accepted", with_ephemeral_volumes(253, 1_024)?, 32, 200),
            ("the most values that are accepted", with_managed_fields(8_000)?, 16, 200),
        ] {
            let send = async || open(lab, &name).await?.post("/hotplug/delete", body.as_bytes()).await;
            let answers = eventually(what, async || {
                // On a slow machine, some time out.
                let answers = try_join_all((0..at_once).map(|_| send())).await?;
                ensure!(answers.iter().any(|answer| answer.status != 503), "all timed out");
                Ok(answers)
            })
            .await?;
            expect_peak(lab, &name, what, SMALL_BYTES)?;
            let wrong = answers.iter().find(|answer| ![status, 503].contains(&answer.status));
            ensure!(wrong.is_none(), "{what}: {wrong:?}");
        }
        eventually("a review is answered", async || {
            expect_an_answer_beside_unfinished_requests(lab, &name).await
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_of_empty_volumes_needs_little_memory() -> Result<()> {
    Lab::run(async |lab| {
        let name = lab.follower_name().await?;
        let authority = Authority::open_or_create(&lab.certificates())?;
        let files = authority.files(&Owner::Node(NODE.to_owned()), NODE)?;
        let channel = tls_channel(&lab.address(&name)?, &authority.certificate(), Some(&files))?;
        let volumes = vec![VolumeReport::default(); 2_000_000];
        let report = NodeReport { node_id: NODE.to_owned(), volumes, ..NodeReport::default() };
        // On a slow machine, the controller can time out while the test encodes the report.
        let refused = eventually("the report is refused", async || {
            let answer =
                NodeGatewayClient::new(channel.clone()).session(tokio_stream::iter([report.clone()])).await;
            answer.err().filter(|status| status.code() == tonic::Code::InvalidArgument).context("not refused")
        })
        .await?;
        expect_peak(lab, &name, "4 MB of empty volumes", SMALL_BYTES)?;
        ensure!(refused.message().contains("fields"), "{refused}");
        Ok(())
    })
    .await
}

/// A list of about this size, with the item many times.
fn list(item: &Value, bytes: usize) -> String {
    let item = item.to_string();
    format!(r#"{{"items":[{}{item}]}}"#, format!("{item},").repeat(bytes / item.len()))
}

fn volume(handle: &str, attributes: usize) -> Value {
    let attributes: Value = (0..attributes).map(|number| (format!("{number:x}"), "")).collect();
    let csi = json!({"driver": "rds.csi.srvlab.io", "volumeHandle": handle, "volumeAttributes": attributes});
    json!({"kind": "PersistentVolume", "metadata": {"name": "a"}, "spec": {"csi": csi}})
}

/// A backup with a correct checksum, and more pieces than its header says.
async fn empty_pieces(file: &Path, bytes: usize) -> Result<String> {
    let piece = json!({
        "cluster_version": 1, "clock": 0, "last_generation": 0, "last_migration": 0, "volumes": {}, "nodes": {},
        "ended_migrations": [], "failures": [], "deadlines": [], "last_record": 0, "migrations_ended": [0, 0, 0],
    });
    let (header, piece) =
        (json!({"cluster_id": "", "ledger_time_ms": 0, "pieces": 1, "volumes": 0}), format!("{piece}\n"));
    let text = format!("rds-csi backup 1\n{header}\n{}", piece.repeat(bytes / piece.len()));
    fs::write(file, &text)?;
    let sum = String::from_utf8(Command::new("sha256sum").arg(file).output().await?.stdout)?;
    Ok(format!("{text}sha256 {}\n", sum.split(' ').next().unwrap_or_default()))
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_small_objects_need_little_memory() -> Result<()> {
    Lab::run(async |lab| {
        let name = lab.follower_name().await?;
        let (address, file) = (lab.address(&name)?, lab.directory().join("file"));
        let path = file.to_str().context("the path is not UTF-8")?;
        let (adopt, restore) = (["adopt", "--from-json", path], ["restore", "--dry-run", path]);
        let pod = json!({"kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": [{"name": "a"}]}});
        for (what, command, content, why, most_bytes) in [
            ("small objects", adopt, list(&json!({"a": 0}), 16 * MIB), "missing field", SMALL_BYTES),
            ("pods", adopt, list(&pod, 16 * MIB), "kind \"Pod\"", SMALL_BYTES),
            ("empty pieces", restore, empty_pieces(&file, 32 * MIB).await?, "its header says 1", SMALL_BYTES),
            ("many attributes", adopt, list(&volume("a", 256), 16 * MIB), "split the file", 2 * SMALL_BYTES),
        ] {
            fs::write(&file, content)?;
            let output = ctl(lab, &[&command[..], &["--endpoint", &address]].concat()).await?;
            expect_peak(lab, &name, what, most_bytes)?;
            ensure!(!output.success && output.stderr.contains(why), "{what}: {}", output.stderr);
        }

        fs::write(&file, list(&volume("a\x1b[2J\x07\u{9b}", 0), 0))?;
        for format in ["table", "json"] {
            let shown = ctl_eventually_ok(lab, &[&adopt[..], &["-o", format]].concat()).await?;
            ensure!(
                shown.contains("a\\u001b[2J\\u0007\\u009b"),
                "control characters are not escaped: {shown:?}"
            );
        }
        Ok(())
    })
    .await
}

/// Sends the file, and returns the peak memory of `ctl`.
async fn send(lab: &Lab, address: &str, file: &Path) -> Result<usize> {
    let mut command = Command::new(tools::rds_csi()?);
    command.arg("ctl").arg("--config").arg(lab.operator_access());
    command.args(["--endpoint", address, "restore", "--dry-run"]).arg(file);
    let mut child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let (pid, mut peak) = (child.id().context("ctl has ended")?, 0);
    while tokio::time::timeout(Duration::from_millis(10), child.wait()).await.is_err() {
        peak = peak_bytes(pid).unwrap_or(peak);
    }
    let printed = String::from_utf8(child.wait_with_output().await?.stderr)?;
    // On a slow machine, a request gives up waiting for the other.
    ensure!(printed.contains("the first line is not") || printed.contains("another restore"), "{printed}");
    Ok(peak)
}

/// `ctl` usually runs in the controller's container, so the two share its limit.
#[tokio::test(flavor = "multi_thread")]
async fn the_largest_files_are_in_memory_once_and_one_at_a_time() -> Result<()> {
    Lab::run(async |lab| {
        let name = lab.follower_name().await?;
        let (address, file) = (lab.address(&name)?, lab.directory().join("zeros"));
        File::create(&file)?.set_len(MAX_FILE_BYTES as u64)?;
        let (one, other) = tokio::try_join!(send(lab, &address, &file), send(lab, &address, &file))?;
        let (of_ctl, most_bytes) = (one.max(other), MAX_FILE_BYTES + SMALL_BYTES);
        println!("peak of ctl: {} MiB", of_ctl / MIB);
        ensure!((MAX_FILE_BYTES..=most_bytes).contains(&of_ctl), "ctl used {} MiB", of_ctl / MIB);
        ensure!(
            2 * most_bytes < chart_limit_bytes()?,
            "the chart's limit is too low for ctl beside a controller"
        );
        expect_peak(lab, &name, "two files of 256 MiB", most_bytes)
    })
    .await
}

/// Forwards one connection to `target`, and breaks it after this many bytes from the client. Returns its own address.
async fn breaking_proxy(target: String, bytes: u64, tasks: &mut JoinSet<Result<()>>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tasks.spawn(async move {
        let (from_client, mut to_client) = listener.accept().await?.0.into_split();
        let (mut from_target, mut to_target) = TcpStream::connect(target).await?.into_split();
        let mut from_client = from_client.take(bytes);
        tokio::select! {
            copied = tokio::io::copy(&mut from_client, &mut to_target) => copied?,
            copied = tokio::io::copy(&mut from_target, &mut to_client) => copied?,
        };
        Ok(())
    });
    Ok(address)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_goes_to_the_next_replica_only_if_the_last_one_did_not_get_it() -> Result<()> {
    Lab::run(async |lab| {
        let (address, file) = (lab.address(&lab.follower_name().await?)?, lab.directory().join("zeros"));
        File::create(&file)?.set_len(8 * MIB as u64)?;
        let path = file.to_str().context("the path is not UTF-8")?;
        let mut proxies = JoinSet::new();
        for (bytes, why) in [(0, "the first line is not"), (MIB as u64, "not sent to another one")] {
            let endpoints =
                format!("{},{address}", breaking_proxy(address.clone(), bytes, &mut proxies).await?);
            let output = ctl(lab, &["restore", path, "--endpoint", &endpoints]).await?;
            ensure!(!output.success && output.stderr.contains(why), "after {bytes} bytes: {}", output.stderr);
        }
        Ok(())
    })
    .await
}

/// The first one dies. Each has a pod and a claim, which are named like the node.
const NODES: [&str; 3] = ["node-a", "node-b", "node-c"];
/// Three unoptimized controllers list the pods, and the leader lists them again.
const LARGE_PODS_PATIENCE_MS: u64 = 300_000;

/// A pod of another namespace, with the API server's filler in a field that is skipped, or in one that is needed.
fn large_pod(number: usize) -> Value {
    let mut pod = objects::pod_of("ReplicaSet", &format!("large-{number}"), NODES[0], &[]);
    pod["metadata"]["namespace"] = json!("tenant");
    match number % 10 {
        0 => pod["spec"]["volumes"] = json!("FILLER"),
        1 => pod["spec"]["containers"] = json!([{"env": "FILLER"}]),
        _ => pod["metadata"]["managedFields"] = json!([{"fieldsV1": {"f:spec": "FILLER"}}]),
    }
    pod
}

async fn recover_beside_pods_of_1_mb(pods: usize) -> Result<()> {
    let (mut kubelets, dead) = (Kubelets::start(&NODES).await?, NODES[0]);
    let filler = json!(vec![json!({"name": "a", "ephemeral": {}}); 36_000]).to_string();
    ensure!(filler.len() >= 1_000_000);
    kubelets.api.scene(|scene| scene.filler = Some(filler));
    kubelets.api.put((0..pods).map(large_pod));
    let builder = Cluster::builder().nodes(3).appliance(Appliance::Linux).api_server(kubelets.api.address());
    Lab::run_on(builder.recovery(toml::toml! { mode = "automatic" }), async |lab| {
        eventually_within(LARGE_PODS_PATIENCE_MS, "all controllers have listed the pods", async || {
            ensure!(kubelets.api.scene(|scene| scene.watches("/pods")) >= 3, "not yet");
            Ok(())
        })
        .await?;
        for node in NODES {
            let volume =
                ConnectedVolume::requested(lab, &lab.csi("controller-0")?, create(node, 1 << 20), node)
                    .await?;
            lab.open_device(node, &volume.id)?;
            kubelets.api.put(objects::bound_claim(&volume.id, node));
            kubelets.api.put([objects::pod_of("StatefulSet", node, node, &[node])]);
            lab.set_peer(node, true)?;
            eventually("the address is known", async || lab.expect_storage_address(node).await).await?;
        }
        lab.set_peer(dead, false)?;
        kubelets.set_running(dead, false);
        lab.suspend(dead)?;
        eventually_within(LARGE_PODS_PATIENCE_MS, "the dead node's pod is deleted", async || {
            ensure!(!kubelets.has_pod(dead), "not yet");
            Ok(())
        })
        .await?;
        for name in ["controller-0", "controller-1", "controller-2"] {
            expect_peak(lab, name, "a recovery beside large pods", chart_limit_bytes()? / 2)?;
        }
        lab.resume(dead)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_pods_of_1_mb_need_little_memory_also_during_a_recovery() -> Result<()> {
    recover_beside_pods_of_1_mb(50).await
}

mod long_run {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn five_hundred_pods_of_1_mb_need_little_memory_also_during_a_recovery() -> Result<()> {
        recover_beside_pods_of_1_mb(500).await
    }
}
