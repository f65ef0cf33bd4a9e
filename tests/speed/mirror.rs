//! The pool of a mirrored pair, with both servers' DRBD in this machine: each has its own modelled disk, and the link is the
//! loopback. The options are those of the server's program, and the metadata is at the end of each disk.

use server_admin::{DRBD_DISK_OPTIONS, DRBD_LINK_OPTIONS, XFS_FEATURES};
use tests::vm::nbd::Cache;

/// Succeeds also if there is no mirror.
pub(crate) const REMOVE: &str = "for n in 0 1; do
        /lib/drbd/drbdsetup-84 disconnect ipv4:127.0.0.1:779$n ipv4:127.0.0.1:779$((1 - n)) --force 2>/dev/null || true
    done
    for n in 0 1; do /lib/drbd/drbdsetup-84 down side-$n; done";

/// Puts the kernel's SCSI target on `$disk`, which writes through and says so. A pair refuses a cache, and this measures that way
/// around the refusal. Its direct mode, `fd_async_io`, would not flush. It stays until the machine is off.
const HIDE_CACHE: &str = "store=/sys/kernel/config/target/core/fileio_0/disk-$n
    port=/sys/kernel/config/target/loopback/naa.500140500000000$n/tpgt_1; mkdir -p $store $port/lun/lun_0
    echo fd_dev_name=$disk >$store/control; echo 1 >$store/enable
    echo naa.500140510000000$n >$port/nexus; ln -s $store $port/lun/lun_0/disk
    until name=$(ls /sys/class/scsi_disk/$(cat $port/address):0/device/block) && [ -b /dev/$name ]; do usleep 100000; done
    grep -x 'write through' /sys/block/$name/queue/write_cache; echo none >/sys/block/$name/queue/scheduler; disk=/dev/$name";

pub(crate) fn name(disk: Cache) -> &'static str {
    if disk == Cache::None { "mirrored pair" } else { "mirrored pair on LIO" }
}

/// A command that mounts it at `$POOL`. Both disks are erased, so the first resynchronization is left out.
pub(crate) fn pool(disk: Cache) -> String {
    let (of_disk, of_link, xfs) =
        (DRBD_DISK_OPTIONS.join(" "), DRBD_LINK_OPTIONS.join(" "), disk.xfs_options());
    let layer = if disk == Cache::None { "" } else { HIDE_CACHE };
    format!(
        "mkdir -p /var/lock /var/lib/drbd; setup=/lib/drbd/drbdsetup-84
        echo -n /busybox/true >/sys/module/drbd/parameters/usermode_helper
        for n in 0 1; do
            disk=/dev/nbd$n; {layer}
            drbdmeta --force $n v08 $disk internal create-md
            $setup new-resource side-$n; $setup new-minor side-$n $n 0
            $setup attach $n $disk $disk internal {of_disk}
            $setup connect side-$n ipv4:127.0.0.1:779$n ipv4:127.0.0.1:779$((1 - n)) --shared-secret=benchmark {of_link}
        done
        until [ $(grep -c cs:Connected /proc/drbd) = 2 ]; do usleep 100000; done
        $setup new-current-uuid 0 --clear-bitmap; $setup primary 0
        mkfs.xfs -qfK -m {XFS_FEATURES} /dev/drbd0; mount -o {xfs} /dev/drbd0 $POOL"
    )
}
