#!/usr/bin/env bash
# Tests that programs which are bound to a bond or a VLAN stay reachable while NAT uses another interface's address.
# The VLAN shares its device with that interface.
set -u
hosts="bond vlan uplink"
. "$(dirname "$0")/node.sh"
for move in hub0a:node hub1a:node hub0b:bond hub1b:uplink; do ip link set "${move%:*}" netns "${move#*:}"; done
$node ip link add bond0 type bond mode active-backup miimon 100
$node ip link set hub0a master bond0
$node ip link add link hub1a name vlan100 type vlan id 100
ip -n uplink link add link hub1b name tagged netns vlan type vlan id 100
join bond hub0b 1 bond0
join uplink hub1b 2 hub1a
join vlan tagged 3 vlan100
ip -n uplink route delete default
permit "bond uplink"
cat >>/run/policy.toml <<END
[[source_nat]]
name = "out"
to = "uplink"
address = "interface"
[[destination_nat]]
name = "web"
from = "uplink"
destination = "interface"
protocol = "tcp"
destination_port = 443
address = "10.0.1.10"
END
start 3 < <(port bond bond0; port vlan vlan100; port uplink hub1a)

connects() {
  for _ in $(seq 10); do
    ip netns exec "$1" timeout 3 bash -c ": </dev/tcp/$2/$3" 2>/dev/null && echo 1 && return
    sleep 1
  done
}
ip netns exec uplink iperf3 -s -D
is_true "$(connects bond 10.0.2.10 5201)" "a translated connection passes"
# Each listener has its own port, or the lookup for the VLAN would find the parent's listener.
for listener in "bond 1 bond0" "uplink 2 hub1a" "vlan 3 vlan100"; do
  read -r host number device <<<"$listener"
  $node iperf3 -s -D -p "800$number" --bind-dev "$device"
  is_true "$(connects "$host" "10.0.$number.1" "800$number")" "a listener on $device is reachable"
done
stop
exit $failed
