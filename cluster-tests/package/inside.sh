#!/usr/bin/env bash
# Tests the package's life cycle on Debian with systemd: inside.sh PACKAGE. This script modifies the system, so
# test.sh runs it in a container. The client and the server are namespaces on opposite sides of the firewall.
set -euo pipefail
package=$1
unit=tidegate.service

. "$(dirname "$0")/common.sh"

# Lists the files in the directories where a package could leave something behind.
files() { find /etc /usr /var /opt /srv /root -path /var/log -prune -o -path /var/lib/dpkg -prune -o -path /var/cache -prune -o -print | sort; }
has_program() { [[ $(ip -d link show dev "$1") = *tidegate_* ]] || /root/tc-programs.sh "$1" >/dev/null; }

# Sends a file through the firewall, and succeeds only if the file arrives intact.
flow() {
  local sent received
  ip netns exec server timeout 20 nc -l -p 8080 </dev/null >/tmp/received &
  local server=$!
  until ip netns exec server ss -Hltn 'sport = 8080' | grep -q .; do sleep 0.05; done
  ip netns exec client timeout 10 nc -N 10.2.0.10 8080 </usr/bin/bash || true
  if [ "${1:-}" = blocked ]; then kill "$server" 2>/dev/null || true; fi
  wait "$server" || true
  sent=$(sha256sum </usr/bin/bash) received=$(sha256sum </tmp/received)
  [ "$sent" = "$received" ]
}

before=$(files)
dpkg --install "$package" >/dev/null
[ "$(systemctl is-active "$unit")" = inactive ] || fail "installing started the daemon"
[ "$(systemctl is-enabled "$unit")" = disabled ] || fail "installing enabled the unit"
[ "$(cd /etc/tidegate && echo *)" = "node.toml.example policy.toml.example witness.toml.example" ] \
  || fail "/etc/tidegate holds $(ls /etc/tidegate)"
for extra in tidegate-drill.timer tidegate-routes.service; do
  [ "$(systemctl is-enabled "$extra")" = disabled ] || fail "installing enabled $extra"
  output=$(systemd-analyze verify "/lib/systemd/system/$extra" 2>&1) || fail "systemd-analyze verify: $output"
done
[ "$(systemctl is-enabled tidegate-services.service)" = enabled ] || fail "installing did not enable the boot unit"
output=$(systemd-analyze verify /lib/systemd/system/tidegate-services.service 2>&1) || fail "systemd-analyze verify: $output"
ok "installing starts nothing; /etc/tidegate holds examples"

man1=/usr/share/man/man1
zgrep -qF 'Active/active stateful firewall' "$man1/tidegate.1.gz" || fail "the man page tidegate(1) is missing"
zgrep -qF 'confirm\-within' "$man1/tidegate-policy-apply.1.gz" \
  || fail "the man page tidegate-policy-apply(1) is missing or does not list its options"
for file in README.md ARCHITECTURE.md LICENSE docs/reference/cli.md deploy/examples/node.toml; do
  [ -f "/usr/share/doc/tidegate/$file" ] || fail "$file is missing from /usr/share/doc/tidegate"
done
ok "the man pages and the manual are installed"

output=$(systemd-analyze verify "/lib/systemd/system/$unit" 2>&1) || fail "systemd-analyze verify: $output"
[ -z "$output" ] || fail "systemd-analyze verify: $output"
# The threshold is in tenths, so an exposure score above 3.0 fails the test.
exposure=$(systemd-analyze security --no-pager --threshold=30 "$unit" | tail -1) || fail "$exposure"
ok "the unit is valid; ${exposure#*→ }"

side 10.1.0 inside0 client
side 10.2.0 outside0 server
cat >/etc/tidegate/node.toml <<'END'
policy = "policy.toml"
[[port]]
name = "inside"
zone = "inside"
interface = "inside0"
[[port]]
name = "outside"
zone = "outside"
interface = "outside0"
END
cp /etc/tidegate/policy.toml.example /etc/tidegate/policy.toml

systemctl start "$unit" || fail "the unit does not start"
await "the node is not healthy" tidegate status
flow || fail "no flow through the firewall"
ok "the unit starts, and a flow passes"

killed=$(systemctl show --value -p MainPID "$unit")
kill -9 "$killed"
has_restarted() { [ "$(systemctl show --value -p MainPID "$unit")" != "$killed" ] && tidegate status; }
await "a killed daemon is not started again" has_restarted
flow || fail "no flow after the restart"
ok "a killed daemon is started again"

