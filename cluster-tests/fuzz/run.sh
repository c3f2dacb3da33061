#!/bin/sh
# Usage: run.sh [SECONDS [TARGET...]]. Fuzzes the given targets, or all targets, and fails on any finding. Each target
# runs for its percentage of SECONDS (default: 60).
#
# New inputs are saved in target/fuzz/corpus for the next run. The committed seeds are never modified.
set -eu
seconds=${1:-60}
[ $# -eq 0 ] || shift
wanted=" $* "
# Each entry has the form NAME:PERCENT-OF-SECONDS:MAX-INPUT-BYTES.
targets="packet_parse:100:1600 nat64:50:1600 fragments:50:1400 tcp_track:100:1600 replication_receive:50:1400"
here=$(cd "$(dirname "$0")" && pwd)
bin=$("$here/build.sh")
work=$here/../../target/fuzz
mkdir -p "$work/artifacts"

fuzz() {
    name=$1 time=$2 max_len=$3
    mkdir -p "$work/corpus/$name"
    seeds=
    if [ -d "$here/corpus/$name" ]; then seeds=$here/corpus/$name; fi
    if [ "$name" = nat64 ]; then seeds=$here/corpus/packet_parse; fi
    echo "fuzz: $name for $time s"
    if ! "$bin/$name" -max_total_time="$time" -max_len="$max_len" -timeout=5 -print_final_stats=1 \
        -artifact_prefix="$work/artifacts/$name-" \
        "$work/corpus/$name" ${seeds:+"$seeds"} >"$work/$name.log" 2>&1; then
        tail -n 60 "$work/$name.log"
        echo "fuzz: $name failed; log: $work/$name.log, input: $work/artifacts" >&2
        exit 1
    fi
    grep -E '^(Done|stat::number_of_executed_units|stat::average_exec_per_sec)' "$work/$name.log"
    echo "fuzz: $name passed"
}

for target in $targets; do
    case "$wanted" in "  " | *" ${target%%:*} "*) ;; *) continue ;; esac
    percent=${target#*:}
    fuzz "${target%%:*}" "$((seconds * ${percent%%:*} / 100))" "${target##*:}"
done
