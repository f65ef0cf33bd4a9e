//! Authenticates nodes by certificate, or by the ServiceAccount token of their plugin.
//!
//! A token is accepted only from a caller without a certificate, and only for the node services. It must be
//! issued for the configured audience and ServiceAccount, and be bound to a pod on the node. The API server
//! checks it; the observer caches the result for a minute. A token is removed from the request's headers
//! first, so that it is never logged.
//!
//! The check precedes the request's body, so that unauthenticated callers cannot fill the memory.

use std::convert::Infallible;
use std::fmt;
use std::net::IpAddr;

use observer::{TokenAnswer, TokenIdentity, Tokens};
use replica::{RequireRole, Role, RoleKind};
use state_machine::NodeId;
use tonic::codegen::http::{HeaderMap, Request as HttpRequest, Response as HttpResponse};
use tonic::codegen::{BoxFuture, Context, Poll, Service};
use tonic::server::NamedService;
use tonic::{Extensions, Request, Status};

use crate::config::NodeTokensConfig;

const AUTHORIZATION: &str = "authorization";
const BEARER: &str = "Bearer ";

/// A token, and the address that it came from.
#[derive(Clone)]
pub(crate) struct BearerToken {
    text: String,
    from: Option<IpAddr>,
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken(..)")
    }
}

/// An authenticated node. `AdmitNodes` adds it to the extensions of each request.
#[derive(Debug, Clone)]
pub struct AdmittedNode {
    pub(crate) node: NodeId,
    /// `None`: the node has a certificate.
    pub(crate) token: Option<BearerToken>,
}

impl AdmittedNode {
    /// A node whose certificate was checked.
    pub fn with_certificate(node: NodeId) -> Self {
        Self { node, token: None }
    }

    /// The sender of the request.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<&Self, Status> {
        let admitted = request.extensions().get();
        admitted.ok_or_else(|| Status::unauthenticated("the caller's certificate or token was not checked"))
    }
}

/// Passes only requests of authenticated nodes to `service`.
#[derive(Debug, Clone)]
pub(crate) struct AdmitNodes<S> {
    pub(crate) callers: NodeCallers,
    pub(crate) service: S,
}

