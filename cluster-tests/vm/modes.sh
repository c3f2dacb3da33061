#!/usr/bin/env bash
# An interface in TC mode says why, and returns to native mode when the cause is gone.
# Link 0 is an igb, link 1 a virtio whose offloads the host has fixed, and link 2 a virtio with four queues.
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
large_buffers=$no_fast_path'[frames]\nsize_bytes = 4096'

connect 0 1
ip -n node link set $a mtu 3800
start_node "$large_buffers"
expect "the note names igb" status_says "$a uses TC mode.*unsafe with the igb driver.*"
expect "the note quotes virtio" status_says "$b uses TC mode.*GRO_HW/CSUM.*"
expect "the interfaces are stable" is_stable

echo "== the MTU is lowered while the daemon is down"
stop
ip -n node link set $a mtu 1500
start_node "$large_buffers"
expect "native mode after the start" has_modes $a native copy
expect "the interfaces are stable" is_stable
stop

echo "== an oversized frame is not split"
$node tidegate port release $a >/dev/null
ip -n node link set $a mtu 2000
start_node "$large_buffers"
expect "status says why $a is slow" status_says "$a uses TC mode.*oversized frame.*"
ip -n left link set hub0b mtu 5000
$left ping -q -c 5 -i 0.2 -W 1 -M do -p 5a -s 4000 10.0.2.10 >/dev/null
ip -n left link set hub0b mtu 1500
expect "its second part is not parsed as a frame" has_no '^(not_for_us|ipv4_malformed)' tidegate drops --nonzero

echo "== the MTU is lowered while the daemon runs"
ip -n node link set $a mtu 1500
expect "native mode without a restart" soon has_modes $a native copy
expect "forwarding" soon pings
check_traffic
expect "the interfaces are stable" is_stable
check_logs
stop
disconnect

echo "== virtio adds queues for XDP, on which a socket cannot send"
connect 2 0
$node ethtool -L $a combined 1
start_node "$no_fast_path"
check_traffic
check_logs
stop

echo "== a refused release says what to do"
ip -n node link set $a mtu 9000
says "Lower the MTU first" sh -c "$node tidegate port release $a 2>&1"
ip -n node link set $a mtu 1500
expect "the release works then" $node tidegate port release $a
exit $failed
