//! The limit of an entry's size keeps all data out of the files that sled never syncs, and every command fits
//! into it.

mod common;

use std::fs;
use std::path::Path;

use common::{append, append_and_wait, apply, largest, log_id, open, register};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftSnapshotBuilder};
use state_machine::{
    AccessMode, AccessType, AppliancePath, AttachmentMode, BootId, ByteSize, Command, Entry, FsType,
    Generation, HostAddress, LedgerTime, MAX_MKFS_OPTIONS_BYTES, MAX_NODE_ID_BYTES, MAX_NQN_BYTES,
    MAX_PATH_BYTES, MAX_REPLACED_VOLUMES, MAX_TEXT_CHARS, MAX_VOLUME_ID_BYTES, MigratingVm, MigrationId,
    MkfsOptions, NewData, NodeId, NodeMoment, Nqn, Observed, OffProof, Problem, ProblemKind, ReapDecision,
    ReplacementResult, Tenant, VolumeId, VolumeName, VolumeParameters, WantedData,
};
use storage::check_entry_size;
use tempfile::tempdir;

/// Number of entries of the maximum size: about a hundred of sled's leaves.
const ENTRIES: u64 = 1500;
/// Entries per append.
const BATCH_ENTRIES: u64 = 25;
/// The longest message that the executor stores in a problem, in bytes.
const MAX_TEXT_BYTES: usize = 500;

fn blobs(store: &Path) -> Vec<String> {
    let found = fs::read_dir(store.join("log/blobs")).expect("sled's directory");
    found.map(|file| file.expect("sled's directory").file_name().to_string_lossy().into_owned()).collect()
}

#[tokio::test]
async fn entries_of_the_maximum_size_are_stored_in_the_synced_file() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    let mut waiting = Vec::new();
    for first in (0..ENTRIES).step_by(BATCH_ENTRIES as usize) {
        let batch = (first..first + BATCH_ENTRIES).map(largest).collect();
        waiting.push(append(&mut store.log, batch).await.unwrap());
    }
    for flushed in waiting {
        flushed.await.unwrap();
    }
    assert_eq!(blobs(dir.path()), [""; 0]);

    // Removing entries makes sled merge leaves.
    store.log.truncate_after(Some(log_id(ENTRIES - 10))).await.unwrap();
    apply(&mut store.machine, (0..=ENTRIES / 2).map(largest).collect()).await;
    store.machine.build_snapshot().await.unwrap();
    store.log.purge(log_id(ENTRIES / 2)).await.unwrap();
    append_and_wait(&mut store.log, (ENTRIES - 9..ENTRIES).map(largest).collect()).await.unwrap();
    assert_eq!(blobs(dir.path()), [""; 0]);
    drop(store);

    let mut store = open(dir.path());
    let entries = store.log.try_get_log_entries(..).await.unwrap();
    assert_eq!(entries.len() as u64, ENTRIES - ENTRIES / 2 - 1);
    assert!(entries.into_iter().all(|entry| entry == largest(entry.log_id.index)));
    append_and_wait(&mut store.log, vec![register(ENTRIES)]).await.unwrap();
    assert_eq!(blobs(dir.path()), [""; 0]);
}

/// With the driver's own IDs: each volume gets the data of a deleted one.
fn largest_replacement() -> Command {
    let id = |name: String| VolumeId::for_name(&VolumeName::parse(&name).expect("a short name"));
    let volumes = (0..MAX_REPLACED_VOLUMES).map(|number| {
        let source = NewData::Entry(id(format!("entry-{number}")));
        let former_ids = vec![id(format!("former-{number}"))];
        (id(format!("volume-{number}")), WantedData { former_ids, ..source.into() })
    });
    Command::BeginReplacement { volumes: volumes.collect(), seed: u64::MAX }
}

