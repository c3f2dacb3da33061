// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// NAT64 and IPv6 prefix translation in the fast path (docs/internals/fast-path.md#translated-ipv6).

#define HEADER_GROWTH ((int)(sizeof(struct ipv6hdr) - sizeof(struct iphdr)))
// Must match dataplane/src/packet/nat64/ip_header.rs.
#define IPV4_LEN_WITHOUT_DF_MAX 1260
#define DONT_FRAGMENT 0x4000
// The bit of `parsed_packet.translation` that marks a reply.
#define IS_REPLY 1

// Returns the frame's IP header if `length` bytes of it can be read.
static __always_inline void *ip_header(hook_context *ctx, __u32 tag_len, const __u32 length)
{
	void *ip;

	asm volatile("" : "+r"(tag_len));
	ip = frame_start(ctx) + (tag_len & sizeof(struct vlan_tag));
	asm volatile("" : "+r"(ip));
	return in_bounds(ip, ETH_HLEN + length, frame_end(ctx)) ? ip + ETH_HLEN : 0;
}

static __always_inline const union translation *find_translation(__u32 entry_index)
{
	return bpf_map_lookup_elem(&express_nat6, &entry_index);
}

// Returns true if a server's reply becomes one IPv6 packet, whose checksum follows from the old one.
static __always_inline int is_simple_nat64_reply(hook_context *ctx, struct fastpath_entry *entry,
						 const struct parsed_packet *pkt)
{
	struct iphdr *ip = ip_header(ctx, pkt->tag_len, sizeof(*ip) + sizeof(struct udphdr));

	if (!ip || entry->ingress_ports[1] != pkt->ingress_port)
		return 0;
	// The engine fragments this packet, and shorter ones must not overtake it.
	if (!ip->frag_off && pkt->length - pkt->further_payload > IPV4_LEN_WITHOUT_DF_MAX) {
		entry->directions[1].mtu = MTU_ONLY_ENGINE;
		return 0;
	}
	return pkt->protocol != IPPROTO_UDP || ((struct udphdr *)(ip + 1))->check;
}

// Like `match_direction`, for an entry that has a `union translation`.
static __always_inline int match_translated(hook_context *ctx, struct fastpath_entry *entry, struct parsed_packet *pkt)
{
	__u32 flags = entry->next_hops[1].packed;
	const struct ip_address *src, *dst;
	const union translation *to;

	if (!tuple_differs(entry, &pkt->src, &pkt->dst, pkt->ports)) {
		// The largest GSO packets do not fit the length field of IPv4.
		if (gso_size(ctx) && flags & NAT64_FLAG && pkt->l4_length + sizeof(struct iphdr) > 0xffff)
			pkt->needs_segmentation = 1;
		return 0;
	}
	to = find_translation(pkt->entry_index);
	if (!to)
		return -1;
	if (flags & NAT64_FLAG) {
		if (pkt->src.high | (pkt->src.low ^ to->dst) | (pkt->dst.low ^ to->src) | (swap_ports(pkt->ports) ^ to->ports))
			return -1;
		return pkt->needs_segmentation || is_simple_nat64_reply(ctx, entry, pkt) ? 1 : -1;
	}
	src = flags & SOURCE_PREFIX_FLAG ? &to->address : &entry->src;
	dst = flags & SOURCE_PREFIX_FLAG ? &entry->dst : &to->address;
	return (src->high ^ pkt->dst.high) | (src->low ^ pkt->dst.low) | (dst->high ^ pkt->src.high) |
	       (dst->low ^ pkt->src.low) | (swap_ports(pkt->ports) ^ entry->ports) ? -1 : 1;
}

// Returns the XOR of the addresses and the ports with which a packet leaves, for `choose_member`.
static __always_inline __u32 fold_translated_tuple(const struct fastpath_entry *entry, const struct parsed_packet *pkt)
{
	const union translation *to = find_translation(pkt->entry_index);
	const struct ip_address *kept = pkt->translation & SOURCE_PREFIX_FLAG ? &entry->dst : &entry->src;

	if (!to || pkt->translation & IS_REPLY)
		return fold_tuple(&entry->src, &entry->dst, swap_ports(entry->ports));
	return pkt->translation & NAT64_FLAG ? to->src ^ to->dst ^ to->ports : fold_tuple(kept, &to->address, entry->ports);
}

// Writes the ports, and adjusts the checksum. Invalidates all packet pointers, and returns 0 on success.
static __always_inline int translate_ports(hook_context *ctx, const struct parsed_packet *pkt, void *l4, __be32 ports,
					   __u64 old_addresses, __u64 new_addresses)
{
	__be16 *checksum = l4 + (pkt->protocol == IPPROTO_TCP ? 16 : 6);

	if (!in_bounds(checksum, sizeof(*checksum), frame_end(ctx)))
		return -1;
	*(__be32 *)l4 = ports;
	return adjust_l4_checksum(ctx, checksum, pkt->protocol == IPPROTO_UDP, (__u16)~fold(old_addresses) + new_addresses,
				  (__u64)(__u32)~pkt->ports + ports);
}

