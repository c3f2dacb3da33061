// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Parses the headers of a packet for the fast path.

// The parsed headers of a packet that may be eligible for the fast path.
struct parsed_packet {
	struct ip_address src, dst;
	// The end of the lease of a virtual destination MAC address, or 0 for the interface's own address.
	__u64 mac_expires_ns;
	// Lengths in bytes of the IP packet and of its payload.
	__u32 length, l4_length;
	// The unfolded sum of the pseudo-header.
	__u64 pseudo_sum;
	// Both ports, as they are in the header. They are 0 only for ESP and GRE.
	__u32 ports;
	__u32 protocol, is_ipv4;
	// The addresses and ports after IPv4 NAT, in header byte order. Zero for any other session.
	__be32 nat_src, nat_dst, nat_ports;
	// The entry's TRANSLATION_FLAGS, and IS_REPLY.
	__u32 translation;
	// Index of the packet's entry in `express_lanes`.
	__u32 entry_index;
	// The ingress interface's port id + 1, and the length of the VLAN tag in the received frame.
	__u32 ingress_port, tag_len;
	// The number of bytes beyond an XDP frame's first buffer.
	__u32 fragments_len;
	// For a GSO packet: the number of segments after the first, and the bytes of their payload and of their headers.
	__u32 further_segments, further_payload, further_headers;
	// Nonzero for a GSO packet whose segments the fast path cannot predict.
	__u32 needs_segmentation;
	// The egress device's slot in `express_out`.
	__u32 egress_slot;
	// The egress interface's VLAN ID, or 0 if the interface is untagged.
	__be16 egress_vlan;
};

// Returns 0 if the addresses and ports match the entry's original direction.
static __always_inline __u64 tuple_differs(const struct fastpath_entry *entry, const struct ip_address *src,
					   const struct ip_address *dst, __u32 ports)
{
	return (entry->src.high ^ src->high) | (entry->src.low ^ src->low) | (entry->dst.high ^ dst->high) |
	       (entry->dst.low ^ dst->low) | (entry->ports ^ ports);
}

// Returns the ports of the opposite direction.
static __always_inline __u32 swap_ports(__u32 ports)
{
	return ports << 16 | ports >> 16;
}

// Returns the XOR of the 32-bit words of the addresses and the ports.
static __always_inline __u32 fold_tuple(const struct ip_address *src, const struct ip_address *dst, __u32 ports)
{
	__u64 addresses = src->high ^ src->low ^ dst->high ^ dst->low;

	return addresses ^ addresses >> 32 ^ ports;
}

// Returns the position of the IP payload in the received frame.
static __always_inline __u32 l4_offset(const struct parsed_packet *pkt)
{
	return sizeof(struct ethhdr) + pkt->tag_len + pkt->length - pkt->l4_length;
}

// Returns a new pointer to the IP payload. The verifier does not apply its bounds to the caller's pointer, and so need not
// follow the later code once for each length that was checked.
static __always_inline void *l4_header(hook_context *ctx, const struct parsed_packet *pkt)
{
	return (void *)(long)ctx->data + (l4_offset(pkt) & 0x7f);
}

// Returns `fold(sum) == 0xffff` for a nonzero sum, in fewer instructions. That holds for the multiples of 0xffff, and
// multiplying by its inverse modulo 2^64 maps exactly those to the smallest numbers.
static __always_inline int folds_to_ones(__u64 sum)
{
	const __u64 largest_quotient = ~0ULL / 0xffff;

	return sum * -largest_quotient <= largest_quotient;
}

// Returns true if `checksum` is that of the pseudo-header alone, as in a packet whose sender left the rest to the NIC.
static __always_inline int is_pseudo_sum(__be16 checksum, const struct parsed_packet *pkt)
{
	return checksum && folds_to_ones(pkt->pseudo_sum + (__u16)~checksum);
}

