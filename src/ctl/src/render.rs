//! Replies as tables for people.

use std::collections::BTreeSet;

use commands::table::Table;
use proto::operator::v1::{
    Appliance, Attachment, Finding, ListMigrationsReply, ListReplicasReply, ListVolumesReply, Migration,
    PairServer, ReplicaStatus, Space, Volume,
};
use proto::status::{Report, Verdict};
use text::units;

use super::appliances::add_pool_column;
use super::appliances::{self, is_named};
use super::select::Selection;
use super::{select, versions};

/// Enough digits to compare state hashes by eye.
const HASH_DIGITS_SHOWN: usize = 16;
const FINDINGS_SHOWN: usize = 20;
/// The role of a replica that does not answer the leader.
const UNREACHABLE: &str = "unreachable";

fn optional(number: Option<u64>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

fn name_of(replicas: &[ReplicaStatus], id: u64) -> String {
    match replicas.iter().find(|replica| replica.id == id) {
        Some(replica) => format!("{} ({id})", replica.name),
        None => id.to_string(),
    }
}

pub(super) fn status(report: &Report) -> String {
    let Report { reply, answers, appliances, incomplete_upgrade, recovery, .. } = report;
    let has_names = appliances.iter().any(|one| is_named(&one.name));
    let leader = match reply.leader_id {
        Some(id) => name_of(&reply.replicas, id),
        None => "none known".to_owned(),
    };
    let mut facts = Table::without_headers();
    facts.row(["cluster".to_owned(), reply.cluster_id.clone()]);
    if let Some(pool) = reply.pool_id.as_ref().filter(|_| !has_names) {
        facts.row(["pool ID".to_owned(), pool.clone()]);
    }
    if let Some(appliance) = appliances.first().filter(|_| !has_names) {
        facts.row(["pool".to_owned(), health(appliance, &reply.findings)]);
        let version = versions::of_appliance(appliance);
        if !version.is_empty() {
            facts.row(["server version".to_owned(), version]);
        }
        appliance
            .space
            .iter()
            .flat_map(|space| space_rows(space, &appliances::available(appliance)))
            .for_each(|row| facts.row(row));
    }
    for Appliance { name, pair, .. } in appliances {
        let label = if has_names { format!("pair {name}") } else { "pair".to_owned() };
        for server in pair.iter().flat_map(|pair| &pair.servers) {
            facts.row([label.clone(), side(server)]);
        }
        if let Some(verification) = pair.as_ref().and_then(super::pair::verification) {
            facts.row([label, verification]);
        }
    }
    facts.row(["answered by".to_owned(), name_of(&reply.replicas, reply.responder_id)]);
    facts.row(["leader".to_owned(), leader]);
    if !reply.trouble.is_empty() {
        facts.row(["trouble".to_owned(), reply.trouble.clone()]);
    }
    facts.row(["term".to_owned(), reply.term.to_string()]);
    facts.row(["last log index".to_owned(), optional(reply.last_log_index)]);
    facts.row(["committed".to_owned(), optional(reply.committed_index)]);
    facts.row(["applied".to_owned(), optional(reply.applied_index)]);
    facts.row(["state hash".to_owned(), short(&reply.state_hash)]);
    facts.row(["cluster version".to_owned(), reply.cluster_version.to_string()]);
    if !reply.node_versions.is_empty() {
        facts.row(["node versions".to_owned(), versions::counted(reply.node_versions.values())]);
    }
    if !incomplete_upgrade.is_empty() {
        facts.row(["upgrade".to_owned(), format!("INCOMPLETE: {incomplete_upgrade}")]);
    }
    match recovery.as_str() {
        "" => {}
        "off" => facts.row(
            ["node recovery", "off: a dead node's VMs wait for you; see recovery.enabled"].map(str::to_owned),
        ),
        mode => facts.row(["node recovery", mode].map(str::to_owned)),
    }
    facts.row(["volumes".to_owned(), reply.volumes.to_string()]);
    facts.row(["attachments".to_owned(), reply.attachments.to_string()]);
    facts.row(["active migrations".to_owned(), reply.active_migrations.to_string()]);
    let errors = answers.iter().filter_map(|answer| {
        let error = answer.error.as_ref()?;
        Some(format!("\nno reply from {}: {error}", answer.endpoint))
    });
    let errors: String = errors.collect();
    let end = if errors.is_empty() { "" } else { "\n" };
    let pools = if has_names { appliances::render(appliances) + "\n" } else { String::new() };
    format!("{}\n{}\n{pools}{}{errors}{end}", verdict(report), facts.render(), status_table(report))
}

/// One line, and then the problems.
fn verdict(Report { verdict, problems, reply, .. }: &Report) -> String {
    let errors = problems.iter().filter(|problem| problem.is_error()).count();
    let warnings = problems.len() - errors;
    let first = match verdict {
        Verdict::Ok => "OK: no problem is known".to_owned(),
        Verdict::Warning => format!("WARNING: volumes work, with a risk (warnings: {warnings})"),
        Verdict::Error => format!("ERROR: something does not work (errors: {errors}, warnings: {warnings})"),
        Verdict::Unknown => {
            "UNKNOWN: only a leader of 0.5.0 or later knows all problems, and none has answered".to_owned()
        }
    };
    if problems.is_empty() && *verdict == Verdict::Unknown {
        return format!("{first}\n{}", findings(&reply.findings));
    }
    let mut table = Table::without_headers();
    for problem in problems.iter().take(FINDINGS_SHOWN) {
        table.row([problem.severity.clone(), problem.code.clone(), problem.line()]);
    }
    format!("{first}\n{}{}", table.render(), not_shown(problems.len()))
}

fn not_shown(count: usize) -> String {
    let more = count.saturating_sub(FINDINGS_SHOWN);
    if more > 0 { format!("and {more} more; `-o json` has all\n") } else { String::new() }
}

fn health(
    Appliance { kind, address, problem, space, closed, .. }: &Appliance,
    findings: &[Finding],
) -> String {
    let kind = if *closed { format!("closed {kind}") } else { kind.clone() };
    match (space, findings.len()) {
        (None, _) => format!("{kind} at {address} does NOT answer: {problem}"),
        (Some(_), 0) => format!("{kind} at {address} answers"),
        (Some(_), count) => format!("{kind} at {address} answers; problems: {count}, see above"),
    }
}

fn side(
    PairServer { address, role, copy, link, is_serving, differing_bytes, problem }: &PairServer,
) -> String {
    let mut parts = vec![format!("role {role}"), format!("copy {copy}")];
    parts.push(if link.is_empty() { "does NOT answer".to_owned() } else { format!("link {link}") });
    parts.extend(is_serving.then(|| "serves".to_owned()));
    parts
        .extend((*differing_bytes > 0).then(|| format!("{} to copy", units::rounded_size(*differing_bytes))));
    let problem = if problem.is_empty() { String::new() } else { format!(": {problem}") };
    format!("{address}: {}{problem}", parts.join(", "))
}

fn space_rows(space: &Space, free: &str) -> [[String; 2]; 2] {
    let assigned = u128::from(space.volume_bytes) + u128::from(space.snapshot_bytes);
    let percent = assigned * 100 / u128::from(space.total_bytes.max(1));
    let [total, volumes, snapshots] =
        [space.total_bytes, space.volume_bytes, space.snapshot_bytes].map(units::rounded_size);
    let writable = space.writable_bytes.map(|bytes| format!("; {} on the disk", units::rounded_size(bytes)));
    [
        [
            "space assigned".to_owned(),
            format!("{percent} % of {total}: {volumes} to volumes, {snapshots} to snapshots"),
        ],
        ["space free".to_owned(), format!("{free} for new volumes{}", writable.unwrap_or_default())],
    ]
}

fn findings(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["SEVERITY", "SUBJECT", "PROBLEM OF THE POOL"]);
    for finding in findings.iter().take(FINDINGS_SHOWN) {
        table.row([finding.severity.clone(), finding.subject.clone(), finding.message.clone()]);
    }
    add_pool_column(&mut table, findings.iter().take(FINDINGS_SHOWN).map(|finding| &finding.appliance));
    format!("\n{}{}", table.render(), not_shown(findings.len()))
}

