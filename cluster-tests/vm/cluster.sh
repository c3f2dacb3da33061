# Sourced by the tests of an HA pair, after node.sh and nics.sh, with hosts="left right node2". Each host bridges a link
# to node 1 and a link to node 2, and the nodes replicate over a veth pair.
netns=(unused node node2)

# NODE ARGUMENT...: runs a tidegate command on node 1 or 2.
at() { TIDEGATE_CONTROL=/run/node$1.sock tidegate "${@:2}"; }
is_in_sync() { at 1 status && at 2 status && at 1 session verify; }
is_active() { at "$1" group list -o json | grep -qE "\"holder\": *\"fw-$1\""; }

# Gives links 0 and 1 to node 1, and links 2 and 3 to node 2. Links that the machine does not have are veth pairs.
connect_pair() {
  local side host network n link
  for side in left:1 right:2; do
    IFS=: read -r host network <<<"$side"
    ip -n $host link add switch up type bridge mcast_snooping 0
    ip -n $host address add 10.0.$network.10/24 dev switch
    for n in 1 2; do
      link=$((2 * n + network - 3))
      [ -e /sys/class/net/hub${link}a ] || ip link add hub${link}a type veth peer name hub${link}b
      ip link set hub${link}b netns $host
      ip -n $host link set hub${link}b up master switch
      ip link set hub${link}a netns ${netns[n]} name $host
      ip -n ${netns[n]} address add 10.0.$network.$n/24 dev $host
      ip -n ${netns[n]} link set $host up
    done
  done
  start_hosts switch switch
  ip link add sync netns node type veth peer name sync netns node2
  for n in 1 2; do
    ip -n ${netns[n]} address add 10.0.9.$n/24 dev sync
    ip -n ${netns[n]} link set sync up
  done
}
# A REWIRE function for `start_pair`. The host `left` then uses the interface `lan`.
use_vlan_above_bond() {
  for n in 1 2; do
    ip -n "${netns[n]}" -batch - <<LINKS
address flush dev left
link set left down
link set left name member
link add trunk address 02:fe:00:00:00:0$n type bond mode active-backup
link set member master trunk
link set trunk up
link add left link trunk up type vlan id 5
address add 10.0.1.$n/24 dev left
LINKS
  done
  # A pair assigns this MAC address to its second node.
  ip -n left -batch - <<LINKS
address flush dev switch
link add lan link switch address 02:bb:00:00:68:03 up type vlan id 5
address add 10.0.1.10/24 dev lan
address add 10.0.1.11/24 dev lan
route replace default via 10.0.1.254
LINKS
}
launch() {
  ip netns exec ${netns[$1]} tidegate run --config /run/node$1.toml >>/run/node$1.log 2>&1 &
  daemons[$1]=$!
}
# [SETTINGS [REWIRE]]: connects the nodes, runs the function REWIRE, starts the nodes with these lines in node.toml, and
# forms a cluster with /run/policy.toml.
start_pair() {
  local n
  connect_pair
  "${2:-true}"
  # An emulated machine can stall for seconds, so a node is declared dead only after five.
  printf '[replication]\nheartbeat_interval_ms = 200\nheartbeat_misses = 25\n' >>/run/policy.toml
  for n in 1 2; do
    {
      [ $n = 2 ] || echo 'policy = "/run/policy.toml"'
      printf '[node]\nname = "fw-%s"\n[control]\nsocket = "/run/node%s.sock"\n' $n $n
      printf '[cluster]\ndirectory = "/run/state%s"\n[table]\ncapacity = 20000\n' $n
      printf '%b\n' "$no_fast_path${1:-}"
      port left left
      port right right
    } >/run/node$n.toml
    launch $n
  done
  expect "node 1 forwards" soon pings
  expect "node 1 founds a cluster" sh -c 'TIDEGATE_CONTROL=/run/node1.sock tidegate cluster init --name vm --address 10.0.9.1 >/dev/null'
  soon at 2 port list
  at 1 cluster token create 2>/dev/null | at 2 cluster join - --address 10.0.9.2 >/dev/null
  expect "the nodes are in sync" soon is_in_sync
}

# FROM SEEN-AS [NAT64-PREFIX]: starts a slow TCP transfer from `left` to $transfer_port of `right`, and checks the source
# address that the server sees.
transfer_port=5201
start_transfer() {
  $left iperf3 -c "${3:-}10.0.2.10" -p $transfer_port -B "$1" -b 1M -l 8K -t 600 >/run/iperf.log 2>&1 &
  transfer=$!
  expect "the server sees a TCP connection from $2" soon sh -c "$right ss -tnH 'sport = :$transfer_port' | grep -cwF $2 | grep -qx 2"
  expect "the transfer runs" transfer_continues
}
received() { $right ss -tinH "sport = :$transfer_port" | grep -o 'bytes_received:[0-9]*' | cut -d: -f2 | sort -n | tail -1; }
# Succeeds once the transfer, which must still be running, has moved another 250 kB.
transfer_continues() {
  local target=$(($(received) + 250000))
  has_progressed() { [ "$(received)" -ge $target ]; }
  soon has_progressed && kill -0 $transfer && return
  # By the end of the test, the hosts may have recovered.
  $left ss -tin
  for host in left right; do ip -n $host -statistics neighbour; done
  false
}

# Kills the active node's daemon, and checks that the transfer survives. Sets $killed and $survivor to the node numbers.
fail_over() {
  expect "both nodes are ready" soon is_in_sync
  is_active 1 && killed=1 || killed=2
  survivor=$((3 - killed))
  kill -9 ${daemons[killed]}
  wait ${daemons[killed]} 2>/dev/null
  expect "fw-$survivor takes over from fw-$killed" soon is_active $survivor
  expect "the transfer survives" transfer_continues
}
# Checks that the pair has recovered, and stops it.
stop_pair() {
  [ $failed = 1 ] || expect "the pair has recovered" soon is_in_sync
  check_logs
  stop_processes
}
# Prints diagnostics if any check has failed, and stops all processes.
stop_processes() {
  local n host
  if [ $failed = 1 ]; then
    for n in 1 2; do at $n drops --nonzero; at $n session list -o wide; cat /run/node$n.log; done
    for host in left right; do ip -n $host neighbour; done
  fi
  kill $transfer $servers "${daemons[@]}"
  wait
}
