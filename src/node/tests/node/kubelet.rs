//! kubelet's calls with kubelet's paths on real block devices, and kubelet's own actions between them.
//!
//! As in Kubernetes 1.32 (`pkg/volume/csi`, `pkg/volume/util/volumepathhandler`): kubelet creates the parent
//! directories of the paths in its requests, and removes them afterwards. If the driver has left anything
//! there, that fails, and the volume is stuck.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use proto::csi::v1::volume_capability::access_mode::Mode;
use proto::csi::v1::{NodeExpandVolumeRequest, NodeGetVolumeStatsResponse, VolumeCapability};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use tonic::{Code, Status};

use crate::common::refused;
use crate::common::requests::{
    VOLUME, block, expand, file_system, publish, stage, stats, unpublish, unstage,
};
use crate::loop_device::{Machine, loop_devices, once_free};

const PODS: [&str; 2] = ["6f1c1a52-6d0e-4f6b-9a43-0d6f5f2a9f01", "6f1c1a52-6d0e-4f6b-9a43-0d6f5f2a9f02"];
/// Relative to kubelet's directory.
const CSI: &str = "plugins/kubernetes.io/csi";
/// `O_NONBLOCK`, for open(2).
const NON_BLOCKING: i32 = 0o4000;
/// How long a detached loop device may keep its file.
const DETACH_LIMIT: Duration = Duration::from_secs(10);

/// kubelet's volume handling.
struct Kubelet {
    machine: Machine,
    directory: PathBuf,
}

impl Kubelet {
    async fn start() -> Self {
        let machine = Machine::start().await;
        let directory = machine.node.directory.join("kubelet");
        Self { machine, directory }
    }