fn short(hash: &str) -> String {
    hash.chars().take(HASH_DIGITS_SHOWN).collect()
}

/// The members as the reply lists them, with the applied index and the state hash that each one reported
/// itself.
fn status_table(report: &Report) -> String {
    let columns =
        ["REPLICA", "ID", "ADDRESS", "ROLE", "VOTER", "MATCHED", "LAG", "APPLIED", "STATE HASH", "VERSION"];
    let mut table = Table::new(columns);
    let by_leader = report.reply.leader_id == Some(report.reply.responder_id);
    for replica in by_name(&report.reply.replicas) {
        let answer = report.answers.iter().find(|answer| answer.replica_id == Some(replica.id));
        let has_failed =
            report.answers.iter().any(|answer| answer.error.is_some() && answer.endpoint == replica.address);
        let role = match replica.role.as_str() {
            UNREACHABLE if answer.is_some() => "no contact with leader",
            // The leader's reply shows unreachable members already.
            _ if has_failed && !by_leader => UNREACHABLE,
            role => role,
        };
        let [name, id, address, _, voter, matched, lag] = cells(replica);
        let applied = optional(answer.and_then(|answer| answer.applied_index));
        let hash = answer.and_then(|answer| answer.state_hash.as_deref()).map(short).unwrap_or_default();
        let version = versions::shown(answer.and_then(|answer| answer.version.as_deref()));
        table.row([name, id, address, role.to_owned(), voter, matched, lag, applied, hash, version]);
    }
    table.render()
}

