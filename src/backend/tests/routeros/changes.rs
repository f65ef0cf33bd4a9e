//! Changes and queries: lost responses, leftovers, error messages, and how calls share the appliance.

use super::*;

#[tokio::test]
async fn an_add_that_took_effect_succeeds_despite_a_lost_response() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DropAfterEffect, adds(), 1);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    assert_eq!(added(&lab), 1);
}

#[tokio::test]
async fn a_lost_add_is_retried() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DropBeforeEffect, adds(), 2);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    assert_eq!(added(&lab), 1);
}

#[tokio::test]
async fn a_partly_created_disk_is_completed() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::HalfDone, adds(), 1);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
    assert_eq!(added(&lab), 1);
}

#[tokio::test]
async fn a_retried_removal_checks_again_that_the_volume_is_unneeded() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let spec = spec("pvc-1", GIB);
    leader.create(&spec).await.unwrap();
    // The first attempt is lost. The volume is needed before the second one.
    lab.simulator.inject(Fault::DropBeforeEffect, removes(), 1);
    let asked = std::sync::atomic::AtomicU32::new(0);
    let is_unneeded = || asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
    let outcome = leader.remove_unneeded(&spec.volume, &directory(), &is_unneeded).await;
    assert!(matches!(outcome, Err(BackendError::Conflict { .. })), "{outcome:?}");
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec)]);
}

#[tokio::test]
async fn a_lost_response_to_a_remove_is_resolved_by_a_barrier() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    for fault in [Fault::DropAfterEffect, Fault::DropBeforeEffect, Fault::Garbage(b"\xff\xfe[[[".to_vec())] {
        leader.create(&spec("pvc-1", GIB)).await.unwrap();
        lab.simulator.inject(fault, removes(), 1);
        leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
        assert_eq!(lab.disks(), []);
        assert!(lab.simulator.files().is_empty());
    }
}

#[tokio::test]
async fn a_lost_response_to_a_resize_is_resolved_by_a_barrier() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    for (size_bytes, fault) in [(2 * GIB, Fault::DropAfterEffect), (3 * GIB, Fault::DropBeforeEffect)] {
        lab.simulator.inject(fault, Scope::Containing("file-size".to_owned()), 1);
        leader.resize(&spec("pvc-1", size_bytes)).await.unwrap();
        assert_eq!(lab.disks(), [("pvc-1".to_owned(), size_bytes)]);
    }
}

#[tokio::test]
async fn error_messages_of_the_appliance_become_errors() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    let fail = |words: &str, scope| lab.simulator.inject(Fault::Fail(words.to_owned()), scope, 1);
    fail("not enough space", adds());
    std::assert_matches!(leader.create(&spec("pvc-2", GIB)).await, Err(BackendError::Full { .. }));
    fail("disk is in use", removes());
    let outcome = leader.remove(&volume("pvc-1"), &directory()).await;
    assert!(matches!(outcome, Err(BackendError::Busy { .. })), "{outcome:?}");
    fail("an unknown message", removes());
    let outcome = leader.remove(&volume("pvc-1"), &directory()).await;
    let message = "an unknown message; requested: the removal of /storage-pool/csi/pvc-1.img".to_owned();
    assert_eq!(outcome, Err(BackendError::Rejected { message }));
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
}

#[tokio::test]
async fn an_invalid_response_never_means_absent() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    for garbage in [
        "",
        "\r\n",
        "failure: no such item\r\n",
        "{}",
        "[[]]",
        "[]\r\n",
        "[]\r\n[",
        "\u{1}\0",
        "[]\r\n[]\r\n[]",
    ] {
        lab.simulator.inject(Fault::Garbage(garbage.as_bytes().to_vec()), queries(), 1);
        let outcome = leader.presence(&volume("pvc-1"), &directory()).await;
        assert!(
            matches!(outcome, Err(BackendError::Unavailable { .. } | BackendError::Rejected { .. })),
            "{garbage:?}: {outcome:?}"
        );
    }
}

#[tokio::test]
async fn a_change_is_unavailable_if_its_result_cannot_be_queried() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DropAfterEffect, adds(), 1);
    let spec = spec("pvc-1", GIB);
    // All attempts of the barrier after the lost add fail.
    lab.simulator.inject(Fault::DropBeforeEffect, changes(), 3);
    assert_unavailable(leader.create(&spec).await);
    lab.simulator.clear_faults();
    leader.create(&spec).await.unwrap();
    assert_eq!(added(&lab), 1);
}

