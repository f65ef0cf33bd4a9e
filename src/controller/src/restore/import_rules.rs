//! Which volumes may be imported, without IO. The appliance and the PersistentVolume have to agree about a
//! volume. Of a volume that the ledger has, these rules change only the size and the storage address.
//!
//! Its holders are the nodes with a VolumeAttachment that is attached, and those that report a connection.
//! They count as connected until they report otherwise. Two holders are accepted for RWX block only, as a
//! migration that starts now, from the older VolumeAttachment to the newer. If the direction is wrong, the
//! reaper or an unpublish still removes the right side.

use std::collections::BTreeMap;

use backend::{Disk, ExportId, ExportReport, file_path};
use csi::context::{VolumeContext, class_parameters};
use csi::parse::{ClassDefaults, ClassParameters};
use state_machine::{
    AccessMode, AccessType, Attachment, AttachmentMode, AttachmentPhase, ByteSize, Connection, FsType,
    Generation, HostAddress, Migration, MigrationId, MigrationPhase, NodeId, Nqn, State, Volume, VolumeId,
    VolumeName, VolumeParameters,
};

use super::objects::{CsiSource, Objects, PersistentVolume, VolumeAttachment};
use crate::nodes::sessions::ConnectionState;

pub(super) const NO_OBJECT: &str = "the pool has it, but no PersistentVolume refers to it";

/// The reports about each volume, by node. A node that is missing was not asked.
pub(super) type NodeReports = BTreeMap<VolumeId, BTreeMap<NodeId, ConnectionState>>;

/// The input of [`evaluate`].
pub(super) struct Facts<'a> {
    pub(super) disks: &'a [Disk],
    /// `None` unless each attachment has its own export there.
    pub(super) exports: Option<&'a BTreeMap<ExportId, ExportReport>>,
    pub(super) objects: &'a Objects,
    pub(super) reports: &'a NodeReports,
    pub(super) state: &'a State,
    pub(super) nqn_prefix: &'a Nqn,
    pub(super) defaults: &'a ClassDefaults,
    /// The ledger was lost. Then the VolumeAttachments are not enough, and the nodes have to report too.
    pub(super) rebuild: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The volume may be imported with this state.
    Adopt(Box<Volume>),
    /// The ledger has the volume in this generation, with a smaller size or another address.
    Update {
        volume: VolumeId,
        generation: Generation,
        size: Option<ByteSize>,
        nvme_address: Option<HostAddress>,
    },
    /// The ledger already has the volume, with the same size and parameters.
    Known,
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) id: String,
    pub(super) verdict: Verdict,
    pub(super) size_bytes: u64,
    pub(super) nodes: Vec<NodeId>,
    /// Why the volume is refused.
    pub(super) reasons: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// The verdicts on all volumes of the appliance and of Kubernetes, sorted by ID.
pub(super) fn evaluate(facts: &Facts<'_>) -> Vec<Row> {
    let disks = BTreeMap::from_iter(facts.disks.iter().rev().map(|disk| (&disk.volume, disk)));
    let mut rows =
        Vec::from_iter(facts.objects.volumes.iter().map(|volume| facts.evaluate_volume(volume, &disks)));
    let without_object = facts.disks.iter().filter(|disk| {
        facts.objects.volumes_with(disk.volume.as_str()).is_empty()
            && facts.state.volume(&disk.volume).is_none()
    });
    rows.extend(without_object.map(|disk| Row {
        size_bytes: disk.size_bytes,
        ..Row::refused(disk.volume.as_str(), NO_OBJECT.to_owned())
    }));
    rows.sort_by(|one, other| one.id.cmp(&other.id));
    rows
}

impl Row {
    fn refused(id: &str, reason: String) -> Self {
        let (nodes, warnings) = (Vec::new(), Vec::new());
        Self {
            id: id.to_owned(),
            verdict: Verdict::Refused,
            size_bytes: 0,
            nodes,
            reasons: vec![reason],
            warnings,
        }
    }
}

/// A node that has the volume.
struct Holder {
    node: NodeId,
    generation: Generation,
    /// Creation time of the VolumeAttachment.
    since: String,
}

