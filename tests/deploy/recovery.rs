//! The rights for the recovery of dead nodes. `tests/kubernetes/dead_nodes` tries the admission policy on a real API server.

use crate::chart::{expect_refusal, objects_of, template_flags};
use crate::objects::list;

#[test]
fn each_mode_has_only_the_rights_that_it_needs() {
    for (flag, may_read, may_change) in [
        ("--set=recovery=null", false, false),
        ("--set=recovery.enabled=false", false, false),
        ("--set=recovery.mode=report", true, false),
        ("--set=recovery.mode=manual", true, true),
        ("--set=recovery.mode=automatic", true, true),
    ] {
        let objects = objects_of(&template_flags("linux", &[flag]));
        let may = |verb: &str, resource: &str| {
            let mut rules = objects.of_kind("ClusterRole").flat_map(|role| list(role, "rules"));
            rules.any(|rule| {
                list(rule, "verbs").contains(&verb.into())
                    && list(rule, "resources").contains(&resource.into())
            })
        };
        let has = |kind: &str| objects.find(kind, "rds-csi-controller-recovery").is_some();
        let is_on = objects.settings("rds-csi-controller", "controller.toml").contains("[recovery]");
        assert_eq!([is_on, may("get", "virtualmachines"), has("Role")], [may_read; 3], "{flag}");
        for pods in objects.of_kind("StatefulSet").chain(objects.of_kind("DaemonSet")) {
            let tolerations = format!("{:?}", pods["spec"]["template"]["spec"]["tolerations"]);
            assert_eq!(tolerations.contains("/recovering"), may_read, "{flag}");
        }
        let may_kill = objects.settings("rds-csi-node", "node.toml").contains("recovery");
        let rights = [may("delete", "pods"), may("patch", "nodes"), may("patch", "nodes/status"), may_kill];
        assert_eq!(
            (rights, has("ValidatingAdmissionPolicyBinding")),
            ([may_change; 4], may_change),
            "{flag}"
        );
    }
}

#[test]
fn a_mode_alone_is_refused_at_an_installation_and_turns_nothing_on_in_an_upgrade() {
    let alone = ["--set=appliance.kind=linux", "--set=recovery.mode=automatic"];
    expect_refusal(&template_flags("minimal", &alone), "add recovery.enabled: true");
    // The second is a copy of the defaults of 0.4.0.
    for more in ["--is-upgrade", "--set=recovery.enabled=false"] {
        let objects = objects_of(&template_flags("minimal", &[alone[0], alone[1], more]));
        assert!(!objects.settings("rds-csi-controller", "controller.toml").contains("[recovery]"), "{more}");
    }
}

#[test]
fn routeros_is_refused_with_the_reason() {
    expect_refusal(
        &template_flags("minimal", &["--set=recovery.enabled=true"]),
        "cannot cut off a single node",
    );
}
