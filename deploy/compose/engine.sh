#!/bin/bash
# The other scripts in this directory source these helpers. `need_engine` detects Docker and Compose and selects the
# settings for that Docker version. `compose` then runs either `docker compose` or `docker-compose`.

ALL_PROFILES=third,laptop,prometheus

fail() {
    echo "$0: $*" >&2
    exit 1
}

compose() {
    $COMPOSE "$@"
}

# Repeats a command until it prints a line that matches: wait_for WHAT PATTERN COMMAND...
wait_for() {
    local what=$1 pattern=$2 output attempt
    shift 2
    for attempt in $(seq 120); do
        output=$("$@" 2>&1) || true
        if grep -qE "$pattern" <<<"$output"; then
            return
        fi
        sleep 0.5
    done
    fail "timed out waiting until $what ($attempt attempts). Last output: $output"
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
    # See `gateway_mode_ipv4` in docker-compose.yml.
    if [ "${version%%.*}" = 27 ]; then
        export TIDEGATE_GATEWAY_MODE=nat
    fi
}

# Compose reads .env automatically. A file without this first line belongs to the user and is left unchanged.
SETTINGS=.env
SETTINGS_MARK="# Written by make compose, removed by make compose-down."

are_settings_ours() {
    [ "$(head -n 1 $SETTINGS 2>/dev/null)" = "$SETTINGS_MARK" ]
}

# Saves the detected settings, so that manual `docker compose` commands use them too.
keep_settings() {
    if [ -e $SETTINGS ] && ! are_settings_ours; then
        return
    fi
    { echo "$SETTINGS_MARK"; env | grep -E '^TIDEGATE_(GATEWAY_MODE|BUILD|IMAGE)='; } >$SETTINGS
}
