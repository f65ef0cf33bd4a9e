//! The pool. [`Pool`] only orders the steps of a request across its parts (`changes`, `requests`, `inventory`, `background`).
//! Everything is on disk before a request returns.
//!
//! Each part owns its state and its locks, and uses only parts above it:
//!
//! | Part | Subject |
//! |---|---|
//! | `usage`, `images` | the thresholds of the file system; whether an image matches its record |
//! | `turns`, `fence` | in which order the pool is changed, and by whom |
//! | `health`, `rounds` | whether the disk and the background tasks work |
//! | `index` | what the pool has, and how that is kept up to date |
//! | `census` | the blocks of snapshots and trash, each counted once |
//! | `trash` | deleted volumes and snapshots, and replaced data |
//! | `space` | what is promised, and what can still be |
//! | `exports` | the kernel's exports, with their hosts and keys |
//! | `second_key` | what is checked before data is removed or an export ends |
//! | `succession` | what a new cluster or a new system needs to know |
//! | `volumes` | volumes, with their preallocation and thinning |
//! | `copies` | the copies for clones, snapshots and replacements, and the snapshots |
//! | `guard` | what is given up when space runs short |
//! | `upkeep` | new blocks for volumes in use: their defragmentation, and the filling of preallocated ones |
//!
//! # The order of locks
//!
//! A thread waits for a lock only while it holds none that is further down in this list. `records`, `nvmet` and `witness` have
//! mutexes of their own, under which they call no part.
//!
//! 1. The lock for a chore, or that for a group's pause (`records/locks.rs`).
//! 2. The locks of images, for a copy or a preallocation. A change does not wait for them, but is refused. The upkeep shares them
//!    with changes, and never waits for them.
//! 3. One turn, which includes the lock between processes.
//! 4. The index's `patrol`, or the trash's `leaving`, but never both.
//! 5. The census's register, and not across IO.
//! 6. Any other mutex of a part, one at a time, and not across IO.

mod background;
mod census;
mod changes;
mod copies;
mod exports;
mod fence;
mod guard;
mod health;
mod images;
mod index;
mod inventory;
mod requests;
mod rounds;
mod second_key;
mod space;
mod succession;
mod trash;
mod turns;
mod upkeep;
mod usage;
mod volumes;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::config::ServerConfig;
use crate::error::Result;
use crate::nvmet::Nvmet;
use crate::records::Records;
use crate::service::Workers;
use crate::settings::Settings;
use crate::store::Store;
use crate::system::{Hold, System};
use crate::witness::Witness;
use census::Census;
pub use changes::{Change, Changed};
use copies::{Copies, Replacements, Snapshots};
pub use copies::{PreparedCopy, Purpose};
pub use exports::Restored;
use exports::{Exports, Hosts};
use fence::Fence;
pub use guard::Guard;
use guard::{Expendables, Restores};
use health::Health;
use images::Images;
use index::Index;
use rounds::Rounds;
use second_key::SecondKey;
use space::Space;
use succession::Succession;
use trash::Trash;
use turns::Turns;
use upkeep::Upkeep;
pub(crate) use usage::size;
use volumes::{Chores, Volumes};

#[derive(Debug)]
pub struct Pool {
    pub(crate) config: Arc<Settings>,
    pub(crate) records: Arc<Records>,
    pub(crate) nvmet: Arc<Nvmet>,
    pub(crate) witness: Arc<Witness>,
    pub(crate) images: Images,
    pub(crate) turns: Arc<Turns>,
    fence: Fence,
    pub(crate) health: Health,
    rounds: Rounds,
    pub(crate) index: Arc<Index>,
    census: Arc<Census>,
    pub(crate) trash: Arc<Trash>,
    pub(crate) space: Arc<Space>,
    pub(crate) hosts: Arc<Hosts>,
    pub(crate) exports: Arc<Exports>,
    second_key: SecondKey,
    pub(crate) succession: Succession,
    volumes: Arc<Volumes>,
    chores: Arc<Chores>,
    copies: Arc<Copies>,
    snapshots: Snapshots,
    replacements: Replacements,
    pub(crate) expendables: Expendables,
    restores: Restores,
    pub(crate) upkeep: Option<Upkeep>,
    pub(crate) workers: Workers,
    pub(crate) admission: Admission,
    pub(crate) closed: CancellationToken,
}

