#!/usr/bin/env bash
# Tests a node together with nftables, firewalld, the journal and rsyslog: coexistence.sh PACKAGE. This script runs after
# inside.sh and reuses its two hosts.
set -euo pipefail
unit=tidegate.service
. "$(dirname "$0")/common.sh"

dpkg --install "$1" >/dev/null
cd /etc/tidegate
issue() { # NAME [OPENSSL-ARGUMENT...]
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}" 2>/dev/null
}
issue ca
for name in logs.example node; do
  issue "$name" -CA ca.pem -CAkey ca.key -addext basicConstraints=critical,CA:FALSE -addext "subjectAltName=DNS:$name"
done
cat >node.toml <<'END'
policy = "policy.toml"
[[port]]
name = "inside"
zone = "inside"
interface = "inside0"
[[port]]
name = "outside"
zone = "outside"
interface = "outside0"
[[log.syslog]]
server = "127.0.0.1:6514"
transport = "tls"
server_name = "logs.example"
ca = "/etc/tidegate/ca.pem"
certificate = "/etc/tidegate/node.pem"
key = "/etc/tidegate/node.key"
END
policy() { # INSIDE-ZONE-SERVICES
  cat >policy.toml <<END
[[zone]]
name = "inside"
services = $1
[[zone]]
name = "outside"
services = []
[[rule]]
name = "out"
from = "inside"
to = "outside"
source = "any"
destination = "any"
application = "any"
action = "permit"
log = true
END
}
policy '["ssh"]'
systemctl start "$unit" || fail "the unit does not start"
nc -lk 22 >/dev/null &
ssh=$!
from_inside() { ip netns exec client nc -z -w 1 10.1.0.1 22; }
not() { ! "$@"; }
await "SSH is not reachable from the inside zone" from_inside
await "the nftables table for services is not loaded" nft list table inet tidegate_running

mkdir -p /etc/systemd/system/nftables.service.d
printf '[Unit]\nStartLimitIntervalSec=0\n' >/etc/systemd/system/nftables.service.d/often.conf
systemctl daemon-reload
touch /tmp/trying
ip netns exec server bash -c 'while [ -e /tmp/trying ]; do timeout 0.02 nc -z 10.2.0.1 22 && echo in || echo out; done' >/tmp/tries &
trying=$!
for _ in {1..300}; do systemctl restart nftables; done
rm /tmp/trying
wait "$trying"
if grep -q in /tmp/tries; then fail "$(grep -c in /tmp/tries) connections got in while nftables restarted"; fi
ok "300 restarts of nftables: none of $(wc -l </tmp/tries) SSH attempts got through"

# Save the ruleset as described in docs/operating/security.md.
{ echo "flush ruleset"; nft list ruleset | sed '/^table inet tidegate/,/^}/d'; } >/etc/nftables.conf
systemctl restart nftables || fail "the saved ruleset does not load"
services() { policy "$1" && tidegate --yes policy reload >/dev/null; }
services '[]'
await "SSH stays open" not from_inside
{ echo "flush ruleset"; nft list table inet tidegate; } >/etc/nftables.conf
services '["ssh"]'
systemctl restart nftables
await "a saved table overrides the policy" from_inside
ok "saved tables load, and an outdated Tidegate table is replaced"

warnings=$(journalctl --no-pager -u "$unit" -p warning)
grep -q "another program removed or changed" <<<"$warnings" || fail "the journal has no warning"
if grep -q " INFO " <<<"$warnings"; then fail "INFO messages are logged as warnings"; fi
ok "the journal distinguishes warnings from INFO messages"

systemctl start firewalld
unit=firewalld.service await "status does not mention firewalld" sh -c 'tidegate status | grep "inet firewalld"'
systemctl stop firewalld
ok "status names firewalld"

rsyslog() { # PERMITTED-CLIENT-NAME
  cat >/etc/rsyslog.d/tls.conf <<END
global(DefaultNetstreamDriverCAFile="/etc/tidegate/ca.pem" DefaultNetstreamDriverCertFile="/etc/tidegate/logs.example.pem"
       DefaultNetstreamDriverKeyFile="/etc/tidegate/logs.example.key")
module(load="imtcp" StreamDriver.Name="gtls" StreamDriver.Mode="1" StreamDriver.AuthMode="x509/name" PermittedPeer="$1")
ruleset(name="sessions") { action(type="omfile" file="/var/log/sessions" template="RSYSLOG_SyslogProtocol23Format") }
input(type="imtcp" address="127.0.0.1" port="6514" ruleset="sessions")
END
  systemctl restart rsyslog
}
rsyslog another
ip netns exec client nc -z -w 1 10.2.0.10 4711 || true
await "no warning is logged when rsyslog rejects the node" sh -c "journalctl -u $unit -p warning | grep 'cannot reach the syslog server'"
rsyslog node
await "rsyslog does not get the record" grep 'SESSION_CREATE.*4711' /var/log/sessions
ok "rsyslog gets records over TLS, including those queued while it rejected the node"

kill "$ssh"
systemctl stop "$unit"
tidegate --yes port release >/dev/null
