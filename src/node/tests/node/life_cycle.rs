//! Staging, publishing and their reversal, on the fake fabric.

use std::fs;

use crate::common::fixture::{Fixture, ext4, rwx};
use crate::common::gateway::{Answer, Gateway, Received};
use crate::common::requests::{GENERATION, VOLUME, block, expand, file_system, stage, stats, unstage};
use crate::common::{BOOT, TestNode, config, directory, free_address, get, refused, wait_for};
use proto::csi::v1::VolumeCapability;
use proto::csi::v1::volume_capability::access_mode::Mode;
use proto::csi::v1::volume_usage::Unit;
use tonic::Code;

#[tokio::test]
async fn each_call_for_a_file_system_is_idempotent() {
    let mut fixture = Fixture::start().await;
    for _ in 0..2 {
        fixture.stage(&ext4()).await.unwrap();
    }
    let received = fixture.gateway.received();
    let [Received::Permit(permit), Received::Permit(_)] = received.as_slice() else {
        panic!("each stage must ask for permission: {received:?}")
    };
    assert_eq!((permit.node_id.as_str(), permit.boot_id.as_str()), ("node-a", BOOT));
    assert_eq!((permit.volume_id.as_str(), permit.generation), (VOLUME, GENERATION));
    for _ in 0..2 {
        fixture.publish(&ext4()).await.unwrap();
    }
    assert!(fixture.target.is_dir());

    let usage =
        fixture.node.client.node_get_volume_stats(stats(&fixture.target)).await.unwrap().into_inner().usage;
    let units: Vec<_> = usage.iter().map(|usage| usage.unit()).collect();
    assert_eq!(units, [Unit::Bytes, Unit::Inodes]);
    assert!(usage.iter().all(|usage| usage.total > 0 && usage.available <= usage.total));
    let grown = fixture.node.client.node_expand_volume(expand(&fixture.target, 5 << 30)).await.unwrap();
    assert_eq!(grown.into_inner().capacity_bytes, 5 << 30);

    for _ in 0..2 {
        fixture.unpublish().await.unwrap();
    }
    assert!(!fixture.target.exists());
    assert_eq!(fixture.gateway.received(), []);
    for _ in 0..2 {
        fixture.unstage().await.unwrap();
    }
    assert!(!fixture.node.is_connected(VOLUME));
    let received = fixture.gateway.received();
    let [Received::Disconnected(first), Received::Disconnected(second)] = received.as_slice() else {
        panic!("each unstage must report: {received:?}")
    };
    assert!(permit.since_boot_ns < first.since_boot_ns && first.since_boot_ns < second.since_boot_ns);
    assert_eq!((first.volume_id.as_str(), first.boot_id.as_str()), (VOLUME, BOOT));
    fixture.node.stop().await;
}

#[tokio::test]
async fn each_call_for_a_block_volume_is_idempotent() {
    let mut fixture = Fixture::start().await;
    for _ in 0..2 {
        fixture.stage(&rwx()).await.unwrap();
    }
    for _ in 0..2 {
        fixture.publish(&rwx()).await.unwrap();
    }
    assert!(fs::read_to_string(&fixture.target).unwrap().starts_with("# fake block device"));
    let usage =
        fixture.node.client.node_get_volume_stats(stats(&fixture.target)).await.unwrap().into_inner().usage;
    assert_eq!(
        usage.iter().map(|usage| (usage.unit(), usage.total)).collect::<Vec<_>>(),
        [(Unit::Bytes, 1 << 30)]
    );
    for _ in 0..2 {
        fixture.unpublish().await.unwrap();
    }
    assert!(!fixture.target.exists());
    for _ in 0..2 {
        fixture.unstage().await.unwrap();
    }
    assert_eq!(fs::read_dir(&fixture.staging).unwrap().count(), 0, "the staging directory must be empty");
}

#[tokio::test]
async fn nothing_is_connected_without_permission() {
    let mut fixture = Fixture::start().await;
    fixture.gateway.always(Some(Answer::Error(Code::Unavailable, "no leader")));
    let mut request = tonic::Request::new(stage(&fixture.staging, rwx()));
    request.set_timeout(std::time::Duration::from_millis(700));
    let answer = fixture.node.client.node_stage_volume(request).await;
    refused(answer, Code::Unavailable, &["no controller decided in time", "no leader"]);
    assert!(!fixture.node.is_connected(VOLUME));
}

