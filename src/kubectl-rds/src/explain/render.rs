//! The text of an explanation.

use jiff::Timestamp;
use proto::operator::v1::{Attachment, Volume};
use proto::reason::Reason;
use text::units;

use super::{Facts, time_of, user_name};
use crate::{DEFAULT_APPLIANCE, pair};

/// Lines of each history.
const LAST: usize = 8;

pub(super) fn text(facts: &Facts, now: Timestamp) -> String {
    let mut sections = vec![summary(facts, now)];
    let findings = facts.findings();
    if findings.is_empty() {
        sections.push(row("Healthy", "Nothing is wrong with the volume, and nothing has to be done."));
    }
    sections.extend(findings.iter().map(|one| row("Cause", &one.cause) + &row("Next step", &one.next)));
    let records = facts.volume.as_ref().map(|volume| volume.history.as_slice()).unwrap_or_default();
    sections.extend(history("Ledger", records, |record| {
        let words = format!("{} {}", record.fact, record.node_id);
        format!("{}: {}", words.trim_end(), record.detail)
    }));
    sections.extend(history("Events", &facts.events, |event| {
        let age = time_of(event).map_or_else(String::new, |time| format!("{} ago: ", age(time, now)));
        format!("{age}{}: {}", event.reason, event.message)
    }));
    sections.join("\n")
}

fn summary(facts: &Facts, now: Timestamp) -> String {
    let mut rows = String::new();
    if let Some(claim) = &facts.claim {
        let phase = &claim.status.phase;
        let class = &claim.spec.storage_class_name;
        rows += &row("Claim", &format!("{}/{}, {phase}, class {class}", claim.namespace(), claim.name()));
    }
    let state = match &facts.volume {
        Some(volume) => format!("{}, {}", volume.phase, units::size(volume.size_bytes)),
        None if facts.ledger_error.is_some() => "state and holders unknown".to_owned(),
        None => "not in the ledger".to_owned(),
    };
    rows += &row("Volume", &format!("{}, {state}", facts.id));
    if let Some(name) = facts.appliance().filter(|name| *name != DEFAULT_APPLIANCE) {
        rows += &row("Pool", name);
    }
    if let Some(found) = facts.pair() {
        rows += &row("Pair", &Vec::from_iter(found.servers.iter().map(pair::side)).join("\n"));
    }
    if let Some(volume) = &facts.volume {
        if volume.attachments.is_empty() {
            rows += &row("Held by", "no node");
        }
        rows.extend(volume.attachments.iter().map(|one| row("Held by", &holder(facts, volume, one, now))));
    }
    for pod in &facts.pods {
        let node = if pod.spec.node_name.is_empty() { "no node yet" } else { &pod.spec.node_name };
        rows += &row("Used by", &format!("{} on {node}, {}", user_name(pod), pod.status.phase));
    }
    rows
}

fn holder(facts: &Facts, volume: &Volume, attachment: &Attachment, now: Timestamp) -> String {
    let Attachment { node_id: node, phase, mode, .. } = attachment;
    // The ledger's clock stands still between its last entry and a change of leader.
    let held = units::duration(volume.ledger_time_ms.saturating_sub(attachment.since_ms));
    let mut lines = vec![format!("{node}, {phase} for at least {held}, {mode}")];
    let request = facts.volume_attachments.iter().find(|one| one.spec.node_name == *node);
    lines.push(match request.and_then(|one| one.metadata.creation_timestamp.parse::<Timestamp>().ok()) {
        Some(time) => format!("requested by Kubernetes at {time}, {} ago", age(time, now)),
        None => "Kubernetes has no VolumeAttachment for it".to_owned(),
    });
    if volume.migration.as_ref().is_some_and(|migration| migration.target_node_id == *node) {
        lines.push("admitted by the driver as the target of a migration".to_owned());
    }
    if phase == "Revoking" {
        let revoked = volume.history.iter().rfind(|one| one.fact == "Revoked" && one.node_id == *node);
        lines.extend(revoked.map(|record| format!("revoked: {}", record.detail)));
    }
    if let Some(usage) = &attachment.usage {
        // A finding lists the holders if they matter.
        let usage = if attachment.usage_reason() == Some(Reason::InUse) { "in use" } else { usage };
        lines.push(format!("the node's report: {usage}"));
    }
    lines.join("\n")
}

fn history<T>(label: &str, entries: &[T], line: impl Fn(&T) -> String) -> Option<String> {
    let lines: Vec<String> = entries.iter().skip(entries.len().saturating_sub(LAST)).map(line).collect();
    (!lines.is_empty()).then(|| row(label, &lines.join("\n")))
}

fn age(time: Timestamp, now: Timestamp) -> String {
    units::duration(now.duration_since(time).as_millis().try_into().unwrap_or_default())
}

/// Users can write events and annotations, which must not control the terminal.
pub(super) fn row(label: &str, text: &str) -> String {
    let labels = [label].into_iter().chain(std::iter::repeat(""));
    labels
        .zip(text.lines())
        .map(|(label, line)| format!("{label:10} {}\n", line.replace(char::is_control, " ")))
        .collect()
}
