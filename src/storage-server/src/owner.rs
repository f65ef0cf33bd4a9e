//! The one process that owns a pool: it listens on a socket for the logins, and keeps the pool open with its background work.
//!
//! Nothing of it is in the data path, and it has no state that the files lack. So it may be killed at any time.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Cursor};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use appliance::GREETING;
use appliance::pair::PAIR_LOGIN;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, join};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::ServerConfig;
use crate::durable::{at, by_descriptor, if_there};
use crate::error::{PoolError, Result};
use crate::file_system;
use crate::pair::{self, PairFiles};
use crate::pool::Pool;
use crate::service::serve;
use crate::settings::ReadSettings;
use crate::stopping;
use crate::system::{Hold, System};
use crate::tool::tool;

/// Between two attempts to open the pool, or to get the socket from another process.
const RETRY: Duration = Duration::from_secs(1);
/// How long a login waits for another attempt to open the pool.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a service listens, and for whom.
#[derive(Debug, Clone)]
pub struct Door {
    pub socket: PathBuf,
    /// The user of the logins. Root and the service's own user are always admitted.
    pub user: Option<String>,
}

impl Door {
    /// The socket's directory, and a path to the socket that is short enough wherever that is.
    pub(crate) fn short_path(&self) -> io::Result<(File, PathBuf)> {
        let (directory, name) =
            self.socket.parent().zip(self.socket.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let directory = File::open(directory)?;
        let path = Path::new(&by_descriptor(&directory)).join(name);
        Ok((directory, path))
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.short_path()
            .is_ok_and(|(_directory, path)| std::os::unix::net::UnixStream::connect(path).is_ok())
    }

    /// While background work is late, the service keeps the finding in this file, for `check`.
    pub(crate) fn late_work_file(&self) -> PathBuf {
        self.socket.with_extension("late")
    }

    /// Waits until no other process has the socket. The file is the lock.
    async fn take(&self) -> io::Result<(UnixListener, File)> {
        let mode = if self.user.is_some() { 0o755 } else { 0o700 };
        self.socket
            .parent()
            .map_or(Ok(()), |directory| DirBuilder::new().recursive(true).mode(mode).create(directory))?;
        let lock =
            File::options().append(true).create(true).mode(0o600).open(self.socket.with_extension("lock"))?;
        if lock.try_lock().is_err() {
            tracing::warn!(socket = %self.socket.display(), "another process owns the pool; waiting for its end");
            while lock.try_lock().is_err() {
                sleep(RETRY).await;
            }
        }
        let (_directory, path) = self.short_path()?;
        if_there(fs::remove_file(&path))?;
        let listener = UnixListener::bind(&path)?;
        // Giving the socket to the user would need a capability. Each caller's ID is checked instead.
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        Ok((listener, lock))
    }
}

pub struct Owner {
    config: ServerConfig,
    read: ReadSettings,
    door: Door,
    /// That of [`Door::user`].
    user_id: OnceLock<u32>,
    state: Mutex<State>,
    /// Held while the pool is opened, which reads the disk.
    opening: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// False while a server of a pair does not have the pool.
    may_open: bool,
    open: Option<Arc<Pool>>,
    /// Until their last turns have ended.
    closed: Vec<Arc<Pool>>,
}

impl Owner {
    /// `read` returns the present settings, or their mistakes.
    pub fn new(config: ServerConfig, read: ReadSettings, door: Door) -> Arc<Self> {
        let state = Mutex::new(State { may_open: config.pair.is_none(), ..State::default() });
        Arc::new(Self { config, read, door, user_id: OnceLock::new(), state, opening: Mutex::default() })
    }

    pub(crate) fn config(&self) -> &ServerConfig {
        &self.config
    }

    /// Returns only if it cannot listen.
    pub async fn run(self: Arc<Self>) -> io::Result<()> {
        let (listener, _lock) = self.door.take().await.map_err(at(&self.door.socket))?;
        tracing::info!(socket = %self.door.socket.display(), "listening for logins");
        tokio::join!(self.clone().keep_open(), self.clone().supervise(), self.accept(listener));
        Ok(())
    }

    /// The guard has to run while no controller is logged in.
    async fn keep_open(self: Arc<Self>) {
        let mut has_failed = false;
        loop {
            let is_wanted = {
                let state = self.state.lock();
                state.may_open && state.open.is_none()
            };
            let failure = if is_wanted { self.clone().pool().await.err() } else { None };
            if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
                tracing::error!(%error, "cannot open the pool; retrying");
            }
            has_failed = failure.is_some();
            sleep(RETRY).await;
        }
    }

    /// Works also while the pool cannot be opened.
    async fn supervise(self: Arc<Self>) {
        let mut has_failed = false;
        loop {
            let owner = self.clone();
            let failure = spawn_blocking(move || owner.supervise_once()).await.ok().and_then(Result::err);
            if !has_failed && let Some(error) = &failure {
                tracing::error!(%error, "cannot supervise the pool; retrying");
            }
            has_failed = failure.is_some();
            sleep(RETRY).await;
        }
    }

    fn supervise_once(&self) -> Result<()> {
        // A pair's member closes the port itself.
        if self.config.pair.is_none() {
            stopping::withdraw_if_shut_down(&self.config)?;
        }
        let pool = self.state.lock().open.clone();
        let late = pool.and_then(|pool| pool.late_work());
        let file = self.door.late_work_file();
        if late == fs::read_to_string(&file).ok() {
            return Ok(());
        }
        let stored = match late {
            Some(why) => fs::write(&file, why),
            None => fs::remove_file(&file),
        };
        Ok(stored.map_err(at(&file))?)
    }

