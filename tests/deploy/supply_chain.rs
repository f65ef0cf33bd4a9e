//! What a release is made of. Docker and its registries are simulated.

use std::fs;
use std::path::Path;

use crate::build::{REGISTRY, Work};
use crate::chart::{KUBERNETES, expect_refusal, stderr};
use crate::objects::{list, text};
use crate::root;

/// Knows the images of others, and passes other calls on.
const DOCKER: &str = r#"#!/bin/sh
case "$*" in
*/rds-csi:* | *"buildx build"*) exec builder "$@" ;;
*) printf 'Name: %s\nDigest:    sha256:%064d\n' "$4" 0 ;;
esac
"#;

fn shell(work: &Work, script: &str) -> String {
    let output = work.run(Path::new("bash"), &["-ec", script, &root().to_string_lossy()]);
    assert!(output.status.success(), "{}", stderr(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_pinned_build_names_each_image_of_others_by_digest() {
    let work = Work::new();
    fs::rename(work.path("bin/docker"), work.path("bin/builder")).expect("a program");
    work.define_command("docker", DOCKER);
    let output = work.build(&["--pin", REGISTRY]);
    assert!(output.status.success(), "{}", stderr(&output));
    let calls = work.read("calls");
    for call in calls.lines().filter(|call| call.contains("deploy/Dockerfile")) {
        for flag in ["RUST_PIN=", "DEBIAN_PIN=", "RDS_CSI_CHECK_IMAGE=busybox:"] {
            assert!(call.split(' ').any(|word| word.contains(flag) && word.contains("@sha256:")), "{call}");
        }
    }
    let values = shell(&work, "helm show values target/install/rds-csi.tgz");
    let pinned = values.matches("@sha256:").count();
    assert_eq!(pinned + 1, values.matches("repository: ").count(), "all but the driver's own");

    let template = format!(
        "helm template rds-csi target/install/rds-csi.tgz --kube-version {KUBERNETES} \
         -f \"$0/tests/deploy/values/minimal.yaml\" --set sidecars.attacher.image.tag=v9"
    );
    let rendered = shell(&work, &template);
    assert!(rendered.contains("@sha256:") && rendered.contains("/csi-attacher:v9\n"), "{rendered}");
}

#[test]
fn a_missing_digest_ends_a_pinned_build() {
    let work = Work::new();
    expect_refusal(&work.build(&["--pin", REGISTRY]), "cannot get the digest of rust:");
    assert!(work.built().is_empty() && !work.read("calls").contains("--push"));
}

#[test]
fn the_sbom_has_the_shipped_crates_and_the_images_and_no_local_path() {
    let printed = shell(&Work::new(), r#""$0/deploy/sbom" 1.2.3 "base:1@sha256:$(printf %064d 0)""#);
    let sbom: serde_json::Value = serde_json::from_str(&printed).expect("JSON");
    assert_eq!(text(&sbom, "metadata/component/version"), "1.2.3");
    let has = |name: &str| list(&sbom, "components").iter().any(|one| text(one, "name") == name);
    assert_eq!(["openraft", "tar", "base", "testkit"].map(has), [true, true, true, false]);
    assert!(!printed.contains(&format!("{}/", root().display())));
}
