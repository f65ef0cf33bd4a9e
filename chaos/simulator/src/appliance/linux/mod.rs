//! A Linux server, by the rules of `src/storage-server/src/pool`: one export for each attachment, with a record in the
//! pool and a subsystem in the kernel. A reboot loses the subsystems, and restores them from the records,
//! unless the pool may be an older copy.

mod client;
mod machine;
mod witness;

use std::collections::{BTreeMap, BTreeSet};

use backend::rules::{check_create, check_export, check_resize};
use backend::{
    BackendError, DiskSpec, ExportId, ExportReport, ExportSpec, ExportStatus, FenceNumber, Inventory,
    PoolIdentity, Presence,
};
use invariants::history::ApplianceChange;
use state_machine::{Generation, NodeId, SnapshotContent, VolumeId};

pub(crate) use self::client::SimLinuxServer;
use self::witness::Witness;
use super::copies::CopyScript;
use super::{Contents, SimDisk, TOTAL_BYTES, unavailable};

/// What the pool has besides the fence, the volumes and the snapshots.
#[derive(Debug, Clone, Default)]
struct Records {
    identity: PoolIdentity,
    exports: BTreeMap<ExportId, NodeId>,
    cuts: BTreeSet<ExportId>,
}

#[derive(Debug, Default)]
pub(super) struct Server {
    records: Records,
    /// The kernel's subsystems.
    offered: BTreeSet<ExportId>,
    /// The kernel's port is open.
    is_serving: bool,
    witness: Witness,
    /// A copy of the pool waits to replace it.
    is_rollback_pending: bool,
}

#[derive(Debug, Clone)]
enum Change {
    Create(DiskSpec),
    Export(DiskSpec),
    Resize(DiskSpec),
    Remove(VolumeId),
    Attach(DiskSpec, ExportSpec),
    Cut(ExportId, NodeId),
    EndExport(ExportId),
    Confirm(BTreeSet<ExportId>),
    Copy(CopyScript),
}

enum Reply {
    Done(Option<SnapshotContent>),
    /// The fence has this number, and nothing was changed.
    Refused(FenceNumber),
}

/// A change that is being made.
struct Changing<'a> {
    contents: &'a mut Contents,
    /// The server's program is killed between the two halves of the change.
    stops: bool,
    log: Vec<ApplianceChange>,
}

fn export_id(volume: &VolumeId, generation: Generation) -> ExportId {
    ExportId { volume: volume.clone(), generation }
}

fn conflict(reason: &str) -> BackendError {
    BackendError::Conflict { reason: reason.to_owned() }
}

impl Server {
    fn restore_exports(&mut self) {
        (self.offered, self.is_serving) = (self.records.exports.keys().cloned().collect(), true);
    }

    /// The first export opens the port, unless others wait to be restored.
    fn open_port(&mut self) -> Result<(), BackendError> {
        if !self.is_serving && !self.records.exports.is_empty() {
            return Err(unavailable("the server has not restored its exports yet"));
        }
        self.is_serving = true;
        Ok(())
    }

    pub(super) fn offers(&self, volume: &VolumeId, generation: Generation) -> bool {
        self.offered.contains(&export_id(volume, generation))
    }

    fn exports_of(&self, volume: &VolumeId) -> Vec<(ExportId, NodeId)> {
        let all = export_id(volume, Generation(0))..=export_id(volume, Generation(u64::MAX));
        self.records.exports.range(all).map(|(id, node)| (id.clone(), node.clone())).collect()
    }

    fn exports(&self, only: Option<&VolumeId>) -> Vec<ExportStatus> {
        let ids = self.records.exports.keys().filter(|id| only.is_none_or(|only| *only == id.volume));
        let status = |id: &ExportId| ExportStatus {
            volume: id.volume.clone(),
            generation: id.generation,
            is_authenticated: true,
            is_offered: self.offered.contains(id),
        };
        ids.map(status).collect()
    }
}

impl Change {
    fn subject(&self) -> &str {
        match self {
            Self::Create(spec) | Self::Export(spec) | Self::Resize(spec) | Self::Attach(spec, _) => {
                spec.volume.as_str()
            }
            Self::Remove(volume) => volume.as_str(),
            Self::Cut(id, _) | Self::EndExport(id) => id.volume.as_str(),
            Self::Confirm(_) => "the pool",
            Self::Copy(script) => script.subject(),
        }
    }
}

impl Contents {
    fn inventory(&self) -> Inventory {
        let Server { records, offered, is_serving, witness, .. } = &self.server;
        let recorded = self.disks.iter().filter(|(_, disk)| disk.nqn.is_some());
        let report = |(id, node): (&ExportId, &NodeId)| {
            (id.clone(), ExportReport { node: Some(node.clone()), is_offered: offered.contains(id) })
        };
        Inventory {
            volumes: recorded.map(|(id, disk)| (id.clone(), Ok(disk.size_bytes))).collect(),
            exports: records.exports.iter().map(report).collect(),
            snapshots: self.snapshots.keys().map(|id| (id.clone(), None)).collect(),
            is_serving: *is_serving,
            needs_confirmation: !witness.vouches_for(self.fence),
            ..Inventory::default()
        }
    }

