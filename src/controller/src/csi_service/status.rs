//! Maps the ledger's refusals and results to gRPC statuses. CSI callers branch on the code.
//!
//! The codes follow CSI 1.12, "Error Scheme" and the error tables of the RPCs.

use std::fmt::Display;

use state_machine::{NodeId, OperationStatus, Problem, ProblemKind, Refusal, SnapshotId, Subject, VolumeId};
use tonic::{Code, Status};

/// The longest list of nodes or processes in a message: the rest of the sentence also fits into
/// [`csi::MAX_STATUS_BYTES`].
const MAX_LIST_BYTES: usize = 600;

/// Lists the first items that fit, at least one, and the number of the others.
fn short_list<T: Display>(items: &[T], separator: &str, limit_bytes: usize) -> String {
    let mut shown = String::new();
    for (index, item) in items.iter().enumerate() {
        let item = item.to_string();
        if index > 0 && shown.len() + separator.len() + item.len() > limit_bytes {
            tracing::info!(
                all = items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator),
                "shortening a list in an error message"
            );
            return format!("{shown} and {} more", items.len() - index);
        }
        if index > 0 {
            shown.push_str(separator);
        }
        shown.push_str(&item);
    }
    shown
}

pub(crate) fn of_refusal(refusal: &Refusal) -> Status {
    let code = match refusal {
        Refusal::VolumeNotFound { .. } | Refusal::SnapshotNotFound { .. } | Refusal::NodeNotFound { .. } => {
            Code::NotFound
        }
        Refusal::VolumeBusy { .. }
        | Refusal::MayBeConnected { .. }
        | Refusal::BeingRevoked { .. }
        | Refusal::VmBusy { .. }
        | Refusal::OtherBoot { .. }
        | Refusal::StaleReport { .. }
        | Refusal::PairChanged { .. }
        | Refusal::SnapshotBusy { .. }
        | Refusal::BeingCopied { .. }
        | Refusal::StaleSnapshotResult { .. }
        | Refusal::StaleOperation { .. } => Code::Aborted,
        Refusal::Restoring | Refusal::Rebuilding { .. } => Code::Unavailable,
        Refusal::VolumeDiffers { .. } | Refusal::SnapshotDiffers { .. } | Refusal::OtherMode { .. } => {
            Code::AlreadyExists
        }
        Refusal::SourceTooLarge { .. } | Refusal::LimitExceeded { .. } => Code::OutOfRange,
        Refusal::InGroup { .. }
        | Refusal::FilesystemOnManyNodes { .. }
        | Refusal::SourceElsewhere { .. }
        | Refusal::GroupAcrossPools { .. } => Code::InvalidArgument,
        Refusal::NodeFull { .. } => Code::ResourceExhausted,
        Refusal::StillAttached { .. }
        | Refusal::ForceDetached { .. }
        | Refusal::NodeStillReports { .. }
        | Refusal::OtherMachine { .. }
        | Refusal::OnOtherMachine { .. }
        | Refusal::TwoMachines { .. }
        | Refusal::AttachedElsewhere { .. }
        | Refusal::NotMigrating { .. }
        | Refusal::SeveralVms { .. }
        | Refusal::TwoNodesAlready { .. }
        | Refusal::AttachmentGone { .. }
        | Refusal::NothingToReap { .. }
        | Refusal::Unsound { .. }
        | Refusal::OtherAppliance { .. }
        | Refusal::OtherPool { .. }
        | Refusal::PoolHasName { .. }
        | Refusal::ApplianceInUse { .. }
        | Refusal::CannotCut
        | Refusal::CannotReplace { .. }
        | Refusal::BeingRecovered { .. }
        | Refusal::ReadOnly { .. }
        | Refusal::PodsKeepReturning { .. }
        | Refusal::VersionTooLow { .. } => Code::FailedPrecondition,
    };
    Status::new(code, refusal.to_string())
}

pub(crate) fn of_problem(problem: &Problem) -> Status {
    let code = match problem.kind {
        ProblemKind::Full => Code::ResourceExhausted,
        // Not NOT_FOUND: the state of the appliance is unknown.
        ProblemKind::Unavailable => Code::Unavailable,
        ProblemKind::Conflict => Code::FailedPrecondition,
        ProblemKind::Rejected => Code::Internal,
        ProblemKind::Superseded => Code::Aborted,
        ProblemKind::Restoring => Code::Unavailable,
    };
    Status::new(code, problem.message.clone())
}

