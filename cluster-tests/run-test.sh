#!/usr/bin/env bash
# Cargo starts every test program through this script, which runs it once, as root because tests create namespaces.
#
# If TEST_PROGRESS is set, the script first prints the program's number, the total and the elapsed time. If TEST_TIMES is
# set, it appends a line for each test to that file: the seconds, the result, the program and the test.
set -euo pipefail
name=$(basename "$1")
name=${name%-*}
if [ -n "${TEST_PROGRESS:-}" ]; then
    echo "$1" >>"$TEST_PROGRESS"
    read -r start_s programs <"$TEST_PROGRESS"
    elapsed_s=$(($(date +%s) - start_s))
    printf '\n== test program %d of %d, after %d min %02d s: %s\n' \
        $(($(wc -l <"$TEST_PROGRESS") - 1)) "$programs" $((elapsed_s / 60)) $((elapsed_s % 60)) "$name"
fi
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo -E env "PATH=$PATH")
[ -n "${TEST_TIMES:-}" ] || exec "${as_root[@]}" "$@"
touch "$TEST_TIMES"

# The standard harness reports times only as an unstable option. The other programs run one test at a time, so the time
# since the previous result serves instead.
if [[ $("$1" --help) == *--report-time* ]]; then
    set -- env RUSTC_BOOTSTRAP=1 "$@" -Z unstable-options --report-time
fi
result='^test ([^ ]+) .*\.\.\. (ok|FAILED)( <([0-9.]+)s>)?$'
"${as_root[@]}" "$@" | while IFS= read -r line || [ -n "$line" ]; do
    printf '%s\n' "$line"
    if [[ $line =~ $result ]]; then
        echo "${BASH_REMATCH[4]:-$SECONDS} ${BASH_REMATCH[2]} $name ${BASH_REMATCH[1]}" >>"$TEST_TIMES"
        SECONDS=0
    fi
done