    /// A disk without an NQN is a file whose record is not written yet.
    fn find(&self, volume: &VolumeId) -> Presence {
        match self.presence(volume) {
            Presence::Disk(disk) if disk.nqn.is_none() => Presence::FileOnly,
            found @ (Presence::Disk(_) | Presence::FileOnly | Presence::Absent) => found,
        }
    }
}

impl Changing<'_> {
    fn make(&mut self, change: &Change) -> Result<Option<SnapshotContent>, BackendError> {
        match change {
            Change::Create(spec) => self.create(spec)?,
            Change::Export(spec) => self.export_again(spec)?,
            Change::Resize(spec) => self.resize(spec)?,
            Change::Remove(volume) => self.remove(volume)?,
            Change::Attach(spec, export) => self.attach(spec, export)?,
            Change::Cut(id, node) => self.cut(id, |_, of| of == node),
            Change::EndExport(id) => self.cut(id, |other, _| other == id),
            Change::Confirm(counted) => self.confirm(counted)?,
            Change::Copy(script) => return self.contents.copy(script, &mut self.log),
        }
        Ok(None)
    }

    fn create(&mut self, spec: &DiskSpec) -> Result<(), BackendError> {
        if check_create(spec, &self.contents.find(&spec.volume), TOTAL_BYTES)? {
            return self.export_again(spec);
        }
        let nqn = (!self.stops).then(|| spec.nqn.clone());
        self.contents.disks.insert(spec.volume.clone(), SimDisk { nqn, ..SimDisk::of(spec) });
        self.log.push(ApplianceChange::Created);
        Ok(())
    }

    fn export_again(&mut self, spec: &DiskSpec) -> Result<(), BackendError> {
        check_export(spec, &self.contents.find(&spec.volume))?;
        let server = &mut self.contents.server;
        for (id, _) in server.exports_of(&spec.volume) {
            server.open_port()?;
            server.offered.insert(id);
        }
        Ok(())
    }

    fn resize(&mut self, spec: &DiskSpec) -> Result<(), BackendError> {
        check_resize(spec, &self.contents.find(&spec.volume), TOTAL_BYTES)?;
        self.contents.disks.entry(spec.volume.clone()).and_modify(|disk| disk.size_bytes = spec.size.bytes());
        self.log.push(ApplianceChange::Grown);
        Ok(())
    }

    fn remove(&mut self, volume: &VolumeId) -> Result<(), BackendError> {
        if !self.contents.server.exports_of(volume).is_empty() {
            return Err(conflict("the volume has an export that is not in the ledger"));
        }
        if !self.stops {
            self.contents.disks.remove(volume);
            self.log.push(ApplianceChange::Removed);
        }
        Ok(())
    }

    fn attach(&mut self, spec: &DiskSpec, wanted: &ExportSpec) -> Result<(), BackendError> {
        check_export(spec, &self.contents.find(&spec.volume))?;
        let (server, id) = (&mut self.contents.server, export_id(&spec.volume, wanted.generation));
        if server.records.cuts.contains(&id) {
            return Err(conflict("the attachment existed before"));
        }
        if server.exports_of(&spec.volume).iter().any(|(_, node)| !wanted.attached.contains(node)) {
            return Err(conflict("the volume has an export that is not in the ledger"));
        }
        server.open_port()?;
        server.records.exports.insert(id.clone(), wanted.host.node.clone());
        if !self.stops {
            server.offered.insert(id);
            self.log.push(ApplianceChange::Exported);
        }
        Ok(())
    }

    /// Ends this export, and those of its volume that `is_meant` selects.
    fn cut(&mut self, id: &ExportId, is_meant: impl Fn(&ExportId, &NodeId) -> bool) {
        let mut meant = self.contents.server.exports_of(&id.volume);
        meant.retain(|(other, node)| is_meant(other, node));
        self.end_exports(meant);
        let Contents { server, fence, .. } = &mut *self.contents;
        server.offered.remove(id);
        if !self.stops && server.witness.vouches_for(*fence) {
            server.witness = Witness::LastCut(*fence);
        }
        self.log.push(ApplianceChange::Unexported);
    }

    fn confirm(&mut self, counted: &BTreeSet<ExportId>) -> Result<(), BackendError> {
        let Contents { server, fence, .. } = &mut *self.contents;
        if !server.records.exports.keys().all(|id| counted.contains(id)) {
            return Err(conflict("the pool has an export that is not among them"));
        }
        if !server.witness.vouches_for(*fence) {
            server.restore_exports();
        }
        if !self.stops {
            server.witness = Witness::LastCut(*fence);
        }
        Ok(())
    }

    fn end_exports(&mut self, exports: Vec<(ExportId, NodeId)>) {
        let server = &mut self.contents.server;
        for (id, _) in exports {
            server.offered.remove(&id);
            if !self.stops {
                server.records.exports.remove(&id);
                server.records.cuts.insert(id);
            }
        }
    }
}
