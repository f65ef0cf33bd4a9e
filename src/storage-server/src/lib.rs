//! A Linux machine as the storage appliance: each volume is a sparse file, exported through the kernel's NVMe/TCP target.
//!
//! Controllers start this program through SSH, and send it requests over its standard streams ([`serve`]). So there may be several
//! processes at once, also of deposed leaders. Each change compares its fence number, stores it and is made under one lock: a
//! deposed leader's change is refused, whenever it arrives.
//!
//! - `pool`: the lock and the fence; volumes, copies, exports and keys
//! - `store`, `reflink`, `extents`, `differences`: what holds the data of volumes and snapshots
//! - `records`, `durable`: the pool's other files, which a power cut leaves whole
//! - `witness`: what the machine remembers outside the pool, to notice an older copy
//! - `nvmet`, `firewall`: the kernel's target, and its port while exports are restored or a group is copied
//! - `file_system`, `settings`: what the pool is on; the settings file, which may change at any time
//! - `peers`: who is connected to the target
//! - `pair`: this machine as one of two that mirror the pool
//! - `login`: the SSH keys of the controllers
//! - `check`: what the machine lacks
//! - `service`: the protocol

mod check;
mod config;
mod differences;
mod durable;
mod extents;
mod failing_device;
mod file_system;
mod firewall;
mod login;
mod nvmet;
pub mod pair;
mod peers;
mod pool;
mod records;
mod reflink;
mod service;
mod settings;
mod store;
mod witness;

pub use check::{Finding, Verdict, check, standing_findings};
pub use config::ServerConfig;
pub use file_system::{XFS_OPTION_WITH_CACHE, has_volatile_cache};
pub use login::{PublicKey, authorized_keys};
pub use pool::{Change, Changed, Pool, PreparedCopy, Purpose, Restored};
pub use service::serve;
