#!/bin/sh
# Checks that the fuzz targets can detect bugs. Builds them with a panic injected into the parser and an incorrect
# transition injected into the TCP tracker. Fails unless each bug is found within SECONDS (default: 600), starting from
# only the committed seeds. The search is random, and takes about a minute on average for the transition.
set -eu
seconds=${1:-600}
here=$(cd "$(dirname "$0")" && pwd)
bin=$("$here/build.sh" --features injected-bugs)
work=$here/../../target/fuzz/injected-bugs
rm -rf "$work"

# find TARGET DESCRIPTION PATTERN: fuzzes the target, and expects a crash whose log matches PATTERN.
find() {
    mkdir -p "$work/$1"
    echo "fuzz: looking for the injected $2, at most $seconds s"
    status=0
    "$bin/$1" -max_total_time="$seconds" -max_len=1600 -timeout=5 -artifact_prefix="$work/$1-" \
        "$work/$1" "$here/corpus/$1" >"$work/$1.log" 2>&1 || status=$?
    if [ "$status" -ne 0 ] && grep -q "$3" "$work/$1.log"; then
        echo "fuzz: the injected $2 was found"
    else
        tail -n 20 "$work/$1.log"
        echo "fuzz: the injected $2 was not found within $seconds s (exit $status); log: $work/$1.log" >&2
        exit 1
    fi
}

find packet_parse panic 'injected panic'
find tcp_track transition 'model: the '
