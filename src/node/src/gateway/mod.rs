//! The node's requests to the controllers, over TLS to any replica.
//!
//! A request goes first to the replica that answered last, then to the others in turn, until one answers or
//! the time is up. After a transient error, such as "no quorum", the next replica is tried.

pub(crate) mod channel;
pub(crate) mod credentials;
mod description;
pub(crate) mod identity;
pub(crate) mod labels;
mod registration;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use proto::Channel;
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use proto::node::v1::{
    CheckExportRequest, DescribeVolumesRequest, GetLabelsRequest, PermitConnectRequest, RefreshKeyRequest,
    ReportDisconnectedRequest,
};
use tasks::{sleep_until, timeout};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Response, Status};
use types::{ApplianceName, BootId, Generation, HostKey, HostSecret, IoLimits, NodeId, NodeMoment, VolumeId};

use crate::gateway::credentials::Credentials;
use crate::gateway::identity::NodeIdentity;
pub(crate) use description::{Described, InLedger};

/// Time limit for one replica's answer, in ms: longer than an election.
const ATTEMPT_LIMIT_MS: u64 = 5_000;
/// Pause after no replica answered, in ms.
const ROUND_PAUSE_MS: u64 = 200;

/// Why a request to the controllers failed.
#[derive(Debug, Error)]
pub(crate) enum GatewayError {
    #[error("no controller decided in time ({last}); try again")]
    NoAnswer {
        /// The last replica's error.
        last: String,
    },
    /// The node is not registered, or its request was older than its newest report.
    #[error("the controllers ask the node to register again ({reason}); try again")]
    RegisterAgain { reason: String },
    /// Another boot of this node is registered, and the controllers keep it.
    #[error("boot {present:?} of this node is registered with the controllers, not boot {own}; try again")]
    OtherBoot { present: String, own: BootId },
    /// The controllers have a report from this boot that is newer than its present uptime.
    #[error(
        "node {node} was set back to an earlier state with its memory, such as a VM snapshot: it has been \
         up for {up_s} s in boot {boot}, and the controllers have reports from {reported_s} s; reboot it, \
         because its connections may differ from what its memory says"
    )]
    RolledBack {
        node: NodeId,
        boot: BootId,
        /// Its present uptime.
        up_s: u64,
        /// Its uptime at its newest report.
        reported_s: u64,
    },
    #[error("the controllers refused the request ({code:?}): {reason}")]
    Refused { code: Code, reason: String },
}

/// The answer to a node that asks whether it may connect a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Permission {
    Granted(Login),
    Refused { reason: String },
}

/// How the node presents itself to a volume's appliance, and how much it may ask of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) appliance: ApplianceName,
    pub(crate) key: Option<HostKey>,
    pub(crate) host_secret: Option<HostSecret>,
    pub(crate) io_limits: IoLimits,
}

/// A client of one replica.
pub(crate) type Client = NodeGatewayClient<InterceptedService<Channel, Credentials>>;

#[derive(Debug)]
struct Replica {
    address: String,
    client: Client,
}

#[derive(Debug)]
pub(crate) struct Gateway {
    identity: NodeIdentity,
    replicas: Vec<Replica>,
    /// Index of the replica that answered last.
    preferred: AtomicUsize,
    /// For the session's reports: the addresses from which this node reaches the pools.
    pub(crate) storage_ports: parking_lot::Mutex<crate::fabric::storage_ports::PortsReport>,
    /// What the host lacks, for the next report.
    pub(crate) lacks: parking_lot::Mutex<String>,
    registered: watch::Sender<bool>,
}

impl Gateway {
    /// `channels` has each controller's address, and the way to it.
    pub(crate) fn new(
        identity: NodeIdentity,
        channels: Vec<(String, Channel)>,
        token_file: Option<PathBuf>,
    ) -> Self {
        let credentials = Credentials { token_file };
        let replica = |(address, channel)| Replica {
            address,
            client: NodeGatewayClient::with_interceptor(channel, credentials.clone()),
        };
        let (replicas, registered) = (channels.into_iter().map(replica).collect(), watch::Sender::new(false));
        Self {
            identity,
            replicas,
            preferred: AtomicUsize::new(0),
            storage_ports: Default::default(),
            lacks: Default::default(),
            registered,
        }
    }

