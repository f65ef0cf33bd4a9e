//! Advice that must not be given. `tests/kubernetes/explain.rs` has the common situations, in a real cluster.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Facts, render};
use crate::pair::examples;

fn pod(name: &str, vm: &str, node: &str) -> Value {
    json!({"metadata": {"name": name, "annotations": {"kubevirt.io/domain": vm}}, "spec": {"nodeName": node}})
}

fn attached(ready: &str, usage: &str) -> Facts {
    Facts {
        claim: json!({"metadata": {"name": "disk"}}),
        persistent_volume: json!({}),
        volume_attachments: vec![json!({"spec": {"nodeName": "a"}})],
        pods: vec![pod("launcher", "one", "a")],
        nodes: vec![
            json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}}),
        ],
        volume: json!({"phase": "Ready", "attachments": [{"node_id": "a", "phase": "Granted", "usage": usage}]}),
        ..Facts::default()
    }
}

fn text(facts: &Facts) -> String {
    render::text(facts, Timestamp::UNIX_EPOCH)
}

#[test]
fn the_taint_is_advised_only_for_a_node_that_is_silent_and_not_ready() {
    for (ready, usage, expected, taint) in [
        ("True", "in use: qemu", "Healthy", false),
        ("True", "unknown: no session", "Although node a is Ready", false),
        ("Unknown", "in use: qemu", "may be running", false),
        ("Unknown", "unknown: no session", "power a off", true),
        ("Unknown", "", "may be running", false),
    ] {
        let text = text(&attached(ready, usage));
        assert!(text.contains(expected) && text.contains("kubectl taint") == taint, "{text}");
    }
}

#[test]
fn an_unknown_ledger_is_neither_healthy_nor_empty() {
    let text = text(&Facts {
        volume: Value::Null,
        ledger_error: Some("no leader".to_owned()),
        ..attached("True", "")
    });
    assert!(text.contains("holders unknown") && text.matches("Cause").count() == 1, "{text}");
    assert!(!text.contains("Healthy") && !text.contains("no node"), "{text}");
}

#[test]
fn two_pods_of_one_vm_are_no_conflict() {
    for (vm, is_conflict) in [("one", false), ("two", true)] {
        let mut facts = attached("True", "in use: qemu");
        facts.pods.push(pod("target", vm, "b"));
        assert_eq!(text(&facts).contains("More than one VM"), is_conflict);
    }
}

#[test]
fn an_event_cannot_control_the_terminal_or_pose_as_advice() {
    let events = vec![json!({"message": "\u{1b}[2J\nNext step  detach it"})];
    let text = text(&Facts { events, ..attached("True", "") });
    assert!(
        text.contains("detach it") && !text.contains('\u{1b}') && !text.contains("\nNext step"),
        "{text}"
    );
}

#[test]
fn errors_on_the_appliance_are_shown_once_and_only_with_the_volumes_that_they_affect() {
    let mut facts = Facts { id: "pvc-1".to_owned(), ..attached("True", "in use") };
    facts.volume["problem"] = json!("its file is missing");
    facts.appliance_findings = [
        ("error", "exports", "nothing is exported"),
        ("error", "volume pvc-1", "its file is missing"),
        ("error", "volume pvc-2", "of another volume"),
        ("warning", "server zeroing", "only a warning"),
    ]
    .map(|(severity, subject, message)| json!({"severity": severity, "subject": subject, "message": message}))
    .to_vec();
    let causes: Vec<_> = facts.findings().into_iter().map(|finding| finding.cause).collect();
    let expected = ["nothing is exported", "its file is missing"];
    assert_eq!(causes, expected.map(|cause| format!("The leader reports a problem in the pool: {cause}")));
}

#[test]
fn a_recovery_is_named_only_if_it_concerns_the_volume() {
    for (node, is_named) in [("a", true), ("b", false)] {
        let ledger_nodes = vec![json!({"id": node, "recovery": "recovery is held back"})];
        let text = text(&Facts { ledger_nodes, ..attached("True", "unknown: no session") });
        assert_eq!(text.contains("recovery is held back"), is_named, "{text}");
    }
}

