//! Makes all pools of this machine use the installed program and units, which they share. No export ends.
//!
//! Set-up and the package's `postinst` both end with this, so it also converts a server of 0.3.0, whose logins used sudo.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use storage_server::ServerConfig;

use super::login::{self, SHELL};
use super::system::{self, has_systemd, tool};
use super::{say, software};
use crate::instance::Instance;
use crate::logins;

/// Directories that the service's unit hides, each with the setting that shows it.
const HIDDEN: [(&str, &str); 4] = [
    ("/home", "ProtectHome=read-only"),
    ("/root", "ProtectHome=read-only"),
    ("/tmp", "PrivateTmp=no"),
    ("/var/tmp", "PrivateTmp=no"),
];

/// It may be interrupted at any point, and repeated.
pub(crate) fn activate() -> Result<()> {
    let mut pools = Vec::new();
    for instance in Instance::all() {
        // Without its user, a pool is not set up yet, or was removed.
        let Some(shell) = login::shell_of(&instance) else { continue };
        if shell != SHELL {
            tool("usermod", &["--shell", SHELL, &instance.user()]).run()?;
        }
        let is_pair = match crate::read(&instance, &instance.settings()) {
            Ok(config) => {
                allow_paths(&instance, &config)?;
                config.pair.is_some()
            }
            Err(mistakes) => {
                say(&format!("warning: {}; correct that, and run setup", mistakes.join("; ")));
                tool("systemctl", &["is-enabled", &instance.pair_unit()]).succeeds()
            }
        };
        pools.push((instance, is_pair));
    }
    if has_systemd() {
        // Units of 0.3.0, which the reload turns into aliases. A pattern matches no alias.
        tool("systemctl", &["stop", "rds-csi-space*.service"]).succeeds();
        tool("systemctl", &["daemon-reload"]).run()?;
    }
    for (instance, is_pair) in pools {
        switch_service(&instance, is_pair)?;
        // Last, so that set-up knows by this file that a conversion is incomplete.
        system::remove(&instance.old_sudoers())?;
    }
    // 0.3.0 wrote the first pool's rule also on a machine that has only further pools.
    system::remove(&Instance::default().old_sudoers())
}

fn switch_service(instance: &Instance, is_pair: bool) -> Result<()> {
    let (unit, verb) = (instance.pool_unit(), if is_pair { "disable" } else { "enable" });
    if !has_systemd() {
        // As in the build of an image. Without systemctl, the unit of the exports starts the service.
        tool("systemctl", &[verb, &unit]).succeeds();
        return Ok(());
    }
    // First: a login of 0.3.0 changes the pool by itself, and the service would not know.
    logins::end(instance, is_pair)?;
    tool("systemctl", &[verb, "--now", &unit]).run().map(drop)
}

/// Restarts the process that owns the pool, if it is running.
pub(crate) fn restart_service(instance: &Instance, is_pair: bool) -> Result<()> {
    if !has_systemd() {
        return Ok(());
    }
    if is_pair {
        // A stop would unmount the pool. After a kill it goes on serving, and the unit starts the program again.
        tool("systemctl", &["kill", "--signal=KILL", &instance.pair_unit()]).succeeds();
        return Ok(());
    }
    tool("systemctl", &["try-restart", &instance.pool_unit()]).run().map(drop)
}

/// Whether [`activate`] has run for this pool with these settings.
pub(super) fn is_done(instance: &Instance, config: &ServerConfig) -> bool {
    let is_converted = |pool: &Instance| {
        login::shell_of(pool).is_none_or(|shell| shell == SHELL && !pool.old_sudoers().exists())
    };
    let has_paths = system::read(paths_file(instance))
        .is_ok_and(|found| found == paths(instance, config).map(String::into_bytes));
    Instance::all().iter().all(is_converted)
        && has_paths
        && (config.pair.is_some() || software::is_running(&instance.pool_unit()))
}

fn allow_paths(instance: &Instance, config: &ServerConfig) -> Result<()> {
    if let Some(directory) = &config.state_directory {
        // The service cannot write to its parent.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.with_context(|| format!("cannot create {}", directory.display()))?;
    }
    match paths(instance, config) {
        Some(content) => system::write(&paths_file(instance), content.as_bytes(), 0o644),
        None => system::remove(&paths_file(instance)),
    }
}

fn paths_file(instance: &Instance) -> PathBuf {
    format!("/etc/systemd/system/{}.d/paths.conf", instance.pool_unit()).into()
}

/// The drop-in that lets the service write to directories that its unit does not know; `None` if there are none.
fn paths(instance: &Instance, config: &ServerConfig) -> Option<String> {
    let pool = Some(disk_of(&config.directory)).filter(|directory| *directory != instance.usual_directory());
    let lines: String = pool.iter().chain(&config.state_directory).map(|path| allow(path)).collect();
    (!lines.is_empty()).then(|| format!("[Service]\n{lines}"))
}

/// The mount point of the disk with this directory, unless that is the system's. systemd would make the directory itself a mount,
/// which would keep the disk mounted for the service after the operator has unmounted it.
fn disk_of(directory: &Path) -> PathBuf {
    let mut above = directory.ancestors().filter(|path| path.parent().is_some());
    above.find(|path| storage_server::is_mount_point(path)).unwrap_or(directory).to_owned()
}

fn allow(path: &Path) -> String {
    let quoted = path.display().to_string().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let hidden = HIDDEN.iter().find(|(directory, _)| target.starts_with(directory));
    let shown = hidden.map(|(_, setting)| format!("{setting}\n")).unwrap_or_default();
    format!("ReadWritePaths=\"-{quoted}\"\n{shown}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unusual_directories_need_a_drop_in() {
        for (settings, lines) in [
            ("", None),
            ("directory = '/no-mount/pool'", Some("ReadWritePaths=\"-/no-mount/pool\"\n")),
            ("state_directory = '/var/tmp/pool'", Some("ReadWritePaths=\"-/var/tmp/pool\"\nPrivateTmp=no\n")),
            ("directory = '/proc/pool'", Some("ReadWritePaths=\"-/proc\"\n")),
            ("state_directory = '/data/a 1%'", Some("ReadWritePaths=\"-/data/a 1%%\"\n")),
        ] {
            let found = paths(&Instance::default(), &crate::parse(settings).unwrap());
            assert_eq!(found, lines.map(|lines| format!("[Service]\n{lines}")), "{settings}");
        }
    }
}
