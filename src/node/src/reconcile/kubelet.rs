//! Finds the paths at which kubelet has staged and published this driver's volumes.
//!
//! kubelet writes a `vol_data.json`, with the driver's name and the volume ID, next to each path that it
//! passes to a CSI driver:
//!
//! | Volume | Directory of the file | Path |
//! |---|---|---|
//! | a staged file system | `plugins/kubernetes.io/csi/<driver>/<hash>/` | `globalmount` in it |
//! | a published file system | `pods/<uid>/volumes/kubernetes.io~csi/<name>/` | `mount` in it |
//! | a block volume | `plugins/kubernetes.io/csi/volumeDevices/<name>/data/` | `volumeDevices/staging/<name>`, and one per pod in `volumeDevices/publish/<name>/` |
//!
//! Nothing below a mount is accessed, so a lost device cannot make this hang. Paths whose file cannot be
//! parsed (kubelet died while writing it) have no owner and are ignored. A file that cannot be read is an
//! error. Device nodes are listed for all drivers, so that no use of a device is missed.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use linux::bounded::with_timeout;
use serde::Deserialize;
use types::VolumeId;

use crate::mounts::MountError;

/// Timeout, in ms.
const READ_LIMIT_MS: u64 = 10_000;
/// Maximum number of entries in one directory. More than this indicates another problem.
const MAX_ENTRIES: usize = 10_000;
/// Largest `vol_data.json`, in bytes.
const MAX_VOLUME_DATA_BYTES: u64 = 64 * 1024;
const VOLUME_DATA: &str = "vol_data.json";
/// Directory of staged volumes.
const PLUGIN: &str = "plugins/kubernetes.io/csi";
/// Directory of block volumes, in [`PLUGIN`].
const BLOCK_VOLUMES: &str = "volumeDevices";
/// Directory of a pod's file system volumes, in the pod's directory.
const POD_VOLUMES: &str = "volumes/kubernetes.io~csi";

/// What kubelet uses a path for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The staging path of a file system.
    Staging,
    /// A pod's target path of a file system.
    Target,
    /// The staging directory of a block volume.
    BlockStaging,
    /// A pod's device node of a block volume.
    BlockTarget,
}

/// A path that kubelet gave to this driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KubeletPath {
    pub(super) volume: VolumeId,
    pub(super) path: PathBuf,
    pub(super) role: Role,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubeletPaths {
    /// Paths of this driver's volumes.
    pub(super) owned: Vec<KubeletPath>,
    /// Device nodes of block volumes, of all drivers.
    pub(super) device_nodes: Vec<PathBuf>,
}

