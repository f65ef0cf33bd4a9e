//! Read-only devices.
//!
//! The node's kernel refuses ordinary writes to such a device. From Linux 6.2 on it still passes a write by ioctl, from
//! any process that may open the device. So an attachment's own export is also write-protected in the target, which only root on
//! the node can undo. The target forgets that when the server restarts, so it is renewed with the queues' settings.

use std::collections::BTreeMap;
use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::time::Duration;

use linux::{own_thread, tool};
use parking_lot::{Mutex, MutexGuard};
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};

use super::tree::{NvmeController, Tree};
use super::{Machine, NvmeFabric};
use crate::fabric::sysfs::read_if_there;
use crate::fabric::{Connect, Device, FabricError};

const LIMIT: Duration = Duration::from_secs(10);

/// From the NVMe base specification.
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const NAMESPACE_WRITE_PROTECTION: u32 = 0x84;
const WRITE_PROTECT: u32 = 1;
/// The only one of a Linux server's export.
const NAMESPACE: u32 = 1;

/// Whether a connection is read-only, by its NQN. One that an earlier process has made is so if its device is when it is first seen.
///
/// A device that someone makes read-only later is left alone: they could not undo the protection.
#[derive(Debug, Default)]
pub(super) struct ReadOnlyConnections(Mutex<BTreeMap<Option<String>, bool>>);

impl ReadOnlyConnections {
    fn all(&self) -> MutexGuard<'_, BTreeMap<Option<String>, bool>> {
        self.0.lock()
    }

    pub(super) fn forget_all_but(&self, controllers: &[NvmeController]) {
        self.all().retain(|nqn, _| controllers.iter().any(|controller| controller.nqn == *nqn));
    }
}

impl NvmeFabric {
    /// The node's part lasts as long as the device: through reconnects and rescans, and not into the next connection.
    pub(super) async fn make_read_only(&self, connect: &Connect, device: &Device) -> Result<(), FabricError> {
        tool::succeed("blockdev", &["--setro".as_ref(), device.path.as_os_str()], LIMIT).await?;
        self.machine.read_only.all().insert(Some(connect.nqn.to_string()), true);
        let (machine, volume) = (self.machine.clone(), device.volume.clone());
        let work = move || machine.protect_exports(&machine.controllers_of(&volume)?);
        let protect = async { own_thread::wait(own_thread::start("nvme-protect", work, drop)?, LIMIT).await };
        protect.await.map_err(io::Error::other).flatten().map_err(|error| FabricError::Unreachable {
            volume: device.volume.clone(),
            reason: format!("cannot write-protect its export: {error}; check that the server is reachable"),
        })
    }
}

impl Machine {
    /// Write-protects the exports of the read-only ones among these NVMe controllers.
    pub(super) fn protect_exports(&self, controllers: &[NvmeController]) -> io::Result<()> {
        // A shared export would stay protected for the next attachment, which may be a writer's.
        for controller in controllers.iter().filter(|found| found.attachment().is_some()) {
            if self.is_read_only(controller)? {
                let file = File::open(self.tree.dev.join(&controller.name))?;
                // While the file is open, no other NVMe controller can get this name.
                Tree::open_controller(&self.tree.directory_of(controller), controller)?;
                // Each change makes the node scan the namespace again.
                if send(&file, GET_FEATURES, 0)? != WRITE_PROTECT {
                    send(&file, SET_FEATURES, WRITE_PROTECT)?;
                }
            }
        }
        Ok(())
    }

    fn is_read_only(&self, controller: &NvmeController) -> io::Result<bool> {
        if let Some(known) = self.read_only.all().get(&controller.nqn) {
            return Ok(*known);
        }
        let Some(device) = self.tree.devices(std::slice::from_ref(controller))?.pop() else {
            return Ok(false);
        };
        let (major, minor) = device.number;
        let flag = read_if_there(&self.tree.sysfs.join(format!("dev/block/{major}:{minor}/ro")))?;
        Ok(*self
            .read_only
            .all()
            .entry(controller.nqn.clone())
            .or_insert(flag.is_some_and(|flag| flag == "1")))
    }
}

/// Gets or sets the namespace's write protection, and returns the command's result.
fn send(controller: &File, opcode: u8, state: u32) -> io::Result<u32> {
    let words = [NAMESPACE_WRITE_PROTECTION, state, 0, 0, 0, 0];
    let mut command = AdminCommand { opcode, namespace: NAMESPACE, words, ..AdminCommand::default() };
    #[expect(unsafe_code, reason = "ioctl(2); the command has the kernel's layout, and points to no data")]
    let status = unsafe { ioctl(controller, &mut command) }?;
    if status != 0 {
        return Err(io::Error::other(format!("the target answered with the NVMe status {status:#x}")));
    }
    Ok(command.result)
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
