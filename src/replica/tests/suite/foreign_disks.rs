//! Replicas on directories that were copied, swapped, or rolled back to an older copy.

use std::collections::BTreeSet;
use std::time::Duration;

use bincode::Options;
use openraft::alias::LeaderIdOf;
use openraft::entry::EntryPayload;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use openraft::vote::{RaftLeaderId, RaftVote};
use proto::peer::v1::{KnownPromise, LogPosition, Promise, RaftMessage};
use replica::{Failure, StartError};
use state_machine::{Command, Entry, LedgerTime};
use storage::{LogEntry, LogId, StorageError, TypeConfig, Vote};
use tasks::Instant;
use tonic::Code;

use crate::harness::Cluster;
use crate::security::{client, vote_request};

/// Expects that replica `i` refuses to start on the directory of `owner`.
async fn expect_refused(cluster: &mut Cluster, i: usize, owner: usize) {
    let (name, owner) = (cluster.peers[i].name.clone(), cluster.peers[owner].name.clone());
    let error = cluster.try_start(i, cluster.config(i)).await.unwrap_err();
    assert!(matches!(error, StartError::Storage(StorageError::OtherReplica { .. })), "{error:?}");
    let message = error.to_string();
    for part in
        [format!("belongs to {owner}"), format!("this replica is {name}"), "empty this directory".to_owned()]
    {
        assert!(message.contains(&part), "{part}: {message}");
    }
}

async fn propose(cluster: &Cluster, i: usize, numbers: std::ops::Range<usize>) {
    for n in numbers {
        cluster.propose(i, n).await.unwrap();
    }
}

#[tokio::test]
async fn a_copy_of_another_replicas_directory_is_refused() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let leader = cluster.leader().await;
    let (broken, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.crash(broken).await;
    cluster.stop(healthy).await;
    cluster.wipe(broken);
    let copy = cluster.copy(healthy);
    cluster.restore(broken, &copy);
    cluster.start(healthy).await;
    expect_refused(&mut cluster, broken, healthy).await;
    propose(&cluster, leader, 5..6).await;

    // The remedy in the message works.
    cluster.wipe(broken);
    cluster.start(broken).await;
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
    assert_eq!(cluster.count(broken).await.unwrap(), 6);
}

#[tokio::test]
async fn swapped_directories_are_refused_until_they_are_swapped_back() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    cluster.until_equal().await;
    for i in 0..3 {
        cluster.crash(i).await;
    }
    let (first, second) = (cluster.copy(0), cluster.copy(1));
    cluster.restore(0, &second);
    cluster.restore(1, &first);
    cluster.start(2).await;
    expect_refused(&mut cluster, 0, 1).await;
    expect_refused(&mut cluster, 1, 0).await;

    cluster.restore(0, &first);
    cluster.restore(1, &second);
    cluster.start(0).await;
    cluster.start(1).await;
    assert_eq!(cluster.count(1).await.unwrap(), 5);
}

#[tokio::test]
async fn a_copied_directory_is_refused_after_all_replicas_crashed() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    cluster.until_equal().await;
    for i in 0..3 {
        cluster.crash(i).await;
    }
    let copy = cluster.copy(1);
    cluster.restore(0, &copy);
    expect_refused(&mut cluster, 0, 1).await;
    cluster.start(1).await;
    cluster.start(2).await;
    expect_refused(&mut cluster, 0, 1).await;
    propose(&cluster, 1, 5..6).await;
    assert_eq!(cluster.count(2).await.unwrap(), 6);
}

