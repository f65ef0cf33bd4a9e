//! Clients of storage appliances: [`RouterOs`] is a MikroTik ROSE Data Server over SSH, [`LinuxServer`] a Linux machine,
//! `Memory` an in-memory appliance for tests. Each converts into a [`Backend`], the value that has its abilities. All pass
//! the suite in `tests/conformance`.
//!
//! Every backend keeps three rules (`docs/design.md`, Fencing):
//!
//! - **Changes are fenced.** When a leader begins its term, the appliance starts to reject changes of lower
//!   terms and late duplicates of any change (see [`FenceNumber`]).
//! - **A lost response is resolved by reading the appliance's state**, never by guessing.
//! - **Unknown is never absent.** [`Presence::Absent`] needs a positive, well-formed response; everything
//!   else that cannot be parsed is an error.
//!
//! A backend opens connections on demand, reconnects after a failure and closes them when it is dropped.

mod abilities;
mod acting;
mod backend;
mod config;
mod linux;
mod memory;
mod routeros;
mod ssh;

use std::time::Duration;

pub use abilities::{
    AttachmentExports, BlockLists, Copies, Fencing, HostKeys, HostLists, Inspection, IsUnneeded,
    LedgerBackups, Ownership, PairServer, Succession, Trash, Volumes,
};
// The terms of the abilities, so that their callers need only this package.
pub use appliance::*;
pub use config::{ApplianceConfig, ApplianceKind, ConfigErrors, PairConfig};
pub use linux::LinuxServer;
pub use memory::{Memory, MemoryAppliance};
pub use routeros::RouterOs;
#[doc(hidden)]
pub use routeros::fuzzing;

pub use self::backend::{Backend, Exports};

/// The backend for these settings. It connects on demand, and tells `on_connect` whether each attempt succeeded and how long
/// it took.
pub fn open(
    config: ApplianceConfig,
    on_connect: impl Fn(bool, Duration) + Send + Sync + 'static,
) -> Result<Backend, ConfigErrors> {
    Ok(match config.kind {
        ApplianceKind::RouterOs => RouterOs::with_connect_observer(config, on_connect)?.into(),
        ApplianceKind::Linux => {
            let pair = linux::PairLogin::open_all(&config)?;
            Backend { pair, ..LinuxServer::with_connect_observer(config, on_connect)?.into() }
        }
    })
}
