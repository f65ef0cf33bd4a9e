//! Reads and writes Secrets, and sets the certificate authority of webhook configurations: for the command
//! that creates certificates, not for the controllers.
//!
//! A write succeeds only if the Secret has not changed since it was read. Otherwise it fails with
//! [`WriteError::Raced`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use axum::http::{Request, Uri, header};
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration, WebhookClientConfig,
};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use text::with_causes;
use thiserror::Error;
use tokio::time::timeout;

/// For one request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP status if the name exists already, or the object has changed since it was read.
const CONFLICT: u16 = 409;
/// The HTTP status of a request that RBAC does not allow.
const FORBIDDEN: u16 = 403;
/// Secrets with a certificate and its key.
const TLS_TYPE: &str = "kubernetes.io/tls";

/// Why a read or write failed.
#[derive(Debug, Error)]
pub enum WriteError {
    /// Another client created or changed the object in the meantime.
    #[error("another client changed {0} at the same time")]
    Raced(String),
    #[error("cannot {action} {what}: {reason}")]
    Refused { action: &'static str, what: String, reason: String },
}

/// A Secret as it was read. Its debug output has no secret data.
#[derive(Clone, Default)]
pub struct StoredSecret(Secret);

impl Debug for StoredSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("StoredSecret").field(&self.0.metadata.name).finish()
    }
}

impl StoredSecret {
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.data.as_ref()?.get(key).map(|bytes| bytes.0.as_slice())
    }
}

/// The Secrets of a namespace.
#[derive(Clone)]
pub struct Secrets {
    api: Api<Secret>,
    namespace: String,
}

impl Secrets {
    pub fn new(client: Client, namespace: &str) -> Self {
        Self { api: Api::namespaced(client, namespace), namespace: namespace.to_owned() }
    }

    /// `None` if the Secret does not exist.
    pub async fn read(&self, name: &str) -> Result<Option<StoredSecret>, WriteError> {
        let found = request("read", self.describe(name), self.api.get_opt(name)).await?;
        Ok(found.map(StoredSecret))
    }

    /// Writes these files into the Secret that was read, or into a new one. Its other data does not change.
    pub async fn write(
        &self,
        name: &str,
        read: Option<StoredSecret>,
        files: &BTreeMap<&str, Vec<u8>>,
    ) -> Result<(), WriteError> {
        let is_new = read.is_none();
        let mut secret = read.unwrap_or_default().0;
        let data = secret.data.get_or_insert_default();
        for (key, bytes) in files {
            data.insert((*key).to_owned(), ByteString(bytes.clone()));
        }
        let params = PostParams::default();
        if is_new {
            secret.metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
            secret.type_ = Some(TLS_TYPE.to_owned());
            request("create", self.describe(name), self.api.create(&params, &secret)).await?;
        } else {
            // It has the resourceVersion that was read: the API server answers 409 if there is a newer one.
            request("update", self.describe(name), self.api.replace(name, &params, &secret)).await?;
        }
        Ok(())
    }

    fn describe(&self, name: &str) -> String {
        format!("Secret {}/{name}", self.namespace)
    }
}

/// The header `Date` of an answer. A refusal has one too, so this needs no permission.
pub async fn date_of_api_server(client: &Client) -> Result<Option<String>, WriteError> {
    let mut question = Request::new(kube::client::Body::empty());
    *question.uri_mut() = Uri::from_static("/version");
    let answer = request("read", "the API server's time".to_owned(), client.send(question)).await?;
    Ok(answer.headers().get(header::DATE).and_then(|date| date.to_str().ok()).map(str::to_owned))
}

/// Sets the certificate authorities in `ca_pem` as `caBundle` of all webhooks in the configurations with this
/// name. Returns the number of validating and of mutating webhooks, including those that were up to date.
pub async fn trust_webhooks(client: &Client, name: &str, ca_pem: &[u8]) -> Result<[usize; 2], WriteError> {
    let validating = trust::<ValidatingWebhookConfiguration>(client, name, ca_pem).await?;
    Ok([validating, trust::<MutatingWebhookConfiguration>(client, name, ca_pem).await?])
}

/// A kind of webhook configuration.
trait Webhooks: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned {
    /// The names and client configurations of all webhooks.
    fn all(&self) -> Vec<(&str, &WebhookClientConfig)>;
}

impl Webhooks for ValidatingWebhookConfiguration {
    fn all(&self) -> Vec<(&str, &WebhookClientConfig)> {
        self.webhooks
            .iter()
            .flatten()
            .map(|webhook| (webhook.name.as_str(), &webhook.client_config))
            .collect()
    }
}

impl Webhooks for MutatingWebhookConfiguration {
    fn all(&self) -> Vec<(&str, &WebhookClientConfig)> {
        self.webhooks
            .iter()
            .flatten()
            .map(|webhook| (webhook.name.as_str(), &webhook.client_config))
            .collect()
    }
}

async fn trust<K: Webhooks>(client: &Client, name: &str, ca_pem: &[u8]) -> Result<usize, WriteError> {
    let api = Api::<K>::all_with(client.clone(), &());
    let what = format!("{} {name}", K::kind(&()));
    let Some(found) = request("read", what.clone(), api.get_opt(name)).await? else { return Ok(0) };
    let webhooks = found.all();
    let bundle = ByteString(ca_pem.to_vec());
    if webhooks.iter().all(|(_, config)| config.ca_bundle.as_ref() == Some(&bundle)) {
        return Ok(webhooks.len());
    }
    // A strategic merge patch merges webhooks by name, so that no other field changes.
    let changes: Vec<Value> = webhooks
        .iter()
        .map(|(name, _)| json!({"name": name, "clientConfig": {"caBundle": bundle}}))
        .collect();
    let patch = Patch::Strategic(json!({"webhooks": changes}));
    request("patch", what, api.patch(name, &PatchParams::default(), &patch)).await?;
    Ok(webhooks.len())
}

/// Waits for the API server's answer, at most [`REQUEST_TIMEOUT`].
async fn request<T>(
    action: &'static str,
    what: String,
    answer: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, WriteError> {
    let reason = match timeout(REQUEST_TIMEOUT, answer).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(kube::Error::Api(status))) if status.code == CONFLICT => return Err(WriteError::Raced(what)),
        Ok(Err(kube::Error::Api(status))) if status.code == FORBIDDEN => {
            format!("{}; allow the ServiceAccount to {action} it", status.message)
        }
        Ok(Err(error)) => with_causes(error.to_string(), &error),
        Err(_) => format!("the API server did not answer within {REQUEST_TIMEOUT:?}"),
    };
    Err(WriteError::Refused { action, what, reason })
}
