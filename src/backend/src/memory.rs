//! An in-memory appliance, for tests of everything above a backend.
//!
//! Each [`Memory`] is the client of one leader. Clients of the same [`MemoryAppliance`] share its fence, as
//! on real hardware.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use types::{AppliancePath, VolumeId};

use crate::rules::{check_create, check_export, check_remove, check_resize, check_undo};
use crate::{
    Backend, BackendError, Capacity, Disk, DiskSpec, FenceIssuer, FenceNumber, Fencing, IsUnneeded, Presence,
    Volumes, file_path, volume_of_file,
};

#[derive(Debug)]
struct Contents {
    fence: FenceNumber,
    disks: BTreeMap<VolumeId, Disk>,
    /// Files without a disk.
    files: BTreeSet<String>,
    total_bytes: u64,
    is_reachable: bool,
}

impl Contents {
    fn free_bytes(&self) -> u64 {
        let used = self.disks.values().map(|disk| disk.size_bytes).fold(0, u64::saturating_add);
        self.total_bytes.saturating_sub(used)
    }

    fn presence_of(&self, volume: &VolumeId, path: &str) -> Result<Presence, BackendError> {
        if let Some(disk) = self.disks.get(volume) {
            return Ok(Presence::Disk(disk.clone()));
        }
        if let Some(other) = self.disks.values().find(|disk| is_file_of(disk, path)) {
            return Err(BackendError::conflict(format!(
                "the file {path} is used by the disk of {}",
                other.volume
            )));
        }
        Ok(if self.files.contains(path) { Presence::FileOnly } else { Presence::Absent })
    }

    /// Stores the disk that `spec` describes, exported.
    fn put(&mut self, spec: &DiskSpec, size_bytes: u64) {
        let disk = Disk {
            volume: spec.volume.clone(),
            file_path: spec.file_path(),
            size_bytes,
            exported: true,
            nqn: Some(spec.nqn.clone()),
            nvme_port: Some(spec.nvme_port),
            hazard: None,
        };
        self.disks.insert(spec.volume.clone(), disk);
    }
}

#[derive(Debug, Clone)]
pub struct MemoryAppliance {
    contents: Arc<Mutex<Contents>>,
}

impl MemoryAppliance {
    /// An empty appliance with one pool.
    pub fn new(total_bytes: u64) -> Self {
        let contents = Contents {
            fence: FenceNumber::from_raw(0),
            disks: BTreeMap::new(),
            files: BTreeSet::new(),
            total_bytes,
            is_reachable: true,
        };
        Self { contents: Arc::new(Mutex::new(contents)) }
    }

    /// A new client, for one leader.
    pub fn connect(&self) -> Memory {
        Memory { appliance: self.clone(), fence: FenceIssuer::default() }
    }

    /// If false, every call fails with [`BackendError::Unavailable`].
    pub fn set_reachable(&self, is_reachable: bool) {
        self.contents().is_reachable = is_reachable;
    }

    /// Adds a disk without any check, for tests that need a foreign or partly created one.
    pub fn plant(&self, disk: Disk) {
        self.contents().disks.insert(disk.volume.clone(), disk);
    }

    /// Adds a file without a disk.
    pub fn plant_file(&self, path: &str) {
        self.contents().files.insert(path.to_owned());
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    fn reachable_contents(&self) -> Result<MutexGuard<'_, Contents>, BackendError> {
        let contents = self.contents();
        if contents.is_reachable {
            Ok(contents)
        } else {
            Err(BackendError::unavailable("a test made the appliance unreachable"))
        }
    }
}

/// One leader's client of a [`MemoryAppliance`].
#[derive(Debug)]
pub struct Memory {
    appliance: MemoryAppliance,
    fence: FenceIssuer,
}

impl Memory {
    /// Stores this client's next fence number and returns the contents for a change.
    fn change(&self) -> Result<MutexGuard<'_, Contents>, BackendError> {
        let mut contents = self.appliance.reachable_contents()?;
        let mut number = self.fence.next()?;
        if number <= contents.fence {
            self.fence.refused(number, contents.fence)?;
            number = self.fence.next()?;
        }
        contents.fence = number;
        Ok(contents)
    }
}

/// Paths are equal with and without the leading slash.
fn is_file_of(disk: &Disk, path: &str) -> bool {
    disk.file_path.trim_start_matches('/') == path.trim_start_matches('/')
}

impl From<Memory> for Backend {
    fn from(client: Memory) -> Self {
        Self::basic(Arc::new(client))
    }
}

#[async_trait]
impl Fencing for Memory {
    fn for_another_term(&self) -> Backend {
        Backend::from(self.appliance.connect())
    }

    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        let first = self.fence.suspend(term)?;
        let mut contents = self.appliance.reachable_contents()?;
        contents.fence = contents.fence.max(first);
        self.fence.begin(term, contents.fence)
    }

    async fn highest_term(&self) -> Result<u64, BackendError> {
        Ok(self.appliance.reachable_contents()?.fence.term())
    }
}

#[async_trait]
impl Volumes for Memory {
    async fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        self.appliance.reachable_contents()?.presence_of(volume, &file_path(directory, volume))
    }

    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let mut contents = self.change()?;
        let found = contents.presence_of(&spec.volume, &spec.file_path())?;
        check_create(spec, &found, contents.free_bytes())?;
        contents.put(spec, spec.size.bytes());
        Ok(())
    }

    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let mut contents = self.change()?;
        let found = contents.presence_of(&spec.volume, &spec.file_path())?;
        let size_bytes = check_export(spec, &found)?;
        contents.put(spec, size_bytes);
        Ok(())
    }

    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let mut contents = self.change()?;
        let found = contents.presence_of(&spec.volume, &spec.file_path())?;
        check_resize(spec, &found, contents.free_bytes())?;
        contents.disks.entry(spec.volume.clone()).and_modify(|disk| disk.size_bytes = spec.size.bytes());
        Ok(())
    }

    async fn remove_unneeded(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError> {
        let path = file_path(directory, volume);
        let mut contents = self.change()?;
        if !is_unneeded() {
            return Err(BackendError::conflict(format!("{volume} is needed again; it was not removed")));
        }
        check_remove(volume, directory, &contents.presence_of(volume, &path)?)?;
        contents.disks.remove(volume);
        contents.files.remove(&path);
        Ok(())
    }

    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        let path = file_path(directory, volume);
        let mut contents = self.change()?;
        check_undo(volume, directory, &contents.presence_of(volume, &path)?)?;
        contents.disks.remove(volume);
        contents.files.remove(&path);
        Ok(())
    }

    async fn list(&self) -> Result<Vec<Disk>, BackendError> {
        let contents = self.appliance.reachable_contents()?;
        let ours = |disk: &&Disk| disk.volume.as_str().starts_with(VolumeId::PREFIX);
        Ok(contents.disks.values().filter(ours).cloned().collect())
    }

    async fn files_without_disk(&self, directory: &AppliancePath) -> Result<Vec<VolumeId>, BackendError> {
        let contents = self.appliance.reachable_contents()?;
        let is_used = |path: &str| contents.disks.values().any(|disk| is_file_of(disk, path));
        let lone = contents.files.iter().filter(|path| !is_used(path));
        Ok(lone.filter_map(|path| volume_of_file(path, directory)).collect())
    }

    async fn capacity(&self, _: &AppliancePath) -> Result<Capacity, BackendError> {
        let contents = self.appliance.reachable_contents()?;
        Ok(Capacity::allocated(contents.total_bytes, contents.free_bytes()))
    }
}