#[tokio::test]
async fn a_stage_without_controllers_is_unavailable() {
    let (_guard, directory) = directory();
    let gateway = Gateway::start().await;
    let mut config = config(&directory, &gateway);
    config.controllers = vec![free_address()];
    config.deadlines.controllers_ms = 300;
    let mut node = TestNode::start(config).await;
    let staging = directory.join("staging");
    fs::create_dir(&staging).unwrap();
    let answer = node.client.node_stage_volume(stage(&staging, rwx())).await;
    refused(answer, Code::Unavailable, &["no controller decided in time"]);
    node.stop().await;
}

#[tokio::test]
async fn an_unreachable_replica_is_skipped() {
    let (_guard, directory) = directory();
    let gateway = Gateway::start().await;
    let mut config = config(&directory, &gateway);
    config.controllers = vec![free_address(), gateway.address()];
    let mut node = TestNode::start(config).await;
    let staging = directory.join("staging");
    fs::create_dir(&staging).unwrap();
    node.client.node_stage_volume(stage(&staging, rwx())).await.unwrap();
}

#[tokio::test]
async fn an_unstage_succeeds_only_after_its_report() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&rwx()).await.unwrap();
    fixture.gateway.always(Some(Answer::Error(Code::Unavailable, "no leader")));
    let mut request = tonic::Request::new(unstage(&fixture.staging));
    request.set_timeout(std::time::Duration::from_millis(700));
    refused(fixture.node.client.node_unstage_volume(request).await, Code::Unavailable, &["no leader"]);
    assert!(!fixture.node.is_connected(VOLUME));
    fixture.gateway.always(None);
    fixture.gateway.received();
    fixture.unstage().await.unwrap();
    std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Disconnected(_)]);
}

#[tokio::test]
async fn a_rejected_request_is_repeated_with_a_new_time_after_registering() {
    let mut fixture = Fixture::start().await;
    let rejections =
        || [Answer::Error(Code::Aborted, "stale report"), Answer::Error(Code::NotFound, "not registered")];
    wait_for("the first registration", async || {
        get(&fixture.node.http, "/readyz").await.starts_with("HTTP/1.1 200")
    })
    .await;
    fixture.gateway.received_all();
    fixture.gateway.next(rejections());
    fixture.stage(&rwx()).await.unwrap();
    let received = fixture.gateway.received_all();
    let [
        Received::Permit(a),
        Received::Register(node),
        Received::Permit(b),
        Received::Register(_),
        Received::Permit(c),
    ] = received.as_slice()
    else {
        panic!("{received:?}")
    };
    assert!(a.since_boot_ns < b.since_boot_ns && b.since_boot_ns < c.since_boot_ns);
    assert_eq!((node.boot_id.as_str(), node.host_nqn.as_str()), (BOOT, "nqn.2014-08.org.example:node-a"));
    fixture.gateway.next(rejections());
    fixture.unstage().await.unwrap();
    let received = fixture.gateway.received();
    let [Received::Disconnected(a), Received::Disconnected(b), Received::Disconnected(c)] =
        received.as_slice()
    else {
        panic!("{received:?}")
    };
    assert!(a.since_boot_ns < b.since_boot_ns && b.since_boot_ns < c.since_boot_ns);
}

#[tokio::test]
async fn a_volume_with_an_open_device_stays_connected() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&rwx()).await.unwrap();
    fixture.gateway.received();
    fixture.write_state("held", "4711 (qemu-kvm)");
    refused(fixture.unstage().await, Code::FailedPrecondition, &["stays connected", "4711 (qemu-kvm)"]);
    assert!(fixture.node.is_connected(VOLUME));
    assert_eq!(fixture.gateway.received(), [], "a connected volume was reported as disconnected");
    fs::remove_file(fixture.node.directory.join("machine/held").join(VOLUME)).unwrap();
    fixture.unstage().await.unwrap();
}

#[tokio::test]
async fn a_published_volume_is_not_unstaged() {
    for capability in [ext4(), rwx()] {
        let mut fixture = Fixture::start().await;
        fixture.stage(&capability).await.unwrap();
        fixture.publish(&capability).await.unwrap();
        let target = fixture.target.to_str().unwrap().to_owned();
        refused(fixture.unstage().await, Code::FailedPrecondition, &["in use", &target]);
        fixture.publish(&capability).await.expect("it is still staged");
        fixture.unpublish().await.unwrap();
        fixture.unstage().await.unwrap();
    }
}