impl Facts<'_> {
    fn evaluate_volume(&self, volume: &PersistentVolume, disks: &BTreeMap<&VolumeId, &Disk>) -> Row {
        let object = &volume.metadata.name;
        let Some(csi) = volume.csi() else {
            return Row::refused(object, "it is not a CSI volume".to_owned());
        };
        let Some((id, name)) = identify(object, &csi.volume_handle) else {
            let why =
                format!("the volumeHandle of PersistentVolume {object} does not have the form pvc-<uuid>");
            return Row::refused(&csi.volume_handle, why);
        };
        let mut row = Row { reasons: Vec::new(), ..Row::refused(id.as_str(), String::new()) };
        let Some(disk) = disks.get(&id) else {
            row.reasons.push("a PersistentVolume refers to it, but the pool does not have it".to_owned());
            row.warnings.extend(self.exports.is_none().then(|| "`kubectl rds trash` may list it".to_owned()));
            return row;
        };
        row.size_bytes = disk.size_bytes;
        let context = match VolumeContext::parse("volumeAttributes", &csi.volume_attributes, &id) {
            Ok(context) => context,
            Err(error) => {
                row.reasons.push(error.to_string());
                return row;
            }
        };
        let known = self.state.volume(&id);
        let parameters = self.parameters(&context, csi, known, &mut row);
        self.compare(&id, volume, &context, &parameters, disk, &mut row);
        let Some(size) = ByteSize::exactly(disk.size_bytes) else {
            row.reasons.push(format!("its size, {} bytes, is not valid for a volume", disk.size_bytes));
            return row;
        };
        if let Some(known) = known {
            return compare_with_ledger(known, size, &parameters, row);
        }
        let holders = self.holders(&id, volume, &mut row);
        let mode = match mode_of(volume, csi, parameters.fs_type) {
            Ok(mode) => mode,
            Err(why) => {
                row.reasons.push(why);
                return row;
            }
        };
        check_number(&holders, mode, &mut row);
        row.nodes = holders.iter().map(|holder| holder.node.clone()).collect();
        if row.reasons.is_empty() {
            row.verdict = Verdict::Adopt(Box::new(self.volume(id, name, size, parameters, mode, holders)));
        }
        row
    }

    /// The parameters that the PersistentVolume sets, and for the others those in the ledger, or else the defaults.
    fn parameters(
        &self,
        context: &VolumeContext,
        csi: &CsiSource,
        known: Option<&Volume>,
        row: &mut Row,
    ) -> VolumeParameters {
        let given = &context.parameters;
        let fs_type = FsType::parse(&csi.fs_type).filter(|_| !csi.fs_type.is_empty()).or(given.fs_type);
        let given = ClassParameters { fs_type, ..given.clone() };
        let parameters = match known {
            // The ledger's I/O limits are newer than those of the creation.
            Some(known) => {
                ClassParameters { io_limits: BTreeMap::new(), ..given }.or(known.parameters.clone())
            }
            None => {
                VolumeParameters { is_read_only: context.is_read_only, ..given.or_defaults(self.defaults) }
            }
        };
        let stored = known.map(|known| &known.parameters.nvme_address);
        let nvme_address = self.address(&parameters.nvme_address, stored).clone();
        if !self.defaults.names_address(&nvme_address) {
            row.warnings.push(self.defaults.describe_unknown_address(&nvme_address));
        } else if known.is_none() && nvme_address != parameters.nvme_address {
            let given = &parameters.nvme_address;
            row.warnings
                .push(format!("its nvmeAddress becomes {nvme_address}: the settings do not allow {given}"));
        }
        VolumeParameters { nvme_address, ..parameters }
    }

    /// The storage address of a volume. A PersistentVolume cannot be edited, so its address, `given`, is outdated once
    /// the appliance has another one. It replaces the one in the ledger only if the settings name it.
    fn address<'a>(&'a self, given: &'a HostAddress, stored: Option<&'a HostAddress>) -> &'a HostAddress {
        let kept = stored.filter(|_| !self.defaults.names_address(given)).unwrap_or(given);
        if self.defaults.allows_address(kept) { kept } else { &self.defaults.nvme_address }
    }

    /// Adds a reason for each difference between the appliance and the PersistentVolume.
    fn compare(
        &self,
        id: &VolumeId,
        volume: &PersistentVolume,
        context: &VolumeContext,
        parameters: &VolumeParameters,
        disk: &Disk,
        row: &mut Row,
    ) {
        let mut require_equal = |what: &str, appliance: &str, kubernetes: &str| {
            if appliance != kubernetes {
                row.reasons
                    .push(format!("its {what}: the pool has {appliance}, the PersistentVolume {kubernetes}"));
            }
        };
        require_equal("file", &disk.file_path, &file_path(&parameters.volume_path, id));
        let nqn = Nqn::of_volume(self.nqn_prefix, id).map(|nqn| nqn.to_string()).unwrap_or_default();
        require_equal("NQN", disk.nqn.as_ref().map_or("none", Nqn::as_str), &nqn);
        if let Some(recorded) = &context.nqn {
            require_equal("NQN", &nqn, recorded.as_str());
        }
        let port = disk.nvme_port.map_or("none".to_owned(), |port| port.to_string());
        require_equal("NVMe port", &port, &parameters.nvme_port.to_string());
        self.compare_size(volume, parameters, disk.size_bytes, row);
        // A server that waits for its leader offers no export yet.
        if !disk.exported && self.exports.is_none() {
            row.reasons.push("the server does not export it".to_owned());
        }
        if self.objects.volumes_with(id.as_str()).len() > 1 {
            row.reasons.push("several PersistentVolumes refer to it".to_owned());
        }
        if context.parameters.ctrl_loss_tmo_seconds == Some(0) {
            row.warnings.push(
                "its ctrlLossTmo is 0: the Go driver used the kernel's default then, but this driver gives \
                 up a lost connection at once"
                    .to_owned(),
            );
        }
        if volume.spec.has_attributes_class
            && self.state.volume(id).is_none_or(|known| self.state.is_inherited(known.generation))
        {
            let warning =
                "its I/O limits may be outdated; apply its VolumeAttributesClass again (docs/io-limits.md)";
            row.warnings.push(warning.to_owned());
        }
        row.warnings.extend(disk.hazard.clone());
    }

    fn compare_size(
        &self,
        volume: &PersistentVolume,
        parameters: &VolumeParameters,
        found: u64,
        row: &mut Row,
    ) {
        let capacity = volume.spec.capacity.get("storage").map(String::as_str).unwrap_or_default();
        let differs = |kubernetes: &str| {
            format!("its size in bytes: the pool has {found}, the PersistentVolume {kubernetes}")
        };
        match text::units::quantity(capacity) {
            None => row.reasons.push(differs(&format!("{capacity:?}"))),
            Some(bytes) if bytes == found => {}
            // Such an expansion can take hours, and Kubernetes learns the size only at its end.
            Some(bytes) if bytes < found && parameters.is_preallocated => {
                row.warnings.push(format!("it was being expanded from {bytes} bytes, and has {found}"));
            }
            Some(bytes) if bytes < found => row.reasons.push(differs(&bytes.to_string())),
            Some(bytes) if self.exports.is_none() && found == rounded_by_go_driver(bytes) => row.warnings.push(format!(
                "the Go driver has rounded it down to {found} bytes, and Kubernetes shows {bytes}; expand its claim to get the rest"
            )),
            Some(bytes) => row.reasons.extend([
                differs(&bytes.to_string()),
                format!(
                    "the file is truncated, or older than an expansion: restore it from a backup, or accept it as it is by \
                     growing it to {bytes} bytes, on a Linux server with `truncate --size {bytes} FILE`"
                ),
            ]),
        }
    }

    /// The nodes that have the volume: by age of their VolumeAttachments, oldest first, then those without
    /// one.
    fn holders(&self, id: &VolumeId, volume: &PersistentVolume, row: &mut Row) -> Vec<Holder> {
        let attached = self.objects.attachments_of(volume).iter().filter(|a| a.status.attached);
        let mut holders = Vec::new();
        for attachment in attached {
            match holder(attachment) {
                Ok(holder) => holders.push(holder),
                Err(why) => row.reasons.push(why),
            }
        }
        holders.sort_by(|one, other| (&one.since, &one.node).cmp(&(&other.since, &other.node)));
        let none = BTreeMap::new();
        let reports = self.reports.get(id).unwrap_or(&none);
        for (node, report) in reports {
            let is_holder = holders.iter().any(|holder| holder.node == *node);
            match report {
                // A node that was cut off learns of that only when the ledger has the volume.
                ConnectionState::Connected(_)
                    if !is_holder && self.exports.is_some() && !self.may_export(id, node) =>
                {
                    row.warnings.push(format!(
                        "node {node} still tries to use it, without an export or a VolumeAttachment"
                    ));
                }
                ConnectionState::Connected(_) if !is_holder => {
                    row.warnings.push(format!("node {node} is connected to it without a VolumeAttachment"));
                    let (node, generation) = (node.clone(), Generation::default());
                    holders.push(Holder { node, generation, since: String::new() });
                }
                ConnectionState::Unknown { why } if self.rebuild => row.reasons.push(why.clone()),
                ConnectionState::Unknown { why } => row.warnings.push(why.clone()),
                ConnectionState::Connected(_) | ConnectionState::Absent => {}
            }
        }
        for holder in &mut holders {
            // A connection does not vouch for an export that is held back: a node that was cut off tries to connect, too.
            let has_object = !holder.since.is_empty();
            let mut own = self.exports_of(id).filter(|(_, node, _)| **node == holder.node);
            if holder.generation == Generation::default()
                && let Some((generation, ..)) = own.find(|(.., is_offered)| has_object || *is_offered)
            {
                holder.generation = generation;
            }
            if !self.state.nodes().contains_key(&holder.node) {
                row.reasons.push(format!(
                    "node {} has it and has not registered: start its node plugin, or delete its \
                     VolumeAttachment if the node no longer exists",
                    holder.node
                ));
            }
        }
        // Generations have the true order. The timestamps are only a guess, for attachments of another driver.
        if holders.iter().all(|holder| holder.generation != Generation::default()) {
            holders.sort_by_key(|holder| holder.generation);
        }
        holders
    }

    /// The volume's exports with a readable record, oldest first, and whether each is offered.
    pub(super) fn exports_of(&self, id: &VolumeId) -> impl Iterator<Item = (Generation, &NodeId, bool)> {
        self.all_exports_of(id)
            .filter_map(|(id, export)| Some((id.generation, export.node.as_ref()?, export.is_offered)))
    }

    /// An export without a readable record may be any node's.
    pub(super) fn may_export(&self, id: &VolumeId, node: &NodeId) -> bool {
        self.all_exports_of(id).any(|(_, export)| export.node.as_ref().is_none_or(|own| own == node))
    }

    fn all_exports_of(&self, id: &VolumeId) -> impl Iterator<Item = (&ExportId, &ExportReport)> {
        let [first, last] = [0, u64::MAX]
            .map(|generation| ExportId { volume: id.clone(), generation: Generation(generation) });
        self.exports.map(|exports| exports.range(first..=last)).into_iter().flatten()
    }

    fn volume(
        &self,
        id: VolumeId,
        name: VolumeName,
        size: ByteSize,
        parameters: VolumeParameters,
        mode: AttachmentMode,
        holders: Vec<Holder>,
    ) -> Volume {
        let now = self.state.clock();
        let migration = match &holders[..] {
            [source, target] => Some(Box::new(Migration {
                id: MigrationId(0),
                source: source.node.clone(),
                target: target.node.clone(),
                started_at: now,
                deadline: now,
                phase: MigrationPhase::Active,
                vm: None,
                result: None,
            })),
            _ => None,
        };
        let attachment = |holder: Holder| {
            let attachment = Attachment {
                phase: AttachmentPhase::Granted,
                connection: Connection::Permitted,
                ..Attachment::new(mode, holder.generation, now)
            };
            (holder.node, attachment)
        };
        Volume {
            attachments: holders.into_iter().map(attachment).collect(),
            migration,
            created_at: now,
            ..Volume::new(id, name, size, parameters)
        }
    }
}

