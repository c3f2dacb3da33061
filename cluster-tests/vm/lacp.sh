#!/usr/bin/env bash
# A VLAN on an 802.3ad bond runs in native mode on the bond's members. Links 0 and 1 are the members, and link 2 leads to
# the host `right`.
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
a=bond0.100 b=hub2a

for side in node:a left:b; do
  IFS=: read -r host end <<<"$side"
  ip -n $host link add bond0 type bond mode 802.3ad miimon 100 lacp_rate fast xmit_hash_policy layer3+4
  for nic in hub0$end hub1$end; do
    ip link set $nic netns $host
    # LACP needs a speed and a duplex mode, which virtio does not report by default.
    [ $host = node ] || $left ethtool -s $nic speed 1000 duplex full
    ip -n $host link set $nic master bond0
  done
  ip -n $host link set bond0 up
  ip -n $host link add link bond0 name $a type vlan id 100
done
ip link set $b netns node
ip link set hub2b netns right
join left $a 1 $a
join right hub2b 2 $b
start_hosts $a hub2b
$right python3 /payload/tcp.py serve &

# Succeeds if each member carries the replies of at least 30 % of 128 flows.
uses_both_members() {
  received() { $left cat /sys/class/net/hub{0,1}b/statistics/rx_packets | xargs; }
  local before after first second
  before=($(received))
  $left python3 /payload/udp.py echo 10.0.1.10 10.0.2.10 18 128 >/dev/null || return
  after=($(received))
  first=$((after[0] - before[0])) second=$((after[1] - before[1]))
  echo "$first and $second packets"
  [ $first -ge 39 ] && [ $second -ge 39 ]
}
# NIC...: succeeds if each NIC has a native XDP program.
has_native_program() { for nic in "$@"; do ip -n node link show $nic | grep -qw xdp || return; done; }
# NIC...: succeeds if no NIC has an XDP program.
has_no_program() { for nic in "$@"; do has_no xdp ip -n node link show $nic || return; done; }
is_native() { tidegate port list | grep -w left | grep -qw native && has_native_program hub0a hub1a && has_no_program bond0 $a; }

echo "== both members are up"
start_node
expect "native mode on the members" soon is_native
# Attaching a program resets an igb link, so LACP may still be negotiating.
expect "both members are used" soon uses_both_members
expect "UDP in both directions with NAT" udp_echo 10.0.1.11 10.0.2.254
measure_fast_path left 2
is_true $((offloaded > 1000)) "the packets use the fast path"

echo "== a member fails and rejoins"
# QEMU does not pass a loss of carrier on to the other end of a link.
expect "connections survive" $left python3 /payload/tcp.py survive 10.0.2.10 \
  sh -c 'ip -n node link set hub0a down; ip -n left link set hub0b down'
expect "new flows use the remaining member" udp_echo 10.0.1.10 10.0.1.10
expect "status is ok" soon is_healthy
ip -n node link set hub0a up
ip -n left link set hub0b up
expect "both members are used again" soon uses_both_members

echo "== a member leaves and joins"
ip -n node link set hub1a nomaster
ip -n left link set hub1b nomaster
expect "its program is detached" soon has_no_program hub1a
expect "new flows use the remaining member" soon udp_echo 10.0.1.10 10.0.1.10
ip -n node link set hub1a master bond0
ip -n left link set hub1b master bond0
expect "both members are used again" soon uses_both_members
expect "native mode on the members" is_native
check_logs
stop

echo "== release"
expect "the VLAN is released" $node tidegate port release $a
expect "the members have no program" has_no_program hub0a hub1a
exit $failed
