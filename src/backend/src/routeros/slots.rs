//! Slots, the names of disks on RouterOS. A volume's disk is in [`VolumeId::slot`] or in [`VolumeId::long_slot`].

use state_machine::{Slot, VolumeId};

use crate::{DiskSpec, Presence, parse_driver_volume, volume_of_file_name};

/// What RouterOS has for one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) presence: Presence,
    /// The host NQNs that may connect to the disk, as the appliance prints them; empty allows any host.
    pub(crate) allowed_hosts: String,
}

pub(super) fn slot_for_new_disk(spec: &DiskSpec) -> Slot {
    if spec.has_legacy_name { spec.volume.long_slot() } else { spec.volume.slot() }
}

/// The volume that a disk belongs to: derived from the slot if that is a volume ID, otherwise from slot and
/// file name.
pub(super) fn volume_of_disk(slot: &str, file_path: &str) -> Option<VolumeId> {
    parse_driver_volume(slot).or_else(|| {
        let (_, name) = file_path.rsplit_once('/')?;
        volume_of_file_name(name).filter(|volume| volume.slot().as_str() == slot)
    })
}

/// The error if a disk in `slot`, which is not a slot of `volume`, uses the file of `volume`.
pub(super) fn file_in_use_message(volume: &VolumeId, path: &str, slot: &str) -> String {
    format!(
        "the file {path} is used by the disk in slot {slot}; if that is {volume}'s disk, rename it: \
         /disk set [find slot=\"{slot}\"] slot=\"{}\"",
        volume.slot()
    )
}

/// The error if `volume` has no disk and the operation must not create one.
pub(super) fn missing_disk_message(volume: &VolumeId, path: &str, presence: &Presence) -> String {
    if matches!(presence, Presence::FileOnly) {
        format!(
            "the appliance has no disk for {volume}. Its file, with the data, still exists: {path}. Keep the \
             claim: deleting it removes the file. Back up the file, then add a disk for it in slot {}",
            volume.slot()
        )
    } else {
        format!(
            "the appliance has no disk for {volume}, and its file {path} is missing too: restore the file \
             from a backup or delete the claim"
        )
    }
}
