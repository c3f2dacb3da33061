#!/usr/bin/env bash
# Restores the backup of a release, which an x86-64 machine has written, into a new cluster: restore.sh DATA-DIRECTORY
#
# shellcheck disable=SC2034,SC2154,SC2317 # The sourced files share these variables, and call these functions.
set -u
hosts="outside inside"
# shellcheck source=/dev/null
for file in node nics; do . "$(dirname "$0")/$file.sh"; done

has_same_contents() {
  python3 - "$@" <<'PYTHON'
import json, sys
stored, restored = (json.load(open(path)) for path in sys.argv[1:])
sys.exit(", ".join(key for key in ("policy", "lists", "blocks") if stored[key] != restored[key]) or None)
PYTHON
}

network=0
for host in $hosts; do
  network=$((network + 1))
  ip link add eth0 netns "$host" up type veth peer name "$host" netns node
  ip -n node address add "10.81.$network.1/24" dev "$host"
  ip -n node address add "fd81:$network::1/64" dev "$host"
  ip -n node link set "$host" up
done
permit
# A backup does not contain the gateway's private key.
python3 -m tarfile --extract "$1/cluster.tar.xz" /run/released --filter data
start 2 < <(
  printf '%b' "$no_fast_path" '[cluster]\ndirectory = "/run/restored"\n[table]\ncapacity = 20000\n'
  printf '[gateway]\nwireguard_key = "/run/released/node1/wireguard.key"\n'
  for host in $hosts; do port "$host" "$host"; done
)
expect "a cluster is founded" sh -c 'tidegate cluster init --name restored --address 10.81.2.1 >/dev/null'
soon tidegate status
expect "the backup restores" sh -c "tidegate --yes policy restore $1/backup.json >/dev/null 2>/run/restore.log || { cat /run/restore.log; false; }"
expect "a new backup is taken" tidegate --yes policy backup /run/backup.json
expect "both backups have the same contents" has_same_contents "$1/backup.json" /run/backup.json
stop
exit $failed
