//! Slots, the names of disks on RouterOS. A volume's disk is in [`short_slot`] or in [`long_slot`].

use types::VolumeId;
use uuid::Uuid;

use super::trash::Mark;
use crate::{DiskSpec, Presence, parse_driver_volume, volume_of_file_name};

/// Namespace of the version 5 UUIDs for the slots of volume IDs other than `pvc-<uuid>`.
const SLOT_NAMESPACE: Uuid = Uuid::from_u128(0x2b9e_71d4_03c8_5f6a_8e17_d0a4_96bb_31f5);

/// What RouterOS has for one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) presence: Presence,
    /// The host NQNs that may connect to the disk, as the appliance prints them; empty allows any host.
    pub(crate) allowed_hosts: String,
    /// Present while the disk is in the trash.
    pub(crate) mark: Option<Mark>,
}

/// The slot of new disks: the 32 digits of a UUID. Some releases of RouterOS refuse or truncate longer slots.
pub(super) fn short_slot(volume: &VolumeId) -> String {
    let uuid = volume.uuid().unwrap_or_else(|| Uuid::new_v5(&SLOT_NAMESPACE, volume.as_str().as_bytes()));
    uuid.simple().to_string()
}

/// The slot of disks that the Go driver created, or this one below cluster version 6: the ID itself.
pub(super) fn long_slot(volume: &VolumeId) -> String {
    volume.to_string()
}

pub(super) fn slot_for_new_disk(spec: &DiskSpec) -> String {
    if spec.has_legacy_name { long_slot(&spec.volume) } else { short_slot(&spec.volume) }
}

/// The volume that a disk belongs to: derived from the slot if that is a volume ID, otherwise from slot and
/// file name.
pub(super) fn volume_of_disk(slot: &str, file_path: &str) -> Option<VolumeId> {
    parse_driver_volume(slot).or_else(|| {
        let (_, name) = file_path.rsplit_once('/')?;
        volume_of_file_name(name).filter(|volume| short_slot(volume) == slot)
    })
}

/// The error if a disk in `slot`, which is not a slot of `volume`, uses the file of `volume`.
pub(super) fn file_in_use_message(volume: &VolumeId, path: &str, slot: &str) -> String {
    format!(
        "the file {path} is used by the disk in slot {slot}; if that is {volume}'s disk, rename it: \
         /disk set [find slot=\"{slot}\"] slot=\"{}\"",
        short_slot(volume)
    )
}

/// The error if `volume` has no disk and the operation must not create one.
pub(super) fn missing_disk_message(volume: &VolumeId, path: &str, presence: &Presence) -> String {
    if matches!(presence, Presence::FileOnly) {
        format!(
            "the pool has no disk for {volume}. Its file, with the data, still exists: {path}. Keep the \
             claim: deleting it removes the file. Back up the file, then add a disk for it in slot {}",
            short_slot(volume)
        )
    } else {
        format!(
            "the pool has no disk for {volume}, and its file {path} is missing too: restore the file \
             from a backup or delete the claim"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use types::MAX_VOLUME_ID_BYTES;

    use super::*;

    /// Longest slot that every release of RouterOS accepts, in bytes: some refuse or truncate longer ones.
    const MAX_SLOT_BYTES: usize = 32;

    #[test]
    fn slots_are_short_and_unique() {
        let id = |text: &str| VolumeId::parse(text).unwrap();
        let ours = id("pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001");
        assert_eq!(short_slot(&ours), "0b4fb0c05f5a4a53a6d82f6f4b1ff001");
        assert_eq!(long_slot(&ours), ours.as_str());
        let others = [
            "0b4fb0c05f5a4a53a6d82f6f4b1ff001",
            "0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001",
            "pvc-0b4fb0c05f5a4a53a6d82f6f4b1ff001",
            "pvc-0B4FB0C0-5F5A-4A53-A6D8-2F6F4B1FF001",
            "pvc-1",
            &"a".repeat(MAX_VOLUME_ID_BYTES),
        ];
        let slots: BTreeSet<_> =
            others.iter().map(|text| short_slot(&id(text))).chain([short_slot(&ours)]).collect();
        assert_eq!(slots.len(), others.len() + 1, "{slots:?}");
        assert!(slots.iter().all(|slot| slot.len() <= MAX_SLOT_BYTES), "{slots:?}");
    }
}