pub(crate) fn replicas(reply: &ListReplicasReply) -> String {
    replica_table(&reply.replicas)
}

fn replica_table(replicas: &[ReplicaStatus]) -> String {
    let mut table = Table::new(["REPLICA", "ID", "ADDRESS", "ROLE", "VOTER", "MATCHED", "LAG"]);
    for replica in by_name(replicas) {
        table.row(cells(replica));
    }
    table.render()
}

fn by_name(replicas: &[ReplicaStatus]) -> Vec<&ReplicaStatus> {
    let mut replicas: Vec<&ReplicaStatus> = replicas.iter().collect();
    replicas.sort_by(|one, other| one.name.cmp(&other.name));
    replicas
}

fn cells(replica: &ReplicaStatus) -> [String; 7] {
    [
        replica.name.clone(),
        replica.id.to_string(),
        replica.address.clone(),
        replica.role.clone(),
        if replica.voter { "yes" } else { "no" }.to_owned(),
        optional(replica.matched_index),
        optional(replica.lag.filter(|_| replica.role != UNREACHABLE)),
    ]
}

pub(crate) fn volumes(reply: &ListVolumesReply, if_empty: &str) -> String {
    let mut table =
        Table::new(["VOLUME", "CLAIM", "VM", "SIZE", "USED", "PHASE", "ATTACHED", "MIGRATION", "PROBLEM"]);
    for volume in &reply.volumes {
        let attached = |attachment: &Attachment| format!("{} {}", attachment.node_id, attachment.phase);
        let attached: Vec<String> = volume.attachments.iter().map(attached).collect();
        table.row([
            volume.id.clone(),
            select::claim(volume.names.as_ref()),
            select::vms(volume.names.as_ref()),
            units::size(volume.size_bytes),
            volume.written_bytes.map(units::rounded_size).unwrap_or_default(),
            phase(volume),
            attached.join(", "),
            volume.migration.as_ref().map(migration_path).unwrap_or_default(),
            volume.problem.clone(),
        ]);
    }
    add_pool_column(&mut table, reply.volumes.iter().map(|volume| &volume.appliance));
    table.render_or(if_empty) + &open_exports(&reply.volumes)
}

fn phase(volume: &Volume) -> String {
    match volume.preallocated_percent {
        Some(percent) => format!("{} ({percent} % preallocated)", volume.phase),
        None => volume.phase.clone(),
    }
}

/// A warning if some of these volumes are exported without authentication.
fn open_exports(volumes: &[Volume]) -> String {
    let attachments = volumes.iter().flat_map(|volume| &volume.attachments);
    let open: BTreeSet<&str> = attachments
        .filter(|attachment| attachment.export() == "open")
        .map(|attachment| attachment.node_id.as_str())
        .collect();
    if open.is_empty() {
        return String::new();
    }
    format!(
        "\nwarning: volumes attached to {} are open to any machine that reaches the storage port: the kernel of the node or \
         of the server has no DH-HMAC-CHAP\n",
        Vec::from_iter(open).join(", ")
    )
}

fn migration_path(migration: &Migration) -> String {
    format!("{} -> {} {}", migration.source_node_id, migration.target_node_id, migration.phase)
}

