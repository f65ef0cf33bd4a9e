//! A node's kubelet and the VM on that node: stage and publish a volume, open and close the device, unpublish
//! and unstage.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::dev::requests::{self, Context, with_timeout};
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

#[derive(Clone, Copy)]
enum Call<'a> {
    StageAndPublish(&'a Context),
    Unpublish,
    Unstage,
}

impl Kubelet<'_> {
    /// Stages the volume and publishes it to a pod. Returns whether that succeeded.
    pub(super) async fn stage_and_publish(self, publish_context: &Context) -> bool {
        self.retry(Call::StageAndPublish(publish_context)).await
    }

    /// Stages the volume with an outdated publish context, which must fail. If it succeeds, a VM opens the
    /// device, so that the invariants detect it.
    pub(super) async fn stage_late(self, publish_context: &Context) {
        if self.try_once(Call::StageAndPublish(publish_context)).await.is_ok() {
            self.open();
        }
    }

    /// Unpublishes the volume from the pod, but leaves it staged.
    pub(super) async fn unpublish(self) -> bool {
        self.retry(Call::Unpublish).await
    }

    /// Unpublishes the volume from the pod, and unstages it.
    pub(super) async fn unpublish_and_unstage(self) -> bool {
        self.retry(Call::Unpublish).await && self.retry(Call::Unstage).await
    }

    async fn retry(self, call: Call<'_>) -> bool {
        for _ in 0..TRIES {
            match self.try_once(call).await {
                Ok(()) => return true,
                Err(error) => {
                    tracing::debug!(node = self.node, volume = self.volume, %error, "retrying the kubelet call");
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        false
    }

    async fn try_once(self, call: Call<'_>) -> Result<()> {
        let (staging, target) = (self.staging(), self.target());
        let mut node = self.lab.endpoints.node(self.node)?;
        match call {
            Call::StageAndPublish(publish_context) => {
                let pods = target.parent().context("the target path has no parent directory")?;
                for directory in [staging.as_path(), pods] {
                    fs::create_dir_all(directory)
                        .with_context(|| format!("cannot create {}", directory.display()))?;
                }
                let context = self.volume_context;
                self.lab.recorder.staged(self.node, self.volume, publish_context, context);
                let request = requests::stage(self.volume, &staging, publish_context, context);
                node.node_stage_volume(with_timeout(CALL_LIMIT, request)).await?;
                let request =
                    requests::node_publish(self.volume, &staging, &target, publish_context, context);
                node.node_publish_volume(with_timeout(CALL_LIMIT, request)).await?;
            }
            Call::Unpublish => {
                let request = with_timeout(CALL_LIMIT, requests::node_unpublish(self.volume, &target));
                node.node_unpublish_volume(request).await?;
            }
            Call::Unstage => {
                let request = with_timeout(CALL_LIMIT, requests::unstage(self.volume, &staging));
                node.node_unstage_volume(request).await?;
            }
        }
        Ok(())
    }

    /// The VM opens the device. Returns whether the device existed.
    pub(super) fn open(self) -> bool {
        self.lab.open_device(self.node, self.volume)
    }

    /// The VM closes the device, if it has it open.
    pub(super) fn close(self) {
        close(self.lab, self.node, self.volume);
    }

    fn staging(self) -> PathBuf {
        self.lab.endpoints.kubelet.join(self.node).join("staging").join(self.volume)
    }

    fn target(self) -> PathBuf {
        self.lab.endpoints.kubelet.join(self.node).join("pods").join(self.volume)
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
