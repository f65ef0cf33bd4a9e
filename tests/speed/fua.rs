//! A durable write to an NVMe device in one command. With `O_DSYNC`, Linux sends a needless flush after it, which would halve
//! the rates that volumes are compared with.

use std::fs::File;

use anyhow::{Result, ensure};
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};

const SECTOR_BYTES: u64 = 512;
const WRITE: u8 = 1;
const FORCE_UNIT_ACCESS: u16 = 1 << 14;

/// `struct nvme_user_io` of linux/nvme_ioctl.h.
#[derive(Default)]
#[repr(C)]
struct Command {
    opcode: u8,
    flags: u8,
    control: u16,
    further_sectors: u16,
    reserved: u16,
    metadata: u64,
    address: u64,
    first_sector: u64,
    hints_and_tags: [u32; 3],
}

#[expect(unsafe_code, reason = "NVME_IOCTL_SUBMIT_IO reads a Command, and returns the NVMe status")]
unsafe impl Ioctl for Command {
    type Output = IoctlOutput;
    const IS_MUTATING: bool = false;

    fn opcode(&self) -> Opcode {
        opcode::write::<Self>(b'N', 0x42)
    }

    fn as_ptr(&mut self) -> *mut std::ffi::c_void {
        std::ptr::from_mut(self).cast()
    }

    unsafe fn output_from_ptr(
        status: IoctlOutput,
        _: *mut std::ffi::c_void,
    ) -> rustix::io::Result<IoctlOutput> {
        Ok(status)
    }
}

pub(crate) fn write(device: &File, data: &[u8], offset: u64) -> Result<()> {
    let command = Command {
        opcode: WRITE,
        control: FORCE_UNIT_ACCESS,
        further_sectors: (data.len() as u64 / SECTOR_BYTES - 1).try_into()?,
        address: data.as_ptr() as u64,
        first_sector: offset / SECTOR_BYTES,
        ..Command::default()
    };
    #[expect(unsafe_code, reason = "ioctl(2); the kernel only reads `data`, and is done when it returns")]
    let status = unsafe { ioctl(device, command) }?;
    ensure!(status == 0, "a write has failed with the NVMe status {status:#x}");
    Ok(())
}
