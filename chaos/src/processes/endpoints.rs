//! Clients for all gRPC services of the cluster. They connect on first use, and reconnect after errors.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context, Result};
use csi_client::Csi;
use lab::dev::Cluster;
use proto::operator::v1::operator_client::OperatorClient;
use rand::seq::SliceRandom;
use tonic::transport::Channel;

#[derive(Debug, Clone)]
struct Controller {
    csi: Csi,
    operator: OperatorClient<Channel>,
    socket: PathBuf,
}

#[derive(Debug, Clone)]
pub(super) struct Endpoints {
    controllers: BTreeMap<String, Controller>,
    nodes: BTreeMap<String, Csi>,
    /// The parent of the nodes' kubelet directories.
    pub(super) kubelet: PathBuf,
}

impl Endpoints {
    pub(super) fn of(cluster: &Cluster) -> Result<Self> {
        let controller = |name: String| {
            let csi = cluster.csi(&name)?;
            let operator = cluster.operator(&name)?;
            let socket = cluster.csi_socket(&name);
            Ok((name, Controller { csi, operator, socket }))
        };
        let node = |name: String| cluster.csi(&name).map(|client| (name, client));
        Ok(Self {
            controllers: cluster.controllers().into_iter().map(controller).collect::<Result<_>>()?,
            nodes: cluster.nodes().into_iter().map(node).collect::<Result<_>>()?,
            kubelet: cluster.directory().join("kubelet"),
        })
    }

    pub(super) fn controllers(&self) -> Vec<String> {
        self.controllers.keys().cloned().collect()
    }

    pub(super) fn nodes(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    /// The CSI Controller service of a random replica whose socket accepts connections, except `but`.
    pub(super) fn any_csi(&self, random: &mut impl rand::Rng, but: Option<&str>) -> Option<(String, Csi)> {
        let mut order: Vec<_> =
            self.controllers.iter().filter(|(name, _)| Some(name.as_str()) != but).collect();
        order.shuffle(random);
        let (name, found) = order.into_iter().find(|(_, one)| UnixStream::connect(&one.socket).is_ok())?;
        Some((name.clone(), found.csi.clone()))
    }

    pub(super) fn operator(&self, name: &str) -> Result<OperatorClient<Channel>> {
        let controller =
            self.controllers.get(name).with_context(|| format!("there is no controller {name}"))?;
        Ok(controller.operator.clone())
    }

    pub(super) fn node(&self, name: &str) -> Result<Csi> {
        self.nodes.get(name).cloned().with_context(|| format!("there is no node {name}"))
    }
}
