//! The caller's role, from its certificate.
//!
//! A certificate has the role in one URI: `spiffe://rds-csi/replica/<name>`, `spiffe://rds-csi/node/<node id>` or
//! `spiffe://rds-csi/operator/<name>`. TLS has verified the certificate before this code runs.

use std::fmt;

use state_machine::NodeId;
use tls::Tls;
use tonic::service::Interceptor;
use tonic::{Extensions, Request, Status};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use crate::transport::tls::SERVER_NAME;

/// What every role's URI begins with.
const PREFIX: &str = "spiffe://rds-csi/";
/// Longest name of a replica or an operator, in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 253;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// A controller replica, by the name of its pod or of its StatefulSet.
    Replica(String),
    /// The plugin of this node.
    Node(NodeId),
    /// A person, by name.
    Operator(String),
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(name) => write!(f, "replica {name}"),
            Self::Node(id) => write!(f, "node {id}"),
            Self::Operator(who) => write!(f, "operator {who}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleKind {
    Replica,
    Node,
    Operator,
}

impl Role {
    pub fn kind(&self) -> RoleKind {
        match self {
            Self::Replica(_) => RoleKind::Replica,
            Self::Node(_) => RoleKind::Node,
            Self::Operator(_) => RoleKind::Operator,
        }
    }

    /// Whether the certificate is valid for the replica `name`. The pods of a StatefulSet may share one with the
    /// StatefulSet's name.
    pub(crate) fn is_replica(&self, name: &str) -> bool {
        let Self::Replica(certified) = self else { return false };
        let ordinal = name.strip_prefix(certified.as_str()).and_then(|rest| rest.strip_prefix('-'));
        let is_pod = ordinal
            .is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()));
        certified == name || is_pod
    }

    fn parse(uri: &str) -> Option<Self> {
        let (kind, name) = uri.strip_prefix(PREFIX)?.split_once('/')?;
        match kind {
            "replica" => is_name(name).then(|| Self::Replica(name.to_owned())),
            "node" => NodeId::parse(name).ok().map(Self::Node),
            "operator" => is_name(name).then(|| Self::Operator(name.to_owned())),
            _ => None,
        }
    }
}

fn is_name(name: &str) -> bool {
    let safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-._@".contains(&byte);
    !name.is_empty() && name.len() <= MAX_NAME_BYTES && name.bytes().all(safe)
}

/// Admits one kind of caller to a service, which reads the [`Role`] with [`caller`].
#[derive(Debug, Clone, Copy)]
pub struct RequireRole(pub RoleKind);

impl RequireRole {
    /// The caller's role, if it is of the right kind.
    pub fn check(self, request: &Extensions) -> Result<Role, Status> {
        let role = from_certificate(request)?;
        if role.kind() != self.0 {
            tracing::warn!(caller = %role, service_for = ?self.0, "refused a caller with another role");
            return Err(Status::permission_denied(format!("{role} may not call this service")));
        }
        Ok(role)
    }
}

impl Interceptor for RequireRole {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let role = self.check(request.extensions())?;
        request.extensions_mut().insert(role);
        Ok(request)
    }
}

/// The role of the request's sender.
pub fn caller<T>(request: &Request<T>) -> Result<Role, Status> {
    match request.extensions().get::<Role>() {
        Some(role) => Ok(role.clone()),
        None => from_certificate(request.extensions()),
    }
}

fn from_certificate(request: &Extensions) -> Result<Role, Status> {
    let caller = request.get::<tls::Caller>();
    let chain = caller.and_then(tls::Caller::peer_certs);
    let role = match chain.as_deref().and_then(|chain| chain.first()) {
        Some(certificate) => role_in(certificate.as_ref()),
        None => Err("no certificate was presented"),
    };
    role.map_err(|problem| {
        let address = caller.and_then(|caller| caller.get_ref().address);
        let address = address.map_or_else(|| "unknown".to_owned(), |address| address.to_string());
        tracing::warn!(%address, problem, "refused a caller without a role");
        Status::unauthenticated(format!("the caller's certificate was not accepted: {problem}"))
    })
}

/// Why other replicas refuse this one's certificate because of the names in it.
pub(crate) fn own_names_problem(tls: &Tls, name: &str) -> Option<String> {
    misnamed(&tls.own_certificate()?, name)
}

fn misnamed(der: &[u8], name: &str) -> Option<String> {
    match role_in(der) {
        Ok(role) if role.is_replica(name) => (!has_server_name(der)).then(|| {
            format!("this replica's certificate lacks the DNS name {SERVER_NAME}, which every replica needs")
        }),
        Ok(role) => Some(format!(
            "this replica's certificate is for {role}, not for replica {name}: it needs the URI {PREFIX}replica/{name}"
        )),
        Err(why) => Some(format!("this replica's certificate is not accepted: {why}")),
    }
}

