# Sourced by the NIC driver tests, after node.sh. The host `left` reaches the host `right` through a virtual address.
# Traffic from 10.0.1.11 is translated to the virtual address on the right, 10.0.2.254.
left="ip netns exec left" right="ip netns exec right"

cat >/run/policy.toml <<'POLICY'
[[zone]]
name = "left"
services = ["any"]
[[zone]]
name = "right"
services = ["any"]
[[group]]
id = 1
addresses = { left = "10.0.1.254", right = "10.0.2.254" }
[[source_nat]]
name = "shared"
from = "left"
to = "right"
source = "10.0.1.11"
address = "group"
[[rule]]
name = "out"
from = "left"
to = "right"
source = "any"
destination = "any"
application = "any"
action = "permit"
POLICY

# Loading the fast path takes ten seconds under emulation, so cases that do not need it switch it off.
no_fast_path='[express]\nmode = "off"\n'

# WHAT COMMAND...: reports whether the command succeeds, with its output.
expect() {
  local output word=ok
  output=$("${@:2}" 2>&1) || word=WRONG failed=1
  echo "$word: $1${output:+ ($output)}"
}
# COMMAND...: repeats the command until it succeeds, for at most a minute.
soon() {
  local deadline=$((SECONDS + ${patience_s:-60}))
  until "$@" >/run/soon.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { cat /run/soon.log; return 1; }
    sleep 0.5
  done
}

# LEFT-DEVICE RIGHT-DEVICE: makes the hosts use the virtual addresses, and starts the servers.
start_hosts() {
  ip -n left address add 10.0.1.11/24 dev "$1"
  ip -n left route replace default via 10.0.1.254 src 10.0.1.10
  ip -n right route replace default via 10.0.2.254 dev "$2"
  $right python3 /payload/udp.py serve &
  servers=$!
  $right iperf3 -s >/dev/null 2>&1 &
  servers="$servers $!"
}
# LEFT-LINK RIGHT-LINK: connects the node to both hosts. The node's NICs are then called $a and $b.
connect() {
  a=hub$1a b=hub$2a
  ip link set "$a" netns node
  ip link set "$b" netns node
  ip link set "hub$1b" netns left
  ip link set "hub$2b" netns right
  join left "hub$1b" 1 "$a"
  join right "hub$2b" 2 "$b"
  start_hosts "hub$1b" "hub$2b"
}
# Undoes `connect`, so that other links can be connected.
disconnect() {
  kill $servers
  wait $servers 2>/dev/null
  $node tidegate port release >/dev/null
  for host in node left right; do
    for nic in $(ip -n $host -brief link | grep -o '^hub[0-9][ab]'); do ip -n $host link set "$nic" netns 1; done
  done
}
# [SETTINGS]: starts the node on $a and $b, with two workers and these lines in node.toml.
start_node() {
  start 2 < <(printf '[workers]\ncount = 2\n%b\n' "${1:-}"; port left "$a"; port right "$b")
  expect "the node forwards" soon pings
}

pings() { $left ping -q -c 1 -W 2 -M do -s 1472 "${1:-10.0.2.10}" >/dev/null; }
# FROM SEEN-AS: exchanges full-size datagrams, and checks the source address that the server sees.
udp_echo() { [ "$($left python3 /payload/udp.py echo "$1" 10.0.2.10 1472)" = "$2" ]; }
# IPERF-ARGUMENT...: transfers 2 MiB. A connection that loses its full-size segments never finishes.
tcp_transfer() { $left timeout 60 iperf3 -c 10.0.2.10 -n 2M -P 2 "$@" >/run/iperf.log 2>&1 || { tail -1 /run/iperf.log; false; }; }
is_healthy() { tidegate status >/run/status || { cat /run/status; false; }; }

# Checks TCP and UDP at full MTU in both directions, with and without NAT.
check_traffic() {
  expect "a full-size ping to the node itself" soon pings 10.0.1.1
  expect "UDP in both directions" udp_echo 10.0.1.10 10.0.1.10
  expect "UDP in both directions with NAT" udp_echo 10.0.1.11 10.0.2.254
  for source in 10.0.1.10 10.0.1.11; do
    expect "TCP upload from $source" tcp_transfer -B $source
    expect "TCP download to $source" tcp_transfer -B $source -R
  done
  expect "status is ok" soon is_healthy
}

tc_programs() { $node /payload/cluster-tests/namespaces/tc-programs.sh "$1"; }
# NIC XDP-MODE SOCKET-MODE: succeeds if `port list` shows these modes, and the kernel agrees.
has_modes() {
  local row attached=tc sockets
  row=$(tidegate port list | grep -w "$1")
  tc_programs "$1" >/dev/null || attached=
  ! ip -n node link show "$1" | grep -qw xdp || attached+=native
  # Debian 12's kernel does not list AF_XDP sockets, and has no zero-copy for these drivers.
  case $($node ss --xdp -e -O | grep " $1:q" | grep -o 'zc:[01]' | sort -u) in
    zc:1) sockets=zero-copy ;;
    zc:0 | "") sockets=copy ;;
    *) sockets=mixed ;;
  esac
  grep -qE " $2 +$3 " <<<"$row" && [ "$attached" = "$2" ] && [ "$sockets" = "$3" ] ||
    { echo "$row; sockets: $sockets"; false; }
}
# PATTERN: succeeds if a line of `status` matches.
status_says() { tidegate status | grep -oE "$1"; }
# PATTERN COMMAND...: succeeds if no line of the command's output matches. Prints the lines that do.
has_no() { ! "${@:2}" | grep -E "$1"; }
# Succeeds if nothing attaches a program to $a or $b, or takes their links down, for five seconds.
is_stable() {
  state() { for nic in $a $b; do $node cat /sys/class/net/$nic/carrier_changes; ip -n node link show $nic | grep prog/; tc_programs $nic; done; }
  local before
  before=$(state)
  sleep 5
  [ "$(state)" = "$before" ]
}
# Fails the test if the node ever raised a forwarding alarm.
check_logs() {
  expect "no false alarm" has_no 'is not forwarding:|has no packet buffers' cat /run/node*.log
}
