//! A simulated disk with a volatile cache, as `/dev/nbd0`. Its image file has only what a power cut would leave: the cache is in
//! this process, and writes nothing back unless it is told to.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::thread;

use rustix::ioctl::{IntegerSetter, Opcode, ioctl, opcode};

const DEVICE: &str = "/dev/nbd0";
const BLOCK_BYTES: usize = 4096;

// From linux/nbd.h.
const SET_SOCK: Opcode = opcode::none(0xab, 0);
const SET_BLKSIZE: Opcode = opcode::none(0xab, 1);
const DO_IT: Opcode = opcode::none(0xab, 3);
const SET_SIZE_BLOCKS: Opcode = opcode::none(0xab, 7);
const SET_FLAGS: Opcode = opcode::none(0xab, 10);
const HAS_FLAGS: usize = 1;
const SEND_FLUSH: usize = 1 << 2;
const SEND_FUA: usize = 1 << 3;
const READ: u16 = 0;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;
const WITH_FUA: u16 = 1;
const REPLY_MAGIC: u32 = 0x6744_6698;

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
        let _magic: [u8; 4] = field(socket)?;
        let (flags, command) = (u16::from_be_bytes(field(socket)?), u16::from_be_bytes(field(socket)?));
        let handle: [u8; 8] = field(socket)?;
        let offset = u64::from_be_bytes(field(socket)?);
        let mut data = vec![0; u32::from_be_bytes(field(socket)?) as usize];
        match command {
            READ => self.read(offset, &mut data)?,
            WRITE => {
                socket.read_exact(&mut data)?;
                self.write(offset, &data, flags & WITH_FUA != 0)?;
                data.clear();
            }
            FLUSH => self.flush()?,
            other => return Err(io::Error::other(format!("unexpected command {other}"))),
        }
        socket.write_all(&[&REPLY_MAGIC.to_be_bytes()[..], &[0; 4], &handle, &data].concat())
    }
}

fn field<const BYTES: usize>(socket: &mut UnixStream) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    socket.read_exact(&mut bytes).map(|()| bytes)
}

fn set<const OPCODE: Opcode>(device: &File, value: usize) -> io::Result<()> {
    #[expect(unsafe_code, reason = "ioctl(2); those of NBD take an integer and touch none of our memory")]
    Ok(unsafe { ioctl(device, IntegerSetter::<OPCODE>::new_usize(value)) }?)
}

/// Serves the disk until this process is killed.
pub(crate) fn serve(image: &str, kind: &str) -> io::Result<()> {
    let features = match kind {
        "no-cache" => 0,
        "cache" => SEND_FLUSH,
        "cache-with-fua" => SEND_FLUSH | SEND_FUA,
        other => return Err(io::Error::other(format!("{other} is not no-cache, cache or cache-with-fua"))),
    };
    let open = |path| OpenOptions::new().read(true).write(true).open(path);
    let (image, device) = (open(image)?, open(DEVICE)?);
    let (mut socket, of_kernel) = UnixStream::pair()?;
    set::<SET_BLKSIZE>(&device, BLOCK_BYTES)?;
    set::<SET_SIZE_BLOCKS>(&device, image.metadata()?.len() as usize / BLOCK_BYTES)?;
    set::<SET_FLAGS>(&device, HAS_FLAGS | features)?;
    set::<SET_SOCK>(&device, of_kernel.as_raw_fd() as usize)?;
    thread::spawn(move || eprintln!("the disk has stopped: {:?}", set::<DO_IT>(&device, 0)));
    let mut disk = Disk { image, cache: (features != 0).then(BTreeMap::new) };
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
