//! Converts the ledger's state to messages of the operator protocol.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use backend::ExportStatus;
use proto::operator::v1;
use proto::reason::Reason;
use replica::ReplicaStatus;
use state_machine::{
    ApplianceName, Attachment, Connection, EndedMigration, Fact, Finding, Migration, MigrationId,
    MigrationPhase, NodeId, ProblemKind, Record, Severity, State, Topic, Volume, VolumeId,
};

use crate::nodes::sessions::{ConnectionState, Usage};
use crate::operator::view::Answers;
use crate::pools::{Appliances, forecast, roster};

/// A volume without its history.
pub(crate) fn volume_message(state: &State, volume: &Volume) -> v1::Volume {
    let mut message = v1::Volume {
        id: volume.id.to_string(),
        name: volume.name.to_string(),
        appliance: volume.appliance.to_string(),
        size_bytes: volume.size.bytes(),
        phase: volume.phase.name().to_owned(),
        generation: volume.generation.0,
        attachments: volume.attachments.iter().map(attachment_message).collect(),
        migration: volume.migration.as_deref().map(|migration| running_message(&volume.id, migration)),
        cut_off_nodes: volume.force_detached.keys().map(ToString::to_string).collect(),
        parameters: csi::context::class_parameters(&volume.parameters).into_iter().collect(),
        ledger_time_ms: state.clock().0,
        source: state.source_of(&volume.id).map(ToString::to_string),
        read_only_restore: volume.parameters.is_read_only,
        former_ids: volume.former_ids.iter().map(ToString::to_string).collect(),
        rolling_back_to: volume.replacement.as_ref().map(|running| running.wanted.source.to_string()),
        is_undoing: volume.replacement.as_ref().is_some_and(|running| running.wanted.is_undo),
        ..v1::Volume::default()
    };
    if let Some(problem) = &volume.problem {
        message.set_problem(reason_of(problem.kind), problem.message.clone());
    } else if let Some(finding) = state.finding_for(&volume.id) {
        message.set_problem(Reason::Finding, finding.message.clone());
    }
    message
}

/// The kind of the finding about a restore or a rebuild that has not ended.
pub(crate) const IMPORT: &str = "import";

/// Errors first.
pub(crate) fn findings(own: &Appliances, status: &ReplicaStatus, state: &State) -> Vec<v1::Finding> {
    let subject = |topic: &Topic| match topic {
        Topic::Server(check) => format!("{} {check}", topic.kind()),
        Topic::Volume(id) => format!("{} {id}", topic.kind()),
        Topic::Snapshot(id) => format!("{} {id}", topic.kind()),
        Topic::Identity | Topic::Exports | Topic::Comparison | Topic::Pair => topic.kind().to_owned(),
    };
    let of_settings = roster::mistakes(own, status, state);
    let of_settings = of_settings.iter().map(|(name, finding)| (name, roster::SETTINGS.to_owned(), finding));
    let of_pools = state.appliances().flat_map(|(name, one)| {
        one.findings.iter().map(move |(topic, finding)| (name, subject(topic), finding))
    });
    let of_vms = own.refused_snapshots();
    let of_vms = of_vms.iter().map(|(name, vm, finding)| (name, format!("{} {vm}", forecast::VM), finding));
    let mut found = Vec::from_iter(of_settings.chain(of_pools).chain(of_vms));
    found.sort_by_key(|(_, _, finding)| Reverse(finding.severity));
    let message = |(name, subject, finding): (&ApplianceName, String, &Finding)| v1::Finding {
        severity: finding.severity.name().to_owned(),
        subject,
        message: finding.message.clone(),
        appliance: name.to_string(),
    };
    let of_import = state.unfinished_import().map(|why| v1::Finding {
        severity: Severity::Error.name().to_owned(),
        subject: IMPORT.to_owned(),
        message: format!("nothing is created, attached or detached: {why}"),
        appliance: String::new(),
    });
    of_import.into_iter().chain(found.into_iter().map(message)).collect()
}

fn attachment_message((node, attachment): (&NodeId, &Attachment)) -> v1::Attachment {
    let (reason, connection) = match attachment.connection {
        Connection::Disconnected => (Reason::NotConnected, "not connected"),
        Connection::Permitted => (Reason::Permitted, "permitted, may be connected"),
        Connection::Contested => (Reason::Contested, "may be connected on two machines of this name"),
    };
    let mut message = v1::Attachment {
        node_id: node.to_string(),
        mode: attachment.mode.to_string(),
        phase: attachment.phase.name().to_owned(),
        generation: attachment.generation.0,
        connection: connection.to_owned(),
        connection_code: reason.name().to_owned(),
        since_ms: attachment.since.0,
        ..v1::Attachment::default()
    };
    if let Some(problem) = &attachment.problem {
        message.set_problem(reason_of(problem.kind), problem.message.clone());
    }
    message
}

