#!/usr/bin/env bash
# A pair of nodes on virtio NICs fails over under traffic. Node 1 has links 0 and 1, node 2 has links 2 and 3. Each host
# bridges the far ends of its two links, and the nodes replicate over a veth pair.
set -u
hosts="left right node2"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
# An emulated machine can stall for seconds, so a node is declared dead only after five.
printf '[replication]\nheartbeat_interval_ms = 200\nheartbeat_misses = 25\n' >>/run/policy.toml
netns=(unused node node2)
at() { TIDEGATE_CONTROL=/run/node$1.sock tidegate "${@:2}"; }

for side in left:1 right:2; do
  IFS=: read -r host network <<<"$side"
  ip -n $host link add switch up type bridge mcast_snooping 0
  ip -n $host address add 10.0.$network.10/24 dev switch
  for n in 1 2; do
    link=$((2 * n + network - 3))
    ip link set hub${link}b netns $host
    ip -n $host link set hub${link}b up master switch
    ip link set hub${link}a netns ${netns[n]} name $host
    ip -n ${netns[n]} address add 10.0.$network.$n/24 dev $host
    ip -n ${netns[n]} link set $host up
  done
done
start_hosts switch switch
ip link add sync netns node type veth peer name sync netns node2

launch() {
  ip netns exec ${netns[$1]} tidegate run --config /run/node$1.toml >>/run/node$1.log 2>&1 &
  daemons[$1]=$!
}
for n in 1 2; do
  ip -n ${netns[n]} address add 10.0.9.$n/24 dev sync
  ip -n ${netns[n]} link set sync up
  {
    [ $n = 2 ] || echo 'policy = "/run/policy.toml"'
    printf '[node]\nname = "fw-%s"\n[control]\nsocket = "/run/node%s.sock"\n' $n $n
    printf '[cluster]\ndirectory = "/run/state%s"\n[table]\ncapacity = 20000\n' $n
    printf '%b' "$no_fast_path"
    port left left
    port right right
  } >/run/node$n.toml
  launch $n
done
expect "node 1 forwards" soon pings
expect "node 1 founds a cluster" sh -c 'TIDEGATE_CONTROL=/run/node1.sock tidegate cluster init --name vm --address 10.0.9.1 >/dev/null'
soon at 2 port list
at 1 cluster token create 2>/dev/null | at 2 cluster join - --address 10.0.9.2 >/dev/null
is_in_sync() { at 1 status && at 2 status && at 1 session verify; }
is_active() { at "$1" group list -o json | grep -qE "\"holder\": *\"fw-$1\""; }
received() { $right ss -tinH 'sport = :5201' | grep -o 'bytes_received:[0-9]*' | cut -d: -f2 | sort -n | tail -1; }
# Succeeds once the transfer, which must still be running, has moved another 250 kB.
transfer_continues() {
  local target=$(($(received) + 250000))
  has_progressed() { [ "$(received)" -ge $target ]; }
  soon has_progressed && kill -0 $transfer
}

expect "the nodes are in sync" soon is_in_sync
$left iperf3 -c 10.0.2.10 -B 10.0.1.11 -b 1M -l 8K -t 600 >/run/iperf.log 2>&1 &
transfer=$!
soon sh -c "$right ss -tnH 'sport = :5201' | grep -c 10.0.2.254 | grep -qx 2"
expect "a TCP transfer with NAT runs" transfer_continues
for round in 1 2; do
  expect "both nodes are ready" soon is_in_sync
  is_active 1 && active=1 || active=2
  standby=$((3 - active))
  kill -9 ${daemons[active]}
  wait ${daemons[active]} 2>/dev/null
  expect "fw-$standby takes over from fw-$active" soon is_active $standby
  expect "the transfer survives" transfer_continues
  [ $failed = 0 ] || break
  expect "new flows pass" udp_echo 10.0.1.11 10.0.2.254
  launch $active
done
[ $failed = 1 ] || expect "the pair has recovered" soon is_in_sync
check_logs
if [ $failed = 1 ]; then
  for n in 1 2; do at $n drops --nonzero; at $n session list -o wide; cat /run/node$n.log; done
  for host in left right; do ip -n $host neighbour; done
fi
kill $transfer $servers "${daemons[@]}"
wait
exit $failed