pub(crate) fn volume(volume: &Volume) -> String {
    let mut facts = Table::without_headers();
    facts.row(["volume".to_owned(), volume.id.clone()]);
    facts.row(["name".to_owned(), volume.name.clone()]);
    if is_named(&volume.appliance) {
        facts.row(["pool".to_owned(), volume.appliance.clone()]);
    }
    facts.row(["claim".to_owned(), select::claim(volume.names.as_ref())]);
    facts.row(["VM".to_owned(), select::vms(volume.names.as_ref())]);
    facts.row([
        "size".to_owned(),
        format!("{} ({} bytes)", units::size(volume.size_bytes), volume.size_bytes),
    ]);
    if let Some(bytes) = volume.written_bytes {
        facts.row(["used".to_owned(), units::rounded_size(bytes)]);
    }
    if let Some(source) = &volume.source {
        facts.row(["copy of".to_owned(), source.clone()]);
    }
    if volume.read_only_restore {
        let meaning = "it reserves no space, and the server may give it up when space runs short";
        facts.row(["read-only restore".to_owned(), meaning.to_owned()]);
    }
    facts.row(["phase".to_owned(), phase(volume)]);
    if let Some(source) = &volume.rolling_back_to {
        facts.row(["rolling back to".to_owned(), source.clone()]);
    }
    if !volume.former_ids.is_empty() {
        facts.row(["former IDs".to_owned(), volume.former_ids.join(", ")]);
    }
    facts.row(["generation".to_owned(), volume.generation.to_string()]);
    facts.row(["problem".to_owned(), volume.problem.clone()]);
    facts.row(["force-detached".to_owned(), volume.cut_off_nodes.join(", ")]);
    if let Some(migration) = &volume.migration {
        let age = units::duration(volume.ledger_time_ms.saturating_sub(migration.started_ms));
        let limit = units::duration(migration.timeout_ms);
        facts.row(["migration".to_owned(), format!("{}, {age} of {limit}", migration_path(migration))]);
    }
    for attachment in volume.attachments.iter().filter(|attachment| attachment.export.is_some()) {
        facts.row([format!("export to {}", attachment.node_id), attachment.export().to_owned()]);
    }
    for attachment in volume.attachments.iter().filter(|attachment| attachment.usage.is_some()) {
        facts.row([format!("report of {}", attachment.node_id), attachment.usage().to_owned()]);
    }
    // The ledger has the volume mode only in attachments.
    let is_block = volume.attachments.iter().any(|one| one.mode.split(' ').any(|word| word == "block"));
    for (name, value) in &volume.parameters {
        let value = match name.as_str() {
            "fsType" if is_block || volume.read_only_restore => continue,
            "fsType" if volume.attachments.is_empty() => format!("{value}, unless it is a block volume"),
            _ => value.clone(),
        };
        facts.row([name.clone(), value]);
    }
    let mut table = Table::new(["NODE", "PHASE", "GENERATION", "CONNECTION", "MODE", "PROBLEM"]);
    for attachment in &volume.attachments {
        table.row([
            attachment.node_id.clone(),
            attachment.phase.clone(),
            attachment.generation.to_string(),
            attachment.connection.clone(),
            attachment.mode.clone(),
            attachment.problem.clone(),
        ]);
    }
    let mut text = format!("{}\n{}", facts.render(), table.render());
    text += &open_exports(std::slice::from_ref(volume));
    if !volume.history.is_empty() {
        text += &format!("\n{}", history(volume));
    }
    text
}

/// The volume's ledger records, newest first.
fn history(volume: &Volume) -> String {
    let mut table = Table::new(["RECORD", "AGE", "FACT", "NODE", "MIGRATION", "DETAIL"]);
    for record in volume.history.iter().rev() {
        table.row([
            record.number.to_string(),
            units::duration(volume.ledger_time_ms.saturating_sub(record.at_ms)),
            record.fact.clone(),
            record.node_id.clone(),
            optional(record.migration_id),
            record.detail.clone(),
        ]);
    }
    table.render()
}

