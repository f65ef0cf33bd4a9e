//! The snapshots that Kubernetes knows. They are listed on demand, not watched: only the search for orphans needs them.

use std::collections::BTreeSet;

use kube::api::ListParams;
use kube::core::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use text::with_causes;
use tokio::time::timeout;

use crate::watch::{LIST_PAGE, LIST_TIMEOUT};

/// The handles in all VolumeSnapshotContents of the driver. Each member of a group has one, too.
pub async fn snapshot_handles(client: &Client, driver: &str) -> Result<BTreeSet<String>, String> {
    let kind = GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", "VolumeSnapshotContent");
    let api: Api<DynamicObject> = Api::all_with(client.clone(), &ApiResource::from_gvk(&kind));
    let (mut handles, mut parameters) = (BTreeSet::new(), ListParams::default().limit(LIST_PAGE));
    loop {
        let page = timeout(LIST_TIMEOUT, api.list(&parameters)).await.map_err(|error| error.to_string())?;
        let page = page.map_err(|error| with_causes(error.to_string(), &error))?;
        for content in
            page.items.iter().map(|item| &item.data).filter(|content| content["spec"]["driver"] == driver)
        {
            let places = [&content["spec"]["source"], &content["status"]];
            handles.extend(
                places.into_iter().filter_map(|place| place["snapshotHandle"].as_str()).map(str::to_owned),
            );
        }
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(handles);
        }
    }
}