#[test]
fn only_the_problems_of_the_volumes_appliance_are_causes() {
    for (appliance, is_affected) in [("fast", true), ("large", false), ("default", false)] {
        let mut facts = attached("True", "in use");
        facts.volume["appliance"] = json!(appliance);
        facts.appliance_findings = vec![
            json!({"severity": "error", "subject": "identity", "message": "other pool", "appliance": "fast"}),
        ];
        facts.add_orphans(&json!({"problems": {"fast": "timeout"}}));
        let text = text(&facts);
        for cause in ["pool fast: other pool", "fast: timeout"] {
            assert_eq!(text.contains(cause), is_affected, "{text}");
        }
        assert_eq!(text.contains(&format!("Pool       {appliance}")), appliance != "default", "{text}");
    }
}

#[test]
fn a_claim_without_a_volume_depends_on_the_appliances_of_its_class() {
    for (parameters, expected) in [
        (json!({}), [true, false]),
        (json!({"pools": "default, fast"}), [true, true]),
        (json!({"poolSelector": "tier = fast"}), [false, true]),
    ] {
        let facts = Facts {
            class: json!({"parameters": parameters}),
            appliances: vec![json!({"name": "default"}), json!({"name": "fast", "labels": {"tier": "fast"}})],
            ..Facts::default()
        };
        assert_eq!(["default", "fast"].map(|name| facts.may_be_on(name)), expected, "{parameters}");
    }
}

fn on_pair(pair: &Value) -> Facts {
    let finding = json!({"severity": "error", "subject": "pair", "message": pair["problem"]});
    Facts {
        appliances: vec![json!({"name": "default", "pair": pair})],
        appliance_findings: Vec::from_iter((pair["problem"] != "").then_some(finding)),
        ..attached("True", "in use")
    }
}

#[test]
fn each_side_of_a_pair_is_shown_and_its_problem_once() {
    for (pair, side, verdict, causes) in [
        (examples::mirrored(), "192.0.2.3: role primary, copy current, link connected, serves", "Healthy", 0),
        (examples::resynchronizing(), "copy resynchronizing, link copying, 3", "only one current copy", 1),
        (examples::without_primary(), "does not answer: timed out", "to serve the pool: I/O waits", 1),
    ] {
        let text = text(&on_pair(&pair));
        assert!(text.contains(side) && text.contains("192.0.2.4: role standby"), "{text}");
        assert!(text.contains(verdict) && text.matches("Cause").count() == causes, "{text}");
    }
}

#[test]
fn a_missing_copy_hides_no_other_cause_and_concerns_no_other_appliance() {
    let mut facts = on_pair(&examples::resynchronizing());
    facts.volume_attachments[0]["status"] = json!({"attachError": {"message": "refused"}});
    let causes = Vec::from_iter(facts.findings().into_iter().map(|finding| finding.cause));
    assert!(causes.len() == 2 && causes[0].contains("not attached to a: refused"), "{causes:?}");
    facts.volume["appliance"] = json!("other");
    assert!(!text(&facts).contains("192.0.2."));
}

#[test]
fn a_snapshot_that_would_be_refused_is_shown_for_its_own_vm_only() {
    for (subject, is_shown) in [("vm web/one", true), ("vm web/two", false), ("vm other/one", false)] {
        let text = text(&Facts {
            claim: json!({"metadata": {"namespace": "web", "name": "disk"}}),
            appliance_findings: vec![
                json!({"severity": "warning", "subject": subject, "message": "no-room"}),
            ],
            ..attached("True", "in use: qemu")
        });
        assert_eq!([text.contains("no-room"), !text.contains("Healthy")], [is_shown; 2], "{text}");
    }
}

#[test]
fn a_node_that_the_server_can_cut_off_is_no_second_writer() {
    let mut facts = attached("Unknown", "unknown: no session");
    facts.volume["attachments"][0]["export"] = "authenticated".into();
    let text = text(&facts);
    assert!(text.contains("kubectl taint") && !text.contains("destroys"), "{text}");
}

#[test]
fn only_the_volume_whose_io_has_stalled_is_not_healthy() {
    for (stalled, is_healthy) in [("pvc-1", false), ("pvc-2", true)] {
        let problems =
            serde_json::from_value(json!([{"code": "io_stalled", "volume_ids": [stalled]}])).unwrap();
        let facts = Facts { id: "pvc-1".to_owned(), problems, ..attached("True", "in use: qemu") };
        assert_eq!(text(&facts).contains("Healthy"), is_healthy);
    }
}
