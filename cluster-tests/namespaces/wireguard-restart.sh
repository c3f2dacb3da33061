#!/usr/bin/env bash
# Tests that a standalone node reaches a silent WireGuard peer after a restart. Needs root, and `tidegate` in the PATH.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
# shellcheck source=cluster-tests/namespaces/site.sh
. "$here/site.sh"
export examples=$dir example=wireguard is_vpn=true

umask 077
mkdir "$dir/wireguard"
public_key=$(wg genkey | tee "$dir/gateway.key" | wg pubkey)
touch "$dir/wireguard/ports.toml"
cat >"$dir/wireguard/policy.toml" <<END
zone = [{ name = "inside", services = ["any"] }, { name = "outside", services = ["any"] }, { name = "tunnel" }]
group = [{ id = 1, addresses = { inside = "10.1.0.1", outside = "203.0.113.1" } }]
rule = [{ name = "ping", from = "any", to = "any", source = "any", destination = "any", application = "ping", action = "permit" }]
[wireguard]
group = 1
inside = "inside"
public_key = "$public_key"
pool = "10.98.0.0/16"
peer = [{ name = "laptop", public_key = "$(wg genkey | tee "$dir/peer.key" | wg pubkey)", allowed = "10.98.0.1/32" }]
END
NODE_SETTINGS="gateway.wireguard_key = '$dir/gateway.key'" wire
start_daemon fw1
spawn net peer wireguard-go -f "$lab"
await "the peer starts" on net wg set "$lab" private-key "$dir/peer.key" peer "$public_key" \
  endpoint 203.0.113.1:51820 allowed-ips 10.1.0.0/24
on net sh -c "ip address add 10.98.0.1 dev $lab && ip link set $lab up && ip route add 10.1.0.0/24 dev $lab"
await "the peer connects" on net ping -c 1 -W 1 10.1.0.10

kill "${daemon[fw1]}"
await "the daemon stops" test ! -e "/proc/${daemon[fw1]}"
start_daemon fw1
await "the host reaches the peer" on host ping -c 1 -W 1 10.98.0.1
on net ip link delete "$lab"
ok "the peer's endpoint survives a restart"
