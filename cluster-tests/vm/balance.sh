#!/usr/bin/env bash
# A standby takes over a host on a VLAN above a bond, and the active node recalls that host.
# shellcheck source=/dev/null disable=SC2034,SC2154,SC2317 # The sourced files share the variables and call the functions.
set -u
hosts="left right node2"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
. "$(dirname "$0")/cluster.sh"

uses_node() { ip -n left neighbour show 10.0.1.254 | grep -q "02:fe:00:00:00:0$1"; }

sed -i 's/^id = 1$/&\nbalance = ["left"]\nhold_s = 1/' /run/policy.toml
start_pair "" use_vlan_above_bond
start_transfer 10.0.1.11 10.0.2.254
expect "the host moves to the standby" soon uses_node 2
expect "the first node stays active" is_active 1
expect "the transfer continues" transfer_continues
at 2 node drain >/dev/null
expect "the host returns" soon uses_node 1
expect "the transfer continues" transfer_continues
at 2 node undrain >/dev/null
stop_pair
exit "$failed"
