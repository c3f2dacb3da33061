#!/usr/bin/env bash
# The compose cluster as a whole: it forms, traffic runs through it, and a download outlives the node that forwards it.
# It uses target/release/tidegate, which `make compose-test` builds first.
set -euo pipefail
cd "$(dirname "$0")/../.."
. deploy/compose/engine.sh

if ! docker version >/dev/null 2>&1; then
    echo "compose test skipped: no container engine answers"
    exit 0
fi
[ -x target/release/tidegate ] || fail "target/release/tidegate is missing: run \`make build\` first"

export COMPOSE_PROJECT_NAME=tg-compose-test TIDEGATE_IMAGE=tg-compose-test TIDEGATE_BUILD=binary
need_engine
work=$(mktemp -d /tmp/tg-compose-test.XXXXXX)

clean_up() {
    local result=$?
    trap '' INT TERM
    if [ "$result" != 0 ]; then
        compose ps || true
        compose logs --no-color --tail=40 || true
    fi
    deploy/compose/down.sh >"$work/down" 2>&1 || cat "$work/down"
    [ ! -e "$work/env" ] || mv "$work/env" .env
    rm -r "$work"
    [ "$result" = 0 ] || echo "compose test failed" >&2
}
trap clean_up EXIT
trap 'exit 130' INT TERM
[ ! -e .env ] || mv .env "$work/env"

say() {
    echo "[$SECONDS s] $*"
}

on() {
    compose exec -T "$@"
}

deploy/base-images.sh debian:bookworm-slim
deploy/compose/up.sh
say "the cluster runs"
diff <(compose config) <(env -u COMPOSE_FILE -u TIDEGATE_GATEWAY_MODE -u TIDEGATE_BUILD $COMPOSE config) ||
    fail "Compose by hand would make the containers anew: see .env"

on fw-a tidegate status || fail "fw-a is not well, see above"
on fw-a tidegate status | grep -q 'members: *3 of 3 connected' || fail "there are not three members"

wait_for "the page says that a node may fail" 'Any one node may fail' curl -sS http://198.18.0.11:9477/

active=$(holder fw-a)
case $active in
fw-a) other=fw-b ;;
fw-b) other=fw-a ;;
*) fail "no node holds the gateways: '$active'" ;;
esac

# The download flows, but slowly, until the node is dead: so it cannot be over before, however long that takes.
download() {
    on client sh -c 'curl -sS --speed-limit 1 --speed-time 30 http://server/64MiB | {
        until [ -e /tmp/killed ]; do head -c 65536 && sleep 0.1; done
        cat
    } >/tmp/download'
}
wanted=$(on server sha256sum /srv/64MiB)
download &
downloading=$!
wait_for "the download begins" '^[1-9]' on client stat -c %s /tmp/download
compose kill "$active"
say "$active was killed after $(on client stat -c %s /tmp/download) of 67108864 bytes"
on client touch /tmp/killed
wait "$downloading" || fail "the download ended with an error"
[ "$(on client sha256sum /tmp/download | cut -d' ' -f1)" = "${wanted%% *}" ] || fail "the download did not survive the death of $active"
[ "$(holder "$other")" = "$other" ] || fail "$other does not hold the gateways"
say "the download went on through $other, every byte right"

compose start "$active"
wait_for "$active is back and in sync" '"ok":true' \
    on "$active" curl -sS --unix-socket /run/tidegate/control.sock http://node/readyz
wait_for "the cluster is whole again" 'state: *ok' on "$other" tidegate status
say "$active is back"

# Exit code 5 is a broken promise. After 1 or 4 nobody can tell, because this machine was too busy.
for drill in table-flood flood-and-kill; do
    for attempt in 1 2 3 4 5; do
        result=0
        on fw-a tidegate drill run "$drill" --yes --probe client:9478 || result=$?
        [ "$result" = 1 ] || [ "$result" = 4 ] || break
        sleep "$attempt"
    done
    [ "$result" = 0 ] || fail "the drill $drill did not pass: exit code $result"
done
say "compose test passed"
