#!/usr/bin/env bash
# Tests on a real appliance and in a real cluster what was only simulated: lab/validate-on-hardware.md.
#
# It changes only objects that it created: their names begin with rds-csi-validate-RUN, or are pvc-… of its own claims. It asks
# before each disruptive step, and --dry-run prints every command and runs none.
set -euo pipefail

run_id=$(date +%H%M%S)
prefix=rds-csi-validate-$run_id
# Seconds.
wait_for_pod=300
wait_for_reboot=900
# MiB of random data whose checksum must not change.
pattern_mib=256

dry_run='' assume_yes='' appliance='' directory='' parts='' class_fs='' class_block='' image=debian:bookworm-slim
btrfs='' server='' pool=/srv/rds-csi storage='' ctl='rds-csi ctl' cut='' mend='' vm_disk='' namespace=$prefix
passed=0 failed=0 noted=0 skipped=0

usage() {
    cat <<'HELP'
validate-on-hardware.sh [OPTIONS] [PART...]

Parts, in this order unless some are named:
  appliance    RouterOS' behaviour: errors, slots, sizes, conditions, the fence, overlapping scripts, access
  server       a Linux server: its own check, which also measures its disk
  life-cycle   a filesystem volume: create, write, expand, move to another node, delete
  snapshots    Linux: a volume in use is snapshotted, restored and cloned
  migration    an RWX block volume on two nodes, refused on a third; with KubeVirt a live migration with a checksum
  hotplug      eight volumes hotplugged into a VM at once, and some unplugged (needs KubeVirt and virtctl)
  removal      a claim that is deleted while it is in use
  network      an ordinary pod must not reach the storage address
  hosts        whether RouterOS accepts connections only from the configured hosts (appliance.restrictHosts)
  copies       RouterOS' ways to copy a disk and to end an export; only if it is named, as it may crash the appliance
  leader       the leading controller is killed while volumes are attached
  path-cut     the storage path is cut for 30 s under writes
  reboot       the appliance is rebooted under writes to several volumes
  power-cut    Linux: you cut the server's power under writes, and no acknowledged write is lost

Options:
  --appliance 'SSH COMMAND'  logs in to RouterOS, such as: 'ssh -i key rds-csi@10.0.0.2'
  --directory PATH           an existing directory on RouterOS, for test disks (not the driver's own)
  --server 'SSH COMMAND'     logs in to a Linux server as root, such as: 'ssh root@10.0.0.2'
  --pool PATH                the directory of the Linux server's pool [/srv/rds-csi]
  --storage ADDRESS          the appliance's storage address, for network, hosts and copies; its port is 4420
  --btrfs LABEL              for copies: the btrfs whose top is the first part of --directory
  --class-fs NAME            a StorageClass for filesystem volumes
  --class-block NAME         a StorageClass for RWX block volumes, with sameVmCheck: "false"
  --image IMAGE              a small image with sh, dd, sha256sum [debian:bookworm-slim]
  --vm-disk IMAGE            a containerDisk with a guest, for the parts with KubeVirt
  --ctl 'COMMAND'            runs rds-csi ctl [rds-csi ctl]
  --cut 'COMMAND'            cuts the storage path; without it the script asks you to do it
  --mend 'COMMAND'           restores the storage path
  --yes                      do not ask (you have read the commands with --dry-run)
  --dry-run                  print every command, run none
The exit status is 1 if a check failed. NOTE lines are facts to record; they do not affect it.
HELP
}

die() { printf 'validate: %s\n' "$*" >&2; exit 2; }
say() { printf '%s\n' "$*"; }
pass() { passed=$((passed + 1)); say "PASS  $*"; }
fail() { failed=$((failed + 1)); say "FAIL  $*"; }
note() { noted=$((noted + 1)); say "NOTE  $*"; }
skip() { skipped=$((skipped + 1)); say "SKIP  $*"; }

# run COMMAND...: prints the command and runs it.
run() {
    printf '  $ %s\n' "$(printf '%q ' "$@")" >&2
    [ -n "$dry_run" ] || "$@"
}

# destructive WHAT: asks before a disruptive step; fails if it is not confirmed.
destructive() {
    say "DISRUPTS  $1"
    { [ -n "$dry_run" ] || [ -n "$assume_yes" ]; } && return 0
    local typed=''
    read -r -p "  type yes to continue: " typed || true
    [ "$typed" = yes ] && return 0
    skip "$1: not confirmed"
    return 1
}

# routeros SCRIPT: runs it on the appliance and prints its output on both streams. The exit status is ignored.
routeros() {
    printf '  > %s\n' "$1" >&2
    [ -n "$dry_run" ] && return 0
    # The command is split into words on purpose; the script is one argument.
    # shellcheck disable=SC2086
    $appliance "$1" </dev/null 2>&1 | tr -d '\r' || true
}

# check_answer WHAT SCRIPT PATTERN: passes if the appliance's answer matches the pattern.
check_answer() {
    local answer
    answer=$(routeros "$2")
    [ -n "$dry_run" ] && return 0
    if grep -Eq -- "$3" <<<"$answer"; then pass "$1"; else fail "$1; answer: $(head -c 300 <<<"$answer")"; fi
}

# note_answer WHAT SCRIPT: prints the appliance's answer as a NOTE.
note_answer() {
    local answer
    answer=$(routeros "$2")
    [ -n "$dry_run" ] || note "$1: $(tr '\n' ' ' <<<"$answer" | head -c 400)"
}

# on_server SCRIPT: runs it in the Linux server's shell.
on_server() {
    printf '  # %s\n' "$1" >&2
    # shellcheck disable=SC2086
    [ -n "$dry_run" ] || $server "$1" </dev/null
}

# check WHAT COMMAND...: passes if the command succeeds.
check() {
    if "${@:2}"; then [ -n "$dry_run" ] || pass "$1"; else fail "$1"; fi
}

kube() { run kubectl --namespace "$namespace" "$@"; }

# until_true SECONDS WHAT COMMAND...: retries the command until it succeeds.
until_true() {
    local seconds=$1 what=$2 end
    shift 2
    printf '  (until: %s)\n' "$*" >&2
    [ -n "$dry_run" ] && return 0
    end=$((SECONDS + seconds))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || { fail "$what: not within $seconds s"; return 1; }
        sleep 2
    done
    pass "$what"
}

# ---- RouterOS ---------------------------------------------------------------------------------------------------

# The driver does not treat disks with such names as volumes.
disk=$prefix file='' appliance_is_used=''

part_appliance() {
    if [ -z "$appliance" ] || [ -z "$directory" ]; then
        skip "appliance: --appliance and --directory are needed"
        return 0
    fi
    file=$directory/$disk.img
    local path=${file#/}
    note_answer "version" ':put [/system resource get version]'
    check_answer ":serialize is supported (RouterOS 7.21 or newer)" \
        ':put [:serialize to=json value="1" options=json.no-string-conversion]' '^"1"$'
    note_answer "message and streams of an error" ':error "rds-csi-words"'
    note_exit_status
    destructive "creates disks $disk… of 64 MiB in $directory, and the script object $prefix" || return 0
    appliance_is_used=yes
    appliance_slots
    appliance_disks "$path"
    appliance_fence
    appliance_access
    appliance_clear
    appliance_is_used=''
}

note_exit_status() {
    printf '  > %s\n' ':error "x"  (exit status)' >&2
    [ -n "$dry_run" ] && return 0
    local status=0
    # shellcheck disable=SC2086
    $appliance ':error "x"' </dev/null >/dev/null 2>&1 || status=$?
    note "exit status of an error: $status"
}

# slot_of LENGTH: a slot name of this run with that many characters.
slot_of() {
    local filler=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx
    printf '%s' "$disk-${filler:0:$(($1 - ${#disk} - 1))}"
}

# The driver's new disks have slots of 32 characters; those of the Go driver and of earlier releases have 40.
appliance_slots() {
    local length slot add
    for length in 32 40; do
        slot=$(slot_of "$length")
        add="/disk add type=file file-path=\"$directory/$slot.img\" file-size=67108864 slot=\"$slot\" mount-filesystem=no; \
:put [/disk get [find where file-path=\"$directory/$slot.img\"] slot]"
        if [ "$length" = 32 ]; then
            check_answer "a slot of 32 characters is stored completely" "$add" "^$slot\$"
        else
            note_answer "a slot of 40 characters, $slot, is stored as" "$add"
        fi
    done
}

appliance_disks() {
    local path=$1 both="slot=\"$disk\" and file-path=\"$file\"" nothing='slot="rds-csi-validate-nothing"'
    check_answer "a disk is added" "/disk add type=file file-path=\"$file\" file-size=67108864 slot=\"$disk\" mount-filesystem=no \
compress=no nvme-tcp-export=yes nvme-tcp-server-port=4420 nvme-tcp-server-nqn=\"nqn.2000-02.com.mikrotik:$disk\"; \
:put done" '^done$'
    check_answer "its size is exact" ":put [/disk get [find where slot=\"$disk\"] size]" '^67 ?108 ?864$'
    check_answer "'and' joins conditions" ":put [:len [/disk find where $both]]" '^1$'
    check_answer "'or' joins conditions" ":put [:len [/disk find where $nothing or slot=\"$disk\"]]" '^1$'
    check_answer "one script lists files and disks" "{ :put [:serialize to=json value=[/file print as-value proplist=name \
where name=\"$path\" or name=\"nothing\"] options=json.no-string-conversion]; :put \"and\"; :put [:serialize to=json \
value=[/disk print detail as-value where $nothing or slot=\"$disk\" or file-path=\"$file\"] \
options=json.no-string-conversion] }" '"slot":"'"$disk"'"'
    note_answer "disks that match a path without its leading slash" ":put [:len [/disk find where file-path=\"$path\"]]"
    check_answer "a pattern finds files" ":put [:len [/file find where name~\"$path\"]]" '^1$'
    note_answer "set without a matching disk" "/disk set [find where $nothing] mount-filesystem=no; :put done"
    note_answer "remove without a matching disk" "/disk remove [find where $nothing]; :put done"
    check_answer "an exported disk can be expanded" "/disk set [find where $both] file-size=134217728; :put \
[/disk get [find where slot=\"$disk\"] size]" '^134 ?217 ?728$'
    check_answer "a second disk with the same file is refused" "/disk add type=file file-path=\"$file\" file-size=67108864 \
slot=\"$disk-b\"; :put done" 'exists|failure'
    check_answer "removing the disk leaves its file" "/disk remove [find where $both]; :put [:len [/file find where \
name=\"$path\"]]" '^1$'
    check_answer "the file is removed" "/file remove [find where name=\"$path\"]; :put [:len [/file find where \
name=\"$path\"]]" '^0$'
    note_answer "the default of mount-filesystem" "/disk add type=file file-path=\"$file\" file-size=67108864 \
slot=\"$disk\"; :put [/disk get [find where slot=\"$disk\"] mount-filesystem]"
}

# fence_change NUMBER [DELAY]: the driver's fence script, under another name. During the delay, other scripts can store
# their number.
fence_change() {
    printf '%s' "{ :local f [:tonum [/system script get [find where name=\"$prefix\"] source]]; \
:if ([:typeof \$f] != \"num\") do={ :error \"fence unreadable\" }; \
:if ($1 <= \$f) do={ :error \"stale fence \$f\" }; \
/system script set [find where name=\"$prefix\"] source=\"$1\"; ${2:+:delay $2; }\
:local g [:tonum [/system script get [find where name=\"$prefix\"] source]]; \
:if (\$g != $1) do={ :error \"stale fence \$g\" }; :put done }"
}

appliance_fence() {
    check_answer "a script object stores a number" "/system script add name=\"$prefix\" source=\"0\"; :put [:typeof [:tonum \
[/system script get [find where name=\"$prefix\"] source]]]" '^num$'
    check_answer "a greater number is accepted" "$(fence_change 30064771073)" '^done$'
    check_answer "the same number is refused" "$(fence_change 30064771073)" 'stale fence 30064771073'
    check_answer "a smaller number is refused" "$(fence_change 30064771072)" 'stale fence 30064771073'
    appliance_overlap
}

# A script stores its number and waits; another one stores a greater number meanwhile. The first has to detect that.
appliance_overlap() {
    local answer
    answer=$(mktemp)
    routeros "$(fence_change 30064771080 4s)" >"$answer" &
    run sleep 1
    routeros "$(fence_change 30064771090)" >/dev/null
    wait
    if [ -n "$dry_run" ]; then
        :
    elif grep -q 'stale fence 30064771090' "$answer"; then
        pass "scripts of two sessions overlap, and the one with the lower number stops"
    elif grep -q '^done$' "$answer"; then
        note "scripts of two sessions do not overlap: the second one waited"
    else
        skip "overlapping scripts: $(head -c 300 "$answer")"
    fi
    rm -f "$answer"
}

appliance_access() {
    local host=nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001
    note_answer "allow-host-name accepts a host NQN" "/disk set [find where slot=\"$disk\"] \
nvme-tcp-server-allow-host-name=\"$host\"; :put [/disk get [find where slot=\"$disk\"] nvme-tcp-server-allow-host-name]"
    note_answer "allow-host-name accepts two" "/disk set [find where slot=\"$disk\"] \
nvme-tcp-server-allow-host-name=\"$host,$host\"; :put [/disk get [find where slot=\"$disk\"] \
nvme-tcp-server-allow-host-name]"
}

# Full names, never patterns: no other object can match.
appliance_clear() {
    local slot name
    for slot in "$disk" "$disk-b" "$(slot_of 32)" "$(slot_of 40)"; do
        routeros "/disk remove [find where slot=\"$slot\" and type=\"file\"]" >/dev/null
        name=$directory/$slot.img
        # The appliance may have truncated the slot.
        routeros "/disk remove [find where file-path=\"$name\" and type=\"file\"]" >/dev/null
        routeros "/file remove [find where name=\"${name#/}\"]" >/dev/null
    done
    routeros "/system script remove [find where name=\"$prefix\"]" >/dev/null
    check_answer "all disks, files and scripts of this run are removed" ":put ([:len [/disk find where slot~\"$prefix\"]] + [:len [/file find where \
name~\"$prefix\"]] + [:len [/system script find where name~\"$prefix\"]])" '^0$'
}

# ---- a Linux server ---------------------------------------------------------------------------------------------

# note_server WHAT SCRIPT: prints the script's output as a NOTE.
note_server() {
    local answer
    answer=$(on_server "$2") || { fail "$1"; return 0; }
    [ -n "$dry_run" ] || note "$1: $(tr -s '\n ' ' ' <<<"$answer" | head -c 400)"
}

part_server() {
    [ -n "$server" ] || { skip "server: --server is needed"; return 0; }
    check "the server's own check finds no fault" on_server 'rds-csi storage-server check'
    note_server "kernel" 'uname -srm'
    note_server "the pool's file system" "findmnt --noheadings --output SOURCE,FSTYPE,OPTIONS --target $pool"
}

# ---- the cluster ------------------------------------------------------------------------------------------------

namespace_is_made=''
make_namespace() {
    [ -n "$namespace_is_made" ] && return 0
    destructive "creates the namespace $namespace with claims, pods and VMs; deletes it at the end" || return 1
    # An existing namespace must not be deleted at the end, so this fails.
    run kubectl create namespace "$namespace" || return 1
    run kubectl label namespace "$namespace" pod-security.kubernetes.io/enforce=privileged
    namespace_is_made=yes
}

apply() {
    printf '%s\n' "$1" | sed 's/^/  | /' >&2
    [ -n "$dry_run" ] && return 0
    printf '%s\n' "$1" | kubectl --namespace "$namespace" apply -f - >/dev/null
}

# claim NAME CLASS MODE VOLUME_MODE SIZE [DATA_SOURCE]
claim() {
    apply "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1}
spec: {storageClassName: $2, accessModes: [$3], volumeMode: $4, resources: {requests: {storage: $5}}${6:+, dataSource: $6}}"
}

# The shells in the pods expand these.
# shellcheck disable=SC2016
count_and_sync='i=0; while i=$((i+1)); do echo $i >/data/count && sync || exit 1; echo $i; sleep 1; done'
# shellcheck disable=SC2016
check_and_see_growth='cd /data && sha256sum -c sum && [ "$(df -k . | tail -1 | tr -s " " | cut -d" " -f2)" -gt 1500000 ]'

# pod NAME CLAIM NODE SCRIPT: a filesystem volume at /data.
pod() { pod_with "$1" "$3" "$4" "volumeMounts: [{name: data, mountPath: /data}]" "$2"; }
# block_pod NAME CLAIM NODE SCRIPT: a block volume at /dev/data.
block_pod() { pod_with "$1" "$3" "$4" "volumeDevices: [{name: data, devicePath: /dev/data}]" "$2"; }

pod_with() {
    apply "apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 5
  nodeSelector: {kubernetes.io/hostname: $2}
  containers:
    - name: main
      image: $image
      command: [sh, -c, '$3']
      $4
  volumes: [{name: data, persistentVolumeClaim: {claimName: $5}}]"
}

finished() { until_true "$wait_for_pod" "$2" kubectl --namespace "$namespace" wait --for=jsonpath='{.status.phase}'=Succeeded "pod/$1" --timeout=1s; }
running() { until_true "$wait_for_pod" "$2" kubectl --namespace "$namespace" wait --for=jsonpath='{.status.phase}'=Running "pod/$1" --timeout=1s; }
remove() { kube delete --ignore-not-found --wait --timeout=300s "$@"; }

# volume_of CLAIM: the volume's handle, which is also in its file's name.
volume_of() {
    [ -n "$dry_run" ] && { printf 'pvc-OF-%s' "$1"; return 0; }
    local volume
    volume=$(kubectl --namespace "$namespace" get pvc "$1" -o jsonpath='{.spec.volumeName}')
    kubectl get pv "$volume" -o jsonpath='{.spec.csi.volumeHandle}'
}

# gone_from_ledger VOLUME WHAT
gone_from_ledger() {
    # A list without the volume is a success; a failed command is not.
    until_true 120 "$2" sh -c "all=\$($ctl volumes -o json) && case \$all in *$1*) false ;; esac"
    if [ -n "$appliance" ]; then
        check_answer "$1 is deleted on the appliance" ":put ([:len [/disk find where file-path~\"$1\"]] + [:len [/file find where \
name~\"$1\"]])" '^0$'
    elif [ -n "$server" ]; then
        check "$1 is deleted on the server" on_server "found=\$(find $pool -name '*$1*.img') && [ -z \"\$found\" ]"
    fi
}

nodes=()
find_nodes() {
    if [ -n "$dry_run" ]; then nodes=(NODE-A NODE-B NODE-C); return 0; fi
    mapfile -t nodes < <(kubectl get csinodes -o json |
        jq -r '.items[] | select(any(.spec.drivers[]?; .name == "rds.csi.srvlab.io")) | .metadata.name')
}

part_life_cycle() {
    [ -n "$class_fs" ] || { skip "life-cycle: --class-fs is needed"; return 0; }
    make_namespace || return 0
    claim life "$class_fs" ReadWriteOnce Filesystem 1Gi
    pod life-write life "${nodes[0]}" "dd if=/dev/urandom of=/data/f bs=1M count=$pattern_mib conv=fsync && cd /data && sha256sum f >sum && sync"
    finished life-write "a filesystem volume is created, mounted and written"
    local volume
    volume=$(volume_of life)
    kube patch pvc life --type=merge -p '{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}'
    remove pod life-write
    pod life-read life "${nodes[1]:-${nodes[0]}}" "$check_and_see_growth"
    finished life-read "another node reads the same data, and the volume is expanded"
    remove pod life-read
    remove pvc life
    gone_from_ledger "$volume" "the volume of a deleted claim is deleted"
}

part_snapshots() {
    if [ -z "$class_fs" ] || [ -z "$server" ]; then
        skip "snapshots: --class-fs and --server are needed"
        return 0
    fi
    make_namespace || return 0
    claim origin "$class_fs" ReadWriteOnce Filesystem 1Gi
    pod origin origin "${nodes[0]}" "cd /data && dd if=/dev/urandom of=f bs=1M count=$pattern_mib && sha256sum f >sum && $count_and_sync"
    until_true "$wait_for_pod" "a pod has written its data, and keeps writing" still_writes origin || return 0
    apply "apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: origin}
spec: {source: {persistentVolumeClaimName: origin}}"
    claim restored "$class_fs" ReadWriteOnce Filesystem 1Gi '{apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: origin}'
    claim cloned "$class_fs" ReadWriteOnce Filesystem 1Gi '{kind: PersistentVolumeClaim, name: origin}'
    local copy
    for copy in restored cloned; do
        pod $copy $copy "${nodes[1]:-${nodes[0]}}" 'cd /data && sha256sum -c sum'
        finished $copy "the $copy volume has the data"
    done
    until_true 60 "the pod keeps writing" still_writes origin
    remove pod origin restored cloned
    remove volumesnapshot origin
    remove pvc origin restored cloned
}

part_migration() {
    [ -n "$class_block" ] || { skip "migration: --class-block is needed"; return 0; }
    [ "${#nodes[@]}" -ge 2 ] || { skip "migration: two nodes with the driver are needed"; return 0; }
    make_namespace || return 0
    claim move "$class_block" ReadWriteMany Block 1Gi
    block_pod move-write move "${nodes[0]}" "dd if=/dev/urandom of=/dev/data bs=1M count=$pattern_mib oflag=direct && dd if=/dev/data bs=1M count=$pattern_mib | sha256sum && sleep 3600"
    running move-write "an RWX block volume is attached to a first node"
    until_true "$wait_for_pod" "the first node has written its data" checksum_in_log move-write
    local written read
    written=$(checksum_in_log move-write)
    block_pod move-second move "${nodes[1]}" 'sleep 3600'
    # These pods belong to no VM: only a class with sameVmCheck "false" allows them on two nodes.
    running move-second "it is also attached to a second node"
    run sh -c "$ctl migrations"
    if [ "${#nodes[@]}" -ge 3 ]; then
        block_pod move-third move "${nodes[2]}" 'sleep 3600'
        until_true 120 "a third node is refused" sh -c "kubectl --namespace $namespace get events | grep -q FailedAttachVolume"
        remove pod move-third
    fi
    remove pod move-write
    block_pod move-read move "${nodes[1]}" "dd if=/dev/data bs=1M count=$pattern_mib | sha256sum"
    finished move-read "the second node reads after the first one is detached"
    read=$(checksum_in_log move-read)
    check "the second node has the first one's data" are_same "$written" "$read"
    run sh -c "$ctl migrations"
    remove pod move-second move-read
    with_kubevirt || { remove pvc move; return 0; }
    live_migration
    remove pvc move
}

with_kubevirt() {
    [ -n "$vm_disk" ] || { skip "live migration and hotplug: --vm-disk is needed"; return 1; }
}

# A VM with the claim `move` as its second disk.
vm() {
    apply "apiVersion: kubevirt.io/v1
kind: VirtualMachine
metadata: {name: $1}
spec:
  runStrategy: Always
  template:
    spec:
      domain:
        memory: {guest: 512Mi}
        devices:
          disks: [{name: root, disk: {bus: virtio}}, {name: data, disk: {bus: virtio}}]
          interfaces: [{name: default, masquerade: {}}]
      networks: [{name: default, pod: {}}]
      volumes:
        - {name: root, containerDisk: {image: $vm_disk}}
        - {name: data, persistentVolumeClaim: {claimName: $2}}"
}

live_migration() {
    vm move-vm move
    until_true "$wait_for_pod" "a VM runs on the volume" kubectl --namespace "$namespace" wait --for=condition=Ready vmi/move-vm --timeout=1s
    local before sum
    before=$(checksum_by_pod)
    apply "apiVersion: kubevirt.io/v1
kind: VirtualMachineInstanceMigration
metadata: {name: move-vm-1}
spec: {vmiName: move-vm}"
    until_true 900 "KubeVirt reports a successful migration" kubectl --namespace "$namespace" wait --for=jsonpath='{.status.phase}'=Succeeded vmim/move-vm-1 --timeout=1s
    run sh -c "$ctl migrations"
    kube delete vm move-vm --wait
    sum=$(checksum_by_pod)
    check "the data disk is unchanged" are_same "$before" "$sum"
}

# checksum_in_log POD: fails if the pod has printed none.
checksum_in_log() { [ -n "$dry_run" ] || kubectl --namespace "$namespace" logs "$1" | grep -Eo '[0-9a-f]{64}'; }

are_same() { [ -n "$dry_run" ] || { [ -n "$1" ] && [ "$1" = "$2" ]; }; }

# The checksum of the random data, read on the node of the running VM, or on any node if there is none.
checksum_by_pod() {
    local node=${nodes[0]}
    if [ -z "$dry_run" ]; then
        node=$(kubectl --namespace "$namespace" get vmi move-vm -o jsonpath='{.status.nodeName}' 2>/dev/null || true)
        node=${node:-${nodes[0]}}
    fi
    block_pod move-sum move "$node" "dd if=/dev/data bs=1M count=$pattern_mib 2>/dev/null | sha256sum" >&2
    finished move-sum "the data is read" >&2
    checksum_in_log move-sum
    remove pod move-sum >&2
}

# is_undisturbed VM
is_undisturbed() {
    local paused errors
    paused=$(kube get vmi "$1" -o jsonpath='{.status.conditions[?(@.type=="Paused")].reason}') &&
        errors=$(kube get events --field-selector "reason=IOerror,involvedObject.name=$1" -o name) &&
        [ -z "$paused$errors" ]
}

part_hotplug() {
    [ -n "$class_block" ] || { skip "hotplug: --class-block is needed"; return 0; }
    with_kubevirt || return 0
    make_namespace || return 0
    local number
    claim plug-root "$class_block" ReadWriteMany Block 1Gi
    vm plug-vm plug-root
    until_true "$wait_for_pod" "a VM runs" kubectl --namespace "$namespace" wait --for=condition=Ready vmi/plug-vm --timeout=1s
    for number in 1 2 3 4 5 6 7 8; do claim "plug-$number" "$class_block" ReadWriteMany Block 1Gi; done
    for number in 1 2 3 4 5 6 7 8; do run virtctl --namespace "$namespace" addvolume plug-vm --volume-name="plug-$number" & done
    wait
    until_true "$wait_for_pod" "eight volumes are Ready" sh -c "[ \$(kubectl --namespace $namespace get vmi plug-vm -o json | jq '[.status.volumeStatus[] | select(.hotplugVolume and .phase == \"Ready\")] | length') = 8 ]"
    for number in 1 2 3 4; do run virtctl --namespace "$namespace" removevolume plug-vm --volume-name="plug-$number" & done
    wait
    until_true "$wait_for_pod" "four volumes remain, and are Ready" sh -c "[ \$(kubectl --namespace $namespace get vmi plug-vm -o json | jq '[.status.volumeStatus[] | select(.hotplugVolume and .phase == \"Ready\")] | length') = 4 ]"
    check "the VM is not paused, and KubeVirt has reported no I/O error" is_undisturbed plug-vm
    kube delete vm plug-vm --wait
    remove pvc plug-root plug-1 plug-2 plug-3 plug-4 plug-5 plug-6 plug-7 plug-8
}

part_removal() {
    [ -n "$class_fs" ] || { skip "removal: --class-fs is needed"; return 0; }
    make_namespace || return 0
    claim held "$class_fs" ReadWriteOnce Filesystem 1Gi
    pod held held "${nodes[0]}" 'sleep 3600'
    running held "a pod uses a volume"
    local volume
    volume=$(volume_of held)
    kube delete pvc held --wait=false
    run sleep 20
    until_true 5 "the volume exists while it is in use" sh -c "$ctl volume $volume"
    remove pod held
    gone_from_ledger "$volume" "the volume is deleted once it is not in use"
}

# writer NAME: a pod that writes and syncs a counter each second, until a write fails.
writer() {
    claim "$1" "$class_fs" ReadWriteOnce Filesystem 1Gi
    pod "$1" "$1" "${nodes[0]}" "$count_and_sync"
    running "$1" "a pod writes"
}

# still_writes NAME: whether its counter increases.
still_writes() {
    local before after
    before=$(kubectl --namespace "$namespace" logs --tail=1 "$1") || return 1
    sleep 10
    after=$(kubectl --namespace "$namespace" logs --tail=1 "$1")
    [ "${after:-0}" -gt "${before:-0}" ]
}

part_network() {
    [ -n "$storage" ] || { skip "network: --storage is needed"; return 0; }
    make_namespace || return 0
    # Without the host's network and without privileges, like any user's pod.
    apply "apiVersion: v1
kind: Pod
metadata: {name: storage-test}
spec:
  restartPolicy: Never
  containers:
    - {name: main, image: $image, command: [bash, -c, '! timeout 5 bash -c \"exec 3<>/dev/tcp/$storage/4420\"']}"
    finished storage-test "an ordinary pod cannot reach the storage port (docs/network-policy.md has policies that block it)" || true
    remove pod storage-test
}

# can_connect HOST NAMES: whether a host with that NQN can connect to the test disk while the appliance allows these names.
can_connect() {
    routeros "/disk set [find where slot=\"$disk\"] nvme-tcp-server-allow-host-name=\"$2\"" >/dev/null
    printf '  (connects as %s; allowed: %s)\n' "$1" "$2" >&2
    [ -n "$dry_run" ] && return 0
    # The shell in the pod expands this.
    # shellcheck disable=SC2016
    kubectl --namespace "$namespace" exec host -- sh -c 'exec 3<>/dev/nvme-fabrics && printf "%s" "$1" >&3 &&
        number=$(head -c 64 <&3 | sed "s/instance=\([0-9]*\).*/\1/") && echo 1 >"/sys/class/nvme/nvme$number/delete_controller"' \
        sh "transport=tcp,traddr=$storage,trsvcid=4420,nqn=nqn.2000-02.com.mikrotik:$disk,hostnqn=$1" >/dev/null 2>&1
}

# expect_connection yes|no HOST NAMES WHAT
expect_connection() {
    local found=no
    can_connect "$2" "$3" && found=yes
    if [ -n "$dry_run" ]; then
        :
    elif [ "$found" = "$1" ]; then
        pass "$4"
    else
        fail "not true: $4; keep appliance.restrictHosts off"
    fi
}

start_host_pod() {
    apply "apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  hostNetwork: true
  nodeSelector: {kubernetes.io/hostname: ${nodes[0]}}
  containers:
    - name: main
      image: $image
      command: [sleep, '3600']
      securityContext: {privileged: true}
      volumeMounts: [{name: dev, mountPath: /dev}]
  volumes: [{name: dev, hostPath: {path: /dev}}]"
    running host "a privileged pod runs"
}

part_hosts() {
    if [ -z "$appliance" ] || [ -z "$directory" ] || [ -z "$storage" ]; then
        skip "hosts: --appliance, --directory and --storage are needed"
        return 0
    fi
    local a=nqn.2014-08.org.example:rds-csi-validate-a b=nqn.2014-08.org.example:rds-csi-validate-b
    make_namespace || return 0
    destructive "creates a disk $disk of 64 MiB, and connects the node ${nodes[0]} to it from a privileged pod" || return 0
    appliance_is_used=yes
    file=$directory/$disk.img
    routeros "/disk add type=file file-path=\"$file\" file-size=67108864 slot=\"$disk\" mount-filesystem=no \
nvme-tcp-export=yes nvme-tcp-server-port=4420 nvme-tcp-server-nqn=\"nqn.2000-02.com.mikrotik:$disk\"" >/dev/null
    start_host_pod || return 0
    expect_connection yes "$a" "" "without allow-host-name any host can connect"
    expect_connection yes "$a" "$a" "an allowed host can connect"
    expect_connection no "$b" "$a" "another host is refused"
    expect_connection yes "$b" "$a,$b" "two hosts can be allowed"
    remove pod host
    appliance_clear
    appliance_is_used=''
}

part_leader() {
    [ -n "$class_fs" ] || { skip "leader: --class-fs is needed"; return 0; }
    make_namespace || return 0
    writer during-leader
    destructive "kills the leading controller's pod" || return 0
    local leader=LEADER
    # shellcheck disable=SC2086
    [ -n "$dry_run" ] || leader=$($ctl status -o json | jq -r '.leader_id as $id | .replicas[] | select(.id == $id) | .name')
    run kubectl delete pod --all-namespaces --field-selector "metadata.name=$leader" --grace-period=0 --force
    claim after-leader "$class_fs" ReadWriteOnce Filesystem 1Gi
    pod after-leader after-leader "${nodes[0]}" 'sync'
    finished after-leader "a volume is created and attached after the leader was killed"
    until_true 60 "the pod keeps writing" still_writes during-leader
    run sh -c "$ctl status"
    remove pod during-leader after-leader
    remove pvc during-leader after-leader
}

part_path_cut() {
    [ -n "$class_fs" ] || { skip "path-cut: --class-fs is needed"; return 0; }
    make_namespace || return 0
    writer during-cut
    destructive "cuts the storage path for 30 s: I/O to every volume on the affected nodes waits" || return 0
    if [ -n "$cut" ]; then run sh -c "$cut"; else by_hand "cut the storage path of ${nodes[0]} now"; fi
    run sleep 30
    if [ -n "$mend" ]; then run sh -c "$mend"; else by_hand "restore the storage path now"; fi
    until_true 120 "the pod keeps writing after a cut of 30 s" still_writes during-cut
    remove pod during-cut
    remove pvc during-cut
}

# uuids POD: the UUIDs of all NVMe namespaces of the pod's node. A node removes a device whose UUID has changed.
uuids() { kubectl --namespace "$namespace" exec "$1" -- sh -c 'cat /sys/block/nvme*/uuid | sort'; }

boot_id='cat /proc/sys/kernel/random/boot_id'

# has_booted_since BOOT_ID: whether the Linux server answers, and has booted again.
has_booted_since() {
    local now
    now=$(on_server "$boot_id") && [ "$now" != "$1" ]
}

reboot_appliance() {
    local before
    # The reboot closes the SSH connection.
    if [ -n "$server" ]; then
        before=$(on_server "$boot_id") || return 1
        on_server 'systemctl reboot' || true
        until_true "$wait_for_reboot" "the server is back" has_booted_since "$before"
    else
        routeros '/system reboot' >/dev/null || true
        run sleep 30
        # shellcheck disable=SC2086
        until_true "$wait_for_reboot" "the appliance is back" $appliance ':put ok'
    fi
}

part_reboot() {
    if [ -z "$class_fs" ] || [ -z "$appliance$server" ]; then
        skip "reboot: --class-fs is needed, and --appliance or --server"
        return 0
    fi
    make_namespace || return 0
    local writers="during-reboot-1 during-reboot-2 during-reboot-3 during-reboot-4" writer before='' after=''
    for writer in $writers; do writer "$writer"; done
    destructive "REBOOTS THE APPLIANCE: I/O to every volume on it waits until it is back, or fails for good" || return 0
    [ -n "$dry_run" ] || before=$(uuids during-reboot-1)
    reboot_appliance || return 1
    # The first exports may be back before the last ones: a node that is refused meanwhile may close its connection for good.
    for writer in $writers; do
        until_true 300 "$writer keeps writing after the reboot" still_writes "$writer" || true
    done
    if [ -z "$dry_run" ]; then
        after=$(uuids during-reboot-1 || true)
        if [ -n "$before" ] && [ "$before" = "$after" ]; then
            pass "the volumes' UUIDs are unchanged after the reboot"
        else
            fail "UUIDs before and after the reboot: $(tr '\n' ' ' <<<"$before"), $(tr '\n' ' ' <<<"$after")"
        fi
    fi
    run sh -c "$ctl status"
    for writer in $writers; do
        remove pod "$writer"
        remove pvc "$writer"
    done
}

# Both bypass the node's cache. The first writes each number to its own block, and prints it once it is durable. The second expects
# the first $1 numbers.
# shellcheck disable=SC2016
write_blocks='i=0; while echo $i | dd of=/data/blocks bs=4096 seek=$i conv=sync,notrunc,fsync oflag=direct 2>/dev/null; do i=$((i+1)); echo $i; done; exit 1'
# shellcheck disable=SC2016
check_blocks='[ "$(dd if=/data/blocks bs=4096 count=$1 iflag=direct | tr -d "\000" | sha256sum)" = "$(seq 0 $(($1 - 1)) | sha256sum)" ]'

part_power_cut() {
    if [ -z "$class_fs" ] || [ -z "$server" ]; then
        skip "power-cut: --class-fs and --server are needed"
        return 0
    fi
    make_namespace || return 0
    local before count=COUNT
    destructive "ASKS YOU TO CUT THE SERVER'S POWER: I/O to every volume on it waits until it is back" || return 0
    claim during-power-cut "$class_fs" ReadWriteOnce Filesystem 4Gi
    pod during-power-cut during-power-cut "${nodes[0]}" "$write_blocks"
    until_true "$wait_for_pod" "a pod writes" still_writes during-power-cut || return 0
    before=$(on_server "$boot_id") || return 1
    by_hand "pull the server's power cords, and start it again after 10 s"
    until_true "$wait_for_reboot" "the server is back" has_booted_since "$before" || return 0
    until_true 300 "the pod keeps writing after the power cut" still_writes during-power-cut || return 0
    [ -n "$dry_run" ] || count=$(kubectl --namespace "$namespace" logs --tail=1 during-power-cut)
    check "all $count acknowledged blocks have their data" kube exec during-power-cut -- sh -c "$check_blocks" sh "$count"
    remove pod during-power-cut
    remove pvc during-power-cut
}

by_hand() {
    say "DO  $1"
    { [ -n "$dry_run" ] || [ -n "$assume_yes" ]; } || read -r -p "  press Enter when it is done: " _ || true
}

clear_up() {
    [ -z "$copies_are_used" ] || copies_clear
    [ -z "$appliance_is_used" ] || appliance_clear
    [ -n "$namespace_is_made" ] || return 0
    run kubectl delete namespace "$namespace" --wait --timeout=600s
}

# ---- RouterOS' copies, and the end of an export -----------------------------------------------------------------

# The driver's trash needs only `probe_off_and_on`. The other probes decide whether it can get snapshots and a cut.
copies_are_used='' copy_bytes=$((1 << 30))
copy_disks=(source by-disk by-file live snapshot)

# The shell in the pod expands these.
# shellcheck disable=SC2016
{
    connected='exec 3<>/dev/nvme-fabrics; printf "%s" "$1,nqn=$2" >&3
        number=$(head -c 64 <&3 | sed "s/instance=\([0-9]*\).*/\1/"); trap "echo 1 >/sys/class/nvme/nvme$number/delete_controller || true" EXIT
        for _ in $(seq 30); do
            dev=$(grep -lsxF "$2" /sys/block/nvme*/device/subsysnqn | cut -d / -f 4 | grep -v c | head -n 1)
            [ ! -b "/dev/$dev" ] || break; sleep 1
        done; dev=/dev/$dev; test -b "$dev"'
    fill_and_sum="dd if=/dev/urandom of=\$dev bs=1M count=$pattern_mib iflag=fullblock oflag=direct status=none"
    sum="dd if=\$dev bs=1M count=$pattern_mib iflag=direct status=none | sha256sum"
    fill_and_sum="$fill_and_sum; $sum"
    # Block N gets the number N. /tmp/acknowledged has a line for each completed write.
    write_numbers='rm -f /tmp/stop; : >/tmp/acknowledged; n=0
        while [ ! -e /tmp/stop ] && [ $n -lt 20000 ] && printf "%-4095s\n" "block $n" |
            dd of=$dev bs=4096 seek=$n iflag=fullblock oflag=direct conv=fsync status=none; do echo $n >>/tmp/acknowledged; n=$((n + 1)); done'
    # The number of numbered blocks, and the highest number plus one. They differ if there is a hole.
    read_numbers='dd if=$dev bs=4096 count=20000 iflag=direct status=none | tr -d "\0" |
        awk "/^block / { count++; last = \$2 + 1 } END { print count + 0, last + 0 }"'
}

copy_nqn() { printf 'nqn.2000-02.com.mikrotik:%s' "$disk-$1"; }
copy_slot() { printf 'slot="%s"' "v$run_id-$1"; }
copy_file() {
    local top=${directory#/}
    case $1 in live | snapshot) printf '/%s/%s/disk.img' "${top%%/*}" "$disk-$1" ;; *) printf '%s/%s.img' "$directory" "$disk-$1" ;; esac
}

# add_copy_disk NAME [BYTES]: without a size, for a file that exists.
add_copy_disk() {
    routeros "/disk add type=file file-path=\"$(copy_file "$1")\" ${2:+file-size=$2 }$(copy_slot "$1") mount-filesystem=no compress=no \
nvme-tcp-export=yes nvme-tcp-server-port=4420 nvme-tcp-server-nqn=\"$(copy_nqn "$1")\""
}

# set_export NAME yes|no NAME_IN_NQN: as the driver's trash does it.
set_export() { routeros "/disk set [find where $(copy_slot "$1")] nvme-tcp-export=$2 nvme-tcp-server-nqn=\"$(copy_nqn "$3")\""; }

# on_disk NAME_IN_NQN SCRIPT: runs the script in the pod, with the disk connected as $dev. It prints nothing if that fails.
on_disk() {
    local options="transport=tcp,traddr=$storage,trsvcid=4420,ctrl_loss_tmo=10,reconnect_delay=2"
    kube exec host -- sh -ec "$connected; $2" sh "$options" "$(copy_nqn "$1")" || true
}

acknowledged() { kube exec host -- sh -c 'wc -l </tmp/acknowledged'; }
free_bytes() { local top=${directory#/}; routeros ":put [/disk get [find where mount-point=\"${top%%/*}\"] free]" | tr -dc 0-9; }
# same EXPECTED FOUND
same() { if [ -n "$1" ] && [ "$1" = "$2" ]; then echo "the same data"; else echo "OTHER DATA, or none"; fi; }
fact() { [ -n "$dry_run" ] || note "$*"; }

probe_off_and_on() {
    set_export source no marked
    set_export source yes source
    check "an export that is switched off and on has the same data, as the trash needs" test -n "$dry_run" -o "$(on_disk source "$sum")" = "$1"
}

probe_existing_file() {
    routeros "/disk remove [find where $(copy_slot source)]"
    fact "/disk add on an existing file answers: $(add_copy_disk source); the disk has $(same "$1" "$(on_disk source "$sum")")"
}

# probe_copy CHECKSUM NAME COMMAND
probe_copy() {
    local before begun=$SECONDS answer
    before=$(free_bytes)
    answer=$(routeros "$3" | tail -n 3 | tr '\n' ' ')
    fact "${3%% [s[]*} of 1 GiB: $((SECONDS - begun)) s, $(((${before:-0} - 10#0$(free_bytes)) >> 20)) MiB of space; it answers: $answer"
    [ "$2" = by-disk ] || add_copy_disk "$2"
    fact "the copy has $(same "$1" "$(on_disk "$2" "$sum")")"
}

probe_snapshot() {
    [ -n "$btrfs" ] || { skip "a snapshot under writes: --btrfs is needed"; return 0; }
    local before
    routeros "/disk/btrfs/subvolume/add name=\"$disk-live\" fs=\"$btrfs\""
    add_copy_disk live $copy_bytes
    on_disk live "$write_numbers" &
    run sleep 15
    before=$(acknowledged)
    note_answer "the snapshot's command" "/disk/btrfs/subvolume/add parent=\"$disk-live\" fs=\"$btrfs\" name=\"$disk-snapshot\""
    kube exec host -- touch /tmp/stop
    wait
    add_copy_disk snapshot
    fact "before the snapshot, $before writes were acknowledged. Its blocks and its highest block, which have to be equal and no fewer: \
$(on_disk snapshot "$read_numbers")"
}

probe_cut() {
    local at_cut
    on_disk by-disk "dd if=/dev/zero of=\$dev bs=1M count=100 oflag=direct status=none; $write_numbers" &
    run sleep 20
    set_export by-disk no by-disk
    at_cut=$(acknowledged)
    set_export by-disk yes after-cut
    run sleep 20
    kube exec host -- touch /tmp/stop
    wait
    fact "at the end of the export, $at_cut writes were acknowledged, and $(acknowledged) later. The disk's blocks and its highest block, \
of which a cut allows one more than at its end: $(on_disk after-cut "$read_numbers")"
}

copies_clear() {
    local name file
    for name in "${copy_disks[@]}"; do
        file=$(copy_file "$name")
        routeros "/disk remove [find where file-path=\"$file\" and type=\"file\"]; /file remove [find where name=\"${file#/}\"]" >/dev/null
    done
    for name in ${btrfs:+snapshot live}; do
        routeros "/disk/btrfs/subvolume/remove [find where name=\"$disk-$name\"]" >/dev/null
    done
    copies_are_used=''
    check_answer "all files of the copies are removed" ":put [:len [/file find where name~\"$prefix\"]]" '^0$'
}

part_copies() {
    if [ -z "$appliance" ] || [ -z "$directory" ] || [ -z "$storage" ]; then
        skip "copies: --appliance, --directory and --storage are needed"
        return 0
    fi
    make_namespace || return 0
    destructive "creates five disks of 1 GiB, copies them, and ends an export under a writer. Such changes may crash the appliance" || return 0
    start_host_pod || return 0
    copies_are_used=yes
    local checksum source by_file
    add_copy_disk source $copy_bytes
    add_copy_disk by-disk $copy_bytes
    checksum=$(on_disk source "$fill_and_sum")
    if [ -n "$checksum$dry_run" ]; then
        source=$(copy_file source) by_file=$(copy_file by-file)
        probe_off_and_on "$checksum"
        probe_copy "$checksum" by-disk "/disk/copy src=\"v$run_id-source\" dst=\"v$run_id-by-disk\""
        probe_copy "$checksum" by-file "/file/copy [find where name=\"${source#/}\"] name=\"${by_file#/}\""
        probe_existing_file "$checksum"
        probe_snapshot
        probe_cut
    else
        fail "the pod cannot write to a new disk"
    fi
    remove pod host
    copies_clear
}

# ---- main -------------------------------------------------------------------------------------------------------

for_routeros='appliance life-cycle migration hotplug removal network hosts leader path-cut reboot'
for_linux='server life-cycle snapshots migration hotplug removal network leader path-cut reboot power-cut'

value() { [ $# -ge 2 ] || die "$1 needs a value"; printf '%s' "$2"; }

while [ $# -gt 0 ]; do
    case $1 in
        --dry-run) dry_run=yes ;;
        --yes) assume_yes=yes ;;
        --help | -h) usage; exit 0 ;;
        --appliance) appliance=$(value "$@"); shift ;;
        --server) server=$(value "$@"); shift ;;
        --pool) pool=$(value "$@"); shift ;;
        --storage) storage=$(value "$@"); shift ;;
        --directory) directory=$(value "$@"); shift ;;
        --btrfs) btrfs=$(value "$@"); shift ;;
        --class-fs) class_fs=$(value "$@"); shift ;;
        --class-block) class_block=$(value "$@"); shift ;;
        --image) image=$(value "$@"); shift ;;
        --vm-disk) vm_disk=$(value "$@"); shift ;;
        --ctl) ctl=$(value "$@"); shift ;;
        --cut) cut=$(value "$@"); shift ;;
        --mend) mend=$(value "$@"); shift ;;
        *)
            [[ " $for_routeros $for_linux copies " == *" $1 "* ]] || die "unknown option or part: $1 (see --help)"
            parts="$parts $1"
            ;;
    esac
    shift
