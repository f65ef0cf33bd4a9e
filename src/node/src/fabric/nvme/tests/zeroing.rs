use super::*;

const MIB: u64 = 1 << 20;
/// What the kernel shows if the target announces no limit.
const UNLIMITED: u64 = 2_199_023_255_040;

#[tokio::test]
async fn a_device_is_affected_if_a_request_can_exceed_one_command() {
    let fixture = Fixture::new();
    let connected = fixture.fabric.connect(&connect()).await.unwrap();
    for (block_bytes, max_bytes, size_bytes, is_affected) in [
        (4096, UNLIMITED, 257 * MIB, true),
        (4096, UNLIMITED, 256 * MIB, false),
        (512, UNLIMITED, 33 * MIB, true),
        // A kernel with the fix, a target with a transfer limit, and a target without the command.
        (4096, 256 * MIB, 1024 * MIB, false),
        (4096, MIB, 1024 * MIB, false),
        (4096, 0, 1024 * MIB, false),
    ] {
        for (name, value) in [("logical_block_size", block_bytes), ("write_zeroes_max_bytes", max_bytes)] {
            fixture.machine.write(&format!("sys/block/nvme0n1/queue/{name}"), &format!("{value}\n"));
        }
        let found = fixture.fabric.zeroes_incompletely(&Device { size_bytes, ..connected.clone() });
        assert_eq!(found, is_affected, "{block_bytes} {max_bytes} {size_bytes}");
    }
}
