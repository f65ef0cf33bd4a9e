//! What young entries of the trash give way to, on a real XFS: to a guest's write, but not to a request.

use std::sync::Arc;
use std::time::Duration;

use backend::{ImageSource, Keeping, Requester};

use super::expendable::{create_written, give_up_if_short, image, restore, settle, take};
use super::helpers::*;
use super::replacements::{finish, prepare};
use super::trash::{
    attach_once, discard, discard_snapshot, entry, fill_trash, free_mib, labels, leave_mib, open_without_hold,
};
use super::*;

fn create_for(pool: &Pool, tenant: &str, volume: &str, mib: u64) -> Result<(), BackendError> {
    let requester = Requester { tenant: tenant.to_owned(), is_urgent: false };
    make(pool, &Change::Create(DiskSpec { requester, ..spec(volume, mib * MIB) }))
}

/// Creates, writes and deletes a volume.
fn use_once(
    machine: &Machine,
    pool: &Pool,
    tenant: &str,
    volume: &str,
    mib: u64,
) -> Result<(), BackendError> {
    create_for(pool, tenant, volume, mib)?;
    write_all(machine, volume).unwrap();
    attach_once(pool, volume);
    let keeping = Keeping { tenant: tenant.to_owned(), label: volume.to_owned(), ..Keeping::default() };
    let DiskSpec { volume, directory, .. } = spec(volume, MIB);
    make(pool, &Change::Remove(volume, directory, keeping))
}

fn open_overcommitted(machine: &Machine) -> Arc<Pool> {
    Arc::new(
        Pool::open(ServerConfig { overcommit_percent: 500, ..machine.config.clone() }).unwrap().auditing(),
    )
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_request_that_needs_a_young_entrys_room_is_refused_until_that_is_purged() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 40 * MIB);
    fill_trash(machine, &pool, &["pvc-old"], 100);
    make(&pool, &Change::Create(spec("pvc-2", (free_mib(&pool) - 5) * MIB))).unwrap();
    let held = entry(&pool, "pvc-old");
    assert!(held.held_for.as_secs() > 23 * 3_600);
    for refused in [
        make(&pool, &Change::Create(spec("pvc-3", 20 * MIB))),
        make(&pool, &Change::Resize(spec("pvc-1", 60 * MIB))),
        take(&pool, "s", "pvc-1", None),
    ] {
        let Err(BackendError::Full { detail }) = refused else { panic!("{refused:?}") };
        assert!(detail.contains(held.id.as_str()) && detail.contains("kubectl rds purge"), "{detail}");
    }
    take(&pool, "backup", "pvc-1", Some(50)).unwrap();
    assert!(pool.snapshots(None).unwrap()[0].reserved_percent < Some(15));
    assert_eq!(labels(&pool), ["pvc-old"]);
    pool.purge(None, &held.id, false).unwrap();
    make(&pool, &Change::Create(spec("pvc-3", 20 * MIB))).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_backup_is_given_up_before_a_young_entry_goes() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 60 * MIB);
    make(&pool, &attach("pvc-1", "b", 9)).unwrap();
    fill_trash(machine, &pool, &["pvc-old"], 50);
    create_written(machine, &pool, "pvc-rest", (free_mib(&pool) - 55) * MIB);
    take(&pool, "backup", "pvc-1", Some(0)).unwrap();
    write_mib(machine, "pvc-1", 0..50, 1).unwrap();
    pool.tend_trash().unwrap();
    assert_eq!((give_up_if_short(&pool).len(), labels(&pool)), (1, vec!["pvc-old".to_owned()]));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_claim_of_a_migration_is_never_refused_for_the_trash_and_a_small_one_costs_no_entry() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    fill_trash(machine, &pool, &["pvc-a", "pvc-b"], 30);
    make(&pool, &Change::Create(spec("pvc-rest", free_mib(&pool) * MIB))).unwrap();
    let requester = Requester { is_urgent: true, ..Requester::default() };
    let urgent = |name, mib| {
        make(&pool, &Change::Create(DiskSpec { requester: requester.clone(), ..spec(name, mib * MIB) }))
    };
    make(&pool, &Change::Create(spec("pvc-state", MIB))).unwrap_err();
    urgent("pvc-state", 1).unwrap();
    urgent("pvc-too-large", 70).unwrap_err();
    assert_eq!(labels(&pool).len(), 2);
    urgent("pvc-large", 20).unwrap();
    assert_eq!(labels(&pool), ["pvc-b"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn churn_stops_at_half_of_the_room_and_evicts_nothing() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    use_once(machine, &pool, "shop", "pvc-database", 40).unwrap();
    let room_mib = free_mib(&pool);
    let refusal =
        (0..).find_map(|number| use_once(machine, &pool, "ci", &format!("pvc-{number}"), 10).err()).unwrap();
    assert!(refusal.to_string().contains("counts twice"), "{refusal}");
    assert!(free_mib(&pool).abs_diff(room_mib / 2) <= 10, "{} of {room_mib}", free_mib(&pool));
    create_for(&pool, "shop", "pvc-next", 20).unwrap();
    create_for(&pool, "other", "pvc-other", free_mib(&pool)).unwrap();
    assert_eq!(pool.capacity().unwrap().trash.unwrap().early_removals, 0);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_tenants_own_old_entries_go_first_and_only_those_that_are_needed() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_without_hold(machine);
    for (tenant, volume, mib) in [("shop", "pvc-shop", 40), ("ci", "pvc-small", 2), ("ci", "pvc-large", 40)] {
        use_once(machine, &pool, tenant, volume, mib).unwrap();
    }
    create_for(&pool, "ci", "pvc-new", free_mib(&pool) - 60).unwrap();
    assert_eq!(labels(&pool), ["pvc-shop", "pvc-small"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_early_removal_stays_listed_through_a_power_cut_until_it_is_purged() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_without_hold(machine);
    fill_trash(machine, &pool, &["pvc-old"], 10);
    create_for(&pool, "ci", "pvc-new", free_mib(&pool)).unwrap();
    let pool = cut_power(machine);
    pool.tend_trash().unwrap();
    let lost = entry(&pool, "pvc-old");
    assert!(lost.early_removal.unwrap().reason.contains("namespace ci") && lost.data_bytes == 10 * MIB);
    assert_found(machine, "trash", Verdict::Warning, lost.id.as_str());
    let listed = || pool.capacity().unwrap().trash.unwrap().listed_removals;
    assert_eq!(listed(), 1);
    pool.purge(None, &lost.id, false).unwrap();
    assert_eq!(listed(), 0);
}

/// With the defaults, an entry's hold ends together with its time. So the need for room meets it before the expiry does.
#[tokio::test(start_paused = true)]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn an_entry_that_expires_in_a_nearly_full_pool_is_not_reported_as_removed_early() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_overcommitted(machine);
    create_written(machine, &pool, "pvc-old", 10 * MIB);
    attach_once(&pool, "pvc-old");
    discard(&pool, "pvc-old", Some(60));
    leave_mib(machine, 10);
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool), ["pvc-old"]);

    tokio::time::advance(Duration::from_secs(60)).await;
    pool.tend_trash().unwrap();

    assert_eq!(pool.trash(None).unwrap(), []);
    assert_eq!(pool.capacity().unwrap().trash.unwrap().early_removals, 0);
}

