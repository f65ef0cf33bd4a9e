//! The trash: a disk without its export.

use backend::{Claim, Claimant, Keeping, Ownership, Trash};
use types::{ClusterId, PoolId};

use super::*;

/// With characters that would end a string of a script.
const LABEL: &str = r#"{"claim": "a\"; /system reset $x"}"#;

fn keeping(seconds: Option<u32>) -> Keeping {
    Keeping { seconds, label: LABEL.to_owned(), ..Keeping::default() }
}

async fn owner(leader: &RouterOs) -> Claimant {
    let cluster = ClusterId::parse("00000000-0000-4000-8000-000000000001").unwrap();
    let pool = PoolId::parse("00000000-0000-4000-8000-000000000002").unwrap();
    let found = leader.identity().await.unwrap().unwrap();
    let pool = leader.claim(&Claim { found, cluster: cluster.clone(), new_pool: pool }).await.unwrap().pool;
    Claimant { cluster, pool }
}

async fn deleted(lab: &Lab) -> (RouterOs, DiskSpec, Claimant) {
    let (leader, spec) = (lab.leader(1).await, spec("pvc-1", GIB));
    let claimant = owner(&leader).await;
    leader.create(&spec).await.unwrap();
    leader.discard(&spec.volume, &directory(), keeping(Some(3_600))).await.unwrap();
    (leader, spec, claimant)
}

#[track_caller]
fn assert_in_trash<T: std::fmt::Debug>(outcome: Result<T, BackendError>) {
    assert!(
        matches!(&outcome, Err(BackendError::Conflict { reason }) if reason.contains("in the trash")),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn a_disk_comes_back_without_a_term_and_keeps_its_label_until_it_has_a_claim() {
    let lab = lab().await;
    let (leader, spec, claimant) = deleted(&lab).await;
    assert!(!lab.simulator.disks()[0].exported);
    let other = lab.connect();
    let entry = other.entries(None).await.unwrap().remove(0);
    assert_eq!((&entry.id, entry.label.as_str(), entry.size_bytes), (&spec.volume, LABEL, GIB));
    assert!(entry.left.is_some_and(|left| left > Duration::from_secs(3_000)), "{entry:?}");
    assert_eq!(other.capacity(&directory()).await.unwrap().trash.map(|totals| totals.held_bytes), Some(GIB));
    assert_in_trash(other.purge(claimant.clone(), &spec.volume, true).await);

    for _ in 0..2 {
        other.undelete(claimant.clone(), &spec).await.unwrap();
    }
    assert_eq!(other.list().await.unwrap(), [disk_of(&spec)]);
    assert_eq!(other.entries(Some(&spec.volume)).await.unwrap()[0].left, None);
    assert_in_trash(leader.remove_unneeded(&spec.volume, &directory(), &|| true).await);
    other.purge(claimant.clone(), &spec.volume, false).await.unwrap_err();
    other.purge(claimant, &spec.volume, true).await.unwrap();
    assert_eq!(
        (other.entries(None).await.unwrap(), other.list().await.unwrap()),
        (vec![], vec![disk_of(&spec)])
    );
}

#[tokio::test]
async fn only_a_purge_by_the_owner_changes_an_entry() {
    let lab = lab().await;
    let (leader, spec, claimant) = deleted(&lab).await;
    let before = lab.simulator.disks();
    assert_eq!(
        (leader.list().await.unwrap(), leader.files_without_disk(&directory()).await.unwrap()),
        (vec![], vec![])
    );
    assert_in_trash(leader.presence(&spec.volume, &directory()).await);
    assert_in_trash(leader.create(&spec).await);
    assert_in_trash(leader.export(&spec).await);
    assert_in_trash(leader.resize(&support::spec("pvc-1", 2 * GIB)).await);
    assert_in_trash(leader.undo_create(&spec.volume, &directory()).await);
    assert_in_trash(leader.remove_unneeded(&spec.volume, &directory(), &|| true).await);
    leader.discard(&spec.volume, &directory(), keeping(Some(1))).await.unwrap();
    let stranger = Claimant {
        cluster: ClusterId::parse("00000000-0000-4000-8000-000000000009").unwrap(),
        ..claimant.clone()
    };
    let refusal = leader.purge(stranger, &spec.volume, false).await;
    assert!(matches!(refusal, Err(BackendError::Foreign { .. })), "{refusal:?}");
    assert_eq!(lab.simulator.disks(), before);

    for _ in 0..2 {
        leader.purge(claimant.clone(), &spec.volume, false).await.unwrap();
    }
    assert!(lab.disks().is_empty() && lab.simulator.files().is_empty());
    leader.create(&spec).await.unwrap();
    assert_eq!(leader.entries(None).await.unwrap(), [], "the label has gone too");
}

#[tokio::test]
async fn only_a_volume_that_asks_for_a_time_is_kept_also_after_a_lost_response() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    for (name, seconds, fault) in [
        ("pvc-1", None, Fault::DropAfterEffect),
        ("pvc-2", Some(0), Fault::DropBeforeEffect),
        ("pvc-3", Some(60), Fault::DropAfterEffect),
        ("pvc-4", Some(60), Fault::DropBeforeEffect),
    ] {
        leader.create(&spec(name, GIB)).await.unwrap();
        lab.simulator.inject(fault, changes(), 1);
        leader.discard(&volume(name), &directory(), keeping(seconds)).await.unwrap();
    }
    let kept = Vec::from_iter(leader.entries(None).await.unwrap().into_iter().map(|entry| entry.id));
    assert_eq!((kept, lab.disks().len()), (vec![volume("pvc-3"), volume("pvc-4")], 2));
}

#[tokio::test]
async fn an_interrupted_purge_stays_an_entry_until_its_file_is_gone() {
    let lab = lab().await;
    let (leader, spec, claimant) = deleted(&lab).await;
    // What it leaves: the file and the label.
    leader.remove(&spec.volume, &directory()).await.unwrap();
    lab.simulator.plant_file(&spec.file_path(), GIB);
    assert_eq!(leader.entries(None).await.unwrap()[0].left, Some(Duration::ZERO));
    leader.purge(claimant.clone(), &spec.volume, false).await.unwrap();
    assert!(lab.simulator.files().is_empty() && leader.entries(None).await.unwrap().is_empty());
}
