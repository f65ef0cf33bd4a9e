//! The driver in the guest: one controller, the server's program and a node plugin, called as Kubernetes calls them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lab::dev::requests::{create, node_publish, node_unpublish, publish, stage, unpublish, unstage};
use lab::dev::{Appliance, Cluster, STORAGE_SERVER};
use proto::csi::v1::CreateVolumeRequest;
use tests::Csi;
use tests::requests::retry;

use crate::guest::sh;
use crate::load::volume_bytes;
use crate::mirror;

const DIRECTORY: &str = "/tmp/cluster";
/// Where a cluster in that directory has its pool.
pub(crate) const POOL: &str = "/tmp/cluster/appliance";
const NODE: &str = "node-a";

pub(crate) struct Driver {
    cluster: Cluster,
    csi: Csi,
    attached: Vec<String>,
}

/// The staging path and the pod's device.
fn paths(volume: &str) -> [PathBuf; 2] {
    ["staging", "device"].map(|name| Path::new(DIRECTORY).join(volume).join(name))
}

impl Driver {
    /// `make_pool` is a command that mounts the pool.
    pub(crate) async fn start(make_pool: &str) -> Result<Self> {
        sh(&format!("mkdir -p $POOL; {make_pool}"))?;
        let builder =
            Cluster::builder().directory(DIRECTORY).binary("/bin/rds-csi").appliance(Appliance::Linux);
        // Few heartbeats and reports, as everything shares one processor.
        let mut cluster =
            builder.controllers(1).nodes(1).election_min_ms(3_000).reboot_silence_seconds(40).start().await?;

        // The cluster has begun with a simulated target and simulated devices.
        let server = format!("directory = {POOL:?}\nstate_directory = '{DIRECTORY}/witness'");
        fs::write(cluster.config_path(STORAGE_SERVER), server)?;
        let mut node: toml::Table = fs::read_to_string(cluster.config_path(NODE))?.parse()?;
        node.insert("fabric".to_owned(), toml::toml! { kind = "nvme" }.into());
        fs::write(cluster.config_path(NODE), node.to_string())?;
        for name in cluster.process_names() {
            cluster.kill(&name)?;
            cluster.start(&name)?;
            cluster.wait_until_ready(&name).await?;
        }
        let controller = &cluster.controllers()[0];
        let csi = Csi::new(cluster.csi_controller(controller)?, cluster.csi_identity(controller)?);
        Ok(Self { cluster, csi, attached: Vec::new() })
    }

    /// Replaces the attached volumes by new ones, and returns their devices.
    pub(crate) async fn new_volumes(&mut self, count: usize, is_preallocated: bool) -> Result<Vec<PathBuf>> {
        self.detach().await?;
        let (mut node, mut devices) = (self.cluster.csi_node(NODE)?, Vec::new());
        for index in 0..count {
            let request = CreateVolumeRequest {
                parameters: [("preallocated".to_owned(), is_preallocated.to_string())].into(),
                ..create(&format!("{is_preallocated}-{count}-{index}"), volume_bytes(count).try_into()?)
            };
            let volume =
                retry("create", || self.csi.create(request.clone())).await?.volume.context("no volume")?;
            let (id, context) = (volume.volume_id, volume.volume_context);
            let published =
                retry("attach", || self.csi.publish(publish(&id, NODE, &context))).await?.publish_context;
            let [staging, device] = paths(&id);
            fs::create_dir_all(&staging)?;
            node.node_stage_volume(stage(&id, &staging, &published, &context)).await?;
            node.node_publish_volume(node_publish(&id, &staging, &device, &published, &context)).await?;
            self.attached.push(id);
            devices.push(device);
        }
        Ok(devices)
    }

    pub(crate) async fn snapshot(&self) -> Result<()> {
        for id in &self.attached {
            retry("snapshot", || self.csi.snapshot(id, id)).await?;
        }
        Ok(())
    }

    async fn detach(&mut self) -> Result<()> {
        let mut node = self.cluster.csi_node(NODE)?;
        for id in self.attached.drain(..) {
            let [staging, device] = paths(&id);
            node.node_unpublish_volume(node_unpublish(&id, &device)).await?;
            node.node_unstage_volume(unstage(&id, &staging)).await?;
            retry("detach", || self.csi.unpublish(unpublish(&id, NODE))).await?;
        }
        Ok(())
    }

    pub(crate) async fn stop(mut self) -> Result<()> {
        self.detach().await?;
        drop(self);
        sh(&format!(
            "until umount $POOL; do sleep 1; done; dmsetup remove_all; rm -r {DIRECTORY}\n{}",
            mirror::REMOVE
        ))
    }
}