/// Freeing the blocks of a large image takes long, and other requests would wait for that.
#[tokio::test(start_paused = true)]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_request_only_unlinks_an_expired_entry_whose_room_it_needs() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    create_written(machine, &pool, "pvc-old", 30 * MIB);
    let image = fs::File::open(file_of(machine, "pvc-old")).unwrap();
    attach_once(&pool, "pvc-old");
    discard(&pool, "pvc-old", Some(60));
    make(&pool, &Change::Create(spec("pvc-rest", free_mib(&pool) * MIB))).unwrap();
    pool.tend_trash().unwrap();

    tokio::time::advance(Duration::from_secs(60)).await;
    make(&pool, &Change::Create(spec("pvc-new", 20 * MIB))).unwrap();

    assert_eq!(pool.trash(None).unwrap(), []);
    assert_eq!(image.metadata().unwrap().len(), 30 * MIB, "it was truncated");
}

/// The open file stands for an image of very many extents, which XFS takes seconds to free.
#[tokio::test(start_paused = true)]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn an_attachment_costs_no_entry_for_the_room_that_its_volumes_creation_has_made() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_overcommitted(machine);
    create_written(machine, &pool, "pvc-old", 100 * MIB);
    let _image = fs::File::open(file_of(machine, "pvc-old")).unwrap();
    attach_once(&pool, "pvc-old");
    discard(&pool, "pvc-old", Some(60));
    fill_trash(machine, &pool, &["pvc-young"], 10);
    leave_mib(machine, 60);
    pool.tend_trash().unwrap();
    make(&pool, &Change::Create(spec("pvc-rest", free_mib(&pool) * MIB))).unwrap();

    tokio::time::advance(Duration::from_secs(60)).await;
    make(&pool, &Change::Create(spec("pvc-new", 80 * MIB))).unwrap();
    make(&pool, &attach("pvc-new", "b", 9)).unwrap();

    assert_eq!(labels(&pool), ["pvc-young"]);
}