static __always_inline int translate_to_ipv4(hook_context *ctx, const struct parsed_packet *pkt,
					     const struct fastpath_entry *entry, const union translation *to)
{
	struct ipv6hdr *old = ip_header(ctx, pkt->tag_len, sizeof(*old) + sizeof(struct udphdr));
	__u32 length = pkt->l4_length + sizeof(struct iphdr), class_and_limit, id, *words;
	__u64 replaced;

	if (!old)
		return -1;
	class_and_limit = (bpf_ntohs(*(__be16 *)old) << 4 & 0xff00) | (old->hop_limit - 1);
	if (translate_ports(ctx, pkt, old + 1, to->ports, sum_block((void *)entry, 2 * sizeof(struct ip_address)),
			    (__u64)to->src + to->dst) ||
	    resize_ip_header(ctx, -HEADER_GROWTH))
		return -1;
	id = (__u16)bpf_get_prandom_u32();
	words = ip_header(ctx, pkt->tag_len, sizeof(struct iphdr));
	if (!words)
		return -1;
	replaced = HOOK_FEEDS_PAIR ? sum_block(words, sizeof(struct iphdr)) : 0;
	((__be16 *)words)[-1] = bpf_htons(ETH_P_IP);
	words[0] = bpf_htonl(0x45 << 24 | (class_and_limit & 0xff00) << 8 | length);
	words[1] = id | (length - pkt->further_payload > IPV4_LEN_WITHOUT_DF_MAX ? bpf_htonl(DONT_FRAGMENT) : 0);
	words[2] = (__u8)class_and_limit | pkt->protocol << 8;
	words[3] = to->src;
	words[4] = to->dst;
	((struct iphdr *)words)->check = ~fold(sum_block(words, sizeof(struct iphdr)));
	// A valid IPv4 header adds nothing to a sum.
	update_packet_sum(ctx, replaced, 0);
	return 0;
}

static __always_inline int translate_to_ipv6(hook_context *ctx, const struct parsed_packet *pkt,
					     const struct fastpath_entry *entry, const union translation *to)
{
	struct iphdr *old = ip_header(ctx, pkt->tag_len, sizeof(*old) + sizeof(struct udphdr));
	__u32 class_and_limit;
	struct ipv6hdr *ip;

	if (!old)
		return -1;
	class_and_limit = old->tos << 8 | (old->ttl - 1);
	if (translate_ports(ctx, pkt, old + 1, swap_ports(entry->ports), (__u64)to->src + to->dst,
			    sum_block((void *)entry, 2 * sizeof(struct ip_address))) ||
	    resize_ip_header(ctx, HEADER_GROWTH))
		return -1;
	ip = ip_header(ctx, pkt->tag_len, sizeof(*ip));
	if (!ip)
		return -1;
	((__be16 *)ip)[-1] = bpf_htons(ETH_P_IPV6);
	*(__be32 *)ip = bpf_htonl(6 << 28 | (class_and_limit & 0xff00) << 12);
	ip->payload_len = bpf_htons(pkt->l4_length);
	ip->nexthdr = pkt->protocol;
	ip->hop_limit = class_and_limit;
	*(struct ip_address *)&ip->saddr = entry->dst;
	*(struct ip_address *)&ip->daddr = entry->src;
	// This has replaced zeros and a valid IPv4 header.
	update_packet_sum(ctx, 0, HOOK_FEEDS_PAIR ? sum_block(ip, sizeof(*ip)) : 0);
	return 0;
}

// The counterpart of an address has the same checksum (RFC 6296).
static __always_inline int translate_prefix(hook_context *ctx, const struct parsed_packet *pkt,
					    const struct fastpath_entry *entry, const union translation *to)
{
	struct ipv6hdr *ip = ip_header(ctx, pkt->tag_len, sizeof(*ip));

	if (!ip)
		return -1;
	if (pkt->translation & IS_REPLY) {
		*(struct ip_address *)&ip->saddr = entry->dst;
		*(struct ip_address *)&ip->daddr = entry->src;
	} else if (pkt->translation & SOURCE_PREFIX_FLAG) {
		*(struct ip_address *)&ip->saddr = to->address;
	} else {
		*(struct ip_address *)&ip->daddr = to->address;
	}
	decrement_hop_limit(ctx, ip);
	return 0;
}

// Rewrites the IP header and the ports. Invalidates all packet pointers, and returns 0 on success.
static __always_inline int translate(hook_context *ctx, const struct parsed_packet *pkt)
{
	__u32 index = pkt->entry_index;
	const struct fastpath_entry *entry = bpf_map_lookup_elem(&express_lanes, &index);
	const union translation *to = find_translation(pkt->entry_index);

	if (!entry || !to)
		return -1;
	if (!(pkt->translation & NAT64_FLAG))
		return translate_prefix(ctx, pkt, entry, to);
	return pkt->translation & IS_REPLY ? translate_to_ipv6(ctx, pkt, entry, to) : translate_to_ipv4(ctx, pkt, entry, to);
}