printf '[[address_list]]\nname = "bad-hosts"\n' >>/etc/tidegate/policy.toml
tidegate policy reload >/dev/null
mkdir /etc/tidegate/feeds
echo "COMMAND='echo 192.0.2.7'" >/etc/tidegate/feeds/bad-hosts.conf
systemctl start tidegate-feed@bad-hosts.service || fail "$(journalctl -u tidegate-feed@bad-hosts)"
systemctl --quiet enable --now tidegate-feed@bad-hosts.timer
echo "COMMAND='echo 192.0.2.8'" >/etc/tidegate/feeds/bad-hosts.conf
await "the timer does not update the list" sh -c 'tidegate list show bad-hosts | grep -F 192.0.2.8'
ok "a feed's timer updates its list"

systemctl stop "$unit"
has_program inside0 && has_program outside0 || fail "stopping the daemon detached the XDP program"
echo "nonsense" >>/etc/tidegate/node.toml
if systemctl start "$unit" 2>/dev/null; then fail "the unit starts with an invalid configuration"; fi
sleep 1.5
[ "$(systemctl is-active "$unit")" = failed ] || fail "the unit keeps restarting with an invalid configuration"
sed -i '$d' /etc/tidegate/node.toml
systemctl start "$unit" || fail "the unit does not start after the file was corrected"
ok "the XDP program stays when the daemon stops; an invalid configuration fails the unit"

systemctl stop "$unit"
cp /etc/tidegate/node.toml /etc/tidegate/firewall.toml
cp /etc/tidegate/witness.toml.example /etc/tidegate/node.toml
unit=tidegate-witness.service
output=$(systemd-analyze verify "/lib/systemd/system/$unit" 2>&1) || fail "systemd-analyze verify: $output"
systemctl start "$unit" || fail "the witness does not start"
await "the witness does not answer" tidegate version
witness=/proc/$(systemctl show --value -p MainPID "$unit")/status
[ "$(awk '/^Uid:/ { print $2 }' "$witness")" != 0 ] || fail "the witness runs as root"
[ "$(awk '/^CapBnd:/ { print $2 }' "$witness")" = 0000000000000000 ] || fail "the witness may have capabilities"
tidegate cluster init --name edge --address 127.0.0.1 >/tmp/said 2>&1 && fail "a witness created a cluster"
grep -q 'a witness cannot create a cluster' /tmp/said || fail "$(cat /tmp/said)"
[ ! -e /var/lib/tidegate/services.nft ] || fail "the witness kept the firewall's saved services rules"
ok "a witness runs without privileges"
for pair in a b; do
    sed -n '/^# .etc.tidegate.witness-b.toml/,/^```/p' /usr/share/doc/tidegate/docs/operating/several-pairs.md |
        sed "\$d; s/witness-b/witness-$pair/" >"/etc/tidegate/witness-$pair.toml"
    systemctl start "tidegate-witness@$pair" || fail "the witness of pair $pair does not start"
done
for pair in a b; do
    # A witness that has not joined a cluster is degraded.
    code=0
    tidegate --control "/run/tidegate-witness-$pair/control.sock" status -o json >/tmp/said || code=$?
    [ $code = 5 ] && grep -q "\"witness-$pair\"" /tmp/said || fail "the witness of pair $pair answers with $code: $(cat /tmp/said)"
done
systemctl stop 'tidegate-witness@*'
[ -x /usr/lib/tidegate/apply-policy ] || fail "apply-policy is missing"
ok "one machine runs the witnesses of two pairs"
systemctl stop "$unit"
unit=tidegate.service
mv /etc/tidegate/firewall.toml /etc/tidegate/node.toml
systemctl start "$unit" || fail "the firewall does not start after the witness"

await "the services rules are not saved" test -e /var/lib/tidegate/services.nft
marker=/etc/tidegate/node.toml.member
dpkg --install "$package" >/dev/null
[ ! -e $marker ] || fail "the package marked a standalone node as a member"
tidegate cluster init --name edge --address 127.0.0.1 >/tmp/said 2>&1 || fail "$(cat /tmp/said)"
[ -e $marker ] || fail "cluster init wrote no marker"
rm $marker
has_marker_note() { [[ $(tidegate status) = *"$marker"* ]]; }
await "status does not mention the missing marker" has_marker_note
dpkg --install "$package" >/dev/null
[ -e $marker ] || fail "an upgrade wrote no marker for a member"
ok "cluster init and the package mark a member, although the daemon cannot write to /etc"

dpkg --remove tidegate >/dev/null || fail "removing failed"
[ ! -e /var/lib/tidegate/services.nft ] || fail "removing left the saved services rules"
if has_program inside0 || has_program outside0; then fail "removing left the XDP program"; fi
[ -z "$(pidof tidegate)" ] || fail "removing left the daemon"
[ -e /etc/tidegate/node.toml ] || fail "removing deleted the configuration"
ok "removing stops the daemon and detaches the XDP program"

dpkg --purge tidegate >/dev/null || fail "purging failed"
left=$(comm -13 <(echo "$before") <(files))
[ -z "$left" ] || fail "purging left: $left"
ok "purging leaves nothing"
