//! A VM with an RWX block volume, which migrates from node to node. Most migrations succeed. Some fail, some
//! leave an idle side that must be reaped, and some use both sides long after the timeout, which must not be
//! reaped.

use std::collections::BTreeMap;
use std::time::Duration;

use csi_client::Context;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::Instant;
use uuid::Uuid;

use super::client::Client;
use super::kubelet::Kubelet;
use crate::processes::ledger;
use invariants::history::{Answer, Request};

/// Size of a new volume, and of each expansion.
const STEP_BYTES: u64 = 16 << 20;
/// Number of migrations of each VM.
const MIGRATIONS: std::ops::Range<u32> = 2..6;
/// Duration of the memory copy, in ms.
const COPY_MS: std::ops::Range<u64> = 50..1_200;
/// Pause between two migrations, in ms.
const RUN_MS: std::ops::Range<u64> = 20..400;
/// One migration in this many fails.
const FAILS_ONE_IN: u32 = 6;
/// After one migration in this many, the volume is expanded.
const EXPANDS_ONE_IN: u32 = 3;
/// After one migration in this many, a third node is published before the node that leaves is proven off.
const EARLY_ONE_IN: u32 = 4;
/// After one unpublish in this many, kubelet stages the volume once more.
const LATE_ONE_IN: u32 = 8;
/// One publish in this many is repeated, as by a sidecar that was restarted or lost the answer.
const REPEATS_ONE_IN: u32 = 4;
/// How long an idle side may remain until it is reaped: the migration's timeout, faults, and the collection
/// of evidence.
const REAP_LIMIT: Duration = Duration::from_secs(110);
/// How long a slow VM uses both sides: longer than the migration's timeout, in ms.
const SLOW_MS: std::ops::Range<u64> = 33_000..45_000;
/// Pause between two checks whether a side was reaped, in ms.
const POLL_MS: std::ops::Range<u64> = 500..1_500;
/// Number of attempts to delete the volume. It is refused until the nodes have reported the disconnection.
const DELETIONS: u32 = 40;

/// How a VM's migrations proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    /// They succeed or fail soon.
    Quick,
    /// One side stays staged, but is not used.
    Lagging,
    /// Both sides are in use for longer than the migration's timeout.
    Slow,
}

struct Vm {
    client: Client,
    behavior: Behavior,
    volume: String,
    volume_context: Context,
    size_bytes: u64,
    /// The publish context of each node to which the volume is published, as far as the VM knows.
    published: BTreeMap<String, Context>,
    runs_on: Option<String>,
}

/// Creates, runs and deletes one VM after another.
pub(super) async fn run(mut client: Client, behavior: Behavior) {
    while !client.is_stopped() {
        let volume = format!("pvc-{}", Uuid::from_u128(client.random.random()));
        client.lab.ledger_reader.add(&volume);
        let request = Request::Create { volume: volume.clone(), size_bytes: STEP_BYTES, shared: true };
        let Some(made) = client.call_until_answered(&request, true).await else { return };
        if made.answer != Answer::Ok {
            client.lab.recorder.problem(format!("{request:?} was answered {:?}", made.answer));
            return;
        }
        let mut vm = Vm {
            client,
            behavior,
            volume,
            volume_context: made.volume_context,
            size_bytes: STEP_BYTES,
            published: BTreeMap::new(),
            runs_on: None,
        };
        for _ in 0..vm.client.random.random_range(MIGRATIONS) {
            if vm.client.is_stopped() || vm.start_or_migrate().await.is_none() {
                break;
            }
        }
        // The last VM keeps its volume, for the final read.
        if !vm.client.is_stopped() {
            vm.delete().await;
        }
        client = vm.client;
    }
}

