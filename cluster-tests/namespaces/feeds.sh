#!/usr/bin/env bash
# Runs the recipes of docs/operating/feeds.md in a pair. Needs root, `tidegate` in the PATH, and `make setup`.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")") page=feeds.md
tools=$here/../../target/tools/feeds/root
# shellcheck source=cluster-tests/namespaces/plain.sh
. "$here/plain.sh"
export TIDEGATE_CONTROL=$dir/fw1/socket no_proxy='*'

# Updates the list from the settings on stdin.
update() {
  cat >"$dir/scanners.conf"
  on fw1 "$here/../../deploy/feeds/update-feed" "$dir/scanners.conf" >"$dir/feed.log" 2>&1
}
entries() { tg fw2 list show scanners; }
refused() { # MESSAGE, with the settings on stdin
  local before
  before=$(entries)
  if update || ! grep -qF "$1" "$dir/feed.log" || [ "$(entries)" != "$before" ]; then fail "no refusal with: $1"; fi
}
addresses() { for ((n = 0; n < $1; n++)); do echo "198.51.$((100 + n / 200)).$((7 + n % 200))"; done; }
# [MISSING_BYTES], with the body on stdin. Prints the manual's settings.
publish() {
  cat >"$dir/body"
  printf 'HTTP/1.1 200 OK\r\nContent-Length: %s\r\n\r\n' $(($(wc -c <"$dir/body") + ${1:-0})) | cat - "$dir/body" >"$dir/response"
  recipe "Update a list from a URL" | sed 's|https://lists.example.net|http://198.51.100.1|; s/$/\r/'
}
set_max_age() {
  sed -i "s/^max_age_s.*/max_age_s = $1/" "$dir/policy.toml"
  tg fw1 policy apply --yes "$dir/policy.toml" >/dev/null
}
has_age() { tg fw2 list show -o json | jq -e '.lists[0].age_s'; }

check_downloads() {
  spawn net web python3 -c 'import socket, sys
server = socket.create_server(("", 80))
while client := server.accept()[0]: client.recv(9999); client.sendall(open(sys.argv[1], "rb").read()); client.close()' "$dir/response"
  await "the web server listens" on net grep -F ':0050 ' /proc/net/tcp
  for _ in 1 2; do addresses 1200 | publish | update; done
  not connects 198.51.100.7
  [ "$(tg fw2 events | grep -c 'scanners: added 1200 (198.51.100.*root')" = 1 ] || fail "the edit needs exactly one event"
  await "the other node learns of the update" has_age
  addresses 1100 | publish 100 | refused incomplete
  addresses 3 | publish | refused "too few"
  addresses 599 | publish | refused shrink
  echo '<html>Too many requests' | publish | refused "download:1:"
  for entry in 0.0.0.0/0 1.0.0.0-223.0.0.0 host.example.org; do
    { addresses 1200; echo $entry; } | publish | refused "download:1201:"
  done
  chmod 711 "$dir"
  # Neither download ends with a newline.
  { echo Address,Tags; addresses 1200; } | head -c -1 | gzip | publish >/dev/null
  two="URL='http://198.51.100.1/ file://$dir/second'"
  refused "download-2: the source failed" <<<"$two"
  install -m 644 /dev/null "$dir/second"
  refused "download-2: too few" <<<"$two"
  echo 'Too many requests' >"$dir/second"
  refused "download-2:1:" <<<"$two"
  printf 'Network\n2001:db8::/32' >"$dir/second"
  update <<<"$two"
  [ "$(entries | wc -l)" = 1201 ] || fail "the list needs the entries of both downloads"
  refused "is not a setting" <<<' export MIN_ENTRY=5'
  refused "twice" <<<$'COMMAND=true\nCOMMAND=true'
  refused "the source failed" <<<'MIN_ENTRIES=0 COMMAND="false | cat"'
  refused '"nobody"' <<<'COMMAND="id -un"'
  set_max_age 1
  await "the feed is outdated" status_has fw2 "address list scanners has not been updated"
  set_max_age 86400
  not status_has fw2 "has not been updated"
  ok "a feed fills the list, and bad downloads leave it unchanged"
}

check_countries() {
  cp -r "$tools/usr/share/tor" "$dir"
  for code in QQ UK; do refused "unknown country $code" <<<"GEOIP_DIRECTORY=$dir/tor COUNTRIES='AT $code'"; done
  { recipe Countries; echo "GEOIP_DIRECTORY=$dir/tor"; } | update
  entries >"$dir/countries"
  grep -q '^53\.0\.0\.0/' "$dir/countries"
  grep -q '^2003:' "$dir/countries"
}