static __always_inline int parse_ipv4(hook_context *ctx, struct iphdr *ip, void *end, struct parsed_packet *pkt)
{
	__u32 *words = (void *)ip;

	if (!in_bounds(ip, sizeof(*ip) + sizeof(struct udphdr), end) || *(__u8 *)ip != 0x45 || ip->ttl < 2 ||
	    ip->frag_off & ~bpf_htons(0x4000))
		return 0;
	if (!folds_to_ones((__u64)words[0] + words[1] + words[2] + words[3] + words[4]))
		return 0;
	pkt->length = bpf_ntohs(ip->tot_len);
	// BIG TCP, whose length does not fit into the header.
	if (!pkt->length && gso_size(ctx)) {
		pkt->needs_segmentation = 1;
		pkt->length = frame_len(ctx) - ETH_HLEN;
	}
	pkt->l4_length = pkt->length - sizeof(*ip);
	pkt->src.low = ip->saddr;
	pkt->dst.low = ip->daddr;
	pkt->protocol = ip->protocol;
	pkt->pseudo_sum = (__u64)ip->saddr + ip->daddr;
	return pkt->length > sizeof(*ip);
}

static __always_inline int parse_ipv6(hook_context *ctx, struct ipv6hdr *ip, void *end, struct parsed_packet *pkt)
{
	__u32 *words = (void *)&ip->saddr;

	if (!in_bounds(ip, sizeof(*ip) + sizeof(struct udphdr), end) || ip->version != 6 || ip->hop_limit < 2)
		return 0;
	pkt->l4_length = bpf_ntohs(ip->payload_len);
	pkt->length = pkt->l4_length + sizeof(*ip);
	__builtin_memcpy(&pkt->src, &ip->saddr, sizeof(pkt->src));
	__builtin_memcpy(&pkt->dst, &ip->daddr, sizeof(pkt->dst));
	pkt->protocol = ip->nexthdr;
	// BIG TCP, which has a jumbo payload option on some kernels (RFC 2675).
	if (!pkt->l4_length && gso_size(ctx)) {
		pkt->needs_segmentation = 1;
		pkt->length = frame_len(ctx) - ETH_HLEN;
		pkt->l4_length = pkt->length - sizeof(*ip) - (ip->nexthdr == IPPROTO_HOPOPTS ? 8 : 0);
		pkt->protocol = IPPROTO_TCP;
	}
	pkt->pseudo_sum = (__u64)words[0] + words[1] + words[2] + words[3] + words[4] + words[5] + words[6] + words[7];
	// An address whose upper 64 bits are zero would be mistaken for IPv4 here. Such addresses are never
	// forwarded.
	return pkt->src.high && pkt->dst.high;
}

// Describes the segments of a GSO packet, and returns 0 unless it is plain TCP or UDP. `gso_segs` is not used,
// because a virtual machine can leave it 0.
static __always_inline int describe_segments(hook_context *ctx, struct parsed_packet *pkt, struct tcphdr *tcp, void *end,
					     __be16 checksum)
{
	__u32 mss = gso_size(ctx), header_len = sizeof(struct udphdr), payload;

	if (pkt->protocol == IPPROTO_TCP && in_bounds(tcp, sizeof(*tcp), end))
		header_len = tcp->doff * 4;
	else if (pkt->protocol != IPPROTO_UDP || !is_datagram_series(ctx))
		return 0;
	// Segmentation would turn padding into payload.
	if (pkt->l4_length < header_len || ETH_HLEN + pkt->length != frame_len(ctx) || !kernel_completes_checksum(ctx) ||
	    !is_pseudo_sum(checksum, pkt))
		return 0;
	payload = pkt->l4_length - header_len;
	if (payload > mss) {
		pkt->further_segments = (payload - 1) / mss;
		pkt->further_payload = payload - mss;
		pkt->further_headers = pkt->further_segments * (pkt->length - payload);
	}
	return 1;
}
