//! One export for each attachment. Its record is made before its subsystem and removed after it, so the records name everything
//! that a node may be connected to.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use appliance::{BackendError, DiskSpec, ExportSpec, ExportStatus, Remedy};
use state_machine::{Generation, NodeId, Nqn, Refusal, VolumeId};

use super::Pool;
use super::index::Key;
use super::turns::Scope;
use super::volumes::lacks_record;
use crate::error::{PoolError, Result};
use crate::nvmet::Subsystem;
use crate::records::{Damaged, ExportRecord, VolumeRecord};
use crate::stopping;

/// The result of [`Pool::restore`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The number of exports that were missing and exist now.
    pub exports: usize,
    /// The pool may be an older copy, so its exports wait for a leader.
    pub is_held_back: bool,
    /// The subsystems that were removed, as they have no record.
    pub withdrawn: Vec<Nqn>,
    /// Why other exports are still missing, or lack their key.
    pub problems: Vec<String>,
}

/// All that a node may be connected to of one volume.
pub(super) struct FoundExports {
    pub(super) recorded: Vec<ExportRecord>,
    damaged: Damaged<Generation>,
    pub(super) unrecorded: Vec<Subsystem>,
}

impl Restored {
    fn note<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.problems.push(error.to_string())).ok()
    }
}

impl Pool {
    /// Makes the kernel's exports those of the records, as after a reboot. A damaged volume does not stop the others.
    ///
    /// A pool that may be an older copy gets no export before a leader has confirmed them.
    pub fn restore(&self) -> Result<Restored> {
        self.restore_if(|| Ok(self.is_current()? || !self.records.has_exports()?))
    }

    /// On a pair, the ledger has vouched for this copy. A server that is the primary for the first time knows nothing against that.
    pub fn restore_after_promotion(&self) -> Result<Restored> {
        if self.witness.is_blank() {
            self.remember(self.records.fence()?, true);
        }
        self.restore()
    }

    /// For an operator who cannot wait for a leader.
    pub fn restore_unconfirmed(&self) -> Result<Restored> {
        self.restore_if(|| Ok(true))
    }

    fn restore_if(&self, may_serve: impl FnOnce() -> Result<bool>) -> Result<Restored> {
        let _turn = self.turn(Scope::EVERYTHING)?;
        if let Err(error) = self.witness.set_stopped(false) {
            tracing::warn!(%error, "cannot write to state_directory");
        }
        if may_serve()? {
            return self.restore_exports();
        }
        let withdrawn = self.withdraw_strays(&self.records.all_exports()?)?;
        Ok(Restored { is_held_back: true, withdrawn, ..Restored::default() })
    }

    pub(super) fn restore_exports(&self) -> Result<Restored> {
        self.records.fill_ballast();
        // One reading serves all steps: the caller has the turn for everything, so no export is cut meanwhile.
        let (mut restored, mut exports) = (Restored::default(), Vec::new());
        for volume in self.records.exported_volumes()? {
            let (readable, damaged) = self.records.read_exports(&volume)?;
            exports.extend(readable);
            restored.problems.extend(damaged.iter().map(|(_, error)| error.to_string()));
        }
        restored.withdrawn = self.withdraw_strays(&exports)?;
        self.records.damaged_hosts()?.iter().for_each(|(host, _)| self.release_host(host));
        let (present, mut missing): (Vec<_>, Vec<_>) =
            exports.into_iter().partition(|export| self.nvmet.is_offered_to(&export.nqn, &export.host));
        // nvmetcli restores hosts without their keys.
        for host in present.iter().map(|export| &export.host).collect::<BTreeSet<_>>() {
            restored.note(self.load_host(host));
        }
        missing.retain(|export| restored.note(self.prepare(export)).is_some());
        self.nvmet.with_port_blocked(|| {
            self.nvmet.make_port()?;
            if let Err(error) = self.nvmet.offer_all(missing.iter().map(|export| &export.nqn)) {
                // A port counts as restored, and the next attachment would open it without the others.
                self.nvmet.remove_port()?;
                return Err(error);
            }
            Ok(Restored { exports: missing.len(), ..restored })
        })?
    }

    /// [`stop`](crate::stop) for a pool that is open.
    pub fn stop(&self) -> Result<()> {
        let turn = self.turn(Scope::EVERYTHING)?;
        stopping::mark_and_withdraw(&self.witness, &self.nvmet, turn)
    }

    /// Whether an operator has stopped the exports, who may be about to unmount the pool. A stopped pool makes no export and
    /// does no background work. A pool that has its port is never stopped, so each export is guarded.
    pub(crate) fn is_stopped(&self) -> bool {
        self.witness.has_stop_mark() && !self.nvmet.has_port()
    }

