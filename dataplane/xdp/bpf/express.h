// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The XDP fast path (docs/internals/express-lane.md). It forwards the packets of sessions that an engine has
// offloaded, exactly as the engine would. Any packet that the engine would not certainly forward takes the
// slow path to the engine.
#include "express_memory.h"
#include "express_tcp.h"

// The parsed headers of a packet that may be eligible for the fast path.
struct candidate {
	struct end from, to;
	// Lengths in bytes of the IP packet and of its TCP or UDP part.
	__u32 length, upper;
	// Checksum of the pseudo-header.
	__u32 pseudo;
	__be16 from_port, to_port;
	__u8 protocol;
	// The addresses and ports after NAT, in header byte order. Zero if the session has no NAT.
	__be32 new_from, new_to, new_ports;
	// Index of the packet's entry in `express_lanes`.
	__u32 lane;
};

static __always_inline __u64 hash_end(const struct end *end, __be16 port, const __u64 *key)
{
	__u64 x = (end->low ^ key[0]) * 0x9e3779b97f4a7c15ULL;

	x = (x ^ x >> 32 ^ end->high ^ key[1]) * 0xd6e8feb86659fd93ULL;
	return (x ^ x >> 29 ^ port) * 0x9e3779b97f4a7c15ULL;
}

static __always_inline struct lane *find_lane(struct candidate *p, const struct sockets *here)
{
	__u64 hash = hash_end(&p->from, p->from_port, here->key) + hash_end(&p->to, p->to_port, here->key) + p->protocol;
	struct bucket *bucket;
	__u32 place, number = 0;

	hash = (hash ^ hash >> 32) * 0xd6e8feb86659fd93ULL;
	hash ^= hash >> 32;
	place = hash & here->index_mask;
	bucket = bpf_map_lookup_elem(&express_index, &place);
	if (!bucket)
		return 0;
#pragma unroll
	for (int i = 0; i < BUCKET_ENTRIES; i++) {
		// Branchless: the mask is all ones if the upper 32 bits of the entry and the hash are equal.
		__u64 entry = bucket->entries[i], other = (entry >> 32) ^ (hash >> 32);

		number |= entry & (__s64)(other - 1) >> 63;
	}
	if (!number--)
		return 0;
	p->lane = number;
	return bpf_map_lookup_elem(&express_lanes, &p->lane);
}

// Returns 0 if the addresses and ports match the entry's original direction.
static __always_inline __u64 differs(const struct lane *lane, const struct end *from, const struct end *to, __be16 from_port,
				     __be16 to_port)
{
	return (lane->from.high ^ from->high) | (lane->from.low ^ from->low) | (lane->to.high ^ to->high) |
	       (lane->to.low ^ to->low) | (lane->from_port ^ from_port) | (lane->to_port ^ to_port);
}

// Returns a pointer to the last `left` of the `all` bytes at `bytes`. The pointer is recomputed each time,
// because a pointer that is advanced gives the verifier a new state after every step, and all later code is
// verified once per state.
static __always_inline void *rest(void *bytes, __u32 all, __u32 *left)
{
	asm volatile("" : "+r"(*left));
	return bytes + (all - *left & 0x1fff);
}

// Returns the one's complement sum of the TCP or UDP header and payload at `bytes`, or -1 if they are too
// long or cannot be read.
static __always_inline __s64 add_up(struct xdp_md *ctx, void *bytes, void *end, const struct candidate *p)
{
	const __u32 all = p->upper;
	__u32 left = all, part = 0;
	__u64 last[8] = {};
	void *at;

	for (int i = 0; i < 7 && left >= 512; i++) {
		at = rest(bytes, all, &left);
		if (!is_there(at, 512, end))
			return -1;
		part = bpf_csum_diff(0, 0, at, 512, part);
		left -= 512;
	}
	for (int i = 0; i < 7 && left >= sizeof(last); i++) {
		at = rest(bytes, all, &left);
		if (!is_there(at, sizeof(last), end))
			return -1;
		part = bpf_csum_diff(0, 0, at, sizeof(last), part);
		left -= sizeof(last);
	}
	if (!left)
		return part;
	if (left >= sizeof(last))
		return -1;
	// The Linux 6.1 verifier needs proof that the length is nonzero and bounded. The barrier stops the compiler
	// from optimizing that proof away.
	asm volatile("" : "+r"(left));
	left = (left - 1 & sizeof(last) - 1) + 1;
	if (bpf_xdp_load_bytes(ctx, sizeof(struct ethhdr) + p->length - left, last, left))
		return -1;
	return (__u32)bpf_csum_diff(0, 0, (void *)last, sizeof(last), part);
}

