//! The node's labels that are its topology (`topology_keys`). A controller reads them from Kubernetes.
//!
//! If NodeGetInfo fails, kubelet removes the driver from the node until the registrar has restarted, which can take five minutes. So
//! the last answer is saved, and used while no controller answers. kubelet refuses a value that differs from the node's label.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::fs;
use tokio::time::Instant;
use tonic::Status;
use types::NodeId;

use crate::gateway::{Gateway, GatewayError};

/// How long the controllers are asked if there are saved labels: long enough to pass over a replica that hangs.
const ASK_LIMIT: Duration = Duration::from_secs(7);

type Labels = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct Saved {
    /// A clone of the machine has the file too.
    node: NodeId,
    labels: Labels,
}

pub(crate) struct NodeLabels {
    pub(crate) node: NodeId,
    pub(crate) keys: Vec<String>,
    pub(crate) file: PathBuf,
}

impl NodeLabels {
    pub(crate) async fn read(&self, gateway: &Gateway, until: Instant) -> Result<Labels, Status> {
        let (node, saved) = (&self.node, self.saved().await);
        let until = if saved.is_some() { until.min(tasks::now() + ASK_LIMIT) } else { until };
        let labels = match (gateway.labels(&self.keys, until).await, &saved) {
            (Ok(labels), _) => labels,
            (Err(error @ GatewayError::NoAnswer { .. }), Some(labels)) => {
                tracing::warn!(%node, %error, ?labels, "using the saved labels as the node's topology");
                labels.clone()
            }
            (Err(error), _) => return Err(Status::unavailable(format!("topology_keys: {error}"))),
        };
        if saved.as_ref() != Some(&labels)
            && let Err(error) = self.save(&labels).await
        {
            tracing::warn!(file = %self.file.display(), %error, "cannot save the node's labels");
        }
        // The provisioner expects the same keys on all nodes.
        match self.keys.iter().find(|key| !labels.contains_key(*key)) {
            Some(key) => Err(Status::failed_precondition(format!(
                "topology_keys: node {node} has no label {key}; add it"
            ))),
            None => Ok(labels),
        }
    }

    /// `None` unless the file is intact, is of this node, and has all keys.
    async fn saved(&self) -> Option<Labels> {
        let saved = serde_json::from_slice::<Saved>(&fs::read(&self.file).await.ok()?).ok();
        let labels = saved.filter(|saved| saved.node == self.node)?.labels;
        self.keys.iter().map(|key| Some((key.clone(), labels.get(key)?.clone()))).collect()
    }

    /// Writes in place: the old content is outdated, and an incomplete file is ignored.
    async fn save(&self, labels: &Labels) -> io::Result<()> {
        let saved = Saved { node: self.node.clone(), labels: labels.clone() };
        fs::write(&self.file, serde_json::to_vec(&saved)?).await?;
        fs::File::open(&self.file).await?.sync_all().await
    }
}
