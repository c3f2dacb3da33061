#!/usr/bin/env bash
# Tests that a DHCP uplink recovers without an operator. Needs root, and `tidegate` in the PATH.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
export examples=$here/../../deploy/namespaces example=dhcp is_vpn=false
# shellcheck source=cluster-tests/namespaces/site.sh
. "$here/site.sh"

provider() { # ADDRESS
  [ -z "${dhcp_server:-}" ] || kill -9 "$dhcp_server"
  await "the DHCP port is free" on net sh -c '! ss -lun | grep :67'
  spawn net peer dnsmasq --no-daemon --conf-file=/dev/null --port=0 --no-ping --dhcp-authoritative \
    --dhcp-range="$1,$1,12h" --dhcp-leasefile="$dir/leases-$1"
  dhcp_server=$!
}
is_online() { on host ping -c 1 -W 1 198.51.100.7; }
has_inbound_flow() { on service-fw1 conntrack -L -p udp --dport 5060 | grep -F 10.250.5.3; }
has_no_inbound_flow() { ! has_inbound_flow; }

wire
provider 203.0.113.100
on fw1 ip link delete eth1
sed -i 's/"eth1"/"wan"/' "$dir/fw1/dhcp/namespace.toml"
start_units fw1
start_daemon fw1
for _ in 1 2; do
  await "status names the interface" status_has fw1 "interface wan does not exist"
  # The service may take the interface at once, so only the service can set it up.
  add_interface fw1 wan outside
  await "the service takes the interface" is_online
  on switch ip link delete fw1-wan
done
add_interface fw1 wan outside
await "the host is online" is_online
ok "an interface named wan may appear late, and return"

on net ip address delete 198.51.100.1/32 dev lo
await "the probes fail" status_has fw1 "no target answers"
on host ping -q -c 25 198.51.100.7 >/dev/null
! grep restarting "$dir/service-fw1.log" || fail "a line that delivers replies was restarted"
ok "failed probes alone restart nothing"

on net ip address flush dev eth0
on net ip address add 192.0.2.254/24 dev eth0
on net ip address add 198.51.100.1 dev lo
provider 192.0.2.100
await "a restart replaces the stale lease" is_online
await "the uplink is up" status_has fw1 "up, in use"
on service-fw1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600
on net bash -c 'echo >/dev/udp/192.0.2.100/5060'
await "the namespace tracks an inbound flow" has_inbound_flow
on service-fw1 env interface=wan ip=192.0.2.101 mask=24 router=192.0.2.254 "$dir/fw1/dhcp/lease.sh" bound
await "the flow forgets the old address" has_no_inbound_flow
ok "the line follows the provider's changes"

jobs -p | xargs kill
namespace fw1 delete
on fw1 ip link show wan >/dev/null || fail "the interface did not get its name back"
