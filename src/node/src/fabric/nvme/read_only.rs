//! Read-only devices.
//!
//! The node's kernel refuses ordinary writes to such a device. From Linux 6.2 on it still passes a Write command by ioctl, from
//! any process that may open the device. So an attachment's own export is also write-protected in the target, which only root on
//! the node can undo. The target forgets that when the server restarts; the server bounds what is written then.

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};
use state_machine::Nqn;

use super::NvmeFabric;
use crate::fabric::{Connect, Device, FabricError};
use crate::{own_thread, tool};

const LIMIT: Duration = Duration::from_secs(10);

/// From the NVMe base specification.
const SET_FEATURES: u8 = 0x09;
const NAMESPACE_WRITE_PROTECTION: u32 = 0x84;
const WRITE_PROTECT: u32 = 1;
/// The only one of a Linux server's export.
const NAMESPACE: u32 = 1;

impl NvmeFabric {
    /// The node's part lasts as long as the device: through reconnects and rescans, and not into the next connection.
    pub(super) async fn make_read_only(&self, connect: &Connect, device: &Device) -> Result<(), FabricError> {
        tool::succeed("blockdev", &["--setro".as_ref(), device.path.as_os_str()], LIMIT).await?;
        // A shared export would stay protected for the next attachment, which may be a writer's.
        if Nqn::attachment_of(connect.nqn.as_str()).is_none() {
            return Ok(());
        }
        let path = device.path.clone();
        let protect = async {
            own_thread::wait(own_thread::start("nvme-protect", move || write_protect(&path), drop)?, LIMIT)
                .await
        };
        protect.await.map_err(io::Error::other).flatten().map_err(|error| FabricError::Unreachable {
            volume: device.volume.clone(),
            reason: format!("cannot write-protect its export: {error}; check that the server is reachable"),
        })
    }
}

fn write_protect(device: &Path) -> io::Result<()> {
    let mut command = AdminCommand {
        opcode: SET_FEATURES,
        namespace: NAMESPACE,
        words: [NAMESPACE_WRITE_PROTECTION, WRITE_PROTECT, 0, 0, 0, 0],
        ..AdminCommand::default()
    };
    let device = File::open(device)?;
    #[expect(unsafe_code, reason = "ioctl(2); the command has the kernel's layout, and points to no data")]
    let status = unsafe { ioctl(&device, &mut command) }?;
    if status != 0 {
        return Err(io::Error::other(format!("the target answered with the NVMe status {status:#x}")));
    }
    Ok(())
}

/// `struct nvme_passthru_cmd` of linux/nvme_ioctl.h.
#[derive(Default)]
#[repr(C)]
struct AdminCommand {
    opcode: u8,
    flags_and_reserved: [u8; 3],
    namespace: u32,
    unused_words_and_buffers: [u64; 4],
    /// Command dwords 10 to 15.
    words: [u32; 6],
    timeout_ms: u32,
    result: u32,
}

#[expect(
    unsafe_code,
    reason = "rustix's ready-made patterns drop the return value, which is the NVMe status"
)]
unsafe impl Ioctl for &mut AdminCommand {
    type Output = IoctlOutput;
    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        opcode::read_write::<AdminCommand>(b'N', 0x41)
    }

    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::from_mut::<AdminCommand>(self).cast()
    }

    unsafe fn output_from_ptr(status: IoctlOutput, _: *mut c_void) -> rustix::io::Result<IoctlOutput> {
        Ok(status)
    }
}
