//! The pool of a mirrored pair, with both servers' DRBD in this machine: each has its own modelled disk, and the link is the
//! loopback. The options are those of the server's program, and the metadata is in memory.

use commands::server::{DRBD_DISK_OPTIONS, DRBD_LINK_OPTIONS, XFS_FEATURES};
use tests::vm::nbd::Cache;

/// Succeeds also if there is no mirror.
pub(crate) const REMOVE: &str = "for n in 0 1; do
        /lib/drbd/drbdsetup-84 disconnect ipv4:127.0.0.1:779$n ipv4:127.0.0.1:779$((1 - n)) --force 2>/dev/null || true
    done
    for n in 0 1; do /lib/drbd/drbdsetup-84 down side-$n; done; /usr/sbin/losetup --detach-all";

/// A command that mounts it at `$POOL`. Both disks are erased, so the first resynchronization is left out.
pub(crate) fn pool(disk: Cache) -> String {
    let (of_disk, of_link, xfs) =
        (DRBD_DISK_OPTIONS.join(" "), DRBD_LINK_OPTIONS.join(" "), disk.xfs_options());
    format!(
        "mkdir -p /var/lock /var/lib/drbd; setup=/lib/drbd/drbdsetup-84
        echo -n /busybox/true >/sys/module/drbd/parameters/usermode_helper
        for n in 0 1; do
            truncate -s 2M /tmp/metadata-$n; metadata=$(/usr/sbin/losetup --find --show /tmp/metadata-$n)
            drbdmeta --force $n v08 $metadata flex-external create-md
            $setup new-resource side-$n; $setup new-minor side-$n $n 0
            $setup attach $n /dev/nbd$n $metadata flexible {of_disk}
            $setup connect side-$n ipv4:127.0.0.1:779$n ipv4:127.0.0.1:779$((1 - n)) --shared-secret=benchmark {of_link}
        done
        until [ $(grep -c cs:Connected /proc/drbd) = 2 ]; do usleep 100000; done
        $setup new-current-uuid 0 --clear-bitmap; $setup primary 0
        mkfs.xfs -qfK -m {XFS_FEATURES} /dev/drbd0; mount -o {xfs} /dev/drbd0 $POOL"
    )
}
