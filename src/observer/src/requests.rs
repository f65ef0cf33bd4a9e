//! Single requests with a time limit, for any kind of object: for the notes, and for the command that runs a schedule.

use std::time::Duration;

use kube::Client;
use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing::warn;

use crate::reader::{self, BuiltRequest, Item, ReadError, Reader, is_unused_by_schedules};
use crate::watch::{LIST_PAGE, LIST_TIMEOUT};

/// Above the 30 s that an admission webhook may take.
const TIMEOUT: Duration = Duration::from_secs(40);
const NOT_FOUND: u16 = 404;

/// A kind of object in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Collection {
    /// As in an object, such as `v1` or `batch/v1`.
    pub api_version: &'static str,
    pub plural: &'static str,
}

impl Collection {
    pub const PERSISTENT_VOLUMES: Self = Self { api_version: "v1", plural: "persistentvolumes" };

    fn path(self, namespace: Option<&str>) -> String {
        let root = if self.api_version.contains('/') { "apis" } else { "api" };
        let scope = namespace.map(|namespace| format!("namespaces/{namespace}/")).unwrap_or_default();
        format!("/{root}/{}/{scope}{}", self.api_version, self.plural)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The object does not exist, or the API server does not have its kind.
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Failed(String),
}

impl From<ReadError> for RequestError {
    fn from(error: ReadError) -> Self {
        let is_not_found = matches!(&error, ReadError::Refused(status) if status.code == NOT_FOUND);
        if is_not_found { Self::NotFound(error.to_string()) } else { Self::Failed(error.to_string()) }
    }
}

/// Objects are read with their labels, and without the annotations of others.
#[derive(Clone)]
pub struct Requests(pub Client);

impl Requests {
    async fn send(&self, request: BuiltRequest) -> Result<Item, RequestError> {
        let reading = async { Reader::open(&self.0, request, TIMEOUT).await?.object().await };
        Ok(timeout(TIMEOUT, reading).await.unwrap_or(Err(ReadError::TimedOut(TIMEOUT)))?)
    }

    /// The objects of one namespace, or all. One that is too large to read is left out, so that it cannot hide the others.
    pub async fn list<T: DeserializeOwned>(
        &self,
        of: Collection,
        namespace: Option<&str>,
    ) -> Result<Vec<T>, RequestError> {
        let mut objects = Vec::new();
        let each = |item: Item| -> Result<(), ReadError> {
            match item.parse_without(is_unused_by_schedules) {
                Err(ReadError::TooLarge) => {
                    let object = item.identity()?;
                    warn!(kind = of.plural, object.namespace, object.name, "object is too large to read");
                }
                parsed => objects.push(parsed?),
            }
            Ok(())
        };
        let pages = ListParams::default().limit(LIST_PAGE);
        reader::list(&self.0, &of.path(namespace), pages, LIST_TIMEOUT, each).await?;
        Ok(objects)
    }

    pub async fn get<T: DeserializeOwned>(
        &self,
        of: Collection,
        namespace: &str,
        name: &str,
    ) -> Result<T, RequestError> {
        let request = Request::new(of.path(Some(namespace))).get(name, &GetParams::default());
        Ok(self.send(request).await?.parse_without(is_unused_by_schedules)?)
    }

    pub async fn create(&self, of: Collection, namespace: &str, object: &Value) -> Result<(), RequestError> {
        let body = object.to_string().into_bytes();
        self.send(Request::new(of.path(Some(namespace))).create(&PostParams::default(), body)).await.map(drop)
    }

    /// Merges `metadata` into the object's. A `uid` in it spares another object of the same name.
    pub async fn patch_metadata(
        &self,
        of: Collection,
        namespace: Option<&str>,
        name: &str,
        metadata: Value,
    ) -> Result<(), RequestError> {
        let patch = Patch::Merge(json!({"metadata": metadata}));
        self.send(Request::new(of.path(namespace)).patch(name, &PatchParams::default(), &patch))
            .await
            .map(drop)
    }

    /// Through the subresource `status`, whose permission does not allow a change of the `spec`.
    pub async fn annotate_by_status(
        &self,
        of: Collection,
        namespace: &str,
        name: &str,
        annotations: Value,
    ) -> Result<(), RequestError> {
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        let objects = Request::new(of.path(Some(namespace)));
        self.send(objects.patch_subresource("status", name, &PatchParams::default(), &patch)).await.map(drop)
    }

    /// Spares another object of the same name. It is no error if the object is gone.
    pub async fn delete(
        &self,
        of: Collection,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> Result<(), RequestError> {
        let only_this = Preconditions { uid: Some(uid.to_owned()), resource_version: None };
        let parameters = DeleteParams::background().preconditions(only_this);
        match self.send(Request::new(of.path(Some(namespace))).delete(name, &parameters)).await {
            Ok(_) | Err(RequestError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
