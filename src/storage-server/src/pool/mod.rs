//! The pool and its fence. Public methods take a turn, and everything is on disk before they return.
//!
//! - `turns`, `changes`, `identity`: who may change what, and in which order
//! - `index`, `patrol`, `space`, `inventory`: what the pool has, and how that is kept up to date
//! - `volumes`, `copies`, `exports`, `keys`, `strays`, `second_key`: the changes themselves
//! - `background`, `rounds`, `health`, `chores`, `preallocation`, `thinning`: what the server does on its own
//! - `guard`, `victims`, `expendable`, `restores`: what is given up when space runs short
//! - `trash`, `trashed`, `emptying`: deleted volumes

mod background;
mod changes;
#[path = "volumes/chores.rs"]
mod chores;
mod copies;
#[path = "trash/emptying.rs"]
mod emptying;
#[path = "guard/expendable.rs"]
mod expendable;
mod exports;
#[path = "copies/forecast.rs"]
mod forecast;
mod guard;
mod health;
#[path = "fence.rs"]
mod identity;
#[path = "index/entries.rs"]
mod index;
mod inventory;
#[path = "exports/hosts.rs"]
mod keys;
mod ledger_backups;
#[path = "index/mod.rs"]
mod patrol;
#[path = "volumes/preallocation.rs"]
mod preallocation;
#[path = "guard/restores.rs"]
mod restores;
mod rounds;
mod second_key;
mod space;
#[path = "exports/strays.rs"]
mod strays;
#[path = "volumes/thinning.rs"]
mod thinning;
mod trash;
#[path = "index/trashed.rs"]
mod trashed;
mod turns;
#[path = "guard/victims.rs"]
mod victims;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};

use appliance::{BackendError, Claimant, FenceNumber};
use parking_lot::Mutex;
use state_machine::Nqn;
use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::config::ServerConfig;
use crate::error::{PoolError, Result};
use crate::file_system;
use crate::nvmet::Nvmet;
use crate::pair::{self, PairFiles};
use crate::platform::{Hold, Platform};
use crate::records::Records;
use crate::settings::Settings;
use crate::store::Store;
use crate::witness::Witness;
use crate::workers::Workers;
pub use changes::{Change, Changed};
use chores::Chores;
use copies::Prepared;
pub use copies::{PreparedCopy, Purpose};
use emptying::Emptying;
pub use exports::Restored;
pub use guard::Guard;
use health::Health;
use index::Index;
use patrol::Patrol;
use restores::Measurements;
use rounds::Rounds;
pub(crate) use space::size;
use turns::{Scope, Turns};

#[derive(Debug)]
pub struct Pool {
    pub(crate) config: Settings,
    pub(crate) records: Records,
    pub(crate) nvmet: Nvmet,
    pub(crate) witness: Witness,
    store: Arc<dyn Store>,
    turns: Turns,
    index: Mutex<Index>,
    patrol: Mutex<Patrol>,
    is_patrolled: AtomicBool,
    health: Mutex<Health>,
    rounds: Rounds,
    pub(crate) workers: Workers,
    pub(crate) admission: Admission,
    pub(crate) closed: CancellationToken,
    /// Done when this process has looked at the files that were attached before it started.
    provided: Once,
    /// A failing device was tried.
    can_give_up: AtomicBool,
    /// Hosts that may have lost their last export, until the patrol has looked.
    later_hosts: Mutex<BTreeSet<Nqn>>,
    has_swept_hosts: AtomicBool,
    /// Copies that wait for their change, by handle.
    prepared: Mutex<BTreeMap<u64, Prepared>>,
    chores: Chores,
    restores: Measurements,
    emptying: Emptying,
    /// Marks this process as one to end before a pair unmounts the pool.
    _registration: Option<Hold>,
}

impl Pool {
    /// Makes the configured directory a pool. Returns false if it is one already.
    pub fn init(config: &ServerConfig) -> Result<bool> {
        if config.pair.is_some() {
            open_on_pair(config)?;
        }
        let kind = file_system::probe(config)?;
        if config.simulated_nvmet.is_none() && !Self::exists(config)? {
            kind.check_for_new_pool(&config.directory)?;
        }
        Records::create(config, &Platform::of(config))
    }

