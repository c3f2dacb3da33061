#!/usr/bin/env bash
# Tests 2,000 hosts on one interface while the kernel's neighbour table is limited to 512 entries per address family.
# Each host sends a request over IPv4 and IPv6, and every host must get its replies. Then more hosts than
# the table holds send at once, and `status` must name the limit.
set -u
hosts="red green"
. "$(dirname "$0")/node.sh"
for family in ipv4 ipv6; do
  sysctl -qw net.$family.neigh.default.gc_thresh{1=128,2=256,3=512}
done
ip link add r0 netns red type veth peer name p1 netns node
ip link add g0 netns green type veth peer name p2 netns node
join red r0 1 p1
join green g0 2 p2
permit "red green"
# The kernel never evicts a reachable neighbour, and with the daemon's timers, one stays reachable for up to 15 s.
$node sysctl -qw net.ipv{4,6}.neigh.p1.{base_reachable_time_ms=2000,delay_first_probe_time=1}
$node ip address add 10.1.0.1/20 dev p1
for host in $(seq 2000); do
  echo "address add 10.1.$((1 + host / 200)).$((1 + host % 200))/20 dev r0"
  echo "address add fd00:1::1:$host/64 dev r0 nodad"
done | ip -n red -batch -
# The limit applies across all namespaces. Give the hosts permanent entries, which do not count towards it.
for link in "red r0 1 p1" "green g0 2 p2"; do
  read -r host device number port <<<"$link"
  mac=$($node cat /sys/class/net/"$port"/address)
  own=$(ip -n node -6 -o address show dev "$port" scope link | awk '{ sub("/.*", "", $4); print $4; exit }')
  # The node sends neighbour requests from its own address in the host's subnet.
  for gateway in "10.0.$number.1" "fd00:$number::1" 10.1.0.1 "$own"; do
    ip -n "$host" neighbour replace "$gateway" lladdr "$mac" dev "$device" nud permanent
  done
done

cat >/run/answer.py <<'P'
import select, socket
listeners = []
for family, address in ((socket.AF_INET, "10.0.2.10"), (socket.AF_INET6, "fd00:2::10")):
    listeners.append(socket.socket(family, socket.SOCK_DGRAM))
    listeners[-1].bind((address, 7))
while True:
    for sock in select.select(listeners, [], [])[0]:
        sock.sendto(*sock.recvfrom(99))
P
cat >/run/ask.py <<'P'
import socket, sys, time
def is_answered(family, own, to):
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.bind((own, 0))
        sock.connect((to, 7))
        sock.settimeout(1)
        # An emulated machine can stall for seconds.
        for _ in range(10):
            try:
                sock.send(b"x")
                sock.recv(9)
                return True
            except OSError:
                pass
    return False
unanswered = []
for host in range(1, 2001):
    # The kernel can evict a neighbour that has been stale for 5 s. The hosts of any 10 s must fit into the table.
    due = time.monotonic() + 0.02
    own = (f"10.1.{1 + host // 200}.{1 + host % 200}", f"fd00:1::1:{host}")
    if not is_answered(socket.AF_INET, own[0], "10.0.2.10") or not is_answered(socket.AF_INET6, own[1], "fd00:2::10"):
        unanswered.append(host)
        if len(unanswered) == 20:
            break
    time.sleep(max(0, due - time.monotonic()))
print(f"last host tested: {host}; hosts without a reply: {unanswered}")
sys.exit(len(unanswered) > 0)
P
start 2 < <(port red p1; port green p2)
ip netns exec green python3 /run/answer.py &
server_pid=$!
check yes red 2 "before the 2,000 hosts send"
ip netns exec red python3 /run/ask.py || { echo "WRONG: some hosts received no reply"; failed=1; }
check yes red 2 "after the 2,000 hosts have sent"
# Until now, the table has only been full of entries that the kernel could evict.
for family in ipv4 ipv6; do
  if tidegate status | grep "$family.neigh.default.gc_thresh3"; then echo "WRONG: a false alarm"; failed=1; fi
done

$node sysctl -qw net.ipv{4,6}.neigh.p1.base_reachable_time_ms=600000
ip netns exec red python3 - <<'P'
import socket, time
for host in range(1, 801):
    for family, own, to in ((socket.AF_INET, f"10.1.{1 + host // 200}.{1 + host % 200}", "10.0.2.10"),
                            (socket.AF_INET6, f"fd00:1::1:{host}", "fd00:2::10")):
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.bind((own, 0))
            sock.sendto(b"x", (to, 7))
    time.sleep(0.02)
P
for family in ipv4 ipv6; do says "net.$family.neigh.default.gc_thresh3" tidegate status; done
says 'state: *degraded' tidegate status
sysctl -qw net.ipv{4,6}.neigh.default.gc_thresh3=8192
ip netns exec red python3 /run/ask.py || { echo "WRONG: some hosts received no reply with a larger table"; failed=1; }
says 'state: *ok' tidegate status
kill $server_pid
stop
exit $failed
