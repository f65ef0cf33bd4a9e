//! `rds.*` is an alias of the values `appliance.*`.

use crate::chart::{parse, stderr, template_reusing, template_with, values_of_chart};

/// Each value, with two settings that are not its default.
const VALUES: [(&str, &str, &str); 12] = [
    ("managementIP", "192.0.2.11", "192.0.2.12"),
    ("storageIP", "192.0.2.21", "192.0.2.22"),
    ("basePath", "/one", "/other"),
    ("sshPort", "2222", "2223"),
    ("nvmePort", "4421", "4422"),
    ("sshUser", "one", "other"),
    ("secretName", "one", "other"),
    ("nqnPrefix", "nqn.one", "nqn.other"),
    ("fenceName", "one", "other"),
    ("changePauseMs", "0", "1"),
    ("allowedStorageIPs", "{192.0.2.31}", "{192.0.2.32}"),
    ("restrictHosts", "true", "false"),
];
/// What is required beside the appliance.
const OTHERS: &str = "image.repository=registry.example/rds-csi,raftData.storageClassName=local-raft";

fn all_under(section: &str) -> String {
    VALUES.map(|(name, value, _)| format!("{section}.{name}={value}")).join(",")
}

fn rendered(output: &std::process::Output) -> String {
    assert!(output.status.success(), "{}", stderr(output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn refusal(output: &std::process::Output) -> String {
    assert!(!output.status.success(), "the values are accepted");
    stderr(output)
}

#[test]
fn both_names_render_the_same_objects() {
    let defaults = values_of_chart();
    let names = defaults["appliance"].as_object().expect("a table").keys();
    let mut without_alias: Vec<_> =
        names.filter(|name| VALUES.iter().all(|(known, ..)| known != *name)).collect();
    without_alias.sort();
    assert_eq!(without_alias, ["address", "closed", "hostKeys", "kind", "labels", "pair", "privateKey"]);
    let (name, alias) = (all_under("appliance"), all_under("rds"));
    let expected = rendered(&template_with(&[OTHERS, &name]));
    assert!(expected.contains("change_pause_ms = 0") && expected.contains("restrict_hosts = true"));
    assert_eq!(rendered(&template_with(&[OTHERS, &alias])), expected);
    assert_eq!(rendered(&template_with(&[OTHERS, &name, &alias])), expected);
}

#[test]
fn null_under_the_alias_is_not_a_value() {
    let name = all_under("appliance");
    let expected = rendered(&template_with(&[OTHERS, &name]));
    for nulls in ["rds=null".to_owned(), VALUES.map(|(name, ..)| format!("rds.{name}=null")).join(",")] {
        assert_eq!(rendered(&template_with(&[OTHERS, &name, &nulls])), expected, "{nulls}");
    }
}

#[test]
fn different_values_under_both_names_are_refused() {
    for (name, _, other) in VALUES {
        let message =
            refusal(&template_with(&[OTHERS, &all_under("rds"), &format!("appliance.{name}={other}")]));
        let is_named = |section| message.contains(&format!("{section}.{name} is "));
        assert!(is_named("appliance") && is_named("rds"), "{message}");
    }
    // A default that somebody has set is a value, too.
    for both in ["appliance.sshPort=22,rds.sshPort=2222", "appliance.sshPort=2222,rds.sshPort=22"] {
        let message = refusal(&template_with(&[OTHERS, &all_under("appliance"), both]));
        assert!(message.contains("its alias rds.sshPort"), "{message}");
    }
}

#[test]
fn a_mistake_is_reported_under_the_name_that_was_used() {
    assert!(refusal(&template_with(&[OTHERS])).contains("appliance.managementIP is required"));
    let with_port = [OTHERS, &all_under("appliance"), "appliance.storageIP=192.0.2.20:4420"];
    assert!(refusal(&template_with(&with_port)).contains("the port in appliance.nvmePort"));
}

#[test]
fn the_reused_defaults_of_a_release_contradict_nothing() {
    for release in ["bf9d5ca", "fe73838"] {
        let objects = parse(&rendered(&template_reusing(release, &["appliance.sshPort=2222"])));
        let settings = objects.settings("rds-csi-controller", "controller.toml");
        assert!(settings.contains("address = \"192.0.2.10\"\nport = 2222\n"), "{settings}");
        let message = refusal(&template_reusing(release, &["appliance.storageIP=192.0.2.21"]));
        assert!(message.contains("its alias rds.storageIP"), "{message}");
    }
}
