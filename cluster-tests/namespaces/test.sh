#!/usr/bin/env bash
# Runs an example from deploy/namespaces in a pair, against a stock peer: test.sh EXAMPLE [quick]
# Needs root, and `tidegate` in the PATH.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
examples=$here/../../deploy/namespaces
example=$1
if grep -q '^\[vpn' "$examples/$example/namespace.toml"; then is_vpn=true; else is_vpn=false; fi
. "$here/site.sh"
. "$here/peers.sh"

moved_to() { # NEW OLD EVENT
  await "$1 takes over at $3" status_has "$1" "active on $1"
  await "the service stops on $2" is_stopped "$2"
  check_connections "$3"
}
reaches_remote() { on host ping -c 1 -W 1 "$remote"; }
forwards_port() { on net timeout 2 bash -c "exec 3<>/dev/tcp/$1/443"; }
has_more_leases() { [ "$(grep -c DHCPACK "$dir/peer.log")" -gt "$1" ]; }
is_renewal_sent() {
  on net ss -Hlun 'sport = :67' | grep -E '^UNCONN +[1-9]' && [ -z "$(on "service-$1" ss -Hun 'dport = :67')" ]
}
renew_lease() {
  local before
  before=$(grep -c DHCPACK "$dir/peer.log")
  # udhcpc misses an answer that arrives before it has closed its sending socket, which only a veth is fast enough for.
  kill -STOP "$dhcp_server"
  pkill -USR1 --ns "$(service_pids "$1" | head -n 1)" --nslist net -x busybox
  await "the renewal has been sent" is_renewal_sent "$1"
  kill -CONT "$dhcp_server"
  await "the lease is renewed" has_more_leases "$before"
}
has_renewed() { [ "$(grep -c 'lease of .* obtained' "$dir/service-fw1.log")" -ge "$1" ]; }

check_dhcp() {
  local leases
  await "the port forward works" forwards_port 203.0.113.100
  leases=$(grep -c 'lease of .* obtained' "$dir/service-fw1.log")
  for renewal in 1 2; do
    renew_lease fw1
    await "the client gets the answer" has_renewed $((leases + renewal))
  done
  ! grep 'lease lost\|broadcasting renew' "$dir/service-fw1.log" || fail "a renewal failed"
  check_connections "two renewals"
  ! on host ping -c 1 -W 0.5 203.0.113.100 >/dev/null || fail "the namespace accepts a ping"
}

check_shaping() {
  spawn net iperf-server iperf3 --server --one-off --bind "$remote"
  await "iperf3 listens" on net sh -c 'ss -ltn | grep :5201'
  on host iperf3 --client "$remote" --udp --bitrate 20M --time 6 --format m >"$dir/iperf.log" &
  sleep 1
  on host ping -q -c 40 -i 0.1 "$remote" >"$dir/ping.log"
  wait $!
  grep -q ' 0% packet loss' "$dir/ping.log" && awk -F / '/^rtt/ { exit $6 >= 20 }' "$dir/ping.log" || fail "priority pings are delayed"
  awk '/receiver/ { exit $7 > 10 || $7 < 7 }' "$dir/iperf.log" || fail "the rate is not shaped"
  check_connections "twice the shaped rate, with a ping $(grep ^rtt "$dir/ping.log")"
}

check_failures() {
  kill -9 "${daemon[fw2]}"
  moved_to fw1 fw2 "a kill of the active node"
  start_daemon fw2
  await_healthy_pair
  kill -STOP "${daemon[fw1]}"
  moved_to fw2 fw1 "a frozen daemon"
  kill -CONT "${daemon[fw1]}"
  await_healthy_pair
  on switch ip link set fw2-eth1 down
  await "status reports the cable" status_has fw2 "carrier"
  moved_to fw1 fw2 "a pulled uplink cable"
  on switch ip link set fw2-eth1 up
  await_healthy_pair
  service_pids fw1 | xargs kill -9 || true
  await "status reports the crash" status_has fw1 "service $example has failed"
  moved_to fw2 fw1 "a crash of the service"
}

check_hang() {
  # A restart of the unit clears the memory of the crash.
  pkill -TERM --ns "${daemon[fw1]}" --nslist net -f '^tidegate .* namespace run'
  await_healthy_pair
  service_pids fw2 | xargs kill -STOP || true
  await "status reports the hang" status_has fw2 "its check"
  moved_to fw1 fw2 "a hung service"
}

check_failure_on_both_nodes() {
  takeovers() { tg fw1 events | grep -c 'took over'; }
  local before
  before=$(takeovers)
  for _ in {1..40}; do
    for node in fw1 fw2; do service_pids $node | xargs -r kill -9 2>/dev/null || true; done
    sleep 1
  done
  [ "$(takeovers)" -le $((before + 2)) ] || fail "the group flaps"
  await "the service recovers" reaches_remote
  ok "a service that fails on both nodes does not make the group flap"
}

wire
"start_${example}_peer"
for machine in host net; do spawn $machine echo python3 "$here/streams.py" serve; done
if $is_vpn; then
  # The example's deny rule would hide a leak through the routes.
  sed -i 's/^action = "deny"/&\nenabled = false/' "$dir/policy.toml"
  spawn switch capture tcpdump -lni net-eth0 "host $remote or host 198.51.100.1"
  await "the capture starts" grep -q listening "$dir/capture.log"
  # Each ping is a new flow.
  spawn host pings sh -c "for _ in \$(seq 3000); do ping -c 1 -W 0.2 $remote; sleep 0.3; done >/dev/null"
fi
start_pair
await "the remote host answers" reaches_remote
await_healthy_pair
open_connections "$remote"
[ "$example" != dhcp ] || check_dhcp
await "the switchover is accepted" tg fw1 cluster switchover --to fw2
moved_to fw2 fw1 "a switchover"
await_healthy_pair
if [ "${2:-}" != quick ]; then
  [ "$example" != dhcp ] || check_shaping
  check_failures
  ! $is_vpn || check_hang
fi
if [ "$example" = dhcp ]; then
  sed -i s/113.100/113.101/ "$dir/hosts"
  kill -HUP "$dhcp_server"
  renew_lease fw2
  await "the port forward follows the lease" forwards_port 203.0.113.101
  await "new flows use the new lease" reaches_remote
  ok "the lease changes"
fi
[ "${2:-}" = quick ] || check_failure_on_both_nodes

for node in fw1 fw2; do namespace $node delete; done
await "status reports the removal" status_has fw1 "its namespace does not exist"
on fw1 ip link show eth1 >/dev/null || fail "the uplink did not return to the node"
if $is_vpn; then
  sleep 3
  await "other traffic still passes" on host ping -c 1 -W 1 198.51.100.1
  await "the capture sees it" grep -q 198.51.100.1 "$dir/capture.log"
  ! grep -F "> $remote" "$dir/capture.log" || fail "cleartext left through the uplink"
  ok "no cleartext left through the uplink"
fi