/// That driver gives RouterOS a whole number of the largest unit that fits, from KiB to TiB.
fn rounded_by_go_driver(bytes: u64) -> u64 {
    let unit = [40, 30, 20, 10].map(|bits| 1_u64 << bits).into_iter().find(|unit| *unit <= bytes);
    bytes - bytes % unit.unwrap_or(1)
}

/// The ID and the name of a volume. The name in its `CreateVolume` is that of the PersistentVolume, unless somebody has
/// written that object by hand.
fn identify(object: &str, handle: &str) -> Option<(VolumeId, VolumeName)> {
    let names = [object, handle].into_iter().filter_map(|name| VolumeName::parse(name).ok());
    names.map(|name| (VolumeId::for_name(&name), name)).find(|(id, _)| id.as_str() == handle)
}

/// The verdict on a volume that the ledger has. The reasons in `row` are the differences between the appliance and the
/// PersistentVolume: they prevent a new size, but not a new address, of which the appliance knows nothing.
fn compare_with_ledger(known: &Volume, size: ByteSize, parameters: &VolumeParameters, mut row: Row) -> Row {
    row.nodes = known.attachments.keys().cloned().collect();
    let larger = Some(size).filter(|size| *size > known.size && row.reasons.is_empty());
    let address = &known.parameters.nvme_address;
    let moved = Some(parameters.nvme_address.clone()).filter(|new| new != address);
    row.warnings.extend(
        larger.map(|size| format!("its size in the ledger changes from {} to {size} bytes", known.size)),
    );
    row.warnings.extend(
        moved.iter().map(|new| format!("its nvmeAddress in the ledger changes from {address} to {new}")),
    );

    let mut differences = fixed_differences(&known.parameters, parameters);
    if size != known.size && larger.is_none() {
        let remedy = if size > known.size { "; raise the claim to the size in the pool" } else { "" };
        differences
            .push(format!("its size in bytes: the ledger has {}, the pool {size}{remedy}", known.size));
    }
    let is_same = differences.is_empty();
    row.reasons.extend(differences);
    row.verdict = if larger.is_some() || moved.is_some() {
        Verdict::Update {
            volume: known.id.clone(),
            generation: known.generation,
            size: larger,
            nvme_address: moved,
        }
    } else if is_same {
        Verdict::Known
    } else {
        return row;
    };
    row.warnings.append(&mut row.reasons);
    row
}

