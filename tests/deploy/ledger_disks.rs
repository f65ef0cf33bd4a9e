//! Tests `deploy/ledger-disks` with a fake `kubectl` that records the created pods.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};

use serde_json::Value;

use crate::objects::{list, text};
use crate::strict::mistakes;
use crate::{expect_none, root};

/// Answers like a cluster with two claims of this release and one of another release.
const KUBECTL: &str = r#"#!/bin/sh
shift 2
case "$1 $2" in
"get pods") printf "$RUNNING" ;;
"get statefulset") case "$*" in *uid}*) echo 1234 ;; *image}*) echo registry.example/rds-csi:1 ;; *) echo '[{"name":"registry"}]' ;; esac ;;
"get persistentvolumeclaims")
    for claim in raft-rds-csi-controller-0 raft-rds-csi-controller-1 raft-other-controller-0 data; do
        echo "persistentvolumeclaim/$claim"
    done ;;
"create "*) cat >>"$CREATED"; echo --- >>"$CREATED" ;;
esac
"#;

/// Runs the script. Returns its output and the pods that it created.
fn run(action: &str, running: &str) -> (Output, Vec<Value>) {
    let directory = tempfile::tempdir().expect("a directory");
    let (kubectl, created) = (directory.path().join("kubectl"), directory.path().join("created"));
    fs::write(&kubectl, KUBECTL).expect("a program");
    fs::set_permissions(&kubectl, Permissions::from_mode(0o755)).expect("a program");
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap_or_default());
    let mut command = Command::new(root().join("deploy/ledger-disks"));
    command.args(action.split(' ')).env("PATH", path).env("RUNNING", running).env("CREATED", &created);
    let output = command.output().expect("deploy/ledger-disks");
    let text = fs::read_to_string(&created).unwrap_or_default();
    let pods: Vec<Value> = serde_saphyr::from_multiple(&text).expect("YAML");
    (output, pods.into_iter().filter(|pod| !pod.is_null()).collect())
}

#[test]
fn a_pod_empties_each_disk_of_the_release() {
    let (output, pods) = run("empty 1234", "");
    assert!(output.status.success(), "{output:?}");
    let claim = |pod: &Value| text(pod, "spec/volumes/0/persistentVolumeClaim/claimName").to_owned();
    let claims: Vec<_> = pods.iter().map(claim).collect();
    assert_eq!(claims, ["raft-rds-csi-controller-0", "raft-rds-csi-controller-1"]);
    for pod in &pods {
        expect_none("a pod", &mistakes(pod));
        let container = &list(pod, "spec/containers")[0];
        assert_eq!(text(container, "image"), "registry.example/rds-csi:1");
        assert!(text(container, "command/2").contains("-mindepth 1 -delete"), "{container}");
    }
}

#[test]
fn running_controllers_a_wrong_key_and_unknown_actions_are_refused() {
    for (action, running, code) in [
        ("empty 1234", "pod/rds-csi-controller-0", 1),
        ("empty", "", 1),
        ("empty 5678", "", 1),
        ("clean", "", 2),
    ] {
        let (output, pods) = run(action, running);
        assert_eq!((output.status.code(), pods.len()), (Some(code), 0), "{action}: {output:?}");
        assert!(!output.stderr.is_empty(), "{action}");
    }
}
