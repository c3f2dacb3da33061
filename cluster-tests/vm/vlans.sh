#!/usr/bin/env bash
# Tests VLAN interfaces in separate zones. The hosts `red` (VLAN 10), `blue` (VLAN 20) and `grey` (untagged) share a
# trunk, and `green` has its own interface. The policy below defines the permitted traffic.
#
#   vlans.sh card    the trunk is a network card
#   vlans.sh veth    the trunk is a veth pair, which carries tags as packet metadata
set -u
kind=$1
hosts="red blue grey green"
. "$(dirname "$0")/node.sh"
if [ "$kind" = veth ]; then
  ip link add trunk type veth peer name wire
else
  ip link set hub0a name trunk
  ip link set hub0b name wire
fi
ip link set wire netns grey
ip link set trunk netns node
ip link set hub1a netns node
ip link set hub1b netns green
$node ip link set trunk up
ip -n grey link set wire up

for vlan in "red 10" "blue 20"; do
  read -r host number <<<"$vlan"
  ip -n grey link add link wire name v$number netns $host type vlan id $number
  $node ip link add link trunk name trunk.$number type vlan id $number
  join $host v$number $number trunk.$number
done
join green hub1b 2 hub1a
join grey wire 1 trunk
permit "red green" "grey green" "blue red" "blue grey"
for host in red grey green; do ip netns exec $host iperf3 -s -D; done

rules() {
  check yes red 2 "$1, permitted"
  check no blue 2 "$1, not permitted"
  check yes blue 10 "$1, from VLAN to VLAN"
  check no red 20 "$1, the reverse direction is denied"
}
uses_fast_path() { # FROM TO-NUMBER DESCRIPTION
  check yes "$1" "$2" "$3"
  measure_fast_path "$1" "$2"
  is_true $((offloaded > 1000)) "$3: the packets use the fast path"
}
throughput() { # HOST: prints the TCP throughput from HOST to green, in bit/s.
  ip netns exec "$1" iperf3 -c 10.0.2.10 -t 2 -J | python3 -c 'import json, sys
print(int(json.load(sys.stdin)["end"]["sum_received"]["bits_per_second"]))'
}
# Prints the tagged throughput as a percentage of the untagged one. The speed of a busy machine varies, so this is the
# median over pairs of consecutive transfers.
tagged_percent() {
  for _ in $(seq 9); do echo $((100 * $(throughput red) / $(throughput grey))); done | sort -n | sed -n 5p
}

echo "== two VLANs, and not the trunk itself"
[ "$kind" != veth ] || ip netns exec grey ethtool -K wire gro on
start 3 < <(port red trunk.10; port blue trunk.20; port green hub1a)
rules "two VLANs"
check no grey 2 "the trunk is not configured"
for own in 10.0.10.1 fd00:10::1; do
  ip netns exec red ping -q -c 1 -W 20 "$own" >/dev/null && echo "ok: the node answers on $own" || { echo "WRONG: no reply from $own"; failed=1; }
done
uses_fast_path blue 10 "from VLAN to VLAN"
uses_fast_path red 2 "from a VLAN to another interface"
stop

echo "== two VLANs and the trunk"
# Measure what a tag costs in the workers.
start 4 < <(printf '[express]\nmode = "off"\n'; port grey trunk; port red trunk.10; port blue trunk.20; port green hub1a)
for host in grey red; do check yes $host 2 "without the fast path"; done
# On an emulated NIC, even kernel forwarding reaches only about 80 %, so a busy host can cause a single miss.
for _ in 1 2 3; do
  percent=$(tagged_percent)
  echo "TCP with a tag reaches $percent % of the throughput without one"
  [ "$percent" -lt 67 ] || break
done
[ "$percent" -ge 67 ] || { echo "WRONG: a VLAN costs more than a third"; failed=1; }
stop
start 4 < <(port grey trunk; port red trunk.10; port blue trunk.20; port green hub1a)
rules "with the trunk"
check yes grey 2 "the trunk, permitted"
uses_fast_path blue 1 "from a VLAN to its untagged trunk"
$node ip link set trunk.20 address 02:00:00:00:20:01
ip -n blue neighbour flush all
uses_fast_path blue 10 "from a VLAN with its own MAC address"
# Frames of an unconfigured VLAN must not be treated as untagged frames of the trunk.
$node ip link delete trunk.10
sleep 1
check no red 2 "an interface was removed or replaced"
uses_fast_path blue 1 "after another VLAN was removed"
stop
exit $failed