#[tokio::test]
async fn a_rolled_back_follower_joins_as_a_new_replica() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let victim = cluster.follower().await;
    let old_id = cluster.id(victim);
    cluster.stop(victim).await;
    let copy = cluster.copy(victim);
    cluster.start(victim).await;
    let leader = cluster.leader().await;
    propose(&cluster, leader, 5..25).await;
    cluster.until_equal().await;

    cluster.crash(victim).await;
    cluster.restore(victim, &copy);
    cluster.start(victim).await;
    assert_ne!(cluster.id(victim), old_id);
    propose(&cluster, leader, 25..30).await;
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
    assert_eq!(cluster.count(victim).await.unwrap(), 30);

    // It is a voter again.
    let third = (0..3).find(|i| *i != victim && *i != leader).unwrap();
    cluster.crash(third).await;
    propose(&cluster, victim, 30..31).await;
}

#[tokio::test]
async fn a_rolled_back_leader_joins_as_a_new_replica() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let victim = cluster.follower().await;
    let old_id = cluster.id(victim);
    cluster.stop(victim).await;
    let copy = cluster.copy(victim);
    cluster.start(victim).await;
    cluster.until_equal().await;
    // Make it the leader.
    loop {
        let leader = cluster.leader().await;
        if leader == victim {
            break;
        }
        cluster.stop(leader).await;
        cluster.start(leader).await;
        cluster.until_equal().await;
    }
    propose(&cluster, victim, 5..25).await;
    cluster.crash(victim).await;
    cluster.leader().await;
    cluster.restore(victim, &copy);
    cluster.start(victim).await;
    assert_ne!(cluster.id(victim), old_id);
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
    assert_eq!(cluster.count(victim).await.unwrap(), 25);
}

/// Otherwise its vote could elect the third replica, which lacks committed entries.
#[tokio::test]
async fn a_rolled_back_replica_that_is_needed_keeps_its_data_and_does_not_vote() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let leader = cluster.leader().await;
    let (victim, away) = ((leader + 1) % 3, (leader + 2) % 3);
    let (old_id, away_id) = (cluster.id(victim), cluster.id(away));
    cluster.stop(victim).await;
    let copy = cluster.copy(victim);
    cluster.start(victim).await;
    cluster.until_equal().await;
    cluster.crash(away).await;
    let leader = cluster.leader().await;
    propose(&cluster, leader, 5..25).await;
    cluster.until_equal().await;
    cluster.crash(victim).await;
    cluster.restore(victim, &copy);
    cluster.start(victim).await;
    cluster
        .until("it reports the rollback", || {
            cluster.replica(victim).status().trouble.unwrap_or_default().contains("was rolled back")
        })
        .await;
    assert_eq!(cluster.id(victim), old_id);
    let refused = cluster.propose_until(leader, 99, Instant::now() + Duration::from_secs(3)).await;
    assert!(refused.is_err(), "{refused:?}");
    let answer = request_vote(&cluster, victim, away, away_id).await;
    assert!(!answer.vote_granted);
    assert_eq!(answer.vote.leader_id.voted_for, old_id, "the answer must have the lost vote");

    // Now the only replica with all entries is down, and the one without them is up. There must be no leader,
    // even though the rolled-back replica restarts while no other replica remembers its promises.
    cluster.crash(leader).await;
    cluster.crash(victim).await;
    cluster.start(victim).await;
    cluster.start(away).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!([away, victim].iter().all(|i| cluster.replica(*i).watch_leadership().borrow().is_none()));

    cluster.start(leader).await;
    until_recovered(&mut cluster).await;
    assert!((25..=26).contains(&cluster.count(victim).await.unwrap()));
}

#[tokio::test]
async fn replicas_that_were_all_rolled_back_continue_with_the_old_state() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    cluster.until_equal().await;
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    for i in 0..3 {
        cluster.crash(i).await;
    }
    let copies: Vec<_> = (0..3).map(|i| cluster.copy(i)).collect();
    cluster.start_all().await;
    propose(&cluster, 0, 5..10).await;
    for i in 0..3 {
        cluster.crash(i).await;
    }
    for (i, copy) in copies.iter().enumerate() {
        cluster.restore(i, copy);
    }
    cluster.start_all().await;
    assert_eq!((0..3).map(|i| cluster.id(i)).collect::<Vec<_>>(), ids);
    assert_eq!(cluster.count(0).await.unwrap(), 5);
}

