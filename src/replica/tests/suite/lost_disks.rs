//! Replicas that restart without their data, or after a long time.

use std::time::Duration;

use replica::ProposeError;
use tasks::Instant;

use crate::harness::Cluster;

#[tokio::test]
async fn a_wiped_replica_joins_as_a_new_one() {
    let mut cluster = Cluster::formed().await;
    for n in 0..10 {
        cluster.propose(0, n).await.unwrap();
    }
    // A follower first, then the leader.
    for round in 0..2 {
        let lost = if round == 0 { cluster.follower().await } else { cluster.leader().await };
        let (dead, cluster_id) = (cluster.id(lost), cluster.replica(lost).status().cluster_id);
        cluster.crash(lost).await;
        cluster.wipe(lost);
        cluster.start(lost).await;
        let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
        assert!(!ids.contains(&dead));
        cluster.until_settled(&ids).await;
        assert_eq!(cluster.replica(lost).status().cluster_id, cluster_id);
        assert_eq!(cluster.count(lost).await.unwrap(), 10 + round);
        // It is a voter: without another replica, it is needed for the quorum.
        let other = (0..3).find(|i| *i != lost).unwrap();
        cluster.crash(other).await;
        cluster.propose(lost, 10 + round).await.unwrap();
        cluster.start(other).await;
    }
}

/// Otherwise the decisions of the new cluster could contradict the data of the third replica.
#[tokio::test]
async fn two_wiped_replicas_never_form_a_cluster() {
    let mut cluster = Cluster::formed().await;
    for n in 0..5 {
        cluster.propose(0, n).await.unwrap();
    }
    let cluster_id = cluster.replica(0).status().cluster_id;
    cluster.until_equal().await;
    for i in 0..3 {
        cluster.crash(i).await;
    }
    // Read only now: two replicas can elect a leader, which appends an entry, between two crashes.
    cluster.start(2).await;
    cluster.until("it reports its log", || cluster.replica(2).status().last_log_index.is_some()).await;
    let end = cluster.replica(2).status().last_log_index;
    // The replica with data is down: the other two see no old cluster, but one configured replica does not
    // answer.
    cluster.crash(2).await;
    cluster.wipe(0);
    cluster.wipe(1);
    cluster.start(0).await;
    cluster.start(1).await;
    let refused = cluster.propose_until(0, 9, Instant::now() + Duration::from_secs(3)).await;
    assert!(matches!(refused, Err(ProposeError::Deadline(_))), "{refused:?}");
    for i in 0..2 {
        let status = cluster.replica(i).status();
        assert!(status.members.is_empty() && status.cluster_id.is_none(), "{status:?}");
    }

    // With the third replica there is still no quorum with data, and all replicas report that.
    cluster.start(2).await;
    cluster
        .until("all replicas report the problem", || {
            (0..3).all(|i| {
                let trouble = cluster.replica(i).status().trouble.unwrap_or_default();
                trouble.contains("no quorum: 1 of 3") && trouble.contains("restarted without data")
            })
        })
        .await;
    let refused = cluster.propose_until(1, 9, Instant::now() + Duration::from_secs(3)).await;
    assert!(matches!(refused, Err(ProposeError::Deadline(_))), "{refused:?}");
    for i in 0..2 {
        assert!(cluster.replica(i).status().members.is_empty());
    }
    let keeper = cluster.replica(2).status();
    assert_eq!((keeper.cluster_id, keeper.members.len()), (cluster_id, 3));
    assert!(keeper.leader.is_none() || keeper.leader != Some(keeper.id));
    assert_eq!(keeper.last_log_index, end);
}

/// Otherwise, while the third replica is down, a vote with an empty log could elect a leader that lacks
/// committed entries.
#[tokio::test]
async fn a_wiped_replica_does_not_vote_under_its_old_id() {
    let mut cluster = Cluster::formed().await;
    for n in 0..5 {
        cluster.propose(0, n).await.unwrap();
    }
    cluster.crash(1).await;
    cluster.crash(2).await;
    cluster.wipe(1);
    cluster.start(1).await;
    // Replica 0 has data, replica 1 lost it, and replica 2 is down: one of three.
    let refused = cluster.propose_until(0, 9, Instant::now() + Duration::from_secs(3)).await;
    assert!(matches!(refused, Err(ProposeError::Deadline(_))), "{refused:?}");
    cluster
        .until("both report the problem", || {
            [0, 1].iter().all(|i| {
                cluster.replica(*i).status().trouble.unwrap_or_default().contains("no quorum: 1 of 3")
            })
        })
        .await;

    // With the third replica there is a quorum again, which admits the wiped one.
    cluster.start(2).await;
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
    // The proposal that timed out may have been committed.
    assert!((5..=6).contains(&cluster.count(1).await.unwrap()));
}

#[tokio::test]
async fn a_replica_that_was_down_receives_a_snapshot() {
    let mut cluster = Cluster::new();
    cluster.snapshot_every = 50;
    cluster.start_all().await;
    cluster.propose(0, 0).await.unwrap();
    let away = cluster.follower().await;
    let known = cluster.replica(away).status().last_log_index.unwrap();
    cluster.crash(away).await;
    let leader = cluster.leader().await;
    for n in 1..300 {
        cluster.propose(leader, n).await.unwrap();
    }
    cluster
        .until("the leader has a snapshot", || {
            cluster.replica(leader).status().snapshot_index.is_some_and(|index| index > known + 100)
        })
        .await;
    cluster.start(away).await;
    cluster
        .until("it has installed one", || {
            cluster.replica(away).status().snapshot_index.is_some_and(|index| index > known + 50)
        })
        .await;
    assert_eq!(cluster.count(away).await.unwrap(), 300);
    cluster.until_equal().await;

    // It restarts from the snapshot.
    cluster.crash(away).await;
    cluster.start(away).await;
    assert_eq!(cluster.count(away).await.unwrap(), 300);
}
