//! Guard and mutation of KubeVirt's attachment pods, without IO and without a clock.
//!
//! An attachment pod keeps the volumes that are plugged into a running VM staged on its node. Each change of
//! the VM's volumes creates a new pod for all of them and deletes the old one. kubelet then unpublishes and
//! unstages every volume that no pod exposes, even if the VM uses it. [`decide()`] says whether an attachment
//! pod may be deleted now, and [`mutate()`] makes a new one expose every volume that it lists.

mod allowed_deletions;
mod decide;
mod hold;
mod message;
mod mutate;
#[cfg(test)]
mod tests;
mod verdict;

pub use crate::facts::hotplug::{
    AttachmentPod, Claim, Facts, HoldTimes, OwnerPod, PodPhase, Request, SpecVolume, Vmi, VolumePhase,
    VolumeStatus,
};
pub use allowed_deletions::{ALLOWED_DELETION_TTL, AllowedDeletions, MAX_ALLOWED_DELETIONS};
pub use decide::decide;
pub use hold::{CLOCK_TOLERANCE, FORMER_HOLD_AFTER, MAX_HOLDS_IN_SERIES};
pub use mutate::{NewContainer, NewPod, PatchOperation, mutate};
pub use verdict::{Reason, Settings, Verdict, WAITING_READY_LIMIT};
