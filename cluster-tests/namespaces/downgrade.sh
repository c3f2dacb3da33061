#!/usr/bin/env bash
# Runs the commands of docs/operating/upgrade.md from TIDEGATE_PREVIOUS to this release and back, in a pair and on a
# standalone node. Needs root, and `tidegate` in the PATH.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")") page=upgrade.md
# shellcheck source=cluster-tests/namespaces/plain.sh
. "$here/plain.sh"
new=$(command -v tidegate) old=${TIDEGATE_PREVIOUS:?}
export PATH=$dir:$PATH TIDEGATE_CONTROL=$dir/fw1/socket

apt() { if [[ $* = *--allow-downgrades* ]]; then ln -sf "$old" "$dir/tidegate"; else ln -sf "$new" "$dir/tidegate"; fi; }
stop_daemon() {
  kill "${daemon[$1]}"
  await "$1 stops" not kill -0 "${daemon[$1]}"
}
systemctl() {
  [ "$1" = start ] || stop_daemon fw1
  [ "$1" = stop ] || start_daemon fw1
}
follow() { # HEADING
  eval "$(recipe "$1" | sed -E "s,/(usr/bin|root|etc/tidegate)/,$dir/,g; s/^ *(tidegate|ip) /on fw1 &/")" >>"$dir/steps.log" 2>&1 ||
    fail "the steps of '$1'"
}
runs() { [ "/proc/${daemon[fw1]}/exe" -ef "$1" ]; }
has_tc_program() { on fw1 "$here/tc-programs.sh" eth1 >/dev/null; }
uses_tc() { [ "${TIDEGATE_TC:-0}" != 0 ]; }
upgrade() { # HEADING
  echo 'hook = "tc"' >>"$dir/fw1/node.toml"
  follow "$1"
  runs "$new"
  await "the port has a TC program" has_tc_program
}
downgrade() { # HEADING
  sed -i /^hook/d "$dir/fw1/node.toml"
  follow "$1"
  runs "$old"
  uses_tc || not has_tc_program
}

apt --allow-downgrades
write_policy </dev/null
wire
if uses_tc; then
  for link in $(on switch ip -brief link show type veth | cut -d @ -f 1); do on switch ethtool -K "$link" gro off; done
fi
spawn net server python3 "$here/streams.py" serve
# The previous release's CLI may lack options that these functions use.
tg() { "$new" --control "$dir/$1/socket" "${@:2}"; }
start_pair
open_connections 198.51.100.7
upgrade "Upgrade a cluster"
await "fw1 becomes active" tg fw1 cluster switchover --if-needed --to fw1
check_connections "the upgrade"
downgrade "Downgrade a cluster"
await "fw1 becomes active again" tg fw1 cluster switchover --if-needed --to fw1
check_connections "the downgrade"

stop_daemon fw2
stop_daemon fw1
rm -rf "$dir/fw1/state" "$dir/fw1/node.toml.member"
start_daemon fw1
await "the previous release has a block" tg fw1 block 192.0.2.1
printf '%s\n' 198.18.{0..19}.{1..250} | tg fw1 list replace large --undeclared --file - >/dev/null
upgrade "Upgrade a standalone node"
tg fw1 block 192.0.2.2 >/dev/null
kill -9 "${daemon[fw1]}"
await "fw1 crashes" not kill -0 "${daemon[fw1]}"
start_daemon fw1
await "fw1 returns" tg fw1 block 192.0.2.3
downgrade "Downgrade a standalone node"
await "the node forwards with the previous release" connects 198.51.100.7
[[ $(tg fw1 block | grep -c 192.0.2) = 3 && $(tg fw1 list show large | wc -l) = 5000 ]] || fail "blocks or entries are lost"
ok "a standalone node keeps its lists and its blocks"
