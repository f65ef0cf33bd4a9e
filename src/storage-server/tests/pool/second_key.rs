//! What the server refuses to destroy, whatever a ledger asks for.

use std::sync::Arc;

use backend::{Claim, Claimant, ExportId, SnapshotSpec};
use types::{ClusterId, CopySource, PoolId};

use super::helpers::{Attachment, file_of, record, removal, snapshot_spec};
use super::*;

/// A cluster that has taken the pool.
struct Owner(Arc<Pool>, Claimant);

impl Owner {
    fn of(machine: &Machine, cluster: &str) -> Self {
        let (pool, cluster) = (Arc::new(machine.open()), ClusterId::parse(cluster).unwrap());
        let (found, new_pool) = (pool.identity().unwrap(), PoolId::parse("unused").unwrap());
        let claimed = pool.claim(&Claim { found, cluster: cluster.clone(), new_pool }).unwrap();
        let owner = Self(pool, Claimant { cluster, pool: claimed.pool });
        owner.0.raise_fence_for(Some(&owner.1), number(owner.0.fence().unwrap().term() + 1, 0)).unwrap();
        owner
    }

    fn make(&self, change: &Change) -> Result<(), BackendError> {
        let next = FenceNumber::from_raw(self.0.fence().unwrap().raw() + 1);
        self.0.change_for(Some(&self.1), next, change).map(|refused| assert_eq!(refused, None))
    }

    #[track_caller]
    fn is_refused(&self, change: &Change, why: &str) {
        let result = self.make(change);
        assert!(
            matches!(&result, Err(BackendError::Conflict { reason }) if reason.contains(why)),
            "{result:?}"
        );
    }

    fn create(&self) {
        self.make(&Change::Create(spec("pvc-1", MIB))).unwrap();
    }

    /// Returns its time.
    fn take_snapshot(&self) -> u64 {
        let image = CopySource { volume: spec("pvc-1", MIB).volume, snapshot: None };
        let copy = self.0.prepare_copy(&[image], Purpose::SNAPSHOT).unwrap();
        self.make(&Change::CreateSnapshot(snapshot_spec("snapshot-1", "pvc-1"), Some(copy.handle())))
            .unwrap();
        self.0.snapshots(None).unwrap()[0].content.taken_at_ms
    }

    /// Returns whether it is gone.
    fn remove_snapshot(&self, taken_at_ms: u64) -> bool {
        let spec = SnapshotSpec { taken_at_ms: Some(taken_at_ms), ..snapshot_spec("snapshot-1", "pvc-1") };
        self.make(&Change::RemoveSnapshot(spec)).unwrap();
        self.0.snapshots(None).unwrap().is_empty()
    }
}

fn undo() -> Change {
    let DiskSpec { volume, directory, .. } = spec("pvc-1", MIB);
    Change::UndoCreate(volume, directory)
}

fn end(attachment: &Attachment) -> Change {
    Change::EndExport(ExportId { volume: spec("pvc-1", MIB).volume, generation: Generation(attachment.1) })
}

#[test]
fn a_volume_with_an_export_is_not_deleted_even_if_only_the_kernel_has_that() {
    let (machine, attachment) = (Machine::new(), Attachment("a", 1));
    let owner = Owner::of(&machine, "ours");
    owner.create();
    owner.make(&attachment.attach()).unwrap();
    owner.is_refused(&removal("pvc-1"), "storage-server cut pvc-1 a");
    fs::write(record(&machine, "exports/pvc-1/1"), "").unwrap();
    owner.is_refused(&removal("pvc-1"), "has an export");
    fs::remove_file(record(&machine, "exports/pvc-1/1")).unwrap();
    owner.is_refused(&removal("pvc-1"), "has an export");
    assert!(attachment.subsystem(&machine).exists() && file_of(&machine, "pvc-1").exists());
    owner.make(&attachment.cut()).unwrap();
    owner.make(&removal("pvc-1")).unwrap();
    assert!(!file_of(&machine, "pvc-1").exists());
}

#[test]
fn a_creation_is_undone_only_by_its_own_cluster_and_before_the_first_export() {
    let (machine, attachment) = (Machine::new(), Attachment("a", 1));
    let first = Owner::of(&machine, "first");
    first.make(&undo()).unwrap();
    for has_record in [true, false] {
        first.create();
        if !has_record {
            fs::remove_file(record(&machine, "volumes/pvc-1")).unwrap();
        }
        first.make(&undo()).unwrap();
        assert!(!file_of(&machine, "pvc-1").exists());
    }
    first.create();
    first.make(&attachment.attach()).unwrap();
    first.make(&attachment.cut()).unwrap();
    first.is_refused(&undo(), "it was exported");

    first.make(&removal("pvc-1")).unwrap();
    first.create();
    let second = Owner::of(&machine, "second");
    second.create();
    second.is_refused(&undo(), "did not make it");
    fs::remove_file(record(&machine, "volumes/pvc-1")).unwrap();
    second.is_refused(&undo(), "did not make it");
    assert!(file_of(&machine, "pvc-1").exists());
}

