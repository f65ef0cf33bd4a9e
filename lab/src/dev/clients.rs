//! gRPC clients of the cluster, as sidecars, kubelet and operators use them.

use std::time::Duration;

use anyhow::{Context, bail};
use csi_client::{Csi, Kubelet, Volume};
use ctl::{Access, AccessFile};
use proto::operator::v1::operator_client::OperatorClient;
use proto::operator::v1::{ListNodesRequest, StatusReply, StatusRequest};
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use super::cluster::Cluster;

const STATUS_TIMEOUT_MS: u64 = 500;
const POLL_INTERVAL_MS: u64 = 5;

/// The leading replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The name of the controller.
    pub name: String,
    pub id: u64,
    pub term: u64,
}

impl Cluster {
    /// Fails unless the ledger has the address from which the node connects to the server.
    pub async fn expect_storage_address(&self, node: &str) -> anyhow::Result<()> {
        let mut leader = self.operator(&self.leader(Duration::ZERO).await?.name)?;
        let nodes = leader.list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
        anyhow::ensure!(
            nodes.iter().any(|one| one.id == node && !one.storage_addresses.is_empty()),
            "{nodes:?}"
        );
        Ok(())
    }

    pub fn csi_channel(&self, name: &str) -> anyhow::Result<Channel> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", self.csi_socket(name).display()))
            .with_context(|| format!("{name} has no usable socket"))?;
        Ok(endpoint.connect_lazy())
    }

    /// The CSI services of the controller or node `name`.
    pub fn csi(&self, name: &str) -> anyhow::Result<Csi> {
        Ok(Csi::new(self.csi_channel(name)?))
    }

    /// kubelet of the node, for one volume. Its directories are created.
    pub fn kubelet(&self, node: &str, volume: &Volume) -> anyhow::Result<Kubelet> {
        let directory = self.directory().join("kubelet").join(node);
        let kubelet = Kubelet::new(self.csi(node)?, &directory, volume.clone());
        kubelet
            .create_directories()
            .with_context(|| format!("cannot create directories in {}", directory.display()))?;
        Ok(kubelet)
    }

    /// The operator service of the controller `name`.
    pub fn operator(&self, name: &str) -> anyhow::Result<OperatorClient<Channel>> {
        let mut file = self.access_file()?;
        file.endpoints = vec![self.layout().controller(name)?.address().to_string()];
        let access = Access::load(&file).map_err(|mistakes| anyhow::anyhow!(mistakes.join("; ")))?;
        let (_, channel) = access.channels().next().context("the access file has no endpoint")?;
        Ok(OperatorClient::new(channel))
    }

    pub(crate) fn access_file(&self) -> anyhow::Result<AccessFile> {
        AccessFile::read(&self.operator_access()).map_err(|mistakes| anyhow::anyhow!(mistakes.join("; ")))
    }

    /// The status that the controller `name` reports, without asking its peers.
    pub async fn status(&self, name: &str) -> anyhow::Result<StatusReply> {
        self.request_status(name, StatusRequest::default()).await
    }

    /// As [`Cluster::status`], but fast with a ledger of any size.
    pub async fn status_without_hash(&self, name: &str) -> anyhow::Result<StatusReply> {
        self.request_status(name, StatusRequest { without_hash: true }).await
    }

    async fn request_status(&self, name: &str, request: StatusRequest) -> anyhow::Result<StatusReply> {
        let mut operator = self.operator(name)?;
        let request = operator.status(Request::new(request));
        let reply = timeout(Duration::from_millis(STATUS_TIMEOUT_MS), request)
            .await
            .with_context(|| format!("{name} did not report its status in time"))?
            .with_context(|| format!("cannot read the status of {name}"))?;
        Ok(reply.into_inner())
    }

    /// Waits until the controller with the newest term reports itself as the leader.
    pub async fn leader(&self, limit: Duration) -> anyhow::Result<Leader> {
        let deadline = Instant::now() + limit;
        loop {
            let mut newest: Option<(u64, Option<Leader>)> = None;
            for name in self.controllers() {
                let Ok(status) = self.status_without_hash(&name).await else { continue };
                let leads = status.leader_id == Some(status.responder_id);
                let leader = leads.then_some(Leader { name, id: status.responder_id, term: status.term });
                if newest.as_ref().is_none_or(|(term, known)| {
                    status.term > *term || (status.term == *term && known.is_none())
                }) {
                    newest = Some((status.term, leader));
                }
            }
            match newest {
                Some((_, Some(leader))) => return Ok(leader),
                _ if Instant::now() >= deadline => {
                    bail!("there is no leader after {} ms", limit.as_millis())
                }
                _ => sleep(Duration::from_millis(POLL_INTERVAL_MS)).await,
            }
        }
    }
}
