//! `rds-csi storage-server uninstall`: undoes the set-up of one pool, and with the last pool that of the machine.
//!
//! A pool that stays keeps all that a later set-up needs to serve it again: its settings, state, mount and key.

pub(super) mod erasure;
pub(super) mod mount_users;

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use commands::Failure;
use storage_server::pair::PairFiles;
use storage_server::{Pool, ServerConfig};

use super::software::{self, PROGRAM};
use super::system::{self, tool};
use super::{login, pair, say};
use crate::instance::{Instance, POOLS_DIRECTORY};
use crate::setup::encryption::{locked, luks};
use crate::{last_valid, logins};
use erasure::Erasure;

/// Of the settings and keys of all pools, the innermost first.
const SHARED_DIRECTORIES: [&str; 3] = [luks::KEYS, POOLS_DIRECTORY, "/etc/rds-csi"];

#[derive(Debug, Args)]
pub(crate) struct UninstallArguments {
    /// Also destroy the pool, and remove its settings and key. Name the disk that setup got
    #[arg(long, value_name = "DEVICE")]
    erase_disk: Option<PathBuf>,
    /// Erase the disk although the pool has volumes, snapshots or trash, or cannot be read. The refusal names the ID
    #[arg(long, value_name = "ID", requires = "erase_disk")]
    with_data: Option<String>,
    /// Confirms that no node needs this server, if the pool cannot be read: it is locked or not mounted, or this is a standby
    #[arg(long)]
    not_in_use: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
}

enum Removal<'a> {
    Units,
    User(String),
    Pool(&'a Erasure),
    /// A file, or a directory with its content.
    Path(PathBuf),
    IfEmpty(PathBuf),
}

impl UninstallArguments {
    pub(crate) fn run(self, instance: &Instance, settings: &Path) -> Result<(), Failure> {
        let refuse = |error: anyhow::Error| {
            Failure::Usage(vec![format!("{error:#}"), "nothing was changed".to_owned()])
        };
        if !self.dry_run
            && self.erase_disk.as_ref().is_some_and(|disk| erasure::has_left_only_mark(disk, instance))
        {
            let _lock = super::lock().map_err(refuse)?;
            return Ok(remove_mark(instance)?);
        }
        let config = read_settings(instance, settings).map_err(refuse)?;
        let _lock = (!self.dry_run).then(super::lock).transpose().map_err(refuse)?;
        let erasure = self.examine_disk(instance, &config).map_err(refuse)?;
        let check = || self.check(instance, &config, erasure.as_ref());
        check().map_err(refuse)?;
        let removals = Self::plan(instance, &config, erasure.as_ref());
        if !self.dry_run {
            Self::end_changes(instance, check).map_err(refuse)?;
        }
        for removal in &removals {
            say(&removal.to_string());
            if !self.dry_run {
                removal
                    .apply(instance, &config)
                    .context("uninstall is incomplete; correct the cause, and run it again")?;
            }
        }
        if self.erase_disk.is_none() {
            say("the pool stays, with its settings and any key; setup serves it again");
        }
        for other in others(instance) {
            say(&format!("the program stays for the pool of {}", other.settings().display()));
        }
        if is_packaged() {
            say("the package stays; `apt remove rds-csi-server` removes it");
        }
        if self.dry_run {
            say("dry run: nothing was changed");
        } else {
            tool("systemctl", &["daemon-reload"]).run()?;
        }
        Ok(())
    }

    fn examine_disk(&self, instance: &Instance, config: &ServerConfig) -> Result<Option<Erasure>> {
        let Some(disk) = &self.erase_disk else { return Ok(None) };
        Erasure::examine(disk, instance, config)
            .map(Some)
            .with_context(|| format!("--erase-disk {}", disk.display()))
    }

    fn check(&self, instance: &Instance, config: &ServerConfig, erasure: Option<&Erasure>) -> Result<()> {
        let is_unused = self.not_in_use || erasure.is_some_and(|erasure| erasure.is_resumed);
        if self.not_in_use {
            refuse_primary(instance, config)?;
        }
        Self::refuse_attachments(instance, config, is_unused)?;
        let Some(erasure) = erasure else { return Ok(()) };
        erasure.refuse_holders(config)?;
        erasure.refuse_data(config, self.with_data.as_deref())
    }

