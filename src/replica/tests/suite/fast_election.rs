//! Elections after the leader's process has ended or stopped.

use std::time::Duration;

use proto::peer::v1::CheckLeaderRequest;
use replica::ReplicaConfig;

use crate::harness::Cluster;
use crate::security::client;

/// A cluster whose followers wait hours for the leader's lease. Returns the leader and the followers.
async fn with_long_leases(election_min: Duration) -> (Cluster, usize, [usize; 2]) {
    let mut cluster = Cluster::formed().await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for i in followers {
        cluster.stop(i).await;
        let mut config: ReplicaConfig = cluster.config(i);
        (config.timing.election_min, config.timing.election_max) = (election_min, Duration::from_secs(7_200));
        cluster.try_start(i, config).await.unwrap();
        cluster.until("it may vote", || cluster.replica(i).participates_fully()).await;
        cluster.propose(i, i).await.unwrap();
        cluster.until_equal().await;
    }
    (cluster, leader, followers)
}

#[tokio::test]
async fn a_punctual_leader_that_hangs_is_replaced_without_its_lease() {
    let (cluster, leader, followers) = with_long_leases(Duration::from_secs(2)).await;
    tokio::time::sleep(replica::PUNCTUAL_FOR + Duration::from_secs(2)).await;
    assert_eq!(cluster.leader().await, leader);
    let _paused = cluster.running(leader).pause().await;
    cluster.propose(followers[0], leader).await.unwrap();
    assert_eq!(cluster.count(followers[1]).await.unwrap(), 3);
}

#[tokio::test]
async fn a_crashed_leader_is_replaced_without_the_timers() {
    let (mut cluster, leader, followers) = with_long_leases(Duration::from_secs(3_600)).await;
    cluster.crash(leader).await;
    cluster.propose(followers[0], leader).await.unwrap();
    assert_eq!(cluster.count(followers[1]).await.unwrap(), 3);
}

#[tokio::test]
async fn a_false_alarm_finds_no_support() {
    let cluster = Cluster::formed().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let status = cluster.replica(leader).status();
    let cluster_id = status.cluster_id.unwrap().as_bytes().to_vec();
    let mut client = client(&cluster, follower, &cluster.authority.issue("replica", "r0")).await.unwrap();
    let request = CheckLeaderRequest { cluster_id, to: cluster.id(follower), term: status.term };
    assert!(!client.check_leader(request).await.unwrap().into_inner().is_gone);
}
