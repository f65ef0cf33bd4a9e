//! The pool, its lock and its fence. Public methods take the lock, and everything is on disk before they return.

mod chores;
mod copies;
mod exports;
mod identity;
mod inventory;
mod keys;
mod preallocation;
mod space;
mod strays;
mod thinning;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, Once};

use appliance::{
    BackendError, Claimant, DiskSpec, ExportId, ExportSpec, FenceNumber, Host, KeyChange, SnapshotSpec,
};
use state_machine::{AppliancePath, NodeId, Nqn, VolumeId};

use crate::config::ServerConfig;
use crate::file_system;
use crate::nvmet::Nvmet;
use crate::records::Records;
use crate::settings::Settings;
use crate::store::{Files, Store};
use crate::witness::Witness;
pub(crate) use chores::Chore;
use chores::Chores;
use copies::Prepared;
pub use copies::PreparedCopy;
pub use exports::Restored;
use space::Space;
pub(crate) use space::size;

/// What a controller can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Create(DiskSpec),
    Export(DiskSpec),
    Resize(DiskSpec),
    Remove(VolumeId, AppliancePath),
    Attach(DiskSpec, ExportSpec),
    Cut(VolumeId, NodeId, Nqn),
    EndExport(ExportId),
    ConfirmExports(BTreeSet<ExportId>),
    Key(Host, KeyChange),
    /// With the handle of a [`PreparedCopy`], unless the volume exists already.
    CloneVolume(DiskSpec, Option<u64>),
    CreateSnapshot(SnapshotSpec, Option<u64>),
    RemoveSnapshot(SnapshotSpec),
}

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
}

impl Pool {
    /// Makes the configured directory a pool. Returns false if it is one already.
    pub fn init(config: &ServerConfig) -> io::Result<bool> {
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

    /// [`Pool::change_for`] such a caller.
    pub fn change(&self, number: FenceNumber, change: &Change) -> Result<Option<FenceNumber>, BackendError> {
        self.change_for(None, number, change)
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

    /// Makes a change if `number` is higher than all before it. Otherwise changes nothing, and returns the stored number.
    pub fn change_for(
        &self,
        claimant: Option<&Claimant>,
        number: FenceNumber,
        change: &Change,
    ) -> Result<Option<FenceNumber>, BackendError> {
        let _lock = self.records.lock()?;
        self.admit(claimant)?;
        let stored = self.records.fence()?;
        if number <= stored {
            return Ok(Some(stored));
        }
        self.store_fence(number)?;
        let mut space = self.space_after(stored);
        match change {
            Change::Create(spec) => self.create(spec, &mut space)?,
            Change::Export(spec) => self.export_again(spec)?,
            Change::Resize(spec) => self.resize(spec, &mut space)?,
            Change::Remove(volume, directory) => {
                space = None;
                self.remove(volume, directory)?;
            }
            Change::Attach(spec, export) => self.attach(spec, export)?,
            Change::Cut(volume, node, nqn) => {
                self.cut(volume, node, nqn).and_then(|()| self.after_cut(number))?
            }
            Change::EndExport(export) => self.end_export(export).and_then(|()| self.after_cut(number))?,
            Change::ConfirmExports(counted) => self.confirm(counted, number)?,
            Change::Key(host, change) => self.change_key(host, change)?,
            Change::CloneVolume(spec, handle) => self.clone_volume(spec, *handle, &mut space)?,
            Change::CreateSnapshot(spec, handle) => self.create_snapshot(spec, *handle, &mut space)?,
            Change::RemoveSnapshot(spec) => {
                space = None;
                self.records.with_room(|| self.remove_snapshot(spec))?;
            }
        }
        self.remember_space(number, space);
        self.records.fill_ballast();
        change.log(number);
        Ok(None)
    }
}

impl Change {
    /// What the change leaves to be done in the background, if it has ended with `result`.
    pub(crate) fn chore<T>(&self, result: &Result<T, BackendError>) -> Option<(&VolumeId, Chore)> {
        match (self, result) {
            (Self::Cut(volume, ..), Ok(_)) => Some((volume, Chore::Thin { start: 0 })),
            (
                Self::Create(spec) | Self::CloneVolume(spec, _) | Self::Resize(spec) | Self::Attach(spec, _),
                Err(BackendError::Unfinished { .. }),
            ) => Some((&spec.volume, Chore::Preallocate)),
            _ => None,
        }
    }

    /// Called under the lock, so that the logs of all processes together have the changes in their order.
    fn log(&self, number: FenceNumber) {
        let of_snapshot = |change: &str, spec: &SnapshotSpec| {
            tracing::info!(change, snapshot = %spec.id, fence = number.raw(), "change completed");
        };
        let (change, volume, node) = match self {
            Self::Create(spec) => ("create", Some(&spec.volume), None),
            Self::Export(spec) => ("export", Some(&spec.volume), None),
            Self::Resize(spec) => ("resize", Some(&spec.volume), None),
            Self::Remove(volume, _) => ("remove", Some(volume), None),
            Self::Attach(spec, export) => ("attach", Some(&spec.volume), Some(&export.host.node)),
            Self::Cut(volume, node, _) => ("cut", Some(volume), Some(node)),
            Self::EndExport(export) => ("end export", Some(&export.volume), None),
            Self::ConfirmExports(_) => ("confirm exports", None, None),
            Self::Key(host, _) => ("key", None, Some(&host.node)),
            Self::CloneVolume(spec, _) => ("clone", Some(&spec.volume), None),
            Self::CreateSnapshot(spec, _) => return of_snapshot("snapshot", spec),
            Self::RemoveSnapshot(spec) => return of_snapshot("remove snapshot", spec),
        };
        let (volume, node) = (volume.map(VolumeId::as_str), node.map(NodeId::as_str));
        tracing::info!(change, volume, node, fence = number.raw(), "change completed");
    }
}
