//! Settings of the connection to the appliance.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use russh::keys::{PrivateKey, PublicKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use types::HostAddress;

use crate::routeros::FenceName;
use crate::ssh::keys;

/// The highest allowed `max_sessions`; the appliance limits sessions long before that.
const MAX_SESSIONS: usize = 64;
/// The highest allowed timeout, in ms.
const MAX_TIMEOUT_MS: u64 = 600_000;
/// The extension of the file with a [`rotated_key`].
const ROTATED: &str = "rotated";
/// The highest allowed `change_pause_ms`: with a longer pause, a few claims at once would exceed the timeout
/// of a call.
const MAX_CHANGE_PAUSE_MS: u64 = 10_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ApplianceKind {
    #[default]
    RouterOs,
    Linux,
}

impl ApplianceKind {
    /// As in the settings.
    pub fn name(self) -> &'static str {
        match self {
            Self::RouterOs => "routeros",
            Self::Linux => "linux",
        }
    }
}

/// The connection to the server, over SSH.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplianceConfig {
    /// `routeros`: a MikroTik ROSE Data Server. `linux`: a machine with `rds-csi storage-server`.
    #[serde(default)]
    pub kind: ApplianceKind,
    /// Linux, for development: a program and its arguments, which are started here in place of an SSH login.
    #[serde(default)]
    pub command: Vec<String>,
    /// The server's management address.
    #[schemars(with = "String")]
    pub address: HostAddress,
    /// The server's SSH port.
    #[serde(default = "defaults::port")]
    pub port: u16,
    /// The user for the SSH login. On RouterOS it needs the policies ssh, read, write, policy and test.
    #[serde(default = "defaults::user")]
    pub user: String,
    /// The file with the user's private key in OpenSSH format. Key files are read again for each new
    /// connection.
    pub private_key_file: PathBuf,
    /// The server's host keys, as `ssh-keyscan` prints them. A key that is neither here nor in
    /// `host_key_file` is rejected.
    #[serde(default)]
    pub host_keys: Vec<String>,
    /// A file with further host keys, one per line. A `known_hosts` file works if it lists only the
    /// appliance.
    #[serde(default)]
    pub host_key_file: Option<PathBuf>,
    /// RouterOS: the name of the script object on the server that stores the fence number. Each installation of the
    /// driver needs its own.
    #[serde(default = "defaults::fence_name")]
    pub fence_name: String,
    /// RouterOS: the maximum number of concurrent commands.
    #[serde(default = "defaults::max_sessions")]
    pub max_sessions: usize,
    /// Timeout for connecting, and for logging in, in ms. Linux: after a timeout, a login gets up to four times as long.
    #[serde(default = "defaults::connect_timeout_ms")]
    pub connect_timeout_ms: u64,
    /// Timeout for a command that reads, in ms.
    #[serde(default = "defaults::read_timeout_ms")]
    pub read_timeout_ms: u64,
    /// Timeout for a command that makes a change, in ms.
    #[serde(default = "defaults::change_timeout_ms")]
    pub change_timeout_ms: u64,
    /// Timeout for a whole operation including its retries, in ms.
    #[serde(default = "defaults::operation_timeout_ms")]
    pub operation_timeout_ms: u64,
    /// RouterOS: minimum pause between two disk changes, in ms; 0 disables it. Servers have crashed after many
    /// changes in a row. The pause delays each creation or deletion of a volume while others are queued.
    #[serde(default = "defaults::change_pause_ms")]
    pub change_pause_ms: u64,
    /// RouterOS: allow only the nodes that a volume is attached to to connect to it, identified by their host NQNs. Not
    /// proven on hardware: the part `hosts` of lab/validate-on-hardware.md tests it.
    #[serde(default)]
    pub restrict_hosts: bool,
    #[serde(default)]
    pub pair: Option<PairConfig>,
}

/// Linux: the pool is mirrored on two servers. `address` is then their floating address, and the host keys are those of both.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PairConfig {
    /// The two servers' own addresses, in any order.
    #[schemars(with = "Vec<String>")]
    pub servers: [HostAddress; 2],
    /// Promote a current standby when it has lost the primary, and the primary has not answered the leader for 3 s.
    #[serde(default)]
    pub automatic_takeover: bool,
}

