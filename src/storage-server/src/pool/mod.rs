//! The pool, its lock and its fence. Public methods take the lock, and everything is on disk before they return.

mod changes;
mod chores;
mod copies;
mod expendable;
mod exports;
mod identity;
mod inventory;
mod keys;
mod ledger_backups;
mod preallocation;
mod restores;
mod second_key;
mod space;
mod strays;
mod thinning;
mod volumes;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Mutex, Once};

use appliance::{BackendError, Claimant, FenceNumber};

use crate::config::ServerConfig;
use crate::file_system;
use crate::nvmet::Nvmet;
use crate::pair::PairFiles;
use crate::records::Records;
use crate::settings::Settings;
use crate::store::{Files, Store};
use crate::witness::Witness;
pub use changes::{Change, Changed};
use chores::Chores;
use copies::Prepared;
pub use copies::{PreparedCopy, Purpose};
pub use exports::Restored;
use restores::Measurements;
use space::Space;
pub(crate) use space::size;

#[derive(Debug)]
pub struct Pool {
    pub(crate) config: Settings,
    pub(crate) records: Records,
    pub(crate) nvmet: Nvmet,
    store: Box<dyn Store>,
    witness: Witness,
    /// Done when this process has looked at the files that were attached before it started.
    provided: Once,
    /// The space after the change with this number, so that a series of creations does not read all records each time.
    space: Mutex<Option<(FenceNumber, Space)>>,
    /// Copies that wait for their change, by handle.
    prepared: Mutex<BTreeMap<u64, Prepared>>,
    chores: Chores,
    restores: Measurements,
    /// Marks this process as one to end before a pair unmounts the pool.
    _registration: Option<File>,
}

impl Pool {
    /// Makes the configured directory a pool. Returns false if it is one already.
    pub fn init(config: &ServerConfig) -> io::Result<bool> {
        if config.pair.is_some() {
            open_on_pair(config)?;
        }
        let kind = file_system::probe(config)?;
        if config.simulated_nvmet.is_none() && !Records::exist(&config.directory)? {
            kind.check_for_new_pool(&config.directory)?;
        }
        Records::create(&config.directory)
    }

    pub fn exists(config: &ServerConfig) -> io::Result<bool> {
        Records::exist(&config.directory)
    }

    pub fn open(config: ServerConfig) -> io::Result<Self> {
        let _registration = config.pair.as_ref().map(|_| open_on_pair(&config)).transpose()?;
        let (records, nvmet) = (Records::open(&config.directory)?, Nvmet::open(&config)?);
        let (store, witness) = (Box::new(Files::of(&config)), Witness::of(&config));
        let (config, provided) = (Settings::new(config), Once::new());
        Ok(Self {
            config,
            records,
            nvmet,
            store,
            witness,
            provided,
            space: Mutex::default(),
            prepared: Mutex::default(),
            chores: Chores::default(),
            restores: Measurements::default(),
            _registration,
        })
    }

    /// Makes each request that depends on a setting call `read` first, which returns the present settings or their mistakes.
    pub fn following(
        mut self,
        read: impl Fn() -> Result<ServerConfig, Vec<String>> + Send + Sync + 'static,
    ) -> Self {
        self.config.follow(Box::new(read));
        self
    }

    pub fn fence(&self) -> Result<FenceNumber, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        Ok(self.records.fence()?.max(self.witness.floor(&self.records.identity()?)))
    }

    /// [`Pool::raise_fence_for`] a caller that names no cluster, which only a pool without an owner admits.
    pub fn raise_fence(&self, to: FenceNumber) -> Result<FenceNumber, BackendError> {
        self.raise_fence_for(None, to)
    }

    /// Raises the fence number, unless it is higher already. Returns the present one.
    pub fn raise_fence_for(
        &self,
        claimant: Option<&Claimant>,
        to: FenceNumber,
    ) -> Result<FenceNumber, BackendError> {
        let _lock = self.records.lock()?;
        self.admit(claimant)?;
        let number = self.records.fence()?.max(to);
        self.records.store_fence(number)?;
        self.renew_provisions();
        Ok(number)
    }

    /// No error is final before the number is stored: an earlier attempt could still take effect.
    fn store_fence(&self, number: FenceNumber) -> Result<(), BackendError> {
        let failed =
            |error| BackendError::Unavailable { reason: format!("cannot store the fence number: {error}") };
        self.records.store_fence(number).map_err(failed)
    }
}

fn open_on_pair(config: &ServerConfig) -> io::Result<File> {
    let registration = PairFiles::of(config).register_user()?;
    let elsewhere =
        || io::Error::other("only the primary of a pair has the pool; `ctl pair` shows which server that is");
    file_system::is_mount_point(&config.directory).then_some(registration).ok_or_else(elsewhere)
}
