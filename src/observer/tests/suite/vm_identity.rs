//! The webhook that gives a VM its former identity.

use std::time::Duration;

use k8s_openapi::ByteString;
use observer::VM_PATH;
use serde_json::{Value, json};
use types::{VM_IDENTITY_ANNOTATION, VM_STATE_LABEL};

use crate::cluster::Cluster;
use crate::details::{claim, vm};
use crate::webhook::{WebhookFixture, settings};

const FIRMWARE: &str = "/spec/template/spec/domain/firmware";

fn undeleted(name: &str, labels: Value, uuid: &str) -> Value {
    let [_, mut claim] = claim(name, labels);
    let identity = json!({"name": "web", "firmware_uuid": uuid, "firmware_serial": "serial"});
    claim["metadata"]["annotations"] = json!({VM_IDENTITY_ANNOTATION: identity.to_string()});
    claim
}

/// The firmware of the VM after its admission.
async fn admitted(fixture: &WebhookFixture, namespace: &str, name: &str, mut vm: Value) -> Value {
    let request =
        json!({"uid": "1", "operation": "CREATE", "namespace": namespace, "name": name, "object": vm});
    let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request});
    let response = fixture.review(VM_PATH, &review).await;
    assert_eq!(response["allowed"], true);
    let patch = serde_json::from_value::<Option<ByteString>>(response["patch"].clone()).unwrap();
    for step in patch.map(|patch| serde_json::from_slice::<Vec<Value>>(&patch.0).unwrap()).unwrap_or_default()
    {
        let (parent, field) = step["path"].as_str().unwrap().rsplit_once('/').unwrap();
        assert_eq!(step["op"], "add");
        vm.pointer_mut(parent)
            .unwrap()
            .as_object_mut()
            .unwrap()
            .insert(field.to_owned(), step["value"].clone());
    }
    vm.pointer(FIRMWARE).cloned().unwrap_or_default()
}

#[tokio::test]
async fn only_the_vm_of_an_undeleted_claim_gets_what_its_manifest_lacks() {
    let cluster = Cluster { objects: vec![undeleted("root", json!({}), "old")] };
    let fixture = WebhookFixture::of(&cluster, settings(Duration::from_secs(600))).await;
    let (none, efi) = (Value::Null, json!({"bootloader": {"efi": {}}}));
    for (namespace, name, given, disk, expected) in [
        ("vms", "web", &none, "root", json!({"uuid": "old", "serial": "serial"})),
        ("vms", "web", &efi, "root", json!({"uuid": "old", "serial": "serial", "bootloader": {"efi": {}}})),
        ("vms", "web", &json!({"uuid": "own"}), "root", json!({"uuid": "own", "serial": "serial"})),
        ("vms", "web", &none, "another-disk", Value::Null),
        ("vms", "another-vm", &none, "root", Value::Null),
        ("another-namespace", "web", &none, "root", Value::Null),
    ] {
        let firmware = admitted(&fixture, namespace, name, vm(given.clone(), disk)).await;
        assert_eq!(firmware, expected, "{namespace}/{name} with {disk}");
    }
    assert_eq!(admitted(&fixture, "vms", "web", json!({"spec": {}})).await, Value::Null);
}

#[tokio::test]
async fn the_claim_with_the_tpms_state_decides() {
    let state = undeleted("state", json!({VM_STATE_LABEL: "web"}), "of-the-state");
    let cluster = Cluster { objects: vec![undeleted("root", json!({}), "of-the-disk"), state] };
    let fixture = WebhookFixture::shown(&cluster, settings(Duration::from_secs(600))).await;
    assert_eq!(admitted(&fixture, "vms", "web", vm(Value::Null, "root")).await["uuid"], "of-the-state");
}
