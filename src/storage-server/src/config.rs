//! The storage server's settings: one TOML file.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use appliance::{DEFAULT_TRASH_SECONDS, Remedy, Site};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::pair::PairConfig;

const DEFAULT_STATE_DIRECTORY: &str = "/var/lib/rds-csi-server";
const MAX_OVERCOMMIT_PERCENT: u32 = 10_000;
/// A smaller `capacity_bytes` was meant in another unit.
const MIN_CAPACITY_BYTES: u64 = 1 << 20;

/// Nodes with a plugin before 0.4.0 give up on a command after 30 s, and TCP may double a pause.
const MAX_PAUSE_MS: u64 = 12_000;

/// Settings of a Linux server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ServerConfig {
    /// The pool: a directory on XFS with reflink. A StorageClass's `volumePath` is a path inside it. A change needs
    /// `end-logins`.
    pub directory: PathBuf,
    /// Address and port for NVMe/TCP. The port is the `nvmePort` of all StorageClasses. A change needs `end-logins`.
    pub listen: SocketAddr,
    /// Admit only the cluster's nodes to the port, while the controllers can tell their addresses. `setup` sets it for a new pool.
    pub only_nodes: bool,
    /// Export volumes only with DH-HMAC-CHAP. Otherwise it is used where the kernels of server and node have it.
    pub require_authentication: bool,
    /// Age at which a node's key is renewed, in seconds.
    pub key_lifetime_seconds: u64,
    /// By how much the volumes' sizes and the blocks of snapshots and trash may exceed the pool's space, in percent. Above 0, writes fail if the file
    /// system fills up.
    pub overcommit_percent: u32,
    /// The pool's space, in bytes or with a unit, as in `"2TiB"` or `"3.84TB"`. Without it: the size of the file system, less other files and a reserve of 2 %.
    pub capacity_bytes: Option<u64>,
    /// For this long, an entry of the trash holds its room: a claim or snapshot that needs the room is refused. Afterwards, and
    /// with 0 at once, the entry is removed for it. In seconds.
    pub trash_hold_seconds: u32,
    /// How long a group snapshot may pause the I/O of all volumes, in ms; it fails if it needs longer. Above a quarter of
    /// `keepAliveTmo`, a pause can make nodes reconnect.
    pub max_group_pause_ms: u64,
    /// Defragment volumes while they are in use. Without it, a volume that is written under snapshots can come to be refused
    /// further ones.
    pub defragment: bool,
    /// A volume is defragmented once it has more extents than this. A snapshot holds back its writes for up to 4 µs for each.
    /// With a lower number, the server rewrites more.
    pub defragment_above_extents: u64,
    /// Write all blocks of a preallocated volume before its claim is bound or expanded. Otherwise it can be used at once, and is
    /// written in the background.
    pub preallocate_first: bool,
    /// Let a node reconnect only when all writes of its last connection have ended. Without it, one of those can land on top of
    /// a later write. A change applies only to new exports.
    pub reconnect_barrier: bool,
    /// A directory outside the pool, in which the machine remembers the pool's last cut, and a pair's state. Without it: /var/lib/rds-csi-server.
    pub state_directory: Option<PathBuf>,
    /// For development: a plain directory in place of the kernel's target. Nothing is exported, and any file system will do.
    pub simulated_nvmet: Option<PathBuf>,
    pub pair: Option<PairConfig>,
    /// The name of a further pool, for messages. It is not in the file.
    #[serde(skip)]
    pub name: Option<String>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            directory: "/srv/rds-csi".into(),
            listen: (Ipv4Addr::UNSPECIFIED, 4420).into(),
            only_nodes: false,
            require_authentication: false,
            key_lifetime_seconds: 30 * 24 * 3_600,
            overcommit_percent: 0,
            capacity_bytes: None,
            trash_hold_seconds: DEFAULT_TRASH_SECONDS,
            max_group_pause_ms: 1_250,
            defragment: true,
            defragment_above_extents: 200_000,
            preallocate_first: false,
            reconnect_barrier: true,
            state_directory: None,
            simulated_nvmet: None,
            pair: None,
            name: None,
        }
    }
}

