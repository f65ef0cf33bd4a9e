//! Checks ServiceAccount tokens of node plugins by TokenReviews.
//!
//! A token identifies its ServiceAccount and, if it is bound to a pod, the pod's node (since Kubernetes
//! 1.32). The caller compares them with the identity that the node plugin claims. Accepted tokens are cached
//! for a short time under their hash, refused ones never.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus, UserInfo};
use kube::api::PostParams;
use kube::{Api, Client};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use types::NodeId;

use crate::permits::Permits;

pub const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// More than the number of nodes.
pub const MAX_CACHED_TOKENS: usize = 10_000;
/// How long a token is cached. The token of a deleted pod stays valid for that long.
pub const TOKEN_CACHED: Duration = Duration::from_secs(60);
/// Concurrent TokenReviews.
pub const MAX_REVIEWS_AT_ONCE: usize = 16;
/// Concurrent TokenReviews for callers at one address, so that invalid tokens from one pod cannot block other
/// nodes.
const MAX_REVIEWS_OF_ONE_ADDRESS: usize = 4;

/// Includes the time that a review waits for others.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10);

// Keys that the API server adds to `extra` for the ServiceAccount of a pod.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const POD_UID: &str = "authentication.kubernetes.io/pod-uid";
/// The prefix of a ServiceAccount's user name; its namespace and name follow.
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

/// The pod that a token is bound to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodIdentity {
    pub name: String,
    pub uid: String,
}

/// The identity that a token proves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenIdentity {
    /// The ServiceAccount's namespace.
    pub namespace: String,
    pub service_account: String,
    /// The pod's node. Without it the token is no proof of a node.
    pub node: Option<NodeId>,
    pub pod: Option<PodIdentity>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum TokenAnswer {
    /// The token is valid for the audience.
    Accepted(TokenIdentity),
    /// The token is invalid, with the reason.
    Refused(String),
    /// The review failed, with the reason.
    Unknown(String),
}

#[derive(Debug)]
struct CachedToken {
    identity: TokenIdentity,
    expires_at: Instant,
}

type TokenHash = [u8; 32];

struct Shared {
    api: Api<TokenReview>,
    audience: String,
    cache: Mutex<HashMap<TokenHash, CachedToken>>,
    reviews: Permits,
}

/// Checks tokens. Clones share one cache.
#[derive(Clone)]
pub struct Tokens {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Tokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tokens").field("audience", &self.shared.audience).finish_non_exhaustive()
    }
}

impl Tokens {
    /// Only tokens for `audience` are accepted.
    pub fn new(client: Client, audience: &str) -> Self {
        Self {
            shared: Arc::new(Shared {
                api: Api::all(client),
                audience: audience.to_owned(),
                cache: Mutex::default(),
                reviews: Permits::new(MAX_REVIEWS_AT_ONCE, MAX_REVIEWS_OF_ONE_ADDRESS),
            }),
        }
    }

    /// Checks a token from the address `from`.
    pub async fn check(&self, token: &str, from: Option<IpAddr>, now: Instant) -> TokenAnswer {
        if token.is_empty() || token.len() > MAX_TOKEN_BYTES {
            return TokenAnswer::Refused(format!("a token must have 1 to {MAX_TOKEN_BYTES} bytes"));
        }
        let hash: TokenHash = Sha256::digest(token).into();
        if let Some(identity) = self.cached(&hash, now) {
            return TokenAnswer::Accepted(identity);
        }
        let answer = match timeout(REVIEW_TIMEOUT, self.review(token, from)).await {
            Ok(Ok(status)) => evaluate(status, &self.shared.audience),
            Ok(Err(problem)) => TokenAnswer::Unknown(problem),
            Err(_) => TokenAnswer::Unknown(format!("the TokenReview timed out after {REVIEW_TIMEOUT:?}")),
        };
        if let TokenAnswer::Accepted(identity) = &answer {
            self.cache(hash, identity.clone(), now);
        }
        answer
    }

    async fn review(&self, token: &str, from: Option<IpAddr>) -> Result<TokenReviewStatus, String> {
        let _permit =
            self.shared.reviews.acquire(from).await.ok_or("too many tokens are waiting for a review")?;
        let review = TokenReview {
            spec: TokenReviewSpec {
                audiences: Some(vec![self.shared.audience.clone()]),
                token: Some(token.to_owned()),
            },
            ..TokenReview::default()
        };
        let answer = self.shared.api.create(&PostParams::default(), &review).await;
        let reviewed = answer.map_err(|error| format!("cannot create a TokenReview: {error}"))?;
        reviewed.status.ok_or_else(|| "the API server returned a TokenReview without a status".to_owned())
    }

    fn cached(&self, hash: &TokenHash, now: Instant) -> Option<TokenIdentity> {
        let cache = self.shared.cache.lock();
        cache.get(hash).filter(|entry| now < entry.expires_at).map(|entry| entry.identity.clone())
    }

    fn cache(&self, hash: TokenHash, identity: TokenIdentity, now: Instant) {
        let mut cache = self.shared.cache.lock();
        if cache.len() >= MAX_CACHED_TOKENS {
            cache.retain(|_, entry| now < entry.expires_at);
        }
        // If the cache is full of valid tokens, this one is reviewed again next time.
        if cache.len() < MAX_CACHED_TOKENS {
            cache.insert(hash, CachedToken { identity, expires_at: now + TOKEN_CACHED });
        }
    }
}

fn evaluate(status: TokenReviewStatus, audience: &str) -> TokenAnswer {
    if status.authenticated != Some(true) {
        return TokenAnswer::Refused(status.error.unwrap_or_else(|| "the token is not valid".to_owned()));
    }
    // An authenticator without support for audiences returns none: the token may be for any audience.
    if !status.audiences.unwrap_or_default().iter().any(|allowed| allowed == audience) {
        return TokenAnswer::Refused(format!("the token is not valid for the audience {audience}"));
    }
    let Some(UserInfo { username, extra, .. }) = status.user else {
        return TokenAnswer::Refused("the token has no user".to_owned());
    };
    let username = username.unwrap_or_default();
    let account = username.strip_prefix(SERVICE_ACCOUNT).and_then(|rest| rest.split_once(':'));
    let Some((namespace, service_account)) = account else {
        return TokenAnswer::Refused("the token does not belong to a ServiceAccount".to_owned());
    };
    let extra = extra.unwrap_or_default();
    let pod = only(&extra, POD_NAME)
        .zip(only(&extra, POD_UID))
        .map(|(name, uid)| PodIdentity { name: name.to_owned(), uid: uid.to_owned() });
    TokenAnswer::Accepted(TokenIdentity {
        namespace: namespace.to_owned(),
        service_account: service_account.to_owned(),
        node: only(&extra, NODE_NAME).and_then(|name| NodeId::parse(name).ok()),
        pod,
    })
}

/// The value under `key`, if there is exactly one.
fn only<'a>(extra: &'a BTreeMap<String, Vec<String>>, key: &str) -> Option<&'a str> {
    match extra.get(key)?.as_slice() {
        [value] => Some(value),
        _ => None,
    }
}
