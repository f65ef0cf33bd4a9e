//! Detects devices on which a large request to write zeros succeeds, but leaves old data.
//!
//! The command Write Zeroes counts blocks in 16 bits. If the target announces no transfer limit, as Linux's does by default, the
//! kernel does not split a larger request and cuts off the upper bits of its count. A node cannot prevent that: the queue's limit
//! for zeroing is read-only, and `max_sectors_kb` does not apply.

use std::sync::atomic::Ordering;

use super::NvmeFabric;
use crate::fabric::sysfs::read_if_there;
use crate::fabric::{Device, DeviceId};

/// The most that one command can zero.
const MAX_ZEROED_BLOCKS: u64 = 1 << 16;

impl NvmeFabric {
    /// Whether the device has the fault. Logs the first one that has it.
    pub(super) fn check_zeroing(&self, device: &Device) -> bool {
        let Some(safe_bytes) = self.safe_zeroing_bytes(device) else { return false };
        if !self.has_logged_zeroing.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                volume = %device.volume, safe_bytes,
                "zeroing more than safe_bytes in one request succeeds but leaves old data, on this volume and others; \
                 this is a fault of the kernel, see docs/limits.md"
            );
        }
        true
    }

    /// The largest request that works, if the kernel would send a larger one. `None` also if the device is gone.
    fn safe_zeroing_bytes(&self, device: &Device) -> Option<u64> {
        let DeviceId::Number { major, minor } = device.id else { return None };
        let queue = self.machine.tree.sysfs.join(format!("dev/block/{major}:{minor}/queue"));
        let number = |name: &str| read_if_there(&queue.join(name)).ok()??.parse::<u64>().ok();
        let safe_bytes = number("logical_block_size")?.saturating_mul(MAX_ZEROED_BLOCKS);
        (number("write_zeroes_max_bytes")?.min(device.size_bytes) > safe_bytes).then_some(safe_bytes)
    }
}
