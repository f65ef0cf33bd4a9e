//! The default limit of volumes for a node: CSI 1.12, "NodeGetInfo", `max_volumes_per_node`.
//!
//! Each connected volume is an NVMe controller with one admin queue and several I/O queues. Each queue needs
//! kernel memory for its TCP socket and its commands in flight. That memory is never swapped, and a shortage
//! slows the I/O of all volumes. So the limit is the number of volumes whose queues fit into a share of the
//! node's memory. It assumes the default number of I/O queues, although the kernel makes fewer on a node with
//! few CPUs. If a StorageClass sets more queues, set `max_volumes`:
//!
//! `memory / MEMORY_PARTS / ((io_queues + 1) * QUEUE_BYTES)`, but at least [`LEAST_VOLUMES`] and at most
//! [`MOST_VOLUMES`].
//!
//! | Memory | I/O queues a volume | Limit |
//! |---|---|---|
//! | 16 GiB | 8 | 113 |
//! | 64 GiB and more | 8 | 256 |

/// The queues may use one part in this many of the node's memory.
const MEMORY_PARTS: u64 = 16;
/// Memory for one queue, in bytes: 128 commands with their headers and scatter lists (about 150 KiB), and the
/// socket's buffers under ordinary load.
const QUEUE_BYTES: u64 = 1 << 20;
const LEAST_VOLUMES: u64 = 8;
/// Independent of memory: after a restart of the appliance, the node has to reconnect each of its volumes.
const MOST_VOLUMES: u64 = 256;
const ADMIN_QUEUES: u64 = 1;

pub(crate) fn volume_limit(memory_bytes: u64, io_queues: u32) -> u32 {
    let volume_bytes = (u64::from(io_queues) + ADMIN_QUEUES) * QUEUE_BYTES;
    let fit = memory_bytes / MEMORY_PARTS / volume_bytes;
    u32::try_from(fit.clamp(LEAST_VOLUMES, MOST_VOLUMES)).unwrap_or(u32::MAX)
}

/// The machine's memory in bytes, from the text of `/proc/meminfo`.
pub(crate) fn memory_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_from_memory_and_queues() {
        let rows = [
            (1 << 29, 1, 16),
            (1 << 28, 8, 8),
            (2 << 30, 2, 42),
            (16 << 30, 8, 113),
            (64 << 30, 8, 256),
            (u64::MAX, 1, 256),
            (0, u32::MAX, 8),
        ];
        for (memory, queues, limit) in rows {
            assert_eq!(volume_limit(memory, queues), limit, "{memory} bytes, {queues} queues");
        }
    }

    #[test]
    fn memory_is_parsed_or_unknown() {
        let text = "MemTotal:       24684456 kB\nMemFree:        23951260 kB\n";
        assert_eq!(memory_bytes(text), Some(24_684_456 * 1024));
        for text in ["", "MemFree: 1 kB\n", "MemTotal: many kB\n", "MemTotal: 18446744073709551615 kB\n"] {
            assert_eq!(memory_bytes(text), None, "{text:?}");
        }
    }
}
