#!/usr/bin/env bash
# Tests the units of a service namespace with the packaged DHCP example: namespace.sh PACKAGE
set -euo pipefail
unit=tidegate-service@dhcp.service
. "$(dirname "$0")/common.sh"

dpkg --install "$1" >/dev/null
side 10.1.0 eth2 host
side 198.51.100 eth1 provider
ip address flush dev eth1
ip address del 10.1.0.1/24 dev eth2
ip address add 10.1.0.11/24 dev eth2
ip -n provider address add 198.51.100.2/32 dev lo
ip netns exec provider dnsmasq --port=0 --no-ping --dhcp-range=198.51.100.100,198.51.100.100
cd /etc/tidegate
mkdir namespaces
cp -r /usr/share/doc/tidegate/deploy/namespaces/dhcp namespaces/
printf 'policy = "namespaces/dhcp/policy.toml"\n[[port]]\nname = "inside"\nzone = "inside"\ninterface = "eth2"\n' |
  cat - namespaces/dhcp/ports.toml >node.toml
is_online() { ip netns exec host ping -c 1 -W 0.2 198.51.100.2; }
is_stopped() { ! pidof busybox; }

# The kernel refuses to move a bridge, which is only found out after the namespace and its link exist.
ip link add br0 type bridge
sed -i s/eth1/br0/ namespaces/dhcp/namespace.toml
! systemctl start "$unit" 2>/dev/null || fail "a wrong interface is accepted"
[ ! -e /run/netns/tidegate-dhcp ] && [ ! -e /sys/class/net/dhcp-inner ] || fail "a mistake left something behind"
sed -i s/br0/eth1/ namespaces/dhcp/namespace.toml
ok "a mistake creates nothing"

systemctl --quiet enable --now "$unit" tidegate.service || fail "the units do not start"
await "the host is not online" is_online
systemctl kill --signal STOP tidegate.service
await "the service outlives a frozen daemon" is_stopped
systemctl kill --signal CONT tidegate.service
await "the service does not return with the daemon" is_online
ok "the service follows the daemon"

kill -KILL "$(pidof busybox)"
await "status does not report a crash" sh -c 'tidegate status | grep "service dhcp has failed"'
await "systemd does not restart the service" is_online
systemctl restart tidegate-namespace@dhcp.service
await "the service does not return with its namespace" is_online
ok "the service returns after a crash and after a restart of its namespace"

dpkg --remove tidegate >/dev/null 2>&1 || fail "removing failed"
is_stopped && [ -e /sys/class/net/eth1 ] && [ ! -L "/etc/systemd/system/multi-user.target.wants/$unit" ] || fail "removing left the service"
ok "removing the package returns the interface"
