//! What `ctl` and the metrics show beside the ledger. Kubernetes and the kernel's I/O counters are simulated.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::{create, of_snapshot};
use lab::dev::{Cluster, STORAGE_SERVER, Server};
use proto::csi::v1::GetPluginInfoRequest;
use proto::csi::v1::volume_capability::{AccessMode, access_mode::Mode};
use serde_json::{Value, json};
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_ok};
use tests::kubernetes::{SimulatedApiServer, objects};
use tests::requests::{MIB, PATIENCE_MS, eventually, retry};
use tests::{Lab, tools};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

async fn shown(lab: &Cluster, words: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&ctl_ok(lab, &[words, &["-o", "json"]].concat()).await?)?)
}

/// Waits until the command prints all these words.
async fn expect(lab: &Cluster, words: &[&str], wanted: &[&str]) -> Result<()> {
    eventually(&format!("{words:?} prints {wanted:?}"), async || {
        let text = ctl_ok(lab, words).await?;
        ensure!(wanted.iter().all(|part| text.contains(part)), "{text}");
        Ok(())
    })
    .await
}

/// The VM `db` on node-a with the claims `root` and `data`.
async fn start_vm(lab: &Lab, kubernetes: &SimulatedApiServer) -> Result<[ConnectedVolume; 2]> {
    let (csi, claims) = (lab.csi(&lab.leader_name().await?)?, ["root", "data"]);
    let root = ConnectedVolume::create(lab, &csi, "root", "node-a").await?;
    let data = ConnectedVolume::create(lab, &csi, "data", "node-a").await?;
    kubernetes.put([objects::bound_claim(&root.id, "root"), objects::bound_claim(&data.id, "data")].concat());
    kubernetes.put([
        objects::vmi("db", "node-a", "1Gi", &claims),
        objects::launcher("pod", "db", "node-a", &claims),
    ]);
    Ok([root, data])
}

