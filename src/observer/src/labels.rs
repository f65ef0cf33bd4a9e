//! A node's labels. They are read on demand, not watched: a node plugin asks for them when kubelet registers it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use text::with_causes;
use types::NodeId;

pub async fn node_labels(client: &Client, node: &NodeId) -> Result<BTreeMap<String, String>, String> {
    let found = Api::<Node>::all(client.clone()).get(node.as_str()).await;
    Ok(found.map_err(|error| with_causes(error.to_string(), &error))?.metadata.labels.unwrap_or_default())
}
