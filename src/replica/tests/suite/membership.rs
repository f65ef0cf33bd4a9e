//! Changes of the membership at an operator's request.

use replica::{MembershipError, PeerAddress, StartError};

use crate::harness::{Cluster, deadline};

async fn add(cluster: &Cluster, through: usize, peer: PeerAddress) -> Result<u64, MembershipError> {
    let deadline = deadline();
    cluster
        .running(through)
        .run(move |replica| async move { replica.add_replica(peer, deadline).await })
        .await
}

async fn remove(cluster: &Cluster, through: usize, id: u64) -> Result<(), MembershipError> {
    let deadline = deadline();
    cluster
        .running(through)
        .run(move |replica| async move { replica.remove_replica(id, deadline).await })
        .await
}

async fn replace(cluster: &Cluster, through: usize, dead: u64) -> Result<u64, MembershipError> {
    let deadline = deadline();
    cluster
        .running(through)
        .run(move |replica| async move { replica.replace_replica(dead, deadline).await })
        .await
}

fn refusal<T: std::fmt::Debug>(outcome: Result<T, MembershipError>) -> String {
    match outcome {
        Err(MembershipError::Refused(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_replica_is_added_and_removed() {
    let mut cluster = Cluster::formed().await;
    cluster.propose(0, 1).await.unwrap();
    let follower = cluster.follower().await;
    let peer = cluster.peers[3].clone();
    assert!(refusal(add(&cluster, follower, peer.clone()).await).contains("cannot add r3"));

    // It finds the cluster, but joins only at an operator's request.
    cluster.start(3).await;
    cluster
        .until("it reports the command", || {
            cluster.replica(3).status().trouble.unwrap_or_default().contains("ctl replicas add")
        })
        .await;
    let id = add(&cluster, follower, peer).await.unwrap();
    assert_eq!(id, cluster.id(3));
    let ids: Vec<u64> = (0..4).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
    assert_eq!(cluster.count(3).await.unwrap(), 1);

    // After its removal it stops, and does not start on its directory again.
    let leaving = cluster.replica(3).clone();
    remove(&cluster, 0, id).await.unwrap();
    let failure = tokio::time::timeout(std::time::Duration::from_secs(15), leaving.failed()).await.unwrap();
    assert!(matches!(failure, replica::Failure::Removed(_)), "{failure:?}");
    drop(leaving);
    cluster.stop(3).await;
    cluster.until_settled(&ids[..3]).await;
    let refused = cluster.try_start(3, cluster.config(3)).await;
    assert!(
        matches!(refused, Err(StartError::Removed { replica_id, .. }) if replica_id == id),
        "{refused:?}"
    );
}

/// The guard against rolled back disks relies on the first one, which still has the voter.
#[tokio::test]
async fn the_removal_of_a_voter_takes_two_entries() {
    let cluster = Cluster::formed().await;
    let leader = cluster.leader().await;
    cluster.propose(leader, 1).await.unwrap();
    cluster.until_equal().await;
    let last = || cluster.replica(leader).status().last_log_index.unwrap();
    let before = last();
    remove(&cluster, leader, cluster.id((leader + 1) % 3)).await.unwrap();
    cluster.until("it has written both", || last() >= before + 2).await;
}

#[tokio::test]
async fn a_replica_that_was_removed_while_down_refuses_to_start() {
    let mut cluster = Cluster::formed().await;
    let away = cluster.follower().await;
    let id = cluster.id(away);
    // It can notice its removal only if it has the membership with itself.
    let leader = cluster.leader().await;
    cluster.propose(leader, 3).await.unwrap();
    cluster.until_equal().await;
    cluster.crash(away).await;
    let leader = cluster.leader().await;
    remove(&cluster, leader, id).await.unwrap();
    cluster.propose(leader, 1).await.unwrap();

    cluster.start(away).await;
    let back = cluster.replica(away).clone();
    let failure = tokio::time::timeout(std::time::Duration::from_secs(15), back.failed()).await.unwrap();
    assert!(matches!(failure, replica::Failure::Removed(_)), "{failure:?}");
    drop(back);
    cluster.crash(away).await;
    let refused = cluster.try_start(away, cluster.config(away)).await.unwrap_err().to_string();
    assert!(refused.contains("empty that directory"), "{refused}");
    // The cluster was not disturbed.
    cluster.propose(leader, 2).await.unwrap();
}

#[tokio::test]
async fn the_leader_can_be_removed() {
    let mut cluster = Cluster::formed().await;
    let leader = cluster.leader().await;
    let id = cluster.id(leader);
    remove(&cluster, leader, id).await.unwrap();
    let failed = cluster.replica(leader).failed();
    let failure = tokio::time::timeout(std::time::Duration::from_secs(15), failed).await.unwrap();
    assert!(matches!(failure, replica::Failure::Removed(_)), "{failure:?}");
    cluster.stop(leader).await;
    let other = (leader + 1) % 3;
    cluster.propose(other, 1).await.unwrap();
    assert_eq!(cluster.replica(other).status().members.len(), 2);
}

#[tokio::test]
async fn a_removal_that_would_lose_the_quorum_is_refused() {
    let mut cluster = Cluster::formed().await;
    let away = cluster.follower().await;
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.crash(away).await;
    let leader = cluster.leader().await;
    cluster
        .until("the leader notices", || {
            let members = cluster.replica(leader).status().members;
            members.iter().any(|member| member.id == ids[away] && member.answering == Some(false))
        })
        .await;
    let healthy = (0..3).find(|i| *i != away && *i != leader).unwrap();
    let why = refusal(remove(&cluster, leader, ids[healthy]).await);
    assert!(why.contains("no quorum"), "{why}");
    assert!(refusal(remove(&cluster, leader, 7).await).contains("7 is not a member; nothing was changed"));
    assert_eq!(cluster.replica(leader).status().members.len(), 3);
    // The replica that is down can be removed, repeatedly.
    remove(&cluster, healthy, ids[away]).await.unwrap();
    remove(&cluster, healthy, ids[away]).await.unwrap();
}

#[tokio::test]
async fn a_dead_replica_is_replaced() {
    let mut cluster = Cluster::formed().await;
    cluster.propose(0, 1).await.unwrap();
    let dead = cluster.follower().await;
    let dead_id = cluster.id(dead);
    let leader = cluster.leader().await;
    assert!(refusal(replace(&cluster, leader, dead_id).await).contains("is not dead"));
    cluster.crash(dead).await;
    assert!(refusal(replace(&cluster, leader, dead_id).await).contains("does not answer"));

    cluster.wipe(dead);
    cluster.start(dead).await;
    // It may already have replaced the dead replica at its own request.
    assert_eq!(replace(&cluster, leader, dead_id).await.unwrap(), cluster.id(dead));
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
    assert_eq!(cluster.count(dead).await.unwrap(), 1);
    // A repeated request has the same result. An ID that was never a member is refused.
    assert_eq!(replace(&cluster, leader, dead_id).await.unwrap(), cluster.id(dead));
    assert!(refusal(replace(&cluster, leader, 7).await).contains("not a member"));
}
