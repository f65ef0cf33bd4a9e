//! The health of pools, controllers and nodes. What this replica cannot know is unknown, never good.

use proto::operator::v1;
use replica::ReplicaStatus;
use serde::Serialize;

use crate::health::{Pool, is_error};
use crate::operator::not_ready_reason;

const MAX_MEMBERS: usize = 200;

/// The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Bad,
    Warning,
    Unknown,
    Good,
}

#[derive(Serialize)]
struct Member {
    level: Level,
    name: String,
    state: String,
}

#[derive(Serialize)]
struct Group {
    count: usize,
    good_count: usize,
    /// The worst first.
    members: Vec<Member>,
}

#[derive(Serialize)]
pub(super) struct Health {
    pools: Group,
    controllers: Group,
    nodes: Group,
}

impl Health {
    pub(super) fn new(
        status: &ReplicaStatus,
        pools: &[Pool],
        measured: &[v1::Appliance],
        replicas: &[v1::ReplicaStatus],
        nodes: &[v1::Node],
    ) -> Self {
        Self {
            pools: group(
                pools.iter().zip(measured).map(|(pool, one)| of_pool(pool, one, status.quorum_ok)).collect(),
            ),
            controllers: group(replicas.iter().map(|replica| of_controller(replica, status)).collect()),
            nodes: group(nodes.iter().map(of_node).collect()),
        }
    }
}

fn group(mut members: Vec<Member>) -> Group {
    let count = members.len();
    let good_count = members.iter().filter(|member| member.level == Level::Good).count();
    members.sort_by_key(|member| member.level);
    members.truncate(MAX_MEMBERS);
    Group { count, good_count, members }
}

fn of_pool(pool: &Pool, measured: &v1::Appliance, has_quorum: bool) -> Member {
    let v1::Appliance { name, space, pair, closed, .. } = measured;
    let (level, state) = if pool.outage.is_some() {
        (Level::Bad, "unavailable")
    } else if pool.findings.iter().any(is_error) {
        (Level::Bad, "has errors")
    } else if pool.last_bytes.is_some() {
        (Level::Bad, "full")
    } else if !has_quorum {
        // Only a leader updates the findings.
        (Level::Unknown, "not checked")
    } else if pair.as_ref().is_some_and(|pair| pair.current_copies < 2) {
        (Level::Warning, "not mirrored")
    } else if space.as_ref().is_some_and(|space| !space.disabled_by.is_empty()) {
        (Level::Warning, "disabled")
    } else if !pool.findings.is_empty() {
        (Level::Warning, "has warnings")
    } else {
        (Level::Good, if *closed { "closed" } else { "available" })
    };
    Member { level, name: name.clone(), state: state.to_owned() }
}

fn of_controller(replica: &v1::ReplicaStatus, status: &ReplicaStatus) -> Member {
    let answers =
        status.members.iter().find(|member| member.id == replica.id).and_then(|member| member.answering);
    let (is_own, role) = (replica.id == status.id, replica.role.as_str());
    let (level, state) = if is_own && not_ready_reason(status).is_some() {
        (Level::Bad, "not ready")
    } else if answers == Some(false) {
        (Level::Bad, role)
    } else if is_own || answers == Some(true) || (role == "leader" && status.quorum_ok) {
        (if replica.voter { Level::Good } else { Level::Warning }, role)
    } else {
        (Level::Unknown, "unknown")
    };
    Member { level, name: replica.name.clone(), state: state.to_owned() }
}

fn of_node(node: &v1::Node) -> Member {
    let (level, state) = match node.session.as_str() {
        _ if !node.problem.is_empty() => (Level::Bad, "duplicate name"),
        _ if node.is_lost() => (Level::Bad, "does not report"),
        _ if !node.recovery.is_empty() => (Level::Bad, "has a problem"),
        "connected" => (Level::Good, "connected"),
        "none" | "silent" => (Level::Warning, "offline, no volumes"),
        _ => (Level::Unknown, "unknown"),
    };
    Member { level, name: node.id.clone(), state: state.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connected_node_is_good() {
        for (session, volumes, level) in [
            ("connected", 1, Level::Good),
            ("unknown", 1, Level::Unknown),
            ("none", 0, Level::Warning),
            ("silent", 1, Level::Bad),
        ] {
            let volume_ids = vec!["disk".to_owned(); volumes];
            let node = v1::Node { session: session.to_owned(), volume_ids, ..Default::default() };
            assert_eq!(of_node(&node).level, level, "{session}");
        }
    }
}
