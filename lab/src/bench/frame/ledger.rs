//! Clusters with many volumes, which are not attached.

use std::time::Instant;

use anyhow::{Context, anyhow, ensure};
use certificates::{Authority, Owner};
use ctl::{Access, AccessFile};
use proto::operator::v1::StatusReply;
use proto::peer::v1::peer_client::PeerClient;
use proto::peer::v1::{ProposeRequest, propose_reply};
use state_machine::{
    ApplianceName, AppliancePath, ByteSize, Command, HostAddress, Response, Volume, VolumeId, VolumeName,
    VolumeParameters,
};
use uuid::Uuid;

use super::cluster::{Bench, CALL_LIMIT, SMALL_VOLUME_BYTES, VOLUME_BYTES, builder, create, new_id};
use super::samples::all;

const CONCURRENT_PROPOSALS: usize = 64;
/// RouterOS gets one change at a time, so more would only wait.
const CONCURRENT_CREATIONS: usize = 8;

impl Bench {
    /// A cluster with the simulated RouterOS and this number of volumes in all.
    pub(crate) async fn filled(volumes: u64, ledger_only: bool) -> anyhow::Result<Self> {
        let bench = Self::with_volumes(builder()).await?;
        eprintln!("filling a ledger with {volumes} volumes");
        let begun = Instant::now();
        if ledger_only {
            bench.fill_ledger(volumes, &[ApplianceName::default()]).await?;
        } else {
            let missing = volumes.saturating_sub(bench.volumes.len() as u64);
            let add = |csi| async move {
                create(&csi, csi_client::create(&new_id(), SMALL_VOLUME_BYTES)).await.map(drop)
            };
            bench.repeat(&bench.leader().await?, missing, CONCURRENT_CREATIONS, add).await?;
        }
        eprintln!("filled in {:.1} s", begun.elapsed().as_secs_f64());
        Ok(bench)
    }

    /// Adds volumes to the ledger alone until it has this number, for each appliance in turn.
    pub(crate) async fn fill_ledger(&self, volumes: u64, appliances: &[ApplianceName]) -> anyhow::Result<()> {
        loop {
            let leader = self.leader().await?;
            let status = self.status(&leader).await?;
            if status.volumes >= volumes {
                return Ok(());
            }
            self.propose_missing(&leader, &status, volumes, appliances).await?;
        }
    }

    /// Proposes as a peer would. It ends early if the leader changes.
    async fn propose_missing(
        &self,
        leader: &str,
        status: &StatusReply,
        volumes: u64,
        appliances: &[ApplianceName],
    ) -> anyhow::Result<()> {
        let authority = Authority::open_or_create(&self.cluster.directory().join("certificates"))?;
        let files = authority.files(&Owner::Replica(leader.to_owned()), leader)?;
        let endpoints = vec![self.address(leader)?];
        let file = AccessFile { endpoints, ca: authority.certificate(), cert: files.cert, key: files.key };
        let access = Access::load(&file).map_err(|mistakes| anyhow!(mistakes.join("; ")))?;
        let (_, channel) = access.channels().next().context("there is no endpoint")?;
        let request = ProposeRequest {
            cluster_id: Uuid::parse_str(&status.cluster_id)?.as_bytes().to_vec(),
            term: status.term,
            timeout_ms: CALL_LIMIT.as_secs() * 1000,
            since_index: status.applied_index,
            ..Default::default()
        };
        let proposers = (status.volumes..).take(CONCURRENT_PROPOSALS).map(|first| {
            let mut client = PeerClient::new(channel.clone());
            let mut request = request.clone();
            let appliances = appliances.to_vec();
            async move {
                for number in (first..volumes).step_by(CONCURRENT_PROPOSALS) {
                    let appliance = appliances[usize::try_from(number)? % appliances.len()].clone();
                    request.command = bincode::serialize(&adopt(appliance)?)?;
                    let reply = client.propose(request.clone()).await?.into_inner();
                    let Some(propose_reply::Outcome::Response(response)) = reply.outcome else { break };
                    let response: Response = bincode::deserialize(&response)?;
                    ensure!(!matches!(response, Response::Refused(_)), "{response:?}");
                    request.since_index = Some(reply.log_index);
                }
                Ok(())
            }
        });
        all(proposers).await.map(drop)
    }
}

fn adopt(appliance: ApplianceName) -> anyhow::Result<Command> {
    let name = new_id();
    let path = AppliancePath::parse("/storage-pool/volumes")?;
    let size = ByteSize::at_least(VOLUME_BYTES.unsigned_abs()).context("invalid size")?;
    let parameters = VolumeParameters::with_defaults(path, HostAddress::parse("127.0.0.1")?, 4420);
    let volume = Volume::new(VolumeId::parse(&name)?, VolumeName::parse(&name)?, size, parameters);
    Ok(Command::AdoptVolume { volume: Box::new(Volume { appliance, ..volume }), from: "bench".to_owned() })
}
