#!/usr/bin/env bash
# Follows "From 0.9.0" in docs/operating/upgrade.md. VM_FILE is the binary of that release, whose XDP program crashes
# an affected kernel when its veth is deleted.
# shellcheck disable=SC2034,SC2154 # The sourced files share these variables.
set -u
hosts="left right"
# shellcheck source=/dev/null
. "$(dirname "$0")/node.sh"
mkdir /run/old
ln -s /payload/vm-file /run/old/tidegate
permit "left right"

start_old_release() {
  for end in left:1 right:2; do
    ip -n node link add "v${end%:*}" type veth peer name port netns "${end%:*}"
    ip netns exec "${end%:*}" ethtool -K port gro on
    join "${end%:*}" port "${end#*:}" "v${end%:*}"
  done
  PATH=/run/old:$PATH start 2 < <(port left vleft; port right vright)
  says 'vleft.* native ' tidegate port list
  check yes left 2 "the old release forwards"
}
delete_veths() {
  for veth in vleft vright; do ip -n node link delete $veth || failed=1; done
}

echo "== the package is upgraded in place"
start_old_release
stop
start 2 < <(port left vleft; port right vright)
says 'vleft.* native ' tidegate port list
check yes left 2 "the new release forwards"
sleep 5
delete_veths
stop

echo "== one veth is no longer a port"
start_old_release
stop
start 1 < <(port left vleft)
ip -n node link set dev vright xdpdrv off || failed=1
sleep 5
delete_veths
stop

echo "== the interfaces are released"
start_old_release
stop
$node /run/old/tidegate port release --keep-rules || failed=1
sleep 5
delete_veths

echo "== the veths are taken from a container"
start_old_release
for veth in vleft vright; do
  nsenter -t "$daemon" -n ip link set dev $veth netns 1 name old-$veth || failed=1
  ip link set dev old-$veth xdpdrv off || failed=1
done
sleep 5
for veth in vleft vright; do ip link delete old-$veth || failed=1; done
stop
exit "$failed"
