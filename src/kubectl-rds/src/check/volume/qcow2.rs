//! The smallest image whose import needs a conversion, as a cloud image does. The format is that of QEMU's `docs/interop/qcow2`.

const CLUSTER_BITS: u32 = 9;
const CLUSTER: usize = 1 << CLUSTER_BITS;
const DISK_BYTES: u64 = 1 << 20;
/// The clusters after the header.
const REFCOUNT_TABLE: usize = CLUSTER;
const REFCOUNTS: usize = 2 * CLUSTER;
const L1_TABLE: usize = 3 * CLUSTER;
const L2_TABLE: usize = 4 * CLUSTER;
const DATA: usize = 5 * CLUSTER;
/// In an entry of a table: the cluster has one reference.
const NOT_SHARED: u64 = 1 << 63;

/// A disk that begins with `text`, which has to fit into a sector. The rest is zeros.
pub(super) fn image(text: &str) -> Vec<u8> {
    let mut image = vec![0; DATA + CLUSTER];
    let mut put = |at: usize, bytes: &[u8]| image[at..at + bytes.len()].copy_from_slice(bytes);
    let l1_entries = (DISK_BYTES / (CLUSTER * CLUSTER / 8) as u64) as u32;
    put(0, b"QFI\xfb\0\0\0\x02");
    put(20, &CLUSTER_BITS.to_be_bytes());
    put(24, &DISK_BYTES.to_be_bytes());
    put(36, &l1_entries.to_be_bytes());
    put(40, &(L1_TABLE as u64).to_be_bytes());
    put(48, &(REFCOUNT_TABLE as u64).to_be_bytes());
    put(56, &1_u32.to_be_bytes());
    put(REFCOUNT_TABLE, &(REFCOUNTS as u64).to_be_bytes());
    put(REFCOUNTS, &[0, 1].repeat(DATA / CLUSTER + 1));
    put(L1_TABLE, &(L2_TABLE as u64 | NOT_SHARED).to_be_bytes());
    put(L2_TABLE, &(DATA as u64 | NOT_SHARED).to_be_bytes());
    put(DATA, text.as_bytes());
    image
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    #[test]
    #[ignore = "needs qemu-img: tests/all runs it"]
    fn qemu_finds_no_fault_and_converts_it() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("disk"), super::image("marker")).unwrap();
        for line in ["check -f qcow2 disk", "convert -f qcow2 -O raw disk raw"] {
            let output =
                Command::new("qemu-img").args(line.split(' ')).current_dir(&directory).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let raw = std::fs::read(directory.path().join("raw")).unwrap();
        assert!(raw.len() == 1 << 20 && raw.starts_with(b"marker\0"));
    }
}
