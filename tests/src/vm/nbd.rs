//! Makes a process in a guest the disk [`DEVICE`].

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::str::FromStr;
use std::thread;

use rustix::ioctl::{IntegerSetter, Opcode, ioctl, opcode};

pub const DEVICE: &str = "/dev/nbd0";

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
const OLD_STYLE_MAGIC: u64 = 0x0000_4202_8186_1253;
const EIO: u32 = 5;
const REPLY_MAGIC: u32 = 0x6744_6698;

/// A disk's volatile cache. FUA makes a single write durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cache {
    None,
    WithFua,
    WithoutFua,
}

impl Cache {
    pub const ALL: [Self; 3] = [Self::None, Self::WithFua, Self::WithoutFua];

    /// As `storage-server setup` mounts XFS on such a disk.
    pub fn xfs_options(self) -> &'static str {
        if self == Self::None { "defaults" } else { server_admin::XFS_OPTION_WITH_CACHE }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::None => "no-cache",
            Self::WithFua => "cache-with-fua",
            Self::WithoutFua => "cache",
        }
    }
}

impl FromStr for Cache {
    type Err = io::Error;

    fn from_str(name: &str) -> io::Result<Self> {
        let unknown = || io::Error::other(format!("{name} is not one of {:?}", Self::ALL.map(Self::name)));
        Self::ALL.into_iter().find(|cache| cache.name() == name).ok_or_else(unknown)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Read,
    Write { has_fua: bool },
    Flush,
}

#[derive(Debug)]
pub struct Request {
    pub command: Command,
    pub offset: u64,
    /// What is written, or the room for what is read.
    pub data: Vec<u8>,
    handle: [u8; 8],
}

impl Request {
    pub fn receive(socket: &mut impl Read) -> io::Result<Self> {
        let header: [u8; 28] = field(socket)?;
        // After the magic number.
        let header = &mut &header[4..];
        let (flags, command) = (u16::from_be_bytes(field(header)?), u16::from_be_bytes(field(header)?));
        let (handle, offset) = (field(header)?, u64::from_be_bytes(field(header)?));
        let mut data = vec![0; u32::from_be_bytes(field(header)?) as usize];
        let command = match command {
            READ => Command::Read,
            WRITE => {
                socket.read_exact(&mut data).map(|()| Command::Write { has_fua: flags & WITH_FUA != 0 })?
            }
            FLUSH => Command::Flush,
            other => return Err(io::Error::other(format!("unexpected command {other}"))),
        };
        Ok(Self { command, offset, data, handle })
    }

    /// The message that reports success.
    pub fn reply(&self) -> Vec<u8> {
        let data = if self.command == Command::Read { &self.data[..] } else { &[] };
        [&REPLY_MAGIC.to_be_bytes()[..], &[0; 4], &self.handle, data].concat()
    }

    /// The message that reports an I/O error.
    pub(super) fn failure(&self) -> Vec<u8> {
        [&REPLY_MAGIC.to_be_bytes()[..], &EIO.to_be_bytes(), &self.handle].concat()
    }
}

/// What a server with a volatile cache sends first, in the protocol's old style.
pub(super) fn greeting(size_bytes: u64) -> Vec<u8> {
    let flags = (HAS_FLAGS | SEND_FLUSH) as u32;
    [
        &b"NBDMAGIC"[..],
        &OLD_STYLE_MAGIC.to_be_bytes(),
        &size_bytes.to_be_bytes(),
        &flags.to_be_bytes(),
        &[0; 124],
    ]
    .concat()
}

fn field<const BYTES: usize>(source: &mut impl Read) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    source.read_exact(&mut bytes).map(|()| bytes)
}

fn set<const OPCODE: Opcode>(device: &File, value: usize) -> io::Result<()> {
    #[expect(unsafe_code, reason = "ioctl(2); those of NBD take an integer and touch none of our memory")]
    Ok(unsafe { ioctl(device, IntegerSetter::<OPCODE>::new_usize(value)) }?)
}

/// Returns the socket with the kernel's requests. The disk exists until this process ends.
pub fn connect(device: &str, size_bytes: u64, sector_bytes: usize, cache: Cache) -> io::Result<UnixStream> {
    let features = match cache {
        Cache::None => 0,
        Cache::WithoutFua => SEND_FLUSH,
        Cache::WithFua => SEND_FLUSH | SEND_FUA,
    };
    let device = File::options().read(true).write(true).open(device)?;
    let (socket, of_kernel) = UnixStream::pair()?;
    set::<SET_BLKSIZE>(&device, sector_bytes)?;
    set::<SET_SIZE_BLOCKS>(&device, size_bytes as usize / sector_bytes)?;
    set::<SET_FLAGS>(&device, HAS_FLAGS | features)?;
    set::<SET_SOCK>(&device, of_kernel.as_raw_fd() as usize)?;
    thread::spawn(move || eprintln!("the disk has stopped: {:?}", set::<DO_IT>(&device, 0)));
    Ok(socket)
}
