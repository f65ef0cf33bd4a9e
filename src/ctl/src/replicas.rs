//! Lists the members, and finds one by its name.

use std::time::Duration;

use anyhow::anyhow;
use commands::Failure;
use proto::operator::v1::{ListReplicasReply, ListReplicasRequest, ReplicaStatus};

use super::{Access, call};

pub(super) async fn list(access: &Access, deadline: Duration) -> Result<ListReplicasReply, Failure> {
    let list = async |client: &mut call::Client| client.list_replicas(ListReplicasRequest {}).await;
    // Only the leader knows the lag of the others.
    let by_leader = |reply: &ListReplicasReply| reply.replicas.iter().any(|one| one.lag.is_some());
    call::preferred_replica(access, deadline, list, by_leader).await
}

/// The ID of the member with this ID or name. Requests have only the ID, so that a retry cannot remove a successor with
/// the same name.
pub(super) async fn id_of(member: &str, access: &Access, deadline: Duration) -> Result<u64, Failure> {
    match member.parse() {
        Ok(id) => Ok(id),
        Err(_) => Ok(id_of_name(member, &list(access, deadline).await?.replicas)?),
    }
}

fn id_of_name(name: &str, members: &[ReplicaStatus]) -> anyhow::Result<u64> {
    let ids: Vec<u64> = members.iter().filter(|member| member.name == name).map(|member| member.id).collect();
    match ids[..] {
        [id] => Ok(id),
        [] => Err(anyhow!("{name} is not a member; nothing was changed. `ctl replicas` lists the members")),
        _ => Err(anyhow!(
            "the members {ids:?} all have the name {name}; nothing was changed. Give the ID of one"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_to_belong_to_exactly_one_member() {
        let members = [(1, "a"), (2, "b"), (3, "b")].map(|(id, name)| ReplicaStatus {
            id,
            name: name.to_owned(),
            ..ReplicaStatus::default()
        });
        assert_eq!(id_of_name("a", &members).unwrap(), 1);
        assert!(id_of_name("b", &members).unwrap_err().to_string().contains("[2, 3]"));
        assert!(id_of_name("c", &members).unwrap_err().to_string().contains("not a member"));
    }
}
