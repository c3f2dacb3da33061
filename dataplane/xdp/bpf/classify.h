// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Decides whether a frame is for the kernel or for the workers.

// These two must match dataplane/src/nat/pings.rs.
#define FIRST_NAT_ICMP_ID 0xf000
#define NAT_PING_BUCKET_BITS 5
#define DHCP_SERVER 67
#define DHCP_CLIENT 68
#define ROUTER_SOLICITATION 133
#define ROUTER_ADVERTISEMENT 134
#define NEIGHBOUR_SOLICITATION 135
#define NEIGHBOUR_ADVERTISEMENT 136
// A smaller value in the EtherType field is the length of an 802.2 frame (IEEE 802.3 clause 3.2.6).
#define ETHERTYPE_MIN 0x0600
#define ETH_P_PTP 0x88f7
// The longest headers that are read: those of an ICMPv6 error in a VLAN, up to the quoted ports.
#define HEADERS_LEN (ETH_HLEN + sizeof(struct vlan_tag) + sizeof(struct ipv6hdr) + sizeof(struct icmp6_error))

// An ARP packet for IPv4 over Ethernet (RFC 826). The fields are byte arrays because they are unaligned.
struct arp {
	__u8 header[8];
	__u8 sender_mac[6];
	__u8 sender[4];
	__u8 target_mac[6];
	__u8 target[4];
};

// A neighbour discovery message (RFC 4861 sections 4.1 to 4.4). A router solicitation has no `target`.
struct ndp_message {
	__u8 type;
	__u8 code;
	__u8 unused[6];
	__u8 target[16];
};

struct icmp6_error {
	__u8 type, unused[7];
	struct ipv6hdr quoted;
	__be16 src_port, dst_port;
};

static __always_inline int is_virtual4(const __u8 *bytes, __u32 vlan)
{
	struct virtual_key4 key = { .vlan = vlan };

	__builtin_memcpy(&key.address, bytes, sizeof(key.address));
	return bpf_map_lookup_elem(&virtual_v4, &key) != 0;
}

static __always_inline int is_virtual6(const void *bytes, __u32 vlan)
{
	struct virtual_key6 key = { .vlan = vlan };

	__builtin_memcpy(&key.address, bytes, sizeof(key.address));
	return bpf_map_lookup_elem(&virtual_v6, &key) != 0;
}

// Classifies ARP. The workers get every packet that asks for a virtual address or claims one.
static __always_inline __u32 classify_arp(struct arp *arp, void *end, __u32 vlan)
{
	if ((void *)(arp + 1) <= end && (is_virtual4(arp->target, vlan) || is_virtual4(arp->sender, vlan)))
		return TO_SOCKET;
	return PASS_ARP;
}

// Returns true for neighbour discovery about a virtual address, whether it is sent to the solicited-node
// group, to all nodes or by unicast. Also returns true for router solicitations that the workers answer, and
// for the cluster's own router advertisements, from which a network manager would learn a default route.
static __always_inline int is_virtual_address_ndp(struct ipv6hdr *ip, void *end, __u32 vlan)
{
	struct ndp_message *message = (void *)(ip + 1);

	if (ip->nexthdr != IPPROTO_ICMPV6 || (void *)(&message->code + 1) > end)
		return 0;
	if (message->type == ROUTER_SOLICITATION)
		return is_virtual6(&ip->daddr, vlan);
	if (message->type == ROUTER_ADVERTISEMENT)
		return is_virtual6(&ip->saddr, vlan);
	if (message->type != NEIGHBOUR_SOLICITATION && message->type != NEIGHBOUR_ADVERTISEMENT)
		return 0;
	return (void *)(message + 1) <= end && is_virtual6(message->target, vlan);
}

// Returns true if a local socket would receive a packet with this tuple. `is_syn` is set for an initial SYN.
// No other segment matches a listening socket, because a NAT session with another host may use the same port.
// The lookup uses the receiving device, so it misses sockets that are bound to a bond or a VLAN above it.
static __always_inline int has_socket(hook_context *ctx, struct bpf_sock_tuple *tuple, __u8 protocol, int is_syn)
{
	struct bpf_sock *socket;
	int matches;

	if (protocol == IPPROTO_UDP) {
		socket = bpf_sk_lookup_udp(ctx, tuple, sizeof(tuple->ipv4), BPF_F_CURRENT_NETNS, 0);
		if (!socket)
			return 0;
		bpf_sk_release(socket);
		return 1;
	}
	socket = bpf_skc_lookup_tcp(ctx, tuple, sizeof(tuple->ipv4), BPF_F_CURRENT_NETNS, 0);
	if (!socket)
		return 0;
	matches = is_syn || socket->state != BPF_TCP_LISTEN;
	bpf_sk_release(socket);
	return matches;
}

