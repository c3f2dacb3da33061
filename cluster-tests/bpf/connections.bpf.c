// SPDX-License-Identifier: Apache-2.0
//
// The two endpoints of generated TCP connections. `open_connection` in `bench.bpf.c` sends the SYNs.
//
// `client` and `server` check each segment that arrives and rewrite it into the next one (`enum step`), so a
// connection has one frame in flight at any time. The request follows the handshake's ACK in the same
// direction, so `server` creates it and sends it out of the client's interface.
//
// A frame that veth has copied out of an skb has too little tailroom for a payload. It is then broadcast to
// both slots of a devmap: the first slot gets a clone in a full page, which the slot's program completes, and
// the program drops the original in the second slot. Frames must enter these devmaps only in such pairs. The
// kernel transmits in batches of 16, and does not wake the receiver if the whole last batch is dropped. The
// request can reach the client's interface only through a devmap, so it is always cloned.
#include "frames.h"

// Must match `MAX_CONNECTIONS` in `connections/endpoints.rs`.
#define MAX_CONNECTIONS 1500000
#define HEADERS_BYTES (sizeof(struct ethhdr) + sizeof(struct iphdr) + TCP_HEADER_BYTES)

// The segments of a connection, in order. Must match `STEP_NAMES` in `connections/endpoints.rs`.
enum step { SYN, SYN_ACK, HANDSHAKE_ACK, REQUEST, RESPONSE, FIN, FIN_ACK, LAST_ACK, STEPS };

static const char REQUEST_TEXT[] = "GET / HTTP/1.1\r\nHost: server\r\n\r\n";
static const char RESPONSE_HEADER[] = "HTTP/1.1 200 OK\r\nContent-Length: 1024\r\nConnection: close\r\n\r\n";
#define REQUEST_BYTES (sizeof(REQUEST_TEXT) - 1)
#define RESPONSE_HEADER_BYTES (sizeof(RESPONSE_HEADER) - 1)
// The body consists of the zeros with which the kernel fills a frame that grows.
#define RESPONSE_BYTES (RESPONSE_HEADER_BYTES + 1024)

_Static_assert(REQUEST_BYTES <= RESPONSE_HEADER_BYTES, "the response's header overwrites the whole request");
_Static_assert(REQUEST_BYTES % 2 == 0 && RESPONSE_HEADER_BYTES % 2 == 0, "`sum_text` adds 16-bit words");

const volatile __u32 CLIENT_BASE = 0;
const volatile __u32 SERVER = 0;
const volatile __u32 SERVER_PORT = 0;
const volatile __u64 CLIENT_MAC = 0;
// The MAC address of the forwarder on the client's link.
const volatile __u64 GATEWAY_MAC = 0;

struct counts {
	// The number of segments that arrived as expected, by step.
	__u64 arrived[STEPS];
	// The number of segments that were malformed, duplicated or out of order.
	__u64 unexpected;
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct counts);
} counts SEC(".maps");

// The number of the current trial, from 1.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} trial SEC(".maps");

// The state of a connection. It is valid only in the trial that wrote it, so the map never needs a reset.
struct progress {
	__u32 trial;
	__u32 next_step;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, MAX_CONNECTIONS);
	__type(key, __u32);
	__type(value, struct progress);
} connections SEC(".maps");

// Both slots refer to the sender's interface and to the program that appends the payload.
struct payload_link {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(max_entries, 2);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_devmap_val));
};

struct payload_link client_link SEC(".maps");
struct payload_link server_link SEC(".maps");

// The sequence number of the last clone that this CPU completed, which identifies the original behind it.
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __be32);
} last_clone SEC(".maps");

// The variable fields of a segment, in host byte order.
struct segment {
	__u32 sequence;
	__u32 acknowledgement;
	__u32 offset_and_flags;
	// The length of the TCP header and the payload.
	__u32 tcp_bytes;
	// The contribution of the options and the payload to the checksum.
	__u32 content_sum;
};

