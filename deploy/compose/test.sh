#!/usr/bin/env bash
# Tests that the Compose cluster starts cleanly, runs the tour from the manual, and checks a download across a failover.
# It uses target/debug/tidegate, which `make compose-test` builds first.
set -euo pipefail
cd "$(dirname "$0")/../.."
. deploy/compose/engine.sh

[ -x target/debug/tidegate ] || fail "target/debug/tidegate is missing: run \`make compose-test\`"

export COMPOSE_PROJECT_NAME=tg-compose-test TIDEGATE_IMAGE=tg-compose-test TIDEGATE_BUILD=binary TIDEGATE_BINARY_DIRECTORY=target/debug
need_engine
work=$(mktemp -d /tmp/tg-compose-test.XXXXXX)

clean_up() {
    local result=$? cause=${failure:-$BASH_COMMAND}
    trap '' INT TERM
    if [ "$result" != 0 ]; then
        compose ps || true
        compose logs --no-color --tail=40 || true
    fi
    deploy/compose/down.sh >"$work/down" 2>&1 || cat "$work/down"
    [ ! -e "$work/env" ] || mv "$work/env" .env
    rm -r "$work"
    [ "$result" = 0 ] || echo "compose test failed: $cause" >&2
}
trap clean_up EXIT
trap 'exit 130' INT TERM
[ ! -e .env ] || mv .env "$work/env"

# From here on, `clean_up` prints the message, so that it follows the containers' logs.
fail() {
    failure=$*
    exit 1
}

say() {
    echo "[$SECONDS s] $*"
}

on() {
    compose exec -T "$@"
}

# Prints the active node of each group, as reported by the given member.
active_nodes() {
    on "$1" tidegate group list -o json | sed -n 's/.*"holder": "\(.*\)".*/\1/p' | xargs
}

# Runs a drill, and repeats it once if it was inconclusive because it measured a stall of the machine.
run_drill() {
    local output stall result=0
    output=$("$@" 2>&1) || result=$?
    if [ "$result" = 1 ] && stall=$(grep -m 1 -oE 'traffic probe stalled for [0-9]+ ms' <<<"$output"); then
        echo "repeated a drill of the Compose test after a stall of ${stall#*for }; its first result was:" \
            "$(grep -m 1 -F "$stall" <<<"$output")" | tee -a "${TEST_REPEATS:-/dev/null}"
        "$@"
        return
    fi
    echo "$output"
    return "$result"
}

# Runs the commands in the tour's code blocks. Each text in quotes in a comment must appear in the command's output.
run_tour() {
    local lines line command output expected
    mapfile -t lines < <(grep -E '^(docker compose|sleep) ' docs/operating/compose.md)
    [ ${#lines[@]} -ge 20 ] || fail "found only ${#lines[@]} commands in the tour"
    for line in "${lines[@]}"; do
        say "$line"
        command=${line/compose exec/compose exec -T}
        command=${command#docker }
        [[ $command != *"drill run"* ]] || command="run_drill $command"
        output=$(eval "$command" 2>&1 </dev/null) || fail "the command failed: $output"
        while read -r expected; do
            grep -qF -- "$expected" <<<"$output" || fail "'$expected' is missing from: $output"
        done < <(grep -o ' # .*' <<<"$line" | grep -o '"[^"]*"' | tr -d '"')
    done
}

deploy/base-images.sh debian:bookworm-slim
deploy/compose/up.sh
say "the cluster is running"
diff <(compose config) <(env -u TIDEGATE_GATEWAY_MODE -u TIDEGATE_BUILD $COMPOSE config) ||
    fail "running Compose manually would recreate the containers: check .env"

on fw-a tidegate status || fail "fw-a is not healthy; see the status above"
on fw-a tidegate status | grep -q ' 3 of 3 members connected' || fail "the cluster does not have three connected members"

wait_for "the fast path is in use" 'offloaded .interfaces: ' on fw-a tidegate status
wait_for "the status page reports redundancy" 'survives the loss of any one node' curl -sS http://198.18.0.11:9477/

for node in fw-a fw-b; do
    [ "$(docker inspect -f '{{.RestartCount}}' "$(compose ps -q $node)")" = 0 ] || fail "$node has restarted"
    ! on $node tidegate status | grep '^note:' || fail "$node has a note"
    wait_for "$node forwards" '^tidegate_express_packets_total.* [0-9]{3}' on $node curl -sS localhost:9477/metrics
done

run_tour
[ "$(active_nodes fw-a)" = "fw-a fw-b" ] || fail "the tour did not end with two active nodes"
on client curl -sS localhost:9478/v1/probe >"$work/probe"
! grep '"resets":[1-9]' "$work/probe" || fail "the tour broke a connection of the probe"

active=fw-b other=fw-a

# Throttle the download until the node has been killed, so that it does not finish before the failover.
download() {
    on client sh -c 'curl -sS --speed-limit 1 --speed-time 30 http://server/64MiB | {
        until [ -e /tmp/killed ]; do head -c 65536 && sleep 0.1; done
        cat
    } >/tmp/download'
}
expected_checksum=$(on server sha256sum /srv/64MiB)
download &
download_pid=$!
wait_for "the download has started" '^[1-9]' on client stat -c %s /tmp/download
compose kill "$active"
say "$active was killed after $(on client stat -c %s /tmp/download) of 67108864 bytes"
on client touch /tmp/killed
wait "$download_pid" || fail "the download ended with an error"
[ "$(on client sha256sum /tmp/download | cut -d' ' -f1)" = "${expected_checksum%% *}" ] || fail "the download did not survive the loss of $active"
[ "$(active_nodes "$other")" = "$other $other" ] || fail "$other did not become the active node"
say "the download finished through $other with the correct checksum"

compose start "$active"
wait_for "$active has restarted and is in sync" '"ok":true' \
    on "$active" curl -sS --unix-socket /run/tidegate/control.sock http://node/readyz
wait_for "the cluster has recovered" 'state: *ok' on "$other" tidegate status
say "$active has rejoined the cluster"

run_drill on fw-a tidegate drill run flood-and-kill --yes --probe client:9478 || fail "the drill did not pass"

say "compose test passed"
