//! Collects the content of a report: the connected volumes, their users, and the volumes with a running
//! operation.
//!
//! Whatever cannot be read is reported as unknown, for a single volume if possible. The controllers take a
//! volume's absence from a complete report as proof that it is not connected. So the order of the steps
//! matters:
//!
//! 1. The time stamp. The ledger does not accept the report as proof against a permission that it grants
//!    later.
//! 2. The running operations. One with an earlier permission is either among them, or has ended.
//! 3. The connections. They include what the ended operations have connected.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use proto::node::v1::VolumeReport;
use types::VolumeId;

use crate::fabric::{Connections, Device, DeviceId};
use crate::reconcile::VolumeUses;
use crate::service::operations::Operations;
use crate::service::volumes::NodeVolumes;

#[derive(Clone)]
pub(super) struct Observer {
    pub(super) volumes: NodeVolumes,
    pub(super) operations: Arc<Operations>,
    pub(super) kubelet_directory: PathBuf,
}

#[derive(Debug, Clone)]
pub(super) struct Observation {
    /// When it began.
    pub(super) since_boot_ns: u64,
    pub(super) content: ReportContent,
    /// `None` if the connections could not be read.
    pub(super) connections: Option<ConnectionStates>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ReportContent {
    /// Why a volume may be missing from the report; empty if none is.
    pub(super) incomplete: String,
    pub(super) volumes: Vec<VolumeReport>,
}

impl ReportContent {
    /// Whether everything could be read.
    pub(super) fn is_complete(&self) -> bool {
        self.incomplete.is_empty() && self.volumes.iter().all(|volume| volume.unseen.is_empty())
    }
}

/// The connections' devices and states, to detect changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConnectionStates(Vec<(VolumeId, Option<DeviceId>, String)>);

impl ConnectionStates {
    fn of(connections: &Connections) -> Self {
        let line = |connection: &crate::fabric::Connection| {
            let device = connection.device.as_ref().map(|device| device.id.clone());
            (connection.volume.clone(), device, connection.state.clone())
        };
        Self(connections.volumes.iter().map(line).collect())
    }
}

impl Observer {
    /// `disconnect_holders` prevented a disconnect since the last observation. Some holders are found only by
    /// an attempt to disconnect.
    pub(super) async fn observe(&self, disconnect_holders: &BTreeMap<VolumeId, Vec<String>>) -> Observation {
        let since_boot_ns = self.volumes.identity.moment().since_boot_ns;
        let mut reports = Reports::default();
        for volume in self.operations.running() {
            reports.of(&volume).busy = true;
        }
        // The reason for this observation may be a reconnect, after which the kernel has lost the limits.
        self.volumes.fabric.restore_queue_settings().await;
        let mut states = None;
        match self.volumes.fabric.connections().await {
            Err(error) => reports.incomplete = error.to_string(),
            Ok(connections) => {
                states = Some(ConnectionStates::of(&connections));
                self.report(&connections, disconnect_holders, &mut reports).await;
            }
        }
        Observation { since_boot_ns, content: reports.into_content(), connections: states }
    }

    /// `None` if the connections cannot be read.
    pub(super) async fn connection_states(&self) -> Option<ConnectionStates> {
        self.volumes.fabric.connections().await.ok().as_ref().map(ConnectionStates::of)
    }

    async fn report(
        &self,
        connections: &Connections,
        disconnect_holders: &BTreeMap<VolumeId, Vec<String>>,
        reports: &mut Reports,
    ) {
        if !connections.unidentified.is_empty() {
            let names = connections.unidentified.join(", ");
            reports.incomplete = format!("cannot tell which volume {names} is connected to");
        }
        for (volume, why) in &connections.unknown {
            reports.of(volume).unseen.clone_from(why);
        }
        let devices: Vec<Device> =
            connections.volumes.iter().filter_map(|connection| connection.device.clone()).collect();
        let usage = VolumeUses::read(&self.volumes, &self.kubelet_directory).await;
        let holders = self.volumes.fabric.holders(&devices).await;
        for connection in &connections.volumes {
            let report = reports.of(&connection.volume);
            report.connected = true;
            if connection.device.is_none() && connection.live {
                report.unseen.clone_from(&connection.state);
            }
            match &usage {
                Ok(usage) => {
                    let device = connection.device.as_ref().map(|device| &device.id);
                    report.held_by.extend(usage.of(&connection.volume, device));
                }
                Err(error) => report.unseen = error.to_string(),
            }
            match &holders {
                Ok(holders) => {
                    report.held_by.extend(holders.get(&connection.volume).into_iter().flatten().cloned())
                }
                Err(error) => report.unseen = error.to_string(),
            }
            if report.held_by.is_empty() {
                report
                    .held_by
                    .extend(disconnect_holders.get(&connection.volume).into_iter().flatten().cloned());
            }
        }
    }
}

#[derive(Default)]
struct Reports {
    incomplete: String,
    volumes: BTreeMap<VolumeId, VolumeReport>,
}

impl Reports {
    fn of(&mut self, volume: &VolumeId) -> &mut VolumeReport {
        let begun = || VolumeReport { volume_id: volume.to_string(), ..VolumeReport::default() };
        self.volumes.entry(volume.clone()).or_insert_with(begun)
    }

    fn into_content(self) -> ReportContent {
        ReportContent { incomplete: self.incomplete, volumes: self.volumes.into_values().collect() }
    }
}
