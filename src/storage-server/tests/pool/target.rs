//! The kernel's target as other programs and other kernels leave it.

use super::helpers::*;
use super::*;

const CUT: Attachment = Attachment("a", 1);
const KEPT: Attachment = Attachment("b", 2);

/// nvmetcli has saved both exports, one was cut, and after a reboot nvmetcli has restored both, without keys.
fn restored_by_nvmetcli(machine: &Machine) -> Pool {
    let (pool, target) = (CUT.open(machine), machine.configfs.path().display());
    make(&pool, &KEPT.attach()).unwrap();
    let saved = tempfile::tempdir().unwrap();
    shell(saved.path(), &format!("cp -a {target}/. .; rm hosts/*/dhchap_key"));
    make(&pool, &CUT.cut()).unwrap();
    shell(saved.path(), &format!("rm -r {target}; cp -a . {target}"));
    pool
}

#[test]
fn a_restore_removes_exports_that_were_cut_and_loads_all_keys() {
    let machine = Machine::new();
    let pool = restored_by_nvmetcli(&machine);
    let others =
        [(7, "rds-csi", Path::new("/other/pool/pvc-1.img")), (8, "Linux", &file_of(&machine, "pvc-9"))];
    for (name, model, file) in others {
        fs::create_dir_all(machine.subsystem(name).join("namespaces/1")).unwrap();
        fs::write(machine.subsystem(name).join("attr_model"), model).unwrap();
        fs::write(machine.subsystem(name).join("namespaces/1/device_path"), file.to_str().unwrap()).unwrap();
    }
    assert_found(&machine, "exports", Verdict::Failed, CUT.nqn().as_str());
    assert_eq!(pool.restore().unwrap().withdrawn, [CUT.nqn()]);
    assert_eq!([CUT, KEPT].map(|export| export.subsystem(&machine).exists()), [false, true]);
    assert!(machine.host("b").join("dhchap_key").exists() && !machine.host("a").exists());
    assert!(machine.subsystem(7).exists() && machine.subsystem(8).exists());
}

#[test]
fn no_export_is_made_beside_one_without_a_record() {
    let machine = Machine::new();
    let pool = restored_by_nvmetcli(&machine);
    assert_refused(&pool, &Attachment("c", 3).attach(), CUT.nqn().as_str());
    assert_refused(&pool, &CUT.attach(), "existed before");
    pool.stop().unwrap();
    assert!(!CUT.subsystem(&machine).exists() && !KEPT.subsystem(&machine).exists());
}

#[test]
fn the_check_fails_while_nvmetcli_is_enabled() {
    let machine = Machine::new();
    let pool = machine.open();
    assert!(standing(&pool).is_empty());
    let script = "touch nvmet.service; mkdir -p etc/systemd/system/multi-user.target.wants
        ln -s $PWD/nvmet.service etc/systemd/system/multi-user.target.wants";
    shell(machine.configfs.path(), script);
    assert_found(&machine, "nvmetcli", Verdict::Failed, "systemctl disable nvmet.service");
    assert_eq!(standing(&pool), ["nvmetcli"]);
    shell(machine.configfs.path(), "ln -s /dev/null etc/systemd/system/nvmet.service");
    assert!(standing(&pool).is_empty());
}

#[test]
fn the_check_warns_of_kernels_that_do_not_authenticate_io_queues() {
    let machine = Machine::new();
    for (release, verdict) in [
        ("6.2.0", Verdict::Ok),
        ("6.12.57+deb13-amd64", Verdict::Ok),
        ("6.16-rc1", Verdict::Warning),
        ("7.0.3", Verdict::Warning),
    ] {
        shell(
            machine.configfs.path(),
            &format!("mkdir -p proc/sys/kernel; echo {release} >proc/sys/kernel/osrelease"),
        );
        assert_eq!(checked(&machine, "authentication").verdict, verdict, "{release}");
    }
}

#[test]
fn the_size_of_commands_is_limited_before_the_port_listens() {
    let machine = Machine::new();
    let limit = machine.configfs.path().join("ports/4420/param_mdts");
    shell(machine.configfs.path(), "mkdir -p ports/4420; echo 0 >ports/4420/param_mdts");
    let pool = machine.open_attached();
    assert_eq!(read(&limit), "8");
    assert_eq!(checked(&machine, "zeroing").verdict, Verdict::Ok);

    // As an earlier release has left it. The kernel would refuse the change.
    fs::write(&limit, "0").unwrap();
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
    assert_eq!(read(&limit), "0");
    assert_found(&machine, "zeroing", Verdict::Warning, "systemctl restart");
}

#[test]
fn all_exports_of_a_lost_cluster_are_cut_unless_a_node_is_connected() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    let peer = machine.configfs.path().join("peers/192.0.2.7");
    fs::create_dir_all(&peer).unwrap();
    let error = pool.cut_all_by_operator().unwrap_err().to_string();
    assert!(error.contains("still connected from 192.0.2.7") && machine.subsystem(1).exists(), "{error}");

    fs::remove_dir(peer).unwrap();
    assert_eq!([1, 2].map(|_| pool.cut_all_by_operator().unwrap()), [1, 0]);
    assert!(!machine.subsystem(1).exists());
    make(&pool, &attach("pvc-1", "c", 2)).unwrap();
}