#[tokio::test]
async fn a_command_that_takes_effect_after_its_deadline_is_detected() {
    let lab = lab().await;
    let config = ApplianceConfig { change_timeout_ms: SHORT_TIMEOUT_MS, ..lab.config() };
    let leader = RouterOs::new(config).unwrap();
    leader.begin_term(1).await.unwrap();
    lab.simulator.inject(Fault::Slow(Duration::from_millis(SHORT_TIMEOUT_MS + 100)), adds(), 1);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    wait_until("the slow add has run", || lab.simulator.commands_run() == lab.simulator.commands_seen())
        .await;
    assert_eq!(lab.disks(), []);
}

/// Files and disks are queried one after the other. A disk that is added in between must not look like a
/// leftover file.
#[tokio::test]
async fn a_disk_that_appears_during_a_query_is_not_a_leftover_file() {
    let lab = lab().await;
    let (leader, other) = (lab.leader(1).await, lab.connect());
    let spec = spec("pvc-1", GIB);
    lab.simulator.inject(Fault::PauseAfter(1), queries(), 1);
    let directory = directory();
    let (seen, ()) = tokio::join!(other.presence(&spec.volume, &directory), async {
        wait_until("the first menu was read", || lab.simulator.paused() == 1).await;
        leader.create(&spec).await.unwrap();
        lab.simulator.resume();
    });
    assert_eq!(seen, Ok(Presence::Disk(disk_of(&spec))));
}

/// Limits the number of queries, because they take most of the time of a claim.
#[tokio::test]
async fn a_volume_needs_one_script_and_concurrent_lookups_share_queries() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let specs: Vec<_> = (0..32).map(|index| spec(&format!("pvc-{index:02}"), GIB)).collect();
    let seen = lab.simulator.commands_seen();
    let (leader, directory) = (std::sync::Arc::new(leader), directory());
    let mut claims = tokio::task::JoinSet::new();
    for spec in specs.clone() {
        let (leader, directory) = (leader.clone(), directory.clone());
        claims.spawn(async move {
            assert_eq!(leader.presence(&spec.volume, &directory).await, Ok(Presence::Absent));
            leader.create(&spec).await.unwrap();
        });
    }
    while let Some(claim) = claims.join_next().await {
        claim.unwrap();
    }
    assert_eq!(leader.list().await.unwrap(), specs.iter().map(disk_of).collect::<Vec<_>>());
    let queries = lab.simulator.commands_seen() - seen - specs.len() as u64 - 1;
    assert!(queries <= 8, "{queries} questions for {} volumes", specs.len());
}

#[tokio::test]
async fn a_disk_with_a_legacy_name_is_added_in_the_long_slot() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let (legacy, current) = (DiskSpec { has_legacy_name: true, ..spec("pvc-1", GIB) }, spec("pvc-2", GIB));
    leader.create(&legacy).await.unwrap();
    leader.create(&current).await.unwrap();
    let slots: BTreeSet<_> = lab.simulator.disks().into_iter().map(|disk| disk.slot).collect();
    assert_eq!(slots, ["pvc-1", "9b25571295045485a270bd3e8c64bf4e"].map(str::to_owned).into());
}

#[tokio::test]
async fn restrict_hosts_allows_only_nodes_with_the_volume_attached() {
    let lab = lab().await;
    let spec = spec("pvc-1", GIB);
    let hosts = |names: &[&str]| names.iter().map(|name| Nqn::parse(name).unwrap()).collect::<BTreeSet<_>>();
    let (one, both) = (hosts(&["nqn.2014-08.a"]), hosts(&["nqn.2014-08.a", "nqn.2014-08.b"]));
    let allowed = || lab.simulator.disks().remove(0).allowed_hosts;

    let leader = Backend::from(lab.leader(1).await);
    leader.volumes.create(&spec).await.unwrap();
    assert!(matches!(leader.exports, Exports::Open), "restrict_hosts is off");
    assert_eq!(allowed(), "");

    let strict = RouterOs::new(ApplianceConfig { restrict_hosts: true, ..lab.config() }).unwrap();
    strict.begin_term(2).await.unwrap();
    let Exports::Restricted(strict) = Backend::from(strict).exports else { panic!("restrict_hosts is on") };
    for (hosts, expected) in
        [(&one, "nqn.2014-08.a"), (&both, "nqn.2014-08.a,nqn.2014-08.b"), (&one, "nqn.2014-08.a")]
    {
        strict.allow_hosts(&spec, hosts).await.unwrap();
        assert_eq!(allowed(), expected);
    }
    let seen = lab.simulator.commands_seen();
    strict.allow_hosts(&spec, &one).await.unwrap();
    assert_eq!(lab.simulator.commands_seen(), seen + 1, "only a query is needed if nothing changes");
}