/// A virtual machine that is restored with its memory does not restart the process.
#[tokio::test]
async fn a_running_replica_detects_that_it_was_rolled_back() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let victim = cluster.follower().await;
    let (old_id, cluster_id) = (cluster.id(victim), cluster.replica(victim).status().cluster_id.unwrap());
    let other = (victim + 1) % 3;
    let certificate = cluster.authority.issue("replica", &cluster.peers[other].name);
    let mut peer = client(&cluster, victim, &certificate).await.unwrap();
    let promise = Promise { term: 1_000, log: None };
    let message = RaftMessage {
        cluster_id: cluster_id.as_bytes().to_vec(),
        to: old_id,
        payload: vote_request(cluster.id(other)),
        promises: vec![KnownPromise {
            replica_id: old_id,
            promise: Some(promise),
            ..KnownPromise::default()
        }],
        ..RaftMessage::default()
    };
    let refused = peer.vote(message).await.unwrap_err();
    assert_eq!(refused.code(), Code::DataLoss, "{refused}");
    drop(peer);
    let failed = cluster.replica(victim).failed();
    let failure = tokio::time::timeout(Duration::from_secs(20), failed).await.unwrap();
    assert!(matches!(failure, Failure::RolledBack(_)), "{failure:?}");

    cluster.crash(victim).await;
    cluster.start(victim).await;
    assert_ne!(cluster.id(victim), old_id);
    let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
    cluster.until_settled(&ids).await;
}

/// Its old ID is not a member any more, as the new replica has replaced it.
#[tokio::test]
async fn an_old_copy_joins_as_a_new_replica_each_time_it_is_restored() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let victim = cluster.follower().await;
    cluster.stop(victim).await;
    let copy = cluster.copy(victim);
    let mut seen = Vec::new();
    for round in 1..4 {
        cluster.start(victim).await;
        let id = cluster.id(victim);
        assert!(!seen.contains(&id), "round {round}: the ID {id} is reused");
        seen.push(id);
        let leader = cluster.leader().await;
        propose(&cluster, leader, round * 5..round * 5 + 5).await;
        let ids: Vec<u64> = (0..3).map(|i| cluster.id(i)).collect();
        cluster.until_settled(&ids).await;
        cluster.crash(victim).await;
        cluster.restore(victim, &copy);
    }
}

/// The case in `docs/recover.md`.
#[tokio::test]
async fn after_a_rollback_of_two_replicas_the_third_ones_log_is_kept() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    let keeper = cluster.leader().await;
    let restored = [(keeper + 1) % 3, (keeper + 2) % 3];
    for i in restored {
        cluster.stop(i).await;
    }
    let copies = restored.map(|i| cluster.copy(i));
    for i in restored {
        cluster.start(i).await;
    }
    propose(&cluster, keeper, 5..25).await;
    cluster.until_equal().await;
    for (i, copy) in restored.iter().zip(&copies) {
        cluster.crash(*i).await;
        cluster.restore(*i, copy);
    }
    for i in restored {
        cluster.start(i).await;
    }
    until_recovered(&mut cluster).await;
    assert!((25..=26).contains(&cluster.count(restored[0]).await.unwrap()));
}