/// All commands that contain text, each with texts of the maximum length.
fn longest_commands() -> Vec<Command> {
    let name = "n".repeat(MAX_VOLUME_ID_BYTES);
    let volume = VolumeId::parse(&name).expect("a text of the maximum length");
    let node = NodeId::parse(&"n".repeat(MAX_NODE_ID_BYTES)).expect("a text of the maximum length");
    let boot = BootId::parse(&name).expect("a text of the maximum length");
    let nqn = format!("nqn.{}", "n".repeat(MAX_NQN_BYTES - 4));
    let text = "x".repeat(MAX_TEXT_BYTES);
    let problem = Problem { kind: ProblemKind::Full, message: text.clone() };
    let generation = Generation(u64::MAX);
    let moment = NodeMoment { boot: boot.clone(), since_boot_ns: u64::MAX };
    let parameters = VolumeParameters {
        volume_path: AppliancePath::parse(&format!("/{}", "p".repeat(MAX_PATH_BYTES - 1)))
            .expect("a text of the maximum length"),
        nvme_address: HostAddress::parse(&"a".repeat(MAX_NODE_ID_BYTES))
            .expect("a text of the maximum length"),
        nvme_port: 4420,
        fs_type: FsType::Ext4,
        mkfs_options: Some(
            MkfsOptions::parse(&format!("-O {}", "f".repeat(MAX_MKFS_OPTIONS_BYTES - 3)))
                .expect("a text of the maximum length"),
        ),
        ctrl_loss_tmo_seconds: -1,
        fast_io_fail_tmo_seconds: 30,
        reconnect_delay_seconds: 2,
        keep_alive_tmo_seconds: 5,
        nr_io_queues: Some(128),
        migration_timeout_seconds: 300,
        same_vm_check: true,
        is_preallocated: false,
        is_read_only: false,
        trim_interval_seconds: 0,
        trash_seconds: None,
        io_limits: Default::default(),
    };
    let mode = AttachmentMode {
        access_mode: AccessMode::MultiNodeMultiWriter,
        access_type: AccessType::Block,
        read_only: false,
    };
    let (id, of) = (volume.clone(), || volume.clone());
    // Characters with the longest encoding, one more than allowed.
    let long = || Some("𝄞".repeat(MAX_TEXT_CHARS + 1));
    let label = || "n".repeat(63);
    let vm = MigratingVm {
        namespace: label(),
        vmi_uid: label(),
        migration_uid: label(),
        arrival_uid: Some(label()),
    };
    let observed =
        Observed { other_users: long(), vm: long(), migrating: Some(Box::new(vm)), ..Observed::default() };
    vec![
        Command::CreateVolume {
            id,
            name: VolumeName::parse(&name).expect("a text of the maximum length"),
            required: ByteSize::exactly(4096).expect("a text of the maximum length"),
            limit_bytes: Some(u64::MAX),
            parameters,
            source: None,
            appliance: Default::default(),
            tenant: Some(Box::new(Tenant { namespace: label(), is_urgent: true })),
        },
        largest_replacement(),
        Command::ReplacementStepped {
            volume: of(),
            generation,
            result: ReplacementResult::Refused(problem.clone()),
        },
        Command::OperationFailed { volume: of(), generation, problem: problem.clone() },
        Command::OperationAbandoned { volume: of(), generation, problem: problem.clone() },
        Command::GrantFailed { volume: of(), node: node.clone(), generation, problem },
        Command::publish(of(), node.clone(), mode, observed.clone().bounded(), Some(generation)),
        Command::Publish {
            volume: of(),
            node: node.clone(),
            mode,
            observed: observed.clone().bounded(),
            exported: None,
            is_returning: true,
        },
        Command::publish(of(), node.clone(), mode, observed.bounded(), None),
        Command::unpublish(of(), Some(node.clone()), true),
        Command::RegisterNode {
            node: node.clone(),
            boot: boot.clone(),
            replaces: Some(boot),
            host_nqn: Nqn::parse(&nqn).expect("a text of the maximum length"),
            max_volumes: u32::MAX,
        },
        Command::PermitConnect { volume: of(), node: node.clone(), generation, moment: moment.clone() },
        Command::ReportDisconnected { volume: of(), node: node.clone(), moment },
        Command::Reap {
            volume: of(),
            migration: MigrationId(u64::MAX),
            decision: ReapDecision { stale: node.clone(), decided_by: text.clone(), evidence: text },
        },
        Command::NodeIsOff {
            node,
            volume: Some(of()),
            up_to: generation,
            message_count: u64::MAX,
            proof: OffProof::Operator { name: "n".repeat(MAX_NODE_ID_BYTES) },
        },
    ]
}

#[test]
fn every_command_with_texts_of_the_maximum_length_fits() {
    for command in longest_commands() {
        let entry = Entry { at: LedgerTime(u64::MAX), command };
        check_entry_size(&entry).unwrap_or_else(|error| panic!("{error}: {entry:?}"));
    }
}
