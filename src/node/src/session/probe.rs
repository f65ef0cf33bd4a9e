//! Answers the leader's probes, and cleans up after this node was found dead (`docs/design.md`, "Dead nodes").

use std::sync::Arc;

use proto::node::v1::{CleanUp, CleanUpResult, Cut, NodeReport, Probe};
use tasks::spawn_blocking;
use tokio::sync::{Mutex, mpsc};

use crate::service::volumes::NodeVolumes;

#[derive(Clone)]
pub(super) struct Probes {
    volumes: NodeVolumes,
    /// The setting `recovery`.
    may_end_pods: bool,
    /// Locked while the work of a probe runs.
    work: Arc<Mutex<()>>,
}

impl Probes {
    pub(super) fn new(volumes: NodeVolumes, may_end_pods: bool) -> Self {
        Self { volumes, may_end_pods, work: Arc::default() }
    }

    /// Sends a receipt at once, and a second one if the probe asks for something. The leader repeats what gets lost.
    pub(super) fn answer(&self, probe: Probe, reports: &mpsc::Sender<NodeReport>) {
        let node_id = self.volumes.identity.node.to_string();
        let mut receipt = NodeReport { node_id, is_receipt: true, ..NodeReport::default() };
        let _ = reports.try_send(receipt.clone());
        let Some(turn) = self.work.clone().try_lock_owned().ok().filter(|_| probe != Probe::default()) else {
            return;
        };
        let (probes, reports) = (self.clone(), reports.clone());
        tasks::spawn(async move {
            let _turn = turn;
            if probe.wants_addresses {
                receipt.storage_addresses = probes.addresses().await;
            }
            if let Some(order) = probe.clean_up {
                let generation = order.generation;
                let problem = probes.clean_up(order).await.err().unwrap_or_default();
                receipt.cleaned_up = Some(CleanUpResult { generation, problem });
            }
            let _ = reports.try_send(receipt);
        });
    }

    /// Empty if they are unknown.
    async fn addresses(&self) -> Vec<String> {
        let NodeVolumes { fabric, identity, .. } = self.volumes.clone();
        let read = spawn_blocking(move || fabric.source_addresses(&identity.node)).await;
        read.into_iter().flatten().flatten().collect()
    }

    /// The processes come first, so that none acts on an I/O error. One that waits for I/O ends only with the connection.
    async fn clean_up(&self, CleanUp { pod_uids, cuts, .. }: CleanUp) -> Result<(), String> {
        if !self.may_end_pods {
            return Err("its plugin does not have the setting `recovery`".to_owned());
        }
        let kubelet = self.volumes.kubelet.clone();
        let killed = spawn_blocking(move || kubelet.end_pods(&pod_uids)).await.map_err(std::io::Error::other);
        let (left, running) =
            killed.flatten().map_err(|error| format!("cannot end the processes of its pods: {error}"))?;
        let fabric = &self.volumes.fabric;
        for connection in fabric.export_connections().await.map_err(|error| error.to_string())? {
            let (volume, generation) = (&connection.volume, connection.generation.0);
            if cuts.contains(&Cut { volume_id: volume.to_string(), generation }) {
                tracing::warn!(%volume, generation, "this node was found dead; ending a connection that was cut");
                fabric.disconnect_export(&connection).await.map_err(|error| error.to_string())?;
            }
        }
        if !running.is_empty() {
            tracing::warn!(?running, "this node was found dead; killed the processes of its replaced pods");
            return Err(format!("the processes {running:?} were killed, and have not ended yet"));
        }
        left.first()
            .map_or(Ok(()), |uid| Err(format!("its kubelet has not removed the pod with the UID {uid} yet")))
    }
}
