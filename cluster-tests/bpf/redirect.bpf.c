// SPDX-License-Identifier: Apache-2.0
//
// A minimal forwarder, used as a baseline.
//
// - `redirect` rewrites the MAC addresses of IPv4 frames and redirects them to the interface `OUT`.
// - `redirect_tc` does that at the TC hook.
// - `steer_syns` does the same, but first moves each TCP SYN to the CPU `SYN_CPU`, where `redirect_steered`
//   forwards it.
#include "frames.h"
#include <linux/pkt_cls.h>

// The benchmarks use the first two CPUs.
#define STEERING_CPUS 2

const volatile __u64 DESTINATION_MAC = 0;
const volatile __u64 SOURCE_MAC = 0;
// The index of the egress interface.
const volatile __u32 OUT = 0;
const volatile __u32 SYN_CPU = 0;

struct {
	__uint(type, BPF_MAP_TYPE_CPUMAP);
	__uint(max_entries, STEERING_CPUS);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_cpumap_val));
} cpus SEC(".maps");

// Returns the action that redirects an IPv4 frame, or `pass` for any other.
static __always_inline int forward_frame(struct ethhdr *eth, void *end, int pass)
{
	if ((void *)(eth + 1) > end || eth->h_proto != bpf_htons(ETH_P_IP))
		return pass;
	set_mac(eth->h_dest, DESTINATION_MAC);
	set_mac(eth->h_source, SOURCE_MAC);
	return bpf_redirect(OUT, 0);
}

static __always_inline int forward(struct xdp_md *ctx)
{
	return forward_frame((void *)(long)ctx->data, (void *)(long)ctx->data_end, XDP_PASS);
}

SEC("classifier")
int redirect_tc(struct __sk_buff *skb)
{
	return forward_frame((void *)(long)skb->data, (void *)(long)skb->data_end, TC_ACT_OK);
}

SEC("xdp")
int redirect(struct xdp_md *ctx)
{
	return forward(ctx);
}

SEC("xdp/cpumap")
int redirect_steered(struct xdp_md *ctx)
{
	return forward(ctx);
}

SEC("xdp")
int steer_syns(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	struct iphdr *ip = (void *)(eth + 1);
	struct tcp_header *tcp = (void *)(ip + 1);

	if ((void *)(tcp + 1) <= (void *)(long)ctx->data_end && eth->h_proto == bpf_htons(ETH_P_IP) &&
	    ip->protocol == IPPROTO_TCP && tcp->offset_and_flags & bpf_htons(TCP_SYN))
		return bpf_redirect_map(&cpus, SYN_CPU, 0);
	return forward(ctx);
}

char _license[] SEC("license") = "Apache-2.0";