    fn plan<'a>(
        instance: &Instance,
        config: &ServerConfig,
        erasure: Option<&'a Erasure>,
    ) -> Vec<Removal<'a>> {
        let mut removals = vec![Removal::Units];
        removals.extend(login::shell_of(instance).map(|_| Removal::User(instance.user())));
        let home = PathBuf::from(instance.home());
        let [exports, service] = [instance.exports_unit(), instance.pool_unit()]
            .map(|unit| PathBuf::from(format!("/etc/systemd/system/{unit}.d")));
        let mut paths = vec![
            instance.authorized_keys(),
            instance.old_sudoers(),
            instance.socket(),
            instance.socket().with_extension("lock"),
            instance.socket().with_extension("late"),
            last_valid::path(instance),
            exports.join("pool.conf"),
            exports.join("encryption.conf"),
            service.join("paths.conf"),
        ];
        let mut directories = vec![home.join(".ssh"), home, exports, service];
        let is_last = others(instance).is_empty();
        if is_last {
            paths.push(pair::UDEV_RULE.0.into());
            directories.push("/run/rds-csi-pool".into());
        }
        if let Some(erasure) = erasure {
            removals.push(Removal::Pool(erasure));
            let (state, port) = (config.state_directory(), config.listen.port());
            paths.extend(
                ["last-cut", "given-up", "stopped", "pair"].map(|name| state.join(format!("{name}-{port}"))),
            );
            paths.push(format!("/run/rds-csi/pair-{port}").into());
            directories.extend(SHARED_DIRECTORIES.map(PathBuf::from));
            directories.push(config.directory.clone());
            directories.extend(is_last.then_some(state));
        }
        if is_last && !is_packaged() {
            paths.extend(software::installed_paths());
            directories.push("/usr/lib/rds-csi".into());
        }
        if erasure.is_some() {
            // Last, as a second run needs them.
            paths.extend([instance.settings(), erasure::mark(instance)]);
        }
        // Also those that are missing now: the stop of the exports writes a file.
        removals.extend(paths.into_iter().map(Removal::Path));
        removals.extend(directories.into_iter().filter(|path| path.exists()).map(Removal::IfEmpty));
        removals
    }

    /// A volume may have been created or attached since the first check. A single server's service stops without ending an export.
    fn end_changes(instance: &Instance, check: impl Fn() -> Result<()>) -> Result<()> {
        let unit = instance.pool_unit();
        let was_active = tool("systemctl", &["is-active", &unit]).succeeds();
        if was_active {
            tool("systemctl", &["stop", &unit]).run()?;
        }
        let verdict = check();
        if verdict.is_err() && was_active {
            tool("systemctl", &["start", &unit]).run()?;
        }
        verdict
    }

    /// The records count too: a node waits for an export that is stopped.
    fn refuse_attachments(instance: &Instance, config: &ServerConfig, is_unused: bool) -> Result<()> {
        let count_records = || -> Result<usize> { Ok(Pool::open(config.clone())?.exports(None)?.len()) };
        let recorded = count_records();
        let count = offered(config).max(recorded.as_ref().map_or(0, |count| *count));
        ensure!(
            count == 0,
            "nodes are attached to this pool (exports: {count}); stop their pods and VMs. If their cluster is gone, use `cut-all`"
        );
        if let Err(error) = recorded {
            let why = locked::why_locked(instance).unwrap_or_else(|| format!("{error:#}"));
            refuse_primary(instance, config)?;
            ensure!(
                is_unused,
                "cannot tell whether nodes are attached: {why}. If no node needs this server, add --not-in-use"
            );
        }
        Ok(())
    }
}

/// The last steps of an erasure that was interrupted after it had removed the settings.
fn remove_mark(instance: &Instance) -> Result<()> {
    let mark = erasure::mark(instance);
    say(&format!("an earlier run has destroyed the pool; remove {}", mark.display()));
    system::remove(&mark)?;
    for directory in SHARED_DIRECTORIES {
        // It stays if another pool has files in it.
        let _ = fs::remove_dir(directory);
    }
    tool("systemctl", &["daemon-reload"]).run().map(drop)
}

