//! A pool serves with all its guards or not at all, and its exports can always be ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use storage_server::{Door, Owner};

use super::helpers::*;
use super::*;

/// The probe of the disk stands for all background work.
fn is_guarded(machine: &Machine, pool: &Pool) -> bool {
    let probe = machine.config.directory.join(".rds-csi/probe");
    let _ = fs::remove_file(&probe);
    pool.probe_disk(Instant::now());
    probe.exists()
}

#[test]
fn a_stopped_pool_refuses_its_first_attachment_and_is_a_finding() {
    let machine = Machine::new();
    let pool = machine.open();
    make(&pool, &Change::Create(spec("pvc-1", MIB))).unwrap();
    storage_server::stop(&machine.config).unwrap();
    let refusal = make(&pool, &attach("pvc-1", "a", 1)).unwrap_err().to_string();
    assert!(refusal.contains("systemctl restart rds-csi-exports"), "{refusal}");
    assert!(!is_guarded(&machine, &pool));
    assert_eq!(standing(&pool), ["stopped"]);
    assert_found(&machine, "stopped", Verdict::Failed, "no volume can be attached");

    pool.restore().unwrap();
    make(&pool, &attach("pvc-1", "a", 1)).unwrap();
    assert!(is_guarded(&machine, &pool) && standing(&pool).is_empty());
}

#[test]
fn a_mark_that_cannot_be_removed_turns_no_guard_off() {
    let machine = Machine::new();
    machine.open_attached();
    fs::create_dir(machine.state.path().join("stopped-4420")).unwrap();
    let pool = machine.reboot();
    assert_eq!(pool.restore().unwrap().exports, 1);
    assert!(is_guarded(&machine, &pool));
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
}

#[test]
fn the_exports_of_a_pool_that_cannot_be_opened_are_stopped() {
    let machine = Machine::new();
    machine.open_attached();
    fs::remove_dir_all(machine.config.directory.join(".rds-csi")).unwrap();
    storage_server::stop(&machine.config).unwrap();
    assert!(!machine.subsystem(1).exists() && !storage_server::is_serving(&machine.config));
}

#[test]
#[ignore = "waits for a timeout: tests/all runs it"]
fn a_change_that_never_ends_does_not_prevent_a_stop() {
    let machine = Machine::new();
    machine.open_attached();
    let lock = fs::File::open(machine.config.directory.join(".rds-csi/fence")).unwrap();
    lock.lock().unwrap();
    let error = storage_server::stop(&machine.config).unwrap_err().to_string();
    assert!(error.contains("repeat the stop") && !machine.subsystem(1).exists(), "{error}");
}

#[test]
fn a_stop_with_the_port_of_another_pool_changes_nothing() {
    let machine = Machine::new();
    machine.open_attached();
    let other = tempfile::tempdir().unwrap();
    let mistaken = ServerConfig { directory: other.path().to_owned(), ..machine.config.clone() };
    let error = storage_server::stop(&mistaken).unwrap_err().to_string();
    assert!(error.contains("`listen`") && machine.subsystem(1).exists(), "{error}");
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn the_service_ends_the_exports_of_a_file_system_that_has_shut_down() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    machine.open_attached();
    shell(machine.root.path(), "xfs_io -xc shutdown pool");
    let door = Door { socket: machine.config.private_socket(), user: None };
    let config = machine.config.clone();
    let service = tokio::spawn(Owner::new(config.clone(), Arc::new(move || Ok(config.clone())), door).run());
    let withdrawal = async {
        while storage_server::is_serving(&machine.config) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), withdrawal).await.unwrap();
    assert!(!machine.subsystem(1).exists());
    service.abort();
}