// The TCP or UDP ports, and the TCP flags.
struct l4_header {
	__be16 src_port, dst_port;
	__u8 unused[9], flags;
};

struct icmp {
	__u8 type, code;
	__be16 checksum, id, sequence;
	// The packet quoted in an ICMP error.
	struct iphdr quoted;
	// Ports of a quoted TCP or UDP packet, and the identifier of a quoted ICMP query.
	__be16 src_port, dst_port, quoted_id, unused;
};

// Returns true for an ICMP error that quotes a packet without IP options, up to its ports.
static __always_inline int is_icmp_error(struct icmp *icmp, void *end)
{
	return (void *)(icmp + 1) <= end && (icmp->type == 3 || icmp->type == 11 || icmp->type == 12) &&
	       *(__u8 *)&icmp->quoted == 0x45;
}

static __always_inline int has_services(void)
{
	__u32 zero = 0;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);

	return config && config->has_services;
}

// These two return true for a packet to a virtual service, and for an ICMP error about its reply, which path MTU
// discovery needs. The caller has checked the bounds of `ip`.
static __always_inline int is_for_service4(struct iphdr *ip, void *end)
{
	struct service_key key = { .address = { 0, 0, bpf_htonl(0xffff), ip->daddr }, .protocol = ip->protocol };
	struct udphdr *l4 = (void *)(ip + 1);
	struct icmp *icmp = (void *)l4;

	if (*(__u8 *)ip != 0x45 || ip->frag_off & bpf_htons(0x3fff) || (void *)(l4 + 1) > end)
		return 0;
	key.port = l4->dest;
	if (ip->protocol == IPPROTO_ICMP && is_icmp_error(icmp, end)) {
		key.protocol = icmp->quoted.protocol;
		key.port = icmp->src_port;
	}
	return bpf_map_lookup_elem(&services, &key) != 0;
}

static __always_inline int is_for_service6(struct ipv6hdr *ip, void *end)
{
	struct service_key key = { .protocol = ip->nexthdr };
	struct udphdr *l4 = (void *)(ip + 1);
	struct icmp6_error *error = (void *)l4;

	__builtin_memcpy(key.address, &ip->daddr, sizeof(key.address));
	// An address that starts with zeros could match an IPv4 entry.
	if (!key.address[0] || (void *)(l4 + 1) > end)
		return 0;
	key.port = l4->dest;
	if (ip->nexthdr == IPPROTO_ICMPV6 && (void *)(error + 1) <= end && error->type < 128) {
		key.protocol = error->quoted.nexthdr;
		key.port = error->src_port;
	}
	return bpf_map_lookup_elem(&services, &key) != 0;
}

// Returns true if a NAT session has an ICMP query with this identifier. `ip` is the header of the query or its reply.
static __always_inline int is_translated_query(const struct iphdr *ip, __be16 id)
{
	__u32 bucket = bpf_ntohl(ip->saddr ^ ip->daddr) * 0x9e3779b1 >> (32 - NAT_PING_BUCKET_BITS);
	// A lower identifier wraps around to an index beyond the map.
	__u32 index = (__u32)(bpf_ntohs(id) - FIRST_NAT_ICMP_ID) << NAT_PING_BUCKET_BITS | bucket;
	const __u64 *sessions = bpf_map_lookup_elem(&nat_pings, &index);

	return sessions && *sessions;
}