async fn with_kubernetes(test: impl AsyncFnOnce(&mut Lab, &SimulatedApiServer) -> Result<()>) -> Result<()> {
    let kubernetes = SimulatedApiServer::start(["node-a", "node-b"].map(objects::node)).await?;
    let cluster = crate::pools::linux::cluster().api_server(kubernetes.address());
    Lab::run_on(cluster, async |lab| test(lab, &kubernetes).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_shown_and_chosen_by_claim_and_vm_with_their_space() -> Result<()> {
    with_kubernetes(async |lab, kubernetes| {
        ensure!(ctl_ok(lab, &["volumes"]).await? == "No volumes.\n");
        let [root, data] = start_vm(lab, kubernetes).await?;
        let file = lab.server_config().directory.join(format!("storage-pool/rds-csi/{}.img", data.id));
        fs::File::options().write(true).open(file)?.write_all_at(&[1; 256 << 10], 0)?;
        lab.csi(&lab.leader_name().await?)?.snapshot("night", &data.id).await?;

        expect(lab, &["volumes", "db"], &["vms/root", "vms/data", " db "]).await?;
        expect(lab, &["snapshots", "-n", "vms"], &["vms/data"]).await?;
        expect(lab, &["volume", "data"], &[&data.id, "vms/data"]).await?;
        expect(lab, &["volume", &root.id[..12]], &["vms/root"]).await?;
        ensure!(shown(lab, &["volumes", "-n", "other"]).await?["volumes"] == json!([]));
        ensure!(shown(lab, &["snapshots", "root"]).await?["snapshots"] == json!([]));
        let written = async |id| anyhow::Ok(shown(lab, &["volume", id]).await?["written_bytes"].as_u64());
        eventually("the server tells the used space", async || {
            let bytes = written(&data.id).await?.context("unknown")?;
            ensure!((256 << 10..1 << 20).contains(&bytes) && written(&root.id).await? == Some(0), "{bytes}");
            ensure!(shown(lab, &["volumes", "data"]).await?["volumes"][0]["written_bytes"] == bytes);
            Ok(())
        })
        .await?;
        expect(lab, &["status"], &["linux at 127.0.0.1 answers", "of 8 TiB: 2 MiB to volumes"]).await?;

        for (name, cause) in [
            ("vms/db", "matches 2 volumes"),
            ("other/data", "is not the claim"),
            ("data", "as NAMESPACE/NAME"),
        ] {
            let refused = ctl(lab, &["detach", name, "node-a", "--cut", "--yes"]).await?;
            ensure!(!refused.success && refused.stderr.contains(cause), "{refused:?}");
        }
        ensure!(lab.ledger().await?.iter().all(|volume| volume.attachments.len() == 1));
        let done = ctl_ok(lab, &["detach", "data", "node-a", "-n", "vms", "--cut", "--yes"]).await?;
        ensure!(done.contains(&format!("{} (claim vms/data) was force-detached", data.id)), "{done}");

        // The old volume must not pass for that of a new claim with the same name.
        let [_, mut again] = objects::bound_claim(&root.id, "root");
        again["metadata"]["uid"] = json!("another");
        kubernetes.put([again]);
        eventually("the volume has no claim", async || {
            ensure!(shown(lab, &["volumes", "root"]).await?["volumes"] == json!([]));
            Ok(())
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_and_their_io_are_shown_and_a_dead_node_is_named() -> Result<()> {
    with_kubernetes(async |lab, kubernetes| {
        let [_, data] = start_vm(lab, kubernetes).await?;
        // The node caches the controller's answer for a minute.
        for name in lab.controllers() {
            expect(lab, &["volume", "data", "--endpoint", &lab.address(&name)?], &["vms/data"]).await?;
        }
        lab.set_stat("node-a", &data.id, "3 0 24 6 5 0 80 1500")?;
        let labels =
            format!(r#"{{claim="data",claim_namespace="vms",direction="write",volume="{}"}}"#, data.id);
        eventually("the node's metrics have the claim", async || {
            let metrics = lab.metrics("node-a").await?;
            for (metric, value) in [("operations", "5"), ("bytes", "40960"), ("seconds", "1.5")] {
                ensure!(
                    metrics.contains(&format!("rds_csi_volume_io_{metric}_total{labels} {value}\n")),
                    "{metrics}"
                );
            }
            Ok(())
        })
        .await?;

        let write = async {
            for writes in 10_u64.. {
                lab.set_stat(
                    "node-a",
                    &data.id,
                    &format!("3 0 24 6 {writes} 0 {} {}", writes * 800, writes * 400),
                )?;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            anyhow::Ok(())
        };
        let measure = eventually("top has the busy volume first", async || {
            let top = shown(lab, &["top", "db"]).await?;
            let (busy, idle) = (&top["volumes"][0], &top["volumes"][1]);
            ensure!(busy["names"]["claim"] == "data" && busy["written"]["latency_ms"] == 400.0, "{top}");
            ensure!(
                busy["read"]["bytes_per_second"] == 0 && idle["written"]["bytes_per_second"] == 0,
                "{top}"
            );
            Ok(())
        });
        tokio::select! {
            result = write => result?,
            result = measure => result?,
        }

        let node_a = async |lab: &Lab, session: &str| {
            let nodes = shown(lab, &["nodes"]).await?;
            let node = &nodes["nodes"][0];
            ensure!(node["session"] == session && node["authentication"] == "authenticated", "{nodes}");
            ensure!(node["volume_ids"].as_array().map(Vec::len) == Some(2), "{nodes}");
            Ok(())
        };
        eventually("node-a is connected", async || node_a(lab, "connected").await).await?;
        lab.kill("node-a")?;
        eventually("node-a has no session", async || node_a(lab, "none").await).await?;
        expect(lab, &["top"], &["no figures from node-a"]).await?;
        lab.start_again("node-a").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_program_reports_the_version_that_it_prints() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster().controllers(1).status_pages(), async |lab| {
        let printed = Running::start(&["--version"])?.line_with("rds-csi").await?;
        let version = printed.strip_prefix("rds-csi ").context("no version")?;
        let page = lab.page_url("controller-0").context("no page")?;
        let address = page.trim_start_matches("http://").trim_end_matches('/');
        eventually("all lists have the version", async || {
            let (status, nodes) = (shown(lab, &["status"]).await?, shown(lab, &["nodes"]).await?);
            let appliances = shown(lab, &["appliances"]).await?;
            let page: Value = serde_json::from_str(&lab::http::get(address, "/status.json").await?.text())?;
            let found = [
                &status["answers"][0]["version"],
                &status["node_versions"]["node-b"],
                &nodes["nodes"][0]["version"],
                &appliances["appliances"][0]["version"],
                &page["version"],
                &page["nodes"][0]["version"],
            ];
            ensure!(found == [version; 6] && status["incomplete_upgrade"] == "", "{found:?}, {status}");
            Ok(())
        })
        .await?;
        for list in ["nodes", "appliances"] {
            expect(lab, &[list], &["VERSION", version]).await?;
        }
        let lines = [format!("server version     {version}\n"), format!("2 with {version}\n")];
        expect(lab, &["status"], &[&lines[0], &lines[1]]).await?;
        let info = lab.csi("node-a")?.identity().get_plugin_info(GetPluginInfoRequest {}).await?;
        ensure!(info.get_ref().vendor_version == version, "{info:?}");

        lab.kill("node-a")?;
        eventually("a node without a session has no version", async || {
            ensure!(shown(lab, &["nodes"]).await?["nodes"][0]["version"].is_null());
            Ok(())
        })
        .await?;
        lab.start_again("node-a").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_say_what_was_not_found_and_what_kind_a_volume_is() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster().controllers(1), async |lab| {
        let csi = lab.csi("controller-0")?;
        let disk = ConnectedVolume::create(lab, &csi, "disk", "node-a").await?.id;
        let snapshot = retry("snapshot", || csi.snapshot("night", &disk)).await?;
        let mut request = create("restore", MIB);
        request.volume_content_source = Some(of_snapshot(&snapshot.snapshot_id));
        request.volume_capabilities[0].access_mode =
            Some(AccessMode { mode: Mode::MultiNodeReaderOnly.into() });
        let restore = retry("restore", || csi.create(request.clone())).await?.volume_id;
        let rows: [(&[&str], &str, bool); 12] = [
            (&["volumes", "wbe"], r#"No volume matches "wbe"."#, true),
            (&["volumes", "node-a"], "--node", true),
            (&["snapshots", "-n", "vsm"], r#"No snapshot matches the namespace "vsm"."#, true),
            (&["migrations", "wbe"], "No migration matches", true),
            (&["volumes", "--node", "node-a"], &disk, true),
            (&["volumes", "--node", "node-a"], &restore, false),
            (&["volumes", "--node", "node-x"], "node node-x is unknown", true),
            (&["volume", &disk], "fsType", false),
            (&["volume", &disk, "-o", "json"], r#""read_only_restore": false"#, true),
            (&["volume", &restore, "-o", "json"], r#""read_only_restore": true"#, true),
            (&["volume", &restore], "may give it up", true),
            (&["replicas", "add", "controller-3", "127.0.0.1"], "is not host:port", true),
        ];
        let mut wrong = Vec::new();
        for (words, text, is_printed) in rows {
            let output = ctl(lab, words).await?;
            let printed = output.stdout + &output.stderr;
            wrong.extend((printed.contains(text) != is_printed).then(|| format!("{words:?}: {printed}")));
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_free_space_is_what_a_new_volume_can_get() -> Result<()> {
    let closed = Server {
        capacity_bytes: Some(1 << 30),
        settings: toml::toml! { closed = true },
        ..Server::named("old")
    };
    let overcommitted = Server { capacity_bytes: Some(1 << 50), ..Server::named("thin") };
    Lab::run_on(Cluster::builder().controllers(1).server(closed).server(overcommitted), async |lab| {
        expect(lab, &["pools"], &["1 GiB  ", " 0 B ", "1 PiB (", " preallocated)"]).await?;
        let all = shown(lab, &["appliances"]).await?;
        let [old, thin] = [1, 2].map(|index| &all["appliances"][index]["space"]);
        ensure!(
            old["free_bytes"] == 1 << 30
                && old["available_bytes"] == 0
                && old["available_preallocated_bytes"] == 0,
            "{old}"
        );
        ensure!(thin["available_preallocated_bytes"].as_u64() <= thin["writable_bytes"].as_u64(), "{thin}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_without_its_disk_is_one_problem_which_its_volumes_have_too() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster().controllers(1).status_pages(), async |lab| {
        let (csi, pool) = (lab.csi("controller-0")?, lab.server_config().directory);
        retry("create", || csi.create(create("disk", MIB))).await?;
        fs::rename(pool.join(".rds-csi/format"), pool.join(".rds-csi/away"))?;
        expect(lab, &["status", "-o", "json"], &["cannot compare"]).await?;
        expect(lab, &["status"], &["errors: 1,", "pool_unavailable", "mount the pool's disk"]).await?;
        let url = lab.page_url("controller-0").context("no page")?;
        let address = url.trim_start_matches("http://").trim_end_matches('/');
        eventually("the page has the cause once, and first", async || {
            let page: Value = serde_json::from_str(&lab::http::get(address, "/status.json").await?.text())?;
            let (problems, cause) = (&page["problems"], pool.display().to_string());
            let has_cause = |problem: &Value| problem.as_str().is_some_and(|text| text.starts_with(&cause));
            let of_volume = &page["volumes"][0]["problem"];
            ensure!(
                has_cause(&problems[0]) && problems[1].is_null() && has_cause(of_volume),
                "{problems}, {of_volume}"
            );
            Ok(())
        })
        .await?;
        expect(lab, &["volumes"], &["is not a pool"]).await?;
        Ok(fs::rename(pool.join(".rds-csi/away"), pool.join(".rds-csi/format"))?)
    })
    .await
}

/// A program whose output is read while it runs.
struct Running {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(arguments: &[&str]) -> Result<Self> {
        let mut command = Command::new(tools::rds_csi()?);
        let mut process = command.args(arguments).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let lines = BufReader::new(process.stdout.take().context("no pipe")?).lines();
        Ok(Self { process, lines })
    }

    /// The next line with this text.
    async fn line_with(&mut self, text: &str) -> Result<String> {
        let find = async {
            loop {
                let line = self.lines.next_line().await?.context("the program has ended")?;
                if line.contains(text) {
                    return Ok(line);
                }
            }
        };
        timeout(Duration::from_millis(4 * PATIENCE_MS), find)
            .await
            .with_context(|| format!("no line has {text:?}"))?
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_outlasts_an_outage_and_ends_with_its_reader() -> Result<()> {
    Lab::run(async |lab| {
        let access = lab.operator_access().display().to_string();
        let mut watch = Running::start(&["ctl", "--config", &access, "status", "--watch"])?;
        watch.line_with("routeros at 127.0.0.1 answers").await?;
        let simulator = lab.simulator();
        lab.kill(simulator)?;
        watch.line_with("does NOT answer").await?;
        lab.controllers().iter().try_for_each(|name| lab.kill(name))?;
        watch.line_with("no replica could answer").await?;
        lab.controllers().iter().try_for_each(|name| lab.start(name))?;
        lab.start(simulator)?;
        watch.line_with("routeros at 127.0.0.1 answers").await?;
        drop(watch.lines);
        ensure!(timeout(Duration::from_millis(PATIENCE_MS), watch.process.wait()).await??.success());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_has_samples_and_prints_the_address_of_its_page() -> Result<()> {
    let mut dev = Running::start(&["dev"])?;
    dev.line_with("was killed with SIGKILL").await?;
    dev.line_with("recorded the migration as a success").await?;
    let line = dev.line_with("http://").await?;
    let address =
        line.trim().strip_prefix("http://").and_then(|rest| rest.split('/').next()).context("no address")?;
    eventually("the page has the samples", async || {
        let page: Value = serde_json::from_str(&lab::http::get(address, "/status.json").await?.text())?;
        let counts = ["volume_count", "snapshot_count", "migration_count"].map(|count| page[count].as_u64());
        ensure!(counts == [Some(4), Some(2), Some(3)] && page["problems"] == json!([]), "{page}");
        ensure!(
            page["migrations"][0]["phase"] == "Active" && page["migrations"][0]["names"]["vms"][0] == "web",
            "{page}"
        );
        Ok(())
    })
    .await?;
    eventually("the samples have a small pool", async || {
        let page: Value = serde_json::from_str(&lab::http::get(address, "/status.json").await?.text())?;
        ensure!(page["appliances"][0]["space"]["total_bytes"] == 8_u64 << 30, "{page}");
        Ok(())
    })
    .await?;
    let offered = dev.line_with("volume web").await?;
    let words = Vec::from_iter(offered.split_whitespace().skip(1));
    eventually("the offered command works", async || Running::start(&words)?.line_with("vms/web-root").await)
        .await?;
    // It removes its directory only if it can stop in order.
    let pid = dev.process.id().and_then(|pid| rustix::process::Pid::from_raw(pid.try_into().ok()?));
    rustix::process::kill_process(pid.context("dev has ended")?, rustix::process::Signal::INT)?;
    ensure!(dev.process.wait().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn validate_judges_settings_and_starts_nothing() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster().controllers(1), async |lab| {
        // These programs are running, so a second one could not start.
        for (kind, name) in
            [("controller", "controller-0"), ("node", "node-a"), ("storage-server", STORAGE_SERVER)]
        {
            let (valid, wrong) = (lab.config_path(name), lab.directory().join("wrong.toml"));
            fs::write(&wrong, format!("colour = 1\n{}", fs::read_to_string(&valid)?))?;
            for (file, status, text) in [(valid, 0, "is valid"), (wrong, 2, "colour")] {
                let output = Command::new(tools::rds_csi()?)
                    .args(["validate", kind, "--config"])
                    .arg(file)
                    .output()
                    .await?;
                let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
                ensure!(output.status.code() == Some(status) && printed.contains(text), "{kind}: {printed}");
            }
        }
        Ok(())
    })
    .await
}