// Returns the sum of the 16-bit words of a constant text. The compiler evaluates the loop.
static __always_inline __u32 sum_text(const char *text, __u32 length)
{
	__u32 sum = 0;

#pragma unroll
	for (__u32 i = 0; i < length; i += 2)
		sum += text[i] << 8 | text[i + 1];
	return sum;
}

static __always_inline int is_from_client(enum step step)
{
	return step != SYN_ACK && step != RESPONSE && step != FIN_ACK;
}

// Returns the segment of a step. `step` must be a constant, so that the compiler removes the conditions.
static __always_inline struct segment segment_of(enum step step, __u32 connection)
{
	__u32 client_next = client_isn(connection) + (step > SYN) + (step > REQUEST ? REQUEST_BYTES : 0) + (step > FIN);
	__u32 server_next =
		server_isn(connection) + (step > SYN_ACK) + (step > RESPONSE ? RESPONSE_BYTES : 0) + (step > FIN_ACK);
	struct segment segment = {
		.sequence = is_from_client(step) ? client_next : server_next,
		.acknowledgement = step == SYN ? 0 : is_from_client(step) ? server_next : client_next,
		.offset_and_flags = OFFSET_AND_FLAGS(TCP_HEADER_BYTES, TCP_ACK),
		.tcp_bytes = TCP_HEADER_BYTES,
	};

	if (step == SYN || step == SYN_ACK) {
		segment.offset_and_flags = OFFSET_AND_FLAGS(SYN_HEADER_BYTES, step == SYN ? TCP_SYN : TCP_SYN | TCP_ACK);
		segment.tcp_bytes = SYN_HEADER_BYTES;
		segment.content_sum = sum_halves(SYN_MSS_OPTION);
	} else if (step == REQUEST) {
		segment.offset_and_flags |= TCP_PSH;
		segment.tcp_bytes += REQUEST_BYTES;
		segment.content_sum = sum_text(REQUEST_TEXT, REQUEST_BYTES);
	} else if (step == RESPONSE) {
		segment.offset_and_flags |= TCP_PSH;
		segment.tcp_bytes += RESPONSE_BYTES;
		segment.content_sum = sum_text(RESPONSE_HEADER, RESPONSE_HEADER_BYTES);
	} else if (step == FIN || step == FIN_ACK) {
		segment.offset_and_flags |= TCP_FIN;
	}
	return segment;
}

// A frame of a generated connection. The pointers into the frame are invalid once it has been resized.
struct arrival {
	struct ethhdr *eth;
	struct iphdr *ip;
	struct tcp_header *tcp;
	__u32 frame_bytes;
	__u32 connection;
	struct progress *progress;
	struct counts *counts;
};

// Fills in `arrival` and starts the connection's state if it dates from another trial. Returns 0 if the frame
// does not belong to a generated connection.
static __always_inline int parse(struct xdp_md *ctx, int from_client, struct arrival *arrival)
{
	void *data = (void *)(long)ctx->data, *data_end = (void *)(long)ctx->data_end;
	struct ethhdr *eth = data;
	struct iphdr *ip = (void *)(eth + 1);
	struct tcp_header *tcp = (void *)(ip + 1);
	__u32 zero = 0, address_index, port_index, connection, *current_trial;

	if ((void *)(tcp + 1) > data_end || eth->h_proto != bpf_htons(ETH_P_IP) || ip->protocol != IPPROTO_TCP ||
	    bpf_ntohl(from_client ? ip->daddr : ip->saddr) != SERVER ||
	    bpf_ntohs(from_client ? tcp->destination_port : tcp->source_port) != SERVER_PORT)
		return 0;
	address_index = bpf_ntohl(from_client ? ip->saddr : ip->daddr) - CLIENT_BASE;
	port_index = bpf_ntohs(from_client ? tcp->source_port : tcp->destination_port) - FIRST_PORT;
	if (address_index > MAX_CONNECTIONS >> PORT_BITS || port_index >> PORT_BITS)
		return 0;
	connection = address_index << PORT_BITS | port_index;
	*arrival = (struct arrival){
		.eth = eth,
		.ip = ip,
		.tcp = tcp,
		.frame_bytes = data_end - data,
		.connection = connection,
		.progress = bpf_map_lookup_elem(&connections, &connection),
		.counts = bpf_map_lookup_elem(&counts, &zero),
	};
	current_trial = bpf_map_lookup_elem(&trial, &zero);
	if (!arrival->progress || !arrival->counts || !current_trial)
		return 0;
	if (arrival->progress->trial != *current_trial)
		*arrival->progress = (struct progress){ .trial = *current_trial, .next_step = SYN };
	return 1;
}

