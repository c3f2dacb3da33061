# The pair of docs/operating/ha-pair.md in network namespaces, running an example from deploy/namespaces.

lab=tg-ns$$
dir=$(mktemp -d)
declare -A daemon

ok() { echo "     ok $*"; }
fail() {
  echo "FAILED: $*" >&2
  tail -n 15 "$dir"/*.log >&2
  for node in fw1 fw2; do timeout 5 tidegate --control "$dir/$node/socket" status >&2 || true; done
  exit 1
}
clean() {
  jobs -p | xargs -r kill -9 2>/dev/null || true
  for netns in /run/netns/"$lab"-*; do
    ip netns pids "${netns##*/}" | xargs -r kill -9 2>/dev/null || true
    ip netns delete "${netns##*/}"
  done
  rm -rf "$dir"
}
trap "clean 2>/dev/null" EXIT
trap 'exit 130' INT TERM
set -E
trap '[ $BASHPID != $$ ] || fail "$BASH_COMMAND"' ERR

# `ip netns exec` would hide the mount of a namespace that the command creates.
on() { nsenter --net="/run/netns/$lab-$1" "${@:2}"; }
# MACHINE LOG COMMAND...: starts a command in the background. Its process ID is in $!.
spawn() {
  ip netns exec "$lab-$1" "${@:3}" >>"$dir/$2.log" 2>&1 &
  disown
}
tg() { tidegate --control "$dir/$1/socket" "${@:2}"; }
namespace() { on "$1" tidegate --control "$dir/$1/socket" namespace "$2" "$dir/$1/$example" --netns "$lab-service-$1"; }
await() { # WHAT COMMAND...
  local end=$((SECONDS + ${AWAIT_S:-90}))
  until "${@:2}" >"$dir/await.log" 2>&1; do
    [ $SECONDS -lt $end ] || { tidegate-lab stacks >&2 || true; fail "timed out: $1"; }
    sleep 0.2
  done
}
status_has() { [[ $(tg "$1" status) = *"$2"* ]]; }
service_pids() { ip netns pids "$lab-service-$1"; }
is_stopped() { [ -z "$(service_pids "$1")" ]; }

add_interface() { # MACHINE INTERFACE SWITCH
  on switch ip link add "$1-$2" master "$3" up type veth peer name "$2" netns "$lab-$1"
  on switch ethtool -K "$1-$2" gro on tx off >/dev/null
}

plug() { # MACHINE INTERFACE SWITCH [ADDRESS]
  add_interface "$1" "$2" "$3"
  on "$1" ip link set "$2" up
  [ -z "${4:-}" ] || on "$1" ip address add "$4" dev "$2"
}

wire() {
  for machine in switch fw1 fw2 host net; do
    ip netns add "$lab-$machine"
    on $machine ip link set lo up
    mkdir "$dir/$machine"
  done
  for switch in outside inside sync; do on switch ip link add $switch up type bridge; done
  plug host eth0 inside 10.1.0.10/24
  on host ip route add default via 10.1.0.1
  plug net eth0 outside 203.0.113.254/24
  for address in 198.51.100.1 198.51.100.7 10.9.0.1; do on net ip address add $address dev lo; done
  for n in 1 2; do
    cp -r "$examples/$example" "$dir/fw$n/"
    plug fw$n eth2 inside 10.1.0.1$n/24
    plug fw$n eth3 sync 10.90.0.$n/24
    plug fw$n eth1 outside
    cat - "$examples/$example/ports.toml" >"$dir/fw$n/node.toml" <<END
policy = "../policy.toml"
node.name = "fw$n"
cluster.directory = "$dir/fw$n/state"
control.socket = "$dir/fw$n/socket"
table.capacity = 10000
${NODE_SETTINGS:-}
[[port]]
name = "inside"
zone = "inside"
interface = "eth2"
END
    if $is_vpn; then
      on fw$n ip address add 203.0.113.1$n/24 dev eth1
      on fw$n ip route add default via 203.0.113.254
      printf '[[port]]\nname = "outside"\nzone = "outside"\ninterface = "eth1"\n' >>"$dir/fw$n/node.toml"
    fi
  done
  # A busy or emulated machine needs slower failure detection.
  printf '[replication]\nheartbeat_interval_ms = %s\n' "${HEARTBEAT_MS:-200}" | cat "$examples/$example/policy.toml" - >"$dir/policy.toml"
}

start_daemon() {
  spawn "$1" "$1" tidegate run --config "$dir/$1/node.toml"
  daemon[$1]=$!
  await "$1 starts" tg "$1" port list
}

# Does what the two units do.
start_units() {
  namespace "$1" create
  while :; do
    STRONGSWAN_CONF=$dir/$1/strongswan.conf SWANCTL_DIR=$dir/$1/ipsec namespace "$1" run || true
    sleep 1
  done >>"$dir/service-$1.log" 2>&1 &
}

start_pair() {
  for node in fw1 fw2; do start_units $node; done
  start_daemon fw1
  tg fw1 cluster init --name edge --address 10.90.0.1 >/dev/null 2>&1
  start_daemon fw2
  tg fw1 cluster token create 2>/dev/null | tg fw2 cluster join - --address 10.90.0.2 >/dev/null
  # The node that opens its ports first takes the group.
  for node in fw1 fw2; do await "$node is ready" tg $node status --require ready; done
  await "fw1 becomes active" tg fw1 cluster switchover --if-needed --to fw1
}

await_healthy_pair() {
  for node in fw1 fw2; do await "$node is healthy" tg $node status; done
  await "the pair is redundant" tg fw1 status --require redundant
}

open_connections() { # SERVER
  coproc streams { ip netns exec "$lab-host" python3 "$here/streams.py" connect "$1"; }
  check_connections "the start"
}

check_connections() { # EVENT
  local result=
  echo >&"${streams[1]}" && read -r -t 120 result <&"${streams[0]}" || fail "connections broke at $1"
  ok "ten connections survive $1 ($result)"
}
