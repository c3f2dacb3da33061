#!/usr/bin/env bash
# Tests that a node stays closed when its daemon cannot start at boot: boot.sh PACKAGE. test.sh boots one container
# three times, and runs this script in each boot. Every boot starts without interfaces and without nftables rules.
set -euo pipefail
unit=tidegate-services.service
. "$(dirname "$0")/common.sh"
saved=/var/lib/tidegate/services.nft
boot=$(($(cat /root/boots 2>/dev/null || echo 0) + 1))
echo "$boot" >/root/boots

# The inside port is selected by address, and its interface has another name in each boot.
side 10.1.0 "inside$boot" client
side 10.2.0 outside0 server
nc -lk 22 >/dev/null &
not() { ! "$@"; }
from_inside() { ip netns exec client nc -z -w 1 10.1.0.1 "${1:-22}"; }
from_outside() { ip netns exec server nc -z -w 1 10.2.0.1 22; }
has_failed() { [ "$(systemctl is-active tidegate.service)" = failed ]; }
policy() { # OUTSIDE-ZONE-KEYS INSIDE-ZONE-KEYS
  cat >/etc/tidegate/policy.toml <<END
zone = [{ name = "outside"$1 }, { name = "inside"$2 }]
rule = [{ name = "out", from = "inside", to = "outside", source = "any", destination = "any", application = "any", action = "permit" }]
END
}
closed=', services = []' ssh=', services = ["ssh"]' any=', services = ["any"]'

prepare() {
  dpkg --install "$1" >/dev/null
  cat >/etc/tidegate/node.toml <<'END'
policy = "policy.toml"
[[port]]
name = "inside"
zone = "inside"
address = "10.1.0.1"
[[port]]
name = "outside"
zone = "outside"
interface = "outside0"
END
  policy "$closed" "$ssh"
  tidegate node check >/tmp/said || fail "node check rejects a valid file: $(cat /tmp/said)"
  printf 'flush ruleset\ntable inet filter { }\n' >/etc/nftables.conf
  systemctl --quiet enable --now nftables.service tidegate.service
  await "the rules are not saved" grep "dport 22" "$saved"
  policy "" ""
  not tidegate --yes policy reload >/tmp/said 2>&1 || fail "a policy without services is accepted"
  grep -q services /tmp/said || fail "the refusal does not name the key: $(cat /tmp/said)"
  policy "$any" "$any"
  tidegate --yes policy reload >/dev/null
  await "a policy that permits any service keeps the saved rules" not grep "dport 22" "$saved"
  grep -q "hook forward" "$saved" || fail "the forward chain is not saved"
  policy "$closed" "$ssh"
  tidegate --yes policy reload >/dev/null
  await "the rules are not saved again" grep "dport 22" "$saved"
  dpkg --install "$1" >/dev/null
  [ -e "$saved" ] || fail "an upgrade deleted the saved rules"
  [ -e /var/lib/tidegate/services.json ] || fail "the ports' lists are not saved"
  ok "the saved rules follow the policy, and survive an upgrade"

  # Neither the block nor the unconfirmed policy may lock the client out in the next boot.
  tidegate --yes block 10.1.0.10 --for 1h >/dev/null
  policy "$closed" "$closed"
  tidegate --yes policy reload --confirm-within 10m >/dev/null
  has_new_table() {
    nft list table inet tidegate >/tmp/table && grep 10.1.0.10 /tmp/table &&
      nft list table inet tidegate_running >/tmp/table && ! grep "dport 22" /tmp/table
  }
  await "the table does not have the block and the new policy" has_new_table
  await "the daemon does not own a table" nft list table inet tidegate_running
  systemctl restart "$unit" || fail "the unit fails while the daemon runs"
  sleep 1
  if nft -f "$saved" 2>/dev/null; then fail "the saved rules load while the daemon runs"; fi
  has_new_table >/dev/null || fail "the table of the running daemon was replaced"
  ok "the saved rules do not replace the table of a running daemon"

  printf '[metrics]\nlistn = "127.0.0.1:9477"\n' >>/etc/tidegate/node.toml
  code=0
  tidegate node check >/tmp/said || code=$?
  [ "$code" = 2 ] && grep -q listn /tmp/said || fail "node check exits with $code: $(cat /tmp/said)"
  ok "node check finds a typo in node.toml"
}

check_closed() {
  await "the daemon starts with an invalid configuration" has_failed
  nft list table inet filter >/dev/null || fail "nftables.service did not run"
  await "SSH from the inside is locked out" from_inside
  not from_outside || fail "SSH is open to the outside"
  nc -lk 23 >/dev/null &
  await "nothing listens on port 23" nc -z 127.0.0.1 23
  not from_inside 23 || fail "the renamed inside interface is unrestricted"
  time_of() { systemctl show --value -p "$2TimestampMonotonic" "$1"; }
  [ "$(time_of nftables.service ExecMainExit)" -le "$(time_of "$unit" ExecMainStart)" ] \
    && [ "$(time_of "$unit" ExecMainExit)" -le "$(time_of network-pre.target ActiveEnter)" ] \
    || fail "the rules were not restored between nftables.service and the network"
  ok "after a boot with a broken node.toml, SSH is closed to the outside and open to the inside"

  for action in restart reload; do
    systemctl "$action" nftables.service
    await "the rules are lost in a $action of nftables" nft list table inet tidegate
  done
  await "the unit does not finish" sh -c "! systemctl list-jobs | grep $unit"
  ok "the rules return after a restart or reload of nftables"
  tidegate port release >/dev/null
}

# This control shows that only the saved rules kept SSH closed in the previous boot.
check_open() {
  await "the daemon starts with an invalid configuration" has_failed
  systemctl --quiet is-active "$unit" || fail "the unit fails without saved rules"
  await "SSH is closed although the interfaces were released" from_outside
  ok "after port release, the same boot leaves SSH open"
}

case $boot in
  1) prepare "$1" ;;
  2) check_closed ;;
  3) check_open ;;
esac