#[tokio::test]
async fn a_connection_that_cannot_be_read_is_not_absent() {
    let mut fixture = Fixture::start().await;
    let connection = fixture.node.directory.join("machine/connected").join(VOLUME);
    fixture.write_state("connected", "not a connection");
    for _ in 0..2 {
        for answer in [fixture.stage(&rwx()).await, fixture.unpublish().await, fixture.unstage().await] {
            refused(answer, Code::Unavailable, &["cannot determine whether"]);
        }
        // Replaces the invalid file by a directory, which cannot be read.
        fs::remove_file(&connection).ok();
        fs::create_dir_all(&connection).unwrap();
    }
    assert_eq!(fixture.gateway.received(), [], "an unknown state must not be reported");
}

#[tokio::test]
async fn a_volume_that_was_never_staged_can_be_unstaged() {
    let mut fixture = Fixture::start().await;
    fixture.unpublish().await.unwrap();
    fs::remove_dir(&fixture.staging).unwrap();
    fixture.unstage().await.unwrap();
    std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Disconnected(_)]);
}

#[tokio::test]
async fn unknown_content_is_never_formatted() {
    let mut fixture = Fixture::start().await;
    for content in ["ntfs", "damaged"] {
        fixture.write_state("formatted", content);
        refused(fixture.stage(&ext4()).await, Code::FailedPrecondition, &["not formatted", content]);
    }
    fixture.write_state("formatted", "xfs");
    refused(fixture.stage(&ext4()).await, Code::FailedPrecondition, &["it has xfs, but ext4 was requested"]);
    fs::remove_file(fixture.node.directory.join("machine/formatted").join(VOLUME)).unwrap();
    let reader = file_system("ext4", &[], Mode::SingleNodeReaderOnly);
    refused(fixture.stage(&reader).await, Code::FailedPrecondition, &["a read-only volume is not formatted"]);
    fixture.stage(&ext4()).await.unwrap();
}

#[tokio::test]
async fn an_incompatible_request_for_the_same_path_is_refused() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&ext4()).await.unwrap();
    let target = fixture.target.clone();
    fixture.publish_at(&target, &ext4(), true).await.unwrap();
    let others =
        [file_system("ext4", &[], Mode::SingleNodeWriter), file_system("xfs", &[], Mode::SingleNodeWriter)];
    for other in others {
        refused(fixture.stage(&other).await, Code::AlreadyExists, &["as ext4 with [rw,noatime]"]);
    }
    refused(fixture.stage(&rwx()).await, Code::AlreadyExists, &["not a block device"]);
    refused(fixture.publish(&rwx()).await, Code::AlreadyExists, &["not a block device"]);
    refused(
        fixture.publish_at(&target, &ext4(), false).await,
        Code::AlreadyExists,
        &["read-only, not writable"],
    );
    fixture.unpublish().await.unwrap();
    fixture.unstage().await.unwrap();

    fixture.stage(&rwx()).await.unwrap();
    fixture.publish_at(&target, &rwx(), true).await.unwrap();
    refused(
        fixture.publish_at(&target, &rwx(), false).await,
        Code::AlreadyExists,
        &["read-only, not writable"],
    );
    refused(fixture.stage(&ext4()).await, Code::AlreadyExists, &["published at"]);
}

#[tokio::test]
async fn a_failed_publish_is_cleaned_up_or_retried() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&ext4()).await.unwrap();
    // An earlier read-only publish did not reach its second step, and that step fails now.
    fixture.publish(&ext4()).await.unwrap();
    let target = fixture.target.clone();
    let frozen = fixture.freeze_mount(&target);
    refused(fixture.publish_at(&target, &ext4(), true).await, Code::Internal, &["fake-mount"]);
    fs::remove_dir(frozen).unwrap();
    assert_eq!((fixture.mounts(), target.exists()), (1, false));

    // If the cleanup fails too, the error code makes kubelet retry.
    let mut fixture = Fixture::start().await;
    fixture.stage(&ext4()).await.unwrap();
    fixture.publish(&ext4()).await.unwrap();
    let target = fixture.target.clone();
    fixture.freeze_mount(&target);
    fs::write(target.join("written while not mounted"), "").unwrap();
    let words = ["fake-mount", "the cleanup after it failed too", "try again"];
    refused(fixture.publish_at(&target, &ext4(), true).await, Code::Unavailable, &words);
}

#[tokio::test]
async fn only_some_access_modes_allow_a_second_target() {
    let rows = [
        (Mode::SingleNodeWriter, false),
        (Mode::SingleNodeSingleWriter, false),
        (Mode::SingleNodeReaderOnly, false),
        (Mode::MultiNodeReaderOnly, true),
        (Mode::SingleNodeMultiWriter, true),
    ];
    for (mode, allowed) in rows {
        for capability in [file_system("ext4", &[], mode), block(mode)] {
            two_targets(&capability, allowed).await;
        }
    }
    two_targets(&rwx(), true).await;
}

