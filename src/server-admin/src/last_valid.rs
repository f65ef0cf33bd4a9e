//! The last valid settings of a pool since the boot. With them, its exports can be guarded and ended while the file is invalid.
//!
//! Nothing begins to serve with them: the invalid file may name the pool's new directory.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use anyhow::Result;
use storage_server::ServerConfig;

use super::instance::Instance;

pub(super) fn path(instance: &Instance) -> PathBuf {
    instance.socket().with_extension("toml")
}

pub(super) fn read(instance: &Instance) -> Option<ServerConfig> {
    super::read(instance, &path(instance)).ok()
}

pub(super) fn keep(instance: &Instance, config: &ServerConfig) {
    if let Err(error) = write(instance, config) {
        tracing::warn!("cannot copy the settings to {}: {error:#}", path(instance).display());
    }
}

fn write(instance: &Instance, config: &ServerConfig) -> Result<()> {
    let path = path(instance);
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
    }
    // At a boot, the service and the restore write at the same time.
    let draft = path.with_extension(std::process::id().to_string());
    fs::write(&draft, toml::to_string(config)?)?;
    Ok(fs::rename(draft, path)?)
}
