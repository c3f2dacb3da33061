#!/usr/bin/env bash
# A pair of nodes on virtio NICs fails over under traffic with NAT.
set -u
hosts="left right node2"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
. "$(dirname "$0")/cluster.sh"

start_pair
start_transfer 10.0.1.11 10.0.2.254
for _ in 1 2; do
  fail_over
  [ $failed = 0 ] || break
  expect "new flows pass" udp_echo 10.0.1.11 10.0.2.254
  launch $killed
done
stop_pair
exit $failed
