//! Clients that use the driver continuously: VMs that migrate, pods with single-node volumes, and readers.
//!
//! Each client runs until it is stopped, and then finishes its current step. After all faults are
//! healed, every request must be answered within a limit.
//!
//! - `client`: sends requests like a sidecar, with retries, and records each call
//! - `kubelet`: a node's kubelet and the VM on that node
//! - `vm`: a VM with an RWX block volume, which migrates
//! - `pod`: a pod with a single-node volume
//! - `reader`: reads volumes

mod client;
mod kubelet;
mod pod;
mod reader;
mod vm;

use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::lab::Lab;
use client::Client;
pub(super) use kubelet::close;
use vm::Behavior;

/// VMs whose migrations end soon.
const QUICK_VMS: u32 = 5;
/// VMs that leave one side of each migration idle, so that it must be reaped.
const LAGGING_VMS: u32 = 4;
/// VMs that use both sides longer than the migration's timeout.
const SLOW_VMS: u32 = 1;
const PODS: u32 = 3;
const READERS: u32 = 2;

/// Starts all clients.
pub(super) fn start(lab: &Arc<Lab>, random: &mut StdRng, stop: &CancellationToken) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    let mut id = 0;
    let mut client = || {
        id += 1;
        Client::new(id, lab.clone(), random.random(), stop.clone())
    };
    for (count, behavior) in
        [(QUICK_VMS, Behavior::Quick), (LAGGING_VMS, Behavior::Lagging), (SLOW_VMS, Behavior::Slow)]
    {
        for _ in 0..count {
            clients.spawn(vm::run(client(), behavior));
        }
    }
    for _ in 0..PODS {
        clients.spawn(pod::run(client()));
    }
    for _ in 0..READERS {
        clients.spawn(reader::run(client()));
    }
    clients
}
