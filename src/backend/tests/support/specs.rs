//! Disks for tests.

use backend::{Disk, DiskSpec};
use types::{AppliancePath, ByteSize, Nqn, VolumeId};

pub const GIB: u64 = 1 << 30;

pub fn volume(name: &str) -> VolumeId {
    VolumeId::parse(name).unwrap()
}

pub fn directory() -> AppliancePath {
    AppliancePath::parse("/storage-pool/csi").unwrap()
}

pub fn spec(name: &str, size_bytes: u64) -> DiskSpec {
    let volume = volume(name);
    let prefix = Nqn::parse("nqn.2000-02.com.mikrotik").unwrap();
    DiskSpec {
        nqn: Nqn::of_volume(&prefix, &volume).unwrap(),
        has_legacy_name: false,
        is_preallocated: false,
        is_read_only: false,
        requester: Default::default(),
        volume,
        directory: directory(),
        size: ByteSize::exactly(size_bytes).unwrap(),
        nvme_port: 4420,
    }
}

/// The complete disk for `spec`.
pub fn disk_of(spec: &DiskSpec) -> Disk {
    Disk {
        volume: spec.volume.clone(),
        file_path: spec.file_path(),
        size_bytes: spec.size.bytes(),
        exported: true,
        nqn: Some(spec.nqn.clone()),
        nvme_port: Some(spec.nvme_port),
        hazard: None,
    }
}
