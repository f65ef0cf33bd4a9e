//! Advice that must not be given. `tests/kubernetes/operation/explain.rs` has the common situations, in a real cluster.

use std::fs;
use std::path::Path;

use jiff::Timestamp;
use proto::operator::v1::{Attachment, ListNodesReply, ListOrphansReply, ListTrashReply, Pair, Volume};
use proto::reason::Reason;
use proto::status::Report;
use serde_json::{Value, json};

use super::{Facts, render};
use crate::json::{self, typed};
use crate::objects::Pod;
use crate::pair::examples;

fn pod(name: &str, vm: &str, node: &str) -> Pod {
    typed!({"metadata": {"name": name, "annotations": {"kubevirt.io/domain": vm}}, "spec": {"nodeName": node}})
}

fn attached(ready: &str, usage: &str) -> Facts {
    Facts {
        claim: typed!({"metadata": {"name": "disk"}}),
        persistent_volume: typed!({}),
        volume_attachments: vec![typed!({"spec": {"nodeName": "a"}})],
        pods: vec![pod("launcher", "one", "a")],
        nodes: vec![
            typed!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}}),
        ],
        volume: typed!({"phase": "Ready", "attachments": [{"node_id": "a", "phase": "Granted", "usage": usage}]}),
        ..Facts::default()
    }
}

fn volume(facts: &mut Facts) -> &mut Volume {
    facts.volume.as_mut().unwrap()
}

fn attachment(facts: &mut Facts) -> &mut Attachment {
    &mut volume(facts).attachments[0]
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
    let text =
        text(&Facts { volume: None, ledger_error: Some("no leader".to_owned()), ..attached("True", "") });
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
    let events = vec![typed!({"message": "\u{1b}[2J\nNext step  detach it"})];
    let text = text(&Facts { events, ..attached("True", "") });
    assert!(
        text.contains("detach it") && !text.contains('\u{1b}') && !text.contains("\nNext step"),
        "{text}"
    );
}

#[test]
fn errors_on_the_appliance_are_shown_once_and_only_with_the_volumes_that_they_affect() {
    let mut facts = Facts { id: "pvc-1".to_owned(), ..attached("True", "in use") };
    volume(&mut facts).problem = "its file is missing".to_owned();
    facts.appliance_findings = [
        ("error", "exports", "nothing is exported"),
        ("error", "volume pvc-1", "its file is missing"),
        ("error", "volume pvc-2", "of another volume"),
        ("warning", "server zeroing", "only a warning"),
    ]
    .map(
        |(severity, subject, message)| typed!({"severity": severity, "subject": subject, "message": message}),
    )
    .to_vec();
    let causes: Vec<_> = facts.findings().into_iter().map(|finding| finding.cause).collect();
    let expected = ["nothing is exported", "its file is missing"];
    assert_eq!(causes, expected.map(|cause| format!("The leader reports a problem in the pool: {cause}")));
}

#[test]
fn a_recovery_is_named_only_if_it_concerns_the_volume() {
    for (node, is_named) in [("a", true), ("b", false)] {
        let ledger_nodes = vec![typed!({"id": node, "recovery": "recovery is held back"})];
        let text = text(&Facts { ledger_nodes, ..attached("True", "unknown: no session") });
        assert_eq!(text.contains("recovery is held back"), is_named, "{text}");
    }
}

#[test]
fn only_the_problems_of_the_volumes_appliance_are_causes() {
    for (appliance, is_affected) in [("fast", true), ("large", false), ("default", false)] {
        let mut facts = attached("True", "in use");
        volume(&mut facts).appliance = appliance.to_owned();
        facts.appliance_findings = vec![
            typed!({"severity": "error", "subject": "identity", "message": "other pool", "appliance": "fast"}),
        ];
        facts.add_orphans(typed!({"problems": {"fast": "timeout"}}));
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
            class: typed!({"parameters": parameters}),
            appliances: vec![
                typed!({"name": "default"}),
                typed!({"name": "fast", "labels": {"tier": "fast"}}),
            ],
            ..Facts::default()
        };
        assert_eq!(["default", "fast"].map(|name| facts.may_be_on(name)), expected, "{parameters}");
    }
}

