//! Identities, inventories and errors as messages of `rdscsi.storage.v1`. A failure to parse one names the field.

mod trash;

use std::error::Error;

use proto::storage::v1;
use tonic::{Code, Status};
use types::{ClusterId, Finding, Generation, IdError, NodeId, PoolId, Severity, SnapshotId, VolumeId};

use crate::{
    BackendError, Capacity, Claim, Claimant, ExportId, ExportReport, Inventory, PoolIdentity, RESERVE_PERCENT,
};
pub use trash::{
    image, image_source, keeping, of_image, of_image_source, of_keeping, of_requester, of_trash_entry,
    requester, trash_entry,
};

/// The most changes in one request. Reads wait for the whole group, and so does the response to its first change.
pub const MAX_GROUP_CHANGES: usize = 32;

type Parser<T> = fn(&str) -> Result<T, IdError>;

fn parse<T>(name: &str, text: &str, parser: Parser<T>) -> Result<T, String> {
    parser(text).map_err(|error| format!("{name} {error}"))
}

fn optional<T>(name: &str, text: Option<String>, parser: Parser<T>) -> Result<Option<T>, String> {
    text.map(|text| parse(name, &text, parser)).transpose()
}

pub fn of_identity(identity: PoolIdentity) -> v1::Identity {
    v1::Identity { pool_id: identity.pool.map(String::from), owner_id: identity.owner.map(String::from) }
}

pub fn identity(message: v1::Identity) -> Result<PoolIdentity, String> {
    Ok(PoolIdentity {
        pool: optional("pool_id", message.pool_id, PoolId::parse)?,
        owner: optional("owner_id", message.owner_id, ClusterId::parse)?,
    })
}

pub fn of_claimant(claimant: Claimant) -> v1::Claimant {
    v1::Claimant { cluster_id: claimant.cluster.into(), pool_id: claimant.pool.map(String::from) }
}

pub fn claimant(message: v1::Claimant) -> Result<Claimant, String> {
    Ok(Claimant {
        cluster: parse("cluster_id", &message.cluster_id, ClusterId::parse)?,
        pool: optional("pool_id", message.pool_id, PoolId::parse)?,
    })
}

pub fn of_claim(claim: &Claim) -> v1::ClaimRequest {
    v1::ClaimRequest {
        found: Some(of_identity(claim.found.clone())),
        cluster_id: claim.cluster.to_string(),
        new_pool_id: claim.new_pool.to_string(),
    }
}

pub fn claim(message: v1::ClaimRequest) -> Result<Claim, String> {
    Ok(Claim {
        found: identity(message.found.unwrap_or_default())?,
        cluster: parse("cluster_id", &message.cluster_id, ClusterId::parse)?,
        new_pool: parse("new_pool_id", &message.new_pool_id, PoolId::parse)?,
    })
}

pub fn of_export_id(export: &ExportId) -> v1::ExportId {
    v1::ExportId { volume_id: export.volume.to_string(), generation: export.generation.0 }
}

pub fn export_id(message: v1::ExportId) -> Result<ExportId, String> {
    let volume = parse("volume_id", &message.volume_id, VolumeId::parse)?;
    Ok(ExportId { volume, generation: Generation(message.generation) })
}

pub fn of_capacity(capacity: Capacity) -> v1::GetCapacityReply {
    let Capacity { total_bytes, free_bytes, writable_bytes, volume_bytes, snapshot_bytes, .. } = capacity;
    let preallocatable_bytes = Some(capacity.preallocatable_bytes);
    v1::GetCapacityReply {
        total_bytes,
        free_bytes,
        writable_bytes,
        snapshot_bytes,
        preallocatable_bytes,
        volume_bytes,
        trash: capacity.trash.map(trash::of_totals),
    }
}

pub fn capacity(message: v1::GetCapacityReply) -> Capacity {
    let v1::GetCapacityReply {
        total_bytes, free_bytes, writable_bytes, volume_bytes, snapshot_bytes, ..
    } = message;
    let by_old_server = writable_bytes.saturating_sub(total_bytes / 100 * RESERVE_PERCENT).min(free_bytes);
    let preallocatable_bytes = message.preallocatable_bytes.unwrap_or(by_old_server);
    let trash = message.trash.map(trash::totals);
    Capacity {
        total_bytes,
        free_bytes,
        writable_bytes,
        preallocatable_bytes,
        volume_bytes,
        snapshot_bytes,
        trash,
    }
}

