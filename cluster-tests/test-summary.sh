#!/usr/bin/env bash
# Prints the time of each phase of .ci/run, and the slowest modules and tests. `make test-summary` runs it.
set -euo pipefail
cd "$(dirname "$0")/../target"
export LC_ALL=C

# Adds up the lines of test-times that have the same value of an awk expression. Tests overlap, so a sum can exceed the
# time of its phase.
totals() {
    awk "{ split(\$4, path, \"::\"); total[$1] += \$1 }"'
        END { for (name in total) printf "%7.1f  %s\n", total[name], name }' test-times | sort -rn
}

if [ -e test-phases ]; then
    echo "the phases of .ci/run, in minutes:"
    awk '{ total += $1; $1 = sprintf("%7.1f ", $1 / 60); print } END { printf "%7.1f  in total\n", total / 60 }' test-phases
fi
echo "the modules whose tests took at least a second in total, in seconds:"
# shellcheck disable=SC2016
totals '$3 (2 in path ? " " path[1] : "")' | awk '$1 >= 1'
echo "the slowest tests in target/test-times, in seconds:"
# shellcheck disable=SC2016
totals '$3 " " $4' | sed -n 1,10p
