//! Writes by NVMe's ioctl, which bypasses the block layer's check for a read-only device.

use std::ffi::c_void;
use std::fs::File;
use std::io;

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};

const WRITE_ZEROES: u32 = 0x08;
const NAMESPACE: u32 = 1;
const BLOCK_BYTES: u32 = 4096;
const COMMAND_BLOCKS: u32 = 256;

/// Zeroes the first `mib` of a Linux server's volume. That takes space as any write does, and little time in emulation.
pub(crate) fn zero(device: &str, mib: u64) -> io::Result<()> {
    let device = File::options().read(true).write(true).open(device)?;
    let blocks = u32::try_from((mib << 20) / u64::from(BLOCK_BYTES)).map_err(io::Error::other)?;
    for first in (0..blocks).step_by(COMMAND_BLOCKS as usize) {
        let mut command = IoCommand([0; 18]);
        command.0[..2].copy_from_slice(&[WRITE_ZEROES, NAMESPACE]);
        command.0[10..13].copy_from_slice(&[first, 0, COMMAND_BLOCKS - 1]);
        #[expect(
            unsafe_code,
            reason = "ioctl(2); the command has the kernel's layout, and points to no data"
        )]
        let status = unsafe { ioctl(&device, &mut command) }?;
        if status != 0 {
            return Err(io::Error::other(format!("NVMe status {:#x}", status & 0x7ff)));
        }
    }
    Ok(())
}

/// `struct nvme_passthru_cmd` of linux/nvme_ioctl.h, on a little-endian machine: a command's 16 dwords, its timeout and its result.
#[repr(C, align(8))]
struct IoCommand([u32; 18]);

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