/// What several parts need. It lasts only while the pool is opened: each part keeps what it uses.
#[derive(Clone)]
struct Shared {
    config: Arc<Settings>,
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    nvmet: Arc<Nvmet>,
    witness: Arc<Witness>,
    turns: Arc<Turns>,
}

impl Pool {
    pub fn exists(config: &ServerConfig) -> Result<bool> {
        Records::exist(config, &System::of(config))
    }

    /// The settings with which the pool in this directory was last used by its cluster.
    pub fn kept_settings(config: &ServerConfig) -> Result<Option<ServerConfig>> {
        Records::open(config, &System::of(config))?.settings()
    }

    /// [`Pool::init`] on another machine than this one, without its checks.
    pub fn init_on(system: &System, config: &ServerConfig) -> Result<bool> {
        Records::create(config, system)
    }

    pub fn open_on(system: &System, config: ServerConfig) -> Result<Self> {
        let records = Arc::new(Records::open(&config, system)?);
        let shared = Shared {
            store: system.store.clone(),
            images: Images::new(records.clone(), system.store.clone()),
            nvmet: Arc::new(Nvmet::open(&config, system)?),
            witness: Arc::new(Witness::of(&config, system)),
            turns: Arc::new(Turns::new(records.clone())),
            config: Arc::new(Settings::new(config)),
            records,
        };
        let closed = CancellationToken::new();
        let index = Arc::new(Index::new(&shared));
        let census = Arc::new(Census::new(&shared, index.clone()));
        let trash = Arc::new(Trash::new(&shared, index.clone(), census.clone()));
        let space = Arc::new(Space::new(&shared, index.clone(), census.clone(), trash.clone()));
        let hosts = Arc::new(Hosts::new(&shared, index.clone()));
        let exports = Arc::new(Exports::new(&shared, index.clone(), hosts.clone()));
        let volumes =
            Arc::new(Volumes::new(&shared, index.clone(), space.clone(), trash.clone(), exports.clone()));
        let copies = Arc::new(Copies::new(&shared, index.clone(), census.clone(), space.clone()));
        Ok(Self {
            fence: Fence::new(&shared),
            health: Health::new(shared.records.clone()),
            rounds: Rounds::default(),
            second_key: SecondKey::new(&shared, exports.clone()),
            succession: Succession::new(&shared, exports.clone()),
            chores: Arc::new(Chores::new(volumes.clone(), closed.clone())),
            snapshots: Snapshots::new(&shared, trash.clone(), exports.clone(), copies.clone()),
            replacements: Replacements::new(&shared, trash.clone(), exports.clone(), copies.clone()),
            expendables: Expendables::new(
                &shared,
                index.clone(),
                space.clone(),
                exports.clone(),
                copies.clone(),
            ),
            restores: Restores::new(&shared, index.clone(), space.clone(), exports.clone()),
            upkeep: Upkeep::new(&shared, index.clone(), census.clone(), space.clone(), exports.clone()),
            config: shared.config,
            records: shared.records,
            nvmet: shared.nvmet,
            witness: shared.witness,
            images: shared.images,
            turns: shared.turns,
            index,
            census,
            trash,
            space,
            hosts,
            exports,
            volumes,
            copies,
            workers: Workers::default(),
            admission: Admission::default(),
            closed,
        })
    }

    /// For tests and the simulator: a changing request panics if it leaves the index different from the files.
    pub fn auditing(self) -> Self {
        self.index.start_auditing();
        self
    }

    /// Keeps `held` for as long as the pool is open, or a copy or a chore that outlives it.
    pub(crate) fn holding(self, held: Option<Hold>) -> Self {
        self.records.keep(held);
        self
    }

    /// Makes each request that depends on a setting call `read` first, which returns the present settings or their mistakes.
    pub fn following(
        self,
        read: impl Fn() -> Result<ServerConfig, Vec<String>> + Send + Sync + 'static,
    ) -> Self {
        self.config.follow(Arc::new(read));
        self
    }

    /// Ends the background work and each request that waits. No caller gets an answer any more.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }
}
