//! Claims and attachments, as Kubernetes shows them.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, WAIT, path};
use crate::driver;

pub(crate) const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

impl Cluster {
    /// Creates a claim, and returns the name of its PersistentVolume, which is also the volume's ID.
    pub(crate) async fn claim(&self, claim: &Value) -> Result<String> {
        self.api.create(claim, false).await?.accepted().context("cannot create a claim")?;
        let name = claim["metadata"]["name"].as_str().context("a claim without a name")?;
        self.eventually(&format!("the claim {name} is bound"), async || {
            let found = self.api.get(&format!("{}/{name}", path("persistentvolumeclaims"))).await?;
            ensure!(found["status"]["phase"] == "Bound", "{}", found["status"]);
            Ok(found["spec"]["volumeName"].as_str().context("no volume")?.to_owned())
        })
        .await
    }

    /// The ID of a bound claim's volume.
    pub(crate) fn volume_of(&self, claim: &str) -> Result<String> {
        self.in_namespace(&["get", "pvc", claim, "--output=jsonpath={.spec.volumeName}"])
    }

    /// Waits until all claims are bound.
    pub(crate) fn all_bound(&self) -> Result<()> {
        let is_bound = "--for=jsonpath={.status.phase}=Bound";
        self.in_namespace(&["wait", is_bound, "pvc", "--all", WAIT]).map(drop)
    }

    /// Requests another size for the claim.
    pub(crate) async fn expand(&self, claim: &str, size: &str) -> Result<()> {
        let more = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        self.api.patch(&format!("{}/{claim}", path("persistentvolumeclaims")), &more).await.map(drop)
    }

    /// Deletes all claims, and waits until the appliance has no volume.
    pub(crate) async fn delete_claims(&self) -> Result<()> {
        self.in_namespace(&["delete", "pvc", "--all", "--timeout=60s"])?;
        self.eventually("the appliance has no volumes", async || {
            let appliance = self.appliance()?;
            ensure!(appliance.is_empty(), "{appliance:?}");
            Ok(())
        })
        .await
    }

    /// Waits until the ledger and the appliance have no volume and no snapshot.
    pub(crate) async fn all_deleted(&self) -> Result<()> {
        self.eventually("all volumes and snapshots are deleted", async || {
            for what in ["volumes", "snapshots", "orphans"] {
                let found = self.ctl(&[what], None)?;
                ensure!(found[what] == json!([]), "{found}");
            }
            Ok(())
        })
        .await
    }

    pub(crate) async fn attachment(&self, volume: &str, node: &str) -> Result<Value> {
        let of_both = |one: &Value| {
            one["spec"]["source"]["persistentVolumeName"] == volume && one["spec"]["nodeName"] == node
        };
        let found = self.api.list(ATTACHMENTS).await?.into_iter().find(of_both);
        found.with_context(|| format!("no VolumeAttachment of {volume} to {node}"))
    }

    /// Waits until the attachment to the node is refused with a message that contains `words`, and returns
    /// the message.
    pub(crate) async fn refused(&self, volume: &str, node: &str, words: &[&str]) -> Result<String> {
        self.eventually(&format!("{volume} is refused on {node} with {words:?}"), async || {
            let found = self.attachment(volume, node).await?;
            ensure!(found["status"]["attached"] != true, "attached");
            let message = found["status"]["attachError"]["message"].as_str().unwrap_or_default();
            ensure!(!message.is_empty() && words.iter().all(|word| message.contains(word)), "{message:?}");
            Ok(message.to_owned())
        })
        .await
    }

    /// Waits until there is no VolumeAttachment of the volume to the node.
    pub(crate) async fn detached(&self, volume: &str, node: &str) -> Result<()> {
        self.eventually(&format!("{volume} is detached from {node}"), async || {
            ensure!(self.attachment(volume, node).await.is_err(), "the VolumeAttachment still exists");
            Ok(())
        })
        .await
    }

    /// Waits until there is no VolumeAttachment to the node.
    pub(crate) async fn none_attached_to(&self, node: &str) -> Result<()> {
        self.eventually(&format!("the volumes are detached from {node}"), async || {
            let left =
                self.api.list(ATTACHMENTS).await?.into_iter().find(|one| one["spec"]["nodeName"] == node);
            ensure!(left.is_none(), "{left:?}");
            Ok(())
        })
        .await
    }

    /// Waits until there is no VolumeAttachment.
    pub(crate) async fn all_detached(&self) -> Result<()> {
        self.eventually("the volumes are detached", async || {
            let left = self.api.list(ATTACHMENTS).await?;
            ensure!(left.is_empty(), "{} VolumeAttachments are left", left.len());
            Ok(())
        })
        .await
    }

    /// Waits until the claim has events of the driver with at least these reasons.
    pub(crate) async fn events(&self, claim: &str, wanted: &[&str]) -> Result<()> {
        let path = format!("{}?fieldSelector=involvedObject.name={claim}", path("events"));
        self.eventually(&format!("{claim} has the events {wanted:?}"), async || {
            let events = self.api.list(&path).await?;
            let ours = events.iter().filter(|event| event["source"]["component"] == driver::NAME);
            let reasons: Vec<_> = ours.filter_map(|event| event["reason"].as_str()).collect();
            ensure!(wanted.iter().all(|reason| reasons.contains(reason)), "{reasons:?}");
            Ok(())
        })
        .await
    }
}
