#!/usr/bin/env bash
# Tests the tunnel client with each of Debian's DNS resolvers. This script runs after coexistence.sh. This machine acts as a
# laptop, and the host `client` as its home DNS server. Two new namespaces are the gateway and the company's DNS server.
set -euo pipefail
unit=systemd-resolved.service
. "$(dirname "$0")/common.sh"

mkdir /tmp/names
cd /tmp/names
side 10.3.0 uplink gateway
ip netns add company
ip -n gateway link add eth1 type veth peer name eth0 netns company
ip -n gateway address add 10.4.0.10/24 dev eth1
ip -n company address add 10.4.0.53/24 dev eth0
ip -n gateway link set dev eth1 up
ip -n company link set dev eth0 up
ip -n company route add default via 10.4.0.254
for host in client company; do
  ip netns exec "$host" dnsmasq --no-resolv --no-hosts --address=/#/192.0.2.1 --address=/#/2001:db8::1 --user=root --pid-file="$PWD/$host.pid" \
    --log-queries --log-facility="$PWD/$host.log"
done

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=vpn -addext subjectAltName=IP:10.3.0.254 \
  -addext basicConstraints=critical,CA:FALSE -keyout gateway.key -out gateway.pem 2>/dev/null
echo sesame >password
cat >node.toml <<END
policy = "policy.toml"
[control]
socket = "$PWD/control.sock"
[gateway]
key = "$PWD/gateway.key"
[[port]]
name = "outside"
zone = "outside"
interface = "eth0"
[[port]]
name = "inside"
zone = "inside"
interface = "eth1"
END
cat >policy.toml <<END
zone = [{ name = "outside", services = ["any"] }, { name = "inside", services = ["any"] }, { name = "tunnel" }]
rule = [{ name = "in", from = "tunnel", to = "inside", source = "any", destination = "any", application = "any", action = "permit" }]
group = [{ id = 1, addresses = { outside = "10.3.0.254", inside = "10.4.0.254" } }]
auth_group = [{ name = "staff", pool = "10.99.0.0/24", targets = "10.4.0.0/24", dns = "10.4.0.53", search = "corp.example" }]
user = [{ name = "ann", group = "staff", password = "$(tidegate gateway hash-password <password)" }]
[gateway]
group = 1
inside = "inside"
certificate = """
$(cat gateway.pem)
"""
END
ip netns exec gateway tidegate run --config node.toml 2>gateway.log &
await "the gateway does not serve" tidegate --control control.sock gateway show

client=(tidegate tunnel connect https://10.3.0.254 --ca gateway.pem --user ann --password-file password)
connect() {
  : >said
  "${client[@]}" --app work --interface work0 --dns >said 2>&1 &
  tunnel=$!
  disown
  await "no tunnel" grep "connected to" said
}
# Resolves a name, and prints the log files of the DNS servers that received the query.
queried_servers() {
  getent hosts "$1." >/dev/null || fail "$1 is not found: $(cat said /etc/resolv.conf)"
  grep -lF "$1" client.log company.log | xargs
}
expect() { # NAME SERVER
  [ "$(queried_servers "$1")" = "$2.log" ] || fail "$1 was resolved by $(queried_servers "$1")"
}
is_tunnel_dns_removed() { ! grep -qs 10.4.0.53 /etc/resolv.conf /run/systemd/resolve/resolv.conf /run/dnsmasq.servers; }
kill_tunnel() {
  kill -9 "$tunnel"
  await "the tunnel's DNS server is still configured" is_tunnel_dns_removed
}

systemctl start systemd-resolved
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
resolvectl dns inside0 10.1.0.10
connect
expect one.corp.example company
expect one.private.example client
kill_tunnel
ok "systemd-resolved: only the company's domain is resolved through the tunnel, and nothing is left after kill -9"

# Removing systemd-resolved leaves its runtime directory behind.
systemctl stop systemd-resolved
dpkg --purge systemd-resolved >/dev/null 2>&1
rm -f /etc/resolv.conf /run/systemd/resolve/resolv.conf
echo "nameserver 10.1.0.10" >/etc/resolv.conf
connect
grep -q 'nameserver 10.4.0.53' said && is_tunnel_dns_removed || fail "a plain file: $(cat said)"
kill_tunnel
ok "a plain resolv.conf stays as it is, and the client says what to write"

for program in resolvconf openresolv; do
  DEBIAN_FRONTEND=noninteractive dpkg --install /root/"$program"_*.deb >/dev/null 2>&1 || fail "cannot install $program"
  echo "nameserver 10.1.0.10" | resolvconf -a eth0
  connect
  expect "$program.corp.example" company
  grep -q "does not support split DNS" said || fail "$program: $(cat said)"
  kill_tunnel
  expect "$program.private.example" client
  ok "$program: the tunnel's DNS server comes first, the client warns that it gets all queries, and nothing is left after kill -9"
  [ "$program" = openresolv ] || { dpkg --purge resolvconf >/dev/null 2>&1 && rm -rf /run/resolvconf /etc/resolv.conf; }
done

# Kill the client and its child together, as systemd does when it kills all processes of a unit.
connect
shell=$(cat /proc/"$tunnel"/task/*/children)
kill -STOP "$tunnel"
kill -9 $shell "$tunnel"
await "the client is not gone" test ! -e "/proc/$tunnel"
if is_tunnel_dns_removed; then fail "there is nothing to clean up"; fi
"${client[@]}" --app next >said 2>&1 &
await "the next start does not clean up" is_tunnel_dns_removed
kill $!
ok "the next start removes the DNS settings left by a killed client"

printf 'name_servers=127.0.0.1\ndnsmasq_conf=/run/dnsmasq.servers\ndnsmasq_resolv=/run/dnsmasq.resolv\ndnsmasq_restart=true\n' >/etc/resolvconf.conf
resolvconf -u
connect
dnsmasq --user=root --listen-address=127.0.0.1 --bind-interfaces --conf-file=/run/dnsmasq.servers --resolv-file=/run/dnsmasq.resolv
expect two.corp.example company
expect two.private.example client
kill_tunnel
ok "openresolv with dnsmasq: only the company's domain is resolved through the tunnel"

client_pids=()
for app in {1..20}; do
  "${client[@]}" --app "app$app" >"said$app" 2>&1 &
  client_pids+=($!)
done
for app in {1..20}; do await "a concurrent client has no tunnel" sh -c "cat said$app; grep -q 'connected to' said$app"; done
kill "${client_pids[@]}" || fail "a concurrent client has exited"
ok "20 tunnels start at the same moment"