    pub fn exists(config: &ServerConfig) -> Result<bool> {
        Records::exist(config, &Platform::of(config))
    }

    pub fn open(config: ServerConfig) -> Result<Self> {
        let _registration = config.pair.as_ref().map(|_| open_on_pair(&config)).transpose()?;
        Ok(Self { _registration, ..Self::open_on(&Platform::of(&config), config)? })
    }

    /// [`Pool::init`] on another machine than this one, without its checks.
    pub fn init_on(platform: &Platform, config: &ServerConfig) -> Result<bool> {
        Records::create(config, platform)
    }

    pub fn open_on(platform: &Platform, config: ServerConfig) -> Result<Self> {
        Ok(Self {
            records: Records::open(&config, platform)?,
            nvmet: Nvmet::open(&config, platform)?,
            witness: Witness::of(&config, platform),
            store: platform.store.clone(),
            config: Settings::new(config),
            turns: Turns::default(),
            index: Mutex::default(),
            patrol: Mutex::default(),
            is_patrolled: AtomicBool::default(),
            health: Mutex::default(),
            rounds: Rounds::default(),
            workers: Workers::default(),
            admission: Admission::default(),
            closed: CancellationToken::new(),
            provided: Once::new(),
            can_give_up: AtomicBool::default(),
            later_hosts: Mutex::default(),
            has_swept_hosts: AtomicBool::default(),
            prepared: Mutex::default(),
            chores: Chores::default(),
            restores: Measurements::default(),
            emptying: Emptying::default(),
            _registration: None,
        })
    }

    /// Makes each request that depends on a setting call `read` first, which returns the present settings or their mistakes.
    pub fn following(
        mut self,
        read: impl Fn() -> Result<ServerConfig, Vec<String>> + Send + Sync + 'static,
    ) -> Self {
        self.config.follow(Arc::new(read));
        self
    }

    /// Ends the background work and each request that waits. No caller gets an answer any more.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    pub fn fence(&self) -> Result<FenceNumber, BackendError> {
        let _turn = self.turn(Scope::NOTHING)?;
        Ok(self.records.fence()?.max(self.witness.floor(&self.records.identity()?)))
    }

    /// [`Pool::raise_fence_for`] a caller that names no cluster, which only a pool without an owner admits.
    pub fn raise_fence(&self, to: FenceNumber) -> Result<FenceNumber, BackendError> {
        self.raise_fence_for(None, to)
    }

    /// Raises the fence number, unless it is higher already. Returns the present one, when all earlier changes have ended.
    pub fn raise_fence_for(
        &self,
        claimant: Option<&Claimant>,
        to: FenceNumber,
    ) -> Result<FenceNumber, BackendError> {
        let (turn, before) = self.join_queue(Scope::EVERYTHING, || self.pass_fence(claimant, to))?;
        turn.wait()?;
        self.records.sync_fence().map_err(not_stored)?;
        self.records.fill_ballast();
        drop(turn);
        if !self.is_patrolled() {
            self.complete_index()?;
            self.renew_provisions();
        }
        Ok(before.max(to))
    }

    /// Admits the caller and raises the number, as the caller joins the queue. Returns the number before.
    fn pass_fence(&self, claimant: Option<&Claimant>, to: FenceNumber) -> Result<FenceNumber, BackendError> {
        let before = self.admit(claimant)?;
        if to > before {
            self.records.write_fence(to).map_err(not_stored)?;
        }
        Ok(before)
    }
}

/// No error is final before the number is stored: an earlier attempt could still take effect.
fn not_stored(error: PoolError) -> BackendError {
    BackendError::unavailable(format!("cannot store the fence number: {error}"))
}

fn open_on_pair(config: &ServerConfig) -> Result<Hold> {
    let registration: Hold = Box::new(PairFiles::of(config).register_user()?);
    file_system::is_mount_point(&config.directory).then_some(registration).ok_or_else(pair::not_primary)
}
