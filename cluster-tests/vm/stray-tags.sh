#!/usr/bin/env bash
# Tests that frames of a VLAN without a port stay out of the parent's zone, on a veth before Linux 6.8, which hides tags
# from XDP. The hosts `lan` (untagged) and `guest` (VLAN 100) share that veth. `lan` may reach `server`.
#
# shellcheck disable=SC2034,SC2154,SC2317 # The sourced file shares these variables, and calls these functions.
set -u
hosts="lan guest server"
# shellcheck source=/dev/null
. "$(dirname "$0")/node.sh"
ip -n node link add trunk type veth peer name wire netns lan
ip -n node link add uplink type veth peer name wire netns server
join lan wire 1 trunk
join server wire 2 uplink
ip netns exec lan ethtool -K wire gro on
ip -n lan link add link wire name tagged netns guest type vlan id 100
ip -n guest link set tagged up
for addresses in "10.0.1.77/24 10.0.1.1" "fd00:1::77/64 fd00:1::1"; do
  read -r own gateway <<<"$addresses"
  ip -n guest address add "$own" dev tagged
  ip -n guest neighbour add "$gateway" dev tagged lladdr "$($node cat /sys/class/net/trunk/address)"
  ip -n guest route add default via "$gateway"
done
permit "lan server"

# HOOK EXPRESS-MODE
start_with() {
  start 2 < <(printf '[express]\nmode = "%s"\n' "$2"; port server uplink; port lan trunk; echo "hook = \"$1\"")
  check yes lan 2 "untagged frames"
}
soon_says() { for _ in $(seq 100); do "${@:2}" | grep -q "$1" && break; sleep 0.3; done; says "$@"; }
# COUNT: checks how many of the guest's ten pings reach the server.
server_gets() {
  local target count
  ip netns exec server nstat -n
  for target in 10.0.2.10 fd00:2::10; do ip netns exec guest ping -q -c 5 -i 0.3 -W 2 $target >/dev/null; done
  count=$(ip netns exec server nstat -z IcmpInEchos Icmp6InEchos | awk '/Echos/ { sum += $2 } END { print sum }')
  is_true $((count == $1)) "$1 of 10 tagged pings reach the server (it got $count)"
}

echo '== hook = "xdp"'
start_with xdp off
soon_says "VLAN tags are not visible" tidegate status
server_gets 10
stop

echo '== hook = "auto", while the native program is still attached'
start_with auto on
server_gets 0
soon_says "trunk uses TC mode because XDP programs cannot see its VLAN tags" tidegate status
soon_says vlan_transit tidegate drops --nonzero
tidegate status >/dev/null
is_true $(($? == 0)) "the node is healthy"
stop

echo "== a shaper would take the packets away from TC mode"
$node tidegate port release trunk >/dev/null
ip -n node link add shaper up type ifb
tc -n node qdisc replace dev trunk clsact
tc -n node filter add dev trunk ingress protocol ip prio 1 u32 match u32 0 0 action mirred egress redirect dev shaper
start_with auto off
soon_says "VLAN tags are not visible" tidegate status

echo "== the shaper is removed"
tc -n node filter del dev trunk ingress prio 1
soon_says "^lan .* tc " tidegate port list
check yes lan 2 "untagged frames"
server_gets 0
stop
exit "$failed"
