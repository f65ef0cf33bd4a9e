//! The sidecar for changed-block lists. `tests/kubernetes/changed_blocks.rs` runs it.

use crate::chart::{expect_refusal, objects_of, template_flags};

const ON: &str = "--set=snapshots.changedBlocks=true";

#[test]
fn backup_tools_get_the_certificate_of_the_sidecar_and_nothing_is_there_when_it_is_off() {
    let objects = objects_of(&template_flags("linux", &[ON]));
    let find = |kind, name| objects.find(kind, name).unwrap_or_else(|| panic!("no {kind} {name}"));
    let offer = &find("SnapshotMetadataService", "rds.csi.srvlab.io")["spec"];
    assert_eq!(offer["caCert"], find("Secret", "rds-csi-changed-blocks")["data"]["tls.crt"]);
    assert!(
        format!("{:?}", objects.0).contains("snapshotmetadataservices"),
        "the sidecar cannot read its audience"
    );

    for flags in [&[][..], &[ON, "--set=sidecars.enabled=false"]] {
        let off = format!("{:?}", objects_of(&template_flags("linux", flags)).0);
        assert!(!off.contains("changed-blocks") && !off.contains("subjectaccessreviews"), "{flags:?}");
    }
}

#[test]
fn it_is_refused_without_snapshots() {
    expect_refusal(&template_flags("minimal", &[ON]), "snapshots.changedBlocks: snapshots are off");
}