// Returns true if a packet to a local IPv4 address may belong to a NAT session, because no local socket
// expects it. ICMP queries are looked up in `nat_pings`. Fragments cannot be classified, so they count
// as translated. Always returns false if NAT does not use this node's addresses in the VLAN, or if the packet has
// IP options. The caller has checked the bounds of `ip`.
static __always_inline int may_belong_to_nat(hook_context *ctx, struct iphdr *ip, void *end, __u32 vlan)
{
	struct bpf_sock_tuple tuple = {};
	struct l4_header *l4;
	struct icmp *icmp;
	__u32 zero = 0;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);

	// The barrier keeps the mask, which the verifier needs.
	asm volatile("" : "+r"(vlan));
	if (!config || !config->nat_uses_local_addresses || *(__u8 *)ip != 0x45 ||
	    config->vlans_without_nat[(vlan & VLAN_ID_MASK) / 8] >> vlan % 8 & 1)
		return 0;
	if (ip->frag_off & bpf_htons(0x3fff))
		return 1;
	tuple.ipv4.saddr = ip->saddr;
	tuple.ipv4.daddr = ip->daddr;
	l4 = (void *)(ip + 1);
	if (ip->protocol == IPPROTO_UDP) {
		// A DHCP client uses a kind of socket that the lookup does not find.
		if ((void *)(&l4->dst_port + 1) > end || l4->dst_port == bpf_htons(DHCP_CLIENT))
			return 0;
		tuple.ipv4.sport = l4->src_port;
		tuple.ipv4.dport = l4->dst_port;
		return !has_socket(ctx, &tuple, IPPROTO_UDP, 0);
	}
	if (ip->protocol == IPPROTO_TCP) {
		if ((void *)(l4 + 1) > end)
			return 0;
		tuple.ipv4.sport = l4->src_port;
		tuple.ipv4.dport = l4->dst_port;
		return !has_socket(ctx, &tuple, IPPROTO_TCP, (l4->flags & 0x16) == 0x02);
	}
	icmp = (void *)(ip + 1);
	if (ip->protocol != IPPROTO_ICMP || (void *)(&icmp->sequence + 1) > end)
		return 0;
	if (icmp->type == 0 || icmp->type == 14)
		return is_translated_query(ip, icmp->id);
	if (!is_icmp_error(icmp, end))
		return 0;
	if (icmp->quoted.protocol == IPPROTO_ICMP)
		return is_translated_query(&icmp->quoted, icmp->quoted_id);
	if (icmp->quoted.protocol != IPPROTO_TCP && icmp->quoted.protocol != IPPROTO_UDP)
		return 0;
	// Look up the tuple of a reply to the quoted packet.
	tuple.ipv4.saddr = icmp->quoted.daddr;
	tuple.ipv4.daddr = icmp->quoted.saddr;
	tuple.ipv4.sport = icmp->dst_port;
	tuple.ipv4.dport = icmp->src_port;
	return !has_socket(ctx, &tuple, icmp->quoted.protocol, 0);
}

static __always_inline __u32 classify_ipv4(hook_context *ctx, struct iphdr *ip, void *end, __u32 vlan)
{
	__u32 destination;

	if ((void *)(ip + 1) > end)
		return TO_SOCKET;
	destination = ip->daddr;
	if (bpf_map_lookup_elem(&local_v4, &destination))
		return may_belong_to_nat(ctx, ip, end, vlan) ? TO_SOCKET : PASS_LOCAL;
	if ((destination & bpf_htonl(0xf0000000)) == bpf_htonl(0xe0000000)) {
		// 224.0.0.0/24 is for local network control and is never forwarded (RFC 5771 section 4). Older hosts send
		// IGMP membership reports to the group address itself, with a TTL of 1, so these are not forwarded either.
		if ((destination & bpf_htonl(0xffffff00)) == bpf_htonl(0xe0000000) ||
		    (ip->protocol == IPPROTO_IGMP && ip->ttl == 1))
			return PASS_LINK_LOCAL;
		return TO_SOCKET;
	}
	// Pass DHCP broadcasts, because a server, relay or client may run on this node. The kernel gets no other
	// broadcasts.
	if (destination == bpf_htonl(0xffffffff) && ip->protocol == 17 && ip->ihl == 5) {
		struct udphdr *udp = (void *)(ip + 1);

		if ((void *)(udp + 1) <= end &&
		    (udp->dest == bpf_htons(DHCP_CLIENT) || udp->dest == bpf_htons(DHCP_SERVER)))
			return PASS_LINK_LOCAL;
	}
	return has_services() && is_for_service4(ip, end) ? PASS_LOCAL : TO_SOCKET;
}

static __always_inline __u32 classify_ipv6(struct ipv6hdr *ip, void *end, __u32 vlan)
{
	struct address6 destination;
	const __u8 *bytes = (const __u8 *)&destination;

	if ((void *)(ip + 1) > end)
		return TO_SOCKET;
	if (is_virtual_address_ndp(ip, end, vlan))
		return TO_SOCKET;
	__builtin_memcpy(&destination, &ip->daddr, sizeof(destination));
	// A link-local virtual address must not match the link-local rule below. Other virtual addresses need no
	// special case, because they are not local addresses.
	if (bytes[0] == 0xfe && is_virtual6(&destination, vlan))
		return TO_SOCKET;
	// Pass link-local multicast (ff02::/16, ignoring the flags) and unicast (fe80::/10), which carry neighbour
	// discovery, MLD reports and DHCPv6. A router forwards neither (RFC 4291 section 2.5.6). Neighbour discovery
	// to a global address is passed below only if the address is local. An MLDv1 report to a group of wider
	// scope has hop-by-hop options and a hop limit of 1, so it is not forwarded either.
	if ((bytes[0] == 0xff && ((bytes[1] & 0x0f) == 0x02 ||
				  (ip->hop_limit == 1 && ip->nexthdr == IPPROTO_HOPOPTS))) ||
	    (bytes[0] == 0xfe && (bytes[1] & 0xc0) == 0x80))
		return PASS_LINK_LOCAL;
	if (bpf_map_lookup_elem(&local_v6, &destination))
		return PASS_LOCAL;
	return has_services() && is_for_service6(ip, end) ? PASS_LOCAL : TO_SOCKET;
}

