//! The cleanup after a failed stage. The error code lets kubelet give up only if the volume is disconnected
//! and that is reported, or if it stays connected for its users.

use std::fs;

use crate::common::fixture::{Fixture, ext4, rwx};
use crate::common::gateway::{Answer, Received};
use crate::common::refused;
use crate::common::requests::VOLUME;
use proto::csi::v1::VolumeCapability;
use tonic::Code;

const REVOKED: Answer = Answer::Refused("it is being revoked");
const REVOKED_WORDS: [&str; 2] = ["attachment generation 42", "it is being revoked"];

/// Asserts that the node asked for permission once, and then reported a disconnect with a later time once.
#[track_caller]
fn asked_then_reported(received: &[Received]) {
    let [Received::Permit(permit), Received::Disconnected(report)] = received else { panic!("{received:?}") };
    assert!(permit.since_boot_ns < report.since_boot_ns);
    assert_eq!(permit.volume_id, report.volume_id);
}

#[tokio::test]
async fn a_volume_with_refused_content_is_disconnected_and_reported() {
    let mut fixture = Fixture::start().await;
    for content in ["damaged", "xfs"] {
        fixture.write_state("formatted", content);
        refused(fixture.stage(&ext4()).await, Code::FailedPrecondition, &[content]);
        assert!(!fixture.is_connected(), "kubelet does not unstage after this error");
        asked_then_reported(&fixture.gateway.received());
    }
}

#[tokio::test]
async fn a_volume_that_cannot_be_formatted_is_disconnected_and_reported() {
    let mut fixture = Fixture::start().await;
    // Makes the fake mkfs fail.
    let formatted = fixture.node.directory.join("machine/formatted");
    fs::remove_dir(&formatted).unwrap();
    refused(fixture.stage(&ext4()).await, Code::Internal, &["cannot write"]);
    assert!(!fixture.is_connected());
    asked_then_reported(&fixture.gateway.received());
    fs::create_dir(&formatted).unwrap();
    fixture.stage(&ext4()).await.unwrap();
}

#[tokio::test]
async fn a_failed_connection_is_reported_as_not_connected() {
    let mut fixture = Fixture::start().await;
    let unfinished = fixture.node.directory.join("machine/connected").join(format!("{}~", VOLUME));
    fs::create_dir(&unfinished).unwrap();
    refused(fixture.stage(&rwx()).await, Code::Unavailable, &["cannot connect"]);
    asked_then_reported(&fixture.gateway.received());
    fs::remove_dir(&unfinished).unwrap();
    fixture.stage(&rwx()).await.unwrap();
}

#[tokio::test]
async fn a_refused_permission_is_reported_as_not_connected() {
    let mut fixture = Fixture::start().await;
    fixture.gateway.next([REVOKED]);
    refused(fixture.stage(&rwx()).await, Code::FailedPrecondition, &REVOKED_WORDS);
    assert!(!fixture.is_connected());
    asked_then_reported(&fixture.gateway.received());
    fixture.stage(&rwx()).await.unwrap();
}

#[tokio::test]
async fn a_failure_is_retried_until_the_disconnect_is_reported() {
    let first = |fixture: &Fixture, permission: &Answer| {
        fixture.gateway.next([permission.clone()]);
        fixture.gateway.always(Some(Answer::Error(Code::Unavailable, "no leader")));
    };
    for (permission, words) in
        [(Answer::Accept, ["fake content \"damaged\""]), (REVOKED, ["it is being revoked"])]
    {
        let mut fixture = Fixture::start_with(|config| config.deadlines.controllers_ms = 300).await;
        fixture.write_state("formatted", "damaged");
        first(&fixture, &permission);
        refused(fixture.stage(&ext4()).await, Code::Unavailable, &[words[0], "no leader", "try again"]);
        assert!(!fixture.is_connected());

        // The controllers refuse the report.
        fixture.gateway.always(Some(Answer::Error(Code::FailedPrecondition, "report refused")));
        fixture.gateway.next([permission]);
        refused(fixture.stage(&ext4()).await, Code::Unavailable, &[words[0], "report refused"]);

        // The retry returns the final error.
        fixture.gateway.always(None);
        fixture.gateway.received();
        refused(fixture.stage(&ext4()).await, Code::FailedPrecondition, &["not formatted"]);
        asked_then_reported(&fixture.gateway.received());
    }
}