fn on_pair(pair: &Pair) -> Facts {
    let finding = typed!({"severity": "error", "subject": "pair", "message": pair.problem});
    Facts {
        appliances: vec![typed!({"name": "default", "pair": pair})],
        appliance_findings: Vec::from_iter((!pair.problem.is_empty()).then_some(finding)),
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
fn an_old_error_of_a_volume_that_is_attached_is_no_cause() {
    let mut facts = on_pair(&examples::resynchronizing());
    facts.volume_attachments[0].status = typed!({"attached": true, "attachError": {"message": "refused"}});
    assert!(!text(&facts).contains("not attached to"));
}

#[test]
fn a_missing_copy_hides_no_other_cause_and_concerns_no_other_appliance() {
    let mut facts = on_pair(&examples::resynchronizing());
    facts.volume_attachments[0].status = typed!({"attachError": {"message": "refused"}});
    let causes = Vec::from_iter(facts.findings().into_iter().map(|finding| finding.cause));
    assert!(causes.len() == 2 && causes[0].contains("not attached to a: refused"), "{causes:?}");
    volume(&mut facts).appliance = "other".to_owned();
    assert!(!text(&facts).contains("192.0.2."));
}

#[test]
fn a_snapshot_that_would_be_refused_is_shown_for_its_own_vm_only() {
    for (subject, is_shown) in [("vm web/one", true), ("vm web/two", false), ("vm other/one", false)] {
        let text = text(&Facts {
            claim: typed!({"metadata": {"namespace": "web", "name": "disk"}}),
            appliance_findings: vec![
                typed!({"severity": "warning", "subject": subject, "message": "no-room"}),
            ],
            ..attached("True", "in use: qemu")
        });
        assert_eq!([text.contains("no-room"), !text.contains("Healthy")], [is_shown; 2], "{text}");
    }
}

#[test]
fn a_node_that_the_server_can_cut_off_is_no_second_writer() {
    let mut facts = attached("Unknown", "unknown: no session");
    attachment(&mut facts).export = Some("authenticated".to_owned());
    let text = text(&facts);
    assert!(text.contains("kubectl taint") && !text.contains("destroys"), "{text}");
}

#[test]
fn only_the_volume_whose_io_has_stalled_is_not_healthy() {
    for (stalled, is_healthy) in [("pvc-1", false), ("pvc-2", true)] {
        let problems = typed!([{"code": "io_stalled", "volume_ids": [stalled]}]);
        let facts = Facts { id: "pvc-1".to_owned(), problems, ..attached("True", "in use: qemu") };
        assert_eq!(text(&facts).contains("Healthy"), is_healthy);
    }
}

/// The field of an attachment, its text in the releases 0.1.0 to 0.4.0, its code now, and words of the advice.
#[rustfmt::skip]
const RELEASED_TEXTS: &[(&str, &str, &str, &str)] = &[
    ("connection", "may be connected on two machines of this name", "contested", "two-machines-with-one-identity"),
    ("usage", "unknown: two machines are called a", "unknown", "a node that has just died"),
    ("usage", "in use: qemu", "in_use", "Stop or unmount"),
    ("usage", "not connected", "not_connected", "io-errors-or-a-hanging-guest"),
    ("problem", "the appliance has not enough space", "pool_full", "The pool is full"),
    ("problem", "the pool has not enough space: 1 GiB is left", "pool_full", "The pool is full"),
    ("problem", "the appliance is unavailable: timed out", "pool_unavailable", "Check that the server runs"),
];

/// The next steps while a running pod is being deleted.
fn advice(field: &str, text: &str, code: Option<&str>) -> String {
    let mut facts = attached("True", "");
    facts.pods[0].status.phase = "Running".to_owned();
    facts.pods[0].metadata.deletion_timestamp = Some(Timestamp::UNIX_EPOCH.to_string());
    *attachment(&mut facts) =
        typed!({"node_id": "a", "phase": "Granted", field: text, format!("{field}_code"): code});
    facts.findings().into_iter().map(|finding| finding.next).collect()
}

#[test]
fn the_texts_of_released_controllers_are_understood_without_a_code() {
    for (field, text, _, expected) in RELEASED_TEXTS {
        assert!(advice(field, text, None).contains(expected), "{text}");
    }
}

#[test]
fn a_reworded_text_with_the_same_code_gets_the_same_advice() {
    for (field, text, code, _) in RELEASED_TEXTS {
        assert_eq!(advice(field, "other words", Some(code)), advice(field, text, None), "{code}");
    }
}

#[test]
fn a_phrase_does_not_count_beside_a_code_of_a_later_release() {
    for (field, text, _, unexpected) in RELEASED_TEXTS {
        assert!(!advice(field, text, Some("later")).contains(unexpected), "{text}");
    }
}

#[test]
fn a_retry_is_put_down_to_the_server_only_while_its_pool_is_unavailable() {
    for (unavailable, is_advised) in [("default", true), ("other", false)] {
        let mut facts = attached("True", "in use: qemu");
        facts.problems = typed!([{"code": "pool_unavailable", "subject": unavailable}]);
        volume(&mut facts).set_problem(Reason::Retrying, "other words".to_owned());
        let text = text(&facts);
        assert!(
            text.contains("other words") && text.contains("Check that the server runs") == is_advised,
            "{text}"
        );
    }
}

#[test]
fn the_recorded_output_of_each_release_is_read() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released");
    let releases =
        fs::read_dir(released).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    let mut attachments = 0;
    for file in releases.flat_map(|release| fs::read_dir(release).unwrap()) {
        let path = file.unwrap().path();
        let name = path.to_str().unwrap();
        let Some((_, command)) = name.strip_suffix(".json").and_then(|stem| stem.rsplit_once('.')) else {
            continue;
        };
        let mut output: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        match command {
            "status" => assert!(json::parse::<Report>(name, output).unwrap().reply.leader_id.is_some()),
            "nodes" => assert!(!json::parse::<ListNodesReply>(name, output).unwrap().nodes.is_empty()),
            "orphans" => assert_eq!(json::parse::<ListOrphansReply>(name, output).unwrap().removal, "off"),
            "trash" => assert!(!json::parse::<ListTrashReply>(name, output).unwrap().entries.is_empty()),
            "volumes" => {
                let volumes: Vec<Volume> = json::parse(name, output["volumes"].take()).unwrap();
                for attachment in volumes.iter().flat_map(|volume| &volume.attachments) {
                    assert!(
                        !attachment.node_id.is_empty() && attachment.connection_reason().is_none(),
                        "{name}"
                    );
                    attachments += 1;
                }
            }
            _ => {}
        }
    }
    assert!(attachments > 0);
}

#[test]
fn a_rollback_is_the_cause_of_a_refused_attachment() {
    let mut facts = attached("True", "");
    facts.volume = typed!({"phase": "Ready", "rolling_back_to": "snapshot s-1", "problem": "no answer"});
    facts.volume_attachments = vec![typed!({"status": {"attachError": {"message": "aborted"}}})];
    let text = text(&facts);
    assert!(text.contains("rolled back to snapshot s-1") && text.contains("answer"), "{text}");
    assert_eq!(text.matches("Cause").count(), 1, "{text}");
}
