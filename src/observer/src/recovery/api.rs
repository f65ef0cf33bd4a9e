//! Requests with a time limit.

use std::time::Duration;

use kube::Client;
use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, Preconditions};
use kube::core::Request;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;
use types::{NodeId, PodRef};

use super::objects::Pod;
use crate::reader::{self, BuiltRequest, Item, ReadError, Reader};

/// Short, because the API server behind an open connection may have died with the node.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;
const NODES: &str = "/api/v1/nodes";
/// Attempts to change a node that others change too.
const NODE_ATTEMPTS: u32 = 5;

pub(super) struct JsonApi(pub(super) Client);

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl JsonApi {
    /// `None` after a refusal with one of the `expected` codes.
    async fn send(&self, request: BuiltRequest, expected: &[u16]) -> Result<Option<Item>, String> {
        let request = request.map_err(|error| error.to_string())?;
        let what = format!("{} {}", request.method(), request.uri().path());
        let reading = async { Reader::open(&self.0, Ok(request), TIMEOUT).await?.object().await };
        match timeout(TIMEOUT, reading).await.unwrap_or(Err(ReadError::TimedOut(TIMEOUT))) {
            Ok(item) => Ok(Some(item)),
            Err(ReadError::Refused(status)) if expected.contains(&status.code) => Ok(None),
            Err(error) => Err(format!("{what}: {error}")),
        }
    }

    /// `None` if there is no such object.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        collection: &str,
        name: &str,
    ) -> Result<Option<T>, ReadError> {
        let found = self.send(Request::new(collection).get(name, &GetParams::default()), &[NOT_FOUND]).await;
        found.map_err(ReadError::Other)?.map(|item| item.parse()).transpose()
    }

    /// It may take up to `limit` while the answer keeps arriving.
    pub(super) async fn list(
        &self,
        collection: &str,
        parameters: ListParams,
        limit: Duration,
        each: impl FnMut(Item) -> Result<(), ReadError>,
    ) -> Result<(), String> {
        let listed = timeout(limit, reader::list(&self.0, collection, parameters, TIMEOUT, each)).await;
        let listed = listed.unwrap_or(Err(ReadError::TimedOut(limit)));
        listed.map(drop).map_err(|error| format!("GET {collection}: {error}"))
    }

    pub(super) async fn pod(&self, namespace: &str, name: &str) -> Result<Option<Pod>, ReadError> {
        self.get(&format!("/api/v1/namespaces/{namespace}/pods"), name).await
    }

    pub(super) async fn pod_with_only_phase(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Pod>, String> {
        let request =
            Request::new(format!("/api/v1/namespaces/{namespace}/pods")).get(name, &GetParams::default());
        Ok(self.send(request, &[NOT_FOUND]).await?.as_ref().map(Pod::with_only_phase).transpose()?)
    }

    /// Spares a later pod of the same name, as a StatefulSet creates.
    pub(super) async fn delete_pod(&self, pod: &PodRef) -> Result<(), String> {
        let only_this = Preconditions { uid: Some(pod.uid.clone()), resource_version: None };
        let parameters = DeleteParams::background().grace_period(0).preconditions(only_this);
        let pods = Request::new(format!("/api/v1/namespaces/{}/pods", pod.namespace));
        self.send(pods.delete(&pod.name, &parameters), &[NOT_FOUND, CONFLICT]).await.map(drop)
    }

    /// Edits the list `field` in the `spec` or `status` of a node, without undoing the changes of others.
    pub(super) async fn edit_node(
        &self,
        node: &NodeId,
        [part, field]: [&str; 2],
        edit: impl Fn(&mut Vec<Value>),
    ) -> Result<(), String> {
        for _ in 0..NODE_ATTEMPTS {
            let Some(object) = self.get::<Value>(NODES, node.as_str()).await? else { return Ok(()) };
            let mut list = items(&object[part][field]).to_vec();
            edit(&mut list);
            if list == items(&object[part][field]) {
                return Ok(());
            }
            let version = &object["metadata"]["resourceVersion"];
            let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, part: {field: list}}));
            let (nodes, parameters) = (Request::new(NODES), PatchParams::default());
            let request = match part {
                "status" => nodes.patch_subresource(part, node.as_str(), &parameters, &patch),
                _ => nodes.patch(node.as_str(), &parameters, &patch),
            };
            if self.send(request, &[CONFLICT]).await?.is_some() {
                return Ok(());
            }
        }
        Err(format!("node {node} was changed by others during each of {NODE_ATTEMPTS} attempts"))
    }
}
