# `tests/long --by-case pair`: runs each case of that suite in a new lab, so that a later run can go on where this one has ended.
#
# tests/results/pair.cases has a line for each case that has passed: passed START INPUTS CASE. It goes when the last one has.
# shellcheck shell=bash

# Such a run would record no case, and so it could not be continued.
refuse_deviations() {
    local deviation
    deviation=$(deviations pair | paste -sd ' ')
    [ -z "$deviation" ] || {
        echo "tests/long: --by-case runs the suite only as a release needs it; unset $deviation" >&2
        exit 2
    }
}

list_cases() {
    tests/install-common-packages >&2 &&
        cargo test --workspace --locked --test vm -- --list | sed -n 's/: test$//p' | grep ^linux_pair_
}

# run_by_case INPUTS: ends at the first case that fails.
run_by_case() {
    local inputs=$1 names name passes started
    names=$(list_cases)
    passes=$(records_of pair.cases | awk -v inputs="$inputs" '$1 == "passed" && $3 "" == inputs')
    for name in $names; do
        if grep --quiet " $name\$" <<<"$passes"; then
            echo "tests/long: $name has passed on these files in an earlier run"
            continue
        fi
        started=$(date --utc +%Y-%m-%dT%H:%M:%SZ)
        run_cases "^$name\$"
        [ "$(list_files | inputs_of pair)" = "$inputs" ] || {
            echo "tests/long: $name is not recorded: files of the suite have changed during the run" >&2
            return 1
        }
        passes+=$'\n'"passed $started $inputs $name"
        write_records pair.cases "$passes"
    done
    write_records pair.cases
}