pub(crate) fn add_report(attachment: &mut v1::Attachment, connection: &ConnectionState) {
    let (reason, text) = match connection {
        ConnectionState::Unknown { why } => (Reason::Unknown, format!("unknown: {why}")),
        ConnectionState::Absent => (Reason::NotConnected, "not connected".to_owned()),
        ConnectionState::Connected(Usage::Idle) => (Reason::Idle, "connected, not in use".to_owned()),
        ConnectionState::Connected(Usage::Busy) => (Reason::Busy, "being staged or unstaged".to_owned()),
        ConnectionState::Connected(Usage::Unseen { why }) => {
            (Reason::PossiblyInUse, format!("connected, possibly in use: {why}"))
        }
        ConnectionState::Connected(Usage::InUse { by }) => {
            (Reason::InUse, format!("in use: {}", by.join("; ")))
        }
    };
    attachment.set_usage(reason, text);
}

/// Adds who can connect to each attachment's own export.
pub(crate) fn add_exports(volumes: &mut [v1::Volume], ledger: &State, exports: &Answers<ExportStatus>) {
    let found = exports
        .values()
        .flatten()
        .filter(|export| export.is_offered)
        .map(|export| ((export.volume.as_str(), export.generation.0), export.is_authenticated));
    let found: BTreeMap<(&str, u64), bool> = found.collect();
    for volume in volumes {
        let name = ApplianceName::parse(&volume.appliance).unwrap_or_default();
        if !ledger.appliance(&name).has_cuts {
            continue;
        }
        for attachment in &mut volume.attachments {
            let export = match found.get(&(volume.id.as_str(), attachment.generation)) {
                Some(true) => "authenticated",
                Some(false) => "open",
                None if exports.contains_key(&name) => "missing",
                None => "unknown",
            };
            attachment.export = Some(export.to_owned());
        }
        // This answer is newer than the leader's last comparison.
        let is_offered =
            |attachment: &v1::Attachment| found.contains_key(&(volume.id.as_str(), attachment.generation));
        if volume.attachments.iter().any(is_offered) && shows_stopped_exports(ledger, &volume.id) {
            volume.clear_problem();
        }
    }
}

/// Whether the volume's only problem is that its server exports nothing.
fn shows_stopped_exports(ledger: &State, id: &str) -> bool {
    let Some(volume) = VolumeId::parse(id).ok().and_then(|id| ledger.volume(&id)) else { return false };
    let findings = ledger.appliance(&volume.appliance).findings;
    volume.problem.is_none()
        && findings
            .get(&Topic::Exports)
            .is_some_and(|stopped| ledger.finding_for(&volume.id) == Some(stopped))
}

fn reason_of(kind: ProblemKind) -> Reason {
    match kind {
        ProblemKind::Full => Reason::PoolFull,
        // The ledger does not tell an outage from a pool that is busy or still copying.
        ProblemKind::Unavailable => Reason::Retrying,
        ProblemKind::Conflict => Reason::Conflict,
        ProblemKind::Rejected => Reason::Rejected,
        ProblemKind::Superseded => Reason::Superseded,
        ProblemKind::Restoring => Reason::Restoring,
    }
}

/// Running ones first, then those that ended, newest first.
pub(crate) fn all_migrations(state: &State) -> Vec<v1::Migration> {
    let running = state.volumes().unsettled().filter_map(|volume| {
        volume.migration.as_deref().map(|migration| running_message(&volume.id, migration))
    });
    running.chain(state.ended_migrations().iter().rev().map(ended_message)).collect()
}

fn running_message(volume: &VolumeId, migration: &Migration) -> v1::Migration {
    let (decided_by, evidence) = match &migration.phase {
        MigrationPhase::Reaping(decision) => (decision.decided_by.clone(), decision.evidence.clone()),
        MigrationPhase::Active | MigrationPhase::Overdue => (String::new(), String::new()),
    };
    v1::Migration {
        id: migration.id.0,
        volume_id: volume.to_string(),
        source_node_id: migration.source.to_string(),
        target_node_id: migration.target.to_string(),
        phase: migration.phase.name().to_owned(),
        outcome: String::new(),
        started_ms: migration.started_at.0,
        timeout_ms: migration.deadline.millis_since(migration.started_at),
        deadline_ms: migration.deadline.0,
        ended_ms: None,
        decided_by,
        evidence,
        names: None,
    }
}

