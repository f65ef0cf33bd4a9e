//! Virtual machines with Debian's kernels that run the driver, for the test in `tests/vm`.
//!
//! `tests/vm/prepare` downloads and builds the required files ([`Artifacts`]). [`VmLab::start`] creates an
//! initial RAM disk for each kernel, boots three machines in QEMU (software emulation, without root), and
//! starts three controllers on the host, the appliance in the target machine, and node plugins in
//! the other two. Tests control a machine through its agent ([`Guest`]). Dropping the lab kills everything.
//! Its files stay in `target/vm/lab-*` until the next lab starts.
//!
//! - `artifacts`: the prepared files
//! - `cpio`, `modules`, `initrd`: the initial RAM disks
//! - `extras`: a disk with programs for single cases
//! - [`firmware`]: the guest that migrates, and its QEMU
//! - `directory`: the lab's directory, used by one lab at a time
//! - `machine`, `clock`: QEMU
//! - `user_mode`: User-Mode Linux in place of QEMU
//! - `machines`: creates the machines of a lab
//! - `target`: the two kinds of appliance
//! - `second_server`, `pair`: more Linux servers, for single cases
//! - `protocol`, `guest`: communication with the agent
//! - `alarms`: signs of failures in the logs
//! - `lab`: the complete lab
//! - `debian`: a single machine with a whole Debian system, outside any lab
//! - `isolated`: a single machine with a clock of its own, for benchmarks
//! - [`volatile_disk`], [`nbd`]: a simulated disk, and its protocol

mod alarms;
mod artifacts;
pub mod cipher;
mod clock;
mod cpio;
mod debian;
mod directory;
mod extras;
pub mod firmware;
mod guest;
mod initrd;
mod isolated;
mod lab;
mod machine;
mod machines;
mod modules;
pub mod nbd;
mod pair;
pub mod protocol;
mod second_server;
mod target;
mod user_mode;
pub mod volatile_disk;

pub use artifacts::{Artifacts, Kernel};
pub use debian::{DebianMachine, Port, Role};
pub use extras::{EXTRAS, copy_qemu_with};
pub use guest::{Guest, Output, Relay};
pub use initrd::Contents;
pub use isolated::run_isolated;
pub use lab::{NODES, NodeOptions, VmLab};
pub use machines::free_port;
pub use pair::{FLOATING_ADDRESS, MEMBER, Origin, PAIR, ServerPair};
pub use second_server::{SECOND_POOLS, SecondServer};
pub use target::{POOL, SERVER_SETTINGS};
