//! The names that differ between the pools of one machine. Each pool has its own settings, port, units and user, so the login
//! selects the pool, and one that fails leaves the others alone.

use std::fs;
use std::path::PathBuf;

use appliance::{POOL_USER_PREFIX, Site};
use types::ApplianceName;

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
            "this name stands for the cluster's first pool; leave the flag out, or choose another".to_owned()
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

/// For an operator who may have forgotten the flag. `None` unless the machine has further pools.
pub(super) fn further_pools(all: &[Instance]) -> Option<String> {
    let flags = Vec::from_iter(all.iter().filter_map(|one| Some(format!("--pool {}", one.0.as_ref()?))));
    (!flags.is_empty())
        .then(|| format!("this is for the machine's first pool; for another one, add {}", flags.join(" or ")))
}

impl Instance {
    /// The pools that have a settings file.
    pub(super) fn all() -> Vec<Self> {
        let files = fs::read_dir(POOLS_DIRECTORY).into_iter().flatten().flatten();
        let names =
            files.filter_map(|file| parse_pool(file.file_name().to_str()?.strip_suffix(".toml")?).ok());
        let first = Some(Self::default()).filter(|first| first.settings().exists());
        first.into_iter().chain(names.map(|name| Self(Some(name)))).collect()
    }

    pub(super) fn settings(&self) -> PathBuf {
        self.0.as_ref().map_or(SETTINGS.into(), |name| format!("{POOLS_DIRECTORY}/{name}.toml").into())
    }

    /// `deploy/server/serve` takes the pool from this name.
    pub(super) fn user(&self) -> String {
        self.0.as_ref().map_or(USER.to_owned(), |name| format!("{POOL_USER_PREFIX}{name}"))
    }

    pub(super) fn site(&self, is_pair: bool) -> Site {
        Site { pool: self.0.as_ref().map(ToString::to_string), is_pair }
    }

    /// Where the service accepts logins. Its units create the directory.
    pub(super) fn socket(&self) -> PathBuf {
        format!("/run/rds-csi-pool/{}.socket", self.user()).into()
    }

    /// The rule of sudo that the login had up to 0.3.0.
    pub(super) fn old_sudoers(&self) -> PathBuf {
        let pool = self.0.as_ref().map(|name| format!("-pool-{name}")).unwrap_or_default();
        format!("/etc/sudoers.d/rds-csi{pool}").into()
    }

    /// SELinux lets sshd read keys only in a home directly below /var/lib. Without `pool-`, the pool `server` would get the
    /// state directory.
    pub(super) fn usual_home(&self) -> String {
        self.0.as_ref().map_or(HOME.to_owned(), |name| format!("{HOME}-pool-{name}"))
    }

    /// The user of a further pool keeps the home that 0.3.0 gave it.
    pub(super) fn home(&self) -> String {
        let (users, start) = (fs::read("/etc/passwd").unwrap_or_default(), format!("{}:", self.user()));
        let users = String::from_utf8_lossy(&users);
        let found =
            users.lines().find(|line| line.starts_with(&start)).and_then(|line| line.split(':').nth(5));
        let old = self.0.as_ref().map(|name| format!("{HOME}/pools/{name}"));
        old.filter(|old| found == Some(old.as_str())).unwrap_or_else(|| self.usual_home())
    }

    pub(super) fn authorized_keys(&self) -> PathBuf {
        format!("{}/.ssh/authorized_keys", self.home()).into()
    }

    /// The directory whose mount the unit waits for by itself.
    pub(super) fn usual_directory(&self) -> PathBuf {
        format!("/srv/{}", self.user()).into()
    }

    /// The name of an encrypted pool's disk in crypttab.
    pub(super) fn mapping(&self) -> String {
        let first = storage_server::LUKS_MAPPING;
        self.0.as_ref().map_or(first.to_owned(), |name| format!("{first}_{name}"))
    }

    pub(super) fn mapped_disk(&self) -> PathBuf {
        format!("/dev/mapper/{}", self.mapping()).into()
    }

    pub(super) fn cryptsetup_unit(&self) -> String {
        format!("systemd-cryptsetup@{}.service", self.mapping().replace('-', r"\x2d"))
    }

    pub(super) fn exports_unit(&self) -> String {
        self.unit("exports")
    }

    pub(super) fn pool_unit(&self) -> String {
        self.unit("pool")
    }

    pub(super) fn pair_unit(&self) -> String {
        self.unit("pair")
    }

    fn unit(&self, name: &str) -> String {
        format!("{}.service", self.site(false).unit(name))
    }

    /// The whole command line of a login's process as `/proc` shows it, and that of a login up to 0.3.0.
    pub(super) fn login_command_lines(&self) -> [String; 2] {
        let pool = self.0.as_ref().map(|name| format!("--pool={name}\0")).unwrap_or_default();
        ["login", "serve"].map(|command| format!("rds-csi\0storage-server\0{command}\0{pool}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_is_named_only_on_a_machine_with_further_pools() {
        let all = [Instance::default(), Instance(parse_pool("large").ok())];
        assert_eq!(further_pools(&all[..1]), None);
        assert!(further_pools(&all).is_some_and(|note| note.ends_with("add --pool large")));
    }
}
