//! Restores the backup after each entry of a random history, against the pool that the whole history has left.
//!
//! The ledger, the backup's format, the executor, the comparison, the rules of a rebuild and the server are the real ones, on
//! XFS. Raft is a function call, the kernel's target a directory, and Kubernetes a model. `tests/cluster` has the order of the
//! commands `restore` and `rebuild` themselves.

mod cluster;
mod history;
mod machine;
mod rollbacks;

use std::collections::BTreeSet;
use std::fs;

use proptest::test_runner::{RngAlgorithm, TestRng};
use state_machine::{ApplianceName, ByteSize, Command, VolumeId, VolumeName, VolumePhase};

use cluster::Cluster;
use history::History;
use machine::{Condition, Machine};

async fn restore_each_backup(seed: u8, requests: usize) {
    let machine = Machine::new();
    let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
    let History { backups, kubernetes } = History::random(&machine, &mut random, requests).await;
    let (files, exports) = (machine.files(), machine.exports());
    machine.save();
    for (entry, backup) in backups.iter().enumerate() {
        for condition in Condition::ALL {
            let case = format!("seed {seed}, backup after entry {entry}, {condition:?}");
            machine.roll_back_to(condition);
            let mut cluster = Cluster::restored(&machine, backup).await;
            let is_intact = |after: &str| {
                let found = machine.files();
                assert_eq!(
                    Vec::from_iter(found.keys()),
                    Vec::from_iter(files.keys()),
                    "{case}: the files after the {after}"
                );
                assert!(found == files, "{case}: a file was changed by the {after}");
                assert_eq!(machine.exports(), exports, "{case}: the exports after the {after}");
            };
            is_intact("restore");
            cluster.rebuild(&kubernetes).await;
            is_intact("rebuild");

            machine.recover_from(condition);
            cluster.settle().await;
            cluster.rebuild(&kubernetes).await;
            is_intact("repair of the server");
            assert_eq!(machine.offered(), exports, "{case}: what nodes can connect to");
            let volumes = cluster.ledger.volumes().values();
            let found = volumes.map(|volume| {
                assert_eq!(volume.phase, VolumePhase::Ready, "{case}");
                let attachments =
                    volume.attachments.iter().map(|(node, held)| (node.clone(), held.generation));
                (volume.id.clone(), volume.size.bytes(), attachments.collect())
            });
            assert_eq!(Vec::from_iter(found), kubernetes.summary(), "{case}: the ledger's volumes");
            let snapshots = BTreeSet::from_iter(cluster.ledger.snapshots().keys().cloned());
            assert!(snapshots.is_subset(&kubernetes.snapshots), "{case}: a deleted snapshot stays");
        }
    }
}

#[tokio::test]
#[ignore = "needs root for XFS on a loop device: tests/all runs it"]
async fn no_backup_makes_a_restore_remove_a_file_or_cut_an_attachment() {
    restore_each_backup(1, 18).await;
}

/// The comparison cannot tell such a file from one in a pool that was restored from before an expansion.
#[tokio::test]
#[ignore = "needs root for XFS on a loop device: tests/all runs it"]
async fn a_restore_only_appends_zeros_to_a_smaller_volume_that_has_taken_a_name_of_the_backup() {
    const BYTES: usize = 64 << 10;
    let machine = Machine::new();
    let mut lost = Cluster::first(&machine).await;
    let name = VolumeName::parse("reused").unwrap();
    let id = VolumeId::for_name(&name);
    let create = |bytes: usize| Command::CreateVolume {
        id: id.clone(),
        name: name.clone(),
        required: ByteSize::exactly(bytes as u64).unwrap(),
        limit_bytes: None,
        parameters: cluster::parameters(),
        source: None,
        appliance: ApplianceName::default(),
        tenant: None,
    };
    let mut backups = Vec::new();
    for command in
        [create(2 * BYTES), Command::DeleteVolume { volume: id.clone(), claim: None }, create(BYTES)]
    {
        lost.apply(command).into_result().unwrap();
        lost.finish().await;
        backups.push(history::backup_of(&lost.ledger));
    }
    let file = machine.path(&format!("csi/{id}.img"));
    fs::write(&file, [1; BYTES]).unwrap();

    Cluster::restored(&machine, &backups[0]).await;

    assert!(fs::read(file).unwrap() == [[1; BYTES], [0; BYTES]].concat());
}

mod long_run {
    #[tokio::test]
    #[ignore = "slow, and needs root: tests/long runs it"]
    async fn no_backup_of_longer_histories_makes_a_restore_destroy_anything() {
        for seed in 2..10 {
            super::restore_each_backup(seed, 40).await;
        }
    }
}