/// The status of an operation when the caller's wait ends.
///
/// A deletion succeeds with [`OperationStatus::Gone`], which its caller must check first.
pub(crate) fn of_operation(volume: &VolumeId, status: &OperationStatus) -> Result<(), Status> {
    of_operation_on(&Subject::Volume(volume.clone()), status)
}

/// The same for a volume or a snapshot.
pub(crate) fn of_operation_on(subject: &Subject, status: &OperationStatus) -> Result<(), Status> {
    match status {
        OperationStatus::Succeeded => Ok(()),
        OperationStatus::Running => {
            Err(Status::aborted(format!("{subject}: the operation is still running; try again")))
        }
        // Never a final code: the operation may still succeed, and the caller must not treat it as failed.
        OperationStatus::Retrying(problem) => Err(Status::unavailable(problem.message.clone())),
        OperationStatus::Abandoned(problem) => Err(of_problem(problem)),
        OperationStatus::Overtaken => {
            Err(Status::aborted(format!("{subject}: a later request replaced this operation; try again")))
        }
        OperationStatus::Gone => {
            Err(Status::aborted(format!("{subject} was deleted during the operation; try again")))
        }
    }
}

/// The status of an expansion when the caller's wait ends.
///
/// A full pool is OUT_OF_RANGE here, as in the specification. For the external-resizer this code is final, so
/// that the user can lower the claim's size again. After RESOURCE_EXHAUSTED it would retry the same size for
/// ever.
pub(crate) fn of_expansion(volume: &VolumeId, status: &OperationStatus) -> Result<(), Status> {
    match status {
        OperationStatus::Abandoned(problem) if problem.kind == ProblemKind::Full => {
            Err(Status::out_of_range(problem.message.clone()))
        }
        OperationStatus::Abandoned(_)
        | OperationStatus::Succeeded
        | OperationStatus::Running
        | OperationStatus::Retrying(_)
        | OperationStatus::Overtaken
        | OperationStatus::Gone => of_operation(volume, status),
    }
}

/// The status of a snapshot's creation when the caller's wait ends.
///
/// The specification has RESOURCE_EXHAUSTED for a full pool. For csi-snapshotter that code is not final, so the VolumeSnapshot
/// could not be deleted until there is space for it.
pub(crate) fn of_new_snapshot(id: &SnapshotId, status: &OperationStatus) -> Result<(), Status> {
    if let OperationStatus::Abandoned(problem) = status {
        return Err(Status::failed_precondition(problem.message.clone()));
    }
    of_operation_on(&Subject::Snapshot(id.clone()), status)
}

/// An unpublish without proof yet that the nodes are disconnected, with the known reasons. The sidecar
/// retries it.
pub(crate) fn of_revoking(volume: &VolumeId, nodes: &[NodeId], why: &[String]) -> Status {
    let nodes = short_list(nodes, ", ", MAX_LIST_BYTES / 2);
    let why = if why.is_empty() {
        String::new()
    } else {
        format!(" ({})", short_list(why, "; ", MAX_LIST_BYTES / 2))
    };
    Status::unavailable(format!(
        "volume {volume} is being revoked from {nodes}, but there is no proof yet that it is disconnected \
         there{why}; the request is retried"
    ))
}

/// An unpublish from nodes where the volume is in use, with the holders on each node.
pub(crate) fn of_holders(volume: &VolumeId, held: &[(NodeId, Vec<String>)]) -> Status {
    let each_bytes = MAX_LIST_BYTES / held.len().max(1);
    let shown =
        held.iter().map(|(node, by)| format!("on node {node} by {}", short_list(by, ", ", each_bytes)));
    let shown: Vec<String> = shown.collect();
    Status::failed_precondition(format!(
        "volume {volume} is in use {}; stop what uses it, then retry",
        short_list(&shown, " and ", MAX_LIST_BYTES)
    ))
}