done
[[ $directory =~ ^(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*$ ]] || die "--directory must be an absolute path of letters, digits, '.', '_' and '-'"
[[ $pool =~ ^(/[A-Za-z0-9_-][A-Za-z0-9._-]*)+$ ]] || die "--pool must be an absolute path of letters, digits, '.', '_' and '-'"
[ -z "$appliance" ] || [ -z "$server" ] || die "give --appliance for RouterOS or --server for Linux, not both"
[[ $storage =~ ^[A-Za-z0-9.:-]*$ ]] || die "--storage must be an address without a port"
[[ $btrfs =~ ^[A-Za-z0-9._-]*$ ]] || die "--btrfs must be a label of letters, digits, '.', '_' and '-'"
[ -z "$server" ] || parts=${parts:-$for_linux}
parts=${parts:-$for_routeros}

case $parts in
    *life-cycle* | *snapshots* | *power-cut* | *migration* | *hotplug* | *removal* | *network* | *hosts* | *copies* | *leader* | *path-cut* | *reboot*)
        for tool in kubectl jq; do
            [ -n "$dry_run" ] || command -v "$tool" >/dev/null || die "$tool is needed for these parts"
        done
        # shellcheck disable=SC2086
        [ -n "$dry_run" ] || $ctl status >/dev/null || die "'$ctl status' failed: correct --ctl"
        find_nodes
        [ "${#nodes[@]}" -ge 1 ] || die "no node has the driver: check kubectl get csinodes"
        ;;
esac
trap clear_up EXIT
for part in $parts; do
    say ""
    say "== $part"
    # The other parts run even if one fails.
    "part_${part//-/_}" || fail "$part ended early"
done
say ""
say "passed $passed, failed $failed, noted $noted, skipped $skipped (run $run_id)"
[ "$failed" -eq 0 ]
