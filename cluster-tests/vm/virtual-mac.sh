#!/usr/bin/env bash
# Hosts with static entries follow a pair with `virtual_mac` through a failover, on the NICs' real unicast filters.
# With the argument `trunk`, the left ports are VLANs above bonds.
# shellcheck source=/dev/null disable=SC2034,SC2154,SC2317 # The sourced files share the variables and call the functions.
set -u
hosts="left right node2"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
. "$(dirname "$0")/cluster.sh"
mac=00:00:5e:00:01:33 no_fast_path='' rewire=true lan=switch
# An emulated CPU needs up to a minute to verify the fast path of both nodes.
patience_s=240
[ "${1:-}" != trunk ] || rewire=use_vlan_above_bond lan=lan

# NODE: the node's address on the right is behind the gateway, so its kernel gets frames for the virtual MAC address.
check_node() {
  expect "the transfer continues" transfer_continues
  expect "new flows pass" udp_echo 10.0.1.11 10.0.2.254
  expect "the gateway answers" soon pings 10.0.1.254
  expect "the kernel of fw-$1 answers" soon pings "10.0.2.$1"
  expect "the flows use the fast path" soon uses_fast_path "$1"
}
uses_fast_path() {
  local before
  before=$(fast_path_packets "$1")
  transfer_continues && [ "$(fast_path_packets "$1")" -gt $((before + 150)) ]
}
fast_path_packets() {
  ip netns exec "${netns[$1]}" python3 -c 'import urllib.request as it; print(it.urlopen("http://127.0.0.1:9477/metrics").read().decode())' |
    awk '/^tidegate_express_packets_total/ { sum += $NF } END { print sum + 0 }'
}

sed -i "s/^id = 1\$/&\\nvirtual_mac = { left = \"$mac\", right = \"$mac\" }/" /run/policy.toml
start_pair '[metrics]\nlisten = "127.0.0.1:9477"' $rewire
ip -n left neighbour replace 10.0.1.254 lladdr $mac dev $lan nud permanent
ip -n right neighbour replace 10.0.2.254 lladdr $mac dev switch nud permanent
start_transfer 10.0.1.11 10.0.2.254
# The nodes have the same priority, so the first to be ready is active.
is_active 1 && active=1 || active=2
check_node "$active"
fail_over
check_node "$survivor"
at "$survivor" port list
launch "$killed"
stop_pair
exit "$failed"