// Verifies the TCP or UDP checksum `found`. Returns 0 if it needs no change, and -1 if the packet must take
// the slow path. If `partial` is set, a local stack may have left the checksum for the NIC to complete, and
// the function then returns the value to write. See docs/internals/packet-path.md.
static __always_inline __s32 complete(struct xdp_md *ctx, void *upper, void *end, const struct candidate *p, __be16 found, __u32 partial)
{
	__s64 sum;

	// No checksum (RFC 768), which tunnels also use over IPv6 (RFC 6935). The inner packet's checksum may still
	// be partial, which only the engine checks.
	if (!found && p->protocol == IPPROTO_UDP)
		return partial ? -1 : 0;
	sum = add_up(ctx, upper, end, p);
	if (sum < 0)
		return -1;
	if (fold(sum + p->pseudo) == 0xffff)
		return 0;
	if (!partial || found != fold(p->pseudo))
		return -1;
	sum = ~fold(sum) & 0xffff;
	return sum ? sum : 0xffff;
}

// Returns the packet's direction in the entry: 0 for original, 1 for reply, -1 if neither matches. For a NAT
// session, also stores the translated addresses and ports in `p`.
static __always_inline int wing_of(const struct lane *lane, struct candidate *p)
{
	__u64 hosts = lane->from.high;
	__u32 ports = lane->to.high;

	if (!(lane->ways[1].rest & TRANSLATED)) {
		if (!differs(lane, &p->from, &p->to, p->from_port, p->to_port))
			return 0;
		return differs(lane, &p->to, &p->from, p->to_port, p->from_port) ? -1 : 1;
	}
	if (p->from.high)
		return -1;
	if (!((lane->from.low ^ p->from.low) | (lane->to.low ^ p->to.low) | (lane->from_port ^ p->from_port) |
	      (lane->to_port ^ p->to_port))) {
		p->new_from = hosts;
		p->new_to = hosts >> 32;
		p->new_ports = ports;
		return 0;
	}
	if ((hosts ^ (p->to.low | p->from.low << 32)) | (ports ^ (p->to_port | (__u32)p->from_port << 16)))
		return -1;
	p->new_from = lane->to.low;
	p->new_to = lane->from.low;
	p->new_ports = lane->to_port | (__u32)lane->from_port << 16;
	return 1;
}

// Returns the checksum adjustment for the translated addresses (RFC 1624 equation 3).
static __always_inline __u64 new_addresses(const struct candidate *p)
{
	return (__u64)(__u32)~p->from.low + p->new_from + (__u32)~p->to.low + p->new_to;
}

// Updates the TCP or UDP checksum for the translated addresses and ports.
static __always_inline void translate_sum(__be16 *field, const struct candidate *p)
{
	__u32 ports = p->from_port | (__u32)p->to_port << 16;
	__be16 sum;

	// A zero UDP checksum means that there is none.
	if (!*field && p->protocol == IPPROTO_UDP)
		return;
	sum = ~fold((__u16)~*field + new_addresses(p) + (__u32)~ports + p->new_ports);
	*field = !sum && p->protocol == IPPROTO_UDP ? 0xffff : sum;
}

// Looks up and validates the packet, updates the entry, rewrites the MAC addresses and the TCP or UDP
// checksum, and returns the XDP action of the redirect. The caller must update the IP header and ports.
// Returns 0, with nothing changed, if the packet must take the slow path.
static __always_inline int take_lane(struct xdp_md *ctx, const struct sockets *here, struct ethhdr *eth, void *upper,
				     struct candidate *p)
{
	void *end = (void *)(long)ctx->data_end;
	struct lane *lane = find_lane(p, here);
	__u32 w, number, idle, now_ms, out;
	enum followed followed = TAKEN;
	__s32 completed;
	int wing;
	struct wing *own, *other;
	struct shard *shard;
	__be16 *field;
	__u64 *mac;

	if (!lane || lane->protocol != p->protocol)
		return 0;
	wing = wing_of(lane, p);
	if (wing < 0)
		return 0;
	w = wing;
	number = lane->shard;
	shard = bpf_map_lookup_elem(&express_shards, &number);
	if (!shard || lane->stamp != shard->stamp || shard->lease_ns < bpf_ktime_get_coarse_ns())
		return 0;
	out = lane->ports[!w];
	mac = bpf_map_lookup_elem(&express_macs, &out);
	if (lane->ports[w] != here->port || !mac || !*mac || p->length > lane->ways[0].rest)
		return 0;
	now_ms = shard->now_ms;
	own = w ? &lane->wings[1] : &lane->wings[0];
	other = w ? &lane->wings[0] : &lane->wings[1];
	idle = now_ms - later(own->seen_ms, other->seen_ms);
	if ((__s32)idle > 0 && idle > lane->idle_ms)
		return 0;

