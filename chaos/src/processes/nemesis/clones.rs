//! Clones a node: a second plugin runs with the node's name, certificate and host NQN, but another boot ID
//! and its own connections. The clone's kubelet stages the same volumes as the original's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use certificates::CertificateFiles;
use csi_client::{Csi, Kubelet};
use invariants::history::Installed;
use proto::leader::v1::SightsRequest;
use proto::leader::v1::leader_client::LeaderClient;
use proto::leader::v1::node_sight::Sight;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};
use toml::Value;
use tonic::transport::Endpoint;
use uuid::Uuid;

use super::{FaultOutcome, Nemesis};
use crate::processes::lab::{LOG_FILTER, Lab};

/// How long the original and the clone run at the same time, in ms.
const BOTH_RUN_MS: std::ops::Range<u64> = 1_500..4_000;
/// Timeout of the clone's kubelet calls, and the pause between two rounds through its volumes.
const CALL_LIMIT: Duration = Duration::from_millis(800);
const PAUSE: Duration = Duration::from_millis(100);

/// How long a node may take to reach the leader after the previous fault.
const RECONNECT_LIMIT: Duration = Duration::from_secs(6);
/// Time limit for a requested report. The leader waits longer, and then answers with an old one.
const REPORT_LIMIT: Duration = Duration::from_millis(400);

/// A running clone of a node.
pub(in crate::processes) struct Clone {
    plugin: Child,
    directory: PathBuf,
    socket: PathBuf,
}

impl Nemesis {
    pub(super) async fn clone_node(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_node() else { return Ok(self.skipped("a node")) };
        // The previous fault may have silenced the node for as long as a reboot takes.
        let until = Instant::now() + RECONNECT_LIMIT;
        while !is_reporting(&self.lab, &target).await? {
            if Instant::now() >= until {
                return Ok(self.skipped(&target));
            }
            sleep(PAUSE).await;
        }
        let number = self.lab.recorder.next_clone(&target);
        let mut clone = Clone::boot(&self.lab, &target, number)?;
        let at = self.lab.recorder.now();
        let until = Instant::now() + Duration::from_millis(self.random.random_range(BOTH_RUN_MS));
        while Instant::now() < until {
            clone.run_pods(&self.lab, &target).await?;
            sleep(PAUSE).await;
        }
        let is_running = clone.plugin.try_wait().context("cannot check a clone's process")?.is_none();
        clone.plugin.kill().context("cannot kill a clone")?;
        clone.plugin.wait().context("cannot wait for a clone's exit")?;
        self.lab.recorder.clone_ended(&target, number, clone.connected()?);
        // A clone that refused to run has still tested the fault.
        let installed = if is_running { Installed::Yes } else { Installed::Indeterminate };
        Ok(vec![FaultOutcome { target, at, installed, hit_leader: false, healed: true }])
    }
}

/// Whether the node answers the leader's request for a report.
async fn is_reporting(lab: &Lab, node: &str) -> Result<bool> {
    let Some(leader) = lab.watch.leader() else { return Ok(false) };
    // Only a replica may ask, so this uses the leader's certificate.
    let settings = Value::Table(settings_of(lab, &leader.name)?);
    let setting = |path: &[&str]| {
        let value = path.iter().try_fold(&settings, |table, key| table.get(key));
        value.and_then(Value::as_str).with_context(|| format!("the leader has no setting {}", path.join(".")))
    };
    let file = |name: &str| setting(&["tls", name]).map(PathBuf::from);
    let own = CertificateFiles { cert: file("cert")?, key: file("key")? };
    let mut client = LeaderClient::new(tests::tls_channel(setting(&["listen"])?, &file("ca")?, Some(&own))?);
    let request =
        SightsRequest { volume_id: "none".to_owned(), node_ids: vec![node.to_owned()], look_again: true };
    let Ok(Ok(reply)) = timeout(REPORT_LIMIT, client.sights(request)).await else { return Ok(false) };
    Ok(reply.get_ref().sights.iter().any(|node| matches!(node.sight, Some(Sight::Absent(_)))))
}

fn settings_of(lab: &Lab, process: &str) -> Result<toml::Table> {
    let file = lab.cluster().config_path(process);
    let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    text.parse().with_context(|| format!("cannot parse {}", file.display()))
}

/// The state directory of a node's clone.
pub(in crate::processes) fn directory(lab: &Lab, node: &str, number: u32) -> PathBuf {
    lab.directory().join(format!("{node}-clone-{number}"))
}

impl Clone {
    /// Starts the clone with the node's settings, except those that two processes on one machine cannot
    /// share.
    fn boot(lab: &Lab, node: &str, number: u32) -> Result<Self> {
        let directory = directory(lab, node, number);
        let (kubelet, socket) = (directory.join("kubelet"), directory.with_extension("sock"));
        fs::create_dir_all(&kubelet).with_context(|| format!("cannot create {}", kubelet.display()))?;
        let mut settings = settings_of(lab, node)?;
        let shown = |path: &Path| Value::String(path.display().to_string());
        settings.insert("boot_id".to_owned(), Value::String(Uuid::new_v4().to_string()));
        settings.insert("csi_socket".to_owned(), Value::String(format!("unix://{}", socket.display())));
        settings.insert("metrics_address".to_owned(), Value::String("127.0.0.1:0".to_owned()));
        settings.insert("kubelet_directory".to_owned(), shown(&kubelet));
        let fabric = settings.get_mut("fabric").and_then(Value::as_table_mut);
        fabric
            .context("the node's settings have no [fabric] table")?
            .insert("directory".to_owned(), shown(&directory));
        let file = directory.with_extension("toml");
        fs::write(&file, settings.to_string()).with_context(|| format!("cannot write {}", file.display()))?;
        let log = directory.with_extension("log");
        let log = fs::File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let plugin = Command::new(&lab.program)
            .args(["--log-format", "human", "--log", LOG_FILTER, "node", "--exit-with-parent", "--config"])
            .arg(&file)
            .args(["--node-id", node])
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot start a clone")?;
        Ok(Self { plugin, directory, socket })
    }

    /// Stages the volumes that the original's kubelet staged and that are still connected there.
    async fn run_pods(&self, lab: &Lab, node: &str) -> Result<()> {
        let address = format!("unix://{}", self.socket.display());
        let channel =
            Endpoint::from_shared(address).context("invalid socket path of a clone")?.connect_lazy();
        let plugin = Csi::new(channel).within(CALL_LIMIT);
        for (volume, published) in lab.recorder.staged_on(node) {
            if !lab.cluster().is_connected(node, &volume.id) {
                continue;
            }
            let kubelet = Kubelet::new(plugin.clone(), &self.directory.join("kubelet"), volume);
            kubelet.create_directories().context("cannot create the directories of a clone's kubelet")?;
            // The plugin must refuse this. If it does not, the clone's journal shows the connection.
            if kubelet.stage(&published).await.is_ok() {
                tracing::warn!(node, volume = kubelet.volume.id, "staged the volume on a clone");
            }
        }
        Ok(())
    }

    /// The volumes that the clone has connected.
    fn connected(&self) -> Result<Vec<String>> {
        let directory = self.directory.join("connected");
        let Ok(entries) = fs::read_dir(&directory) else { return Ok(Vec::new()) };
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }
}
