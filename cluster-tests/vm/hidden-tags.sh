#!/usr/bin/env bash
# Tests that a VLAN's frames never count as untagged, however the tags become hidden. The hosts `lan` (untagged) and
# `guest` (VLAN 100) share an igb trunk. `lan` may reach `server`, and `server` may reach `guest`. Link 2 has no native XDP.
set -u
hosts="lan guest server"
. "$(dirname "$0")/node.sh"
for move in hub0a:node hub1a:node hub2a:node hub0b:lan hub1b:server; do ip link set "${move%:*}" netns "${move#*:}"; done
$node ip link add bond0 type bond mode active-backup miimon 100
$node ip link set hub0a master bond0
# igb loses its carrier briefly when XDP is detached, and the other member leads nowhere.
$node ip link set bond0 type bond primary hub0a
$node ip link add link bond0 name bond0.100 type vlan id 100
ip -n lan link add link hub0b name tagged netns guest type vlan id 100
join lan hub0b 1 bond0
join guest tagged 3 bond0.100
join server hub1b 2 hub1a
$node sysctl -qw net.ipv6.conf.all.keep_addr_on_down=1
# The guest keeps sending while its VLAN is down on the node.
ip -n guest neighbour replace 10.0.3.1 dev tagged lladdr "$(ip -n node -br link show bond0 | awk '{ print $3 }')"
permit "lan server" "server guest"
ports() { port lan bond0; port guest bond0.100; port server hub1a; }
echo_requests() { ip netns exec server nstat -asz IcmpInEchos | awk '/IcmpInEchos/ { print $2 }'; }
guest_is_denied() {
  before=$(echo_requests)
  ip netns exec guest ping -q -c 5 -i 0.3 -W 1 10.0.2.10 >/dev/null
  is_true $(($(echo_requests) == before)) "$1: no packet of the guest reaches the server"
}
soon_says() { for _ in $(seq 100); do "${@:2}" | grep -q "$1" && break; sleep 0.3; done; says "$@"; }

start 3 < <(ports)
check yes lan 2 "visible tags"
$node ethtool -K hub0a rxvlan on
soon_says "rx-vlan-offload: off" $node ethtool -k hub0a
guest_is_denied "after stripping was switched on"
check yes lan 2 "after stripping was switched on"

$node ip link set hub2a master bond0
soon_says "^lan .* tc " tidegate port list
check yes lan 2 "the parent works in TC mode"
guest_is_denied "TC mode"
soon_says "^guest .* up " tidegate port list
check yes server 3 "the VLAN works in TC mode"
$node ip link set hub2a nomaster
soon_says "^lan .* native " tidegate port list
check yes lan 2 "back in native mode"
stop

$node ip link set hub2a master bond0
start 2 < <(port lan bond0; port server hub1a)
check yes lan 2 "only the parent is a port"
guest_is_denied "the VLAN is not configured"
stop
start 2 < <(port guest bond0.100; port server hub1a)
check yes server 3 "only the VLAN is a port"
is_true $(($($node tc filter show dev bond0 ingress | wc -l) == 0)) "the parent is left alone"
stop
$node ip link set bond0.100 down
start 1 < <(ports)
soon_says "^lan .* tc " tidegate port list
check yes lan 2 "the parent works in TC mode"
guest_is_denied "the VLAN is down"
$node ip link set bond0.100 up
soon_says "^guest .* up " tidegate port list
check yes server 3 "the VLAN comes up after its parent"
stop
exit $failed