impl Vm {
    /// Starts the VM, or migrates it once if it is running. None if the cluster does not answer any more.
    async fn start_or_migrate(&mut self) -> Option<()> {
        let Some(source) = self.running_on() else {
            let node = self.any_node_except(None)?;
            return self.start_on(&node).await;
        };
        self.client.pause(RUN_MS).await;
        let target = self.any_node_except(Some(&source))?;
        let Answer::Published(context) = self.publish(&target).await? else {
            // A previous side is still attached, or was reaped and not unpublished yet.
            self.unpublish_all_except(&source).await?;
            return Some(());
        };
        if !self.kubelet(&target).stage_and_publish(&context).await {
            return self.unpublish_from(&target).await;
        }
        match self.behavior {
            Behavior::Quick => self.migrate(&source, &target).await?,
            Behavior::Lagging => self.leave_idle_side(&source, &target).await?,
            Behavior::Slow => self.use_both(&source, &target).await?,
        }
        if self.client.random.random_ratio(1, EXPANDS_ONE_IN) {
            self.expand().await?;
        }
        Some(())
    }

    /// The node on which the VM runs. A reboot of that node has stopped it.
    fn running_on(&mut self) -> Option<String> {
        let node = self.runs_on.take()?;
        let is_held =
            self.client.lab.cluster().state_directory(&node).join("held").join(&self.volume).exists();
        self.runs_on = is_held.then_some(node);
        self.runs_on.clone()
    }

    async fn start_on(&mut self, node: &str) -> Option<()> {
        self.unpublish_all_except(node).await?;
        let Answer::Published(context) = self.publish(node).await? else {
            return self.unpublish_from(node).await;
        };
        if self.kubelet(node).stage_and_publish(&context).await && self.kubelet(node).open() {
            self.runs_on = Some(node.to_owned());
        }
        Some(())
    }

    async fn migrate(&mut self, source: &str, target: &str) -> Option<()> {
        self.client.pause(COPY_MS).await;
        let fails = self.client.random.random_ratio(1, FAILS_ONE_IN) || !self.kubelet(target).open();
        let (stays, leaves) = if fails { (source, target) } else { (target, source) };
        self.kubelet(leaves).close();
        self.runs_on = Some(stays.to_owned());
        if self.client.random.random_ratio(1, EARLY_ONE_IN) {
            self.publish_third_node(stays, leaves).await;
        }
        self.unpublish_from(leaves).await
    }

    /// Unpublishes the leaving side before it is unstaged, and publishes a third node at once: this must wait
    /// until the leaving side is proven off.
    async fn publish_third_node(&mut self, stays: &str, leaves: &str) {
        let third =
            self.client.lab.endpoints.nodes().into_iter().find(|node| node != stays && node != leaves);
        let Some(third) = third else { return };
        let unpublish = Request::Unpublish { volume: self.volume.clone(), node: leaves.to_owned() };
        let publish = Request::Publish { volume: self.volume.clone(), node: third.clone() };
        let reply = self.client.call_overlapping(&unpublish, &publish, true).await;
        if let Some(Answer::Published(context)) = reply.map(|reply| reply.answer) {
            self.kubelet(&third).stage_and_publish(&context).await;
            self.published.insert(third, context);
        }
    }

    /// One side stays staged and idle until it is reaped. The unpublish afterwards permits a new publish of
    /// that node.
    async fn leave_idle_side(&mut self, source: &str, target: &str) -> Option<()> {
        let target_stays = self.client.random.random_bool(0.6) && self.kubelet(target).open();
        let (stays, idle) = if target_stays { (target, source) } else { (source, target) };
        self.kubelet(idle).close();
        self.runs_on = Some(stays.to_owned());
        self.kubelet(idle).unpublish().await;
        let third = self.client.lab.endpoints.nodes().into_iter().find(|node| node != stays && node != idle);
        let begun = Instant::now();
        loop {
            let request = Request::Read { volume: self.volume.clone() };
            match self.client.call(&request, true).await.map(|reply| reply.answer) {
                // A node that rebooted is idle, too: then the other side may have been reaped.
                Some(Answer::Read(Some(found))) if !found.nodes.contains(idle) || found.nodes.len() < 2 => {
                    break;
                }
                Some(Answer::Read(None)) => return None,
                _ if begun.elapsed() > REAP_LIMIT => {
                    let volume = &self.volume;
                    self.client.lab.recorder.problem(format!(
                        "volume {volume}: the idle node {idle} was not reaped within {} s",
                        REAP_LIMIT.as_secs()
                    ));
                    break;
                }
                _ => {}
            }
            if self.client.is_stopped() {
                return Some(());
            }
            // A publish of a third node must wait meanwhile.
            if let Some(third) = third.as_deref().filter(|_| begun.elapsed().as_secs().is_multiple_of(10)) {
                let request = Request::Publish { volume: self.volume.clone(), node: third.to_owned() };
                if let Some(Answer::Published(context)) =
                    self.client.call(&request, true).await.map(|r| r.answer)
                {
                    self.published.insert(third.to_owned(), context);
                }
            }
            self.client.pause(POLL_MS).await;
        }
        self.unpublish_from(idle).await
    }

