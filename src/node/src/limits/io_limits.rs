//! Gives the devices the I/O limits of their volumes: at each stage, and at each comparison with the ledger.
//!
//! Only the kernel remembers them, so they hold without the plugin and without the controllers. A volume stays usable on a node
//! that cannot enforce them.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use linux::own_thread;
use types::{IoLimits, VolumeId};

use crate::fabric::{Connection, Device, Observed};
use crate::limits::io_max::IoMax;
use crate::service::operations::Operations;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

impl NodeVolumes {
    /// The caller has the volume's operation lock.
    pub(crate) async fn set_limits(&self, device: &Device, limits: IoLimits) -> io::Result<()> {
        let io_max = match IoMax::read(&*self.fabric) {
            Ok(io_max) if io_max.of(&device.id) == limits => return Ok(()),
            Err(_) if limits.is_empty() => return Ok(()),
            read => read?,
        };
        // While the device is open, no other volume can get its number.
        let hold = self.mounts.hold(device).await.map_err(io::Error::other)?;
        let now = self.fabric.find(&device.volume).await.map_err(io::Error::other)?;
        if !matches!(now, Observed::Known(found) if found.id == device.id) {
            return Err(io::Error::other("the volume has lost its device"));
        }
        tracing::info!(volume = %device.volume, device = %device.id, ?limits, "setting I/O limits");
        let id = device.id.clone();
        let write = move || {
            let _until_it_is_written = hold;
            io_max.set(&id, &limits)
        };
        let started = own_thread::start("io-max", write, drop).map_err(io::Error::other)?;
        own_thread::wait(started, WRITE_TIMEOUT).await.map_err(io::Error::other)?
    }

    /// Leaves the volumes alone that `wanted` lacks, as after the loss of the ledger. Returns whether a retry may help.
    pub(crate) async fn correct_limits(
        &self,
        operations: &Operations,
        wanted: &BTreeMap<VolumeId, IoLimits>,
    ) -> Result<bool, NodeError> {
        let (io_max, mut unenforced) = (IoMax::read(&*self.fabric), 0);
        let has_none =
            wanted.values().all(IoLimits::is_empty) && io_max.as_ref().ok().is_none_or(IoMax::is_empty);
        let connections = if has_none { Vec::new() } else { self.fabric.connections().await?.volumes };
        for Connection { volume, device, live, .. } in &connections {
            let Some((device, limits)) = device.as_ref().zip(wanted.get(volume)) else { continue };
            if io_max.as_ref().map(|io_max| io_max.of(&device.id)).unwrap_or_default() == *limits {
                continue;
            }
            let (volumes, device, limits) = (self.clone(), device.clone(), limits.clone());
            let set = async move {
                let result = volumes.set_limits(&device, limits).await;
                result.map_err(|error| {
                    NodeError::blocked(&device.volume, format!("I/O limits not enforced: {error}"))
                })
            };
            // Without a live connection the write could block.
            let is_set = io_max.is_ok() && *live && operations.run("limit", volume, set).await.is_ok();
            unenforced += usize::from(!is_set);
        }
        self.metrics.unenforced_limits(unenforced);
        if let Err(error) = &io_max
            && unenforced > 0
        {
            tracing::warn!(volumes = unenforced, %error, "I/O limits not enforced");
        }
        Ok(io_max.is_ok() && unenforced > 0)
    }
}