/// A leader that is restored with its memory continues to lead, and would reuse log IDs for other entries.
#[tokio::test]
async fn a_rolled_back_leader_stops_and_its_entries_are_refused() {
    let mut cluster = Cluster::formed().await;
    propose(&cluster, 0, 0..5).await;
    cluster.until_equal().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let status = cluster.replica(leader).status();
    let certificate = cluster.authority.issue("replica", &cluster.peers[leader].name);
    let message = |to: usize, payload: Vec<u8>, promises: Vec<KnownPromise>| RaftMessage {
        cluster_id: status.cluster_id.unwrap().as_bytes().to_vec(),
        to: cluster.id(to),
        payload,
        from_name: cluster.peers[leader].name.clone(),
        promises,
    };
    let conflicting = conflicting_entry(status.id, status.term, status.last_log_index.unwrap());
    let mut peer = client(&cluster, follower, &certificate).await.unwrap();
    let refused = peer.append_entries(message(follower, conflicting, Vec::new())).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(refused.message().contains("differs from the one sent before"), "{refused}");
    drop(peer);

    let promise = Promise { term: status.term, log: Some(LogPosition { term: status.term, index: 1_000 }) };
    let promises =
        vec![KnownPromise { replica_id: status.id, promise: Some(promise), ..KnownPromise::default() }];
    let certificate = cluster.authority.issue("replica", &cluster.peers[follower].name);
    let mut peer = client(&cluster, leader, &certificate).await.unwrap();
    let request = RaftMessage {
        from_name: cluster.peers[follower].name.clone(),
        ..message(leader, vote_request(cluster.id(follower)), promises)
    };
    let refused = peer.vote(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::DataLoss, "{refused}");
    drop(peer);
    let failure = tokio::time::timeout(Duration::from_secs(20), cluster.replica(leader).failed()).await;
    assert!(matches!(failure, Ok(Failure::LeadsWithout(_))), "{failure:?}");
    until_recovered(&mut cluster).await;
}

/// Requests the vote of replica `i` in term 1, as the replica `by` with this ID.
async fn request_vote(cluster: &Cluster, i: usize, by: usize, id: u64) -> VoteResponse<TypeConfig> {
    let name = cluster.peers[by].name.clone();
    let mut peer = client(cluster, i, &cluster.authority.issue("replica", &name)).await.unwrap();
    let status = cluster.replica(i).status();
    let message = RaftMessage {
        cluster_id: status.cluster_id.unwrap().as_bytes().to_vec(),
        to: status.id,
        payload: vote_request(id),
        from_name: name,
        ..RaftMessage::default()
    };
    let payload = peer.vote(message).await.unwrap().into_inner().payload;
    bincode::DefaultOptions::new().with_fixint_encoding().deserialize(&payload).unwrap()
}

/// An append request for the leader's last entry with another content.
fn conflicting_entry(leader: u64, term: u64, index: u64) -> Vec<u8> {
    let vote = Vote::from_leader_id(LeaderIdOf::<TypeConfig>::new(term, leader), true);
    let log_id = LogId { leader_id: term.into(), index };
    let entry = Entry { at: LedgerTime(u64::MAX), command: Command::Tick };
    let request = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: vec![LogEntry { log_id, payload: EntryPayload::Normal(entry.into()) }],
        leader_commit: None,
    };
    bincode::DefaultOptions::new().with_fixint_encoding().serialize(&request).unwrap()
}

/// Restarts failed replicas, like kubelet, until all three are voters and have the same state.
async fn until_recovered(cluster: &mut Cluster) {
    let end = Instant::now() + Duration::from_secs(40);
    loop {
        for i in 0..3 {
            let failed = tokio::time::timeout(Duration::from_millis(1), cluster.replica(i).failed()).await;
            if failed.is_ok() {
                cluster.crash(i).await;
                cluster.start(i).await;
            }
        }
        let ids: BTreeSet<u64> = (0..3).map(|i| cluster.id(i)).collect();
        let is_recovered = |i: usize| {
            let status = cluster.replica(i).status();
            let voters = status.members.iter().filter(|member| member.voter).map(|member| member.id);
            status.quorum_ok && status.trouble.is_none() && voters.collect::<BTreeSet<u64>>() == ids
        };
        if (0..3).all(is_recovered) {
            break;
        }
        assert!(Instant::now() < end, "the cluster did not recover in time");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.until_equal().await;
}