async fn two_targets(capability: &VolumeCapability, allowed: bool) {
    let mut fixture = Fixture::start().await;
    // A read-only volume is not formatted.
    fixture.write_state("formatted", "ext4");
    fixture.stage(capability).await.unwrap();
    fixture.publish(capability).await.unwrap();
    let second = fixture.node.directory.join("second");
    let answer = fixture.publish_at(&second, capability, false).await;
    if allowed {
        answer.unwrap();
        assert!(second.exists());
    } else {
        let first = fixture.target.to_str().unwrap().to_owned();
        refused(answer, Code::FailedPrecondition, &["allows one target path", &first]);
        assert!(!second.exists());
        fixture.unpublish().await.unwrap();
        fixture.publish_at(&second, capability, false).await.expect("the first target was removed");
    }
}

#[tokio::test]
async fn a_volume_has_one_operation_at_a_time() {
    let mut fixture = Fixture::start().await;
    fixture.gateway.permit_gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let mut client = fixture.node.client.clone();
    let request = stage(&fixture.staging, rwx());
    let first = tokio::spawn(async move { client.node_stage_volume(request).await });
    let mut received = Vec::new();
    wait_for("the request for permission", async || {
        received.extend(fixture.gateway.received());
        !received.is_empty()
    })
    .await;
    refused(fixture.stage(&rwx()).await, Code::Aborted, &["another operation"]);
    refused(fixture.unstage().await, Code::Aborted, &["another operation"]);
    fixture.gateway.permit_gate.add_permits(1);
    first.await.unwrap().unwrap();
    fixture.unstage().await.unwrap();
}

#[tokio::test]
async fn files_in_a_target_directory_are_left_alone() {
    let mut fixture = Fixture::start().await;
    fs::create_dir(&fixture.target).unwrap();
    fs::write(fixture.target.join("file"), "foreign").unwrap();
    refused(fixture.unpublish().await, Code::FailedPrecondition, &["cannot be removed"]);
    fs::remove_dir_all(&fixture.target).unwrap();
    fs::write(&fixture.target, "foreign").unwrap();
    refused(fixture.unpublish().await, Code::FailedPrecondition, &["left alone"]);
    assert_eq!(fs::read_to_string(&fixture.target).unwrap(), "foreign");
}

#[tokio::test]
async fn mount_flags_apply_to_targets_too() {
    let mut fixture = Fixture::start().await;
    let capability = |flags: &[&str]| file_system("ext4", flags, Mode::SingleNodeMultiWriter);
    fixture.stage(&capability(&["nosuid", "noatime"])).await.unwrap();
    fixture.publish(&capability(&["nosuid", "noatime", "noexec", "ro"])).await.unwrap();
    let mount = fixture.mount_at(&fixture.target);
    assert!(
        ["\"nosuid\"", "\"noexec\"", "read_only = true"].iter().all(|flag| mount.contains(flag)),
        "{mount}"
    );
    let second = fixture.node.directory.join("second");
    fixture.publish_at(&second, &capability(&[]), false).await.unwrap();
    let mount = fixture.mount_at(&second);
    assert!(mount.contains("\"nosuid\"") && !mount.contains("noexec"), "{mount}");

    // An earlier publish was interrupted before it set all flags.
    fixture.publish_at(&second, &capability(&["noexec"]), false).await.unwrap();
    assert!(fixture.mount_at(&second).contains("\"noexec\""));
    fs::write(fixture.node.directory.join("file"), "foreign").unwrap();
    let file = fixture.node.directory.join("file");
    refused(
        fixture.publish_at(&file, &capability(&[]), false).await,
        Code::FailedPrecondition,
        &["not a directory", "left alone"],
    );
}

#[tokio::test]
async fn a_mount_option_of_the_other_file_system_is_refused_by_name() {
    let mut fixture = Fixture::start().await;
    let capability = file_system("ext4", &["noatime", "inode64"], Mode::SingleNodeWriter);
    let words = ["mount_flags[1]", "inode64 is an option of xfs, but the volume has ext4", "mountOptions"];
    refused(fixture.stage(&capability).await, Code::InvalidArgument, &words);
    refused(fixture.publish(&capability).await, Code::InvalidArgument, &words);
    assert!(!fixture.is_connected());
    assert_eq!(fixture.gateway.received(), []);
    fixture.stage(&file_system("xfs", &["noatime", "inode64"], Mode::SingleNodeWriter)).await.unwrap();
}
