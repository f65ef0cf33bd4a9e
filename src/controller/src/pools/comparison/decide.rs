//! The differences between the ledger and an inventory of the appliance, without IO or a clock.
//!
//! The executor goes on while the inventory is read. So something counts as missing only if the ledger had it both before and
//! after, and as uncounted only if the ledger does not have it afterwards.

use std::collections::BTreeSet;
use std::fmt;

use backend::{ExportId, ExportReport, Inventory, Remedy, Site};
use state_machine::{
    ApplianceName, AttachmentPhase, ByteSize, Generation, NodeId, State, Topic, Volume, VolumeId, VolumePhase,
};

use super::{Findings, error};

const NOT_SERVING: &str = "the server exports nothing, so I/O to all attached volumes waits";
const WAITS_FOR_IMPORT: &str = "the pool may be an older copy, and has exports that a lost ledger made; import them with \
    `rds-csi ctl rebuild`, or end each as its volume's problem says";

/// The advice for what the ledger has and the server lacks. Kubernetes may have no object for which `usual` could be followed.
pub(super) fn with_advice(usual: String, is_inherited: bool) -> String {
    if !is_inherited {
        return usual;
    }
    format!(
        "{usual}. If it was removed after the ledger's backup, run `rds-csi ctl rebuild --drop-deleted` instead"
    )
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Repair {
    /// Remove an export that no attachment has.
    EndExport(ExportId),
    /// Let a pool that may be an older copy serve these exports.
    Confirm(BTreeSet<ExportId>),
    /// Write the volume's record again, and offer the exports that the kernel has lost.
    Export(VolumeId),
    /// Grow the file to the ledger's size. That only adds zeros.
    Grow(VolumeId),
    /// Give the ledger the size of a larger file.
    TakeSize { volume: VolumeId, generation: Generation, size: ByteSize },
}

impl Repair {
    fn volume(&self) -> Option<&VolumeId> {
        match self {
            Self::Confirm(_) => None,
            Self::EndExport(ExportId { volume, .. })
            | Self::Export(volume)
            | Self::Grow(volume)
            | Self::TakeSize { volume, .. } => Some(volume),
        }
    }

    pub(super) fn topic(&self) -> Topic {
        self.volume().cloned().map_or(Topic::Exports, Topic::Volume)
    }

    /// Whether an operation on the volume has begun since the repair was decided, which explains its failure.
    pub(super) fn is_overtaken(&self, then: &State, now: &State) -> bool {
        let generation = |state: &State| Some(state.volume(self.volume()?)?.generation);
        generation(then) != generation(now)
    }
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EndExport(ExportId { volume, generation }) => {
                write!(f, "end export {generation} of {volume}, which the ledger does not have")
            }
            Self::Confirm(counted) => write!(f, "confirm the server's {} exports", counted.len()),
            Self::Export(volume) => write!(f, "restore the record and the exports of {volume}"),
            Self::Grow(volume) => write!(f, "grow the file of {volume} to the volume's size"),
            Self::TakeSize { volume, size, .. } => {
                write!(f, "expand {volume} to the {size} bytes of its file")
            }
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Differences {
    /// In the order in which they have to be made.
    pub(crate) repairs: Vec<Repair>,
    /// What cannot be repaired safely.
    pub(crate) findings: Findings,
}

/// `before` and `after` are the leader's states before the inventory was requested and after it arrived.
pub(crate) fn compare(
    name: &ApplianceName,
    site: &Site,
    before: &State,
    inventory: &Inventory,
    after: &State,
) -> Differences {
    let mut found = Differences::default();
    if (before.is_importing() || after.is_importing()) && !planted::is(planted::Bug::ComparisonDuringRestore)
    {
        return found;
    }
    let of_server = inventory.findings.iter();
    found.findings.extend(of_server.map(|(name, finding)| (Topic::Server(name.clone()), finding.clone())));
    found.compare_exports(name, site, inventory, after);
    // A growth can take hours, during which the volume is in use.
    let is_usable =
        |volume: &&Volume| matches!(volume.phase, VolumePhase::Ready | VolumePhase::Expanding { .. });
    for volume in after.volumes().on(name).filter(is_usable) {
        let earlier = before.volume(&volume.id);
        if let Some(earlier) =
            earlier.filter(|it| (it.phase, it.generation) == (volume.phase, volume.generation))
        {
            found.compare_file(volume, inventory);
            found.compare_attachments(earlier, volume, inventory, after);
        }
    }
    found.compare_snapshots(name, before, inventory, after);
    found
}

impl Differences {
    /// The first finding about a volume is its cause; later ones follow from it.
    fn report(&mut self, volume: &VolumeId, message: String) {
        self.findings.entry(Topic::Volume(volume.clone())).or_insert(error(message));
    }

    fn compare_exports(&mut self, name: &ApplianceName, site: &Site, inventory: &Inventory, ledger: &State) {
        let (mut kept, mut has_unknown) = (BTreeSet::new(), false);
        let is_held_back = inventory.needs_confirmation && !inventory.is_serving;
        for (id, export) in &inventory.exports {
            // A volume of that name on another appliance says nothing about this export.
            let known = ledger.volume(&id.volume).filter(|volume| volume.appliance == *name);
            let mut attachments = known.into_iter().flat_map(|volume| &volume.attachments);
            let is_counted = attachments.any(|(node, attachment)| {
                // The server may have confirmed this cut before it was rolled back, with the result still on its way.
                let may_be_cut = is_held_back && ledger.is_being_cut(&id.volume, node);
                let is_own = export.node.as_ref().is_none_or(|own| own == node);
                attachment.generation == id.generation && is_own && !may_be_cut
            });
            if !(is_counted || is_held_back && planted::is(planted::Bug::CutExportReturns)) {
                if !may_be_of_lost_ledger(id, export, known, ledger, is_held_back) {
                    self.repairs.push(Repair::EndExport(id.clone()));
                    continue;
                }
                let (volume, node) = (&id.volume, export.node.as_ref().map_or("NODE", NodeId::as_str));
                let message = format!(
                    "the server exports {volume} to node {node} for a ledger that was lost, and to no other node meanwhile; \
                     import the volume with `rds-csi ctl rebuild`, or stop its pod there and run {} on the server",
                    site.command(Remedy::Cut(volume, export.node.as_ref()))
                );
                self.report(volume, message);
                has_unknown |= export.node.is_some();
            }
            kept.insert(id.clone());
        }
        // Such an export may have been cut, so it is not offered. Nor are the others: its node would be refused at the open
        // port, and give up.
        if is_held_back && has_unknown {
            self.findings.insert(Topic::Exports, error(format!("{NOT_SERVING}: {WAITS_FOR_IMPORT}")));
        } else if inventory.needs_confirmation {
            self.repairs.push(Repair::Confirm(kept));
        } else if !inventory.is_serving && !kept.is_empty() {
            let [restart, check] = [Remedy::RestartExports, Remedy::Check].map(|remedy| site.command(remedy));
            let remedy = format!("run {restart} there, and {check} if that fails");
            self.findings.insert(Topic::Exports, error(format!("{NOT_SERVING}; {remedy}")));
        }
    }

    fn compare_file(&mut self, volume: &Volume, inventory: &Inventory) {
        let id = volume.id.clone();
        match inventory.volumes.get(&id) {
            Some(Err(damage)) => self.report(&id, damage.clone()),
            // The growth decides the size, and writes a lost record again.
            _ if volume.phase != VolumePhase::Ready => {}
            None => self.repairs.push(Repair::Export(id)),
            Some(Ok(bytes)) if *bytes == volume.size.bytes() => {}
            Some(Ok(bytes)) if *bytes < volume.size.bytes() => self.repairs.push(Repair::Grow(id)),
            Some(Ok(bytes)) => match ByteSize::exactly(*bytes) {
                Some(size) => self.repairs.push(Repair::TakeSize { volume: id, generation: volume.generation, size }),
                None => self.report(
                    &id,
                    format!("the file of {id} was grown to {bytes} bytes; round that up with `truncate --size %4096 FILE`"),
                ),
            },
        }
    }

    fn compare_attachments(
        &mut self,
        earlier: &Volume,
        volume: &Volume,
        inventory: &Inventory,
        ledger: &State,
    ) {
        let id = &volume.id;
        for (node, attachment) in &volume.attachments {
            let generation = attachment.generation;
            let is_granted = |of: &Volume| {
                let found = of.attachments.get(node);
                found.is_some_and(|it| (it.phase, it.generation) == (AttachmentPhase::Granted, generation))
            };
            if !(is_granted(earlier) && is_granted(volume)) {
                continue;
            }
            match inventory.exports.get(&ExportId { volume: id.clone(), generation }) {
                // A new export would let a running pod go on with its cache over older data.
                None => {
                    let message = format!(
                        "the server has no export of {id} to node {node}: the pool or the ledger is an older copy, or the export \
                         was cut by hand; delete the pod, so that the volume is attached again, and check its data"
                    );
                    self.report(id, with_advice(message, ledger.is_inherited(generation)));
                }
                Some(ExportReport { node: None, .. }) => self.report(
                    id,
                    format!(
                        "the record of the export of {id} to node {node} is damaged or missing; delete the pod, so that the volume is \
                         attached again"
                    ),
                ),
                Some(export) if export.is_offered || !inventory.is_serving => {}
                Some(_) if self.repairs.last() == Some(&Repair::Export(id.clone())) => {}
                Some(_) => self.repairs.push(Repair::Export(id.clone())),
            }
        }
    }

    fn compare_snapshots(
        &mut self,
        name: &ApplianceName,
        before: &State,
        inventory: &Inventory,
        after: &State,
    ) {
        let own = after.snapshots().values().filter(|snapshot| snapshot.appliance == *name);
        for snapshot in own.filter(|snapshot| snapshot.has_ready_members()) {
            let id = &snapshot.id;
            let message = match inventory.snapshots.get(id) {
                _ if before.snapshots().get(id) != Some(snapshot) => continue,
                Some(None) => continue,
                Some(Some(damage)) => damage.clone(),
                None => with_advice(
                    format!(
                        "the server does not have snapshot {id}: restore it from a backup, or delete the snapshot"
                    ),
                    after.is_inherited(snapshot.generation),
                ),
            };
            self.findings.insert(Topic::Snapshot(id.clone()), error(message));
        }
    }
}

/// Whether this ledger cannot know that the export has ended: an earlier ledger made it, and a VM may be running on it.
fn may_be_of_lost_ledger(
    id: &ExportId,
    export: &ExportReport,
    known: Option<&Volume>,
    ledger: &State,
    is_held_back: bool,
) -> bool {
    // Only a damaged record is left of it, which no node can connect to.
    if export.node.is_none() && !export.is_offered {
        return false;
    }
    if ledger.is_importing() && planted::is(planted::Bug::ComparisonDuringRestore) {
        return false;
    }
    if id.generation > ledger.last_generation() {
        return true;
    }
    // What is served under a node's name is spared even with a generation of this ledger: that may be from a rolled-back disk.
    (ledger.is_inherited(id.generation) || !is_held_back && export.node.is_some())
        && known.is_none_or(|volume| volume.departures.may_have_earlier_export(export.node.as_ref()))
}
