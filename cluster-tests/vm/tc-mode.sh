#!/usr/bin/env bash
# Tests what needs Debian's kernel in TC mode: SCTP, and a shaper that runs first because there is no tcx.
set -u
# shellcheck disable=SC2034 # node.sh reads the variable.
hosts="left right"
failed=0
# shellcheck source=/dev/null
. "$(dirname "$0")/node.sh"
ip -n node link add vleft type veth peer name port netns left
ip -n node link add bridge0 type bridge
ip -n node link add vright up master bridge0 type veth peer name port netns right
join left port 1 vleft
join right port 2 bridge0
permit "left right"
ip -n node link add shaper up type ifb
tc -n node qdisc add dev bridge0 ingress
tc -n node filter add dev bridge0 ingress protocol ip prio 1 u32 match u32 0 0 action mirred egress redirect dev shaper
# The fast path takes long to load under emulation, and plays no part here.
start 2 < <(printf '[express]\nmode = "off"\n'; port left vleft; port right bridge0)

says "filter with priority 1 on bridge0 redirects packets" tidegate status
tidegate status >/dev/null
is_true $(($? == 5)) "the node is degraded"
tc -n node filter del dev bridge0 ingress prio 1
check yes left 2 "the remedy works"

ip netns exec right iperf3 -s -D
for _ in $(seq 50); do ip netns exec right ss -Hltn | grep -q 5201 && break; sleep 0.2; done
ip netns exec left timeout 60 iperf3 --sctp -c 10.0.2.10 -l 4000 -n 400K >/dev/null
is_true $(($? == 0)) "large SCTP messages arrive"
is_true $(($(tidegate drops --nonzero | grep -c port_too_large) == 0)) "none is dropped as too large"
tidegate status >/dev/null
is_true $(($? == 0)) "the node is healthy"
stop
exit "$failed"