// Counts the frame and advances its connection if the frame is the segment of `step` and that step is due.
// Returns 0 otherwise.
static __always_inline int accept_step(const struct arrival *arrival, enum step step)
{
	struct segment expected = segment_of(step, arrival->connection);
	__u32 ip_bytes = sizeof(struct iphdr) + expected.tcp_bytes;

	if (arrival->progress->next_step != step || arrival->ip->tot_len != bpf_htons(ip_bytes) ||
	    arrival->frame_bytes < sizeof(struct ethhdr) + ip_bytes ||
	    arrival->tcp->offset_and_flags != bpf_htons(expected.offset_and_flags) ||
	    arrival->tcp->sequence != bpf_htonl(expected.sequence) ||
	    arrival->tcp->acknowledgement != bpf_htonl(expected.acknowledgement))
		return 0;
	arrival->progress->next_step = step + 1;
	arrival->counts->arrived[step] += 1;
	return 1;
}

// Swaps the source and destination in all three headers.
static __always_inline void reverse_direction(const struct arrival *arrival)
{
	__u16 *macs = (void *)arrival->eth;
	__be32 address = arrival->ip->saddr;
	__be16 port = arrival->tcp->source_port;

#pragma unroll
	for (int i = 0; i < ETH_ALEN / 2; i++) {
		__u16 word = macs[i];

		macs[i] = macs[i + ETH_ALEN / 2];
		macs[i + ETH_ALEN / 2] = word;
	}
	arrival->ip->saddr = arrival->ip->daddr;
	arrival->ip->daddr = address;
	arrival->tcp->source_port = arrival->tcp->destination_port;
	arrival->tcp->destination_port = port;
}

// Rewrites the IP and TCP headers into those of `step`. The SYN-ACK keeps the MSS option of the SYN. Returns
// the number of bytes by which the frame must grow, which may be negative.
static __always_inline int rewrite_headers(const struct arrival *arrival, enum step step)
{
	struct segment segment = segment_of(step, arrival->connection);
	struct iphdr *ip = arrival->ip;
	struct tcp_header *tcp = arrival->tcp;
	__u32 ip_bytes = sizeof(struct iphdr) + segment.tcp_bytes;
	__u32 addresses = sum_halves(bpf_ntohl(ip->saddr)) + sum_halves(bpf_ntohl(ip->daddr));

	ip->tot_len = bpf_htons(ip_bytes);
	ip->ttl = 64;
	ip->check = bpf_htons(fold(0x4500 + ip_bytes + 0x4000 + (64 << 8 | IPPROTO_TCP) + addresses));
	tcp->sequence = bpf_htonl(segment.sequence);
	tcp->acknowledgement = bpf_htonl(segment.acknowledgement);
	tcp->offset_and_flags = bpf_htons(segment.offset_and_flags);
	tcp->checksum = bpf_htons(fold(addresses + IPPROTO_TCP + segment.tcp_bytes + bpf_ntohs(tcp->source_port) +
				       bpf_ntohs(tcp->destination_port) + sum_halves(segment.sequence) +
				       sum_halves(segment.acknowledgement) + segment.offset_and_flags + TCP_WINDOW +
				       segment.content_sum));
	return sizeof(struct ethhdr) + ip_bytes - arrival->frame_bytes;
}

