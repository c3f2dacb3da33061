#!/usr/bin/env bash
# Runs the recipes of docs/operating/gateway-services.md in a pair. Needs root, `tidegate` in the PATH, and `make setup`.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")") page=gateway-services.md
# shellcheck source=cluster-tests/namespaces/programs.sh
. "$here/programs.sh"

# MACHINE, with the configuration on stdin. The option -x keeps chrony away from the clock.
start_chrony() {
  { cat; printf '%s\n' "pidfile $dir/$1/chrony.pid" 'bindcmdaddress /' 'cmdport 0'; } >"$dir/$1/chrony.conf"
  start "$1" chronyd -d -x -u root -f "$dir/$1/chrony.conf"
}
start_programs() { # NUMBER
  local node=fw$1
  recipe DNS | start_unbound "$node"
  # Only fw1 has a time server of its own.
  { recipe NTP | sed "s/10.1.0.12/10.1.0.1$((3 - $1))/"; [ "$1" = 2 ] || echo 'local stratum 3'; } | start_chrony "$node"
  recipe DHCP | sed "/this-server-name/s/fw-1/fw-$1/; s|/var/lib/kea|$dir/$node|; s/ARCH/$(uname -m)/; s|/usr/lib|$tools&|" \
    >"$dir/$node/kea.conf"
  start "$node" kea-dhcp4 -c "$dir/$node/kea.conf"
}

resolves() { on "$1" timeout 2 busybox nslookup -type=a "host$RANDOM.example.net" "$2" | grep -F 192.0.2.80; }
stratum_is() { # ADDRESS STRATUM
  on host bash -c "exec 3<>/dev/udp/$1/123; printf '#%47s' >&3; timeout 1 head -c 2 <&3" | od -An -j 1 -t u1 | grep -w "$2"
}
answers_from() { # NUMBER ADDRESS
  await "fw$1 tells the time at $2" stratum_is "$2" $(($1 + 2))
  await "fw$1 resolves names at $2" resolves host "$2"
}
flow_reaches() { # PORT
  on host python3 -c 'from socket import *; s = socket(type=SOCK_DGRAM); s.bind(("", 4001)); s.sendto(b"?", ("10.1.0.1", 1123))'
  on fw1 conntrack -L -p udp --sport 4001 --reply-port-src "$1" | grep -F 1123
}
lease() { # CLIENT_ID
  on host busybox udhcpc -fqn -i eth0 -t 60 -T 1 -s /bin/true -C -x "61:0102000000000$1" 2>&1 | grep -o 'lease of [0-9.]*'
}
switch_over() { await "group $1 moves to $2" tg fw2 cluster switchover --if-needed --group "$1" --to "$2"; }

recipe Policy >"$dir/plain/policy.toml"
wire
spawn net upstream dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --address=/example.net/192.0.2.80
start_pair
await "status misses the programs" status_has fw2 "no program listens at 10.1.0.12:53"
start_programs 1
await "the standby is not redundant" status_has fw1 "no program answers for virtual service gateway at 10.1.0.1:53"
not tg fw1 status --require redundant
not tg fw1 cluster switchover --to fw2
not tg fw1 node drain
answers_from 1 10.1.0.1
tg fw1 node accept service:gateway
await "the drain continues" tg fw1 node drain
tg fw1 node accept --again service:gateway
tg fw1 node undrain
switch_over 1 fw1
ok "a standby without the programs stops a drain until that is accepted"
start_programs 2
await_healthy_pair
answers_from 1 10.1.0.1
await "the standby can use the address itself" resolves fw2 10.1.0.1
switch_over 1 fw2
answers_from 2 10.1.0.1
kill -9 "${daemon[fw2]}"
answers_from 1 10.1.0.1
start_daemon fw2
ok "DNS and NTP follow a switchover and a kill"

# The first port is a mistake, which leaves an entry in the kernel's connection tracking.
on fw1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600
for port in 53 123; do
  printf '[[virtual_service]]\nname = "time"\naddress = "10.1.0.1"\napplication = "udp/1123"\nport = %s\n' $port |
    cat "$dir/policy.toml" - >"$dir/changed.toml"
  await "the policy changes" tg fw1 policy apply --yes "$dir/changed.toml"
  await "a running flow reaches port $port" flow_reaches $port
done
ok "a running flow follows a changed port"

sed -i 's/^address = \[/&"10.1.0.2", /' "$dir/policy.toml"
printf '[[group]]\nid = 2\naddresses.inside = "10.1.0.2"\n' >>"$dir/policy.toml"
await "the policy gets a second group" tg fw1 policy apply --yes "$dir/policy.toml"
for n in 2 1; do
  switch_over 1 fw$n
  switch_over 2 fw$((3 - n))
  answers_from $n 10.1.0.1
  answers_from $((3 - n)) 10.1.0.2
done
first=$(lease 1)
not on host timeout 1 bash -c ": <>/dev/tcp/10.1.0.11/8001"
on fw1 ip link set eth2 down
other=$(lease 2)
ip netns pids "$lab-fw1" | xargs kill -9 || true
for address in 10.1.0.{1,2}; do answers_from 2 "$address"; done
[[ $other != "$first" && $(lease 1) = "$first" ]] || fail "fw2 does not know the $first"
ok "two groups and the leases survive the loss of a cable and of a node"