/// Nodes wait for a primary that is locked, in maintenance or without a leader, and its copy may be the only current one.
fn refuse_primary(instance: &Instance, config: &ServerConfig) -> Result<()> {
    let Some(pair) = &config.pair else { return Ok(()) };
    let unit = instance.pair_unit();
    if !tool("systemctl", &["is-enabled", &unit]).succeeds() {
        return Ok(());
    }
    let record = PairFiles::of(config).note()?.and_then(|note| note.pair);
    ensure!(
        record.is_none_or(|record| record.primary != pair.side),
        "this server is the primary of its pair, so nodes may be waiting for it; it can be uninstalled while it serves, without --not-in-use. If \
         `kubectl rds pair` shows another primary, or the cluster is gone, first run `systemctl disable --now {unit}`"
    );
    Ok(())
}

fn read_settings(instance: &Instance, path: &Path) -> Result<ServerConfig> {
    ensure!(rustix::process::geteuid().is_root(), "only root can uninstall a server; use sudo");
    ensure!(path == instance.settings(), "--config: select the pool with --pool");
    ensure!(
        path.exists(),
        "this pool is not set up: {} is missing; --pool selects a further one",
        path.display()
    );
    crate::read(instance, path).map_err(|mistakes| anyhow!(mistakes.join("; ")))
}

/// The other pools that still need the program.
fn others(instance: &Instance) -> Vec<Instance> {
    Instance::all()
        .into_iter()
        .filter(|other| other.0 != instance.0 && login::shell_of(other).is_some())
        .collect()
}

fn is_packaged() -> bool {
    tool("dpkg-query", &["--search", PROGRAM]).succeeds()
}

/// The number of exports at the pool's port.
fn offered(config: &ServerConfig) -> usize {
    let port = config.listen.port();
    fs::read_dir(format!("/sys/kernel/config/nvmet/ports/{port}/subsystems")).map_or(0, Iterator::count)
}

fn stop_units(instance: &Instance, config: &ServerConfig) -> Result<()> {
    for unit in [instance.pool_unit(), instance.exports_unit(), instance.pair_unit()] {
        // An earlier run may have removed it.
        if tool("systemctl", &["cat", &unit]).succeeds() {
            tool("systemctl", &["disable", "--now", &unit]).run()?;
            tool("systemctl", &["reset-failed", &unit]).succeeds();
        }
    }
    // It also restarts a running service, which fails without the unit.
    if tool("systemctl", &["cat", &instance.pool_unit()]).succeeds() {
        logins::end(instance, config.pair.is_some())?;
    }
    ensure!(offered(config) == 0, "the kernel still has exports of this pool");
    let (tables, suffix) =
        (tool("nft", &["list", "tables"]).run().unwrap_or_default(), format!("_{}", config.listen.port()));
    for table in
        tables.lines().filter(|line| line.starts_with("table inet rds_csi_") && line.ends_with(&suffix))
    {
        tool("nft", &["delete", table]).run()?;
    }
    Ok(())
}

impl Removal<'_> {
    fn apply(&self, instance: &Instance, config: &ServerConfig) -> Result<()> {
        match self {
            Self::Units => stop_units(instance, config),
            Self::User(user) => tool("userdel", &["--force"]).with(user).run().map(drop),
            Self::Pool(erasure) => erasure.apply(instance, config),
            Self::Path(path) if path.is_dir() => {
                fs::remove_dir_all(path).with_context(|| format!("cannot remove {}", path.display()))
            }
            Self::Path(path) => system::remove(path),
            Self::IfEmpty(path) => {
                let _ = fs::remove_dir(path);
                Ok(())
            }
        }
    }
}

impl fmt::Display for Removal<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Units => {
                write!(f, "stop and disable the pool's units, and remove its tables from nftables")
            }
            Self::User(user) => write!(f, "remove the user {user}"),
            Self::Pool(erasure) => write!(f, "destroy the pool on {}", erasure.disk),
            Self::Path(path) => write!(f, "remove {}", path.display()),
            Self::IfEmpty(path) => write!(f, "remove {}, if it is empty", path.display()),
        }
    }
}
