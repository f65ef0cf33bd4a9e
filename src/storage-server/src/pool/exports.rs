//! One export for each attachment. Its record is made before its subsystem and removed after it, so the records name everything
//! that a node may be connected to.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use backend::rules::check_export;
use backend::{BackendError, DiskSpec, ExportSpec, ExportStatus};
use state_machine::{NodeId, Nqn, VolumeId};

use super::Pool;
use crate::durable::{at, names};
use crate::nvmet::conflict;
use crate::records::ExportRecord;

/// The result of [`Pool::restore`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The number of exports that were missing and exist now.
    pub exports: usize,
    /// Why the others are still missing.
    pub problems: Vec<String>,
}

impl Restored {
    fn note<T>(&mut self, result: io::Result<T>) -> Option<T> {
        result.map_err(|error| self.problems.push(error.to_string())).ok()
    }
}

impl Pool {
    /// Creates all exports that the kernel does not have, as after a reboot. A damaged volume does not stop the others.
    pub fn restore(&self) -> io::Result<Restored> {
        let _lock = self.records.lock()?;
        let mut restored = Restored::default();
        let mut missing: Vec<_> =
            self.records.exports()?.filter_map(|read| restored.note(read)).flatten().collect();
        missing.retain(|export| {
            !self.nvmet.is_offered(&export.nqn) && restored.note(self.prepare(export)).is_some()
        });
        self.nvmet.with_port_blocked(|| {
            self.nvmet.make_port()?;
            if let Err(error) = missing.iter().try_for_each(|export| self.nvmet.offer(&export.nqn)) {
                // A port counts as restored, and the next attachment would open it without the others.
                self.nvmet.remove_port()?;
                return Err(error);
            }
            Ok(Restored { exports: missing.len(), ..restored })
        })?
    }

    /// Removes all exports from the kernel, so that the pool can be unmounted. Nodes wait for [`Pool::restore`].
    pub fn stop(&self) -> io::Result<()> {
        let _lock = self.records.lock()?;
        let exports = self.records.all_exports()?;
        self.nvmet.with_port_blocked(|| {
            exports.iter().try_for_each(|export| self.nvmet.withdraw(&export.nqn))?;
            self.nvmet.remove_port()
        })?
    }

    pub fn exports(&self, volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        let exports =
            volume.map_or_else(|| self.records.all_exports(), |volume| self.records.exports_of(volume))?;
        let status = |export: ExportRecord| {
            let is_authenticated = self.records.host(&export.host)?.is_some_and(|host| host.key.is_some());
            Ok(ExportStatus { volume: export.volume, generation: export.generation, is_authenticated })
        };
        exports.into_iter().map(status).collect()
    }

    pub(super) fn attach(&self, spec: &DiskSpec, wanted: &ExportSpec) -> Result<(), BackendError> {
        self.check_port_of(spec)?;
        check_export(spec, &self.find(&spec.volume, &spec.directory)?)?;
        let file = self.records.path(&spec.file_path());
        let export = ExportRecord {
            volume: spec.volume.clone(),
            generation: wanted.generation,
            nqn: wanted.nqn.clone(),
            node: wanted.host.node.clone(),
            host: wanted.host.nqn.clone(),
            inode: fs::metadata(&file).map_err(at(&file))?.ino(),
        };
        let present = self.records.exports_of(&spec.volume)?;
        self.check_attach(&export, &present, &file)?;
        if let Some(ExportRecord { volume, node, .. }) =
            present.iter().find(|other| !wanted.attached.contains(&other.node))
        {
            return Err(conflict(format!(
                "{volume} has an export that is not in the ledger; if node {node} does not need it, run \
                 `rds-csi storage-server cut {volume} {node}` on the server"
            ))
            .into());
        }
        self.check_restored()?;
        self.admit_host(&wanted.host)?;
        let before = present.iter().find(|other| other.generation == export.generation);
        let former_host = before.map(|before| &before.host).filter(|host| **host != export.host);
        if former_host.is_some() {
            self.nvmet.withdraw(&export.nqn)?;
        }
        let exported = self.records.store_export(&export).and_then(|()| self.offer(&export));
        if exported.is_err() && before.is_none() {
            self.nvmet.withdraw(&export.nqn)?;
            self.records.remove_export(&export)?;
            self.release_host(&export.host);
        }
        if let Some(host) = former_host {
            self.release_host(host);
        }
        Ok(exported?)
    }