fn has_server_name(der: &[u8]) -> bool {
    let names = parse_x509_certificate(der).ok().and_then(|(_, certificate)| {
        let names = certificate.subject_alternative_name().ok()??;
        Some(names.value.general_names.iter().any(|name| matches!(name, GeneralName::DNSName(SERVER_NAME))))
    });
    names.unwrap_or(false)
}

/// The role in a certificate.
fn role_in(der: &[u8]) -> Result<Role, &'static str> {
    let (_, certificate) = parse_x509_certificate(der).map_err(|_| "it cannot be read")?;
    let names = certificate.subject_alternative_name().map_err(|_| "its alternative names cannot be read")?;
    let mut uris = names.iter().flat_map(|names| &names.value.general_names).filter_map(|name| {
        if let GeneralName::URI(uri) = name { uri.starts_with(PREFIX).then_some(*uri) } else { None }
    });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Role::parse(uri).ok_or("its spiffe://rds-csi/ URI names no role"),
        (None, _) => Err("it has no spiffe://rds-csi/ URI"),
        (Some(_), Some(_)) => Err("it has more than one spiffe://rds-csi/ URI"),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    fn certificate(uris: &[&str]) -> Vec<u8> {
        certificate_of(SERVER_NAME, uris)
    }

    fn certificate_of(dns: &str, uris: &[&str]) -> Vec<u8> {
        let mut params = CertificateParams::new(vec![dns.to_owned()]).unwrap();
        for uri in uris {
            params.subject_alt_names.push(SanType::URI((*uri).try_into().unwrap()));
        }
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn roles_are_read_from_the_uri() {
        let replica = certificate(&["https://elsewhere/replica/x", "spiffe://rds-csi/replica/rds-csi-0"]);
        assert_eq!(role_in(&replica), Ok(Role::Replica("rds-csi-0".to_owned())));
        let node = certificate(&["spiffe://rds-csi/node/worker-1"]);
        assert_eq!(role_in(&node), Ok(Role::Node(NodeId::parse("worker-1").unwrap())));
        let operator = certificate(&["spiffe://rds-csi/operator/ada"]);
        assert_eq!(role_in(&operator), Ok(Role::Operator("ada".to_owned())));
    }

    #[test]
    fn a_stateful_sets_certificate_is_valid_for_its_pods_only() {
        let replica = |name: &str| Role::Replica(name.to_owned());
        for name in ["rds", "rds-0", "rds-17"] {
            assert!(replica("rds").is_replica(name), "{name}");
        }
        for name in ["rds-", "rds0", "rds-x", "rds-0-1", "rds-0x", "r-0", ""] {
            assert!(!replica("rds").is_replica(name), "{name}");
        }
        assert!(replica("rds-0").is_replica("rds-0") && !replica("rds-0").is_replica("rds-1"));
        assert!(!Role::Operator("rds".to_owned()).is_replica("rds"));
    }

    #[test]
    fn a_certificate_for_another_replica_is_reported() {
        let own = certificate(&["spiffe://rds-csi/replica/rds"]);
        assert_eq!(misnamed(&own, "rds-0"), None);
        let elsewhere = certificate_of("rds-csi.svc", &["spiffe://rds-csi/replica/rds"]);
        assert!(misnamed(&elsewhere, "rds-0").unwrap().contains("lacks the DNS name rds-csi,"));
        let why = misnamed(&own, "other-0").unwrap();
        assert!(
            why.contains("is for replica rds") && why.contains("spiffe://rds-csi/replica/other-0"),
            "{why}"
        );
        assert!(
            misnamed(&certificate(&["spiffe://rds-csi/node/rds-0"]), "rds-0")
                .unwrap()
                .contains("for node rds-0")
        );
    }

    #[test]
    fn anything_else_gives_no_role() {
        for uris in [
            &[][..],
            &["spiffe://rds-csi/"],
            &["spiffe://rds-csi/replica"],
            &["spiffe://rds-csi/replica/"],
            &["spiffe://rds-csi/replica/a/b"],
            &["spiffe://rds-csi/replica/a b"],
            &["spiffe://rds-csi/king/a"],
            &["spiffe://rds-csi/node/a;b"],
            &["spiffe://other/replica/a"],
            &["spiffe://rds-csi/node/a", "spiffe://rds-csi/operator/a"],
        ] {
            assert!(role_in(&certificate(uris)).is_err(), "{uris:?}");
        }
        assert!(role_in(b"garbage").is_err());
    }
}
