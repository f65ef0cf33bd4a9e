//! Runs csi-sanity and parses its report. No spec is excluded.

mod report;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::Csi;
use proto::csi::v1::controller_service_capability::Type as ControllerCapability;
use proto::csi::v1::node_service_capability::Type as NodeCapability;
use proto::csi::v1::plugin_capability::Type as PluginCapability;
use proto::csi::v1::{
    ControllerGetCapabilitiesRequest, GetPluginCapabilitiesRequest, NodeGetCapabilitiesRequest,
};
use tokio::process::Command;
use tokio::time::timeout;

pub use report::{Capability, Report};

const VOLUME_BYTES: u64 = 64 << 20;

/// Size after an expansion.
const EXPANDED_BYTES: u64 = 96 << 20;

/// The parameters of a run of csi-sanity.
#[derive(Debug, Clone)]
pub struct Sanity {
    /// Path of csi-sanity.
    pub program: PathBuf,
    /// The Node service, as a gRPC address.
    pub node: String,
    /// The Controller service, as a gRPC address.
    pub controller: String,
    /// `mount` or `block`.
    pub access_type: &'static str,
    /// Directory on the node for staging and target paths.
    pub paths: PathBuf,
    /// Local directory for the report.
    pub directory: PathBuf,
    /// Programs that manage paths on a node that is not this machine.
    pub path_commands: Option<PathCommands>,
    /// The parameter `pools` of the volumes' class.
    pub pools: Option<String>,
    /// Time limit in seconds.
    pub limit_s: u64,
}

/// Programs that csi-sanity calls with a path on the node.
#[derive(Debug, Clone)]
pub struct PathCommands {
    /// Creates the path, and prints it.
    pub create: PathBuf,
    /// Removes the path.
    pub remove: PathBuf,
    /// Prints the type of the path: `file`, `directory`, `not_found` or `other`.
    pub check: PathBuf,
}

impl Sanity {
    /// Runs csi-sanity, and prints its output.
    pub async fn run(&self) -> Result<Report> {
        let report = self.directory.join("csi-sanity.json");
        let mut command = Command::new(&self.program);
        if let Some(pools) = &self.pools {
            let class = self.directory.join("class.yaml");
            fs::write(&class, format!("pools: {pools}\n"))?;
            command.arg("--csi.testvolumeparameters").arg(class);
        }
        let attributes = self.directory.join("attributes.yaml");
        fs::write(&attributes, "writeIops: 5k\nreadBytesPerSecond: 100Mi\n")?;
        command.arg("--csi.testvolumemutableparameters").arg(attributes);
        let child = command
            .args(self.arguments(&report))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start csi-sanity")?;
        let output = timeout(Duration::from_secs(self.limit_s), child.wait_with_output())
            .await
            .with_context(|| format!("csi-sanity ran for more than {} s", self.limit_s))?
            .context("cannot wait for csi-sanity")?;
        // The output contains the failures and a summary.
        println!("{}", String::from_utf8_lossy(&output.stdout));
        let text = fs::read_to_string(&report)
            .with_context(|| format!("csi-sanity ({}) wrote no report", output.status))?;
        let report = Report::parse(&text)?;
        ensure!(
            output.status.success() == report.failed.is_empty(),
            "the exit status of csi-sanity and its report disagree: {}, {:?}",
            output.status,
            report.failed
        );
        Ok(report)
    }

    fn arguments(&self, report: &Path) -> Vec<String> {
        let mut arguments =
            vec!["--csi.testnodevolumeattachlimit".to_owned(), "--ginkgo.no-color".to_owned()];
        let mut add = |flag: &str, value: String| arguments.extend([format!("--{flag}"), value]);
        let shown = |path: &Path| path.display().to_string();
        add("csi.endpoint", self.node.clone());
        add("csi.controllerendpoint", self.controller.clone());
        add("csi.mountdir", shown(&self.paths.join("mount")));
        add("csi.stagingdir", shown(&self.paths.join("staging")));
        add("csi.testvolumeaccesstype", self.access_type.to_owned());
        add("csi.testvolumesize", VOLUME_BYTES.to_string());
        add("csi.testvolumeexpandsize", EXPANDED_BYTES.to_string());
        add("ginkgo.json-report", shown(report));
        if let Some(commands) = &self.path_commands {
            for kind in ["mount", "staging"] {
                add(&format!("csi.create{kind}pathcmd"), shown(&commands.create));
                add(&format!("csi.remove{kind}pathcmd"), shown(&commands.remove));
            }
            add("csi.checkpathcmd", shown(&commands.check));
        }
        arguments
    }
}

/// All capabilities that the driver advertises.
pub async fn advertised(controller: &Csi, node: &Csi) -> Result<BTreeSet<Capability>> {
    let mut found = BTreeSet::new();
    let plugin = controller.identity().get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await?;
    for capability in plugin.into_inner().capabilities {
        if let Some(PluginCapability::Service(service)) = capability.r#type {
            found.insert(Capability::Plugin(service.r#type));
        }
    }
    let request = ControllerGetCapabilitiesRequest {};
    for capability in
        controller.controller().controller_get_capabilities(request).await?.into_inner().capabilities
    {
        if let Some(ControllerCapability::Rpc(rpc)) = capability.r#type {
            found.insert(Capability::Controller(rpc.r#type));
        }
    }
    for capability in
        node.node().node_get_capabilities(NodeGetCapabilitiesRequest {}).await?.into_inner().capabilities
    {
        if let Some(NodeCapability::Rpc(rpc)) = capability.r#type {
            found.insert(Capability::Node(rpc.r#type));
        }
    }
    ensure!(found.len() > 10, "the driver advertises only {found:?}");
    Ok(found)
}