impl<S: NamedService> NamedService for AdmitNodes<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, Body, Answer> Service<HttpRequest<Body>> for AdmitNodes<S>
where
    S: Service<HttpRequest<Body>, Response = HttpResponse<Answer>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
    Body: Send + 'static,
    Answer: Default,
{
    type Response = S::Response;
    type Error = Infallible;
    type Future = BoxFuture<S::Response, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: HttpRequest<Body>) -> Self::Future {
        let callers = self.callers.clone();
        // `poll_ready` made this instance ready, not its clone: so this one has to handle the request.
        let clone = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, clone);
        Box::pin(async move {
            let token = take_token(request.headers_mut());
            match callers.admit(token, request.extensions()).await {
                Ok(node) => {
                    request.extensions_mut().insert(node);
                    service.call(request).await
                }
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

/// Removes the token from a request's headers and returns it.
fn take_token(headers: &mut HeaderMap) -> Option<String> {
    let value = headers.remove(AUTHORIZATION)?;
    value.to_str().ok()?.strip_prefix(BEARER).map(str::to_owned)
}

/// Authenticates nodes. Clones share the cache of token checks.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeCallers {
    tokens: Option<NodeTokens>,
}

#[derive(Debug, Clone)]
struct NodeTokens {
    tokens: Tokens,
    namespace: String,
    service_account: String,
}

impl NodeCallers {
    /// Also accepts tokens of this ServiceAccount.
    pub(crate) fn with_tokens(client: observer::Client, config: &NodeTokensConfig) -> Self {
        let NodeTokensConfig { audience, namespace, service_account } = config.clone();
        let tokens = Tokens::new(client, &audience);
        Self { tokens: Some(NodeTokens { tokens, namespace, service_account }) }
    }

    /// Whether a caller may connect without a certificate.
    pub(crate) fn tokens_accepted(&self) -> bool {
        self.tokens.is_some()
    }

    /// The node that is authenticated by `token`, or by the certificate in the request's extensions.
    async fn admit(&self, token: Option<String>, request: &Extensions) -> Result<AdmittedNode, Status> {
        let caller = request.get::<tls::Caller>();
        let has_certificate = caller.and_then(tls::Caller::peer_certs).is_some_and(|chain| !chain.is_empty());
        if has_certificate || !self.tokens_accepted() {
            return match RequireRole(RoleKind::Node).check(request)? {
                Role::Node(node) => Ok(AdmittedNode::with_certificate(node)),
                role @ (Role::Replica(_) | Role::Operator(_)) => {
                    Err(Status::permission_denied(format!("{role} is not a node")))
                }
            };
        }
        let Some(text) = token else {
            return Err(Status::unauthenticated("the caller sent neither a certificate nor a token"));
        };
        let from = caller.and_then(|caller| caller.get_ref().address).map(|address| address.ip());
        let token = BearerToken { text, from };
        let node = self.node_of_token(&token).await?;
        if let Some(caller) = caller {
            caller.get_ref().mark_authenticated();
        }
        Ok(AdmittedNode { node, token: Some(token) })
    }

    /// The node that the token's pod runs on.
    pub(crate) async fn node_of_token(&self, token: &BearerToken) -> Result<NodeId, Status> {
        match &self.tokens {
            Some(tokens) => tokens.node(token).await,
            None => Err(Status::unauthenticated("tokens are not accepted")),
        }
    }
}

impl NodeTokens {
    async fn node(&self, token: &BearerToken) -> Result<NodeId, Status> {
        let identity = match self.tokens.check(&token.text, token.from, tasks::now().into_std()).await {
            TokenAnswer::Accepted(identity) => identity,
            TokenAnswer::Refused(reason) => {
                tracing::warn!(reason, "refused a token");
                return Err(Status::unauthenticated(format!(
                    "the caller's token was not accepted: {reason}"
                )));
            }
            TokenAnswer::Unknown(reason) => {
                tracing::warn!(reason, "cannot check a token");
                return Err(Status::unavailable(format!(
                    "the caller's token cannot be checked now: {reason}"
                )));
            }
        };
        self.node_of(&identity)
            .inspect_err(|status| tracing::warn!(reason = status.message(), "refused a token"))
    }

    fn node_of(&self, identity: &TokenIdentity) -> Result<NodeId, Status> {
        let TokenIdentity { namespace, service_account, node, .. } = identity;
        if (namespace, service_account) != (&self.namespace, &self.service_account) {
            return Err(Status::permission_denied(format!(
                "the ServiceAccount {namespace}/{service_account} is not that of the node plugins"
            )));
        }
        let no_node = || Status::permission_denied("the token is not bound to a pod on a node");
        node.clone().ok_or_else(no_node)
    }
}

/// Fails unless `caller` sent its own node ID.
pub(crate) fn check_own_node(caller: &NodeId, claimed: &str) -> Result<(), Status> {
    let claimed =
        NodeId::parse(claimed).map_err(|error| Status::invalid_argument(format!("node_id {error}")))?;
    if *caller == claimed {
        return Ok(());
    }
    tracing::warn!(%caller, node = %claimed, "refused a request for another node");
    Err(Status::permission_denied(format!("node {caller} may not send requests for node {claimed}")))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn tokens() -> NodeTokens {
        let client = observer::connect_anonymously("http://127.0.0.1:1").unwrap();
        NodeTokens {
            tokens: Tokens::new(client, "rds-csi"),
            namespace: "storage".to_owned(),
            service_account: "node".to_owned(),
        }
    }

    #[tokio::test]
    async fn a_caller_without_certificate_needs_a_token_where_tokens_are_accepted() {
        let admitted = async |tokens: Option<NodeTokens>, value: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            if let Some(value) = value {
                headers.insert(AUTHORIZATION, value.parse().unwrap());
            }
            let token = take_token(&mut headers);
            assert!(headers.is_empty(), "the token could be logged with the headers");
            NodeCallers { tokens }.admit(token, &Extensions::new()).await.unwrap_err().code()
        };
        for value in [None, Some("Bearer"), Some("Basic eDp5"), Some("eyJ")] {
            assert_eq!(admitted(Some(tokens()), value).await, Code::Unauthenticated, "{value:?}");
        }
        assert_eq!(admitted(None, Some("Bearer eyJ")).await, Code::Unauthenticated);
        assert_eq!(admitted(Some(tokens()), Some("Bearer eyJ")).await, Code::Unavailable, "no API server");
    }

    #[test]
    fn a_token_is_not_logged() {
        let token = BearerToken { text: "eyJ".to_owned(), from: None };
        let admitted = AdmittedNode { node: NodeId::parse("node-a").unwrap(), token: Some(token) };
        assert!(!format!("{admitted:?}").contains("eyJ"));
    }

    #[tokio::test]
    async fn only_tokens_of_the_node_plugins_are_accepted() {
        let tokens = tokens();
        let node = NodeId::parse("node-a").unwrap();
        let identity = |namespace: &str, account: &str, node: Option<&NodeId>| TokenIdentity {
            namespace: namespace.to_owned(),
            service_account: account.to_owned(),
            node: node.cloned(),
            pod: None,
        };
        assert_eq!(tokens.node_of(&identity("storage", "node", Some(&node))).unwrap(), node);
        for other in [
            identity("storage", "other", Some(&node)),
            identity("other", "node", Some(&node)),
            identity("storage", "node", None),
        ] {
            assert_eq!(tokens.node_of(&other).unwrap_err().code(), Code::PermissionDenied, "{other:?}");
        }
    }
}