/// The differences in the parameters that a volume keeps for good.
fn fixed_differences(stored: &VolumeParameters, given: &VolumeParameters) -> Vec<String> {
    let given =
        class_parameters(&VolumeParameters { nvme_address: stored.nvme_address.clone(), ..given.clone() });
    let stored = class_parameters(stored);
    let differing = given.iter().filter(|(key, value)| stored.get(*key) != Some(value));
    let describe = |(key, value): (&String, &String)| {
        let stored = stored.get(key).map_or("none", String::as_str);
        format!("its {key}: the ledger has {stored} and keeps that, the PersistentVolume has {value}")
    };
    differing.map(describe).collect()
}

fn holder(attachment: &VolumeAttachment) -> Result<Holder, String> {
    let name = &attachment.metadata.name;
    let node = NodeId::parse(&attachment.spec.node_name)
        .map_err(|error| format!("VolumeAttachment {name}: nodeName {error}"))?;
    let generation = match attachment.status.attachment_metadata.get("generation") {
        None => 0,
        Some(text) => text.parse().map_err(|_| {
            format!(
                "VolumeAttachment {name}: attachmentMetadata[generation] is {text:?}, which is not a number"
            )
        })?,
    };
    Ok(Holder {
        node,
        generation: Generation(generation),
        since: attachment.metadata.creation_timestamp.clone(),
    })
}

