# The scripts that run a node in the VM source this file. It creates a namespace for the node and for each name in
# $hosts. Each host also has a zone of the same name.
failed=0
node="ip netns exec node"
export TIDEGATE_CONTROL=/run/control.sock

for host in node $hosts; do
  ip netns add $host
  ip -n $host link set lo up
  ip netns exec $host sysctl -qw net.ipv6.conf.default.accept_dad=0 net.ipv6.conf.all.accept_dad=0
done

# HOST DEVICE NUMBER PORT: configures the host's DEVICE and the node's PORT in 10.0.NUMBER.0/24 and fd00:NUMBER::/64.
join() {
  for end in "$1 $2 10" "node $4 1"; do
    read -r where device last <<<"$end"
    ip -n "$where" address add "10.0.$3.$last/24" dev "$device"
    ip -n "$where" address add "fd00:$3::$last/64" dev "$device" nodad
    ip -n "$where" link set "$device" up
  done
  ip -n "$1" route add default via "10.0.$3.1"
  ip -n "$1" -6 route add default via "fd00:$3::1"
}

# "FROM TO"...: writes a policy that permits all traffic from each FROM zone to its TO zone, and nothing else.
permit() {
  printf '[[zone]]\nname = "%s"\nservices = ["any"]\n' $hosts >/run/policy.toml
  for zone_pair in "$@"; do
    read -r from to <<<"$zone_pair"
    printf '[[rule]]\nname = "%s"\nfrom = "%s"\nto = "%s"\nsource = "any"\ndestination = "any"\napplication = "any"\naction = "permit"\n' \
      "$from-$to" "$from" "$to" >>/run/policy.toml
  done
}
port() { printf '[[port]]\nname = "%s"\nzone = "%s"\ninterface = "%s"\n' "$1" "$1" "$2"; }
# COUNT: starts the node with the configuration on standard input, and waits until COUNT interfaces are up.
start() {
  { printf 'policy = "/run/policy.toml"\n[node]\nname = "node"\n[control]\nsocket = "%s"\n' "$TIDEGATE_CONTROL"; cat; } >/run/node.toml
  $node tidegate run --config /run/node.toml >/run/node.log 2>&1 &
  daemon=$!
  for _ in $(seq 200); do
    [ "$(tidegate port list 2>/dev/null | grep -cw up)" -ge "$1" ] && return
    sleep 0.1
  done
  echo "the interfaces did not come up"
  tidegate port list
  tail -5 /run/node.log
  failed=1
}
stop() {
  [ $failed = 0 ] || { tidegate port list -o wide; tidegate drops --nonzero; tail -5 /run/node.log; }
  kill $daemon
  wait $daemon
}

# yes|no FROM TO-NUMBER DESCRIPTION: checks whether pings get through. An expected reply gets more attempts, because the
# workers learn about an interface shortly after it comes up.
check() {
  for target in "10.0.$3.10" "fd00:$3::10"; do
    got=no
    for _ in $(seq $([ "$1" = yes ] && echo 30 || echo 2)); do
      ip netns exec "$2" ping -q -c 1 -W 1 "$target" >/dev/null && got=yes && break
    done
    [ $got = "$1" ] && word=ok || { word=WRONG failed=1; }
    echo "$word: $4: $2 to $target: $got"
  done
}
# FROM TO-NUMBER [NAT64-PREFIX OPTION...]: runs a short TCP transfer to an iperf3 server. Sets `bits` to the throughput and
# `offloaded` to the number of fast path packets.
measure_fast_path() {
  before=$(tidegate status -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["express"]["packets"])')
  ip netns exec "$1" iperf3 -c "${3:-}10.0.$2.10" "${@:4}" -t 4 -J >/run/iperf.json
  bits=$(python3 -c 'import json; print(int(json.load(open("/run/iperf.json"))["end"]["sum_received"]["bits_per_second"]))')
  sleep 2
  after=$(tidegate status -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["express"]["packets"])')
  offloaded=$((after - before))
  echo "TCP: $((bits / 1000000)) Mbit/s, $offloaded packets on the fast path"
}
is_true() { # CONDITION WHAT
  if [ "$1" = 1 ]; then echo "ok: $2"; else echo "WRONG: expected: $2"; tidegate port list -o wide; failed=1; fi
}
says() { # PATTERN COMMAND...
  pattern=$1
  shift
  if "$@" | grep -q "$pattern"; then echo "ok: says \"$pattern\""; else echo "WRONG: does not say \"$pattern\""; "$@"; failed=1; fi
}
