# Examines a node with busybox, and prints facts as lines `KEY WORDS`. It judges nothing. Each part runs only if its
# variable is set; a list has one item on each line. ROOT is where the node's files are.
IFS='
'

# The path on the node without symbolic links. The kernel would follow an absolute one out of ROOT.
resolve() {
    rest=$1/ real= links=0
    while [ -n "$rest" ]; do
        part=${rest%%/*} rest=${rest#*/}
        case $part in
        '' | .) ;;
        ..) real=${real%/*} ;;
        *)
            if [ -L "$ROOT$real/$part" ] && [ $((links += 1)) -le 40 ]; then
                target=$(readlink "$ROOT$real/$part")
                rest=$target/$rest
                case $target in /*) real= ;; esac
            else
                real=$real/$part
            fi
            ;;
        esac
    done
    echo "${real:-/}"
}

on_node() { echo "$ROOT$(resolve "$1")"; }

modules() {
    for directory in /lib /usr/lib /run/booted-system/kernel-modules/lib; do
        index=$(on_node "$directory/modules/$(uname -r)")
        [ ! -d "$index" ] || break
    done
    [ -d "$index" ] || echo "module-index none"
    if grep -qsx 1 "$ROOT/proc/sys/kernel/modules_disabled"; then echo "modules-disabled yes"; fi
    for name in $MODULES; do
        file="/$(echo "$name" | sed 's/[-_]/[-_]/g')\.ko"
        if [ -d "$ROOT/sys/module/$(echo "$name" | tr - _)" ] || grep -qsw "$name" "$ROOT/proc/filesystems"; then
            echo "in-kernel $name"
        fi
        if grep -qs "$file" "$(on_node "${index#"$ROOT"}/modules.builtin")"; then
            echo "in-kernel $name"
            echo "indexed $name"
        fi
        # The index can outlast the package.
        path=$(grep -s "^[^:]*$file" "$(on_node "${index#"$ROOT"}/modules.dep")" | head -n 1 | cut -d : -f 1)
        if [ -n "$path" ] && { [ -e "$index/$path" ] || [ -L "$index/$path" ]; }; then echo "indexed $name"; fi
    done
}

# Only a loaded module shows it for certain. Before that, the kernel's configuration does, where it can be read.
authentication() {
    if [ -d "$ROOT/sys/module/nvme_core" ]; then
        if [ -e "$ROOT/sys/bus/workqueue/devices/nvme-auth-wq" ]; then echo "nvme-authentication yes"; else echo "nvme-authentication no"; fi
        return
    fi
    { zcat "$ROOT/proc/config.gz" || cat "$(on_node "/boot/config-$(uname -r)")"; } 2>/dev/null | awk '
        /^CONFIG_NVME_TCP=/ { known = 1 } /^CONFIG_NVME_(HOST_)?AUTH=/ { found[$0 ~ /HOST/] = 1 } /CONFIG_NVME_HOST_AUTH/ { split_up = 1 }
        END { if (known) print "nvme-authentication", ((split_up ? found[1] : found[0]) ? "yes" : "no") }'
}

# The node's first process, and its mounts: this pod has them all read-only. Only the kernel's first PID namespace has its threads.
host() {
    [ -r "$ROOT/proc/1/comm" ] || return 0
    echo "init $(cat "$ROOT/proc/1/comm")"
    grep -qsx kthreadd "$ROOT/proc/2/comm" || echo "pid-namespace nested"
    [ ! -e "$(on_node /run/dbus/system_bus_socket)" ] || echo "system-bus yes"
    for path in /sys /dev /run/udev/rules.d; do
        awk -v path="$path" 'index(path "/", $5 "/") == 1 || $5 == "/" {
                if (length($5) >= longest) { longest = length($5); options = $6; for (i = 7; $i != "-"; i++); type = $(i + 1) } }
            END { if (options ~ /^ro/) print "read-only", path; if (path == "/dev" && type) print "dev-type", type }' "$ROOT/proc/1/mountinfo"
    done
}

# The ID is confidential, and a digest is enough to compare it.
machine_id() {
    id=$(cat "$(on_node /etc/machine-id)" 2>/dev/null | tr -d ' \n')
    case $id in '' | uninitialized) ;; *) echo "machine-id $(echo "$id" | sha256sum | cut -c 1-32)" ;; esac
}

# kubelet's directory is the one that has this pod's. The sources of the pod's mounts suggest one more.
kubelet() {
    mounted=$(cut -d ' ' -f 4 /proc/self/mountinfo | sed -n "s|/pods/$POD_UID/.*||p" | head -n 1)
    for directory in $KUBELET $mounted; do
        if [ -d "$(on_node "$directory/pods/$POD_UID")" ]; then echo "kubelet $directory"; fi
    done
}

# The files that match a path, whose last part may be a pattern.
matching() {
    for match in "$(on_node "${1%/*}")"/${1##*/}; do
        match=$(resolve "${match#"$ROOT"}")
        if [ -f "$ROOT$match" ] && [ -r "$ROOT$match" ]; then echo "$match"; fi
    done
}

