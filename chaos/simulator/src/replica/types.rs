//! openraft's types: those of production, with the simulator's runtime.

use state_machine::Response;
use storage::{Proposal, ReplicaNode};

use crate::runtime::SimRuntime;

openraft::declare_raft_types!(
    /// The simulator's openraft types.
    pub(crate) SimTypeConfig:
        D = Proposal,
        R = Response,
        NodeId = u64,
        Node = ReplicaNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = SimRuntime,
);