/// A deletion of a volume that nodes report as connected.
pub(crate) fn of_connected(volume: &VolumeId, nodes: &[NodeId]) -> Status {
    let nodes = short_list(nodes, ", ", MAX_LIST_BYTES);
    Status::failed_precondition(format!(
        "volume {volume} is still connected on {nodes}; disconnect it there before deleting it"
    ))
}

/// No leader or no quorum responded within the caller's timeout.
pub(crate) fn no_quorum(detail: &str) -> Status {
    Status::unavailable(format!("the controllers cannot process the request now ({detail}); try again"))
}

#[cfg(test)]
mod tests {
    use csi::MAX_STATUS_BYTES;
    use state_machine::{BootId, ByteSize, Generation, Nqn};

    use super::*;

    fn volume() -> VolumeId {
        VolumeId::parse("pvc-1").unwrap()
    }

    fn node() -> NodeId {
        NodeId::parse("node-a").unwrap()
    }

    #[test]
    fn each_refusal_has_its_code() {
        let text = || "x".to_owned();
        let generation = Generation(7);
        let size = ByteSize::exactly(4096).unwrap();
        let rows = [
            (Refusal::VolumeNotFound { volume: volume() }, Code::NotFound),
            (Refusal::NodeNotFound { node: node() }, Code::NotFound),
            (Refusal::VolumeBusy { volume: volume(), phase: text() }, Code::Aborted),
            (Refusal::VolumeDiffers { volume: volume(), difference: text() }, Code::AlreadyExists),
            (Refusal::LimitExceeded { volume: volume(), size, limit_bytes: 1 }, Code::OutOfRange),
            (Refusal::StillAttached { volume: volume(), nodes: vec![node()] }, Code::FailedPrecondition),
            (Refusal::FilesystemOnManyNodes { volume: volume() }, Code::InvalidArgument),
            (Refusal::BeingRevoked { volume: volume(), node: node() }, Code::Aborted),
            (
                Refusal::OtherMode { volume: volume(), node: node(), existing: text(), requested: text() },
                Code::AlreadyExists,
            ),
            (Refusal::ForceDetached { volume: volume(), node: node() }, Code::FailedPrecondition),
            (Refusal::NodeFull { node: node(), max_volumes: 1 }, Code::ResourceExhausted),
            (
                Refusal::AttachedElsewhere { volume: volume(), node: node(), mode: text() },
                Code::FailedPrecondition,
            ),
            (Refusal::NotMigrating { volume: volume(), node: node() }, Code::FailedPrecondition),
            (Refusal::SeveralVms { volume: volume(), node: node(), users: text() }, Code::FailedPrecondition),
            (Refusal::VmBusy { volume: volume(), vm: text(), other: volume() }, Code::Aborted),
            (
                Refusal::TwoNodesAlready { volume: volume(), holders: text(), migration_age_ms: 5 },
                Code::FailedPrecondition,
            ),
            (
                Refusal::AttachmentGone { volume: volume(), node: node(), generation, reason: text() },
                Code::FailedPrecondition,
            ),
            (Refusal::StaleReport { node: node() }, Code::Aborted),
            (Refusal::NodeStillReports { node: node() }, Code::FailedPrecondition),
            (Refusal::OtherBoot { node: node(), present: BootId::parse("b").unwrap() }, Code::Aborted),
            (
                Refusal::OtherMachine { node: node(), host_nqn: Nqn::parse("nqn.x").unwrap() },
                Code::FailedPrecondition,
            ),
            (Refusal::NothingToReap { volume: volume(), reason: text() }, Code::FailedPrecondition),
            (Refusal::StaleOperation { volume: volume(), generation }, Code::Aborted),
            (Refusal::VersionTooLow { needed: 2, current: 1 }, Code::FailedPrecondition),
            (Refusal::Restoring, Code::Unavailable),
            (Refusal::Unsound { reason: String::new() }, Code::FailedPrecondition),
        ];
        for (refusal, code) in rows {
            let status = of_refusal(&refusal);
            assert_eq!(status.code(), code, "{refusal}");
            assert_eq!(status.message(), refusal.to_string());
        }
    }

