//! Reads the state of the node: connections, mounts and kubelet's paths. It decides nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use tokio::time::Instant;
use types::VolumeId;

use super::kubelet::{KubeletPaths, Role};
use crate::fabric::{Connection, DeviceId};
use crate::mounts::{MountEntry, MountError};
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// The state of the node. If any part cannot be read, there is no `NodeFacts` but an error.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    /// Connections whose name is a volume ID.
    pub(crate) connections: Vec<ConnectionFact>,
    /// Names of connections under the driver's prefix that are not volume IDs.
    pub(crate) foreign: Vec<String>,
    /// Content of the paths that kubelet gave to this driver, without the mounts that are in order.
    pub(crate) paths: Vec<PathFact>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectionFact {
    pub(crate) volume: VolumeId,
    pub(crate) device: Option<DeviceId>,
    /// State of the connection, for messages.
    pub(crate) state: String,
    /// How long it has been without a device, in ms; 0 if it has one.
    pub(crate) without_device_ms: u64,
    /// Where it is mounted or published, for messages. Whether processes have it open is checked before it is
    /// disconnected.
    pub(crate) uses: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PathFact {
    pub(crate) volume: VolumeId,
    pub(crate) path: PathBuf,
    pub(crate) content: PathContent,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PathContent {
    Mount {
        /// Whether this is the staging path, not a pod's target path.
        staging: bool,
        device: DeviceId,
        /// Whether the device still exists.
        exists: bool,
        /// Other paths where the device is mounted.
        elsewhere: Vec<PathBuf>,
    },
    DeviceNode {
        device: DeviceId,
        exists: bool,
    },
    LeftoverLinks,
}

impl NodeFacts {
    /// All volumes with a connection or a path.
    pub(crate) fn volumes(&self) -> BTreeSet<VolumeId> {
        let connected = self.connections.iter().map(|connection| connection.volume.clone());
        connected.chain(self.paths.iter().map(|path| path.volume.clone())).collect()
    }
}

/// Reads the state of the node repeatedly. It only remembers since when a connection has had no device.
pub(super) struct Observer {
    volumes: NodeVolumes,
    kubelet_directory: PathBuf,
    without_device_since: BTreeMap<VolumeId, Instant>,
}

impl Observer {
    pub(super) fn new(volumes: NodeVolumes, kubelet_directory: PathBuf) -> Self {
        Self { volumes, kubelet_directory, without_device_since: BTreeMap::new() }
    }

    /// Reads everything. The connections are read before and after the rest: a volume that changed in between
    /// has an operation in progress, and is left out.
    pub(super) async fn observe(&mut self) -> Result<NodeFacts, NodeError> {
        let before = self.volumes.fabric.connections().await?;
        let usage = VolumeUses::read(&self.volumes, &self.kubelet_directory).await?;
        let now = self.volumes.fabric.connections().await?;
        let is_settled =
            |volume: &VolumeId| device_of(&before.volumes, volume) == device_of(&now.volumes, volume);
        let mut paths = self.paths(&usage, &now.volumes).await?;
        paths.retain(|path| is_settled(&path.volume));
        let ages = self.ages(&now.volumes, tasks::now());
        let settled = now.volumes.iter().filter(|connection| is_settled(&connection.volume));
        let facts = settled.map(|connection| {
            let device = connection.device.as_ref().map(|device| &device.id);
            ConnectionFact {
                volume: connection.volume.clone(),
                device: device.cloned(),
                state: connection.state.clone(),
                without_device_ms: ages.get(&connection.volume).copied().unwrap_or(0),
                uses: usage.of(&connection.volume, device),
            }
        });
        Ok(NodeFacts { connections: facts.collect(), foreign: now.foreign, paths })
    }

    /// How long each connection without a device has been so, in ms.
    fn ages(&mut self, connections: &[Connection], at: Instant) -> BTreeMap<VolumeId, u64> {
        let mut since = BTreeMap::new();
        let mut ages = BTreeMap::new();
        for connection in connections.iter().filter(|connection| connection.device.is_none()) {
            let volume = &connection.volume;
            let first = self.without_device_since.get(volume).copied().unwrap_or(at);
            since.insert(volume.clone(), first);
            let age = at.saturating_duration_since(first).as_millis();
            ages.insert(volume.clone(), u64::try_from(age).unwrap_or(u64::MAX));
        }
        self.without_device_since = since;
        ages
    }

    async fn paths(
        &self,
        usage: &VolumeUses,
        connections: &[Connection],
    ) -> Result<Vec<PathFact>, NodeError> {
        let mut facts = Vec::new();
        for owned in &usage.kubelet.owned {
            let connected = connections.iter().find(|connection| connection.volume == owned.volume);
            let connected = connected.and_then(|connection| connection.device.as_ref());
            let own = connected.map(|device| &device.id);
            let content = match usage.at(&owned.path) {
                PathUse::DeviceNode(device) => Some(PathContent::DeviceNode {
                    exists: own == Some(device) || self.volumes.fabric.exists(device).await?,
                    device: device.clone(),
                }),
                PathUse::Mount(entry) if connected.is_some_and(|device| entry.is_of(device)) => None,
                PathUse::Mount(entry) => Some(PathContent::Mount {
                    staging: matches!(owned.role, Role::Staging | Role::BlockStaging),
                    exists: self.volumes.has_device(entry).await?,
                    elsewhere: usage.elsewhere(entry),
                    device: entry.device.clone(),
                }),
                PathUse::None if owned.role == Role::BlockStaging => {
                    let links = self.volumes.links(&owned.path).await?;
                    (!links.is_empty()).then_some(PathContent::LeftoverLinks)
                }
                PathUse::None => None,
            };
            let fact = content.map(|content| PathFact {
                volume: owned.volume.clone(),
                path: owned.path.clone(),
                content,
            });
            facts.extend(fact);
        }
        Ok(facts)
    }
}

/// `None` if the volume is not connected, `Some(None)` if it has no device.
fn device_of<'a>(connections: &'a [Connection], volume: &VolumeId) -> Option<Option<&'a DeviceId>> {
    let found = connections.iter().find(|connection| connection.volume == *volume)?;
    Some(found.device.as_ref().map(|device| &device.id))
}

