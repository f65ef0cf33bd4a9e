//! Restores the backup after each entry of a random history, against the pool that the whole history has left.
//!
//! The ledger, the backup's format, the executor, the comparison, the rules of a rebuild and the server are the real ones, on
//! XFS. Raft is a function call, the kernel's target a directory, and Kubernetes a model. `tests/cluster` has the order of the
//! commands `restore` and `rebuild` themselves.

mod cluster;
mod history;
mod machine;

use std::collections::BTreeSet;

use proptest::test_runner::{RngAlgorithm, TestRng};
use state_machine::VolumePhase;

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
                assert!(
                    machine.files() == files,
                    "{case}: a file was removed, added or changed by the {after}"
                );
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

mod long_run {
    #[tokio::test]
    #[ignore = "slow, and needs root: tests/long runs it"]
    async fn no_backup_of_longer_histories_makes_a_restore_destroy_anything() {
        for seed in 2..10 {
            super::restore_each_backup(seed, 40).await;
        }
    }
}