    #[test]
    fn each_problem_has_its_code() {
        let rows = [
            (ProblemKind::Full, Code::ResourceExhausted),
            (ProblemKind::Unavailable, Code::Unavailable),
            (ProblemKind::Conflict, Code::FailedPrecondition),
            (ProblemKind::Rejected, Code::Internal),
            (ProblemKind::Superseded, Code::Aborted),
            (ProblemKind::Restoring, Code::Unavailable),
        ];
        for (kind, code) in rows {
            let problem = Problem { kind, message: "the pool is full".to_owned() };
            let retrying = OperationStatus::Retrying(problem.clone());
            for (status, code) in [(retrying, Code::Unavailable), (OperationStatus::Abandoned(problem), code)]
            {
                let status = of_operation(&volume(), &status).unwrap_err();
                assert_eq!((status.code(), status.message()), (code, "the pool is full"));
            }
        }
        assert!(of_operation(&volume(), &OperationStatus::Succeeded).is_ok());
        for status in [OperationStatus::Running, OperationStatus::Overtaken, OperationStatus::Gone] {
            assert_eq!(of_operation(&volume(), &status).unwrap_err().code(), Code::Aborted);
        }
    }

    #[test]
    fn only_an_expansion_is_out_of_range_in_a_full_pool() {
        let abandoned =
            |kind| OperationStatus::Abandoned(Problem { kind, message: "the pool is full".to_owned() });
        let code = |status: &OperationStatus| of_expansion(&volume(), status).unwrap_err().code();
        assert_eq!(code(&abandoned(ProblemKind::Full)), Code::OutOfRange);
        assert_eq!(code(&abandoned(ProblemKind::Rejected)), Code::Internal);
        let full = Problem { kind: ProblemKind::Full, message: "the pool is full".to_owned() };
        assert_eq!(code(&OperationStatus::Retrying(full)), Code::Unavailable, "it may still succeed");
        assert!(of_expansion(&volume(), &OperationStatus::Succeeded).is_ok());
    }

    #[test]
    fn a_full_pool_is_final_for_a_snapshot() {
        let full =
            OperationStatus::Abandoned(Problem { kind: ProblemKind::Full, message: "full".to_owned() });
        assert_eq!(
            of_new_snapshot(&SnapshotId::parse("s").unwrap(), &full).unwrap_err().code(),
            Code::FailedPrecondition
        );
    }

    #[test]
    fn a_long_list_of_holders_is_shortened() {
        let by: Vec<String> =
            (0..16).map(|n| format!("process {n} (qemu-kvm), {}", "x".repeat(200))).collect();
        let held = [(node(), by.clone()), (NodeId::parse("node-b").unwrap(), by)];
        let status = of_holders(&volume(), &held);
        assert!(status.message().len() < MAX_STATUS_BYTES, "{}", status.message().len());
        for part in ["on node node-a by process 0", "on node node-b by process 0", " and 15 more;"] {
            assert!(status.message().contains(part), "{part}: {}", status.message());
        }
        let nodes: Vec<NodeId> = (0..99).map(|n| NodeId::parse(&format!("node-{n}")).unwrap()).collect();
        let why: Vec<String> = (0..99).map(|n| format!("node-{n} has no session")).collect();
        for status in [of_revoking(&volume(), &nodes, &why), of_connected(&volume(), &nodes)] {
            let text = status.message();
            assert!(text.len() < MAX_STATUS_BYTES && text.contains(" more"), "{text}");
        }
    }

    #[test]
    fn an_unfinished_unpublish_names_its_nodes() {
        let why = ["node-b was restored from a snapshot".to_owned()];
        let status = of_revoking(&volume(), &[node(), NodeId::parse("node-b").unwrap()], &why);
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("node-a, node-b"), "{}", status.message());
        assert_eq!(no_quorum("no leader").code(), Code::Unavailable);
    }

    #[test]
    fn the_holders_of_a_volume_are_named() {
        let held = [(node(), vec!["process 7 (qemu-kvm)".to_owned(), "dm-3".to_owned()])];
        let status = of_holders(&volume(), &held);
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().contains("on node node-a by process 7 (qemu-kvm), dm-3;"), "{status:?}");
        let status = of_connected(&volume(), &[node()]);
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().contains("connected on node-a;"), "{status:?}");
    }
}
