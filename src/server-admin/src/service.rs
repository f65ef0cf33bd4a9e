//! The pool's service, and the logins that lead to it.

use std::io::{Cursor, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use appliance::GREETING;
use appliance::pair::PAIR_LOGIN;
use commands::Failure;
use commands::output::print;
use commands::{open_files, settings};
use parking_lot::Mutex;
use storage_server::{Door, Owner, Pool, ReadSettings, ServerConfig};
use tokio::io::{AsyncReadExt, join, stdin, stdout};

use super::instance::Instance;
use super::{SAMPLE, last_valid, parse, read};
use crate::setup::encryption::locked;

/// How long a login waits for a service that is restarting.
const PATIENCE: Duration = Duration::from_secs(5);
const UNLOCK_POLL: Duration = Duration::from_millis(500);

/// `None` unless the settings are in their usual place. The login's user may be unable to read them.
pub(super) fn usual_door(instance: &Instance, path: &Path) -> Option<Door> {
    (path == instance.settings()).then(|| Door { socket: instance.socket(), user: Some(instance.user()) })
}

fn door(instance: &Instance, config: &ServerConfig, path: &Path) -> Door {
    usual_door(instance, path).unwrap_or_else(|| Door { socket: config.private_socket(), user: None })
}

/// Most programs empty a file before they write it. The defaults must not apply in between: they require no authentication.
fn reader(instance: &Instance, first: &ServerConfig, path: PathBuf) -> ReadSettings {
    let instance = instance.clone();
    let last = Mutex::new(first.clone());
    let ServerConfig { directory, listen, .. } = first.clone();
    Arc::new(move || {
        let unless_empty = |text: &str| (!text.is_empty()).then(|| parse(text)).transpose();
        let found = settings::read::<ServerConfig, _>(&path, SAMPLE, unless_empty)?;
        let mut last = last.lock();
        if let Some(found) = found {
            let found = ServerConfig { name: last.name.clone(), ..found };
            // The exports keep the place that they had at the start.
            let has_moved = found.directory != directory || found.listen != listen;
            if found != *last && !has_moved && path == instance.settings() {
                last_valid::keep(&instance, &found);
            }
            *last = found;
        }
        Ok(last.clone())
    })
}

/// Each copy that waits for its change has two files open.
fn raise_limit() {
    if let Err(error) = open_files::raise_limit() {
        tracing::warn!("{error:#}: many snapshots at once may fail");
    }
}

pub(super) fn owner(instance: &Instance, config: ServerConfig, path: PathBuf) -> Arc<Owner> {
    raise_limit();
    let (door, read) = (door(instance, &config, &path), reader(instance, &config, path));
    Owner::new(config, read, door)
}

pub(super) async fn login(instance: &Instance, path: &Path) -> Result<(), Failure> {
    let door = match usual_door(instance, path) {
        Some(door) => door,
        None => door(instance, &read(instance, path).map_err(Failure::Usage)?, path),
    };
    let why_locked = door.user.as_ref().and_then(|_| locked::why_locked(instance));
    let patience = if why_locked.is_some() { Duration::ZERO } else { PATIENCE };
    let relayed = relay(instance, &door, patience).await;
    Ok(relayed.map_err(|error| why_locked.map_or(error, |why| anyhow!(why)))?)
}

/// A locked server takes no part in its pair, like one that is off.
pub(super) async fn await_unlock(instance: &Instance, config: &ServerConfig) {
    let Some(why) = locked::why_unusable(instance, config) else { return };
    tracing::warn!(%why, "waiting for the pool's disk");
    while locked::why_unusable(instance, config).is_some() {
        tokio::time::sleep(UNLOCK_POLL).await;
    }
}

async fn relay(instance: &Instance, door: &Door, patience: Duration) -> Result<()> {
    let [single, of_pair] = [false, true].map(|is_pair| instance.site(is_pair).service_unit());
    let service = storage_server::connect(door, patience).await.with_context(|| {
        let socket = door.socket.display();
        format!(
            "the pool's service does not listen at {socket}; start the unit {single}, or {of_pair} on a pair"
        )
    })?;
    storage_server::relay(service, join(stdin(), stdout())).await.context("the login failed")
}

/// For a machine whose owner has set it up without the service's unit.
pub(super) async fn serve(instance: &Instance, config: ServerConfig, path: PathBuf) -> Result<()> {
    if let Ok(service) = storage_server::connect(&door(instance, &config, &path), Duration::ZERO).await {
        return Ok(storage_server::relay(service, join(stdin(), stdout())).await?);
    }
    let (read, mut start) = (reader(instance, &config, path), Vec::new());
    let greet = || print(&format!("{GREETING}\n"));
    if config.pair.is_some() {
        greet()?;
        start.resize(PAIR_LOGIN.len(), 0);
        match stdin().read_exact(&mut start).await {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        };
        if start == PAIR_LOGIN {
            return Ok(storage_server::pair::relay(&config, join(stdin(), stdout())).await?);
        }
    }
    raise_limit();
    let pool = Arc::new(Pool::open(config)?.following(move || read()));
    pool.start_background()?;
    if start.is_empty() {
        greet()?;
    }
    storage_server::serve(pool, join(Cursor::new(start).chain(stdin()), stdout()))
        .await
        .context("the connection failed")
}