# The rules of udev that activate LVM or md, and the driver's rule that hides its volumes from them.
udev() {
    for directory in /etc /run /lib /usr/lib; do
        for file in $(matching "$directory/udev/rules.d/*lvm*.rules") $(matching "$directory/udev/rules.d/*md*.rules"); do
            if grep -qs '^[^#]*LVM2_member' "$ROOT$file"; then echo "udev-activates LVM"; fi
            if grep -qs '^[^#]*linux_raid_member' "$ROOT$file"; then echo "udev-activates md"; fi
        done
    done
    # The first file of a name masks the others.
    for directory in /etc /run /lib /usr/lib; do
        file=$(on_node "$directory/udev/rules.d/59-rds-csi.rules")
        [ -e "$file" ] || continue
        if grep -qs '^[^#]*UDEV_DISABLE_PERSISTENT' "$file"; then echo "udev-rule $directory"; fi
        break
    done
}

imports() {
    awk '/^[ \t]*imports[ \t]*=/ { on = 1 } on { sub(/#.*/, ""); print } /\]/ { on = 0 }' "$ROOT$1" |
        tr "'" '"' | grep -o '"[^"]*"' | tr -d '"' | sed "s|^[^/]|${1%/*}/&|" |
        while read -r pattern; do matching "$pattern"; done
}

runtime() {
    echo "$RUNTIME" | while read -r pattern; do
        for main in $(matching "$pattern"); do
            echo "runtime-file $main"
            for file in $main $(imports "$main"); do
                awk '{ sub(/#.*/, ""); gsub(/[ \t\r"\047]/, "") } /^\[/ { table = $0 }
                    sub(/^device_ownership_from_security_context=/, "") { print "ownership", $0, table }' "$ROOT$file"
            done
        done
    done
}

# The directory that the ledger's will be created in, if it does not exist yet.
ledger() {
    directory=$(resolve "$LEDGER")
    while [ ! -e "$ROOT$directory" ]; do directory=${directory%/*}; done
    echo "ledger ${directory:-/}"
}

icmp_errors() {
    cat /proc/net/snmp /proc/net/snmp6 2>/dev/null | awk '
        /^Icmp:/ { if (column) sum += $column; else for (i = 1; i <= NF; i++) if ($i == "InDestUnreachs") column = i }
        /^Icmp6InDestUnreachs/ { sum += $2 } END { print sum + 0 }'
}

# A firewall's ICMP error and the reset from a port without a listener are both "refused". The kernel's counter tells them
# apart, if it rises at each attempt. It uses telnet because the builds of nc differ in flags and messages.
port() {
    icmp=yes
    for _ in 1 2 3; do
        before=$(icmp_errors)
        said=$(timeout "$CONNECT_SECONDS" telnet "$2" "$3" 2>&1 </dev/null >/dev/null)
        status=$?
        [ "$(icmp_errors)" != "$before" ] || icmp=no
        case $icmp$said in yes*refused*) ;; *) break ;; esac
    done 2>/dev/null
    echo "port-$1 $status icmp=$icmp $(echo "$said" | head -n 1)"
}

now_ms() {
    IFS=' .' read -r seconds hundredths _ </proc/uptime
    now=$((seconds * 1000 + (1$hundredths - 100) * 10))
}

# Whether a block device, given by its directory in sysfs, is connected by NVMe/TCP or lies on such a one.
is_remote() {
    if grep -qsx tcp "$1"/device/transport "$1"/../device/transport "$1"/device/nvme*/transport "$1"/../device/nvme*/transport; then return; fi
    for below in "$1"/slaves/*; do
        if [ -e "$below" ] && (is_remote "$below"); then return; fi
    done
    return 1
}

# The type of the file system that is mounted at DISK, unless that is on NVMe/TCP.
medium() {
    awk -v at="$DISK" '$5 == at { for (i = 7; $i != "-"; i++); found = $3 " " $(i + 1) " " $(i + 2) } END { print found }' /proc/self/mountinfo | {
        IFS=' ' read -r number type source
        # btrfs has a number of its own.
        if is_remote "/sys/dev/block/$number" || is_remote "/sys/class/block/${source##*/}"; then type=nvme-tcp; fi
        [ -z "$type" ] || echo "disk-medium $type"
    }
}

# The file has no name while it is written, so a kill leaves nothing.
disk() {
    file=$(mktemp "$DISK/.rds-csi-check.XXXXXX" 2>&1) || { echo "disk-error $file"; return; }
    exec 3>>"$file"
    rm "$file"
    now_ms
    end=$((now + 10000))
    for _ in $(seq 20); do
        printf '%4096s' '' >&3 || { echo "disk-error cannot write"; return; }
        now_ms
        begun=$now
        said=$(sync -d /proc/self/fd/3 2>&1) || { echo "disk-error $said"; return; }
        now_ms
        echo "sync-ms $((now - begun))"
        [ $now -lt $end ] || break
    done
}

# A missing program would look like a missing file or a closed port.
for program in awk cat cut grep head mktemp readlink rm sed seq sha256sum sync telnet timeout tr uname; do
    command -v $program >/dev/null || { echo "the image has no $program; use one with busybox"; exit 1; }
done
[ -z "$MODULES" ] || modules
[ -z "$ROOT" ] || machine_id
[ -z "$ROOT" ] || host
[ -z "$ROOT" ] || udev
[ -z "$ROOT" ] || authentication
[ -z "$KUBELET" ] || kubelet
[ -z "$RUNTIME" ] || runtime
[ -z "$LEDGER" ] || ledger
[ -z "$DISK" ] || medium
[ -z "$DISK" ] || disk
echo "$PORTS" | while IFS=' ' read -r name address number; do
    [ -z "$name" ] || port "$name" "$address" "$number"
done
echo end
