//! The command `guard-uninstall`, which the chart runs before Helm removes the driver.

use anyhow::{Context, anyhow};
use clap::Args;
use commands::Failure;
use observer::{Collection, Requests};
use serde_json::Value;

/// In the message.
const NAMED_VOLUMES: usize = 5;

#[derive(Debug, Args)]
pub struct GuardArguments {
    /// The command with which Helm takes the release for installed again, for the message
    #[arg(long, value_name = "COMMAND", default_value = "helm rollback RELEASE REVISION")]
    resume: String,
    /// Use a simulated API server instead of the pod's cluster
    #[arg(long, hide = true, value_name = "URL")]
    simulated_api_server: Option<String>,
}

/// Fails while the driver has volumes, and if that is unknown.
pub async fn guard(arguments: &GuardArguments) -> Result<(), Failure> {
    let client = arguments
        .simulated_api_server
        .as_deref()
        .map_or_else(observer::connect, observer::connect_anonymously);
    let volumes =
        Requests(client.context("cannot reach Kubernetes")?).list(Collection::PERSISTENT_VOLUMES, None).await;
    refusal(&volumes.context("cannot list the PersistentVolumes")?, &arguments.resume)
        .map_or(Ok(()), |why| Err(anyhow!(why).into()))
}

fn refusal(volumes: &[Value], resume: &str) -> Option<String> {
    let own = volumes.iter().filter(|volume| volume["spec"]["csi"]["driver"] == csi::DRIVER_NAME);
    let names = Vec::from_iter(own.map(|volume| volume["metadata"]["name"].as_str().unwrap_or_default()));
    (!names.is_empty()).then(|| {
        format!(
            "the driver still has PersistentVolumes ({} in all): {}. Without it, their pods can neither start nor end. Delete \
             their claims first; or, to keep the volumes for a later installation, run `helm uninstall` with --no-hooks. \
             To keep the driver, run `{resume}`: until then, Helm refuses upgrades",
            names.len(),
            names[..names.len().min(NAMED_VOLUMES)].join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_drivers_own_volumes_prevent_its_removal() {
        let volume = |name: &str, spec: Value| json!({"metadata": {"name": name}, "spec": spec});
        let mut all = vec![
            volume("ledger-0", json!({"hostPath": {"path": "/var/lib/rds-csi"}})),
            volume("pvc-other", json!({"csi": {"driver": "other.example"}})),
        ];
        assert_eq!(refusal(&all, ""), None);
        all.push(volume("pvc-1", json!({"csi": {"driver": csi::DRIVER_NAME}})));
        assert!(refusal(&all, "").unwrap().contains("(1 in all): pvc-1."));
    }
}
