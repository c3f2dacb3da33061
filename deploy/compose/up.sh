#!/usr/bin/env bash
# Starts the Compose cluster, and exits once it forwards traffic. `make compose` runs this script. The script builds or
# fetches any missing images, and can be interrupted and rerun at any point.
set -euo pipefail
cd "$(dirname "$0")/../.."
. deploy/compose/engine.sh

# Pulls a missing base image of deploy/Dockerfile, or builds it from Debian packages if the pull fails.
base_image() {
    docker image inspect "$1" >/dev/null 2>&1 || docker pull -q "$1" >/dev/null 2>&1 || deploy/base-images.sh "$1"
}

# On Debian 12 with Rust, `make build` is faster than a full build in a container.
choose_build() {
    [ -z "${TIDEGATE_BUILD:-}" ] || return 0
    if command -v cargo >/dev/null && grep -qs '^VERSION_CODENAME=bookworm$' /etc/os-release; then
        make build
        export TIDEGATE_BUILD=binary
    else
        echo "compiling in a container: this takes a while the first time"
        export TIDEGATE_BUILD=source
    fi
}

need_engine
choose_build
keep_settings
base_image debian:bookworm-slim
[ "$TIDEGATE_BUILD" = binary ] || base_image rust:1-slim-bookworm
compose build fw-a
compose up -d
echo "waiting until the nodes have formed a cluster and are forwarding traffic"
wait_for "three members are connected" ' ([3-9]) of \1 members connected' compose exec -T fw-a tidegate status
wait_for "fw-a is healthy" 'state: *ok' compose exec -T fw-a tidegate status
wait_for "the client reaches the server" '"state":"running"' compose exec -T client curl -sS http://localhost:9478/v1/probe

echo
compose exec -T fw-a tidegate group list
cat <<END

The client talks to the server through fw-a and fw-b. Try next:

  $COMPOSE exec fw-a tidegate status       # the cluster's health
  $COMPOSE exec fw-b tidegate port list    # the packets that fw-b forwards

The tour is in docs/operating/compose.md, and the status page at http://198.18.0.11:9477/.
Remove everything with \`make compose-down\`.
END
