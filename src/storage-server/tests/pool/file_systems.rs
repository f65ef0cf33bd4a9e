//! Which file systems get a pool, and what becomes of a pool on btrfs.

use std::sync::Arc;

use super::helpers::*;
use super::*;

const MANUAL: &str = include_str!("../../../../docs/upgrade.md");

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn only_xfs_with_reflink_gets_a_new_pool() {
    let machine = Machine::new();
    for (at, (file_system, refusal)) in [
        ("xfs", None),
        ("xfs -m reflink=0", Some("mkfs.xfs -m reflink=1")),
        ("btrfs", Some("btrfs, which can lose acknowledged writes in a power cut; a pool needs XFS")),
        ("ext4", Some("an LVM logical volume or a ZFS volume")),
    ]
    .into_iter()
    .enumerate()
    {
        let mount = Mount::new(&machine, file_system, &at.to_string());
        let made = Pool::init(&ServerConfig { directory: mount.0.clone(), ..ServerConfig::default() });
        assert_eq!(mount.0.join(".rds-csi").exists(), refusal.is_none(), "{file_system}: {made:?}");
        assert!(refusal.is_none_or(|cause| format!("{made:?}").contains(cause)), "{made:?}");
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_btrfs_pool_serves_with_buffered_io_and_a_warning() {
    let OnDisk { machine, .. } = &OnDisk::new("btrfs");
    assert!(!Pool::init(&ServerConfig { simulated_nvmet: None, ..machine.config.clone() }).unwrap());
    let pool = machine.open_attached();
    let buffered = machine.subsystem(1).join("namespaces/1/buffered_io");
    assert_eq!(read(&buffered), "1");
    assert!(!machine.subsystem(1).join("attr_firmware").exists(), "nodes would send no flushes");
    assert_found(machine, "file system", Verdict::Warning, "move the pool to XFS");
    assert_eq!(standing(&pool), ["file system"]);

    // An export of an earlier release, and a file as tar restores it.
    fs::write(&buffered, "0").unwrap();
    shell(&machine.config.directory, "truncate -s 1M copy; mv copy csi/pvc-1.img");
    assert_found(machine, "btrfs", Verdict::Warning, "systemctl restart rds-csi-exports");
    assert_found(machine, "btrfs", Verdict::Warning, "lack `chattr +C`");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_commands_of_the_manual_move_a_btrfs_pool_to_xfs() {
    let OnDisk { machine, .. } = &OnDisk::new("btrfs");
    let pool = Arc::new(machine.open_attached());
    make(&pool, &Change::Create(spec("pvc-sparse", 128 * MIB))).unwrap();
    write_all(machine, "pvc-1").unwrap();
    take_snapshot(&pool, "s", "pvc-1").unwrap();
    let content = |pool: &Pool| {
        let data = fs::read(file_of(machine, "pvc-1")).unwrap();
        (
            pool.fence(),
            pool.volumes(),
            pool.exports(None),
            pool.snapshots(None),
            pool.host_login(&host("a")),
            data,
        )
    };
    let before = content(&pool);

    let (_, section) = MANUAL.split_once("### A pool on btrfs").unwrap();
    let commands = section.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let commands =
        commands.replace("/srv/rds-csi", "pool").replace("/dev/vdc", "new.disk").replace("/mnt/", "");
    let _new = Mount(machine.root.path().join("new-pool"));
    pool.stop().unwrap();
    shell(machine.root.path(), &format!("truncate -s 320M new.disk; systemctl() {{ :; }}\n{commands}"));
    shell(machine.root.path(), "mount new.disk pool");

    assert_eq!(pool.restore().unwrap().exports, 1);
    assert!(content(&pool) == before);
    assert!(!machine.subsystem(1).join("namespaces/1/buffered_io").exists());
    assert!(pool.capacity().unwrap().writable_bytes > 200 * MIB, "the holes were filled");
    assert!(standing(&pool).is_empty());
    take_snapshot(&pool, "t", "pvc-1").unwrap();
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
}

/// The reason why no class has sectors of 512 bytes: XFS zeroes a part of a block in the page cache, even with `chattr +S`. If a
/// kernel fails this test, such a class may have become possible.
mod long_run {
    use super::*;

    #[test]
    #[ignore = "needs root, and depends on the kernel: tests/long runs it"]
    fn a_sector_that_is_zeroed_through_a_loop_device_is_lost_in_a_power_cut() {
        let OnDisk { machine, .. } = &OnDisk::new("xfs");
        let script = "touch image; chattr +S image; xfs_io -dc 'pwrite -S 7 -b 1m 0 1m' image
            device=$(losetup --find --show --direct-io=on --sector-size 512 image)
            blkdiscard --zeroout --offset 512 --length 512 $device; xfs_io -xc shutdown .; losetup --detach $device";
        shell(&machine.config.directory, script);
        cut_power(machine);
        assert_eq!(fs::read(machine.config.directory.join("image")).unwrap()[512], 7);
    }
}