impl KubeletPaths {
    /// The UIDs of the pods that have a volume of this driver.
    pub(crate) fn pods(&self) -> BTreeSet<String> {
        let pod = |KubeletPath { path, role, .. }: &KubeletPath| {
            let directory = match role {
                Role::Target => path.ancestors().nth(Path::new(POD_VOLUMES).iter().count() + 2)?,
                Role::BlockTarget => path,
                Role::Staging | Role::BlockStaging => return None,
            };
            Some(directory.file_name()?.to_str()?.to_owned())
        };
        self.owned.iter().filter_map(pod).collect()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeData {
    driver_name: String,
    volume_handle: String,
}

pub(crate) async fn read(directory: &Path, driver: &'static str) -> Result<KubeletPaths, MountError> {
    let path = directory.to_path_buf();
    with_timeout(READ_LIMIT_MS, "read", directory, move || Ok(paths_in(&path, driver))).await?
}

fn paths_in(directory: &Path, driver: &str) -> Result<KubeletPaths, MountError> {
    // Canonical, as in the mount table. A missing directory is an error: the uses of the pods would be
    // unknown.
    let root = directory.canonicalize().map_err(MountError::io("find kubelet's directory", directory))?;
    let plugin = root.join(PLUGIN);
    let mut paths = KubeletPaths::default();
    let mut own = |volume: &VolumeId, path: PathBuf, role| {
        paths.owned.push(KubeletPath { volume: volume.clone(), path, role });
    };
    for staged in entries(&plugin.join(driver))? {
        if let Some(volume) = owner(&staged, driver)? {
            own(&volume, staged.join("globalmount"), Role::Staging);
        }
    }
    for pod in entries(&root.join("pods"))? {
        for published in entries(&pod.join(POD_VOLUMES))? {
            if let Some(volume) = owner(&published, driver)? {
                own(&volume, published.join("mount"), Role::Target);
            }
        }
    }
    let block = plugin.join(BLOCK_VOLUMES);
    for named in entries(&block)? {
        let (Some(name), Some(volume)) = (named.file_name(), owner(&named.join("data"), driver)?) else {
            continue;
        };
        own(&volume, block.join("staging").join(name), Role::BlockStaging);
        for node in entries(&block.join("publish").join(name))? {
            own(&volume, node, Role::BlockTarget);
        }
    }
    for named in entries(&block.join("publish"))? {
        paths.device_nodes.extend(entries(&named)?);
    }
    Ok(paths)
}

/// Entries of a directory; empty if it does not exist.
fn entries(directory: &Path) -> Result<Vec<PathBuf>, MountError> {
    let failed = MountError::io("list", directory);
    let listing = match fs::read_dir(directory) {
        Ok(listing) => listing,
        Err(error) if is_not_there(&error) => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    let found = listing.take(MAX_ENTRIES + 1).map(|entry| entry.map(|entry| entry.path()));
    match found.collect::<io::Result<Vec<_>>>() {
        Ok(found) if found.len() > MAX_ENTRIES => {
            Err(failed(io::Error::other(format!("more than {MAX_ENTRIES} entries"))))
        }
        Ok(found) => Ok(found),
        Err(error) => Err(failed(error)),
    }
}

/// The volume in the `vol_data.json` of `directory`, if it is one of `driver`.
fn owner(directory: &Path, driver: &str) -> Result<Option<VolumeId>, MountError> {
    let file = directory.join(VOLUME_DATA);
    let mut text = String::new();
    let read =
        fs::File::open(&file).and_then(|opened| opened.take(MAX_VOLUME_DATA_BYTES).read_to_string(&mut text));
    match read {
        Ok(_) => {}
        Err(error) if is_not_there(&error) || error.kind() == io::ErrorKind::InvalidData => return Ok(None),
        Err(error) => return Err(MountError::io("read", &file)(error)),
    }
    let ours = serde_json::from_str::<VolumeData>(&text).ok().filter(|data| data.driver_name == driver);
    Ok(ours.and_then(|data| VolumeId::parse(&data.volume_handle).ok()))
}

fn is_not_there(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRIVER: &str = "rds.csi.example";

    fn write(root: &Path, directory: &str, text: &str) {
        let directory = root.join(directory);
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(VOLUME_DATA), text).unwrap();
    }

    /// The file as kubelet writes it, with keys that are not read.
    fn data(driver: &str, handle: &str) -> String {
        format!(
            "{{\"attachmentID\":\"csi-1\",\"driverName\":\"{driver}\",\"nodeName\":\"node-a\",\
             \"specVolID\":\"{handle}\",\"volumeHandle\":\"{handle}\"}}\n"
        )
    }

    #[test]
    fn paths_are_identified_by_their_volume_data() {
        let guard = tempfile::tempdir().unwrap();
        let root = guard.path().canonicalize().unwrap();
        let csi = "plugins/kubernetes.io/csi";
        write(&root, &format!("{csi}/{DRIVER}/0f3a"), &data(DRIVER, "pvc-1"));
        write(&root, &format!("{csi}/other.example/0f3b"), &data("other.example", "pvc-2"));
        write(&root, "pods/uid-1/volumes/kubernetes.io~csi/pvc-1", &data(DRIVER, "pvc-1"));
        write(&root, "pods/uid-1/volumes/kubernetes.io~csi/pvc-2", &data("other.example", "pvc-2"));
        fs::create_dir_all(root.join("pods/uid-2/volumes/kubernetes.io~configmap/x")).unwrap();
        write(&root, &format!("{csi}/volumeDevices/pv-3/data"), &data(DRIVER, "pvc-3"));
        for node in ["pv-3/uid-3", "pv-3/uid-4", "pv-9/uid-5"] {
            let node = root.join(csi).join("volumeDevices/publish").join(node);
            fs::create_dir_all(node.parent().unwrap()).unwrap();
            fs::write(node, "").unwrap();
        }
        // Incomplete, with an invalid volume ID, too long, and missing.
        write(&root, &format!("{csi}/{DRIVER}/0f3c"), "{\"driverName\":");
        write(&root, &format!("{csi}/{DRIVER}/0f3d"), &data(DRIVER, "../pvc-1"));
        write(&root, &format!("{csi}/{DRIVER}/0f3e"), &data(DRIVER, &"a".repeat(70_000)));
        fs::create_dir_all(root.join(csi).join(DRIVER).join("0f3f")).unwrap();

        let mut paths = paths_in(&root, DRIVER).unwrap();
        paths.owned.sort_by(|a, b| a.path.cmp(&b.path));
        let owned: Vec<_> = paths
            .owned
            .iter()
            .map(|owned| {
                let path = owned.path.strip_prefix(&root).unwrap().to_str().unwrap();
                (path, owned.volume.as_str(), owned.role)
            })
            .collect();
        let expected = [
            ("plugins/kubernetes.io/csi/rds.csi.example/0f3a/globalmount", "pvc-1", Role::Staging),
            ("plugins/kubernetes.io/csi/volumeDevices/publish/pv-3/uid-3", "pvc-3", Role::BlockTarget),
            ("plugins/kubernetes.io/csi/volumeDevices/publish/pv-3/uid-4", "pvc-3", Role::BlockTarget),
            ("plugins/kubernetes.io/csi/volumeDevices/staging/pv-3", "pvc-3", Role::BlockStaging),
            ("pods/uid-1/volumes/kubernetes.io~csi/pvc-1/mount", "pvc-1", Role::Target),
        ];
        assert_eq!(owned, expected);
        assert_eq!(Vec::from_iter(paths.pods()), ["uid-1", "uid-3", "uid-4"]);
        assert_eq!(paths.device_nodes.len(), 3, "device nodes without a known owner are included");
    }

    #[test]
    fn an_unreadable_directory_is_an_error() {
        let guard = tempfile::tempdir().unwrap();
        assert_eq!(paths_in(guard.path(), DRIVER).unwrap(), KubeletPaths::default(), "nothing staged yet");
        assert!(paths_in(&guard.path().join("nowhere"), DRIVER).is_err());
        let staged = guard.path().join(PLUGIN).join(DRIVER).join("0f3a");
        fs::create_dir_all(staged.join(VOLUME_DATA)).unwrap();
        assert!(paths_in(guard.path(), DRIVER).is_err(), "its vol_data.json is a directory");
    }
}