#[test]
fn a_cut_is_refused_while_its_node_has_a_newer_export() {
    let (machine, old, new) = (Machine::new(), Attachment("a", 5), Attachment("a", 9));
    let owner = Owner::of(&machine, "ours");
    owner.create();
    owner.make(&new.attach()).unwrap();
    owner.is_refused(&old.cut(), "attachment 9 of pvc-1");
    fs::remove_file(record(&machine, "exports/pvc-1/9")).unwrap();
    owner.is_refused(&old.cut(), "attachment 9 of pvc-1");
    owner.make(&Attachment("b", 5).cut()).unwrap();
    assert!(new.subsystem(&machine).exists());
    owner.make(&Attachment("a", 10).cut()).unwrap();
    assert!(!new.subsystem(&machine).exists());
}

#[test]
fn a_comparison_ends_no_export_of_an_earlier_owner() {
    let (machine, theirs, ours) = (Machine::new(), Attachment("a", 1), Attachment("b", 70_000 << 32));
    let first = Owner::of(&machine, "first");
    first.create();
    first.make(&theirs.attach()).unwrap();
    let second = Owner::of(&machine, "second");
    second.make(&ours.attach()).unwrap();
    second.is_refused(&end(&theirs), "an earlier owner");
    second.make(&end(&ours)).unwrap();
    assert!(theirs.subsystem(&machine).exists() && !ours.subsystem(&machine).exists());
    second.make(&theirs.cut()).unwrap();
    second.make(&end(&theirs)).unwrap();
}

#[test]
fn only_the_owner_ends_a_former_export_and_never_its_own() {
    let (machine, theirs, ours) = (Machine::new(), Attachment("a", 1), Attachment("b", 70_000 << 32));
    let id = |of: &Attachment| ExportId { volume: spec("pvc-1", MIB).volume, generation: Generation(of.1) };
    let first = Owner::of(&machine, "first");
    first.create();
    first.make(&theirs.attach()).unwrap();
    first.0.end_former_export(Some(&first.1), &id(&theirs)).unwrap_err();
    let second = Owner::of(&machine, "second");
    second.make(&ours.attach()).unwrap();
    second.0.end_former_export(Some(&first.1), &id(&theirs)).unwrap_err();
    second.0.end_former_export(Some(&second.1), &id(&ours)).unwrap_err();
    assert!(theirs.subsystem(&machine).exists());
    second.0.end_former_export(Some(&second.1), &id(&theirs)).unwrap();
    assert!(!theirs.subsystem(&machine).exists() && ours.subsystem(&machine).exists());
    second.make(&theirs.attach()).unwrap_err();
}

#[test]
fn only_the_owner_describes_the_pool_and_a_description_ends_with_its_volume() {
    let machine = Machine::new();
    let (stranger, owner) = (Owner::of(&machine, "first").1, Owner::of(&machine, "second"));
    owner.create();
    let described =
        |names: &[&str]| names.iter().map(|name| (spec(name, MIB).volume, "text".to_owned())).collect();
    owner.0.describe(Some(&stranger), &described(&["pvc-1"])).unwrap_err();
    assert!(
        owner.0.descriptions(None).unwrap().0.is_empty()
            && Pool::kept_settings(&machine.config).unwrap().is_none()
    );

    owner.0.describe(Some(&owner.1), &described(&["pvc-1", "pvc-2"])).unwrap();
    assert_eq!(machine.open().descriptions(None).unwrap(), (described(&["pvc-1"]), None));
    assert_eq!(Pool::kept_settings(&machine.config).unwrap().as_ref(), Some(&machine.config));
    owner.make(&removal("pvc-1")).unwrap();
    assert!(owner.0.descriptions(None).unwrap().0.is_empty());
}

#[test]
fn a_snapshot_is_removed_only_with_its_time_or_undone_by_its_own_cluster() {
    let machine = Machine::new();
    let first = Owner::of(&machine, "first");
    first.create();
    first.take_snapshot();
    assert!(first.remove_snapshot(0));
    let taken_at_ms = first.take_snapshot();
    let second = Owner::of(&machine, "second");
    assert!(!second.remove_snapshot(0) && !second.remove_snapshot(taken_at_ms - 1));
    assert!(second.remove_snapshot(taken_at_ms));
}