#[derive(Debug, PartialEq, Eq)]
enum PathUse<'a> {
    /// A device node, and the device that it opens.
    DeviceNode(&'a DeviceId),
    Mount(&'a MountEntry),
    None,
}

/// The mounts and published device nodes of all volumes.
pub(crate) struct VolumeUses {
    table: Vec<MountEntry>,
    kubelet: KubeletPaths,
    /// Device nodes for pods, and the devices that they open.
    nodes: Vec<(PathBuf, DeviceId)>,
}

impl VolumeUses {
    pub(crate) async fn read(volumes: &NodeVolumes, kubelet_directory: &Path) -> Result<Self, NodeError> {
        let kubelet = volumes.kubelet.paths(kubelet_directory).await?;
        let table = volumes.mounts.table().await?;
        let mut nodes = Vec::new();
        for path in &kubelet.device_nodes {
            match volumes.mounts.block_target(path).await {
                Ok(Some(target)) => nodes.push((path.clone(), target.device)),
                Ok(None) | Err(MountError::Foreign { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Self { table, kubelet, nodes })
    }

    /// Returns where the volume is mounted or published, for messages. `device` is its device. If it has
    /// none, every mount at the volume's paths counts, because the device of such a mount cannot be
    /// identified.
    pub(crate) fn of(&self, volume: &VolumeId, device: Option<&DeviceId>) -> Vec<String> {
        let Some(device) = device else {
            let paths = self.kubelet.owned.iter().filter(|owned| owned.volume == *volume);
            let mounted = paths.filter(|owned| matches!(self.at(&owned.path), PathUse::Mount(_)));
            return mounted.map(|owned| format!("mounted at {}", owned.path.display())).collect();
        };
        let empty = DeviceId::EmptyDirectory(volume.clone());
        let mounts = self.table.iter().filter(|entry| entry.device == *device || entry.device == empty);
        let nodes = self.nodes.iter().filter(|(_, opens)| opens == device);
        mounts
            .map(|entry| format!("mounted at {}", entry.path.display()))
            .chain(nodes.map(|(path, _)| format!("published at {}", path.display())))
            .collect()
    }

    /// A pod's device node is a mount, too, but counts as the device that it opens.
    fn at(&self, path: &Path) -> PathUse<'_> {
        match (self.nodes.iter().find(|(node, _)| node == path), self.mounted_at(path)) {
            (Some((_, device)), _) => PathUse::DeviceNode(device),
            (None, Some(entry)) => PathUse::Mount(entry),
            (None, None) => PathUse::None,
        }
    }

    pub(super) fn mounted_at(&self, path: &Path) -> Option<&MountEntry> {
        self.table.iter().rfind(|entry| entry.path == path)
    }

    /// Other paths where the device of this mount is mounted.
    pub(super) fn elsewhere(&self, entry: &MountEntry) -> Vec<PathBuf> {
        let same = self.table.iter().filter(|other| other.device == entry.device && other.path != entry.path);
        same.map(|other| other.path.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::kubelet::KubeletPath;

    #[test]
    fn a_mounted_device_node_counts_as_its_device() {
        let (volume, path) = (VolumeId::parse("pvc-1").unwrap(), PathBuf::from("/publish/pvc-1/pod"));
        let opened = DeviceId::Number { major: 259, minor: 1 };
        let entry = MountEntry {
            // The device of the file system at /dev.
            device: DeviceId::Number { major: 0, minor: 5 },
            root: "/nvme0n1".to_owned(),
            path: path.clone(),
            fs_type: "devtmpfs".to_owned(),
            options: Vec::new(),
            read_only: false,
        };
        let owned = vec![KubeletPath { volume: volume.clone(), path: path.clone(), role: Role::BlockTarget }];
        let kubelet = KubeletPaths { owned, device_nodes: vec![path.clone()] };
        let usage = VolumeUses { table: vec![entry], kubelet, nodes: vec![(path.clone(), opened.clone())] };
        assert_eq!(usage.at(&path), PathUse::DeviceNode(&opened));
        assert_eq!(usage.of(&volume, Some(&opened)), ["published at /publish/pvc-1/pod"]);
        // After its device is gone, the node does not prevent a disconnect.
        assert_eq!(usage.of(&volume, None), Vec::<String>::new());
    }
}
