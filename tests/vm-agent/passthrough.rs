//! Writes by NVMe's ioctl, which bypasses the block layer's check for a read-only device.

use std::ffi::c_void;
use std::fs::File;
use std::io;

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};

const WRITE: u32 = 0x01;
const NAMESPACE: u32 = 1;
const BLOCK_BYTES: u32 = 4096;
const COMMAND_BLOCKS: u32 = 32;

/// Overwrites the first `mib` of a Linux server's volume.
pub(crate) fn write(device: &str, mib: u64) -> io::Result<()> {
    let device = File::options().read(true).write(true).open(device)?;
    let data = vec![b'!'; (COMMAND_BLOCKS * BLOCK_BYTES) as usize];
    let blocks = u32::try_from((mib << 20) / u64::from(BLOCK_BYTES)).map_err(io::Error::other)?;
    for first in (0..blocks).step_by(COMMAND_BLOCKS as usize) {
        let mut command = IoCommand {
            head: [WRITE, NAMESPACE, 0, 0, 0, 0],
            data: data.as_ptr().expose_provenance() as u64,
            tail: [0, COMMAND_BLOCKS * BLOCK_BYTES, first, 0, COMMAND_BLOCKS - 1, 0, 0, 0, 0, 0],
        };
        #[expect(unsafe_code, reason = "ioctl(2); the kernel only reads the data, which outlives the call")]
        let status = unsafe { ioctl(&device, &mut command) }?;
        if status != 0 {
            return Err(io::Error::other(format!("NVMe status {:#x}", status & 0x7ff)));
        }
    }
    Ok(())
}

/// `struct nvme_passthru_cmd` of linux/nvme_ioctl.h, on a little-endian machine.
#[repr(C)]
struct IoCommand {
    /// The opcode, the namespace, and what is not used.
    head: [u32; 6],
    data: u64,
    /// The lengths of metadata and data, command dwords 10 to 15, the timeout and the result.
    tail: [u32; 10],
}

#[expect(
    unsafe_code,
    reason = "rustix's ready-made patterns drop the return value, which is the NVMe status"
)]
unsafe impl Ioctl for &mut IoCommand {
    type Output = IoctlOutput;
    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        opcode::read_write::<IoCommand>(b'N', 0x43)
    }

    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::from_mut::<IoCommand>(self).cast()
    }

    unsafe fn output_from_ptr(status: IoctlOutput, _: *mut c_void) -> rustix::io::Result<IoctlOutput> {
        Ok(status)
    }
}
