//! Machines that share an identity: a cloned node, and two nodes with the same host NQN. The second machine
//! is a gRPC client with the node's certificate.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use certificates::{Authority, Owner};
use csi_client::with_timeout;
use lab::dev::Cluster;
use proto::node::v1::RegisterRequest;
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use tests::requests::eventually;
use tests::{Lab, tls_channel};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::nodes::sessions::{NODE, connect, expect_held, hold, phase, volume, wait_for_session};

/// How long a node must be silent until a new boot ID replaces the old one.
const REBOOT_SILENCE_SECONDS: u32 = 4;
const REGISTER_MS: u64 = 10_000;

struct Machine {
    gateway: NodeGatewayClient<Channel>,
    request: RegisterRequest,
}

impl Machine {
    /// A machine with the name `node`, another boot ID, and the host NQN from the settings of `nqn_of`.
    async fn named(lab: &Lab, node: &str, nqn_of: &str) -> Result<Self> {
        let settings: toml::Table = fs::read_to_string(lab.config_path(nqn_of))?.parse()?;
        let host_nqn = settings.get("host_nqn").and_then(toml::Value::as_str).context("no host_nqn")?;
        let authority = Authority::open_or_create(&lab.certificates())?;
        let files = authority.files(&Owner::Node(node.to_owned()), node)?;
        let address = lab.address(&lab.follower_name().await?)?;
        let channel = tls_channel(&address, &authority.certificate(), Some(&files))?;
        let request = RegisterRequest {
            node_id: node.to_owned(),
            boot_id: format!("another-boot-of-{node}"),
            host_nqn: host_nqn.to_owned(),
            ..Default::default()
        };
        Ok(Self { gateway: NodeGatewayClient::new(channel), request })
    }

    /// Registers like a plugin: if another boot ID is registered, it asks to replace that.
    async fn register(&mut self) -> Result<(), Status> {
        let limit = Duration::from_millis(REGISTER_MS);
        let reply = self.gateway.register(with_timeout(limit, self.request.clone())).await?.into_inner();
        if reply.present_boot_id == self.request.boot_id {
            return Ok(());
        }
        let replaces_boot_id = reply.present_boot_id;
        let request = RegisterRequest { replaces_boot_id, ..self.request.clone() };
        self.gateway.register(with_timeout(limit, request)).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cloned_node_does_not_free_the_originals_volumes() -> Result<()> {
    Lab::run_on(Cluster::builder().reboot_silence_seconds(REBOOT_SILENCE_SECONDS), async |lab| {
        let csi = lab.csi(&lab.leader_name().await?)?;
        let volume = volume(&csi, "original").await?;
        connect(lab, &csi, &volume).await?;
        wait_for_session(lab).await?;
        hold(lab, &volume)?;
        let mut clone = Machine::named(lab, NODE, NODE).await?;
        eventually("the clone is refused because of the original", async || {
            let refused = clone.register().await;
            let names = |status: &Status| {
                status.code() == Code::FailedPrecondition
                    && status.message().contains("two machines report as node node-a")
            };
            ensure!(refused.as_ref().is_err_and(names), "{refused:?}");
            Ok(())
        })
        .await?;
        expect_held(csi.unpublish(&volume.id, NODE).await)?;
        ensure!(phase(lab, &volume).await? == "Granted", "the original lost its volume");

        // While the original's plugin is down, the clone can register. That does not prove the original off.
        lab.kill(NODE)?;
        eventually("the clone is registered", async || clone.register().await.context("refused")).await?;
        let kept = csi.unpublish(&volume.id, NODE).await;
        ensure!(kept.as_ref().is_err_and(|status| status.code() == Code::Unavailable), "{kept:?}");
        ensure!(phase(lab, &volume).await? == "Revoking", "the original may still be connected");
        lab.start(NODE)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_returns_after_its_clone_registered_keeps_its_attachment() -> Result<()> {
    Lab::run_on(Cluster::builder().reboot_silence_seconds(REBOOT_SILENCE_SECONDS), async |lab| {
        let csi = lab.csi(&lab.leader_name().await?)?;
        let volume = volume(&csi, "returned").await?;
        connect(lab, &csi, &volume).await?;
        wait_for_session(lab).await?;
        lab.kill(NODE)?;
        let mut clone = Machine::named(lab, NODE, NODE).await?;
        eventually("the clone is registered", async || clone.register().await.context("refused")).await?;
        csi.unpublish(&volume.id, NODE).await.context("the new boot ID did not prove a reboot")?;
        // The plugin starts with the old boot ID, which shows that the machine was never off.
        lab.start(NODE)?;
        eventually("both machines are refused", async || {
            let refused = clone.register().await;
            ensure!(refused.is_err(), "the clone is still registered");
            Ok(())
        })
        .await?;
        ensure!(phase(lab, &volume).await? == "Revoking", "the original may still be connected");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_host_nqn_on_two_nodes_is_reported() -> Result<()> {
    Lab::run(async |lab| {
        let mut other = Machine::named(lab, "node-z", NODE).await?;
        other.register().await?;
        let mut logs = String::new();
        for name in lab.controllers() {
            logs += &fs::read_to_string(lab.log_path(&name))?;
        }
        ensure!(
            logs.contains("two nodes, node-z and node-a, have the same host NQN"),
            "no controller logged the duplicate host NQN"
        );
        Ok(())
    })
    .await
}
