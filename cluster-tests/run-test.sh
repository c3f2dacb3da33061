#!/usr/bin/env bash
# Cargo starts every test program through this script, which runs it as root because tests create namespaces. If
# TEST_PROGRESS is set, as in `make test`, the script first prints the program's number, the total and the elapsed time.
#
# If TEST_AGAIN is set, failed tests are rerun three times serially and must pass each time. A busy machine can stall a
# daemon for longer than the cluster's failure timeout. The first failure may still be a real bug, so it is appended to
# the file TEST_AGAIN, with the longest machine stall during the test. `make test` prints that file at the end.
set -euo pipefail
MAX_RERUN_TESTS=5
if [ -n "${TEST_PROGRESS:-}" ]; then
    echo "$1" >>"$TEST_PROGRESS"
    read -r start_s programs <"$TEST_PROGRESS"
    name=$(basename "$1")
    elapsed_s=$(($(date +%s) - start_s))
    printf '\n== test program %d of %d, after %d min %02d s: %s\n' \
        $(($(wc -l <"$TEST_PROGRESS") - 1)) "$programs" $((elapsed_s / 60)) $((elapsed_s % 60)) "${name%-*}"
fi
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo -E env "PATH=$PATH")
[ -n "${TEST_AGAIN:-}" ] || exec "${as_root[@]}" "$@"

log=$(mktemp)
trap 'rm -f "$log" "$log.one"' EXIT
"${as_root[@]}" "$@" 2>&1 | tee "$log" && exit
mapfile -t failed < <(sed -n 's/^test \([a-z0-9_:]*\) .*FAILED$/\1/p' "$log" | sort -u)
if [ ${#failed[@]} = 0 ] || [ ${#failed[@]} -gt $MAX_RERUN_TESTS ]; then
    exit 1
fi
first_failures() {
    for test in "${failed[@]}"; do
        echo "FAILED at first, and passed on rerun: $test"
        sed -n "/^---- $test stdout ----/,/^---- .* stdout ----\|^failures:/p" "$log" >"$log.one"
        # Not every failure is a panic, and a test without the usual harness prints its panic outside such a section.
        [ -s "$log.one" ] || cp "$log" "$log.one"
        { grep -a -m 1 -A 4 'panicked at' "$log.one" | grep -av '^longest machine stall' || true; } | cut -c 1-600 | sed 's/^/    /'
        { grep -a -m 1 '^longest machine stall' "$log.one" || true; } | sed 's/^/    /'
    done
}
printf '\n== failed, and run three more times, serially: %s\n' "${failed[*]}"
for _ in 1 2 3; do
    "${as_root[@]}" "$1" --exact --test-threads=1 "${failed[@]}"
done
first_failures | tee -a "$TEST_AGAIN"
