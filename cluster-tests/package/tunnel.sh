#!/usr/bin/env bash
# Tests traffic between a VPN tunnel and the node's own programs, under the packaged unit: tunnel.sh PACKAGE. The test
# uses the tunnel gateway, which shares this path with WireGuard and whose client is in the package.
set -euo pipefail
unit=tidegate.service
. "$(dirname "$0")/common.sh"

dpkg --install "$1" >/dev/null
side 10.1.0 outside0 laptop
side 10.2.0 inside0 server
ip route add default via 10.1.0.10
cd /etc/tidegate
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=vpn -addext subjectAltName=IP:10.1.0.254 \
  -addext basicConstraints=critical,CA:FALSE -keyout gateway.key -out gateway.pem 2>/dev/null
echo sesame >password
cat >node.toml <<END
policy = "policy.toml"
[gateway]
key = "$PWD/gateway.key"
[[port]]
name = "outside"
zone = "outside"
interface = "outside0"
[[port]]
name = "inside"
zone = "inside"
interface = "inside0"
END
cat >policy.toml <<END
zone = [{ name = "outside", services = ["any"] }, { name = "inside", services = ["any"] }, { name = "tunnel" }]
rule = [{ name = "in", from = "tunnel", to = "inside", source = "any", destination = "any", application = "any", action = "permit" }]
group = [{ id = 1, addresses = { outside = "10.1.0.254", inside = "10.2.0.254" } }]
auth_group = [{ name = "staff", pool = "10.99.0.0/24", targets = "10.2.0.0/24" }]
user = [{ name = "ann", group = "staff", password = "$(tidegate gateway hash-password <password)" }]
[gateway]
group = 1
inside = "inside"
certificate = """
$(cat gateway.pem)
"""
END
# The laptop must reach the inside network only through the tunnel.
ip -n laptop route del default
systemctl start "$unit" || fail "the unit does not start"
await "the gateway does not serve" tidegate gateway show
await "the daemon has no TUN device" ip link show dev tidegate0
devices=/proc/$(systemctl show --value -p MainPID "$unit")/root/dev
[ "$(ls "$devices/net")" = tun ] && [ -z "$(find "$devices/" -type b)" ] || fail "the daemon sees: $(ls -R "$devices/")"
[ "$(systemctl show --value -p PrivateDevices "$unit")" = yes ] || fail "the unit does not hide the other devices"
ok "the unit allows /dev/net/tun, and hides the other devices"

ip netns exec laptop tidegate tunnel connect https://10.1.0.254 --ca gateway.pem --user ann --password-file password \
  --app work --interface work0 >/tmp/client.log 2>&1 &
from_laptop() { ip netns exec laptop "$@"; }
await "the tunnel does not carry traffic" from_laptop ping -c 1 -W 1 10.2.0.10
laptop=$(ip -n laptop -o -4 address show dev work0 | grep -o '10\.99\.0\.[0-9]*' | head -n 1)
nc -lk 22 >/dev/null &
await "nothing listens on port 22" nc -z 127.0.0.1 22
await "the node does not reach the client" ping -c 1 -W 1 "$laptop"
if from_laptop nc -z -w 1 10.2.0.1 22; then fail "a zone without services reaches the node"; fi
ok "the node reaches a client, and a zone without services does not reach the node"

sed -i 's/{ name = "tunnel" }/{ name = "tunnel", services = ["ssh"] }/' policy.toml
systemctl reload "$unit" || fail "the policy does not load"
await "the client does not reach a listed service" from_laptop nc -z -w 1 10.2.0.1 22
if from_laptop ping -c 1 -W 1 10.2.0.1 >/dev/null; then fail "the client reaches a service that is not listed"; fi
ok "a client reaches only the services of its zone"

systemctl stop "$unit"
if ip route get "$laptop" >/tmp/said 2>&1; then fail "packets for the client would leave unencrypted: $(cat /tmp/said)"; fi
ok "while the daemon is stopped, packets for a client are refused"
