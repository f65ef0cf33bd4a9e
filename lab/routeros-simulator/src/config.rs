//! The simulator's settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use crate::exporter::NvmetTarget;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pool {
    /// For example `storage-pool`.
    pub slot: String,
    /// Without a leading `/`, for example `storage-pool`.
    pub mount_point: String,
    pub size_bytes: u64,
    /// Free space in bytes while there are no volumes.
    pub free_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latencies {
    pub print: Duration,
    pub add: Duration,
    pub remove: Duration,
    /// All other changes.
    pub set: Duration,
}

impl Latencies {
    /// No latency, for tests.
    pub const NONE: Self =
        Self { print: Duration::ZERO, add: Duration::ZERO, remove: Duration::ZERO, set: Duration::ZERO };

    /// Measured on hardware: print 50 to 100 ms, create 428 ms, delete 560 ms.
    pub const AS_MEASURED: Self = Self {
        print: Duration::from_millis(75),
        add: Duration::from_millis(430),
        remove: Duration::from_millis(560),
        set: Duration::from_millis(100),
    };
}

/// The stream for error messages. It is not proven which one hardware uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorStream {
    Stdout,
    Stderr,
}

#[derive(Debug, Clone)]
pub struct SimulatorConfig {
    /// Port 0 picks a free one.
    pub listen: SocketAddr,
    /// Authorized public keys as OpenSSH lines. If empty, every login fails.
    pub authorized_keys: Vec<String>,
    /// Keeps the host key across restarts; created if missing. `None`: a new key for each start.
    pub host_key_file: Option<PathBuf>,
    /// The directory for sparse files that back the disks. `None`: only sizes are stored.
    pub backing_directory: Option<PathBuf>,
    /// Exports the disks over real NVMe/TCP; needs a backing directory. `None`: exports are only simulated.
    pub exporter: Option<NvmetTarget>,
    /// Keeps disks, files and scripts across restarts of the process.
    pub state_file: Option<PathBuf>,
    pub pools: Vec<Pool>,
    pub latencies: Latencies,
    /// The longest slot name that `/disk add` accepts, in bytes; `None`: no limit. RouterOS releases differ.
    pub longest_slot: Option<usize>,
    /// Print JSON numbers as `443.000000`.
    pub fractional_json_numbers: bool,
    pub error_stream: ErrorStream,
    /// The exit status of a failed command.
    pub error_exit_status: u32,
}

impl Default for SimulatorConfig {
    fn default() -> Self {
        const TIB: u64 = 1 << 40;
        Self {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            authorized_keys: Vec::new(),
            host_key_file: None,
            backing_directory: None,
            exporter: None,
            state_file: None,
            pools: vec![Pool {
                slot: "storage-pool".to_owned(),
                mount_point: "storage-pool".to_owned(),
                size_bytes: 8 * TIB,
                free_bytes: 7 * TIB,
            }],
            latencies: Latencies::NONE,
            longest_slot: None,
            fractional_json_numbers: false,
            error_stream: ErrorStream::Stdout,
            error_exit_status: 1,
        }
    }
}
