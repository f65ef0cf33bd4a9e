//! What a change requires of a volume's present disk, for appliances that the driver implements itself. RouterOS has the same
//! rules in its scripts.

use types::{AppliancePath, VolumeId};

use crate::error::BackendError;
use crate::{DiskSpec, Presence, file_path};

/// Returns whether the disk exists already, so that only its export may be missing.
pub fn check_create(spec: &DiskSpec, found: &Presence, free_bytes: u64) -> Result<bool, BackendError> {
    let size_bytes = spec.size.bytes();
    match found {
        Presence::FileOnly => {
            Err(BackendError::conflict(format!("the file {} already exists", spec.file_path())))
        }
        Presence::Absent if size_bytes > free_bytes => Err(too_little(size_bytes, free_bytes)),
        Presence::Absent => Ok(false),
        Presence::Disk(disk) => match disk.conflict_with(spec) {
            Some(reason) => Err(BackendError::conflict(reason)),
            None if disk.size_bytes != size_bytes => Err(BackendError::conflict(format!(
                "the disk of {} has {} bytes, not {size_bytes}",
                spec.volume, disk.size_bytes
            ))),
            None => Ok(true),
        },
    }
}

/// Returns the disk's size in bytes.
pub fn check_export(spec: &DiskSpec, found: &Presence) -> Result<u64, BackendError> {
    let size_bytes = check_disk(spec, found)?;
    check_size(spec, size_bytes)?;
    Ok(size_bytes)
}

/// Fails if a volume's file is smaller than the ledger says.
pub fn check_size(spec: &DiskSpec, size_bytes: u64) -> Result<(), BackendError> {
    let wanted_bytes = spec.size.bytes();
    if size_bytes >= wanted_bytes {
        return Ok(());
    }
    Err(BackendError::conflict(format!(
        "the disk of {} has {size_bytes} bytes, fewer than {wanted_bytes}: restore a newer copy of its file, or keep this \
         one and run `truncate -s {wanted_bytes} .{}` in the pool's directory",
        spec.volume,
        spec.file_path()
    )))
}

pub fn check_resize(spec: &DiskSpec, found: &Presence, free_bytes: u64) -> Result<(), BackendError> {
    let size_bytes = check_disk(spec, found)?;
    match spec.size.bytes().checked_sub(size_bytes) {
        None => {
            Err(BackendError::conflict(format!("the disk of {} already has {size_bytes} bytes", spec.volume)))
        }
        Some(more) if more > free_bytes => Err(too_little(more, free_bytes)),
        Some(_) => Ok(()),
    }
}

fn too_little(needed_bytes: u64, free_bytes: u64) -> BackendError {
    BackendError::full(format!("{needed_bytes} bytes are needed, and {free_bytes} are left"))
}

/// Returns the size of the disk that `spec` describes.
fn check_disk(spec: &DiskSpec, found: &Presence) -> Result<u64, BackendError> {
    let reason = match found {
        Presence::Absent => format!(
            "the pool has neither a disk nor a file for {}: restore it from a backup, or delete the claim",
            spec.volume
        ),
        Presence::FileOnly => format!(
            "the pool has no disk for {}. Its file, with the data, still exists: {}. Keep the claim: deleting it \
             removes the file",
            spec.volume,
            spec.file_path()
        ),
        Presence::Disk(disk) => match disk.conflict_with(spec) {
            Some(reason) => reason,
            None => return Ok(disk.size_bytes),
        },
    };
    Err(BackendError::conflict(reason))
}

pub fn check_remove(
    volume: &VolumeId,
    directory: &AppliancePath,
    found: &Presence,
) -> Result<(), BackendError> {
    match found {
        Presence::Disk(disk) if disk.file_path != file_path(directory, volume) => {
            Err(BackendError::conflict(format!("the disk of {volume} has the file {}", disk.file_path)))
        }
        Presence::Disk(_) | Presence::FileOnly | Presence::Absent => Ok(()),
    }
}

/// For an appliance that exports a disk when it creates it: a disk that is exported may have been written to.
pub fn check_undo(
    volume: &VolumeId,
    directory: &AppliancePath,
    found: &Presence,
) -> Result<(), BackendError> {
    check_remove(volume, directory, found)?;
    match found {
        Presence::Disk(disk) if disk.exported => Err(not_undone(volume, "it is exported")),
        Presence::Disk(_) | Presence::FileOnly | Presence::Absent => Ok(()),
    }
}

pub fn not_undone(volume: &VolumeId, why: &str) -> BackendError {
    BackendError::conflict(format!(
        "the creation of {volume} has failed, but what the pool has of it may hold data, and is kept: {why}"
    ))
}