pub(super) fn migrations(reply: &ListMigrationsReply, selection: &Selection) -> String {
    let mut table = Table::new([
        "ID",
        "VOLUME",
        "CLAIM",
        "VM",
        "SOURCE",
        "TARGET",
        "PHASE",
        "OUTCOME",
        "BEGAN",
        "TOOK",
        "LIMIT",
        "DECIDED BY",
        "EVIDENCE",
    ]);
    for migration in &reply.migrations {
        let until = migration.ended_ms.unwrap_or(reply.ledger_time_ms);
        table.row([
            migration.id.to_string(),
            migration.volume_id.clone(),
            select::claim(migration.names.as_ref()),
            select::vms(migration.names.as_ref()),
            migration.source_node_id.clone(),
            migration.target_node_id.clone(),
            migration.phase.clone(),
            migration.outcome.clone(),
            format!("{} ago", units::duration(reply.ledger_time_ms.saturating_sub(migration.started_ms))),
            units::duration(until.saturating_sub(migration.started_ms)),
            units::duration(migration.timeout_ms),
            migration.decided_by.clone(),
            migration.evidence.clone(),
        ]);
    }
    table.render_or(&selection.nothing("migration"))
}

#[cfg(test)]
mod tests {
    use proto::operator::v1::{Pair, Record, StatusReply};
    use proto::status::Answer;

    use super::*;

    fn replica(id: u64, role: &str, lag: Option<u64>) -> ReplicaStatus {
        ReplicaStatus {
            id,
            name: format!("controller-{id}"),
            address: format!("127.0.0.1:{id}"),
            role: role.to_owned(),
            voter: true,
            matched_index: lag.map(|lag| 100 - lag),
            lag,
        }
    }

    fn migration() -> Migration {
        Migration {
            id: 3,
            volume_id: "pvc-1".to_owned(),
            source_node_id: "node-a".to_owned(),
            target_node_id: "node-b".to_owned(),
            phase: "Active".to_owned(),
            started_ms: 1_000,
            timeout_ms: 300_000,
            deadline_ms: 301_000,
            ..Migration::default()
        }
    }

    #[test]
    fn replicas_are_sorted_by_name() {
        let reply = ListReplicasReply {
            replicas: vec![replica(22, "unreachable", None), replica(1, "leader", Some(0))],
        };
        let expected = "\
REPLICA        ID  ADDRESS       ROLE         VOTER  MATCHED  LAG
controller-1   1   127.0.0.1:1   leader       yes    100      0
controller-22  22  127.0.0.1:22  unreachable  yes    -        -
";
        assert_eq!(replicas(&reply), expected);
    }

    fn answer(replica_id: Option<u64>, endpoint: &str, error: Option<&str>) -> Answer {
        Answer {
            endpoint: endpoint.to_owned(),
            replica_id,
            applied_index: replica_id.map(|_| 99),
            state_hash: replica_id.map(|_| "0123456789abcdef0123".to_owned()),
            version: replica_id.map(|_| "0.4.0".to_owned()),
            error: error.map(str::to_owned),
            ..Answer::default()
        }
    }

    #[test]
    fn status_shows_the_leader_and_each_replicas_state_hash() {
        let replicas = vec![replica(1, "leader", Some(0)), replica(2, "follower", Some(0))];
        let reply = StatusReply { leader_id: Some(1), responder_id: 1, replicas, ..Default::default() };
        let answers = vec![answer(Some(1), "127.0.0.1:1", None), answer(Some(2), "127.0.0.1:2", None)];
        let text = status(&Report { reply, answers, ..Report::default() });
        assert!(
            text.contains("leader             controller-1 (1)\n") && !text.contains("trouble"),
            "{text}"
        );
        assert_eq!(text.matches(" 99       0123456789abcdef  0.4.0\n").count(), 2, "{text}");
    }

    #[test]
    fn a_replica_that_only_the_leader_cannot_reach_is_called_so_and_has_no_lag() {
        let replicas = vec![replica(1, "leader", Some(0)), replica(2, "unreachable", Some(0))];
        let reply = StatusReply { leader_id: Some(1), responder_id: 1, replicas, ..Default::default() };
        let text = status(&Report {
            reply,
            answers: vec![answer(Some(2), "127.0.0.1:2", None)],
            ..Report::default()
        });
        assert!(text.contains("no contact with leader  yes    100      -    99"), "{text}");
    }