    async fn accept(self: Arc<Self>, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((login, _)) if self.clone().admits(&login).await => {
                    let owner = self.clone();
                    tokio::spawn(async move {
                        owner
                            .greet(login)
                            .await
                            .inspect_err(|error| tracing::debug!(%error, "a login has ended"))
                    });
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a login");
                    sleep(RETRY).await;
                }
            }
        }
    }

    async fn admits(self: Arc<Self>, login: &UnixStream) -> bool {
        let Ok(caller) = login.peer_cred().map(|found| found.uid()) else { return false };
        if [Some(0), Some(rustix::process::geteuid().as_raw()), self.user_id.get().copied()]
            .contains(&Some(caller))
        {
            return true;
        }
        // Set-up may create the user after the service has started.
        let Some(user) = self.door.user.clone().filter(|_| self.user_id.get().is_none()) else {
            return false;
        };
        let found = spawn_blocking(move || tool("id", &["-u", &user]).ok()?.parse().ok()).await;
        found.ok().flatten().is_some_and(|id| *self.user_id.get_or_init(|| id) == caller)
    }

    /// The first line is the greeting, or else the reason why there is none.
    async fn greet(self: Arc<Self>, mut login: UnixStream) -> io::Result<()> {
        let greeting = format!("{GREETING}\n");
        if self.config.pair.is_none() {
            return match self.pool().await {
                Ok(pool) => {
                    login.write_all(greeting.as_bytes()).await?;
                    serve_until_closed(pool, Vec::new(), login).await
                }
                Err(error) => login.write_all(format!("{error}\n").as_bytes()).await,
            };
        }
        login.write_all(greeting.as_bytes()).await?;
        // A forced command has no arguments, so the first bytes say whether the login is about the pair or the pool.
        let mut start = vec![0; PAIR_LOGIN.len()];
        login.read_exact(&mut start).await?;
        if start == PAIR_LOGIN {
            return pair::relay(&self.config, login).await;
        }
        serve_until_closed(self.pool().await?, start, login).await
    }

    async fn pool(self: Arc<Self>) -> Result<Arc<Pool>> {
        spawn_blocking(move || self.open()).await.map_err(io::Error::other)?
    }

    fn open(&self) -> Result<Arc<Pool>> {
        let hangs =
            || PoolError::Failed("the pool's disk does not answer; see the server's kernel log".to_owned());
        let _opening = self.opening.try_lock_for(OPENING_TIMEOUT).ok_or_else(hangs)?;
        if let Some(pool) = self.state.lock().allowed()?.clone() {
            return Ok(pool);
        }
        let read = self.read.clone();
        let pool = Arc::new(Pool::open(self.config.clone())?.following(move || read()));
        let mut state = self.state.lock();
        let place = state.allowed()?;
        pool.start_background()?;
        Ok(place.insert(pool).clone())
    }

    /// This server of a pair has the pool now.
    pub(crate) fn allow(&self) {
        self.state.lock().may_open = true;
    }

    /// When the write began by which the pool probes its disk, unless that has completed.
    pub(crate) fn probing_since(&self) -> Option<Instant> {
        self.state.lock().open.as_ref()?.health.probing_since()
    }

    /// From now on no request begins, and no caller gets an answer. It never waits for the disk.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.may_open = false;
        let pool = state.open.take().inspect(|pool| pool.close());
        state.closed.extend(pool);
    }

    /// Waits for the changes that were running at [`Owner::close`]: one of them could make an export.
    pub(crate) fn await_closed(&self, limit: Duration) -> io::Result<()> {
        let (closed, deadline) = (self.state.lock().closed.clone(), Instant::now() + limit);
        if !closed.iter().all(|pool| pool.turns.await_last(deadline)) {
            return Err(io::Error::other("a change of the pool is still waiting for the disk"));
        }
        self.state.lock().closed.retain(|pool| !closed.iter().any(|ended| Arc::ptr_eq(pool, ended)));
        Ok(())
    }
}

impl State {
    fn allowed(&mut self) -> Result<&mut Option<Arc<Pool>>> {
        self.may_open.then_some(&mut self.open).ok_or_else(pair::not_primary)
    }
}

/// A pool of this machine, which may be one server of a pair.
impl Pool {
    /// Makes the configured directory a pool. Returns false if it is one already.
    pub fn init(config: &ServerConfig) -> Result<bool> {
        register_with_pair(config)?;
        let kind = file_system::probe(config)?;
        if config.simulated_nvmet.is_none() && !Self::exists(config)? {
            kind.check_for_new_pool(&config.directory)?;
        }
        Self::init_on(&System::of(config), config)
    }

    pub fn open(config: ServerConfig) -> Result<Self> {
        let registration = register_with_pair(&config)?;
        Ok(Self::open_on(&System::of(&config), config)?.holding(registration))
    }
}

/// Marks this process as one to end before a pair unmounts the pool. Fails on a server of a pair that does not have the pool.
fn register_with_pair(config: &ServerConfig) -> Result<Option<Hold>> {
    if config.pair.is_none() {
        return Ok(None);
    }
    let registration = PairFiles::of(config).register_user()?;
    if !file_system::is_mount_point(&config.directory) {
        return Err(pair::not_primary());
    }
    Ok(Some(Box::new(registration)))
}

/// `start` was read from the login already.
async fn serve_until_closed(pool: Arc<Pool>, start: Vec<u8>, login: UnixStream) -> io::Result<()> {
    let socket = std::os::unix::net::UnixStream::from(login.as_fd().try_clone_to_owned()?);
    let (closed, (input, output)) = (pool.closed.clone(), login.into_split());
    let served = closed.run_until_cancelled(serve(pool, join(Cursor::new(start).chain(input), output))).await;
    // The connection has a task of its own.
    socket.shutdown(Shutdown::Both)?;
    served.transpose().map(drop).map_err(io::Error::other)
}
