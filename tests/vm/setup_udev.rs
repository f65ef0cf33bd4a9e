//! The chart's rule for udev, on a server that connects its own export as a node would.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::tools;
use tests::vm::DebianMachine;

/// It needs the export of `attach_a_volume`, and undoes its changes to the system.
pub(crate) async fn hides_a_guests_disks(server: &DebianMachine) -> Result<()> {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy");
    let rendered = Command::new(tools::helm()?)
        .args(["template", "rds-csi", "./chart", "--namespace=rds-csi", "--kube-version=1.32.0"])
        .args(["--values=manifests.values.yaml", "--show-only=templates/node/daemonset.yaml"])
        .current_dir(deploy)
        .output()?;
    ensure!(rendered.status.success(), "{rendered:?}");
    let plugins: Value = serde_saphyr::from_str(&String::from_utf8(rendered.stdout)?)?;
    let quoted = |field: &str| -> Result<String> {
        let value = plugins.pointer(&format!("/spec/template/spec/initContainers/0/{field}"));
        let text = value.and_then(Value::as_str).context("the chart does not write the rule")?;
        Ok(format!("'{}'", text.replace('\'', r"'\''")))
    };
    let (rule, command) = (quoted("env/0/value")?, quoted("command/2")?);
    let script = include_str!("setup_udev.sh");
    server.sh(&format!("export RULE={rule} COMMAND={command}\n{script}")).await.map(drop)
}