static __always_inline __u32 classify_ethernet(hook_context *ctx, struct ethhdr *eth, void *end,
					       struct vlan_tag stripped)
{
	struct vlan_tag *tag = (void *)(eth + 1) - sizeof(__be16);
	void *packet = eth + 1;
	__be16 protocol = eth->h_proto;
	__u32 vlan = bpf_ntohs(stripped.tci) & VLAN_ID_MASK;

	// 01:80:c2:00:00:00 to 0f: LLDP, LACP and spanning tree, which are never bridged (IEEE 802.1Q table 8-1).
	if (eth->h_dest[0] == 0x01 && eth->h_dest[1] == 0x80 && eth->h_dest[2] == 0xc2 &&
	    eth->h_dest[3] == 0 && eth->h_dest[4] == 0 && eth->h_dest[5] <= 0x0f)
		return PASS_LINK_CONTROL;
	// Skip at most one VLAN tag. A double-tagged frame belongs to no interface, and goes to the workers to be
	// counted.
	if (protocol == bpf_htons(ETH_P_8021Q) && !stripped.protocol) {
		if ((void *)(tag + 1) + sizeof(protocol) > end)
			return TO_SOCKET;
		vlan = bpf_ntohs(tag->tci) & VLAN_ID_MASK;
		protocol = *(__be16 *)(tag + 1);
		packet += sizeof(*tag);
	}
	// Pass 802.2 multicast frames: IS-IS, and proprietary spanning tree and discovery protocols. None of them
	// carries a packet that the kernel would forward.
	if (bpf_ntohs(protocol) < ETHERTYPE_MIN)
		return eth->h_dest[0] & 1 ? PASS_LINK_CONTROL : TO_SOCKET;
	switch (protocol) {
	case bpf_htons(ETH_P_PAE):
	case bpf_htons(ETH_P_PTP):
		return PASS_LINK_CONTROL;
	case bpf_htons(ETH_P_ARP):
		return classify_arp(packet, end, vlan);
	case bpf_htons(ETH_P_IP):
		return classify_ipv4(ctx, packet, end, vlan);
	case bpf_htons(ETH_P_IPV6):
		return classify_ipv6(packet, end, vlan);
	default:
		return TO_SOCKET;
	}
}

// The start of a frame whose first buffer is too short. The fast path needs the room on the stack.
struct copied_headers {
	__u16 ip_alignment;
	__u8 bytes[HEADERS_LEN];
} __attribute__((aligned(8)));

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct copied_headers);
} header_copy SEC(".maps");

// Returns the PASS_* counter for a frame that goes to the kernel, or `TO_SOCKET`.
static __always_inline __u32 classify(hook_context *ctx, struct vlan_tag stripped)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;

#ifdef MULTI_BUFFER
	// A driver may leave the first buffer short or empty, as mlx5 does at a jumbo MTU.
	if ((void *)eth + HEADERS_LEN > end) {
		__u64 length = frame_len(ctx);

		if (length > first_buffer_len(ctx)) {
			__u32 zero = 0;
			struct copied_headers *copy = bpf_map_lookup_elem(&header_copy, &zero);

			if (!copy)
				return TO_SOCKET;
			// A shorter frame is padded with zeros.
			__builtin_memset(copy, 0, sizeof(*copy));
			asm volatile("" : "+r"(length));
			if (length > HEADERS_LEN)
				length = HEADERS_LEN;
			asm volatile("" : "+r"(length));
			if (length < ETH_HLEN || load_bytes(ctx, 0, copy->bytes, length))
				return TO_SOCKET;
			// If the compiler knew the alignment, it could add offsets with OR, which the verifier forbids.
			eth = (void *)copy->bytes;
			asm volatile("" : "+r"(eth));
			return classify_ethernet(ctx, eth, (void *)eth + HEADERS_LEN, stripped);
		}
	}
#endif
	return (void *)(eth + 1) <= end ? classify_ethernet(ctx, eth, end, stripped) : TO_SOCKET;
}
