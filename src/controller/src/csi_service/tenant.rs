//! Who asks for a new volume, and how much room the trash leaves to that request.

use std::collections::BTreeMap;

use backend::Capacity;
use state_machine::{ByteSize, Tenant, VM_STATE_LABEL};

/// The provisioner adds these parameters with `--extra-create-metadata`.
const NAMESPACE_KEY: &str = "csi.storage.k8s.io/pvc/namespace";
const CLAIM_KEY: &str = "csi.storage.k8s.io/pvc/name";
const MAX_NAMESPACE_BYTES: usize = 63;
/// Any user can give a claim the name of a VM's state, so a larger one has to wait like all others.
const MAX_URGENT_BYTES: u64 = 1 << 30;
/// KubeVirt requests 10 MiB for a VM's state, plus the overhead of a file system.
const VM_STATE_BYTES: u64 = 32 << 20;

pub(super) fn requested_by(parameters: &BTreeMap<String, String>, size: ByteSize) -> Option<Box<Tenant>> {
    tenant_of(parameters.get(NAMESPACE_KEY)?, parameters.get(CLAIM_KEY).map_or("", String::as_str), size)
}

/// `None` unless Kubernetes can have such a namespace. A migration makes a new claim for the VM's state, and waits for it.
pub(crate) fn tenant_of(namespace: &str, claim: &str, size: ByteSize) -> Option<Box<Tenant>> {
    let is_label = namespace.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if !is_label || !(1..=MAX_NAMESPACE_BYTES).contains(&namespace.len()) {
        return None;
    }
    let is_vm_state = claim.strip_prefix(VM_STATE_LABEL).is_some_and(|rest| rest.starts_with('-'));
    let is_urgent = is_vm_state && size.bytes() <= MAX_URGENT_BYTES;
    Some(Box::new(Tenant { namespace: namespace.to_owned(), is_urgent }))
}

pub(crate) fn held_bytes(capacity: Capacity) -> u64 {
    capacity.trash.map_or(0, |trash| trash.held_bytes)
}

/// The largest volume that the pool admits if all of its trash goes.
pub(super) fn urgent_room_bytes(capacity: Capacity, is_preallocated: bool) -> u64 {
    let yielding_bytes = capacity.trash.filter(|trash| !trash.is_firm).map_or(0, |trash| trash.held_bytes);
    capacity.room_bytes(is_preallocated).saturating_add(yielding_bytes)
}

/// For the scheduler, which does not tell claims apart. It must not refuse a migration's target for held entries.
pub(super) fn offered_bytes(capacity: Capacity, is_preallocated: bool) -> u64 {
    let for_vm_state = urgent_room_bytes(capacity, is_preallocated).min(VM_STATE_BYTES);
    capacity.room_bytes(is_preallocated).max(for_vm_state)
}

#[cfg(test)]
mod tests {
    use backend::TrashTotals;

    use super::*;

    #[test]
    fn only_a_small_claim_for_the_state_of_a_vm_is_urgent() {
        for (namespace, claim, mebibytes, expected) in [
            ("shop", "persistent-state-for-web-x7k2p", 11, Some(true)),
            ("shop", "persistent-state-for-web-x7k2p", 2_000, Some(false)),
            ("shop", "persistent-state-forever", 11, Some(false)),
            ("", "root", 11, None),
            ("a\nb", "root", 11, None),
        ] {
            let tenant = tenant_of(namespace, claim, ByteSize::at_least(mebibytes << 20).unwrap());
            assert_eq!(tenant.map(|tenant| tenant.is_urgent), expected, "{namespace}/{claim}");
        }
    }

    #[test]
    fn held_entries_never_hide_the_room_for_the_state_of_a_vm() {
        for (free, held, offered) in [(0, 500, 32), (0, 12, 12), (0, 0, 0), (100, 500, 100)] {
            let trash =
                Some(TrashTotals { bytes: held << 20, held_bytes: held << 20, ..TrashTotals::default() });
            let capacity = Capacity { trash, ..Capacity::allocated(1 << 30, free << 20) };
            assert_eq!(offered_bytes(capacity, false), offered << 20, "{free} free, {held} held");
            let firm =
                Capacity { trash: trash.map(|trash| TrashTotals { is_firm: true, ..trash }), ..capacity };
            assert_eq!(offered_bytes(firm, false), free << 20);
        }
    }
}
