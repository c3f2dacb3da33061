#!/usr/bin/env bash
# Takes a pair on veths through its life: NAT and NAT64, a failover, a restart, and the removal of its interfaces.
# init.sh fails the run if the kernel complains. The arguments are the cases to run, by default all of these:
#
#   xdp         native XDP
#   xdp-basic   native XDP without the fast path, which is another build of the program
#   tc          TC mode
#   hardened    `hook = "xdp"` with net.core.bpf_jit_harden=2
#
# shellcheck disable=SC2034,SC2154,SC2317 # The sourced files share these variables, and call these functions.
set -u
failed=0
[ $# != 0 ] || set -- xdp xdp-basic tc hardened
if [ $# != 1 ]; then
  for case; do
    echo "== $case on Linux $(uname -r)"
    bash "$0" "$case" || failed=1
  done
  exit $failed
fi
hosts="left right node2"
# shellcheck source=/dev/null
for file in node nics cluster; do . "$(dirname "$0")/$file.sh"; done

has_kernel_function() { grep -qw "$1" /proc/kallsyms; }
hook=xdp mode=native fast_path=on harden=0
case $1 in
  xdp-basic) fast_path=off ;;
  tc) hook=tc mode=tc ;;
  hardened)
    harden=2
    ! has_kernel_function bpf_xdp_metadata_rx_vlan_tag || has_kernel_function bpf_prog_dev_bound_moved || mode=tc
    ;;
esac
sysctl -qw net.core.bpf_jit_harden=$harden
no_fast_path="[express]\nmode = \"$fast_path\"\n"
port() { printf '[[port]]\nname = "%s"\nzone = "%s"\ninterface = "%s"\nhook = "%s"\n' "$1" "$1" "$2" $hook; }
enable_gro_and_nat64() {
  for end in left:0 right:1 left:2 right:3; do ip netns exec ${end%:*} ethtool -K hub${end#*:}b gro on; done
  for n in 1 2; do ip -n "${netns[n]}" address add fd00:1::$n/64 dev left; done
  ip -n left address add fd00:1::10/64 dev switch
  ip -n left route add default via fd00:1::254
  sed -i 's/left = "10.0.1.254"/left = ["10.0.1.254", "fd00:1::254"]/' /run/policy.toml
  printf '[[nat64]]\nname = "v6"\nfrom = "left"\nprefix = "fd64::/96"\naddress = "group"\n' >>/run/policy.toml
  $right iperf3 -s -p 5202 >/dev/null 2>&1 &
  servers+=" $!"
}
nat64_transfer_continues() { transfer_port=5202 transfer=$nat64_transfer transfer_continues; }
has_mode() { [ "$(at "$1" port list | grep -cw $mode)" = 2 ] || { at "$1" port list; false; }; }
uses_fast_path() {
  at "$1" status -o json | python3 -c 'import json, sys; sys.exit(json.load(sys.stdin)["express"]["packets"] < 50)'
}
# NODE: sends a ping in VLAN 7, which has no port, to the node's MAC address.
drops_tagged_frames() {
  ip -n left -batch - <<LINKS
link add tagged link switch up type vlan id 7
address add 10.0.1.77/32 dev tagged
neighbour add 10.0.1.254 dev tagged lladdr $(ip netns exec "${netns[$1]}" cat /sys/class/net/left/address)
route add 10.0.2.10 via 10.0.1.254 dev tagged onlink table 7
rule add from 10.0.1.77 table 7
LINKS
  $left ping -q -c 2 -W 1 -I 10.0.1.77 10.0.2.10 >/dev/null
  soon sh -c "TIDEGATE_CONTROL=/run/node$1.sock tidegate drops --nonzero | grep vlan_transit" &&
    has_no '10\.0\.1\.77' at "$1" session list
}

start_pair "" enable_gro_and_nat64
for n in 1 2; do expect "fw-$n uses the mode $mode" has_mode $n; done
[ $hook/$mode != xdp/tc ] || expect "status gives the reason" eval 'at 1 status | grep -o "TC mode because.*bpf_jit_harden"'
transfer_port=5202 start_transfer fd00:1::10 10.0.2.254 fd64::
nat64_transfer=$transfer
start_transfer 10.0.1.11 10.0.2.254
fail_over
expect "the transfer through NAT64 survives" nat64_transfer_continues
kill "$nat64_transfer"
[ $fast_path = off ] || expect "the transfer uses the fast path" soon uses_fast_path "$survivor"
if [ $mode = tc ] || has_kernel_function bpf_xdp_metadata_rx_vlan_tag; then
  expect "tagged frames without a port are dropped" drops_tagged_frames "$survivor"
fi
launch "$killed"
expect "fw-$killed returns" soon is_in_sync
expect "new flows pass" udp_echo 10.0.1.11 10.0.2.254
check_logs

# One interface goes while its daemon runs, and the others go after the daemons have ended.
expect "an interface is deleted" ip -n node link delete left
stop_processes
expect "the namespaces are deleted" ip -all netns delete
# The kernel removes namespaces in the background. The ends of this pair go with the last one.
ip netns add last
ip link add last type veth peer name last netns last
ip netns delete last
expect "the kernel has removed the namespaces" soon has_no last ip link
rm -rf /run/node* /run/state*
exit $failed