    #[test]
    fn status_without_a_quorum_shows_the_trouble() {
        let replicas = vec![replica(1, "follower", None), replica(2, "unknown", None)];
        let trouble = "no quorum: 1 of 2 members answer".to_owned();
        let reply = StatusReply { responder_id: 1, replicas, trouble, ..Default::default() };
        let answers = vec![
            answer(Some(1), "127.0.0.1:1", None),
            answer(None, "127.0.0.1:2", Some("UNAVAILABLE: refused")),
        ];
        let text = status(&Report { reply, answers, ..Report::default() });
        for part in [
            "leader             none known\n",
            "trouble            no quorum: 1 of 2 members answer\n",
            "127.0.0.1:2  unreachable",
            "\nno reply from 127.0.0.1:2: UNAVAILABLE: refused\n",
        ] {
            assert!(text.contains(part), "{part} is not in {text}");
        }
    }

    #[test]
    fn status_has_a_line_for_each_side_of_a_pair() {
        let server = |address: &str, role: &str, copy: &str, link: &str| PairServer {
            address: address.to_owned(),
            role: role.to_owned(),
            copy: copy.to_owned(),
            link: link.to_owned(),
            ..PairServer::default()
        };
        let servers = vec![
            PairServer {
                is_serving: true,
                differing_bytes: 3 << 30,
                ..server("a", "primary", "current", "waiting")
            },
            PairServer { problem: "timed out".to_owned(), ..server("b", "standby", "stale", "") },
        ];
        for (name, label) in [("default", "pair"), ("fast", "pair fast")] {
            let pair = Some(Pair { servers: servers.clone(), ..Pair::default() });
            let appliances = vec![Appliance { name: name.to_owned(), pair, ..Appliance::default() }];
            let text = status(&Report { appliances, ..Report::default() });
            for side in [
                format!(
                    "a: role primary, copy current, link waiting, serves, {} to copy",
                    units::rounded_size(3 << 30)
                ),
                "b: role standby, copy stale, does NOT answer: timed out".to_owned(),
            ] {
                assert!(text.contains(&format!("\n{label:17}  {side}\n")), "{text}");
            }
        }
    }

    #[test]
    fn a_volume_is_shown_with_its_attachments_and_exact_size() {
        let text = volume(&Volume {
            id: "pvc-1".to_owned(),
            size_bytes: 10 << 30,
            phase: "Ready".to_owned(),
            attachments: vec![Attachment {
                node_id: "node-a".to_owned(),
                phase: "Granted".to_owned(),
                ..Attachment::default()
            }],
            migration: Some(migration()),
            ledger_time_ms: 13_000,
            ..Volume::default()
        });
        assert!(text.contains("10 GiB (10737418240 bytes)"), "{text}");
        assert!(text.contains("node-a -> node-b Active, 12.0 s of 5 min 0 s"), "{text}");
        assert!(text.contains("node-a  Granted  0"), "{text}");
    }

    #[test]
    fn the_duration_of_an_ended_migration_is_fixed() {
        let ended = Migration {
            ended_ms: Some(2_500),
            outcome: "success".to_owned(),
            decided_by: "operator ann".to_owned(),
            evidence: "source node-a left".to_owned(),
            ..migration()
        };
        let reply = ListMigrationsReply {
            migrations: vec![migration(), ended],
            ledger_time_ms: 61_000,
            ..Default::default()
        };
        let text = migrations(&reply, &Selection::default());
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("1 min 0 s"), "{text}");
        for part in ["success", "1.5 s", "1 min 0 s ago", "operator ann", "source node-a left"] {
            assert!(lines[2].contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn the_history_is_shown_newest_first_if_there_is_one() {
        let record = |number, at_ms, fact: &str| Record {
            number,
            at_ms,
            fact: fact.to_owned(),
            node_id: "node-a".to_owned(),
            detail: "generation 2".to_owned(),
            ..Record::default()
        };
        let with_history = Volume {
            history: vec![record(1, 1_000, "Attached"), record(7, 9_000, "Detached")],
            ledger_time_ms: 61_000,
            ..Volume::default()
        };
        let expected = "\
RECORD  AGE        FACT      NODE    MIGRATION  DETAIL
7       52.0 s     Detached  node-a  -          generation 2
1       1 min 0 s  Attached  node-a  -          generation 2
";
        assert!(volume(&with_history).ends_with(expected), "{}", volume(&with_history));
        assert!(!volume(&Volume::default()).contains("RECORD"));
    }
}
