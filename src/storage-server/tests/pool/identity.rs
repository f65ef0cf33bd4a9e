//! The pool's owner, and older copies of the pool.

use backend::{Claim, Claimant, ExportId};
use types::{ClusterId, PoolId};

use super::helpers::{Attachment, assert_found, record, shell};
use super::*;

const OLD: Attachment = Attachment("a", 1);

fn claim(pool: &Pool, cluster: &str) -> Claim {
    let (cluster, new_pool) = (ClusterId::parse(cluster).unwrap(), PoolId::parse("unused").unwrap());
    Claim { found: pool.identity().unwrap(), cluster, new_pool }
}

fn own(pool: &Pool) -> Claimant {
    let claim = claim(pool, "ours");
    Claimant { pool: pool.claim(&claim).unwrap().pool, cluster: claim.cluster }
}

fn make_for(pool: &Pool, claimant: &Claimant, number: u64, change: &Change) -> Result<bool, BackendError> {
    pool.change_for(Some(claimant), FenceNumber::from_raw(number), change).map(|refused| refused.is_none())
}

fn export_id(attachment: &Attachment) -> ExportId {
    ExportId { volume: spec("pvc-1", MIB).volume, generation: Generation(attachment.1) }
}

#[test]
fn of_two_claims_the_first_wins_and_strangers_cannot_even_raise_the_fence() {
    let machine = Machine::new();
    let pool = machine.open();
    let late = claim(&pool, "theirs");
    let ours = own(&pool);
    assert_eq!(ours.pool, late.found.pool, "init gives the pool its ID");
    assert_eq!(pool.claim(&late).unwrap().owner.as_ref(), Some(&ours.cluster));

    let (theirs, create) =
        (Claimant { cluster: late.cluster, pool: None }, Change::Create(spec("pvc-1", MIB)));
    for stranger in [Some(&theirs), None] {
        let high = FenceNumber::from_raw(1 << 40);
        std::assert_matches!(pool.raise_fence_for(stranger, high), Err(BackendError::Foreign { .. }));
        std::assert_matches!(pool.change_for(stranger, high, &create), Err(BackendError::Foreign { .. }));
    }
    assert_eq!(make_for(&pool, &ours, 1, &create), Ok(true));
}

#[test]
fn the_check_shows_the_id_and_the_owner_or_how_to_get_them_back() {
    let machine = Machine::new();
    let (pool, path) = (machine.open(), record(&machine, "identity"));
    let expect = |verdict, part: &str| assert_found(&machine, "identity", verdict, part);
    expect(Verdict::Ok, &format!("pool {}, not owned", pool.identity().unwrap().pool.unwrap()));
    // As in a pool of 0.2.0.
    fs::remove_file(&path).unwrap();
    expect(Verdict::Ok, "no ID yet");
    let (ours, create) = (own(&pool), Change::Create(spec("pvc-1", MIB)));
    let owned = format!("pool {}, owned by cluster ours", ours.pool.as_ref().unwrap());
    expect(Verdict::Ok, &owned);

    for damaged in ["", "{\"pool\": \"un", "{\"pool\": 1}"] {
        fs::write(&path, damaged).unwrap();
        expect(Verdict::Failed, ".rds-csi/identity.json is damaged");
        expect(Verdict::Failed, "remove it and run `rds-csi ctl rebuild`");
        make_for(&pool, &ours, 1, &create).unwrap_err();
    }
    fs::remove_file(&path).unwrap();
    expect(Verdict::Warning, "restore .rds-csi/identity.json from a backup");
    // A rebuild claims the pool.
    assert_eq!(make_for(&pool, &own(&pool), 1, &create), Ok(true));
    expect(Verdict::Ok, &owned);
}

