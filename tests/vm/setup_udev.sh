# shellcheck shell=bash
# For setup_udev.rs. RULE and COMMAND are those of the chart's init container.
set -ex
nqn=nqn.2000-02.com.example:4420
mapped=/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices/pvc-1/dev/pod

connect() {
    key=$(cat "/sys/kernel/config/nvmet/hosts/$nqn:node-a/dhchap_key" || true)
    host=hostnqn=$nqn:node-a,hostid=11111111-1111-4111-8111-111111111111${key:+,dhchap_secret=$key}
    echo "transport=tcp,traddr=10.0.0.2,trsvcid=4420,nqn=$nqn:volume,$host" >/dev/nvme-fabrics
    timeout 120 sh -c "until [ -b /dev/nvme?n1$1 ]; do sleep 0.2; done"
    disk=$(echo /dev/nvme?n1)
    udevadm wait --timeout=120 --settle "$disk" "$disk$1"
}

disconnect() {
    udevadm settle
    echo 1 | tee /sys/class/nvme/nvme*/delete_controller
    udevadm settle
}

put() { printf %b "$2" | dd of="$disk" oflag=seek_bytes seek="$1" conv=notrunc,fsync status=none; }

# has_type DEVICE TYPE
has_type() {
    found=$(udevadm info --query=property --property=ID_FS_TYPE --value "$1")
    test "$found" = "$2"
}

# The same for a loop device over it, as kubelet makes one.
loop_has_type() {
    mount --bind "$1" $mapped
    loop=$(losetup --find --show $mapped)
    udevadm settle
    has_type "$loop" "$2"
    losetup --detach "$loop"
    umount --lazy $mapped
}

# have_types OF_DISK OF_PARTITION
have_types() {
    connect p1
    has_type "$disk" "$1"
    has_type "${disk}p1" "$2"
    loop_has_type "$disk" "$1"
    disconnect
}

modprobe --all nvme-tcp loop
install -D /dev/null $mapped
connect ''
# A table with one partition of 4 MiB at 1 MiB.
test "$(blockdev --getss "$disk")" = 4096
put 450 '\x8e\0\0\0\0\x01\0\0\0\x04'
put 510 '\x55\xaa'
# LVM's label in the partition.
put $((2049 * 512)) 'LABELONE\x01\0\0\0\0\0\0\0\x85\xb0\xb0\x3c\x20\0\0\0LVM2 001aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa'
# md's superblock 1.2 on the whole disk: magic and version, its sector, its checksum.
put 4096 '\xfc\x4e\x2b\xa9\x01'
put 4240 '\x08'
put 4312 '\x05\x4f\x2b\xa9'
disconnect
have_types linux_raid_member LVM2_member

mkdir -p /run/udev/rules.d
setpriv --bounding-set=-all --no-new-privs sh -c "$COMMAND"
# udev looks for new rules before an event, unless it has done so in the last 3 s.
sleep 3
have_types '' ''
# Another driver's volume.
loop_has_type /dev/vda ext4
rm -r /run/udev/rules.d/59-rds-csi.rules /var/lib/kubelet
