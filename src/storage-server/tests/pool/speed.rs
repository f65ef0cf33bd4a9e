//! The check's measurement of the pool's disk, on XFS on loop devices.

use super::helpers::*;
use super::*;

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_check_measures_with_flushes_and_leaves_no_file() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let names = || fs::read_dir(&machine.config.directory).unwrap().count();
    let (names_before, flushes_before) = (names(), flushes(machine));
    assert_found(machine, "disk speed", Verdict::Ok, "overwrites a second");
    assert!(flushes(machine) >= flushes_before + 2, "the durable writes were not flushed");
    assert_eq!(names(), names_before);
    assert!(checked(machine, "disk cache").detail.contains("a flush of the disk's cache"));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_slow_kernel_gets_a_warning_but_no_alert() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    shell(machine.configfs.path(), "mkdir -p proc/sys/kernel; echo 6.12.57+deb13 >proc/sys/kernel/osrelease");
    assert_found(machine, "first writes", Verdict::Warning, "with Linux 6.12");
    assert!(standing(&machine.open()).is_empty());
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_nearly_full_pool_is_not_measured() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    shell(&machine.config.directory, "fallocate -l $(($(stat -f -c '%a * %S' .) - (32 << 20))) filler");
    assert_found(
        machine,
        "disk speed",
        Verdict::Warning,
        "not measured: the pool's file system is nearly full",
    );
}

#[test]
fn the_disk_of_a_developer_is_not_measured() {
    let findings = storage_server::check(&Machine::new().config, Path::new("/no/keys"));
    assert!(findings.iter().all(|finding| !finding.subject.starts_with("disk")), "{findings:?}");
}
