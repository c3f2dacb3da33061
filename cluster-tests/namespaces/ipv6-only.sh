#!/usr/bin/env bash
# Runs the recipes of docs/operating/ipv6-only.md in a pair. Needs root, `tidegate` in the PATH, and `make setup`.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")") page=ipv6-only.md
# shellcheck source=cluster-tests/namespaces/programs.sh
. "$here/programs.sh"

server=64:ff9b::c633:6407
resolves() { on host timeout 2 busybox nslookup -type=aaaa "host$RANDOM.example.net" 2001:db8:1::1 | grep -F $server; }
has_only_ipv4() { # NAME ADDRESS
  local answer
  answer=$(on host timeout 2 busybox nslookup "$1" 2001:db8:1::1)
  [[ $answer = *"$2"* && $answer != *64:ff9b:* ]]
}
is_refused() { [[ $(on host timeout 2 bash -c ": <>/dev/tcp/$1/443" 2>&1) = *refused* ]]; }
# Prints the router advertisement in hexadecimal.
advertisement() {
  on host timeout 5 python3 -c 'from socket import *
s = socket(AF_INET6, SOCK_RAW, IPPROTO_ICMPV6)
s.setsockopt(IPPROTO_IPV6, IPV6_MULTICAST_HOPS, 255)
s.sendto(bytes([133]) + bytes(7), ("ff02::2", 0, 0, if_nametoindex("eth0")))
print(next(it for it in iter(lambda: s.recv(1500), b"") if it[0] == 134).hex())'
}
advertises() { advertisement | grep -E "$1"; }
# Sends a DHCPDISCOVER that requests the given options, and prints the offer's options in hexadecimal.
offer() {
  on host timeout 2 python3 -c 'import sys; from socket import *
s = socket(type=SOCK_DGRAM)
s.setsockopt(SOL_SOCKET, SO_BROADCAST, 1)
s.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, b"eth0")
s.bind(("", 68))
header = bytes.fromhex("010106000000000100008000").ljust(28, b"\0") + bytes.fromhex("020000000001").ljust(208, b"\0")
s.sendto(header + bytes([99, 130, 83, 99, 53, 1, 1, 55, len(sys.argv) - 1, *map(int, sys.argv[1:]), 255]), ("<broadcast>", 67))
print(s.recv(1500)[240:].hex())' "$@"
}
offers() { offer "${@:2}" | grep -F "$1"; }

recipe Policy >"$dir/plain/policy.toml"
wire
on host ip address flush dev eth0 scope global
excluded=(0.0.0.5 10.2.0.5 100.127.0.5 127.0.0.5 169.254.0.5 172.31.0.5 192.168.0.5 240.0.0.5) records=()
for address in "${excluded[@]}"; do records+=("--address=/$address.example.net/$address"); done
spawn net upstream dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --local=/example.net/ --address=/example.net/198.51.100.7 \
  "${records[@]}"
spawn net streams python3 "$here/streams.py" serve
for n in 1 2; do
  on fw$n ip address add 2001:db8:1::1$n/64 dev eth2 nodad
  recipe DNS64 | start_unbound fw$n
done
start_pair
await_healthy_pair
await "the host learns the NAT64 prefix" advertises '2602[0-9a-f]{4}0064ff9b0{16}'
await "the host learns the resolver" advertises '19030000[0-9a-f]{8}20010db800010{19}1'
await "the host resolves a name that has only an IPv4 address" resolves
for address in "${excluded[@]}"; do
  await "the resolver does not embed $address" has_only_ipv4 "$address.example.net" "$address"
done
await "the host learns that the prefix has no private addresses" is_refused 64:ff9b::10.2.0.5
open_connections $server
kill -9 "${daemon[fw1]}"
check_connections "the loss of the active node"
await "fw2 resolves the name" resolves

on host ip address add 10.1.0.10/24 dev eth0
cat >"$dir/fw2/kea.conf" <<END
{ "Dhcp4": { "interfaces-config": { "interfaces": ["eth2"] }, "lease-database": { "type": "memfile", "persist": false },
  "subnet4": [{ "id": 1, "subnet": "10.1.0.0/24", "pools": [{ "pool": "10.1.0.100-10.1.0.199" }],
    "option-data": [$(recipe 'Move clients off IPv4') { "name": "routers", "data": "10.1.0.1" }] }] } }
END
start fw2 kea-dhcp4 -c "$dir/fw2/kea.conf"
await "Kea tells a capable client to wait for 1800 s" offers 6c0400000708 3 108
offers 03040a010001 3
not offers 6c04 3
ok "only a client that asks gets option 108"