check_crowdsec() {
  mkdir -p "$dir/crowdsec/hub"
  cd "$dir/crowdsec"
  echo '{}' >hub/.index.json
  cp "$tools"/etc/crowdsec/{profiles,simulation}.yaml .
  cat >config.yaml <<END
common: {log_media: stdout}
config_paths: {config_dir: $PWD, data_dir: $PWD}
db_config: {type: sqlite, db_path: $PWD/db}
api:
  client: {credentials_path: $PWD/client.yaml}
  server: {listen_uri: "10.1.0.20:8080", profiles_path: $PWD/profiles.yaml}
END
  on host ip address add 10.1.0.20/24 dev eth0
  cscli() { on host "$tools/usr/bin/cscli" -c config.yaml "$@" 2>>"$dir/cscli.log"; }
  cscli machines add test --auto -f client.yaml
  recipe CrowdSec | sed "s|the key|$(cscli bouncers add tidegate -o raw)|" >feed
  spawn host crowdsec "$tools/usr/bin/crowdsec" -c config.yaml -no-cs
  await "CrowdSec starts" cscli decisions add --ip 198.51.100.7
  cscli decisions add --range 2001:db8::/48
  update <feed
  [ "$(entries | xargs)" = "198.51.100.7/32 2001:db8::/48" ] || fail "the list differs from CrowdSec's decisions"
  cscli decisions delete --all
  update <feed
  await "the last ban is lifted" connects 198.51.100.7
  ok "countries and CrowdSec fill the list"
}

fail2ban() {
  PYTHONPATH=$tools/usr/lib/python3/dist-packages on fw1 "$tools/usr/bin/fail2ban-client" -c "$dir/fail2ban" "$@" >>"$dir/client.log"
}
has_blocks() { [ "$(tg fw2 block -o json | jq '.blocks | length')" = "$1" ]; }
has_no_session() { [[ $(tg "$1" session list) != *198.51.100.7* ]]; }

check_fail2ban() {
  cp -r "$tools/etc/fail2ban" "$dir"
  cd "$dir/fail2ban"
  rm jail.d/*
  cp "$here/../../deploy/feeds/fail2ban.conf" action.d/tidegate.conf
  printf '%s\n' '[Definition]' "socket = $PWD/socket" "pidfile = $PWD/pid" "logtarget = $dir/fail2ban.log" "dbfile = $PWD/db" >fail2ban.local
  touch auth
  { recipe fail2ban; printf "[%s]\nenabled = true\nfilter = sshd\nlogpath = $PWD/auth\nbantime = %s\n" timed 1h forever -1; } >jail.local
  fail2ban start
  open_connections 198.51.100.7
  for jail in timed forever; do fail2ban set $jail banip 198.51.100.7; done
  await "both jails ban" has_blocks 2
  for node in fw1 fw2; do await "$node ends the open connections" has_no_session $node; done
  not connects 198.51.100.7
  # After a crash, fail2ban adds only the missing block.
  await "fail2ban saves its bans" python3 -c 'import sqlite3; assert len(list(sqlite3.connect("db").execute("select ip from bips"))) == 2'
  kill -9 "$(cat pid)"
  rm socket
  tg fw2 unblock 198.51.100.7 --why "fail2ban timed on $(uname -n)" >/dev/null
  kept=$(tg fw2 block -o json | jq -r '.blocks[0].number')
  fail2ban start
  await "both bans are restored" awk '/Restore Ban / { bans++ } END { exit bans < 2 }' "$dir/fail2ban.log"
  await "the missing block returns" has_blocks 2
  [[ $(tg fw2 block) = *$kept* ]] || fail "a restored ban has replaced its block"
  tg fw2 block 198.51.100.7 --why "by hand" >/dev/null
  fail2ban unban 198.51.100.7
  await "the bans end" has_blocks 1
  tg fw2 unblock 198.51.100.7 --why "by hand" >/dev/null
  await "the host is reachable again" connects 198.51.100.7
  # A ban waits for a daemon that is restarting.
  kill -9 "${daemon[fw1]}"
  await "fw1 stops" not kill -0 "${daemon[fw1]}"
  fail2ban set timed banip 198.51.100.7 &
  await "the third ban begins" awk '/] Ban / { bans++ } END { exit bans < 3 }' "$dir/fail2ban.log"
  start_daemon fw1
  await "the jail bans again" has_blocks 1
  await "fw1 becomes active" tg fw1 cluster switchover --if-needed --to fw1
  not grep ERROR "$dir/fail2ban.log"
  ip netns pids "$lab-fw1" | xargs kill -9 || true
  await "fw2 takes over" connects 198.51.100.1
  not connects 198.51.100.7
  ok "a ban survives a failover, and an unban spares the operator's block"
}

{ recipe "Notice a feed that has stopped"; rule deny scanners; } | write_policy
wire
spawn net server python3 "$here/streams.py" serve
for family in ip ip6; do
  on fw2 nft "table $family filter { chain DOCKER-USER { counter return; }; chain FORWARD { type filter hook forward priority 0;
    policy drop; jump DOCKER-USER; iifname docker0 oifname != docker0 accept; oifname \"br-0123456789ab\" accept; }; }"
done
on fw2 nft 'insert rule ip6 filter DOCKER-USER ip6 saddr 2001:db8::7 drop
  table inet empty { chain forward { type filter hook forward priority 0; }; }
  table inet bans { chain bans { type filter hook forward priority 0; ip saddr 192.0.2.7 drop; }; }'
start_pair
await_healthy_pair
[ "$(tg fw2 status | grep -oP 'forward rules in nftables table .\K[a-z6 ]+' | xargs)" = "inet bans ip6 filter" ] ||
  fail "status names the wrong tables"
check_downloads
check_countries
check_crowdsec
check_fail2ban
