#!/usr/bin/env bash
# Tests forwarding between a bond (host `red`) and a bridge (host `green`). An active-backup bond runs in native mode on its
# members, and a balance-xor bond in TC mode. Packets that the kernel coalesces are larger than a packet buffer.
# Link 2 connects the backup member to the host `spare`.
set -u
hosts="red green spare"
. "$(dirname "$0")/node.sh"
for nic in hub0a hub1a hub2a; do ip link set $nic netns node; done
ip link set hub0b netns red
ip link set hub1b netns green
ip link set hub2b netns spare
$node ip link add br0 type bridge
$node ip link set hub1a up master br0
join green hub1b 2 br0
permit "red green"
printf '[[group]]\nid = 1\naddresses = { red = "10.0.1.254" }\n' >>/run/policy.toml
ip netns exec green iperf3 -s -D
bond_mac=02:00:00:00:01:01

# MODE XDP-MODE MEMBER...: creates the bond, starts the node and checks traffic through the first member.
start_on_bond() {
  echo "== $1"
  $node ip link add bond0 address $bond_mac type bond mode "$1" miimon 100
  for nic in "${@:3}"; do $node ip link set "$nic" down && $node ip link set "$nic" master bond0; done
  [ "$1" != active-backup ] || $node ip link set bond0 type bond primary "$3"
  join red hub0b 1 bond0
  start 2 < <(port red bond0; port green br0)
  check yes red 2 "from a bond to a bridge"
  check no green 1 "the reverse direction is denied"
  says "bond0.* $2 " tidegate port list
  for direction in "" -R; do
    # A connection that loses every coalesced packet transfers only a few kilobytes per second.
    ip netns exec red timeout 90 iperf3 -c 10.0.2.10 -n 10M $direction >/dev/null
    is_true $(($? == 0)) "TCP $direction: 10 MB are transferred"
  done
  measure_fast_path red 2
  is_true $((offloaded > 1000)) "the packets use the fast path"
  lost=$(tidegate drops --nonzero | grep -E '^port_(too_large|other_device)')
  if [ -z "$lost" ]; then echo "ok: no packet was lost below the engine"; else echo "WRONG: $lost"; failed=1; fi
  says "state: *ok" tidegate status
}
# MEMBER...: takes the members down, expects the interface to lose its carrier, and stops the node.
stop_without_carrier() {
  for nic in "$@"; do $node ip link set "$nic" down; done
  for _ in $(seq 50); do tidegate port list | grep -q "no carrier" && break; sleep 0.1; done
  says "no carrier" tidegate port list
  stop
}
echo_requests_at_green() { ip netns exec green nstat -asz IcmpInEchos | awk '/IcmpInEchos/ { print $2 }'; }

start_on_bond active-backup native hub0a hub2a
# The node does not answer ARP on a backup member.
ip -n spare link set hub2b up
ip -n spare address add 10.0.1.20/24 dev hub2b
ip -n spare neighbour add 10.0.1.1 lladdr $bond_mac dev hub2b
ip -n spare route add default via 10.0.1.1
before=$(echo_requests_at_green)
ip netns exec spare ping -q -c 3 -W 1 10.0.2.10 >/dev/null
is_true $(($(echo_requests_at_green) == before)) "transit traffic on the backup member is dropped"
says "state: *ok" tidegate status
ip netns exec spare sysctl -qw net.ipv4.conf.hub2b.arp_accept=1
$node ip link set hub0a down
ip netns exec spare ping -q -c 1 -w 30 10.0.2.10 >/dev/null
is_true $(($? == 0)) "the backup member takes over"
for _ in $(seq 30); do ip -n spare neighbour | grep -q 10.0.1.254 && break; sleep 0.1; done
says "10.0.1.254 .*$bond_mac" ip -n spare neighbour
stop_without_carrier hub2a

# The members keep their programs, which the node must remove before it can use TC mode.
$node ip link delete bond0
ip -n red link set hub0b down
ip -n red address flush dev hub0b
start_on_bond balance-xor tc hub0a
stop_without_carrier hub0a
exit $failed
