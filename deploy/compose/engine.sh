#!/bin/bash
# Finds the container engine and Compose, for the scripts beside it: `compose` runs either kind, with what this engine needs.

fail() {
    echo "$0: $*" >&2
    exit 1
}

compose() {
    $COMPOSE "$@"
}

# Repeats a command until it prints a line that matches: wait_for WHAT PATTERN COMMAND...
wait_for() {
    local what=$1 pattern=$2 answer looks
    shift 2
    for looks in $(seq 120); do
        answer=$("$@" 2>&1) || true
        if grep -qE "$pattern" <<<"$answer"; then
            return
        fi
        sleep 0.5
    done
    fail "timed out waiting until $what ($looks attempts). Last output: $answer"
}

# The node that answers for the virtual addresses, as another one knows it.
holder() {
    compose exec -T "$1" tidegate group list -o json | sed -n 's/.*"holder": "\(.*\)".*/\1/p'
}

need_engine() {
    command -v docker >/dev/null ||
        fail "Docker is missing: install engine 20.10 or newer with Compose (Debian: apt-get install docker.io docker-compose)"
    local version
    version=$(docker version --format '{{.Server.Version}}' 2>&1) ||
        fail "cannot connect to Docker: start it, or run this script as a user with access to it. Error: $version"
    if docker compose version >/dev/null 2>&1; then
        COMPOSE="docker compose"
    elif command -v docker-compose >/dev/null; then
        COMPOSE=docker-compose
    else
        fail "Docker Compose is missing: install it (Debian: apt-get install docker-compose)"
    fi
    # docker-compose.yml is written for engine 28.
    local major=${version%%.*}
    if [ "$major" -lt 28 ]; then
        export TIDEGATE_GATEWAY_MODE=nat
    fi
    if [ "$major" -lt 27 ]; then
        export COMPOSE_FILE=docker-compose.yml:deploy/compose/before-27.yml
    fi
}

# Compose reads .env by itself. Somebody's own has another first line, and is left alone.
SETTINGS=.env
SETTINGS_MARK="# Written by make compose, removed by make compose-down."

are_settings_ours() {
    [ "$(head -n 1 $SETTINGS 2>/dev/null)" = "$SETTINGS_MARK" ]
}

# Lets `docker compose`, typed by hand, find what was found here.
keep_settings() {
    if [ -e $SETTINGS ] && ! are_settings_ours; then
        return
    fi
    { echo "$SETTINGS_MARK"; env | grep -E '^(COMPOSE_FILE|TIDEGATE_(GATEWAY_MODE|BUILD|IMAGE))='; } >$SETTINGS
}