impl ServerConfig {
    pub fn site(&self) -> Site {
        Site { pool: self.name.clone(), is_pair: self.pair.is_some() }
    }

    /// Without what only this machine's set-up can decide.
    pub(crate) fn for_another_system(&self) -> Self {
        Self { name: None, pair: None, ..self.clone() }
    }

    pub(crate) fn command(&self, remedy: Remedy<'_>) -> String {
        self.site().command(remedy)
    }

    pub(crate) fn trash_hold(&self) -> Duration {
        Duration::from_secs(self.trash_hold_seconds.into())
    }

    pub(crate) fn how_to_enlarge(&self) -> String {
        if self.pair.is_some() {
            return "move volumes to a further pool".to_owned();
        }
        format!("enlarge the disk and run {}", self.command(Remedy::Grow))
    }

    /// Where the service listens if its settings are not in their usual place.
    pub fn private_socket(&self) -> PathBuf {
        self.state_directory().join(format!("service-{}.socket", self.listen.port()))
    }

    pub fn state_directory(&self) -> PathBuf {
        let simulated = self.simulated_nvmet.as_ref().map(|target| target.with_extension("state"));
        self.state_directory.clone().or(simulated).unwrap_or_else(|| DEFAULT_STATE_DIRECTORY.into())
    }

    pub(crate) fn require_pair(&self) -> io::Result<&PairConfig> {
        self.pair
            .as_ref()
            .ok_or_else(|| io::Error::other("this pool is not mirrored: its settings have no table [pair]"))
    }

    /// Not among [`ServerConfig::mistakes`], with which the exports would not be restored at boot.
    pub fn mistake_in_capacity(&self) -> Option<String> {
        let bytes = self.capacity_bytes.filter(|bytes| *bytes < MIN_CAPACITY_BYTES)?;
        Some(format!(
            "capacity_bytes is only {bytes} bytes; add a unit, as in \"500GiB\", or remove the setting"
        ))
    }

    /// All invalid values, each with the name of its setting.
    pub fn mistakes(&self) -> Vec<String> {
        let rules = [
            (self.directory.is_absolute(), "directory: must be an absolute path".to_owned()),
            (
                self.state_directory
                    .as_ref()
                    .is_none_or(|path| path.is_absolute() && !path.starts_with(&self.directory)),
                "state_directory: must be an absolute path outside the pool".to_owned(),
            ),
            (self.listen.port() != 0, "listen: the port must not be 0".to_owned()),
            (
                (1..=MAX_PAUSE_MS).contains(&self.max_group_pause_ms),
                format!("max_group_pause_ms: must be 1 to {MAX_PAUSE_MS}"),
            ),
            (
                self.pair.is_none() || self.listen.ip().is_unspecified(),
                "listen: a server of a pair has to listen on all addresses, as with 0.0.0.0; docs/pair.md says how to change that".to_owned(),
            ),
            (
                self.pair.is_none() || self.simulated_nvmet.is_none(),
                "pair: needs the kernel's target; remove simulated_nvmet".to_owned(),
            ),
            (
                self.defragment_above_extents > 0,
                "defragment_above_extents: must be at least 1; `defragment = false` turns the work off".to_owned(),
            ),
            (self.key_lifetime_seconds > 0, "key_lifetime_seconds: must be at least 1".to_owned()),
            (
                self.overcommit_percent <= MAX_OVERCOMMIT_PERCENT,
                format!("overcommit_percent: must be 0 to {MAX_OVERCOMMIT_PERCENT}"),
            ),
        ];
        let own = rules.into_iter().filter(|(holds, _)| !holds).map(|(_, mistake)| mistake);
        own.chain(self.pair.iter().flat_map(PairConfig::mistakes)).collect()
    }
}