    /// Creates the parent directory of a path, and returns the path.
    fn prepare(&self, path: &str) -> PathBuf {
        let path = self.directory.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn file_system_staging(&self) -> PathBuf {
        // kubelet names the directory by the SHA-256 of the volume ID.
        let staging = self.prepare(&format!("{CSI}/rds.csi.srvlab.io/{}/globalmount", "0f3a".repeat(16)));
        fs::create_dir_all(&staging).unwrap();
        staging
    }

    fn file_system_target(&self, pod: &str) -> PathBuf {
        self.prepare(&format!("pods/{pod}/volumes/kubernetes.io~csi/{VOLUME}/mount"))
    }

    fn block_staging(&self) -> PathBuf {
        let staging = self.prepare(&format!("{CSI}/volumeDevices/staging/{VOLUME}"));
        fs::create_dir_all(&staging).unwrap();
        staging
    }

    fn block_target(&self, pod: &str) -> PathBuf {
        self.prepare(&format!("{CSI}/volumeDevices/publish/{VOLUME}/{pod}"))
    }

    /// Where kubelet bind-mounts the published device, and requests its statistics.
    fn block_map(&self, pod: &str) -> PathBuf {
        self.prepare(&format!("{CSI}/volumeDevices/{VOLUME}/dev/{pod}"))
    }

    /// Maps the device for the pod, and holds it with a loop device, as kubelet does.
    fn map(&self, pod: &str) -> String {
        let (target, map) = (self.block_target(pod), self.block_map(pod));
        File::create(&map).unwrap();
        run("mount", &["--bind".as_ref(), target.as_ref(), map.as_ref()]);
        let link = self.prepare(&format!("pods/{pod}/volumeDevices/kubernetes.io~csi/{VOLUME}"));
        symlink(&target, link).unwrap();
        run("losetup", &["--find".as_ref(), "--show".as_ref(), map.as_ref()])
    }

    fn unmap(&self, pod: &str, lock: &str) {
        run("losetup", &["--detach".as_ref(), lock.as_ref()]);
        let map = self.block_map(pod);
        // Linux defers the detach while another process has the loop device open, such as another test's losetup.
        let deadline = Instant::now() + DETACH_LIMIT;
        while let Err(error) = unmount(&map, UnmountFlags::empty()) {
            assert!(error == Errno::BUSY && Instant::now() < deadline, "cannot unmount {map:?}: {error}");
            thread::sleep(Duration::from_millis(10));
        }
        fs::remove_file(map).unwrap();
        fs::remove_file(self.prepare(&format!("pods/{pod}/volumeDevices/kubernetes.io~csi/{VOLUME}")))
            .unwrap();
    }

    async fn stage(&mut self, staging: &Path, capability: &VolumeCapability) {
        self.machine.node.client.node_stage_volume(stage(staging, capability.clone())).await.unwrap();
    }

    async fn publish(&mut self, staging: &Path, target: &Path, capability: &VolumeCapability) {
        let request = publish(staging, target, capability.clone(), false);
        self.machine.node.client.node_publish_volume(request).await.unwrap();
    }

    async fn stats(&mut self, path: &Path) -> NodeGetVolumeStatsResponse {
        self.machine.node.client.node_get_volume_stats(stats(path)).await.unwrap().into_inner()
    }

    /// Grows the backing file by 64 MiB, and then the volume.
    async fn expand(
        &mut self,
        path: &Path,
        staging: &Path,
        capability: &VolumeCapability,
    ) -> Result<i64, Status> {
        let image = File::options().write(true).open(&self.machine.image).unwrap();
        let size_bytes = image.metadata().unwrap().len() + (64 << 20);
        image.set_len(size_bytes).unwrap();
        let size_bytes = i64::try_from(size_bytes).unwrap();
        let request = NodeExpandVolumeRequest {
            staging_target_path: staging.to_str().unwrap().to_owned(),
            volume_capability: Some(capability.clone()),
            ..expand(path, size_bytes)
        };
        let answer = self.machine.node.client.node_expand_volume(request).await?.into_inner();
        assert_eq!(answer.capacity_bytes, size_bytes);
        Ok(size_bytes)
    }

    async fn unpublish(&mut self, target: &Path) {
        // The second call is the retry after a lost answer.
        for _ in 0..2 {
            let client = &mut self.machine.node.client;
            once_free(async || client.node_unpublish_volume(unpublish(target)).await).await.unwrap();
        }
    }

    async fn unstage(&mut self, staging: &Path) -> Result<(), Status> {
        self.machine.node.client.node_unstage_volume(unstage(staging)).await.map(drop)
    }
}

#[track_caller]
fn run(tool: &str, arguments: &[&std::ffi::OsStr]) -> String {
    let output = Command::new(tool).args(arguments).output().unwrap();
    assert!(output.status.success(), "{tool}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_file_system_at_kubelets_paths() {
    let mut kubelet = Kubelet::start().await;
    let capability = file_system("xfs", &["noatime"], Mode::SingleNodeMultiWriter);
    let staging = kubelet.file_system_staging();
    kubelet.stage(&staging, &capability).await;
    // Before the volume is published, kubelet expands it at its staging path.
    kubelet.expand(&staging, &staging, &capability).await.unwrap();
    let targets = PODS.map(|pod| kubelet.file_system_target(pod));
    for target in &targets {
        kubelet.publish(&staging, target, &capability).await;
        let stats = kubelet.stats(target).await;
        assert_eq!((stats.usage.len(), stats.volume_condition.unwrap().abnormal), (2, false));
        kubelet.expand(target, &staging, &capability).await.unwrap();
    }
    for target in &targets {
        kubelet.unpublish(target).await;
        fs::remove_dir(target.parent().unwrap()).unwrap();
    }
    kubelet.unstage(&staging).await.unwrap();
    fs::remove_dir(&staging).unwrap();
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_block_volume_at_kubelets_paths() {
    let mut kubelet = Kubelet::start().await;
    let capability = block(Mode::MultiNodeMultiWriter);
    let staging = kubelet.block_staging();
    kubelet.stage(&staging, &capability).await;
    let mut locks = Vec::new();
    for pod in PODS {
        let target = kubelet.block_target(pod);
        kubelet.publish(&staging, &target, &capability).await;
        let lock = kubelet.map(pod);
        // After a restart, kubelet publishes a mapped volume again.
        kubelet.publish(&staging, &target, &capability).await;
        let size_bytes = kubelet.expand(&target, &staging, &capability).await.unwrap();
        let stats = kubelet.stats(&kubelet.block_map(pod)).await;
        assert_eq!(stats.usage[0].total, size_bytes);
        assert!(!stats.volume_condition.unwrap().abnormal);
        locks.push(lock);
    }
    let device = fs::metadata(&loop_devices(&kubelet.machine.image)[0]).unwrap();
    let [first, last] = PODS;
    kubelet.unmap(last, &locks[1]);
    kubelet.unpublish(&kubelet.block_target(last)).await;

    // kubelet expands at the path of the pod that mapped it last, even if only the other pod is left.
    let gone = kubelet.block_target(last);
    assert!(!gone.exists());
    kubelet.expand(&gone, &staging, &capability).await.unwrap();
    let mounted = file_system("ext4", &[], Mode::SingleNodeWriter);
    refused(kubelet.expand(&gone, &staging, &mounted).await, Code::NotFound, &["is not at"]);
    // Something else at that path is not accepted.
    fs::create_dir(&gone).unwrap();
    refused(kubelet.expand(&gone, &staging, &capability).await, Code::NotFound, &["is not at"]);
    fs::remove_dir(&gone).unwrap();

    let node = fs::metadata(kubelet.block_target(first)).unwrap();
    assert!(node.file_type().is_block_device());
    assert_eq!(node.rdev(), device.rdev(), "the remaining pod lost its device");
    kubelet.unmap(first, &locks[0]);
    kubelet.unpublish(&kubelet.block_target(first)).await;
    fs::remove_dir(kubelet.block_target(first).parent().unwrap()).unwrap();
    kubelet.unstage(&staging).await.unwrap();
    fs::remove_dir(&staging).unwrap();
    // The volume is not connected any more.
    refused(kubelet.expand(&gone, &staging, &capability).await, Code::NotFound, &["is not at"]);
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_pod_gets_the_hosts_device_node() {
    let mut kubelet = Kubelet::start().await;
    let capability = block(Mode::SingleNodeWriter);
    let staging = kubelet.block_staging();
    let target = kubelet.block_target(PODS[0]);
    // As on hosts where /var is mounted with nodev: device nodes made there cannot be opened.
    let mounted = target.parent().unwrap();
    run("mount", &["-t", "tmpfs", "-o", "nodev", "tmpfs", mounted.to_str().unwrap()].map(AsRef::as_ref));
    kubelet.stage(&staging, &capability).await;
    kubelet.publish(&staging, &target, &capability).await;
    // It has to be the same inode: a container gets its owner, group and mode, also after udev changes them.
    let (node, device) =
        (fs::metadata(&target).unwrap(), fs::metadata(&loop_devices(&kubelet.machine.image)[0]).unwrap());
    assert_eq!((node.dev(), node.ino()), (device.dev(), device.ino()));
    OpenOptions::new().read(true).write(true).custom_flags(NON_BLOCKING).open(&target).unwrap();
    kubelet.unpublish(&target).await;
    kubelet.unstage(&staging).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn block_targets_of_earlier_releases_are_kept_and_removed() {
    for (read_only, mode) in [(false, "600"), (true, "400")] {
        let mut kubelet = Kubelet::start().await;
        let capability = block(Mode::MultiNodeMultiWriter);
        let (staging, target) = (kubelet.block_staging(), kubelet.block_target(PODS[0]));
        kubelet.stage(&staging, &capability).await;
        let minor = loop_devices(&kubelet.machine.image)[0].trim_start_matches("/dev/loop").to_owned();
        run("mknod", &["-m", mode, target.to_str().unwrap(), "b", "7", &minor].map(AsRef::as_ref));
        let made = fs::symlink_metadata(&target).unwrap().ino();
        let mut client = kubelet.machine.node.client.clone();
        client.node_publish_volume(publish(&staging, &target, capability.clone(), read_only)).await.unwrap();
        assert_eq!(fs::symlink_metadata(&target).unwrap().ino(), made, "it was replaced while a pod used it");
        kubelet.unpublish(&target).await;
        assert!(!target.exists());
        kubelet.unstage(&staging).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn an_interrupted_block_publish_is_completed_or_removed() {
    let mut kubelet = Kubelet::start().await;
    let capability = block(Mode::MultiNodeMultiWriter);
    let (staging, target) = (kubelet.block_staging(), kubelet.block_target(PODS[0]));
    kubelet.stage(&staging, &capability).await;
    // Interrupted before the mount. A reboot leaves the same.
    File::create(&target).unwrap();
    kubelet.publish(&staging, &target, &capability).await;
    assert!(fs::metadata(&target).unwrap().file_type().is_block_device());
    kubelet.unpublish(&target).await;
    File::create(&target).unwrap();
    kubelet.unpublish(&target).await;
    assert!(!target.exists());
    // Interrupted between the two steps of a read-only mount.
    File::create(&target).unwrap();
    let device = loop_devices(&kubelet.machine.image).remove(0);
    run("mount", &["--bind".as_ref(), device.as_ref(), target.as_ref()]);
    let mut client = kubelet.machine.node.client.clone();
    let request = |read_only| publish(&staging, &target, capability.clone(), read_only);
    client.node_publish_volume(request(true)).await.unwrap();
    refused(client.node_publish_volume(request(false)).await, Code::AlreadyExists, &["read-only"]);
    kubelet.unpublish(&target).await;
    kubelet.unstage(&staging).await.unwrap();
}