#[tokio::test]
async fn there_is_a_pause_between_two_changes() {
    let lab = lab().await;
    let leader = RouterOs::new(ApplianceConfig { change_pause_ms: 100, ..lab.config() }).unwrap();
    leader.begin_term(1).await.unwrap();
    let (one, two, three) = (spec("pvc-1", GIB), spec("pvc-2", GIB), spec("pvc-3", GIB));
    let (a, b, c) = tokio::join!(leader.create(&one), leader.create(&two), leader.create(&three));
    [a, b, c].into_iter().for_each(|outcome| outcome.unwrap());
    leader.remove(&one.volume, &directory()).await.unwrap();
    let is_of_a_disk =
        |effect: &Effect| matches!(effect, Effect::DiskAdded { .. } | Effect::DiskRemoved { .. });
    let log = lab.simulator.log();
    let times: Vec<_> =
        log.iter().filter(|entry| is_of_a_disk(&entry.effect)).map(|entry| entry.at_ms).collect();
    assert_eq!(times.len(), 4);
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 99), "{times:?}");
}

#[tokio::test]
async fn the_timeout_of_a_change_excludes_its_time_in_the_queue() {
    let lab = lab().await;
    let config = ApplianceConfig {
        change_pause_ms: SHORT_TIMEOUT_MS / 3,
        operation_timeout_ms: SHORT_TIMEOUT_MS,
        ..lab.config()
    };
    let leader = RouterOs::new(config).unwrap();
    leader.begin_term(1).await.unwrap();
    let specs: Vec<_> = (0..6).map(|index| spec(&format!("pvc-{index}"), GIB)).collect();
    let (a, b, c, d, e, f) = tokio::join!(
        leader.create(&specs[0]),
        leader.create(&specs[1]),
        leader.create(&specs[2]),
        leader.create(&specs[3]),
        leader.create(&specs[4]),
        leader.create(&specs[5]),
    );
    [a, b, c, d, e, f].into_iter().for_each(|outcome| outcome.unwrap());
}

/// A RouterOS release accepts 32 characters. Volumes of earlier driver releases have slots of 40 characters
/// and keep them.
#[tokio::test]
async fn new_disks_get_short_slots_and_existing_long_ones_still_work() {
    let lab = Lab::start(SimulatorConfig { longest_slot: Some(32), ..SimulatorConfig::default() }).await;
    let leader = lab.leader(1).await;
    let new = spec("pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001", GIB);
    let old = spec("pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff002", GIB);
    leader.create(&new).await.unwrap();
    lab.simulator.plant_disk(SimulatedDisk {
        slot: old.volume.to_string(),
        file_path: old.file_path(),
        size_bytes: GIB,
        mount_filesystem: true,
        compress: false,
        exported: false,
        nvme_port: 4420,
        nqn: old.nqn.to_string(),
        allowed_hosts: String::new(),
    });
    leader.export(&old).await.unwrap();
    leader.create(&old).await.unwrap();
    assert_eq!(leader.list().await.unwrap(), [disk_of(&new), disk_of(&old)]);
    let grown = spec(old.volume.as_str(), 2 * GIB);
    leader.resize(&grown).await.unwrap();
    let slots: Vec<_> = lab.simulator.disks().into_iter().map(|disk| disk.slot).collect();
    assert_eq!(slots, ["0b4fb0c05f5a4a53a6d82f6f4b1ff001", old.volume.as_str()]);
    assert_eq!(leader.files_without_disk(&directory()).await.unwrap(), []);
    leader.remove(&old.volume, &directory()).await.unwrap();
    leader.remove(&new.volume, &directory()).await.unwrap();
    assert!(lab.simulator.files().is_empty() && lab.disks().is_empty());
}

