//! What replicas report to each other: who they are, and what they know of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::peer::v1::{IdentifyReply, IdentifyRequest, Member, Membership, ReplicaAddress};
use state_machine::CLUSTER_VERSION;
use storage::StoredMembership;
use uuid::Uuid;

use crate::config::{PeerAddress, Settings};
use crate::host::{Directory, Identity, Log, ReplicaTypes};
use crate::rollback::promises::{Promise, Promises};
use crate::transport::client::client;

/// How long a replica may take to answer who it is.
pub(crate) const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1_000);

/// A replica's report about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) replica_id: u64,
    pub(crate) name: String,
    /// It has voted or has a log.
    pub(crate) initialized: bool,
    pub(crate) cluster_id: Option<Uuid>,
    /// All replicas in its configuration, itself included.
    pub(crate) configured: BTreeSet<PeerAddress>,
    /// The committed membership that it knows.
    pub(crate) membership: Option<Known>,
    /// It leads, and has a quorum.
    pub(crate) leads: bool,
    /// The newest cluster version that its program knows.
    pub(crate) newest_cluster_version: u32,
    /// The members' promises that it knows, its own included.
    pub(crate) promises: Promises,
    /// It does not participate fully: its disk was rolled back, or it is still asking the others about that.
    pub(crate) stays_out: bool,
    /// What it had acknowledged and its disk lacks.
    pub(crate) lost: Option<Promise>,
    /// What is on its disk; absent from replicas of cluster version 2.
    pub(crate) held: Option<Promise>,
}

/// A committed membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Known {
    /// The index of its log entry.
    pub(crate) index: u64,
    pub(crate) members: BTreeMap<u64, KnownMember>,
    /// A majority of each of these sets is a quorum: two sets during a change.
    pub(crate) voter_sets: Vec<BTreeSet<u64>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KnownMember {
    pub(crate) name: String,
    pub(crate) voter: bool,
}

impl Known {
    pub(crate) fn is_quorum(&self, present: &BTreeSet<u64>) -> bool {
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(|voters| is_majority(present, voters))
    }

    pub(crate) fn is_quorum_after_change(&self, present: &BTreeSet<u64>) -> bool {
        self.voter_sets.last().is_some_and(|voters| is_majority(present, voters))
    }
}

fn is_majority(present: &BTreeSet<u64>, voters: &BTreeSet<u64>) -> bool {
    voters.intersection(present).count() > voters.len() / 2
}

impl Report {
    /// The report of a replica before openraft has started on its directory.
    pub(crate) fn before_start<C: ReplicaTypes>(settings: &Settings, directory: &Directory<C>) -> Self {
        Self {
            replica_id: directory.identity.replica_id(),
            name: settings.name.clone(),
            initialized: directory.log.position() != (0, None),
            cluster_id: directory.identity.cluster_id(),
            configured: settings.peers.iter().cloned().collect(),
            membership: known_membership(&directory.membership),
            leads: false,
            newest_cluster_version: CLUSTER_VERSION,
            promises: Promises::default(),
            stays_out: true,
            lost: directory.identity.lost().map(Promise::from),
            held: Some(Promise::held_in::<C>(&directory.log, &directory.machine)),
        }
    }

    /// Whether the membership has a replica of this name.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        let members = self.membership.iter().flat_map(|known| known.members.values());
        members.into_iter().any(|member| member.name == name)
    }

    pub(crate) fn has_member(&self, id: u64) -> bool {
        self.membership.as_ref().is_some_and(|known| known.members.contains_key(&id))
    }
}

/// Asks the replica at an address who it is.
pub(crate) async fn identify<C: ReplicaTypes>(
    host: &C::Host,
    peer: &PeerAddress,
    request: IdentifyRequest,
    timeout: Duration,
) -> Result<Report, String> {
    let mut client = client::<C>(host, &peer.name, &peer.address)?;
    let asked = tasks::timeout(timeout, client.identify(request)).await;
    let reply = asked.map_err(|_| format!("{} does not answer", peer.name))?;
    let reply = reply.map_err(|status| {
        format!("{} does not answer ({})", peer.name, text::with_causes(status.message().to_owned(), &status))
    })?;
    let report = Report::from_message(reply.into_inner())?;
    if report.name != peer.name {
        let (address, found) = (&peer.address, &report.name);
        return Err(format!("{address} is configured for {}, but {found} answers there", peer.name));
    }
    Ok(report)
}

/// The membership, if the log has one.
pub(crate) fn known_membership(stored: &StoredMembership) -> Option<Known> {
    let index = (*stored.log_id())?.index;
    let voters: BTreeSet<u64> = stored.voter_ids().collect();
    let member = |(id, node): (&u64, &storage::ReplicaNode)| {
        (*id, KnownMember { name: node.name.clone(), voter: voters.contains(id) })
    };
    let voter_sets = stored.membership().get_joint_config().clone();
    Some(Known { index, members: stored.nodes().map(member).collect(), voter_sets })
}

/// Decodes a cluster ID; empty stands for none.
pub(crate) fn parse_cluster_id(bytes: &[u8]) -> Result<Option<Uuid>, String> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Uuid::from_slice(bytes).map(Some).map_err(|_| "a cluster ID has 16 bytes".to_owned())
}

impl Report {
    pub(crate) fn into_message(self) -> IdentifyReply {
        let address = |peer: PeerAddress| ReplicaAddress { name: peer.name, address: peer.address };
        let member = |(replica_id, member): (u64, KnownMember)| Member {
            replica_id,
            name: member.name,
            voter: member.voter,
        };
        IdentifyReply {
            replica_id: self.replica_id,
            name: self.name,
            initialized: self.initialized,
            cluster_id: self.cluster_id.map(|id| id.as_bytes().to_vec()).unwrap_or_default(),
            configured: self.configured.into_iter().map(address).collect(),
            membership: self.membership.map(|known| Membership {
                index: known.index,
                members: known.members.into_iter().map(member).collect(),
            }),
            leads: self.leads,
            newest_cluster_version: self.newest_cluster_version,
            promises: self.promises.into_message(),
            stays_out: self.stays_out,
            lost: self.lost.map(Into::into),
            held: self.held.map(Into::into),
        }
    }

    pub(crate) fn from_message(message: IdentifyReply) -> Result<Self, String> {
        let member =
            |member: Member| (member.replica_id, KnownMember { name: member.name, voter: member.voter });
        Ok(Self {
            replica_id: message.replica_id,
            name: message.name,
            initialized: message.initialized,
            cluster_id: parse_cluster_id(&message.cluster_id)?,
            configured: message
                .configured
                .into_iter()
                .map(|peer| PeerAddress { name: peer.name, address: peer.address })
                .collect(),
            membership: message.membership.map(|known| {
                // The two sets of voters during a change are not sent: all voters count as one set.
                let voters =
                    known.members.iter().filter(|member| member.voter).map(|member| member.replica_id);
                let voter_sets = vec![voters.collect()];
                Known {
                    index: known.index,
                    members: known.members.into_iter().map(member).collect(),
                    voter_sets,
                }
            }),
            leads: message.leads,
            // Absent from the first programs, which know version 1.
            newest_cluster_version: message.newest_cluster_version.max(1),
            promises: Promises::from_message(message.promises),
            stays_out: message.stays_out,
            lost: message.lost.map(Into::into),
            held: message.held.map(Into::into),
        })
    }
}
