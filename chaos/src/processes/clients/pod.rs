//! A pod with a single-node volume. Another node may get the volume only after the first one is detached.

use rand::RngExt;
use rand::seq::IndexedRandom;
use uuid::Uuid;

use super::client::Client;
use super::kubelet::Kubelet;
use crate::processes::ledger;
use invariants::history::{Answer, Request};

const SIZE_BYTES: u64 = 8 << 20;
/// Number of times that the pod is rescheduled.
const MOVES: std::ops::Range<u32> = 1..5;
/// How long the pod stays on a node, in ms.
const STAY_MS: std::ops::Range<u64> = 20..600;
/// For one pod in this many, the next pod starts before the volume is detached.
const EARLY_ONE_IN: u32 = 3;
/// Number of attempts to delete the volume, and the pause between them, in ms. It is refused until the nodes
/// have reported the disconnection.
const DELETIONS: u32 = 40;
const DELETION_PAUSE_MS: std::ops::Range<u64> = 200..800;

/// Creates, uses and deletes one volume after another.
pub(super) async fn run(mut client: Client) {
    while !client.is_stopped() {
        let volume = format!("pvc-{}", Uuid::from_u128(client.random.random()));
        client.lab.ledger_reader.add(&volume);
        if use_once(&mut client, &volume).await.is_none() {
            return;
        }
    }
}

async fn use_once(client: &mut Client, volume: &str) -> Option<()> {
    let request = Request::Create { volume: volume.to_owned(), size_bytes: SIZE_BYTES, shared: false };
    let made = client.call_until_answered(&request, false).await?;
    let nodes = client.lab.endpoints.nodes();
    for _ in 0..client.random.random_range(MOVES) {
        let (node, other) = (nodes.choose(&mut client.random)?, nodes.choose(&mut client.random)?);
        let request = Request::Publish { volume: volume.to_owned(), node: node.clone() };
        let answer = client.call_until_answered(&request, false).await?.answer;
        let lab = client.lab.clone();
        let kubelet = Kubelet { lab: &lab, node, volume, volume_context: &made.volume_context };
        if let Answer::Published(context) = &answer
            && kubelet.stage_and_publish(context).await
        {
            kubelet.open();
        }
        if other != node {
            // A second node must be refused.
            client.call(&Request::Publish { volume: volume.to_owned(), node: other.clone() }, false).await;
        }
        client.pause(STAY_MS).await;
        if client.is_stopped() {
            return Some(());
        }
        kubelet.close();
        if other != node && client.random.random_ratio(1, EARLY_ONE_IN) {
            publish_early(client, kubelet, other).await;
        }
        kubelet.unpublish_and_unstage().await;
        for node in [node, other] {
            let request = Request::Unpublish { volume: volume.to_owned(), node: node.clone() };
            client.call_until_answered(&request, false).await?;
        }
    }
    delete(client, volume).await
}

/// Unpublishes the volume before it is unstaged, and publishes it to the next node at once: this must wait
/// until the first node is proven off.
async fn publish_early(client: &mut Client, from: Kubelet<'_>, to: &str) {
    let unpublish = Request::Unpublish { volume: from.volume.to_owned(), node: from.node.to_owned() };
    let publish = Request::Publish { volume: from.volume.to_owned(), node: to.to_owned() };
    let reply = client.call_overlapping(&unpublish, &publish, false).await;
    if let Some(Answer::Published(context)) = reply.map(|reply| reply.answer) {
        let next = Kubelet { node: to, ..from };
        next.stage_and_publish(&context).await;
        next.unpublish_and_unstage().await;
    }
}

async fn delete(client: &mut Client, volume: &str) -> Option<()> {
    let lab = client.lab.clone();
    while !ledger::poll_volume(&lab, volume).await {
        client.pause(DELETION_PAUSE_MS).await;
        if client.is_stopped() {
            return Some(());
        }
    }
    for _ in 0..DELETIONS {
        let request = Request::Delete { volume: volume.to_owned() };
        if client.call_until_answered(&request, false).await?.answer == Answer::Ok {
            lab.ledger_reader.remove(volume);
            // A deleted volume must stay deleted.
            client.call(&Request::Read { volume: volume.to_owned() }, false).await;
            return Some(());
        }
        client.pause(DELETION_PAUSE_MS).await;
    }
    lab.recorder.problem(format!("volume {volume} was not deleted after {DELETIONS} attempts"));
    None
}
