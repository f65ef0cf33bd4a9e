//! Transfer of leadership on request.

use proto::peer::v1::HandOverRequest;
use replica::ask_to_hand_over;
use tasks::Instant;
use tonic::Code;

use crate::harness::Cluster;
use crate::security::client;

#[tokio::test]
async fn a_leader_transfers_its_leadership_on_request() {
    let cluster = Cluster::formed().await;
    for round in 0..5 {
        let leader = cluster.leader().await;
        let files = cluster.authority.issue("replica", "r0");
        let begun = Instant::now();
        ask_to_hand_over(files.clone(), &cluster.peers[leader].address).await.unwrap();
        let took = begun.elapsed();
        assert!(cluster.replica(leader).status().leader.is_some_and(|id| id != cluster.id(leader)));
        // Another task ends the term, perhaps after the response.
        let leadership = cluster.replica(leader).watch_leadership();
        cluster.until("its term has ended", || leadership.borrow().is_none()).await;
        let next = cluster.leader().await;
        assert_ne!(next, leader);
        // The request does nothing on a follower.
        ask_to_hand_over(files, &cluster.peers[leader].address).await.unwrap();
        assert_eq!(cluster.leader().await, next);
        cluster.propose(leader, round).await.unwrap();
        println!("round {round}: another leader after {took:?}");
    }
    assert_eq!(cluster.count(0).await.unwrap(), 5);
}

#[tokio::test]
async fn without_a_successor_the_request_fails_in_time() {
    let mut cluster = Cluster::formed().await;
    let leader = cluster.leader().await;
    let tls = cluster.authority.issue("replica", "r0");
    let mut client = client(&cluster, leader, &tls).await.unwrap();
    let no_time = client.hand_over(HandOverRequest { timeout_ms: 0 }).await.unwrap_err();
    assert_eq!(no_time.code(), Code::InvalidArgument, "{no_time}");

    for follower in (0..3).filter(|i| *i != leader) {
        cluster.crash(follower).await;
    }
    cluster
        .until("the leader reports the missing followers", || {
            let members = cluster.replica(leader).status().members;
            members.iter().filter(|member| member.answering == Some(true)).count() == 1
        })
        .await;
    let reply = client.hand_over(HandOverRequest { timeout_ms: 500 }).await.unwrap().into_inner();
    assert!(reply.refused.contains("no other voter answered it within 500 ms"), "{}", reply.refused);
}

#[tokio::test]
async fn an_unreachable_replica_is_reported() {
    let cluster = Cluster::new();
    let files = cluster.authority.issue("replica", "r0");
    let error = ask_to_hand_over(files, "127.0.0.1:1").await.unwrap_err();
    assert!(error.starts_with("127.0.0.1:1 does not answer"), "{error}");
}
