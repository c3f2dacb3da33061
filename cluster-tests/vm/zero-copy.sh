#!/usr/bin/env bash
# `frames.zero_copy` on igb (links 0 and 1), and the fallbacks to copy mode. Link 2 is a virtio NIC, whose zero-copy is faulty.
# Link 3 is an e1000e, which has neither native XDP nor zero-copy.
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
zero_copy='[frames]\nzero_copy = true'

# Stops the daemon, and sends more frames than it has buffers.
flood_stopped_daemon() {
  kill -STOP $daemon
  $left python3 /payload/udp.py burst 10.0.2.10 10000
}

echo "== igb"
connect 0 1
start_node "$zero_copy"
for nic in $a $b; do expect "$nic uses zero-copy" has_modes $nic native zero-copy; done
check_traffic
flood_stopped_daemon
kill -CONT $daemon
expect "forwarding after the buffers ran out" soon pings
expect "no batch is copied for transmission" has_no multiplied tidegate port list -o wide
check_logs
stop

echo "== igb at an MTU for which it refuses native XDP"
$node tidegate port release >/dev/null
ip -n node link set $a mtu 3800
start_node "$no_fast_path$zero_copy"
expect "TC mode implies copy mode" has_modes $a tc copy
expect "status says why" status_says "$a uses AF_XDP copy mode because zero-copy needs native XDP"
expect "UDP in both directions" udp_echo 10.0.1.10 10.0.1.10
ip -n node link set $a mtu 1500
expect "zero-copy returns with the MTU" soon has_modes $a native zero-copy
expect "forwarding" soon pings
expect "UDP in both directions" udp_echo 10.0.1.10 10.0.1.10
expect "no packet buffer was lost" has_no 'packet memory|packet buffers are unaccounted for|has not released' cat /run/node.log
check_logs
stop

echo "== in copy mode the node's own traffic does not need the daemon"
start_node "$no_fast_path"
flood_stopped_daemon
expect "the node answers while its daemon is stopped" soon pings 10.0.1.1
kill -CONT $daemon
expect "forwarding" soon pings
check_logs
stop
disconnect

echo "== drivers without working zero-copy"
connect 2 3
# The bug in virtio_net shows only once the machine's free memory has been used.
python3 -c 'b"\xff" * (1600 << 20)'
start_node "$no_fast_path$zero_copy"
expect "virtio uses copy mode" has_modes $a native copy
expect "status says why" status_says "$a uses AF_XDP copy mode because its driver can lose"
expect "e1000e uses copy mode" has_modes $b tc copy
check_traffic
expect "the interfaces are stable" soon is_stable
check_logs
stop
exit $failed