mod defaults {
    pub(crate) fn port() -> u16 {
        22
    }
    pub(crate) fn user() -> String {
        "rds-csi".to_owned()
    }
    pub(crate) fn fence_name() -> String {
        "rds-csi-fence".to_owned()
    }
    pub(crate) fn max_sessions() -> usize {
        4
    }
    pub(crate) fn connect_timeout_ms() -> u64 {
        10_000
    }
    pub(crate) fn read_timeout_ms() -> u64 {
        10_000
    }
    pub(crate) fn change_timeout_ms() -> u64 {
        30_000
    }
    pub(crate) fn operation_timeout_ms() -> u64 {
        60_000
    }
    pub(crate) fn change_pause_ms() -> u64 {
        250
    }
}

impl ApplianceConfig {
    /// A config with the default of every setting that has one.
    pub fn new(address: HostAddress, private_key_file: PathBuf, host_keys: Vec<String>) -> Self {
        Self {
            kind: ApplianceKind::default(),
            command: Vec::new(),
            address,
            port: defaults::port(),
            user: defaults::user(),
            private_key_file,
            host_keys,
            host_key_file: None,
            fence_name: defaults::fence_name(),
            max_sessions: defaults::max_sessions(),
            connect_timeout_ms: defaults::connect_timeout_ms(),
            read_timeout_ms: defaults::read_timeout_ms(),
            change_timeout_ms: defaults::change_timeout_ms(),
            operation_timeout_ms: defaults::operation_timeout_ms(),
            change_pause_ms: defaults::change_pause_ms(),
            restrict_hosts: false,
            pair: None,
        }
    }

    /// Checks the settings and reads the key files, without connecting.
    pub fn check(&self) -> Result<(), ConfigErrors> {
        Settings::check(self.clone()).map(drop)
    }
}

/// All mistakes in an [`ApplianceConfig`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("; "))
    }
}

impl std::error::Error for ConfigErrors {}

/// A validated config.
pub(crate) struct Settings {
    pub(crate) address: HostAddress,
    pub(crate) port: u16,
    pub(crate) user: String,
    pub(crate) keys: Keys,
    pub(crate) key_source: KeySource,
    pub(crate) fence: FenceName,
    pub(crate) max_sessions: usize,
    pub(crate) restrict_hosts: bool,
    pub(crate) connect_timeout: Duration,
    pub(crate) read_timeout: Duration,
    pub(crate) change_timeout: Duration,
    pub(crate) operation_timeout: Duration,
    pub(crate) change_pause: Duration,
}

/// The keys for an SSH login.
#[derive(Clone)]
pub(crate) struct Keys {
    pub(crate) private: Arc<PrivateKey>,
    /// See [`rotated_key`]. It is tried first.
    pub(crate) rotated: Option<Arc<PrivateKey>>,
    /// The server's host keys.
    pub(crate) hosts: Arc<[PublicKey]>,
}

/// The key of `kubectl rds rotate-key`. It lies beside the one of the settings, which a GitOps tool may keep or bring back.
fn rotated_key(private_key_file: &Path) -> Option<PrivateKey> {
    keys::private_key(&private_key_file.with_extension(ROTATED)).ok()
}

impl ApplianceConfig {
    /// The public half of the key of `kubectl rds rotate-key`, as in a `.pub` file, and a login with no other key. This reads a file.
    pub fn with_only_rotated_key(&self) -> Option<(String, Self)> {
        let public = rotated_key(&self.private_key_file)?.public_key().to_openssh().ok()?;
        Some((
            public,
            Self { private_key_file: self.private_key_file.with_extension(ROTATED), ..self.clone() },
        ))
    }
}

/// Where the keys are read from.
#[derive(Debug, Clone)]
pub(crate) struct KeySource {
    private_key_file: PathBuf,
    host_keys: Vec<String>,
    host_key_file: Option<PathBuf>,
}

impl KeySource {
    /// Reads the keys; reports all mistakes together.
    pub(crate) fn read(&self) -> Result<Keys, ConfigErrors> {
        let mut errors = Vec::new();
        let hosts = self.host_keys(&mut errors);
        match keys::private_key(&self.private_key_file) {
            Ok(private) if errors.is_empty() => {
                let rotated = rotated_key(&self.private_key_file).map(Arc::new);
                return Ok(Keys { private: Arc::new(private), rotated, hosts: hosts.into() });
            }
            Ok(_) => {}
            Err(error) => {
                errors.push(format!("private_key_file {}: {error}", self.private_key_file.display()));
            }
        }
        Err(ConfigErrors(errors))
    }