pub fn of_inventory(inventory: Inventory) -> v1::Inventory {
    let Inventory { volumes, exports, snapshots, findings, is_serving, needs_confirmation } = inventory;
    let volume = |(id, file): (VolumeId, Result<u64, String>)| v1::VolumeReport {
        volume_id: id.into(),
        size_bytes: *file.as_ref().unwrap_or(&0),
        damage: file.err(),
    };
    let export = |(id, report): (ExportId, ExportReport)| v1::ExportReport {
        id: Some(of_export_id(&id)),
        node_id: report.node.map(String::from),
        is_offered: report.is_offered,
    };
    let snapshot = |(id, damage): (SnapshotId, _)| v1::SnapshotReport { snapshot_id: id.into(), damage };
    let finding = |(subject, Finding { severity, message })| v1::Finding {
        subject,
        is_error: severity == Severity::Error,
        message,
    };
    v1::Inventory {
        volumes: volumes.into_iter().map(volume).collect(),
        exports: exports.into_iter().map(export).collect(),
        snapshots: snapshots.into_iter().map(snapshot).collect(),
        findings: findings.into_iter().map(finding).collect(),
        is_serving,
        needs_confirmation,
    }
}

pub fn inventory(message: v1::Inventory) -> Result<Inventory, String> {
    let v1::Inventory { volumes, exports, snapshots, findings, is_serving, needs_confirmation } = message;
    let volume = |report: v1::VolumeReport| {
        let id = parse("volume_id", &report.volume_id, VolumeId::parse)?;
        Ok((id, report.damage.map_or(Ok(report.size_bytes), Err)))
    };
    let export = |report: v1::ExportReport| {
        let node = optional("node_id", report.node_id, NodeId::parse)?;
        Ok((export_id(report.id.unwrap_or_default())?, ExportReport { node, is_offered: report.is_offered }))
    };
    let snapshot = |report: v1::SnapshotReport| {
        Ok((parse("snapshot_id", &report.snapshot_id, SnapshotId::parse)?, report.damage))
    };
    let finding = |v1::Finding { subject, is_error, message }| {
        (subject, Finding { severity: if is_error { Severity::Error } else { Severity::Warning }, message })
    };
    Ok(Inventory {
        volumes: volumes.into_iter().map(volume).collect::<Result<_, String>>()?,
        exports: exports.into_iter().map(export).collect::<Result<_, String>>()?,
        snapshots: snapshots.into_iter().map(snapshot).collect::<Result<_, String>>()?,
        findings: findings.into_iter().map(finding).collect(),
        is_serving,
        needs_confirmation,
    })
}

pub fn of_result(result: Result<v1::ChangeReply, Status>) -> v1::ChangeResult {
    match result {
        Ok(reply) => v1::ChangeResult { reply: Some(reply), ..v1::ChangeResult::default() },
        Err(status) => {
            v1::ChangeResult { reply: None, code: status.code().into(), message: status.message().to_owned() }
        }
    }
}

pub fn result(
    v1::ChangeResult { reply, code, message }: v1::ChangeResult,
) -> Result<v1::ChangeReply, Status> {
    reply.ok_or_else(|| Status::new(code.into(), message))
}

impl From<Status> for BackendError {
    fn from(status: Status) -> Self {
        // This wrapper has no description of its own, only causes.
        let wrapper = status.source().filter(|cause| cause.is::<tonic::transport::Error>());
        let message = text::with_causes(status.message().to_owned(), wrapper.unwrap_or(&status));
        match status.code() {
            Code::ResourceExhausted => Self::Full { detail: message },
            Code::PermissionDenied => Self::Foreign { reason: message },
            Code::FailedPrecondition => Self::Conflict { reason: message },
            Code::Aborted => Self::Busy { message },
            Code::AlreadyExists => Self::Unfinished { progress: message },
            Code::InvalidArgument => Self::Rejected { message },
            Code::Unimplemented => {
                Self::rejected("rds-csi on the server is older than the controllers; upgrade it")
            }
            // Whether the request took effect is unknown.
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::NotFound
            | Code::OutOfRange
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
            | Code::Unauthenticated => Self::Unavailable { reason: message },
        }
    }
}
