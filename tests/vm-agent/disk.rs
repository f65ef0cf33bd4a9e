//! A simulated disk with a volatile cache, as `/dev/nbd0`. Its image file has only what a power cut would leave: the cache is in
//! this process, and writes nothing back unless it is told to.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use ::tests::vm::nbd::{self, Cache, Command, Request};

const BLOCK_BYTES: usize = 4096;

struct Disk {
    image: File,
    /// Blocks by their offset. `None` if the disk has no cache.
    cache: Option<BTreeMap<u64, Vec<u8>>>,
}

impl Disk {
    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        self.image.read_exact_at(data, offset)?;
        for (at, block) in (offset..).step_by(BLOCK_BYTES).zip(data.chunks_mut(BLOCK_BYTES)) {
            if let Some(cached) = self.cache.as_ref().and_then(|cache| cache.get(&at)) {
                block.copy_from_slice(cached);
            }
        }
        Ok(())
    }

    /// FUA makes only this write durable.
    fn write(&mut self, offset: u64, data: &[u8], has_fua: bool) -> io::Result<()> {
        let Some(cache) = &mut self.cache else { return self.image.write_all_at(data, offset) };
        let blocks = (offset..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES));
        if has_fua {
            blocks.for_each(|(at, _)| drop(cache.remove(&at)));
            return self.image.write_all_at(data, offset);
        }
        cache.extend(blocks.map(|(at, block)| (at, block.to_vec())));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut blocks = self.cache.iter_mut().flat_map(std::mem::take);
        blocks.try_for_each(|(at, block)| self.image.write_all_at(&block, at))
    }

    /// Answers one request of the kernel.
    fn answer(&mut self, socket: &mut UnixStream) -> io::Result<()> {
        let mut request = Request::receive(socket)?;
        match request.command {
            Command::Read => self.read(request.offset, &mut request.data)?,
            Command::Write { has_fua } => self.write(request.offset, &request.data, has_fua)?,
            Command::Flush => self.flush()?,
        }
        socket.write_all(&request.reply())
    }
}

/// Serves the disk until this process is killed.
pub(crate) fn serve(image: &str, kind: &str) -> io::Result<()> {
    let (image, cache) = (OpenOptions::new().read(true).write(true).open(image)?, kind.parse()?);
    let mut socket = nbd::connect(image.metadata()?.len(), BLOCK_BYTES, cache)?;
    let mut disk = Disk { image, cache: (cache != Cache::None).then(BTreeMap::new) };
    loop {
        disk.answer(&mut socket)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first byte of each of the two blocks, as it is read now and after a power cut.
    fn contents(disk: &Disk) -> [[u8; 2]; 2] {
        let after_cut = Disk { image: disk.image.try_clone().unwrap(), cache: None };
        [disk, &after_cut].map(|disk| {
            let mut data = [0; 2 * BLOCK_BYTES];
            disk.read(0, &mut data).unwrap();
            [data[0], data[BLOCK_BYTES]]
        })
    }

    #[test]
    fn a_cached_write_is_durable_only_with_fua_or_after_a_flush() {
        let mut disk = Disk { image: tempfile::tempfile().unwrap(), cache: Some(BTreeMap::new()) };
        disk.image.set_len(2 * BLOCK_BYTES as u64).unwrap();
        disk.write(0, &[1; 2 * BLOCK_BYTES], false).unwrap();
        assert_eq!(contents(&disk), [[1, 1], [0, 0]]);
        disk.write(0, &[2; BLOCK_BYTES], true).unwrap();
        assert_eq!(contents(&disk), [[2, 1], [2, 0]]);
        disk.flush().unwrap();
        assert_eq!(contents(&disk), [[2, 1], [2, 1]]);
    }
}
