//! A node's kubelet and the VM on that node: stage and publish a volume, open and close the device, unpublish
//! and unstage.

use std::time::Duration;

use anyhow::{Context as _, Result};
use csi_client::{Context, Volume};
use tokio::time::sleep;

use crate::processes::lab::Lab;
use invariants::history::Connection;

const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Number of attempts and the pause between them. Together they outlast a restart of the plugin.
const TRIES: u32 = 16;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// kubelet of one node, for one volume.
#[derive(Clone, Copy)]
pub(super) struct Kubelet<'a> {
    pub(super) lab: &'a Lab,
    pub(super) node: &'a str,
    pub(super) volume: &'a str,
    pub(super) volume_context: &'a Context,
}

impl Kubelet<'_> {
    /// Stages the volume and publishes it to a pod. Returns whether that succeeded.
    pub(super) async fn stage_and_publish(self, publish_context: &Context) -> bool {
        self.retry(|| self.start_pod(publish_context)).await
    }

    /// Stages the volume with an outdated publish context, which must fail. If it succeeds, a VM opens the
    /// device, so that the invariants detect it.
    pub(super) async fn stage_late(self, publish_context: &Context) {
        if self.start_pod(publish_context).await.is_ok() {
            self.open();
        }
    }

    /// Unpublishes the volume from the pod, but leaves it staged.
    pub(super) async fn unpublish(self) -> bool {
        self.retry(|| async move { Ok(self.calls()?.unpublish().await?) }).await
    }

    /// Unpublishes the volume from the pod, and unstages it.
    pub(super) async fn unpublish_and_unstage(self) -> bool {
        self.unpublish().await && self.retry(|| async move { Ok(self.calls()?.unstage().await?) }).await
    }

    /// Also repeats a call that was refused, as kubelet does.
    async fn retry<F: Future<Output = Result<()>>>(self, call: impl Fn() -> F) -> bool {
        for _ in 0..TRIES {
            match call().await {
                Ok(()) => return true,
                Err(error) => {
                    tracing::debug!(node = self.node, volume = self.volume, %error, "retrying the kubelet call");
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        false
    }

    async fn start_pod(self, publish_context: &Context) -> Result<()> {
        let calls = self.calls()?;
        calls.create_directories().context("cannot create kubelet's directories")?;
        self.lab.recorder.staged(self.node, &calls.volume, publish_context);
        Ok(calls.start_pod(publish_context).await?)
    }

    fn calls(self) -> Result<csi_client::Kubelet> {
        let plugin = self.lab.endpoints.node(self.node)?.within(CALL_LIMIT);
        let volume = Volume { context: self.volume_context.clone(), ..Volume::rwx_block(self.volume) };
        Ok(csi_client::Kubelet::new(plugin, &self.lab.endpoints.kubelet.join(self.node), volume))
    }

    /// The VM opens the device. Returns whether the device existed.
    pub(super) fn open(self) -> bool {
        self.lab.open_device(self.node, self.volume)
    }

    /// The VM closes the device, if it has it open.
    pub(super) fn close(self) {
        close(self.lab, self.node, self.volume);
    }
}

/// Closes the device if it is open. This is recorded first, because a closed device may be disconnected
/// immediately.
pub(in crate::processes) fn close(lab: &Lab, node: &str, volume: &str) {
    let cluster = lab.cluster();
    if !cluster.state_directory(node).join("held").join(volume).exists() {
        return;
    }
    lab.recorder.device_use(node, volume, Connection::Closed);
    if let Err(error) = cluster.close_device(node, volume) {
        lab.recorder.problem(format!("{error:#}"));
    }
}
