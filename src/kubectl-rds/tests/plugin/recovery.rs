//! The commands for bad days, where a cluster is slow. `tests/kubernetes/operation/bad_days.rs` has a real one.

use serde_json::{Value, json};

use crate::Cluster;

const ORDER: &str = "recover-ledger.1";
/// Each call gets the next line of the command's file, and the last line stays.
const REPLYING: &str = r#"file=$3.replies; head -1 $file; [ $(wc -l <$file) = 1 ] || sed -i 1d $file"#;

impl Cluster {
    fn replies(&self, command: &str, replies: &[Value]) {
        self.set_ctl(REPLYING);
        self.write(
            &format!("{command}.replies"),
            &String::from_iter(replies.iter().map(|one| format!("{one}\n"))),
        );
    }
}

/// An earlier run has restarted the controller with an empty ledger.
fn with_new_ledger(problems: &[Value]) -> Cluster {
    let cluster = Cluster::new();
    cluster.put("configmap/rds-csi-recovery", json!({"data": {"order": ORDER, "former-pods": "gone"}}));
    let status = |problems: &[Value]| json!({"leader_id": 1, "answers": [{"started_with_order": ORDER}], "problems": problems});
    cluster.replies("status", &[vec![status(problems); 6], vec![status(&[])]].concat());
    cluster.replies("rebuild", &[json!({})]);
    cluster.replies("survey", &[json!({"pools": [{"name": "default"}]})]);
    cluster
}

#[test]
fn a_recovery_waits_for_the_logins_of_the_restarted_controllers() {
    let cluster = with_new_ledger(&[]);
    let pools = |problem: &str| json!({"pools": [{"name": "default", "problem": problem}]});
    cluster.replies("survey", &[pools("timed out"), pools("timed out"), pools("")]);
    let (status, text) = cluster.run("recover-ledger --yes");
    assert!(status == 0 && text.contains("answer Kubernetes again."), "{text}");
}

#[test]
fn a_finding_from_before_the_import_does_not_fail_a_recovery() {
    let cluster = with_new_ledger(&[json!({"severity": "error", "cause": "a volume is unknown"})]);
    let (status, text) = cluster.run("recover-ledger --yes");
    assert!(status == 0 && !cluster.read("status.replies").contains("unknown"), "{text}");
}

#[test]
fn a_replaced_controller_is_awaited_if_the_others_were_silent_only_at_first() {
    let cluster = Cluster::new();
    let with_leader = |is_voter: bool| {
        json!({"leader_id": 1, "answers": [{"endpoint": "controller-0:9810", "replica_id": 7}],
               "replicas": [{"name": "controller-0", "id": 7, "voter": is_voter, "lag": 0}]})
    };
    cluster.replies("status", &[json!({}), with_leader(false), with_leader(true)]);
    let (status, text) = cluster.run("replace-controller controller-0 --yes");
    assert!(status == 0 && text.contains("controller-0 is a voter again"), "{text}");
}

/// One of three controllers has its ledger, so there is no leader.
fn without_ledger() -> Cluster {
    let cluster = Cluster::new();
    let controller = json!({"env": [{"name": "RDS_CSI_RECOVERY_ORDER"}]});
    cluster
        .list("pods", json!([{"metadata": {"name": "controller-0"}, "spec": {"containers": [controller]}}]));
    cluster.replies("status", &[json!({"answers": [{"is_voter": true}, {}, {}]})]);
    cluster
}

#[test]
fn a_pair_that_waits_for_a_leader_stops_a_recovery_only_without_the_flag() {
    let cluster = without_ledger();
    cluster.replies("survey", &[json!({"pools": [{"servers": ["a", "b"], "problem": "no route"}]})]);
    let (status, text) = cluster.run("recover-ledger --dry-run");
    assert!(status == 1 && text.contains("--pair-waits"), "{text}");
    let (status, text) = cluster.run("recover-ledger --dry-run --pair-waits");
    assert!(status == 0 && text.contains("with an empty ledger"), "{text}");

    cluster.replies("status", &[json!({"answers": [{"is_voter": true}, {"is_voter": true}, {}]})]);
    assert!(cluster.run("recover-ledger --dry-run --pair-waits").1.contains("it is not lost"));
}

#[test]
fn the_flag_for_a_pair_excuses_no_single_server() {
    let cluster = without_ledger();
    let pair = json!({"name": "mirror", "servers": ["a", "b"], "problem": "no primary"});
    let single = json!({"name": "archive", "servers": ["c"], "problem": "no route"});
    for pools in [json!([single]), json!([pair, single])] {
        cluster.replies("survey", &[json!({"pools": pools})]);
        let (status, text) = cluster.run("recover-ledger --yes --pair-waits");
        assert!(status == 1 && text.contains("pool archive does not answer"), "{text}");
        assert!(cluster.changes().is_empty(), "{:?}", cluster.changes());
    }
}

#[test]
fn a_pairs_dead_standby_does_not_keep_the_requests_held_back() {
    let cluster = with_new_ledger(&[]);
    let pair = json!({"name": "default", "pair": {"problem": "it follows another cluster"}});
    cluster.replies(
        "status",
        &[json!({"leader_id": 1, "answers": [{"started_with_order": ORDER}], "appliances": [pair]})],
    );
    cluster.replies("survey", &[json!({"pools": [{"name": "default", "servers": ["a", "b"]}]})]);
    cluster
        .set_ctl(&format!("[ $3 != pair ] || {{ echo a server does not answer >&2; exit 1; }}; {REPLYING}"));
    let (status, text) = cluster.run("recover-ledger --yes");
    assert!(status == 0 && text.matches("a server does not answer").count() == 1, "{text}");
    assert!(cluster.changes().iter().any(|call| call.starts_with("delete configmap")));
}
