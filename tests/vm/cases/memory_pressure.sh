# shellcheck shell=sh
# One round of memory_pressure.rs: writes 384 MiB to the directory $1 with vm.dirty_ratio $2, while a process repeatedly takes
# all memory. Prints a name and a number on each line.
counter() { awk -v name="^$1" '$1 ~ name { sum += $2 } END { print sum + 0 }' /proc/vmstat; }
stalled_ms() { awk -F= '/^some/ { print int($NF / 1000) }' /proc/pressure/memory; }

cd "$1" || exit
echo "$2" >/proc/sys/vm/dirty_ratio
echo $(($2 / 2)) >/proc/sys/vm/dirty_background_ratio
kills=$(counter oom_kill) reclaims=$(counter allocstall) stalled=$(stalled_ms)

touch /tmp/pressing
trap 'rm -f /tmp/pressing' EXIT
while [ -e /tmp/pressing ]; do
    # Dirty pages accumulate meanwhile.
    sleep 3
    /bin/vm-agent hog || true
done >/tmp/hog 2>&1 &

written=0
while [ "$(counter oom_kill)" -lt $((kills + 2)) ]; do
    rm -f bulk-*
    for number in $(seq 48); do
        dd if=/tmp/pattern of="bulk-$number" bs=1M status=none
        written=$((written + 8))
        # The console outlasts a hang.
        [ $((number % 8)) != 0 ] || echo "memory pressure: $written MiB written" >/dev/console
    done
    sync bulk-*
done
rm /tmp/pressing
wait

echo "written_mib $written"
echo "oom_kills $(($(counter oom_kill) - kills))"
echo "direct_reclaims $(($(counter allocstall) - reclaims))"
echo "memory_stall_ms $(($(stalled_ms) - stalled))"
awk '$1 + 0 > most { most = $1 + 0 } END { print "most_unwritten_kib_at_low_memory", most + 0 }' /tmp/hog

echo 3 >/proc/sys/vm/drop_caches
expected=$(md5sum </tmp/pattern)
for file in bulk-*8; do
    [ "$(md5sum <"$file")" = "$expected" ] || { echo "$file has changed" >&2 && exit 1; }
done
