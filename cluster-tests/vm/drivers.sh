#!/usr/bin/env bash
# With default settings, a pair of NICs forwards at full MTU, and still does after a link flap and a restart.
#
#   drivers.sh MODE...    one expected XDP mode, `native` or `tc`, for each pair of links: 0 and 1, 2 and 3, ...
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"

link=0
for mode in "$@"; do
  connect $link $((link + 1))
  echo "== $($node ethtool -i $a | awk '/^driver/ { print $2 }') on Linux $(uname -r)"
  start_node
  expect "$mode mode and copy mode" has_modes $a "$mode" copy
  check_traffic
  [ "$mode" = native ] || expect "status says why" status_says "$a uses TC mode because .*"
  expect "the fast path is used" sh -c 'tidegate status -o json | grep -qE "\"packets\": *[1-9]"'

  # vmxnet3 forgets its XDP program here.
  ip -n node link set $a down
  sleep 1
  ip -n node link set $a up
  expect "forwarding after a link flap" soon pings
  expect "all queues after a link flap" udp_echo 10.0.1.10 10.0.1.10
  expect "no repair was needed after the one at link-up" has_no bypassing cat /run/node.log
  expect "the interfaces are stable" soon is_stable
  check_logs

  kill -9 $daemon
  wait $daemon 2>/dev/null
  expect "the node answers without its daemon" soon pings 10.0.1.1
  start_node
  expect "all queues after a restart" udp_echo 10.0.1.10 10.0.1.10
  stop
  disconnect
  link=$((link + 2))
done
exit $failed