    fn host_keys(&self, errors: &mut Vec<String>) -> Vec<PublicKey> {
        let listed = self.host_keys.iter().flat_map(|lines| lines.lines());
        let mut lines: Vec<_> =
            listed.enumerate().map(|(i, line)| (format!("host_keys {}", i + 1), line.to_owned())).collect();
        if let Some(path) = &self.host_key_file {
            let file = format!("host_key_file {}", path.display());
            match text::read_text(path) {
                Ok(text) => {
                    let numbered = text.lines().enumerate();
                    lines.extend(
                        numbered.map(|(i, line)| (format!("{file}, line {}", i + 1), line.to_owned())),
                    );
                }
                Err(error) => errors.push(format!("{file}: {error}")),
            }
        }
        let mut keys = Vec::new();
        for (place, line) in lines {
            match keys::host_key(&line) {
                Ok(key) => keys.extend(key),
                Err(error) => errors.push(format!("{place}: {error}")),
            }
        }
        if keys.is_empty() && errors.is_empty() {
            errors.push("host_keys: the server's host key is required, as ssh-keyscan prints it".to_owned());
        }
        keys
    }
}

impl Settings {
    /// Checks `config` and reads the key files; reports all mistakes together.
    pub(crate) fn check(config: ApplianceConfig) -> Result<Self, ConfigErrors> {
        let key_source = KeySource {
            private_key_file: config.private_key_file,
            host_keys: config.host_keys,
            host_key_file: config.host_key_file,
        };
        let (keys, mut errors) = match key_source.read() {
            Ok(keys) => (Some(keys), Vec::new()),
            Err(ConfigErrors(errors)) => (None, errors),
        };
        let fence = FenceName::parse(&config.fence_name);
        if fence.is_none() {
            errors.push("fence_name: must be 1 to 64 letters, digits, '-', '_' and '.'".to_owned());
        }
        if config.user.is_empty() || config.user.chars().any(char::is_control) {
            errors.push("user: must not be empty or contain control characters".to_owned());
        }
        if config.kind != ApplianceKind::Linux && !config.command.is_empty() {
            errors.push("command: requires kind = \"linux\"".to_owned());
        }
        if let Some(PairConfig { servers: [one, other], .. }) = &config.pair {
            if config.kind != ApplianceKind::Linux || !config.command.is_empty() {
                errors.push("pair: requires kind = \"linux\", and an SSH login".to_owned());
            }
            if one == other || [one, other].contains(&&config.address) {
                errors.push(
                    "pair.servers: must be two different addresses, and not the floating one in `address`"
                        .to_owned(),
                );
            }
        }
        if config.port == 0 {
            errors.push("port: must not be 0".to_owned());
        }
        if !(1..=MAX_SESSIONS).contains(&config.max_sessions) {
            errors.push(format!("max_sessions: must be 1 to {MAX_SESSIONS}"));
        }
        let mut timeout = |name: &str, ms: u64| {
            if !(1..=MAX_TIMEOUT_MS).contains(&ms) {
                errors.push(format!("{name}: must be 1 to {MAX_TIMEOUT_MS}"));
            }
            Duration::from_millis(ms)
        };
        let connect_timeout = timeout("connect_timeout_ms", config.connect_timeout_ms);
        let read_timeout = timeout("read_timeout_ms", config.read_timeout_ms);
        let change_timeout = timeout("change_timeout_ms", config.change_timeout_ms);
        let operation_timeout = timeout("operation_timeout_ms", config.operation_timeout_ms);
        if config.change_pause_ms > MAX_CHANGE_PAUSE_MS {
            errors.push(format!("change_pause_ms: must be 0 to {MAX_CHANGE_PAUSE_MS}"));
        }
        match (keys, fence) {
            (Some(keys), Some(fence)) if errors.is_empty() => Ok(Self {
                address: config.address,
                port: config.port,
                user: config.user,
                keys,
                key_source,
                fence,
                max_sessions: config.max_sessions,
                connect_timeout,
                read_timeout,
                change_timeout,
                operation_timeout,
                change_pause: Duration::from_millis(config.change_pause_ms),
                restrict_hosts: config.restrict_hosts,
            }),
            _ => Err(ConfigErrors(errors)),
        }
    }
}