/// No guard runs here, as while the service is down.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn with_overcommitment_an_attachment_evicts_what_its_volume_may_write() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_overcommitted(machine);
    create_written(machine, &pool, "pvc-golden", 60 * MIB);
    take(&pool, "golden", "pvc-golden", None).unwrap();
    fill_trash(machine, &pool, &["pvc-a", "pvc-b", "pvc-c"], 50);
    make(&pool, &Change::Create(spec("pvc-thin", 100 * MIB))).unwrap();
    restore(&pool, "golden", "pvc-golden", spec("pvc-clone", 60 * MIB)).unwrap();
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool).len(), 3, "nothing is attached");

    make(&pool, &attach("pvc-clone", "b", 8)).unwrap();
    assert_eq!(labels(&pool), ["pvc-b", "pvc-c"], "a shared block needs room too");
    assert!(entry(&pool, "pvc-a").early_removal.unwrap().reason.contains("pvc-clone may write 60.0 MiB"));
    make(&pool, &attach("pvc-thin", "b", 9)).unwrap();
    assert_eq!(labels(&pool), ["pvc-c"]);
    write_all(machine, "pvc-thin").unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_guard_takes_a_tenants_churn_before_an_older_entry() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_overcommitted(machine);
    use_once(machine, &pool, "shop", "pvc-database", 40).unwrap();
    (0..10).for_each(|number| use_once(machine, &pool, "ci", &format!("pvc-{number}"), 10).unwrap());
    make(&pool, &Change::Create(spec("pvc-idle", 200 * MIB))).unwrap();
    make(&pool, &Change::Create(spec("pvc-busy", 40 * MIB))).unwrap();
    make(&pool, &attach("pvc-busy", "b", 9)).unwrap();
    assert_eq!(labels(&pool).len(), 11);
    leave_mib(machine, 30);
    pool.tend_trash().unwrap();
    settle(machine);
    assert_eq!(labels(&pool).len(), 9);
    assert_eq!(entry(&pool, "pvc-database").early_removal, None);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_full_pool_that_is_not_overdrawn_keeps_its_young_entries() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let plain = machine.open();
    fill_trash(machine, &plain, &["pvc-old"], 50);
    let rest_bytes = free_mib(&plain) * MIB;
    create_written(machine, &plain, "pvc-rest", rest_bytes);
    let pool = open_overcommitted(machine);
    make(&pool, &attach("pvc-rest", "b", 9)).unwrap();
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool), ["pvc-old"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_attachment_stops_evicting_when_its_volume_no_longer_shares() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_overcommitted(machine);
    create_written(machine, &pool, "pvc-1", 100 * MIB);
    take(&pool, "first", "pvc-1", None).unwrap();
    discard_snapshot(&pool, "first", "pvc-1");
    fill_trash(machine, &pool, &["pvc-other"], 80);
    make(&pool, &Change::Create(spec("pvc-idle", 200 * MIB))).unwrap();
    make(&pool, &attach("pvc-1", "b", 9)).unwrap();
    assert_eq!(labels(&pool), ["pvc-other"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn replaced_data_is_held_whatever_the_setting_and_goes_only_for_a_shortage() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let config = ServerConfig { overcommit_percent: 500, trash_hold_seconds: 0, ..machine.config.clone() };
    let pool = Arc::new(Pool::open(config).unwrap().auditing());
    create_written(machine, &pool, "pvc-1", 20 * MIB);
    take(&pool, "old", "pvc-1", None).unwrap();
    write_all(machine, "pvc-1").unwrap();
    prepare(&pool, "pvc-1", "pvc-undo", ImageSource::Live(image("pvc-1", Some("old")))).unwrap();
    finish(&pool, "pvc-1", "pvc-undo").unwrap();
    make(&pool, &Change::Create(spec("pvc-huge", free_mib(&pool) * MIB))).unwrap();
    make(&pool, &attach("pvc-huge", "b", 9)).unwrap();
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool), ["pvc-undo"]);
    leave_mib(machine, 10);
    pool.tend_trash().unwrap();
    assert!(labels(&pool).is_empty());
}