	field = upper + (p->protocol == IPPROTO_TCP ? 16 : 6);
	if (!is_there(field, sizeof(*field), end))
		return 0;
	completed = complete(ctx, upper, end, p, *field, lane->ways[1].rest >> (8 + w) & 1);
	if (completed < 0)
		return 0;
	if (p->protocol == IPPROTO_TCP)
		followed = follow(upper, end, p->upper, own, other, lane->ways[1].rest >> 4 * w, lane->ways[1].rest & NO_FINS,
				  now_ms);
	if (followed == NOT_TAKEN)
		return 0;
	if (completed)
		*field = completed;
	if (p->new_from)
		translate_sum(field, p);
	own->seen_ms = now_ms;
	__sync_fetch_and_add(&own->traffic, (1ULL << PACKETS_AT) + p->length);
	if (followed == NEW_PHASE)
		mark_lane(p->lane + shard->marks_offset);
	__builtin_memcpy(eth->h_dest, w ? lane->ways[1].mac : lane->ways[0].mac, ETH_ALEN);
	__builtin_memcpy(eth->h_source, mac, ETH_ALEN);
	return bpf_redirect_map(&express_out, out, 0);
}

static __always_inline int read4(struct iphdr *ip, void *end, struct candidate *p)
{
	__u32 *words = (void *)ip;

	if (!is_there(ip, sizeof(*ip) + sizeof(struct udphdr), end) || *(__u8 *)ip != 0x45 || ip->ttl < 2 ||
	    ip->frag_off & ~bpf_htons(0x4000))
		return 0;
	if (fold((__u64)words[0] + words[1] + words[2] + words[3] + words[4]) != 0xffff)
		return 0;
	p->length = bpf_ntohs(ip->tot_len);
	p->upper = p->length - sizeof(*ip);
	p->from.low = ip->saddr;
	p->to.low = ip->daddr;
	p->protocol = ip->protocol;
	p->pseudo = fold((__u64)ip->saddr + ip->daddr);
	return p->length > sizeof(*ip);
}

static __always_inline int read6(struct ipv6hdr *ip, void *end, struct candidate *p)
{
	__u32 *words = (void *)&ip->saddr;

	if (!is_there(ip, sizeof(*ip) + sizeof(struct udphdr), end) || ip->version != 6 || ip->hop_limit < 2)
		return 0;
	p->upper = bpf_ntohs(ip->payload_len);
	p->length = p->upper + sizeof(*ip);
	__builtin_memcpy(&p->from, &ip->saddr, sizeof(p->from));
	__builtin_memcpy(&p->to, &ip->daddr, sizeof(p->to));
	p->protocol = ip->nexthdr;
	p->pseudo = fold((__u64)words[0] + words[1] + words[2] + words[3] + words[4] + words[5] + words[6] + words[7]);
	// An address whose upper 64 bits are zero would be mistaken for IPv4 here. Such addresses are never
	// forwarded.
	return p->from.high && p->to.high;
}

// Runs the fast path on an untagged frame. Returns the XDP action, or 0 if the fast path does not handle the
// frame.
static __always_inline int express(struct xdp_md *ctx)
{
	void *end = (void *)(long)ctx->data_end;
	struct ethhdr *eth = (void *)(long)ctx->data;
	struct candidate p = {};
	__u32 first = 0, frame = ctx->data_end - ctx->data, sum;
	struct sockets *here = bpf_map_lookup_elem(&sockets, &first);
	struct udphdr *ports;
	struct iphdr *ip = (void *)(eth + 1);
	int action, v4;

	if (!here || !here->port || !is_there(eth, sizeof(*eth), end))
		return 0;
	if ((*(__u32 *)eth->h_dest ^ *(__u32 *)here->mac) |
	    (*(__u16 *)(eth->h_dest + 4) ^ *(__u16 *)(here->mac + 4)))
		return 0;
	v4 = eth->h_proto == bpf_htons(ETH_P_IP);
	if (v4 ? !read4(ip, end, &p) : eth->h_proto != bpf_htons(ETH_P_IPV6) || !read6((void *)ip, end, &p))
		return 0;
	if ((p.protocol != IPPROTO_TCP && p.protocol != IPPROTO_UDP) || p.length + sizeof(*eth) > frame ||
	    p.upper < sizeof(*ports))
		return 0;
	// Skip the IPv4 or IPv6 header with an offset that the verifier cannot predict, so that it verifies the
	// following code once instead of once per address family.
	ports = (void *)ip + (p.length - p.upper & 0x3f);
	if (!is_there(ports, sizeof(*ports), end))
		return 0;
	p.from_port = ports->source;
	p.to_port = ports->dest;
	if (p.protocol == IPPROTO_UDP && bpf_ntohs(ports->len) != p.upper)
		return 0;
	p.pseudo = fold((__u64)p.pseudo + bpf_htons(p.protocol) + bpf_htons(p.upper));
	action = take_lane(ctx, here, eth, ports, &p);
	if (!action)
		return 0;
	if (!v4) {
		((struct ipv6hdr *)ip)->hop_limit--;
		return action;
	}
	sum = ip->check + bpf_htons(0x0100);
	ip->check = sum + (sum >= 0xffff);
	ip->ttl--;
	if (p.new_from) {
		ip->check = ~fold((__u16)~ip->check + new_addresses(&p));
		ip->saddr = p.new_from;
		ip->daddr = p.new_to;
		*(__be32 *)ports = p.new_ports;
	}
	return action;
}
