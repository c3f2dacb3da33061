#!/bin/sh
# A standby needs strongSwan and a connection for it. On the active node, strongSwan must answer.
set -eu
[ "$TIDEGATE_ROLE" = standby ] || exec swanctl --stats
hash charon-systemd swanctl
directory=${SWANCTL_DIR:-/etc/swanctl}
grep -Rqs '^[[:space:]]*connections' "$directory" || { echo "$directory defines no connections" >&2; exit 1; }