fn ended_message(ended: &EndedMigration) -> v1::Migration {
    v1::Migration {
        id: ended.id.0,
        volume_id: ended.volume.to_string(),
        source_node_id: ended.source.to_string(),
        target_node_id: ended.target.to_string(),
        phase: "Ended".to_owned(),
        outcome: ended.outcome.name().to_owned(),
        started_ms: ended.started_at.0,
        timeout_ms: ended.deadline.millis_since(ended.started_at),
        deadline_ms: ended.deadline.0,
        ended_ms: Some(ended.ended_at.0),
        decided_by: ended.decided_by.clone(),
        evidence: ended.evidence.clone(),
        names: None,
    }
}

/// A volume's history, oldest first.
pub(crate) fn history(volume: &Volume) -> Vec<v1::Record> {
    volume.history.iter().map(record_message).collect()
}

fn record_message(record: &Record) -> v1::Record {
    let (fact, node, migration, detail) = describe(&record.fact);
    v1::Record {
        number: record.number,
        at_ms: record.at.0,
        fact: fact.to_owned(),
        node_id: node.map(ToString::to_string).unwrap_or_default(),
        migration_id: migration.map(|id| id.0),
        detail,
    }
}

/// A fact's name, its node, its migration, and a description of the rest.
fn describe(fact: &Fact) -> (&'static str, Option<&NodeId>, Option<MigrationId>, String) {
    match fact {
        Fact::Created { size } => ("Created", None, None, format!("{size} bytes")),
        Fact::Expanded { size } => ("Expanded", None, None, format!("{size} bytes")),
        Fact::Attached { node, generation } => {
            ("Attached", Some(node), None, format!("generation {generation}"))
        }
        Fact::Revoked { node, why } => ("Revoked", Some(node), None, why.clone()),
        Fact::Detached { node, by, evidence, .. } => {
            ("Detached", Some(node), None, format!("{by}: {evidence}"))
        }
        Fact::MigrationStarted { id, source, target, timeout_seconds } => {
            let detail = format!("from {source} to {target} within {timeout_seconds} s");
            ("MigrationStarted", Some(target), Some(*id), detail)
        }
        Fact::MigrationOverdue { id } => {
            ("MigrationOverdue", None, Some(*id), "the migration timed out".to_owned())
        }
        Fact::ReapDecided { id, stale, decided_by, evidence } => {
            let detail = format!("{stale} is stale, decided by {decided_by}: {evidence}");
            ("ReapDecided", Some(stale), Some(*id), detail)
        }
        Fact::MigrationEnded { id, outcome, decided_by, evidence, .. } => {
            let detail = format!("{}, decided by {decided_by}: {evidence}", outcome.name());
            ("MigrationEnded", None, Some(*id), detail)
        }
        Fact::MigrationJudged { id, outcome, evidence, .. } => {
            ("MigrationJudged", None, Some(*id), format!("{}: {evidence}", outcome.name()))
        }
        Fact::Replaced { source, kept } => {
            ("RolledBack", None, None, format!("to {source}; the previous data became entry {kept}"))
        }
        Fact::ReplacementAbandoned { source, why } => {
            ("RollbackAbandoned", None, None, format!("to {source}: {why}"))
        }
        Fact::Imported { from } => ("TakenIn", None, None, from.clone()),
        Fact::BootReturned { node, reassigned } => {
            let detail = if *reassigned {
                "the volume was attached to another node"
            } else {
                "the node keeps the volume"
            };
            ("BootReturned", Some(node), None, detail.to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `ctl` of an older replica drops the code during an upgrade.
    #[test]
    fn a_report_has_the_same_reason_with_and_without_its_code() {
        for (connection, code) in [
            (ConnectionState::Unknown { why: "no session".to_owned() }, "unknown"),
            (ConnectionState::Absent, "not_connected"),
            (ConnectionState::Connected(Usage::InUse { by: vec!["qemu".to_owned()] }), "in_use"),
        ] {
            let mut attachment = v1::Attachment::default();
            add_report(&mut attachment, &connection);
            assert_eq!(attachment.usage_code.take().as_deref(), Some(code));
            assert_eq!(attachment.usage_reason().map(Reason::name), Some(code));
        }
    }
}