/// Refuses a volume that more nodes have than its access mode allows.
fn check_number(holders: &[Holder], mode: AttachmentMode, row: &mut Row) {
    let most = if mode.access_mode.is_single_node() { 1 } else { 2 };
    if holders.len() > most {
        let nodes: Vec<&str> = holders.iter().map(|holder| holder.node.as_str()).collect();
        row.reasons.push(format!(
            "{} nodes have it, {}, but {mode} allows only {most}: first detach it from the others",
            holders.len(),
            nodes.join(" and ")
        ));
    } else if holders.len() == 2 {
        row.warnings.push(format!(
            "two nodes have it: it is imported with a migration from {} to {} that starts now",
            holders.first().map_or("", |holder| holder.node.as_str()),
            holders.last().map_or("", |holder| holder.node.as_str())
        ));
    }
}

/// The mode in which the external-attacher publishes the volume.
pub(super) fn mode_of(
    volume: &PersistentVolume,
    csi: &CsiSource,
    fs_type: FsType,
) -> Result<AttachmentMode, String> {
    let modes = &volume.spec.access_modes;
    let has = |mode: &str| modes.iter().any(|given| given == mode);
    let is_block = volume.spec.volume_mode == "Block";
    let access_mode = if has("ReadOnlyMany") && modes.len() > 1 {
        return Err("ReadOnlyMany cannot be combined with another access mode".to_owned());
    } else if has("ReadOnlyMany") {
        AccessMode::MultiNodeReaderOnly
    } else if has("ReadWriteMany") && is_block {
        AccessMode::MultiNodeMultiWriter
    } else if has("ReadWriteMany") {
        return Err("ReadWriteMany with a file system is not supported: two nodes that mount it destroy it"
            .to_owned());
    } else if has("ReadWriteOncePod") {
        AccessMode::SingleNodeSingleWriter
    } else if has("ReadWriteOnce") {
        AccessMode::SingleNodeMultiWriter
    } else {
        return Err(format!("its accessModes are {modes:?}, none of which is supported"));
    };
    let access_type = match (is_block, FsType::parse(&csi.fs_type)) {
        (true, _) => AccessType::Block,
        (false, Some(_)) => AccessType::Mount { fs_type },
        (false, None) => return Err(format!("its fsType is {:?}; supported are ext4 and xfs", csi.fs_type)),
    };
    // `csi.readOnly` is ignored: the attacher passes it only to drivers with the capability PUBLISH_READONLY.
    Ok(AttachmentMode { access_mode, access_type, read_only: false })
}

#[cfg(test)]
#[path = "import_rules_tests.rs"]
mod tests;
