//! Elections after the leader's process has ended or stopped.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use proto::peer::v1::{CheckLeaderRequest, RaftMessage};
use replica::ReplicaConfig;
use storage::{TypeConfig, Vote};

use crate::harness::Cluster;
use crate::security::client;

const HOUR: Duration = Duration::from_secs(3_600);

async fn start_with_long_lease(cluster: &mut Cluster, i: usize, election_min: Duration) {
    let mut config: ReplicaConfig = cluster.config(i);
    (config.timing.election_min, config.timing.election_max) = (election_min, 2 * HOUR);
    cluster.try_start(i, config).await.unwrap();
    cluster.until("it may vote", || cluster.replica(i).participates_fully()).await;
}

/// A cluster whose followers wait hours for the leader's lease. Returns the leader and the followers.
async fn with_long_leases(election_min: Duration) -> (Cluster, usize, [usize; 2]) {
    let mut cluster = Cluster::formed().await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for i in followers {
        cluster.stop(i).await;
        start_with_long_lease(&mut cluster, i, election_min).await;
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
    let (mut cluster, leader, followers) = with_long_leases(HOUR).await;
    cluster.crash(leader).await;
    cluster.propose(followers[0], leader).await.unwrap();
    assert_eq!(cluster.count(followers[1]).await.unwrap(), 3);
}

#[tokio::test]
async fn the_longer_log_wins_at_once_after_a_shorter_one_has_campaigned_first() {
    let (mut cluster, leader, [shorter, longer]) = with_long_leases(HOUR).await;
    let status = cluster.replica(leader).status();
    let cluster_id = status.cluster_id.unwrap().as_bytes().to_vec();
    cluster.stop(shorter).await;
    cluster.propose(leader, leader).await.unwrap();
    let _paused = cluster.running(leader).pause().await;
    start_with_long_lease(&mut cluster, shorter, HOUR).await;

    let certificate = cluster.authority.issue("replica", &cluster.config(leader).name);
    let campaign = async |i: usize| {
        let to = cluster.id(i);
        let request =
            TransferLeaderRequest::<TypeConfig>::new(Vote::new_committed(status.term, status.id), to, None);
        let payload = bincode::serialize(&request).unwrap();
        let message = RaftMessage { cluster_id: cluster_id.clone(), to, payload, ..Default::default() };
        client(&cluster, i, &certificate).await.unwrap().transfer_leader(message).await.unwrap();
    };
    campaign(shorter).await;
    let is_candidate =
        || matches!(cluster.replica(shorter).leader_location(), replica::LeaderLocation::Unknown);
    cluster.until("the shorter log campaigns", is_candidate).await;
    let request =
        CheckLeaderRequest { cluster_id: cluster_id.clone(), to: cluster.id(shorter), term: status.term };
    let mut candidate = client(&cluster, shorter, &certificate).await.unwrap();
    assert!(candidate.check_leader(request).await.unwrap().into_inner().is_gone);

    campaign(longer).await;
    assert_eq!(cluster.count(shorter).await.unwrap(), 3);
    assert_eq!(cluster.replica(shorter).status().leader, Some(cluster.id(longer)));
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
