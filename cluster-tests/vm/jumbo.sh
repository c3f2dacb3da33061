#!/usr/bin/env bash
# Interfaces with MTU 9000 open with default buffers. Link 0 is an igb, which needs TC mode at that MTU.
#
#   jumbo.sh limited    the kernel has no multi-buffer sockets, so the node forwards at most 1,774 bytes
#   jumbo.sh full       the node forwards jumbo frames (Linux 6.6 and later)
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"

for nic in hub{0,1}{a,b}; do ip link set $nic mtu 9000; done
connect 0 1
$right python3 /payload/tcp.py serve &
start_node "$no_fast_path"
expect "igb uses TC mode" has_modes $a tc copy

# MIN MAX: succeeds if a new connection's MSS is in this range.
has_mss() {
  local mss
  mss=$($left python3 /payload/tcp.py mss 10.0.2.10) && echo "MSS $mss" && [ "$mss" -ge "$1" ] && [ "$mss" -le "$2" ]
}
# ADDRESS BYTES PATTERN: sends a ping that must not be fragmented, and succeeds if the output matches.
ping_says() { $left ping -n -c 1 -W 2 -M do -s "$2" "$1" 2>&1 | grep -E "$3"; }

# TCP comes first, because a host that has learned the path MTU does not need the MSS to be clamped.
if [ "$1" = limited ]; then
  expect "the MSS is clamped" soon has_mss 1700 1734
else
  expect "the MSS is not clamped" soon has_mss 8900 8960
fi
expect "TCP upload" tcp_transfer
expect "TCP download with NAT" tcp_transfer -B 10.0.1.11 -R

if [ "$1" = limited ]; then
  expect "the largest packet passes" soon ping_says 10.0.2.10 1746 ' 1 received'
  expect "the IPv4 path MTU is reported" soon ping_says 10.0.2.10 8972 'mtu ?= ?1774'
  expect "the IPv6 path MTU is reported" soon ping_says fd00:2::10 8952 'mtu ?= ?1774'
  expect "status says that larger frames are dropped" status_says ".*up to 1774 bytes.*larger frames are dropped.*"
else
  expect "a jumbo IPv4 ping" soon ping_says 10.0.2.10 8972 ' 1 received'
  expect "a jumbo IPv6 ping" soon ping_says fd00:2::10 8952 ' 1 received'
  expect "status is ok" soon is_healthy
fi
expect "a jumbo ping to the node itself" soon ping_says 10.0.1.1 8972 ' 1 received'
check_logs
stop
exit $failed
