#!/usr/bin/env bash
# Established flows go by the express lane on this kernel: between network cards, between veth pairs that the configuration
# vouches for, and not by a veth pair whose other end refuses what is redirected to it.
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"

# EXTRA: forwards TCP for some seconds, and says how many packets went by the lane.
by_the_lane() {
  before=$(tidegate status -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["express"]["packets"])')
  ip netns exec left iperf3 -c 10.0.2.10 -t 4 -J >/run/iperf.json
  bits=$(python3 -c 'import json; print(int(json.load(open("/run/iperf.json"))["end"]["sum_received"]["bits_per_second"]))')
  sleep 2
  after=$(tidegate status -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["express"]["packets"])')
  lane=$((after - before))
  echo "TCP: $((bits / 1000000)) Mbit/s, $lane packets by the lane"
}
is_true() { # CONDITION WHAT
  if [ "$1" = 1 ]; then echo "ok: $2"; else echo "WRONG: not so: $2"; tidegate port list -o wide; failed=1; fi
}

ip link set hub0a netns node
ip link set hub1a netns node
ip link set hub0b netns left
ip link set hub1b netns right
join left hub0b 1 hub0a
join right hub1b 2 hub1a
permit "left right"
ip netns exec right iperf3 -s -D

echo "== network cards"
start 2 < <(port left hub0a; port right hub1a)
check yes left 2 "through the node"
by_the_lane
is_true $((lane > 1000)) "packets between cards go by the lane"
stop

for end in left:hub0b:hub0a right:hub1b:hub1a; do
  IFS=: read -r host there here <<<"$end"
  ip -n $host link del $there 2>/dev/null || { ip -n $host address flush dev $there; ip -n $host link set $there down; }
  ip -n node address flush dev $here
  ip -n node link set $here down
done
for end in left:1 right:2; do
  IFS=: read -r host number <<<"$end"
  ip link add "v$host" netns node type veth peer name port netns $host
  ip netns exec $host ethtool -K port gro on
  join $host port "$number" "v$host"
done

echo "== veth pairs, with the configuration's word for them"
start 2 < <(printf '[express]\nmode = "on"\n'; port left vleft; port right vright)
check yes left 2 "through the node"
by_the_lane
is_true $((lane > 1000)) "packets between veth pairs go by the lane"
usual=$bits
stop

if [ "$(uname -r | awk -F. '{ print ($1 * 100 + $2 < 603) }')" = 1 ]; then
  echo "== another end that refuses"
  ip netns exec right ethtool -K port gro off
  start 2 < <(printf '[express]\nmode = "on"\n'; port left vleft; port right vright)
  check yes left 2 "through the node"
  by_the_lane
  by_the_lane
  is_true $((lane == 0 && bits > usual / 4)) "TCP goes on, without the lane"
  says "rejected frames that XDP redirected" tidegate port list -o json
  stop

  echo "== veth pairs without that word"
  start 2 < <(port left vleft; port right vright)
  says "before 6.3 does not report" tidegate port list -o json
  stop
fi
exit $failed
