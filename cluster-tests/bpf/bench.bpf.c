// SPDX-License-Identifier: Apache-2.0
//
// XDP traffic generator and sink for the benchmarks.
//
// - `multiply` broadcasts a trigger frame to all slots of `copies`, which point to the same interface.
// - `generate` runs for each slot and rewrites the clone into a frame of the next flow, unless `left_out`
//   says to discard it. Flow numbers wrap around. Each flow is one UDP tuple, and its checksums are valid.
// - `open_connection` can take its place. It makes the SYN of the next flow for `connections.bpf.c`.
// - `sink` counts frames that carry `MARK`, in total and for a sample of flows. It then drops them.
// - `pass` lets the receiving end of a veth pair accept frames sent by XDP and hand them to the kernel.
#include "frames.h"

#include <linux/udp.h>

#define MARK 0x5467656e
// The first four payload bytes of a probe. Must match `probe.rs`.
#define PROBE 0x54477072
#define PROBES 1024
#define SAMPLES 1024
// The number of slots in `copies`. Must match `generator.rs`.
#define COPIES 64
// The EtherType of trigger frames: Local Experimental EtherType 1.
#define TRIGGER 0x88b5

const volatile __u32 CLIENT_BASE = 0;
const volatile __u32 SERVER = 0;
const volatile __u32 SERVER_PORT = 0;
const volatile __u32 FLOWS = 1;
const volatile __u32 SAMPLE_EVERY = 1;
const volatile __u64 DESTINATION_MAC = 0;
const volatile __u64 SOURCE_MAC = 0;

struct frame {
	struct ethhdr eth;
	struct iphdr ip;
	struct udphdr udp;
	__be32 mark;
	__be32 flow;
	__u8 rest[10];
} __attribute__((packed));

_Static_assert(sizeof(struct frame) == 60, "the smallest Ethernet frame, without its check sequence");

struct syn_frame {
	struct ethhdr eth;
	struct iphdr ip;
	__be16 source_port;
	__be16 destination_port;
	__be32 sequence;
	__be32 acknowledgement;
	__be16 offset_and_flags;
	__be16 window;
	__be16 checksum;
	__be16 urgent_pointer;
	__be32 mss_option;
	__be16 padding;
} __attribute__((packed));

_Static_assert(sizeof(struct syn_frame) == sizeof(struct frame), "both are made from the same trigger");

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} frames SEC(".maps");

// The number of the next frame. Not per-CPU: a generator runs on only one CPU at a time, but may migrate.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} next_frame SEC(".maps");

// The number of clones to discard. The first clones are discarded because the kernel wakes the receiver with
// the last ones.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} left_out SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(max_entries, COPIES);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_devmap_val));
} copies SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, SAMPLES);
	__type(key, __u32);
	__type(value, __u64);
} samples SEC(".maps");

// An arrival flag for each probe. `probes_arrived` counts the flags that are set.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, PROBES);
	__type(key, __u32);
	__type(value, __u64);
} probes SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} probes_arrived SEC(".maps");

SEC("xdp")
int multiply(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;

	if ((void *)(eth + 1) > (void *)(long)ctx->data_end || eth->h_proto != bpf_htons(TRIGGER))
		return XDP_DROP;
	return bpf_redirect_map(&copies, 0, BPF_F_BROADCAST);
}

// Counts the next frame and stores its number. Returns 0 if this clone must be discarded instead.
static __always_inline int claim_frame(__u64 *frame_number)
{
	__u32 zero = 0;
	__u64 *next = bpf_map_lookup_elem(&next_frame, &zero);
	__u64 *to_discard = bpf_map_lookup_elem(&left_out, &zero);

	if (!next || !to_discard)
		return 0;
	if (*to_discard) {
		*to_discard -= 1;
		return 0;
	}
	*frame_number = *next;
	*next += 1;
	return 1;
}

// Writes the Ethernet and IPv4 headers. `length` includes the IPv4 header.
static __always_inline void set_headers(struct frame *frame, __u8 protocol, __u16 length, __u32 source,
					__u32 destination)
{
	__u32 addresses = sum_halves(source) + sum_halves(destination);

	set_mac(frame->eth.h_dest, DESTINATION_MAC);
	set_mac(frame->eth.h_source, SOURCE_MAC);
	frame->eth.h_proto = bpf_htons(ETH_P_IP);
	frame->ip.version = 4;
	frame->ip.ihl = 5;
	frame->ip.tos = 0;
	frame->ip.tot_len = bpf_htons(length);
	frame->ip.id = 0;
	frame->ip.frag_off = bpf_htons(0x4000);
	frame->ip.ttl = 64;
	frame->ip.protocol = protocol;
	frame->ip.check = bpf_htons(fold(0x4500 + length + 0x4000 + (64 << 8 | protocol) + addresses));
	frame->ip.saddr = bpf_htonl(source);
	frame->ip.daddr = bpf_htonl(destination);
}

