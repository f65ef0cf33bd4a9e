//! The sidecar for changed-block lists. `tests/kubernetes/volumes/changed_blocks.rs` runs it.

use base64::prelude::{BASE64_STANDARD, Engine};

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
fn a_list_that_is_not_read_has_a_time_limit() {
    let objects = objects_of(&template_flags("linux", &[ON]));
    assert!(
        objects.of_kind("StatefulSet").any(|set| set.to_string().contains("--max-streaming-duration-min=10"))
    );
}

#[test]
fn it_is_refused_without_snapshots() {
    expect_refusal(&template_flags("minimal", &[ON]), "snapshots.changedBlocks: snapshots are off");
}

/// Argo CD compares each rendering with the cluster.
#[test]
fn with_a_certificate_of_the_user_the_chart_generates_none() {
    let pem = "-----BEGIN CERTIFICATE-----\nYQ\n-----END CERTIFICATE-----\n";
    let secret = "--set=snapshots.changedBlocksTls.secretName=own-tls";
    let authority = format!("--set=snapshots.changedBlocksTls.caCert={pem}");
    let objects = objects_of(&template_flags("linux", &[ON, secret, &authority]));
    let offer = objects.of_kind("SnapshotMetadataService").next().expect("the service");
    assert_eq!(offer["spec"]["caCert"], BASE64_STANDARD.encode(pem));
    assert_eq!(objects.of_kind("Secret").count(), 0);
    assert!(objects.of_kind("StatefulSet").any(|set| set.to_string().contains(r#""secretName":"own-tls""#)));
    expect_refusal(&template_flags("linux", &[ON, secret]), "set both secretName and caCert");
}
