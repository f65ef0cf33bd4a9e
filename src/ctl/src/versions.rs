//! The versions of the cluster's programs, and whether an upgrade is incomplete.

use std::collections::BTreeMap;
use std::time::Duration;

use commands::Failure;
use proto::operator::v1::{Appliance, FinalizeUpgradeReply, FinalizeUpgradeRequest};
use proto::status::Report;
use state_machine::CLUSTER_VERSION;
use text::units;

use super::{Access, call};

/// The most names of one version in a sentence.
const NAMES_SHOWN: usize = 6;
/// Each replica gets a share of it, and the leader needs 8 s for a refusal.
const MIN_FINALIZE_DEADLINE: Duration = Duration::from_secs(60);
/// A new ledger has this cluster version until its first leader has raised it.
const NEW_LEDGER_VERSION: u32 = 1;

/// For a table's cell. `None` is unknown.
pub(super) fn shown(version: Option<&str>) -> String {
    match version {
        Some("") => "before 0.4.0".to_owned(),
        Some(_) | None => version.unwrap_or_default().to_owned(),
    }
}

/// The known versions of an appliance's servers, each once.
pub(super) fn of_appliance(appliance: &Appliance) -> String {
    let mut versions = Vec::from_iter(appliance.version.iter().chain(appliance.pair_versions.values()));
    versions.sort();
    versions.dedup();
    Vec::from_iter(versions.into_iter().map(|version| shown(Some(version)))).join(", ")
}

/// Each version with the number of programs that have it.
pub(super) fn counted<'a>(versions: impl Iterator<Item = &'a String>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    versions.for_each(|version| *counts.entry(version).or_default() += 1);
    Vec::from_iter(counts.iter().map(|(version, count)| format!("{count} with {}", shown(Some(version)))))
        .join(", ")
}

/// The programs that have answered, by their version.
fn programs(Report { reply, answers, appliances, .. }: &Report) -> BTreeMap<&str, Vec<String>> {
    let controllers = answers.iter().filter_map(|answer| {
        let member = reply.replicas.iter().find(|replica| Some(replica.id) == answer.replica_id);
        Some((answer.version.as_ref()?, member.map_or(&answer.endpoint, |member| &member.name).clone()))
    });
    let servers = appliances.iter().flat_map(|Appliance { name, version, pair_versions, .. }| {
        let sides = pair_versions.iter().map(|(address, version)| (version, format!("server {address}")));
        version.iter().map(move |version| (version, format!("pool {name}"))).chain(sides)
    });
    let nodes = reply.node_versions.iter().map(|(node, version)| (version, format!("node {node}")));
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (version, program) in controllers.chain(servers).chain(nodes) {
        found.entry(version.as_str()).or_default().push(program);
    }
    found
}

/// What is left of an upgrade, and the remedy; empty if nothing is known to be left.
pub(super) fn incomplete_upgrade(report: &Report) -> String {
    let (programs, cluster_version) = (programs(report), report.reply.cluster_version);
    if programs.len() > 1 {
        let parts = programs.iter().map(|(version, names)| {
            let more = names.len().saturating_sub(NAMES_SHOWN);
            let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
            format!("{} on {}{rest}", shown(Some(version)), names[..names.len() - more].join(", "))
        });
        return format!(
            "the programs differ: {}. Give all the same version, as in docs/upgrade.md",
            Vec::from_iter(parts).join("; ")
        );
    }
    // Only of its own version does this program know the cluster version.
    if programs.contains_key(proto::version::own())
        && (NEW_LEDGER_VERSION + 1..CLUSTER_VERSION).contains(&cluster_version)
    {
        let when = match report.reply.finalizes_in_ms {
            Some(ms) => {
                format!("with `kubectl rds finalize-upgrade`, or by itself in {}", units::duration(ms))
            }
            None => "only once every replica runs this version and answers the leader".to_owned(),
        };
        return format!(
            "the cluster version is still {cluster_version}: `helm rollback` works, and new features wait. It rises to \
             {CLUSTER_VERSION} {when}"
        );
    }
    String::new()
}

