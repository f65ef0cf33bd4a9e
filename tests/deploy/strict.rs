//! Tests the fields of each object: it is parsed into its type of the Kubernetes API and serialised again,
//! which loses fields that the API does not have.

use k8s_openapi::api::{admissionregistration, apps, batch, core, networking, policy, rbac, storage};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::chart::{SETS, render};
use crate::custom;
use crate::expect_none;
use crate::objects::{name, text};

/// The mistakes in an object.
pub(crate) fn mistakes(object: &Value) -> Vec<String> {
    let check = match (text(object, "apiVersion"), text(object, "kind")) {
        ("v1", "ConfigMap") => round_trip::<core::v1::ConfigMap>,
        ("v1", "Namespace") => round_trip::<core::v1::Namespace>,
        ("v1", "PersistentVolume") => round_trip::<core::v1::PersistentVolume>,
        ("v1", "PersistentVolumeClaim") => round_trip::<core::v1::PersistentVolumeClaim>,
        ("v1", "Pod") => round_trip::<core::v1::Pod>,
        ("v1", "Service") => round_trip::<core::v1::Service>,
        ("v1", "ServiceAccount") => round_trip::<core::v1::ServiceAccount>,
        ("apps/v1", "DaemonSet") => round_trip::<apps::v1::DaemonSet>,
        ("apps/v1", "StatefulSet") => round_trip::<apps::v1::StatefulSet>,
        ("batch/v1", "CronJob") => round_trip::<batch::v1::CronJob>,
        ("batch/v1", "Job") => round_trip::<batch::v1::Job>,
        ("networking.k8s.io/v1", "NetworkPolicy") => round_trip::<networking::v1::NetworkPolicy>,
        ("policy/v1", "PodDisruptionBudget") => round_trip::<policy::v1::PodDisruptionBudget>,
        ("rbac.authorization.k8s.io/v1", "ClusterRole") => round_trip::<rbac::v1::ClusterRole>,
        ("rbac.authorization.k8s.io/v1", "ClusterRoleBinding") => round_trip::<rbac::v1::ClusterRoleBinding>,
        ("rbac.authorization.k8s.io/v1", "Role") => round_trip::<rbac::v1::Role>,
        ("rbac.authorization.k8s.io/v1", "RoleBinding") => round_trip::<rbac::v1::RoleBinding>,
        ("storage.k8s.io/v1", "CSIDriver") => round_trip::<storage::v1::CSIDriver>,
        ("storage.k8s.io/v1", "StorageClass") => round_trip::<storage::v1::StorageClass>,
        ("storage.k8s.io/v1", "VolumeAttributesClass") => attributes_class,
        ("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration") => {
            round_trip::<admissionregistration::v1::MutatingWebhookConfiguration>
        }
        ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration") => {
            round_trip::<admissionregistration::v1::ValidatingWebhookConfiguration>
        }
        ("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy") => {
            round_trip::<admissionregistration::v1::ValidatingAdmissionPolicy>
        }
        ("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicyBinding") => {
            round_trip::<admissionregistration::v1::ValidatingAdmissionPolicyBinding>
        }
        _ => custom::mistakes,
    };
    check(object).into_iter().map(|mistake| format!("{}: {mistake}", name(object))).collect()
}

/// The types are those of Kubernetes 1.33, which has the same fields under another version.
fn attributes_class(object: &Value) -> Vec<String> {
    let mut object = object.clone();
    object["apiVersion"] = "storage.k8s.io/v1beta1".into();
    round_trip::<storage::v1beta1::VolumeAttributesClass>(&object)
}

fn round_trip<T: Serialize + DeserializeOwned>(object: &Value) -> Vec<String> {
    match serde_json::from_value::<T>(object.clone()) {
        Ok(typed) => {
            let again = serde_json::to_value(typed).expect("an API object is JSON");
            let mut found = Vec::new();
            compare("", object, &again, &mut found);
            found
        }
        Err(error) => vec![error.to_string()],
    }
}

/// Finds values of `original` that differ in `parsed`. Empty and absent are the same.
fn compare(path: &str, original: &Value, parsed: &Value, found: &mut Vec<String>) {
    match (original, parsed) {
        (Value::Object(original), Value::Object(parsed)) => {
            for (key, value) in original {
                compare(&format!("{path}/{key}"), value, parsed.get(key).unwrap_or(&Value::Null), found);
            }
        }
        (Value::Array(original), Value::Array(parsed)) if original.len() == parsed.len() => {
            for (index, (original, parsed)) in original.iter().zip(parsed).enumerate() {
                compare(&format!("{path}/{index}"), original, parsed, found);
            }
        }
        (Value::Object(original), Value::Null) if original.is_empty() => {}
        (Value::Array(original), Value::Null) if original.is_empty() => {}
        (original, parsed) if original == parsed => {}
        (_, Value::Null) => found.push(format!("{path} is not a field of the API")),
        (original, parsed) => found.push(format!("{path} is {original}, but the API parses {parsed}")),
    }
}

#[test]
fn every_object_fits_its_type() {
    for set in SETS {
        let mistakes: Vec<_> = render(set).0.iter().flat_map(mistakes).collect();
        expect_none(set, &mistakes);
    }
}

#[test]
fn invalid_objects_are_detected() {
    let objects = render("everything");
    let mistakes_by_kind = [
        ("StatefulSet", "/spec/podManagementPolcy", Value::from("Parallel"), "/spec/podManagementPolcy"),
        ("StatefulSet", "/spec/replicas", Value::from("three"), "invalid type"),
        ("DaemonSet", "/spec/template/spec/containers/0/mountPropagation", Value::from("x"), "not a field"),
        ("ClusterRole", "/rules/0/verb", Value::from("list"), "/rules/0/verb"),
        ("ServiceMonitor", "/spec/endpoints/0/intervall", Value::from("30s"), "intervall"),
    ];
    for (kind, pointer, value, message) in mistakes_by_kind {
        let mut object = objects.of_kind(kind).next().unwrap_or_else(|| panic!("no {kind}")).clone();
        let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
        let parent = object.pointer_mut(parent).and_then(Value::as_object_mut).expect("an object");
        parent.insert(key.to_owned(), value);
        let found = mistakes(&object);
        assert!(found.iter().any(|mistake| mistake.contains(message)), "{kind} {pointer}: {found:?}");
    }
}
