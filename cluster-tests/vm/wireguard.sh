#!/usr/bin/env bash
# The kernel's WireGuard on the host `left` connects to an HA pair, with the unchanged file that `add-peer` prints. A TCP
# connection inside the tunnel must survive a failover to each node.
set -u
hosts="left right node2"
. "$(dirname "$0")/node.sh"
. "$(dirname "$0")/nics.sh"
. "$(dirname "$0")/cluster.sh"
# `add-peer` assigns the lowest address of the pool.
peer_address=10.98.0.1

cat >>/run/policy.toml <<POLICY
[[zone]]
name = "tunnel"
[wireguard]
group = 1
inside = "right"
public_key = "$(tidegate gateway make-key /run/wireguard.key 2>/dev/null)"
pool = "10.98.0.0/24"
routes = "10.0.2.0/24"
[[rule]]
name = "peers"
from = "tunnel"
to = "right"
source = "any"
destination = "any"
application = "any"
action = "permit"
POLICY

add_peer() { (umask 077 && at 1 gateway add-peer linux --apply >/run/wg0.conf 2>/run/add-peer.log) || { cat /run/add-peer.log; false; }; }
start_tunnel() { $left wg-quick up /run/wg0.conf >/run/wg-quick.log 2>&1 || { cat /run/wg-quick.log; false; }; }
# A user-space implementation would have a device of the type `tun`.
is_kernel_device() { ip -n left -brief link show type wireguard | grep -qw wg0; }
# BYTES: exchanges datagrams with this payload size. The server sees the peer's address only if they use the tunnel.
tunnel_echo() { [ "$($left python3 /payload/udp.py echo $peer_address 10.0.2.10 "$1")" = $peer_address ]; }
# NODE: succeeds if the peer has answered a handshake initiation from that node since its daemon started.
is_initiation_answered() { at "$1" gateway show -o json | grep -qE '"calls_answered": *[1-9]'; }

# The node sends its own traffic into the tunnels through /dev/net/tun, which nothing creates at boot in the VM.
expect "the TUN driver loads" sh -c 'modprobe tun && test -c /dev/net/tun'
start_pair '[gateway]\nwireguard_key = "/run/wireguard.key"'
expect "add-peer adds the peer" add_peer
expect "wg-quick accepts the file" start_tunnel
expect "the peer is the WireGuard module of Linux $(uname -r)" is_kernel_device
expect "the peer completes a handshake" soon $left ping -q -c 1 -W 2 -I wg0 10.0.2.10
expect "packets that need padding pass" tunnel_echo 5
expect "packets that fill the tunnel MTU pass" tunnel_echo 1252
expect "TCP download" tcp_transfer -B $peer_address -R

start_transfer $peer_address $peer_address
for _ in 1 2; do
  fail_over
  # The transfer alone does not prove this, because the peer initiates a handshake itself after 15 s without a reply.
  expect "the peer accepts the handshake initiation of fw-$survivor" is_initiation_answered $survivor
  [ $failed = 0 ] || break
  expect "new flows pass" tunnel_echo 1252
  launch $killed
done
[ $failed = 0 ] || { WG_COLOR_MODE=never $left wg show; at 1 gateway show; at 2 gateway show; }
stop_pair
exit $failed
