#!/usr/bin/env bash
# Runs a program of lab tests through run-test.sh. Failed tests are rerun three times serially, and must pass each time.
# The first failure may still be a real bug, so it is appended to the file TEST_REPEATS.
set -euo pipefail
MAX_RERUN_TESTS=5
runner=$(dirname "$0")/run-test.sh

log=$(mktemp)
trap 'rm -f "$log" "$log.one"' EXIT
"$runner" "$@" 2>&1 | tee "$log" && exit
mapfile -t failed < <(sed -n 's/^test \([a-z0-9_:]*\) .*FAILED.*/\1/p' "$log" | sort -u)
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
    TEST_PROGRESS="" "$runner" "$1" --exact --test-threads=1 "${failed[@]}"
done
first_failures | tee -a "$TEST_REPEATS"