#[tokio::test]
async fn a_volume_in_use_stays_connected_and_the_failure_is_retried() {
    let mut fixture = Fixture::start().await;
    fixture.write_state("formatted", "damaged");
    // A process opens the device as soon as it exists.
    fixture.write_state("held", "4711 (mkfs.ext4)");
    for _ in 0..2 {
        let words = ["not formatted", "stays connected", "4711 (mkfs.ext4)", "try again"];
        refused(fixture.stage(&ext4()).await, Code::Unavailable, &words);
        assert!(fixture.is_connected(), "it was disconnected while it was in use");
        let received = fixture.gateway.received();
        assert!(
            matches!(received.as_slice(), [Received::Permit(_)]),
            "a connected volume was reported as disconnected: {received:?}"
        );
    }
    // The process has ended, and the volume is still connected at the next try.
    fixture.remove_state("held");
    refused(fixture.stage(&ext4()).await, Code::FailedPrecondition, &["not formatted"]);
    assert!(!fixture.is_connected());
    asked_then_reported(&fixture.gateway.received());
}

#[tokio::test]
async fn a_connected_volume_needs_permission_too() {
    for capability in [ext4(), rwx()] {
        let mut fixture = Fixture::start().await;
        fixture.stage(&capability).await.unwrap();
        fixture.gateway.received();

        // Published to a pod: it stays connected, and the error is final.
        fixture.publish(&capability).await.unwrap();
        refuse(&mut fixture, &capability, Code::FailedPrecondition, &[]).await;
        assert!(fixture.is_connected(), "it was disconnected while a pod used it");
        std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Permit(_)]);
        fixture.publish(&capability).await.expect("it is still staged and published");
        fixture.unpublish().await.unwrap();

        // Held by a process only: it stays connected, and kubelet retries.
        fixture.write_state("held", "4711 (qemu-kvm)");
        refuse(&mut fixture, &capability, Code::Unavailable, &["4711 (qemu-kvm)"]).await;
        assert!(fixture.is_connected(), "it was disconnected while it was in use");
        std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Permit(_)]);
        fixture.remove_state("held");

        // Not in use: it is disconnected.
        refuse(&mut fixture, &capability, Code::FailedPrecondition, &[]).await;
        assert!(!fixture.is_connected());
        assert_eq!(fixture.mounts(), 0);
        asked_then_reported(&fixture.gateway.received());
    }
}

async fn refuse(fixture: &mut Fixture, capability: &VolumeCapability, code: Code, words: &[&str]) {
    fixture.gateway.next([REVOKED]);
    refused(fixture.stage(capability).await, code, &[&REVOKED_WORDS, words].concat());
}

#[tokio::test]
async fn an_earlier_incompatible_stage_is_kept_while_it_is_published() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&ext4()).await.unwrap();
    fixture.publish(&ext4()).await.unwrap();
    fixture.gateway.received();
    refused(fixture.stage(&rwx()).await, Code::AlreadyExists, &["not a block device"]);
    assert!(fixture.is_connected());
    std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Permit(_)]);
    fixture.publish(&ext4()).await.unwrap();

    // kubelet does not unstage after this error, so the volume has to be disconnected.
    fixture.unpublish().await.unwrap();
    refused(fixture.stage(&rwx()).await, Code::AlreadyExists, &["not a block device"]);
    assert!(!fixture.is_connected());
    assert_eq!(fixture.mounts(), 0);
    asked_then_reported(&fixture.gateway.received());
    fixture.stage(&rwx()).await.unwrap();
}
