//! The snapshots that Kubernetes knows. They are listed on demand, not watched: only the search for orphans needs them.

use std::collections::BTreeSet;

use kube::Client;
use kube::api::ListParams;
use serde_json::Value;

use crate::reader::{self, Item, ReadError};
use crate::watch::{LIST_PAGE, LIST_TIMEOUT};

const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";

/// The handles in all VolumeSnapshotContents of the driver. Each member of a group has one, too.
pub async fn snapshot_handles(client: &Client, driver: &str) -> Result<BTreeSet<String>, String> {
    let mut handles = BTreeSet::new();
    let each = |item: Item| -> Result<(), ReadError> {
        let content: Value = item.parse()?;
        if content["spec"]["driver"] == driver {
            let places = [&content["spec"]["source"], &content["status"]];
            handles.extend(
                places.into_iter().filter_map(|place| place["snapshotHandle"].as_str()).map(str::to_owned),
            );
        }
        Ok(())
    };
    reader::list(client, CONTENTS, ListParams::default().limit(LIST_PAGE), LIST_TIMEOUT, each).await?;
    Ok(handles)
}
