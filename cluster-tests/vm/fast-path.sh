#!/usr/bin/env bash
# Tests that established flows use the fast path between NICs and between veth pairs. Native XDP must not redirect
# to a veth pair whose peer rejects such frames.
set -u
hosts="left right"
. "$(dirname "$0")/node.sh"

ip link set hub0a netns node
ip link set hub1a netns node
ip link set hub0b netns left
ip link set hub1b netns right
join left hub0b 1 hub0a
join right hub1b 2 hub1a
permit "left right" "right left"
printf '[[nat64]]\nname = "n"\nfrom = "left"\nprefix = "fd64::/96"\naddress = "interface"\n' >>/run/policy.toml
ip netns exec right iperf3 -s -D

checksum_errors() { for host in left right; do ip netns exec $host nstat -as '*InCsumErrors'; done | grep -c Errors; }
check_nat64() {
  measure_fast_path left 2 fd64:: --bidir
  is_true $((offloaded > 1000 && $(checksum_errors) == 0)) "NAT64 uses the fast path without checksum errors"
}

echo "== network cards"
start 2 < <(port left hub0a; port right hub1a)
check yes left 2 "through the node"
measure_fast_path left 2
is_true $((offloaded > 1000)) "packets between cards use the fast path"
check_nat64
stop

for end in left:hub0b:hub0a right:hub1b:hub1a; do
  IFS=: read -r host host_nic node_nic <<<"$end"
  ip -n $host link del $host_nic 2>/dev/null || { ip -n $host address flush dev $host_nic; ip -n $host link set $host_nic down; }
  ip -n node address flush dev $node_nic
  ip -n node link set $node_nic down
done
for end in left:1 right:2; do
  IFS=: read -r host number <<<"$end"
  ip link add "v$host" netns node type veth peer name port netns $host
  ip netns exec $host ethtool -K port gro on
  join $host port "$number" "v$host"
done
native_veths() {
  printf '[express]\nmode = "on"\n'
  for host in left right; do port $host v$host; echo 'hook = "xdp"'; done
}

echo "== veth pairs with the fast path enabled explicitly"
start 2 < <(native_veths)
check yes left 2 "through the node"
measure_fast_path left 2
is_true $((offloaded > 1000)) "packets between veth pairs use the fast path"
baseline_bits=$bits
check_nat64
# The hosts leave the inner checksums to the NIC, behind an outer checksum that looks complete.
for kind in vxlan geneve; do
  for end in "left 1 2" "right 2 1"; do
    read -r host own other <<<"$end"
    ip -n "$host" link add overlay up mtu 1400 type $kind id 7 remote "10.0.$other.10" dstport 4789 udpcsum
    ip -n "$host" address add "10.0.9.$((own * 5))/24" dev overlay
  done
  measure_fast_path left 9
  is_true $((bits > 0 && $(checksum_errors) == 0)) "TCP passes through a $kind tunnel without checksum errors"
  for host in left right; do ip -n $host link del overlay; done
done
stop

if [ "$(uname -r | awk -F. '{ print ($1 * 100 + $2 < 603) }')" = 1 ]; then
  echo "== a veth peer that rejects redirected frames"
  ip netns exec right ethtool -K port gro off
  start 2 < <(native_veths)
  check yes left 2 "through the node"
  measure_fast_path left 2
  measure_fast_path left 2
  is_true $((offloaded == 0 && bits > baseline_bits / 4)) "TCP continues without the fast path"
  says "rejected frames that XDP redirected" tidegate port list -o json
  stop

  echo "== veth pairs with the default configuration"
  start 2 < <(port left vleft; port right vright)
  says "TC mode: left, right" tidegate status
  check yes left 2 "through the node"
  measure_fast_path left 2
  is_true $((offloaded > 1000)) "the packets use the fast path in TC mode"
  check_nat64
  stop
fi

echo "== multicast without the daemon and the qdisc"
start 2 < <(port left vleft; echo 'hook = "tc"'; port right vright)
for _ in $(seq 100); do $node nft list ruleset | grep -q "hook forward" && break; sleep 0.2; done
kill -9 $daemon
wait $daemon 2>/dev/null
$node tc qdisc del dev vleft clsact
$node sysctl -qw net.ipv4.ip_forward=1
read -r _ < <($node python3 /payload/multicast.py)
ip -n right address add 239.1.1.1/32 dev port autojoin
multicast_arrivals() {
  ip netns exec right nstat -n
  ip netns exec left ping -q -c 3 -i 0.2 -W 1 -t 8 -I 10.0.1.10 239.1.1.1 >/dev/null
  ip netns exec right nstat -z IcmpMsgInType8 | awk '/Type8/ { count = $2 } END { print count + 0 }'
}
is_true $(($(multicast_arrivals) == 0)) "no multicast passes"
$node nft flush ruleset
is_true $(($(multicast_arrivals) == 3)) "it passes without the forward chain"
exit $failed