    fn check_attach(&self, export: &ExportRecord, present: &[ExportRecord], file: &Path) -> io::Result<()> {
        let ExportRecord { volume, generation, .. } = export;
        // Only a ledger that was restored from a backup asks for these. The node that was cut off may still reconnect.
        let is_of_another = |other: &ExportRecord| {
            other.generation == *generation && (other.node != export.node || other.nqn != export.nqn)
        };
        if self.records.was_cut(volume, *generation)? || present.iter().any(is_of_another) {
            return Err(conflict(format!(
                "attachment {generation} of {volume} existed before; delete the pod, so that the volume is attached again"
            )));
        }
        if let Some(other) =
            present.iter().find(|other| other.inode != export.inode && self.nvmet.is_offered(&other.nqn))
        {
            return Err(conflict(format!(
                "the file {} was replaced, and node {} still uses the old one; detach the volume there first",
                file.display(),
                other.node
            )));
        }
        if self.config.simulated_nvmet.is_none() {
            check_no_loop_device(file)?;
        }
        self.nvmet.check_owner(&export.nqn)
    }

    /// The first export opens the port. Before a restore, the hosts of all others would be refused there, and give up.
    pub(super) fn check_restored(&self) -> io::Result<()> {
        if !self.nvmet.has_port() && !self.records.all_exports()?.is_empty() {
            return Err(io::Error::other(
                "the server has not restored its exports yet; if it has booted, run `systemctl restart rds-csi-exports` there",
            ));
        }
        self.nvmet.make_port()
    }

    /// Creates the exports of a volume that the kernel does not have.
    pub(super) fn export_again(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        check_export(spec, &self.find(&spec.volume, &spec.directory)?)?;
        self.records.exports_of(&spec.volume)?.iter().try_for_each(|export| Ok(self.offer(export)?))
    }

    pub(super) fn offer(&self, export: &ExportRecord) -> io::Result<()> {
        if self.nvmet.is_offered(&export.nqn) {
            return Ok(());
        }
        self.check_restored()?;
        self.prepare(export)?;
        self.nvmet.offer(&export.nqn)
    }

    /// Does everything but the link to the port. The key comes first: a host without one needs no authentication.
    fn prepare(&self, export: &ExportRecord) -> io::Result<()> {
        let volume = self.records.volume(&export.volume)?;
        let volume = volume.ok_or_else(|| conflict(format!("the record of {} is missing", export.volume)))?;
        let inode = self.intact_file(&volume)?.ino();
        if inode != export.inode {
            // The pool was copied to another disk.
            self.records.store_export(&ExportRecord { inode, ..export.clone() })?;
        }
        self.load_host(&export.host)?;
        self.nvmet.make(&export.nqn, &self.records.file_of(&volume), &export.host)
    }

    pub(super) fn cut(&self, volume: &VolumeId, node: &NodeId, nqn: &Nqn) -> io::Result<()> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.records.exports_of(volume)?.into_iter().partition(|export| export.node == *node);
        self.end_exports(volume, &own)?;
        // The proof must also hold if the record was deleted by hand.
        if others.iter().all(|other| other.nqn != *nqn) && !self.nvmet.is_foreign(nqn)? {
            self.nvmet.withdraw(nqn)?;
        }
        Ok(())
    }

    /// Ends a node's exports of a volume without the controllers. Returns whether it had one.
    pub fn cut_by_operator(&self, volume: &VolumeId, node: &NodeId) -> io::Result<bool> {
        let _lock = self.records.lock()?;
        let mut exports = self.records.exports_of(volume)?;
        exports.retain(|export| export.node == *node);
        self.end_exports(volume, &exports)?;
        Ok(!exports.is_empty())
    }

    pub(super) fn end_exports(&self, volume: &VolumeId, exports: &[ExportRecord]) -> io::Result<()> {
        exports.iter().try_for_each(|export| self.nvmet.withdraw(&export.nqn))?;
        self.records.store_cuts(volume, exports)?;
        exports.iter().for_each(|export| self.release_host(&export.host));
        Ok(())
    }
}

/// The kernel's target takes no exclusive hold of a file, so it would not notice that this machine has mounted the volume.
fn check_no_loop_device(file: &Path) -> io::Result<()> {
    let (devices, file) = (Path::new("/sys/block"), file.canonicalize()?);
    for device in names(devices)? {
        let backing = fs::read_to_string(devices.join(&device).join("loop/backing_file"));
        if backing.is_ok_and(|backing| Path::new(backing.trim_end()) == file) {
            return Err(conflict(format!(
                "the server itself uses {} as /dev/{device}; unmount and detach it",
                file.display()
            )));
        }
    }
    Ok(())
}
