//! The right to write the annotations of a hold. Only an API server evaluates the policy's expressions.

use std::fs;

use crate::chart::{objects_of, template_flags};
use crate::objects::{list, text};
use crate::root;

const POLICY: &str = "rds-csi-controller-holds";

#[test]
fn the_right_to_patch_the_status_of_pods_comes_with_its_policy() {
    for is_on in [false, true] {
        let objects = objects_of(&template_flags("linux", &[&format!("--set=hotplug.enabled={is_on}")]));
        let may_patch = objects.of_kind("ClusterRole").any(|role| role.to_string().contains("pods/status"));
        let denies = objects.of_kind("ValidatingAdmissionPolicyBinding").any(|binding| {
            text(binding, "spec/policyName") == POLICY && text(binding, "spec/validationActions/0") == "Deny"
        });
        assert_eq!([may_patch, denies], [is_on; 2]);
    }
}

#[test]
fn the_policy_names_the_account_and_the_annotations_of_the_controllers() {
    let objects = objects_of(&template_flags("linux", &["--set=hotplug.enabled=true"]));
    let policy = objects.find("ValidatingAdmissionPolicy", POLICY).expect("the policy");
    let controllers = objects.find("StatefulSet", "rds-csi-controller").expect("controllers");
    let namespace = text(controllers, "metadata/namespace");
    let account = text(controllers, "spec/template/spec/serviceAccountName");
    assert!(text(policy, "spec/matchConditions/0/expression").ends_with(&format!(":{namespace}:{account}'")));
    assert_eq!(text(policy, "spec/failurePolicy"), "Fail");

    let source = fs::read_to_string(root().join("src/observer/src/objects/pod.rs")).expect("the source");
    let rules = list(policy, "spec/validations");
    for name in ["rds.csi.srvlab.io/held-since", "rds.csi.srvlab.io/held-first", "hotplug-disk"] {
        assert!(
            source.contains(name) && rules.iter().any(|rule| text(rule, "expression").contains(name)),
            "{name}"
        );
    }
}
