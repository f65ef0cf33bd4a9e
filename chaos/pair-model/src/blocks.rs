//! A disk with a volatile cache. Each block holds the number of the write that it came from.

use crate::rng::Rng;

pub(crate) const BLOCKS: usize = 16;

/// More than a verification's first window.
pub(crate) const DISK_BYTES: u64 = 6 << 20;
/// The distance of two of the node's blocks.
pub(crate) const SPACING_BYTES: u64 = 320 << 10;
/// The disk's last block, which the node does not use.
pub(crate) const BAD_BLOCK_AT: u64 = DISK_BYTES - 4096;

/// One bit for each block.
pub(crate) type BlockSet = u16;

#[derive(Debug, Default)]
pub(crate) struct Blocks {
    pub(crate) has_cache: bool,
    /// The block at [`BAD_BLOCK_AT`] is silently damaged. No resynchronization copies it.
    pub(crate) has_bad_block: bool,
    /// What a read returns.
    pub(crate) visible: [u32; BLOCKS],
    pub(crate) durable: [u32; BLOCKS],
}

impl Blocks {
    pub(crate) fn write(&mut self, block: usize, number: u32) {
        self.visible[block] = number;
        if !self.has_cache {
            self.flush();
        }
    }

    /// Whole blocks. Each of the node's begins with its number.
    pub(crate) fn content(&self, offset: u64, bytes: usize) -> Vec<u8> {
        let mut content = vec![0; bytes];
        let written = (0..).map(|block| block * SPACING_BYTES).zip(self.visible);
        for (start, number) in written.chain([(BAD_BLOCK_AT, self.has_bad_block.into())]) {
            if (offset..offset + bytes as u64).contains(&start) {
                content[(start - offset) as usize..][..4].copy_from_slice(&number.to_le_bytes());
            }
        }
        content
    }

    pub(crate) fn flush(&mut self) {
        self.durable = self.visible;
    }

    /// Returns whether a write was lost.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng) -> bool {
        let before = self.visible;
        for (visible, durable) in self.visible.iter_mut().zip(self.durable) {
            if !rng.one_in(4) {
                *visible = durable;
            }
        }
        self.flush();
        self.visible != before
    }
}