/// The disk was removed by hand, or also its file. The error, which appears in the pod's events, says what to
/// do.
#[tokio::test]
async fn the_error_for_a_missing_disk_says_whether_its_file_exists() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let spec = spec("pvc-1", GIB);
    let missing = leader.export(&spec).await.unwrap_err().to_string();
    assert!(missing.contains("its file /storage-pool/csi/pvc-1.img is missing too"), "{missing}");
    lab.simulator.plant_file(&spec.file_path(), GIB);
    for outcome in [leader.export(&spec).await, leader.resize(&spec).await] {
        let existing = outcome.unwrap_err().to_string();
        assert!(existing.contains("still exists: /storage-pool/csi/pvc-1.img"), "{existing}");
        assert!(existing.contains("in slot 2f6b4d699f6c54b1a30af1b4f289b59c"), "{existing}");
    }
}

#[tokio::test]
async fn a_rejection_names_the_request() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let elsewhere = AppliancePath::parse("/no-pool/csi").unwrap();
    let refused = leader.create(&DiskSpec { directory: elsewhere, ..spec("pvc-1", GIB) }).await.unwrap_err();
    assert!(refused.to_string().contains("a pool with the volumePath /no-pool/csi"), "{refused}");
}

#[tokio::test]
async fn foreign_disks_with_malicious_names_are_ignored() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    for slot in [
        "pvc-\" slot=\"pvc-1",
        "pvc-a b",
        "pvc-x file-path=/storage-pool/csi/pvc-1.img size=1",
        "pvc-\\",
        "pvc-\\\"",
        "pvc-$f",
        "pvc-[/disk remove [find]]",
        "pvc-x;;; comment",
        "pvc-\u{e9}\u{1f4be}",
    ] {
        lab.simulator.plant_disk(SimulatedDisk {
            slot: slot.to_owned(),
            file_path: "/storage-pool/odd.img".to_owned(),
            size_bytes: 7,
            mount_filesystem: true,
            compress: true,
            exported: true,
            nvme_port: 1,
            nqn: "not an NQN\"".to_owned(),
            allowed_hosts: String::new(),
        });
    }
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    assert_eq!(lab.disks().len(), 9);
}

#[tokio::test]
async fn a_file_that_another_disk_uses_is_kept() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let path = spec("pvc-1", GIB).file_path();
    lab.simulator.plant_disk(SimulatedDisk {
        slot: "other".to_owned(),
        file_path: path,
        size_bytes: GIB,
        mount_filesystem: false,
        compress: false,
        exported: false,
        nvme_port: 4420,
        nqn: String::new(),
        allowed_hosts: String::new(),
    });
    let outcome = leader.remove(&volume("pvc-1"), &directory()).await;
    assert!(matches!(outcome, Err(BackendError::Conflict { .. })), "{outcome:?}");
    assert_eq!(lab.simulator.files().len(), 1);
}

#[tokio::test]
async fn the_simulator_keeps_its_state_across_restarts() {
    let kept = tempfile::tempdir().unwrap();
    let public = generate_client_key(&kept.path().join("key")).unwrap();
    let config = SimulatorConfig {
        authorized_keys: vec![public],
        host_key_file: Some(kept.path().join("host")),
        state_file: Some(kept.path().join("state.json")),
        backing_directory: Some(kept.path().join("backing")),
        ..SimulatorConfig::default()
    };
    let file = kept.path().join("backing/storage-pool/csi/pvc-1.img");
    let backend = |simulator: &Simulator| {
        let address = simulator.address();
        let host = types::HostAddress::parse(&address.ip().to_string()).unwrap();
        let keys = vec![simulator.host_public_key().to_owned()];
        let config = ApplianceConfig::new(host, kept.path().join("key"), keys);
        RouterOs::new(ApplianceConfig { port: address.port(), ..config }).unwrap()
    };
    let first = Simulator::start(config.clone()).await.unwrap();
    let leader = backend(&first);
    leader.begin_term(3).await.unwrap();
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    assert_eq!(std::fs::metadata(&file).unwrap().len(), GIB);
    first.shutdown();

    let second = Simulator::start(config).await.unwrap();
    assert_eq!(second.host_public_key(), first.host_public_key());
    let leader = backend(&second);
    assert_eq!(leader.begin_term(2).await, Err(BackendError::StaleTerm { highest: 3 }));
    leader.begin_term(4).await.unwrap();
    leader.resize(&spec("pvc-1", 2 * GIB)).await.unwrap();
    assert_eq!(std::fs::metadata(&file).unwrap().len(), 2 * GIB);
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    assert!(!file.exists());
}