SEC("xdp/devmap")
int generate(struct xdp_md *ctx)
{
	struct frame *frame = (void *)(long)ctx->data;
	__u32 number, client, client_port;
	__u64 frame_number;
	__u32 addresses;

	if ((void *)(frame + 1) > (void *)(long)ctx->data_end)
		return XDP_ABORTED;
	if (!claim_frame(&frame_number))
		return XDP_DROP;
	number = frame_number % FLOWS;
	client = CLIENT_BASE + (number >> PORT_BITS);
	client_port = FIRST_PORT + (number & ((1 << PORT_BITS) - 1));
	addresses = sum_halves(client) + sum_halves(SERVER);

	set_headers(frame, 17, 46, client, SERVER);
	frame->udp.source = bpf_htons(client_port);
	frame->udp.dest = bpf_htons(SERVER_PORT);
	frame->udp.len = bpf_htons(26);
	frame->udp.check = bpf_htons(
		fold(addresses + 17 + 26 + 26 + client_port + SERVER_PORT + sum_halves(MARK) + sum_halves(number)));
	frame->mark = bpf_htonl(MARK);
	frame->flow = bpf_htonl(number);
	__builtin_memset(frame->rest, 0, sizeof(frame->rest));
	// A checksum of zero is sent as all ones (RFC 768).
	if (!frame->udp.check)
		frame->udp.check = 0xffff;
	return XDP_PASS;
}

// Writes a SYN to the server.
static __always_inline void set_syn(struct syn_frame *syn, __u32 source, __u32 source_port, __u32 sequence)
{
	__u32 offset_and_flags = OFFSET_AND_FLAGS(SYN_HEADER_BYTES, TCP_SYN);
	__u32 sum = sum_halves(source) + sum_halves(SERVER) + IPPROTO_TCP + SYN_HEADER_BYTES + source_port +
		    SERVER_PORT + sum_halves(sequence) + offset_and_flags + TCP_WINDOW + sum_halves(SYN_MSS_OPTION);

	set_headers((struct frame *)syn, IPPROTO_TCP, sizeof(struct iphdr) + SYN_HEADER_BYTES, source, SERVER);
	syn->source_port = bpf_htons(source_port);
	syn->destination_port = bpf_htons(SERVER_PORT);
	syn->sequence = bpf_htonl(sequence);
	syn->acknowledgement = 0;
	syn->offset_and_flags = bpf_htons(offset_and_flags);
	syn->window = bpf_htons(TCP_WINDOW);
	syn->checksum = bpf_htons(fold(sum));
	syn->urgent_pointer = 0;
	syn->mss_option = bpf_htonl(SYN_MSS_OPTION);
	syn->padding = 0;
}

SEC("xdp/devmap")
int open_connection(struct xdp_md *ctx)
{
	struct syn_frame *syn = (void *)(long)ctx->data;
	__u64 frame_number;
	__u32 number;

	if ((void *)(syn + 1) > (void *)(long)ctx->data_end)
		return XDP_ABORTED;
	if (!claim_frame(&frame_number))
		return XDP_DROP;
	number = frame_number;
	set_syn(syn, CLIENT_BASE + (number >> PORT_BITS), FIRST_PORT + (number & ((1 << PORT_BITS) - 1)),
		client_isn(number));
	return XDP_PASS;
}

static __always_inline void record_probe(const struct frame *frame)
{
	__u32 zero = 0, index = bpf_ntohl(frame->flow);
	__u64 *arrived = bpf_map_lookup_elem(&probes, &index);
	__u64 *count = bpf_map_lookup_elem(&probes_arrived, &zero);

	if (arrived && count && !*arrived) {
		*arrived = 1;
		__sync_fetch_and_add(count, 1);
	}
}

SEC("xdp")
int sink(struct xdp_md *ctx)
{
	struct frame *frame = (void *)(long)ctx->data;
	__u32 zero = 0, number, slot;
	__u64 *count;

	if ((void *)(frame + 1) > (void *)(long)ctx->data_end || frame->eth.h_proto != bpf_htons(ETH_P_IP))
		return XDP_PASS;
	if (frame->mark == bpf_htonl(PROBE)) {
		record_probe(frame);
		return XDP_DROP;
	}
	if (frame->mark != bpf_htonl(MARK))
		return XDP_PASS;
	count = bpf_map_lookup_elem(&frames, &zero);
	if (count)
		*count += 1;
	number = bpf_ntohl(frame->flow);
	if (number % SAMPLE_EVERY == 0) {
		slot = number / SAMPLE_EVERY;
		count = bpf_map_lookup_elem(&samples, &slot);
		if (count)
			__sync_fetch_and_add(count, 1);
	}
	return XDP_DROP;
}

SEC("xdp.frags")
int pass(struct xdp_md *ctx)
{
	return XDP_PASS;
}

char _license[] SEC("license") = "Apache-2.0";