    /// Asks whether the attachment of this generation is valid, so that the node may connect the volume.
    pub(crate) async fn permit_connect(
        &self,
        volume: &VolumeId,
        generation: Generation,
        moment: &NodeMoment,
        can_authenticate: bool,
        until: Instant,
    ) -> Result<Permission, GatewayError> {
        let request = PermitConnectRequest {
            node_id: self.identity.node.to_string(),
            boot_id: moment.boot.to_string(),
            volume_id: volume.to_string(),
            generation: generation.0,
            can_authenticate,
            knows_appliances: true,
            knows_host_secrets: true,
            since_boot_ns: moment.since_boot_ns,
        };
        let asked = self.ask(until, |mut client, limit| {
            let request = with_limit(request.clone(), limit);
            async move { client.permit_connect(request).await }
        });
        let answer = asked.await?;
        Ok(if answer.stands {
            Permission::Granted(Login {
                appliance: parse_appliance(&answer.appliance)?,
                key: parse_key(answer.key)?,
                host_secret: parse_key(answer.host_secret)?,
                io_limits: IoLimits::from_names(&answer.io_limits),
            })
        } else {
            Permission::Refused { reason: answer.reason }
        })
    }

    /// Whether the appliance has removed the export of this attachment for good.
    pub(crate) async fn is_cut(
        &self,
        volume: &VolumeId,
        generation: Generation,
        until: Instant,
    ) -> Result<bool, GatewayError> {
        let request = CheckExportRequest {
            node_id: self.identity.node.to_string(),
            volume_id: volume.to_string(),
            generation: generation.0,
        };
        let asked = self.ask(until, |mut client, limit| {
            let request = with_limit(request.clone(), limit);
            async move { client.check_export(request).await }
        });
        Ok(asked.await?.is_cut)
    }

    /// The key that the appliance expects, and whether it is due for renewal. It is renewed first if it is `replaces`.
    pub(crate) async fn refresh_key(
        &self,
        appliance: &ApplianceName,
        replaces: Option<&HostKey>,
        until: Instant,
    ) -> Result<Option<(HostKey, bool)>, GatewayError> {
        let request = RefreshKeyRequest {
            node_id: self.identity.node.to_string(),
            boot_id: self.identity.boot.to_string(),
            replaces: replaces.map(|key| key.secret().to_owned()),
            appliance: appliance.to_string(),
        };
        let asked = self.ask(until, |mut client, limit| {
            let request = with_limit(request.clone(), limit);
            async move { client.refresh_key(request).await }
        });
        let answer = asked.await?;
        Ok(parse_key(answer.key)?.map(|key| (key, answer.is_due)))
    }

    /// Those of these labels that this node has in Kubernetes.
    pub(crate) async fn labels(
        &self,
        keys: &[String],
        until: Instant,
    ) -> Result<BTreeMap<String, String>, GatewayError> {
        let request = GetLabelsRequest { node_id: self.identity.node.to_string(), keys: keys.to_vec() };
        let asked = self.ask(until, |mut client, limit| {
            let request = with_limit(request.clone(), limit);
            async move { client.get_labels(request).await }
        });
        Ok(asked.await?.labels)
    }

    /// Reports that at `moment` this node was neither connected to the volume nor connecting.
    pub(crate) async fn report_disconnected(
        &self,
        volume: &VolumeId,
        moment: &NodeMoment,
        until: Instant,
    ) -> Result<(), GatewayError> {
        let request = ReportDisconnectedRequest {
            node_id: self.identity.node.to_string(),
            boot_id: moment.boot.to_string(),
            volume_id: volume.to_string(),
            since_boot_ns: moment.since_boot_ns,
        };
        let asked = self.ask(until, |mut client, limit| {
            let request = with_limit(request.clone(), limit);
            async move { client.report_disconnected(request).await }
        });
        asked.await.map(|_| ())
    }

    /// Asks for the ledger's state of these volumes.
    pub(crate) async fn describe(
        &self,
        volumes: &[VolumeId],
        until: Instant,
    ) -> Result<Described, GatewayError> {
        let mut described = Described::default();
        for part in volumes.chunks(proto::MAX_DESCRIBED_VOLUMES) {
            let request = DescribeVolumesRequest {
                node_id: self.identity.node.to_string(),
                volume_ids: part.iter().map(ToString::to_string).collect(),
            };
            let asked = self.ask(until, |mut client, limit| {
                let request = with_limit(request.clone(), limit);
                async move { client.describe_volumes(request).await }
            });
            let added = described.add(part, asked.await?);
            added.map_err(|reason| GatewayError::NoAnswer { last: format!("invalid answer: {reason}") })?;
        }
        Ok(described)
    }

