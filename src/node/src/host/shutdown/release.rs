//! Writes out, unmounts and disconnects all volumes, whose pods have ended.
//!
//! The controllers are not told. The attachments stay, and kubelet stages the volumes again after the boot.

use std::ffi::OsStr;
use std::time::Duration;

use futures::future::join_all;
use linux::tool;
use tokio::time::Instant;

use super::RELEASE_LIMIT;
use crate::fabric::{Connection, Device, Fabric, FabricError};
use crate::mounts::Mounts;

/// The mounts of an ended container go a moment after its processes.
const HOLDER_LIMIT: Duration = Duration::from_secs(5);

pub(super) async fn all(fabric: &dyn Fabric, mounts: &dyn Mounts) {
    let connections = match fabric.connections().await {
        Ok(connections) => connections.volumes,
        Err(error) => return tracing::error!(%error, "no volume is released for the shutdown"),
    };
    let results = join_all(connections.iter().map(|connection| one(fabric, mounts, connection))).await;
    let mut released = 0;
    for (Connection { volume, .. }, result) in connections.iter().zip(results) {
        match result {
            Ok(holders) if holders.is_empty() => released += 1,
            Ok(holders) => {
                tracing::error!(%volume, holders = holders.join(", "), "a volume is still in use at the shutdown")
            }
            Err(error) => tracing::error!(%volume, %error, "cannot release a volume for the shutdown"),
        }
    }
    tracing::info!(released, of = connections.len(), "rds-csi has released its volumes for the shutdown");
}

/// Returns the holders that keep it connected.
async fn one(
    fabric: &dyn Fabric,
    mounts: &dyn Mounts,
    connection: &Connection,
) -> Result<Vec<String>, FabricError> {
    let Some(device) = &connection.device else { return Ok(Vec::new()) };
    unmount(mounts, device).await;
    detach_loop_devices(device).await;
    // A device that keeps a holder is not flushed below.
    let _ = tool::run("sync", &[device.path.as_os_str()], RELEASE_LIMIT).await;
    let until = Instant::now() + HOLDER_LIMIT;
    loop {
        // Each attempt waits for short-lived holders.
        let holders = fabric.disconnect_if_unused(device).await?;
        if holders.is_empty() || Instant::now() >= until {
            return Ok(holders);
        }
    }
}

/// What fails here shows as a holder.
async fn unmount(mounts: &dyn Mounts, device: &Device) {
    let mut own = mounts.table().await.unwrap_or_default();
    own.retain(|entry| entry.device == device.id);
    // This writes everything and closes the journal, even if a foreign mount namespace keeps the file system.
    if let Some(first) = own.first() {
        let arguments = [OsStr::new("--options=remount,ro"), first.path.as_os_str()];
        if let Err(error) = tool::succeed("mount", &arguments, RELEASE_LIMIT).await {
            tracing::warn!(volume = %device.volume, %error, "a file system stays writable at the shutdown");
            let _ = tool::run("sync", &[OsStr::new("--file-system"), first.path.as_os_str()], RELEASE_LIMIT)
                .await;
        }
    }
    for entry in own.iter().rev() {
        let _ = mounts.unmount(&entry.path).await;
    }
}

/// kubelet has one over each block volume.
async fn detach_loop_devices(device: &Device) {
    let list = ["--noheadings", "--output=NAME", "--associated"].map(OsStr::new);
    let Ok(listed) =
        tool::run("losetup", &[&list[..], &[device.path.as_os_str()]].concat(), HOLDER_LIMIT).await
    else {
        return;
    };
    for name in listed.stdout.split_whitespace() {
        let _ = tool::run("losetup", &["--detach", name].map(OsStr::new), RELEASE_LIMIT).await;
    }
}