// Answers with the segment of `step`, which must be no longer than the segment that arrived.
static __always_inline int answer(struct xdp_md *ctx, const struct arrival *arrival, enum step step)
{
	int growth;

	reverse_direction(arrival);
	growth = rewrite_headers(arrival, step);
	return growth && bpf_xdp_adjust_tail(ctx, growth) ? XDP_ABORTED : XDP_TX;
}

// Turns the handshake's ACK into the request, and sends it out of the client's interface.
static __always_inline int send_request(const struct arrival *arrival)
{
	set_mac(arrival->eth->h_dest, GATEWAY_MAC);
	set_mac(arrival->eth->h_source, CLIENT_MAC);
	rewrite_headers(arrival, REQUEST);
	return bpf_redirect_map(&client_link, 0, BPF_F_BROADCAST);
}

// Answers the request with the response.
static __always_inline int send_response(struct xdp_md *ctx, const struct arrival *arrival)
{
	reverse_direction(arrival);
	if (bpf_xdp_adjust_tail(ctx, rewrite_headers(arrival, RESPONSE)))
		return bpf_redirect_map(&server_link, 0, BPF_F_BROADCAST);
	if (bpf_xdp_store_bytes(ctx, HEADERS_BYTES, (void *)RESPONSE_HEADER, RESPONSE_HEADER_BYTES))
		return XDP_ABORTED;
	return XDP_TX;
}

// Gives a clone a payload of `payload_bytes` that starts with `text`, and drops the original that follows it.
static __always_inline int append(struct xdp_md *ctx, const char *text, __u32 text_bytes, __u32 payload_bytes)
{
	void *data = (void *)(long)ctx->data, *data_end = (void *)(long)ctx->data_end;
	struct tcp_header *tcp = data + sizeof(struct ethhdr) + sizeof(struct iphdr);
	__u32 zero = 0;
	__be32 *last_sequence = bpf_map_lookup_elem(&last_clone, &zero);

	if (!last_sequence || (void *)(tcp + 1) > data_end || tcp->sequence == *last_sequence)
		return XDP_DROP;
	*last_sequence = tcp->sequence;
	if (bpf_xdp_adjust_tail(ctx, HEADERS_BYTES + payload_bytes - (data_end - data)) ||
	    bpf_xdp_store_bytes(ctx, HEADERS_BYTES, (void *)text, text_bytes))
		return XDP_ABORTED;
	return XDP_PASS;
}

SEC("xdp/devmap")
int append_request(struct xdp_md *ctx)
{
	return append(ctx, REQUEST_TEXT, REQUEST_BYTES, REQUEST_BYTES);
}

SEC("xdp/devmap")
int append_response(struct xdp_md *ctx)
{
	return append(ctx, RESPONSE_HEADER, RESPONSE_HEADER_BYTES, RESPONSE_BYTES);
}

SEC("xdp")
int client(struct xdp_md *ctx)
{
	struct arrival arrival;

	if (!parse(ctx, 0, &arrival))
		return XDP_PASS;
	if (accept_step(&arrival, SYN_ACK))
		return answer(ctx, &arrival, HANDSHAKE_ACK);
	if (accept_step(&arrival, RESPONSE))
		return answer(ctx, &arrival, FIN);
	if (accept_step(&arrival, FIN_ACK))
		return answer(ctx, &arrival, LAST_ACK);
	arrival.counts->unexpected += 1;
	return XDP_DROP;
}

SEC("xdp")
int server(struct xdp_md *ctx)
{
	struct arrival arrival;

	if (!parse(ctx, 1, &arrival))
		return XDP_PASS;
	if (accept_step(&arrival, SYN))
		return answer(ctx, &arrival, SYN_ACK);
	if (accept_step(&arrival, HANDSHAKE_ACK))
		return send_request(&arrival);
	if (accept_step(&arrival, REQUEST))
		return send_response(ctx, &arrival);
	if (accept_step(&arrival, FIN))
		return answer(ctx, &arrival, FIN_ACK);
	if (!accept_step(&arrival, LAST_ACK))
		arrival.counts->unexpected += 1;
	return XDP_DROP;
}

char _license[] SEC("license") = "Apache-2.0";