    /// Makes the next request go to this replica first.
    pub(crate) fn prefer(&self, address: &str) {
        if let Some(index) = self.replicas.iter().position(|replica| replica.address == address) {
            self.preferred.store(index, Ordering::Relaxed);
        }
    }

    /// The address and client of each replica, starting with the one that answered last.
    pub(crate) fn clients(&self) -> Vec<(String, Client)> {
        let mut clients: Vec<_> =
            self.replicas.iter().map(|replica| (replica.address.clone(), replica.client.clone())).collect();
        clients.rotate_left(self.preferred.load(Ordering::Relaxed));
        clients
    }

    /// Calls the replicas in turn until one decides, or until the deadline `until`.
    async fn ask<T, F>(&self, until: Instant, call: impl Fn(Client, Duration) -> F) -> Result<T, GatewayError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = None;
        loop {
            let first = self.preferred.load(Ordering::Relaxed);
            for turn in 0..self.replicas.len() {
                let index = (first + turn) % self.replicas.len();
                let replica = &self.replicas[index];
                let left = until.saturating_duration_since(tasks::now());
                if left.is_zero() {
                    let last =
                        last.unwrap_or_else(|| "the deadline had passed before the first request".to_owned());
                    return Err(GatewayError::NoAnswer { last });
                }
                let limit = left.min(Duration::from_millis(ATTEMPT_LIMIT_MS));
                let reason = match timeout(limit, call(replica.client.clone(), limit)).await {
                    Err(_) => format!("{}: no answer within {} ms", replica.address, limit.as_millis()),
                    Ok(answer) => match classify(answer) {
                        Verdict::Decided(answer) => {
                            self.preferred.store(index, Ordering::Relaxed);
                            return answer;
                        }
                        Verdict::AskAnother(reason) => format!("{}: {reason}", replica.address),
                    },
                };
                tracing::debug!(reason, "trying the next controller");
                // Keep the previous error if the deadline interrupted this attempt.
                if last.is_none() || tasks::now() < until {
                    last = Some(reason);
                }
            }
            sleep_until(until.min(tasks::now() + Duration::from_millis(ROUND_PAUSE_MS))).await;
        }
    }
}

enum Verdict<T> {
    Decided(Result<T, GatewayError>),
    AskAnother(String),
}

/// Separates decisions from errors of a single replica, after which the next one is asked.
fn classify<T>(answer: Result<Response<T>, Status>) -> Verdict<T> {
    let status = match answer {
        Ok(response) => return Verdict::Decided(Ok(response.into_inner())),
        Err(status) => status,
    };
    let reason = status.message().to_owned();
    match status.code() {
        Code::NotFound | Code::Aborted => Verdict::Decided(Err(GatewayError::RegisterAgain { reason })),
        code @ (Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::AlreadyExists
        | Code::OutOfRange
        | Code::Unimplemented) => Verdict::Decided(Err(GatewayError::Refused { code, reason })),
        code @ (Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss
        | Code::Unauthenticated) => {
            Verdict::AskAnother(text::with_causes(format!("{code:?}: {reason}"), &status))
        }
    }
}

fn parse_key<K: TryFrom<String, Error = types::IdError>>(
    text: Option<String>,
) -> Result<Option<K>, GatewayError> {
    let key = text.map(K::try_from).transpose();
    key.map_err(|error| GatewayError::NoAnswer { last: format!("invalid answer: the key {error}") })
}

fn parse_appliance(name: &str) -> Result<ApplianceName, GatewayError> {
    let name = (!name.is_empty()).then(|| ApplianceName::parse(name)).transpose();
    let invalid = |error| GatewayError::NoAnswer { last: format!("invalid answer: the pool's name {error}") };
    Ok(name.map_err(invalid)?.unwrap_or_default())
}

fn with_limit<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Error)]
    #[error("transport error")]
    struct Transport(#[source] std::io::Error);

    #[test]
    fn a_failed_connection_names_its_cause() {
        let status = Status::from_error(Box::new(Transport(std::io::Error::other("no such name"))));
        let Verdict::AskAnother(reason) = classify::<()>(Err(status)) else { panic!("it was decided") };
        assert_eq!(reason, "Unknown: transport error: no such name");
    }
}