    async fn use_both(&mut self, source: &str, target: &str) -> Option<()> {
        if !self.kubelet(target).open() {
            return self.unpublish_from(target).await;
        }
        self.client.pause(SLOW_MS).await;
        self.migrate(source, target).await
    }

    async fn expand(&mut self) -> Option<()> {
        self.size_bytes += STEP_BYTES;
        let request = Request::Expand { volume: self.volume.clone(), size_bytes: self.size_bytes };
        self.client.call_until_answered(&request, true).await.map(drop)
    }

    async fn publish(&mut self, node: &str) -> Option<Answer> {
        let request = Request::Publish { volume: self.volume.clone(), node: node.to_owned() };
        let mut answer = self.client.call_until_answered(&request, true).await?.answer;
        if let Answer::Published(_) = &answer
            && self.client.random.random_ratio(1, REPEATS_ONE_IN)
        {
            answer = self.client.call_until_answered(&request, true).await?.answer;
        }
        if let Answer::Published(context) = &answer {
            self.published.insert(node.to_owned(), context.clone());
        }
        Some(answer)
    }

    /// The pod on the node has ended: kubelet unstages the volume, and the sidecar unpublishes it.
    async fn unpublish_from(&mut self, node: &str) -> Option<()> {
        self.kubelet(node).close();
        // If the volume cannot be unstaged now, the node's session disconnects it later.
        self.kubelet(node).unpublish_and_unstage().await;
        let request = Request::Unpublish { volume: self.volume.clone(), node: node.to_owned() };
        self.client.call_until_answered(&request, true).await?;
        if let Some(context) = self.published.remove(node)
            && self.client.random.random_ratio(1, LATE_ONE_IN)
        {
            self.kubelet(node).stage_late(&context).await;
        }
        Some(())
    }

    async fn unpublish_all_except(&mut self, stays: &str) -> Option<()> {
        for node in self.client.lab.endpoints.nodes() {
            if node != stays {
                self.unpublish_from(&node).await?;
            }
        }
        Some(())
    }

    /// Deletes the VM and its volume.
    async fn delete(&mut self) -> Option<()> {
        self.unpublish_all_except("").await?;
        let lab = self.client.lab.clone();
        // Deletion removes the volume's records, so they are read first.
        while !ledger::poll_volume(&lab, &self.volume).await {
            self.client.pause(POLL_MS).await;
            if self.client.is_stopped() {
                return Some(());
            }
        }
        let request = Request::Delete { volume: self.volume.clone() };
        for _ in 0..DELETIONS {
            if self.client.call_until_answered(&request, true).await?.answer == Answer::Ok {
                lab.ledger_reader.remove(&self.volume);
                return Some(());
            }
            self.client.pause(POLL_MS).await;
        }
        lab.recorder.problem(format!("volume {} was not deleted after {DELETIONS} attempts", self.volume));
        None
    }

    fn any_node_except(&mut self, but: Option<&str>) -> Option<String> {
        let nodes: Vec<_> =
            self.client.lab.endpoints.nodes().into_iter().filter(|node| Some(node.as_str()) != but).collect();
        nodes.choose(&mut self.client.random).cloned()
    }

    fn kubelet<'a>(&'a self, node: &'a str) -> Kubelet<'a> {
        Kubelet { lab: &self.client.lab, node, volume: &self.volume, volume_context: &self.volume_context }
    }
}