pub(super) async fn finalize(access: &Access, deadline: Duration) -> Result<FinalizeUpgradeReply, Failure> {
    let request = async |client: &mut call::Client| client.finalize_upgrade(FinalizeUpgradeRequest {}).await;
    call::any_replica(access, deadline.max(MIN_FINALIZE_DEADLINE), request).await
}

pub(super) fn render_finalized(reply: &FinalizeUpgradeReply) -> String {
    let FinalizeUpgradeReply { former_cluster_version: former, cluster_version: version } = reply;
    if former == version {
        return format!("the cluster version is {version} already\n");
    }
    format!(
        "the cluster version has risen from {former} to {version}; the earlier release can no longer be installed\n"
    )
}

#[cfg(test)]
mod tests {
    use proto::operator::v1::{ReplicaStatus, StatusReply};
    use proto::status::Answer;

    use super::*;

    const OLD: Option<&str> = Some("");
    const NEW: Option<&str> = Some("9.0.0");

    /// `None` is a program that does not answer.
    fn report(controllers: &[Option<&str>], server: Option<&str>, nodes: &[&str]) -> Report {
        let answer = |(version, id): (&Option<&str>, u64)| Answer {
            endpoint: format!("10.0.0.{id}:9810"),
            replica_id: version.map(|_| id),
            version: version.map(str::to_owned),
            ..Answer::default()
        };
        let member = |id| ReplicaStatus { id, name: format!("controller-{id}"), ..Default::default() };
        let node = |(version, number): (&&str, u32)| (format!("n{number}"), (*version).to_owned());
        let reply = StatusReply {
            cluster_version: CLUSTER_VERSION,
            replicas: (0..3).map(member).collect(),
            node_versions: nodes.iter().zip(0..).map(node).collect(),
            ..Default::default()
        };
        let version = server.map(str::to_owned);
        Report {
            reply,
            answers: controllers.iter().zip(0..).map(answer).collect(),
            appliances: vec![Appliance { name: "default".to_owned(), version, ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn each_kind_of_program_that_differs_is_named() {
        for (report, wanted) in [
            (report(&[OLD, NEW], None, &[]), "before 0.4.0 on controller-0; 9.0.0 on controller-1."),
            (report(&[NEW], OLD, &[]), "before 0.4.0 on pool default; 9.0.0 on controller-0."),
            (report(&[NEW], None, &["9.0.0-dev.1"]), "9.0.0 on controller-0; 9.0.0-dev.1 on node n0."),
            (report(&[NEW], None, &[""; 9]), "node n4, node n5 and 3 more; 9.0.0 on controller-0."),
        ] {
            let found = incomplete_upgrade(&report);
            assert!(found.contains(wanted), "{found}");
        }
    }

    #[test]
    fn a_program_that_does_not_answer_is_not_called_old() {
        assert_eq!(incomplete_upgrade(&report(&[NEW, None, NEW], None, &["9.0.0"])), "");
        assert_eq!(incomplete_upgrade(&report(&[OLD, OLD, OLD], None, &[])), "");
    }

    #[test]
    fn an_old_standby_of_a_pair_is_named() {
        let mut report = report(&[NEW], NEW, &[]);
        let sides = [("10.0.0.2", "9.0.0"), ("10.0.0.3", "")];
        report.appliances[0].pair_versions = sides.map(|(at, version)| (at.into(), version.into())).into();
        assert!(incomplete_upgrade(&report).contains("before 0.4.0 on server 10.0.0.3;"));
        assert_eq!(of_appliance(&report.appliances[0]), "before 0.4.0, 9.0.0");
    }

    #[test]
    fn a_cluster_version_that_has_not_risen_is_named_unless_the_ledger_is_new() {
        let own = Some(proto::version::own());
        for (version, cluster_version, is_named) in [
            (own, CLUSTER_VERSION - 1, true),
            (own, CLUSTER_VERSION, false),
            (own, NEW_LEDGER_VERSION, false),
            (OLD, CLUSTER_VERSION - 1, false),
        ] {
            let mut report = report(&[None, version, version], None, &[]);
            report.reply.cluster_version = cluster_version;
            let found = incomplete_upgrade(&report);
            assert_eq!(found.contains("cluster version is still"), is_named, "{cluster_version}: {found}");
        }
    }
}
