//! AdmissionReview v1. Fields that are not listed here are ignored.

use k8s_openapi::ByteString;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use text::json::Limits;
use thiserror::Error;

use crate::objects::pod::Pod;
use crate::objects::pod::reviewed::{self, check_name};

const API_VERSION: &str = "admission.k8s.io/v1";
const KIND: &str = "AdmissionReview";
/// The status code of a denial: KubeVirt retries the deletion. After "not found" it would not.
const CONFLICT: u16 = 409;
/// A pod has about 25 values for each volume, with its managed fields. All its annotations have at most 256 KiB.
const LIMITS: Limits = Limits { values: 1 << 15, string_bytes: 512 << 10 };

#[derive(Debug, Error)]
pub(super) enum ReviewError {
    #[error("the body is not an AdmissionReview of the expected kind of object: {0}")]
    Form(#[from] serde_json::Error),
    #[error("the body is a {kind} of {api_version}; only {KIND} of {API_VERSION} is supported")]
    Version { kind: String, api_version: String },
    #[error("the AdmissionReview has no request")]
    NoRequest,
    #[error("request.uid is empty")]
    NoUid,
    #[error("{0}")]
    TooLarge(String),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionReview<R> {
    api_version: String,
    kind: String,
    request: Option<R>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Request {
    /// The response must have the same UID.
    pub(super) uid: String,
    pub(super) resource: Resource,
    /// For example `eviction`; empty for the pod itself.
    pub(super) sub_resource: Option<String>,
    #[serde(default)]
    pub(super) namespace: String,
    pub(super) operation: String,
    pub(super) user_info: UserInfo,
    #[serde(default, deserialize_with = "reviewed::pod")]
    pub(super) object: Option<Pod>,
    #[serde(default, deserialize_with = "reviewed::pod")]
    pub(super) old_object: Option<Pod>,
    pub(super) dry_run: Option<bool>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Resource {
    group: String,
    resource: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct UserInfo {
    #[serde(default)]
    pub(super) username: String,
}

/// The `request` of an AdmissionReview.
pub(super) trait Reviewed: DeserializeOwned {
    fn uid(&self) -> &str;
    fn namespace(&self) -> &str;

    fn parse(body: Vec<u8>) -> Result<Self, ReviewError> {
        LIMITS.check(&body).map_err(|why| ReviewError::TooLarge(format!("the body {why}")))?;
        let AdmissionReview::<Self> { api_version, kind, request } = serde_json::from_slice(&body)?;
        if api_version != API_VERSION || kind != KIND {
            return Err(ReviewError::Version { kind, api_version });
        }
        let request = request.ok_or(ReviewError::NoRequest)?;
        check_name("request.uid", request.uid()).map_err(ReviewError::TooLarge)?;
        check_name("request.namespace", request.namespace()).map_err(ReviewError::TooLarge)?;
        if request.uid().is_empty() { Err(ReviewError::NoUid) } else { Ok(request) }
    }
}

impl Reviewed for Request {
    fn uid(&self) -> &str {
        &self.uid
    }

    fn namespace(&self) -> &str {
        &self.namespace
    }
}

impl Request {
    /// Whether this is the given operation on a pod, not on one of its subresources.
    pub(super) fn is(&self, operation: &str) -> bool {
        let subresource = self.sub_resource.as_deref().unwrap_or_default();
        self.operation == operation
            && self.resource.group.is_empty()
            && self.resource.resource == "pods"
            && subresource.is_empty()
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.dry_run.unwrap_or(false)
    }
}

/// An AdmissionReview with a response.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AdmissionResponse {
    api_version: &'static str,
    kind: &'static str,
    response: Response,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: String,
    allowed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_type: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<ByteString>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Status {
    status: &'static str,
    code: u16,
    reason: &'static str,
    message: String,
}

impl AdmissionResponse {
    fn new(uid: String, allowed: bool) -> Self {
        let response =
            Response { uid, allowed, status: None, patch_type: None, patch: None, warnings: Vec::new() };
        Self { api_version: API_VERSION, kind: KIND, response }
    }

    pub(super) fn allowed(uid: String) -> Self {
        Self::new(uid, true)
    }

    /// The API server passes the warning on to the client.
    pub(super) fn allowed_with_warning(uid: String, warning: String) -> Self {
        let mut review = Self::new(uid, true);
        review.response.warnings.push(warning);
        review
    }

    pub(super) fn denied(uid: String, message: String) -> Self {
        let mut review = Self::new(uid, false);
        review.response.status =
            Some(Status { status: "Failure", code: CONFLICT, reason: "Conflict", message });
        review
    }

    /// Allowed with changes.
    pub(super) fn patched(uid: String, patch: &[impl Serialize]) -> Result<Self, serde_json::Error> {
        let mut review = Self::new(uid, true);
        review.response.patch_type = Some("JSONPatch");
        // Base64 in JSON.
        review.response.patch = Some(ByteString(serde_json::to_vec(patch)?));
        Ok(review)
    }
}
