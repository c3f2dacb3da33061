// SPDX-License-Identifier: Apache-2.0
//
// The hosts of src/bench/closed_loop. The server reflects each UDP frame, and the client turns the reply into a request
// of the next flow. The payload must be zero. Both hosts only reflect an IPv6 frame, so it keeps its flow.
#include "frames.h"
#include <linux/ipv6.h>
#include <linux/udp.h>

const volatile __u32 CLIENT_BASE = 0, SERVER = 0, SERVER_PORT = 0, FLOWS = 1, SETUP_PASSES = 0;

// Must match src/bench/closed_loop/ring.rs. The client collects the frames once REQUESTS has reached LIMIT.
enum { LIMIT, REQUESTS, COLLECTED, HAS_NEW_FLOWS, OMITS_CHECKSUMS, VARIABLES };

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, VARIABLES);
	__type(key, __u32);
	__type(value, __u64);
} variables SEC(".maps");

struct udp_frame {
	struct ethhdr eth;
	struct iphdr ip;
	struct udphdr udp;
} __attribute__((packed, aligned(2)));

struct udp6_frame {
	struct ethhdr eth;
	struct ipv6hdr ip;
	struct udphdr udp;
} __attribute__((packed, aligned(2)));

// The destination of all frames, or 0 to return each frame to its sender.
const volatile __u64 GATEWAY_MAC = 0;

// On some kernels, XDP_TX does not wake a veth peer that has no XDP program.
const volatile __u32 REDIRECTS = 0;

static __always_inline int send_back(struct xdp_md *ctx)
{
	return REDIRECTS ? bpf_redirect(ctx->ingress_ifindex, 0) : XDP_TX;
}

static __always_inline __u64 *variable(__u32 index)
{
	return bpf_map_lookup_elem(&variables, &index);
}

// Swaps the MAC addresses of a UDP frame. Returns 0 for any other frame.
static __always_inline struct udp_frame *turn_around(struct xdp_md *ctx)
{
	struct udp_frame *frame = (void *)(long)ctx->data;
	__u64 gateway = GATEWAY_MAC;
	struct ethhdr received;

	if ((void *)(frame + 1) > (void *)(long)ctx->data_end || frame->eth.h_proto != bpf_htons(ETH_P_IP) ||
	    frame->ip.protocol != IPPROTO_UDP)
		return 0;
	received = frame->eth;
	__builtin_memcpy(frame->eth.h_dest, received.h_source, ETH_ALEN);
	__builtin_memcpy(frame->eth.h_source, received.h_dest, ETH_ALEN);
	if (gateway)
		__builtin_memcpy(frame->eth.h_dest, &gateway, ETH_ALEN);
	return frame;
}

// Turns a UDP frame of IPv6 into its reply. Returns 0 for any other frame.
static __always_inline int reflect_ipv6(struct xdp_md *ctx)
{
	struct udp6_frame *frame = (void *)(long)ctx->data, received;

	if ((void *)(frame + 1) > (void *)(long)ctx->data_end || frame->eth.h_proto != bpf_htons(ETH_P_IPV6) ||
	    frame->ip.nexthdr != IPPROTO_UDP)
		return 0;
	received = *frame;
	__builtin_memcpy(frame->eth.h_dest, received.eth.h_source, ETH_ALEN);
	__builtin_memcpy(frame->eth.h_source, received.eth.h_dest, ETH_ALEN);
	frame->ip.hop_limit = IPDEFTTL;
	frame->ip.saddr = received.ip.daddr;
	frame->ip.daddr = received.ip.saddr;
	frame->udp.source = received.udp.dest;
	frame->udp.dest = received.udp.source;
	return 1;
}

// The first passes establish the flows in order, which is therefore the order of their slots. Later requests pick
// flows at random, so that no prefetcher can follow.
static __always_inline __u32 flow_of(__u64 request)
{
	__u64 mixed = request * 0x9e3779b97f4a7c15;

	if (request < SETUP_PASSES * FLOWS)
		return request % FLOWS;
	return ((mixed ^ mixed >> 32) * 0xd6e8feb86659fd93 >> 32) * FLOWS >> 32;
}

SEC("xdp.frags")
int client(struct xdp_md *ctx)
{
	__u64 *limit = variable(LIMIT), *requests = variable(REQUESTS), *collected = variable(COLLECTED);
	__u64 *has_new_flows = variable(HAS_NEW_FLOWS), *omits_checksums = variable(OMITS_CHECKSUMS);
	struct udp_frame *frame = turn_around(ctx);
	__u32 flow, source, port, length, pseudo_sum;

	if ((!frame && !reflect_ipv6(ctx)) || !limit || !requests || !collected || !has_new_flows || !omits_checksums)
		return XDP_PASS;
	if (*requests >= *limit) {
		++*collected;
		return XDP_DROP;
	}
	flow = *has_new_flows ? *requests : flow_of(*requests);
	++*requests;
	if (!frame)
		return send_back(ctx);
	source = CLIENT_BASE + (flow >> PORT_BITS);
	port = FIRST_PORT + flow % (1 << PORT_BITS);
	length = bpf_ntohs(frame->udp.len);
	pseudo_sum = sum_halves(source) + sum_halves(SERVER) + IPPROTO_UDP + length;
	frame->ip = (struct iphdr){
		.version = 4,
		.ihl = 5,
		.tot_len = bpf_htons(sizeof(frame->ip) + length),
		.ttl = IPDEFTTL,
		.protocol = IPPROTO_UDP,
		.check = bpf_htons(fold(0x4500 + sizeof(frame->ip) + (IPDEFTTL << 8) + pseudo_sum)),
		.saddr = bpf_htonl(source),
		.daddr = bpf_htonl(SERVER),
	};
	frame->udp.source = bpf_htons(port);
	frame->udp.dest = bpf_htons(SERVER_PORT);
	frame->udp.check = bpf_htons(fold(pseudo_sum + port + SERVER_PORT + length)) ?: 0xffff;
	if (*omits_checksums)
		frame->udp.check = 0;
	return send_back(ctx);
}

SEC("xdp.frags")
int server(struct xdp_md *ctx)
{
	struct udp_frame *frame = turn_around(ctx), request;

	if (!frame)
		return reflect_ipv6(ctx) ? send_back(ctx) : XDP_PASS;
	request = *frame;
	frame->ip.saddr = request.ip.daddr;
	frame->ip.daddr = request.ip.saddr;
	frame->udp.source = request.udp.dest;
	frame->udp.dest = request.udp.source;
	return send_back(ctx);
}

char _license[] SEC("license") = "Apache-2.0";