#[test]
fn an_older_copy_admits_no_deposed_leader_and_serves_only_what_is_confirmed() {
    let machine = Machine::new();
    let (pool, copy) = (OLD.open(&machine), tempfile::tempdir().unwrap());
    let ours = own(&pool);
    assert_eq!(machine.reboot().restore().unwrap().exports, 1);
    shell(machine.root.path(), &format!("cp -a . {}", copy.path().display()));
    assert_eq!(make_for(&pool, &ours, 200, &OLD.cut()), Ok(true));

    shell(machine.root.path(), &format!("rm -r .rds-csi csi; cp -a {}/. .", copy.path().display()));
    let pool = machine.reboot();
    assert_eq!(pool.fence(), Ok(FenceNumber::from_raw(200)));
    let confirm_old = Change::ConfirmExports([export_id(&OLD)].into());
    assert_eq!(make_for(&pool, &ours, 100, &confirm_old), Ok(false));
    pool.raise_fence_for(Some(&ours), FenceNumber::from_raw(300)).unwrap();
    assert!(pool.restore().unwrap().is_held_back && pool.inventory().unwrap().needs_confirmation);
    let confirm_none = Change::ConfirmExports([].into());
    std::assert_matches!(make_for(&pool, &ours, 301, &confirm_none), Err(BackendError::Conflict { .. }));
    assert!(!OLD.subsystem(&machine).exists());

    assert_eq!(make_for(&pool, &ours, 302, &Change::EndExport(export_id(&OLD))), Ok(true));
    assert!(pool.inventory().unwrap().needs_confirmation);
    assert_eq!(make_for(&pool, &ours, 303, &confirm_none), Ok(true));
    let inventory = pool.inventory().unwrap();
    assert!(inventory.exports.is_empty() && inventory.is_serving && !inventory.needs_confirmation);
}

/// The cut has raised the fence, and waits for its turn or for the disk. Later it is repeated, which ends no export.
#[test]
fn a_copy_from_the_middle_of_a_cut_is_an_older_one() {
    let machine = Machine::new();
    let (pool, copy) = (OLD.open(&machine), tempfile::tempdir().unwrap());
    let ours = own(&pool);
    shell(machine.root.path(), &format!("cp -a . {}", copy.path().display()));
    assert_eq!([200, 201].map(|number| make_for(&pool, &ours, number, &OLD.cut())), [Ok(true), Ok(true)]);
    assert!(!machine.reboot().restore().unwrap().is_held_back);

    let back =
        format!("cp .rds-csi/fence {0}/.rds-csi; rm -r .rds-csi csi; cp -a {0}/. .", copy.path().display());
    shell(machine.root.path(), &back);
    let pool = machine.reboot();
    assert!(pool.restore().unwrap().is_held_back && !OLD.subsystem(&machine).exists());
    assert_eq!(make_for(&pool, &ours, 202, &Change::EndExport(export_id(&OLD))), Ok(true));
    assert!(pool.inventory().unwrap().needs_confirmation);
    assert_eq!(make_for(&pool, &ours, 203, &Change::ConfirmExports([].into())), Ok(true));
    assert!(!pool.inventory().unwrap().needs_confirmation);
}

#[test]
fn a_pool_on_a_new_machine_waits_for_a_leader_or_an_operator_and_stays_stopped() {
    let machine = Machine::new();
    let ours = own(&OLD.open(&machine));
    let forget = || shell(machine.state.path(), "rm -f ./*");
    let confirm = Change::ConfirmExports([export_id(&OLD)].into());
    forget();
    let pool = machine.reboot();
    assert!(pool.restore().unwrap().is_held_back);
    assert_found(&machine, "volumes", Verdict::Warning, "once the leader has logged in");
    assert_eq!(make_for(&pool, &ours, 100, &confirm), Ok(true));
    assert!(OLD.subsystem(&machine).exists());

    forget();
    pool.stop().unwrap();
    assert_eq!(make_for(&pool, &ours, 101, &confirm), Ok(true));
    assert!(!OLD.subsystem(&machine).exists());
    forget();
    assert_eq!(pool.restore_unconfirmed().unwrap().exports, 1);
}

#[test]
fn ending_an_export_spares_a_later_one_to_the_same_node() {
    let (machine, new) = (Machine::new(), Attachment("a", 2));
    let pool = OLD.open(&machine);
    make(&pool, &new.attach()).unwrap();
    make(&pool, &Change::EndExport(export_id(&OLD))).unwrap();
    assert_eq!(Vec::from_iter(pool.inventory().unwrap().exports.into_keys()), [export_id(&new)]);
    assert!(!OLD.subsystem(&machine).exists() && new.subsystem(&machine).exists());
}
