# Runs the parts of tests/long, records their results, and gives the verdict. tests/long defines `suites`, `searches`, a function
# for each part, and `deviations`. CONTRIBUTING.md has the rules.
#
# tests/results/PART has a line for each run that still matters: RESULT START INPUTS [CAUSE]. A person writes the cause.
# shellcheck shell=bash disable=SC2154

results=tests/results

# Prints the files as they are on disk, committed or not: MODE HASH STAGE, a tab, and the name. The pages' commands count as one more;
# a `text` block is an output, which no test reads.
list_files() (
    scratch=$(mktemp --directory)
    trap 'rm -rf "$scratch"' EXIT
    export GIT_INDEX_FILE=$scratch/index GIT_OBJECT_DIRECTORY=$scratch
    git add --all && git -c core.quotePath=false ls-files --stage || exit
    commands=$(awk '/^ *```/ { in_block = !in_block; is_output = /```text/ } in_block && !is_output' README.md docs/*.md | sha256sum)
    printf '%s\tcommands-of-pages\n' "$commands"
)

# inputs_of PART: prints a hash of those files on standard input that count for the part.
inputs_of() {
    awk -v part="$1" '
        FILENAME == "tests/areas" {
            if (/^\[/) area = $1
            for (i = 2; i <= NF; i++) {
                if ($1 == "paths") area_of[$i] = area
                if ($1 == "suites" && $i == part) has_part[area] = 1
            }
            next
        }
        {
            name = substr($0, index($0, "\t") + 1)
            longest = ""
            for (path in area_of) if (index(name, path) == 1 && length(path) > length(longest)) longest = path
            if (longest == "" || area_of[longest] in has_part) print
        }' tests/areas - | sha256sum | cut -c -16
}

# Also as an editor on Windows saves them.
records_of() {
    [ ! -e "$results/$1" ] || tr -d '\r' <"$results/$1" | awk NF
}

# write_records PART LINE...
write_records() {
    local file=$results/$1
    mkdir -p $results
    printf '%s\n' "${@:2}" | awk NF >"$file.next"
    mv "$file.next" "$file"
    [ -s "$file" ] || rm "$file"
}

is_suite() { [[ " ${suites[*]}" == *" $1:"* ]]; }

# run_part PART: adds the part to `summary`, and sets `status` after a failure.
run_part() {
    local part=$1 begun=$SECONDS inputs before kept others run result deviation
    inputs=$(list_files | inputs_of "$part")
    deviation=$(deviations "$part" | paste -sd ' ')
    run="$(date --utc +%Y-%m-%dT%H:%M:%SZ) $inputs"
    before=$(records_of "$part")
    # This run replaces a pass, and an explained failure of other code. It never replaces an open failure.
    kept=$(awk -v inputs="$inputs" '$1 != "passed" && !($1 == "failed" && NF > 3 && $3 != inputs)' <<<"$before")
    # Written first, as a part that hangs is killed together with this script.
    write_records "$part" "$kept" "failed $run"
    # This run may fail in a case that has passed alone.
    $is_by_case || write_records "$part.cases"

    # Bash suspends `set -e` in a command whose status is tested.
    set +e
    (
        set -e
        if $is_by_case; then run_by_case "$inputs"; else "$part"; fi
    ) </dev/null
    result=$?
    set -e

    [ "$(list_files | inputs_of "$part")" = "$inputs" ] || deviation="files that changed during the run"
    # Read again, as another run or a person may have written to the file meanwhile.
    others=$(records_of "$part" | awk -v own="failed $run" '$0 != own || is_removed++')
    if [ $result -ne 0 ]; then
        status=1 result="FAILED; write its cause into $results/$part"
    elif ! is_suite "$part"; then
        write_records "$part" "$others"
        result=passed
    elif [ -n "$deviation" ]; then
        [ "$others" != "$kept" ] || others=$before
        write_records "$part" "$others"
        result="passed, but NOT recorded: it ran with $deviation"
    else
        write_records "$part" "$others" "passed $run"
        result=passed
    fi
    summary+=("$part: $result ($(((SECONDS - begun + 30) / 60)) min)")
}

# show_failures PART: fails if one has no cause, or if a line is damaged.
show_failures() {
    records_of "$1" | awk -v part="$1" -v file="$results/$1" '
        function show(text) { printf "%-11s %s\n", part, text }
        $1 !~ /^(passed|failed)$/ || length($3) != 16 { show("DAMAGED: restore " file); is_open = 1; next }
        $1 == "failed" && NF == 3 { show("FAILED or unfinished " $2 ": add the fix or the cause to its line in " file); is_open = 1 }
        $1 == "failed" && NF > 3 { started = $2; $1 = $2 = $3 = ""; show("failed " started ":" substr($0, 3)) }
        END { exit is_open }'
}

verdict() {
    local files suite part result started inputs due=() minutes=0 status=0
    files=$(list_files)
    for part in "${parts[@]}"; do
        show_failures "$part" || status=1
    done
    for suite in "${suites[@]}"; do
        part=${suite%:*}
        read -r result started inputs _ <<<"$(records_of "$part" | tail -n 1)"
        if [ "$result $inputs" = "passed $(inputs_of "$part" <<<"$files")" ]; then
            printf '%-11s passed %s\n' "$part" "$started"
        else
            printf '%-11s DUE\n' "$part"
            due+=("$part") minutes=$((minutes + ${suite#*:})) status=1
        fi
    done
    [ ${#due[@]} -eq 0 ] || echo "tests/long: about $minutes minutes of suites are due; run: tests/long ${due[*]}" >&2
    return $status
}

main() {
    local part status=0 is_by_case=false summary=() parts=(gate "${searches[@]}" "${suites[@]%:*}")
    if [ "$*" = --verdict ]; then
        verdict
        exit
    fi
    if [ "$*" = "--by-case pair" ]; then
        . tests/by-case.sh
        refuse_deviations
        is_by_case=true
        shift
    fi
    [ $# -gt 0 ] || set -- "${parts[@]:1}"
    for part; do
        [[ $part != *' '* && " ${parts[*]} " == *" $part "* ]] || {
            echo "tests/long: unknown part '$part'; use --verdict alone, --by-case pair, or some of: ${parts[*]}" >&2
            exit 2
        }
    done
    # Otherwise a slip would count as a failure.
    [[ " $* " != *" gate "* || -e target/release-files/SHA256SUMS ]] || {
        echo "tests/long: the gate needs the files of deploy/release in target/release-files" >&2
        exit 2
    }
    # A part may handle Ctrl-C, and then end with any status.
    trap 'exit 130' INT
    for part; do
        printf '\n=== %s\n' "$part"
        run_part "$part"
    done
    printf 'tests/long: %s\n' "${summary[@]}" >&2
    return $status
}
