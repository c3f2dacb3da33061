#!/usr/bin/env bash
# Runs apt-get as root, and waits up to five minutes for another apt to finish, such as the unattended upgrades of a new
# machine. The option DPkg::Lock::Timeout would not cover the locks of the package lists and of the downloads.
set -uo pipefail
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo)
is_waiting=false
until errors=$("${as_root[@]}" env LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get "$@" 2>&1 >/dev/null); do
    if [[ $errors != *"Could not get lock"* ]] || ((SECONDS >= 300)); then
        echo "$errors" >&2
        exit 1
    fi
    $is_waiting || echo "waiting up to five minutes for another apt: ${errors%%$'\n'*}"
    is_waiting=true
    sleep 1
done
