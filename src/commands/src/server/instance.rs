//! The names that differ between the pools of one machine. Each pool has its own settings, port, units and user, so the login
//! selects the pool, and one that fails leaves the others alone.

use std::path::PathBuf;

use backend::POOL_USER_PREFIX;
use state_machine::ApplianceName;

use super::SETTINGS;

/// The settings of the further pools, as `NAME.toml`.
pub(super) const POOLS_DIRECTORY: &str = "/etc/rds-csi/pools";
const USER: &str = "rds-csi";
const HOME: &str = "/var/lib/rds-csi";
/// A user's name has at most 32 bytes.
const MAX_NAME_BYTES: usize = 32 - POOL_USER_PREFIX.len();

/// One pool of this machine: a named one, or the first.
#[derive(Debug, Clone, Default)]
pub(super) struct Instance(pub(super) Option<ApplianceName>);

pub(super) fn parse_name(text: &str) -> Result<ApplianceName, String> {
    let name = ApplianceName::parse(text).map_err(|error| error.to_string())?;
    if name.is_default() {
        return Err(
            "this name stands for the cluster's first appliance; leave the flag out, or choose another"
                .to_owned(),
        );
    }
    Ok(name)
}

pub(super) fn parse_pool(text: &str) -> Result<ApplianceName, String> {
    if text.len() > MAX_NAME_BYTES {
        return Err(format!("must have at most {MAX_NAME_BYTES} characters"));
    }
    parse_name(text)
}

impl Instance {
    pub(super) fn settings(&self) -> PathBuf {
        self.0.as_ref().map_or(SETTINGS.into(), |name| format!("{POOLS_DIRECTORY}/{name}.toml").into())
    }

    /// `deploy/server/serve` takes the pool from this name.
    pub(super) fn user(&self) -> String {
        self.0.as_ref().map_or(USER.to_owned(), |name| format!("{POOL_USER_PREFIX}{name}"))
    }

    pub(super) fn with_own_commands(&self, message: &str) -> String {
        backend::for_pool(message, self.0.as_ref().map(ApplianceName::as_str))
    }

    pub(super) fn home(&self) -> String {
        self.0.as_ref().map_or(HOME.to_owned(), |name| format!("{HOME}/pools/{name}"))
    }

    pub(super) fn authorized_keys(&self) -> PathBuf {
        format!("{}/.ssh/authorized_keys", self.home()).into()
    }

    /// The directory whose mount the unit waits for by itself.
    pub(super) fn usual_directory(&self) -> PathBuf {
        format!("/srv/{}", self.user()).into()
    }

    pub(super) fn exports_unit(&self) -> String {
        self.unit("exports")
    }

    pub(super) fn pair_unit(&self) -> String {
        self.unit("pair")
    }

    fn unit(&self, name: &str) -> String {
        let instance = self.0.as_ref().map(|pool| format!("@{pool}")).unwrap_or_default();
        format!("rds-csi-{name}{instance}.service")
    }

    /// The whole command line of a login's process, as `/proc` shows it.
    pub(super) fn login_command_line(&self) -> String {
        let pool = self.0.as_ref().map(|name| format!("--pool={name}\0")).unwrap_or_default();
        format!("rds-csi\0storage-server\0serve\0{pool}")
    }
}
