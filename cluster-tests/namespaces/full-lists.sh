#!/usr/bin/env bash
# Fills the address lists to their limit with the longest entries, and then founds a pair, replaces a list and restores
# a backup. Needs root, and a release build of `tidegate` in the PATH.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
# shellcheck source=cluster-tests/namespaces/plain.sh
. "$here/plain.sh"

fill() { # LIST COUNT NETWORK
  awk -v count="$2" -v network="$3" 'BEGIN { print "198.51.100.1"; for (n = 1; n < count; n++)
    printf "3fff:%s:ffff:ffff:ffff:ffff:%x:%x\n", network, 4096 + n / 16384, 4096 + n % 16384 * 2 }' | tg fw1 list replace "$1" --file -
}
is_full() { [ "$(tg fw2 list show -o json | jq '[.lists[].entries] | add')" = 1048576 ]; }
disturbances() { tg fw1 events --since 1d -o json | jq '[.events[] | select(.what | IN("taken", "down", "paused"))] | length'; }

for list in a b c; do
  printf '[[address_list]]\nname = "%s"\n' $list
  rule deny $list
done | write_policy
wire
sed -i /^heartbeat_interval_ms/d "$dir/policy.toml"
spawn net server python3 "$here/streams.py" serve
start_daemon fw1
fill a 400000 aaaa
fill b 400000 bbbb
fill c 248576 cccc
not tg fw1 list add c 192.0.2.1
kill -9 "${daemon[fw1]}"
await "fw1 stops" not kill -0 "${daemon[fw1]}"
start_pair
await "the cluster has the founder's lists" is_full
await_healthy_pair
tg fw2 policy backup "$dir/backup.json"
saved=$(tg fw2 list show a | cksum) before=$(disturbances)
open_connections 198.51.100.7
for network in dddd eeee ffff; do time fill a 400000 $network; done
check_connections "three full updates"
for list in b c; do tg fw1 list replace $list --yes; done
time tg fw1 policy restore --yes "$dir/backup.json"
is_full
check_connections "a restore, which pauses traffic because both sets of lists do not fit"
[ "$(tg fw2 list show a | cksum)" = "$saved" ] || fail "the restored list differs"
[ "$(disturbances)" = "$before" ] || fail "$(tg fw1 events)"
grep -E 'Vm(HWM|RSS)' "/proc/${daemon[fw2]}/status"
kill -9 "${daemon[fw1]}"
check_connections "a failover"
not connects 198.51.100.1