    pub(crate) fn why_stopped(&self) -> String {
        let restart = self.config.command(Remedy::RestartExports);
        format!("the pool's exports are stopped, so no volume can be attached; run {restart} on the server")
    }

    pub fn exports(&self, volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError> {
        let exports = match volume {
            Some(volume) => {
                let _turn = self.turn(Scope::of(volume))?;
                let exports = self.records.exports_of(volume)?.into_iter();
                Vec::from_iter(exports.map(|export| (export.clone(), self.nvmet.is_offered(&export.nqn))))
            }
            None => {
                self.update_index()?;
                self.compare_offers()?;
                let exported = self.index().exported();
                exported.values().flat_map(|entry| entry.exports.clone()).collect()
            }
        };
        let mut has_key = BTreeMap::new();
        for host in BTreeSet::from_iter(exports.iter().map(|(export, _)| &export.host)) {
            let key = match self.records.host(host) {
                Ok(Some(record)) => record.key,
                Ok(None) | Err(_) => self.nvmet.key_of(host)?,
            };
            has_key.insert(host, key.is_some());
        }
        let status = |(export, is_offered): &(ExportRecord, bool)| ExportStatus {
            volume: export.volume.clone(),
            generation: export.generation,
            is_authenticated: has_key.get(&export.host) == Some(&true),
            is_offered: *is_offered,
        };
        Ok(exports.iter().map(status).collect())
    }

    pub(super) fn attach(&self, spec: &DiskSpec, wanted: &ExportSpec) -> Result<(), BackendError> {
        self.check_port_of(spec)?;
        let (record, image) = self.find_exportable(spec)?;
        self.check_created(&record)?;
        // Only a ledger that was rebuilt from a PersistentVolume written by hand does not know.
        if !spec.is_read_only && record.origin.is_some() {
            return Err(
                PoolError::Conflict(Refusal::ReadOnly { volume: spec.volume.clone() }.to_string()).into()
            );
        }
        let (file, export) = (self.file_of(&record), export_record(&spec.volume, wanted, image.id));
        let (present, damaged) = self.records.read_exports(&spec.volume)?;
        self.check_attach(&export, &present, &file)?;
        let had_record = self.check_unrecorded(&export, &present, damaged)?;
        if let Some(ExportRecord { volume, node, .. }) =
            present.iter().find(|other| !wanted.attached.contains(&other.node))
        {
            return Err(PoolError::Conflict(format!(
                "{volume} has an export that is not in the ledger; if node {node} does not need it, run {} on the server",
                self.config.command(Remedy::Cut(volume, Some(node)))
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
        let exported = self.records.store_export(&export).and_then(|()| {
            if before.is_none() && had_record {
                // The subsystem may be one that nvmetcli has restored, without its host's key.
                self.load_host(&export.host)?;
            }
            if self.nvmet.is_offered(&export.nqn) {
                return Ok(());
            }
            self.make_subsystem(&export, &file)?;
            self.nvmet.offer(&export.nqn)
        });
        if exported.is_err() && before.is_none() && !had_record {
            self.nvmet.withdraw(&export.nqn)?;
            self.records.remove_export(&export)?;
            self.release_host(&export.host);
        }
        if let Some(host) = former_host {
            self.release_host(host);
        }
        Ok(exported?)
    }

    /// The record that an attachment will have, unless it is refused.
    pub(super) fn expected_export(&self, spec: &DiskSpec, wanted: &ExportSpec) -> Option<ExportRecord> {
        let image = self.store.find(&self.store.device_path(&spec.directory, &spec.volume)).ok()??;
        Some(export_record(&spec.volume, wanted, image.id))
    }

    fn check_attach(&self, export: &ExportRecord, present: &[ExportRecord], file: &Path) -> Result<()> {
        let ExportRecord { volume, generation, .. } = export;
        // Only a ledger that was restored from a backup asks for these. The node that was cut off may still reconnect.
        let is_of_another = |other: &ExportRecord| {
            other.generation == *generation && (other.node != export.node || other.nqn != export.nqn)
        };
        if self.records.was_cut(volume, *generation)? || present.iter().any(is_of_another) {
            return Err(existed_before(export));
        }
        if let Some(other) =
            present.iter().find(|other| other.inode != export.inode && self.nvmet.is_offered(&other.nqn))
        {
            return Err(PoolError::Conflict(format!(
                "the file {} was replaced, and node {} still uses the old one; detach the volume there first",
                file.display(),
                other.node
            )));
        }
        // Loop devices stand for the connections to a simulated target.
        if self.config.simulated_nvmet.is_none() {
            self.nvmet.check_no_loop_device(file)?;
        }
        self.nvmet.check_owner(&export.nqn)
    }

    /// Refuses a new export beside one whose node is unknown. Returns whether `export` is such a one itself, and only needs
    /// its record again.
    fn check_unrecorded(
        &self,
        export: &ExportRecord,
        present: &[ExportRecord],
        damaged: Damaged<Generation>,
    ) -> Result<bool> {
        let ExportRecord { volume, generation, .. } = export;
        let (own, strays): (Vec<_>, Vec<_>) =
            self.unrecorded_of(volume, present)?.into_iter().partition(|found| found.nqn == export.nqn);
        if own.iter().flat_map(|found| &found.hosts).any(|host| *host != export.host) {
            return Err(existed_before(export));
        }
        let (own_record, damaged): (Vec<_>, Vec<_>) =
            damaged.into_iter().partition(|(other, _)| other == generation);
        if !self.nvmet.is_offered_to(&export.nqn, &export.host) {
            let restore = self.config.command(Remedy::Restore);
            if let Some((other, error)) = damaged.first() {
                return Err(PoolError::Conflict(format!(
                    "another node may use {volume}: {error}; if `ctl volume {volume}` shows the attachment {other}, delete \
                     its pod; otherwise delete that file and run {restore} on the server"
                )));
            }
            if let Some(stray) = strays.first() {
                return Err(PoolError::Conflict(format!(
                    "{volume} has an export without a record, {}; run {restore} on the server, which \
                     removes it",
                    stray.nqn
                )));
            }
        }
        Ok(!own.is_empty() || !own_record.is_empty())
    }

    /// The first export opens the port. Before a restore, the hosts of all others would be refused there, and give up.
    pub(super) fn check_restored(&self) -> Result<()> {
        if !self.nvmet.has_port() && self.records.has_exports()? {
            return Err(PoolError::Failed(format!(
                "the server has not restored its exports yet; if it has booted, run {} there",
                self.config.command(Remedy::RestartExports)
            )));
        }
        if self.is_stopped() {
            return Err(PoolError::Failed(self.why_stopped()));
        }
        self.nvmet.make_port()
    }

    /// Creates the exports of a volume that the kernel does not have, and repairs the records of the volume and its hosts.
    pub(super) fn export_again(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.find_exportable(spec)?;
        for export in self.records.exports_of(&spec.volume)? {
            self.read_host(&export.host)?;
            self.offer(&export)?;
        }
        Ok(())
    }

    pub(super) fn offer(&self, export: &ExportRecord) -> Result<()> {
        if self.nvmet.is_offered(&export.nqn) {
            return Ok(());
        }
        self.check_restored()?;
        self.prepare(export)?;
        self.nvmet.offer(&export.nqn)
    }

    /// Does everything but the link to the port.
    fn prepare(&self, export: &ExportRecord) -> Result<()> {
        let record = self.readable_record(&export.volume)?;
        if let Some(restore) = record.as_ref().filter(|record| self.is_restore_given_up(record)) {
            return self.prepare_failing(export, restore);
        }
        let (file, inode) = self.file_of_export(export, record)?;
        if inode != export.inode {
            // The pool was copied to another disk.
            self.records.store_export(&ExportRecord { inode, ..export.clone() })?;
        }
        self.make_subsystem(export, &file)
    }

    /// The key comes first: a host without one needs no authentication.
    fn make_subsystem(&self, export: &ExportRecord, file: &Path) -> Result<()> {
        self.load_host(&export.host)?;
        self.nvmet.make(&export.nqn, &*self.store, file, &export.host)?;
        if self.config.reconnect_barrier {
            self.nvmet.add_barrier(&export.nqn);
        }
        Ok(())
    }

    /// The path and the inode. Without the volume's record, only the very file that was exported before will do.
    fn file_of_export(&self, export: &ExportRecord, record: Option<VolumeRecord>) -> Result<(PathBuf, u64)> {
        if let Some(record) = record {
            return Ok((self.file_of(&record), self.intact_file(&record)?.id));
        }
        self.complete_index()?;
        let entry = self.index().volume(&export.volume).unwrap_or_default();
        let found = entry.loose.iter().find(|(_, image)| image.id == export.inode);
        found.map(|(path, _)| (path.clone(), export.inode)).ok_or_else(|| lacks_record(&export.volume))
    }

    /// The proof must also hold if the export's record is damaged, or was deleted by hand. Returns the hosts to release.
    pub(super) fn cut(&self, volume: &VolumeId, node: &NodeId, nqn: &Nqn) -> Result<Vec<Nqn>> {
        let found = self.find_exports(volume)?;
        self.check_cut(volume, &found, node, nqn)?;
        let is_of_another = found.recorded.iter().any(|other| other.nqn == *nqn && other.node != *node);
        self.cut_node(volume, found, node, (!is_of_another).then_some(nqn))
    }

    fn find_exports(&self, volume: &VolumeId) -> Result<FoundExports> {
        let (recorded, damaged) = self.records.read_exports(volume)?;
        Ok(FoundExports { unrecorded: self.unrecorded_of(volume, &recorded)?, recorded, damaged })
    }

    /// Ends a node's exports of a volume without the controllers. Returns whether it had one.
    pub fn cut_by_operator(&self, volume: &VolumeId, node: &NodeId) -> Result<bool> {
        let _turn = self.turn(Scope::EXPORTS.with(volume))?;
        let _changing = self.changing([Key::from(volume)]);
        let hosts = self.cut_node(volume, self.find_exports(volume)?, node, None)?;
        hosts.iter().for_each(|host| self.release_host(host));
        Ok(!hosts.is_empty())
    }

    /// Ends all exports, for a cluster that is lost. Returns their number. Refuses while a host is connected.
    pub fn cut_all_by_operator(&self) -> Result<usize> {
        let _turn = self.turn(Scope::EVERYTHING)?;
        let exports = self.records.all_exports()?;
        let _changing = self.changing(exports.iter().map(|export| Key::from(&export.volume)));
        if exports.iter().any(|export| self.nvmet.is_offered(&export.nqn))
            && let Some(address) = self.nvmet.peers()?.into_keys().next()
        {
            return Err(PoolError::Conflict(format!(
                "a node is still connected from {address}, so nothing was cut; power it off, and retry after 15 s"
            )));
        }
        self.records.exported_volumes()?.iter().try_for_each(|volume| self.end_all_exports(volume))?;
        Ok(exports.len())
    }

    /// Ends the exports that the records or the kernel show to be the node's, and the one called `named`. Returns their hosts.
    fn cut_node(
        &self,
        volume: &VolumeId,
        found: FoundExports,
        node: &NodeId,
        named: Option<&Nqn>,
    ) -> Result<Vec<Nqn>> {
        let FoundExports { recorded: mut exports, damaged, mut unrecorded } = found;
        unrecorded.retain(|subsystem| Some(&subsystem.nqn) == named || self.admits(subsystem, node));
        exports.retain(|export| export.node == *node);
        self.cut_exports(volume, &exports)?;
        if let Some(nqn) = named
            && exports.iter().all(|ended| ended.nqn != *nqn)
            && !self.nvmet.is_foreign(nqn)?
        {
            self.nvmet.withdraw(nqn)?;
        }
        unrecorded.iter().try_for_each(|subsystem| self.nvmet.withdraw(&subsystem.nqn))?;
        // A damaged record may become readable again, and must not bring the export back then.
        let ended = unrecorded.iter().map(|subsystem| &subsystem.nqn).chain(named);
        let mut generations: Vec<_> = damaged.into_iter().map(|(generation, _)| generation).collect();
        generations
            .retain(|damaged| ended.clone().any(|nqn| Nqn::attachment_of(nqn.as_str()) == Some(*damaged)));
        if !generations.is_empty() {
            self.records.store_cuts(volume, &generations)?;
        }
        let of_unrecorded = unrecorded.into_iter().flat_map(|subsystem| subsystem.hosts);
        Ok(exports.into_iter().map(|export| export.host).chain(of_unrecorded).collect())
    }

    pub(super) fn end_exports(&self, volume: &VolumeId, exports: &[ExportRecord]) -> Result<()> {
        self.cut_exports(volume, exports)?;
        exports.iter().for_each(|export| self.release_host(&export.host));
        Ok(())
    }

    fn cut_exports(&self, volume: &VolumeId, exports: &[ExportRecord]) -> Result<()> {
        exports.iter().try_for_each(|export| self.nvmet.withdraw(&export.nqn))?;
        let generations: Vec<Generation> = exports.iter().map(|export| export.generation).collect();
        self.records.store_cuts(volume, &generations)
    }
}

fn export_record(volume: &VolumeId, wanted: &ExportSpec, inode: u64) -> ExportRecord {
    ExportRecord {
        volume: volume.clone(),
        generation: wanted.generation,
        nqn: wanted.nqn.clone(),
        node: wanted.host.node.clone(),
        host: wanted.host.nqn.clone(),
        inode,
    }
}

fn existed_before(ExportRecord { volume, generation, .. }: &ExportRecord) -> PoolError {
    PoolError::Conflict(format!(
        "attachment {generation} of {volume} existed before; delete the pod, so that the volume is attached again"
    ))
}
