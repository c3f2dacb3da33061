// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Dual-licensed because the kernel offers its XDP metadata functions only to GPL programs.
//
// The main XDP program, and the second fail-closed guard. Before the kernel's stack sees a frame, the program
// decides whether the frame is for this node (passed to the kernel) or in transit (sent to an AF_XDP socket,
// or dropped).
//
// The program is attached through netlink, so it outlives the daemon. When the daemon exits, the kernel
// removes its sockets from `xsks_map`. The redirect then fails and transit frames are dropped, while ARP,
// neighbour discovery and traffic to the node's own addresses keep working.
//
// Virtual addresses are not configured on any interface. ARP and neighbour discovery for them go to the
// socket and are answered by the workers, so the node stops answering as soon as the daemon exits.
//
// A frame's VLAN is as significant as its addresses. VLAN_METADATA selects a build for interfaces that strip
// the tag into metadata: the program reads the tag from the kernel and reinserts it before redirecting the
// frame to the socket.
//
// MULTI_BUFFER selects a build that measures frames correctly if they span several buffers, which requires
// Linux 5.18. The other optional builds need at least that version, so they always have this ability.
//
// Invariant: the program passes only packets that the kernel would not forward even if someone enabled IP
// forwarding, that is, packets to an address of this node or with link-local scope.
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>
#include "segment.h"

#define QUEUES_MAX 256
#define LOCAL_MAX 65536
#define VIRTUAL_MAX 512
// ICMP queries that are translated to an address of this node use identifiers from this value up. The kernel
// assigns its own identifiers upwards from 1.
#define FIRST_NAT_ICMP_ID 0xff00
#define DHCP_SERVER 67
#define DHCP_CLIENT 68
#define ROUTER_SOLICITATION 133
#define NEIGHBOUR_SOLICITATION 135
#define NEIGHBOUR_ADVERTISEMENT 136
#define VLAN_ID_MASK 0x0fff
// A smaller value in the EtherType field is the length of an 802.2 frame (IEEE 802.3 clause 3.2.6).
#define ETHERTYPE_MIN 0x0600
#define ETH_P_PTP 0x88f7
// Frames up to this length fit in a packet buffer of any supported size.
#define MIN_BUFFER_CAPACITY 1792
// The length to which an oversized frame is truncated. It covers all that an ICMP error quotes.
#define TRUNCATED_FRAME_LEN 1280

// The order must match `Counter` in src/program/mod.rs.
enum counter {
	PASS_LOCAL,
	PASS_ARP,
	PASS_LINK_LOCAL,
	PASS_LINK_CONTROL,
	PASS_TO_SEGMENTER,
	DROP_NO_SOCKET,
	DROP_TOO_LARGE,
	DROP_OTHER_DEVICE,
	REACHED_STACK,
	DROP_INACTIVE_MEMBER,
	COUNTERS,
	// Not a counter: the verdict for a frame that goes to the AF_XDP socket.
	TO_SOCKET,
};

struct address6 {
	__u32 word[4];
};

// Map keys for a virtual address in a VLAN. VLAN 0 means untagged.
struct virtual_key4 {
	__u32 vlan;
	__u32 address;
};

struct virtual_key6 {
	__u32 vlan;
	struct address6 address;
};

// A VLAN tag, which takes the position of the EtherType (IEEE 802.1Q clause 9.3).
struct vlan_tag {
	__be16 protocol;
	__be16 tci;
};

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

// Do not rename: the map is looked up by name when a socket is created.
struct {
	__uint(type, BPF_MAP_TYPE_XSKMAP);
	__uint(max_entries, QUEUES_MAX);
	__type(key, __u32);
	__type(value, __u32);
} xsks_map SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, LOCAL_MAX);
	// Allocate entries on demand, because each interface has its own instance of the map.
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, __u32);
	__type(value, __u8);
} local_v4 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, LOCAL_MAX);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct address6);
	__type(value, __u8);
} local_v6 SEC(".maps");

// The virtual addresses on this interface. The IPv6 map contains `ff02::2` if the workers answer router
// solicitations.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, VIRTUAL_MAX);
	__type(key, struct virtual_key4);
	__type(value, __u8);
} virtual_v4 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, VIRTUAL_MAX);
	__type(key, struct virtual_key6);
	__type(value, __u8);
} virtual_v6 SEC(".maps");

// Settings of the interface and its AF_XDP sockets, written by the daemon.
struct port_config {
	// The interface to which the sockets are bound.
	__u32 ifindex;
	// The longest frame that the sockets can receive, in bytes.
	__u32 frame_capacity;
	// The interface's MAC address or, on a bond member, that of the bond.
	__u8 mac[ETH_ALEN];
	// The longest frame that can be a single packet, or 0 if GSO segmentation (segment.bpf.c) is not in use.
	__u16 max_single_packet_len;
	// Fast path settings: the untagged interface's port id + 1 (0 sends untagged frames to the slow path), and
	// the mask and hash key of the flow index.
	__u32 fastpath_port;
	__u32 index_mask;
	__u64 hash_key[2];
	// Nonzero on a bond member that must not receive transit traffic.
	__u8 drops_transit;
	// Nonzero if oversized unicast IP frames go to the socket truncated, so that the engine can report the MTU.
	__u8 truncates_oversized;
	__u8 padding[6];
	// A bitmap of the VLANs in which NAT also uses this node's own addresses. VLAN 0 means untagged.
	__u8 nat_vlans[(VLAN_ID_MASK + 1) / 8];
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct port_config);
} sockets SEC(".maps");

// The port id + 1 of each VLAN interface on this device that uses the fast path, indexed by VLAN ID. All other
// entries are 0, including that of VLAN 0. Every build declares the map, because the basic build creates it.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, VLAN_ID_MASK + 1);
	__type(key, __u32);
	__type(value, __u32);
} vlan_ports SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} counters SEC(".maps");

// Folds a 64-bit sum into a 16-bit one's complement sum.
static __always_inline __u32 fold(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	return (sum & 0xffff) + (sum >> 16);
}

static __always_inline void count(__u32 counter)
{
	__u64 *value = bpf_map_lookup_elem(&counters, &counter);

	if (value)
		*value += 1;
}

// Returns the length of the frame, including the parts in further buffers.
static __always_inline __u32 frame_len(struct xdp_md *ctx)
{
#if defined(MULTI_BUFFER) || defined(FASTPATH) || defined(VLAN_METADATA)
	return bpf_xdp_get_buff_len(ctx);
#else
	return ctx->data_end - ctx->data;
#endif
}

#ifdef VLAN_METADATA
// A placeholder for `bpf_xdp_metadata_rx_vlan_tag`. src/program/variant.rs patches in the kfunc's BTF id.
static int (*const rx_vlan_tag)(const struct xdp_md *, __be16 *, __u16 *) = (void *)0x7ead;

// Returns the VLAN tag that the interface stripped from the frame, or a zero tag if there is none.
static __always_inline struct vlan_tag stripped_vlan_tag(struct xdp_md *ctx)
{
	__be16 protocol = 0;
	__u16 tci = 0;

	if (rx_vlan_tag(ctx, &protocol, &tci))
		return (struct vlan_tag){};
	return (struct vlan_tag){ protocol, bpf_htons(tci) };
}

// Reinserts a VLAN tag after the MAC addresses. Returns 0 on success.
static __always_inline int reinsert_vlan_tag(struct xdp_md *ctx, struct vlan_tag tag)
{
	__u8 addresses[2 * ETH_ALEN];
	void *data, *end;

	if (bpf_xdp_adjust_head(ctx, -(int)sizeof(tag)))
		return -1;
	data = (void *)(long)ctx->data;
	end = (void *)(long)ctx->data_end;
	if (data + sizeof(tag) + sizeof(addresses) > end)
		return -1;
	__builtin_memcpy(addresses, data + sizeof(tag), sizeof(addresses));
	__builtin_memcpy(data, addresses, sizeof(addresses));
	__builtin_memcpy(data + sizeof(addresses), &tag, sizeof(tag));
	return 0;
}
#else
static __always_inline struct vlan_tag stripped_vlan_tag(struct xdp_md *ctx)
{
	return (struct vlan_tag){};
}

static __always_inline int reinsert_vlan_tag(struct xdp_md *ctx, struct vlan_tag tag)
{
	return 0;
}
#endif

#ifdef FASTPATH
#include "fastpath.h"
#else
static __always_inline int run_fastpath(struct xdp_md *ctx)
{
	return 0;
}
#endif

// Returns the drop counter for a frame that the socket cannot receive, or 0. The kernel would drop such a
// frame during the redirect without attributing the drop.
static __always_inline __u32 socket_drop_reason(struct xdp_md *ctx, const struct port_config *config,
						struct vlan_tag stripped, __u32 length)
{
	if (config && config->drops_transit)
		return DROP_INACTIVE_MEMBER;
	if (!config || !config->ifindex)
		return 0;
	// A bond, or a NIC that fronts another NIC, runs its program on the lower device, which has its own queues.
	if (ctx->ingress_ifindex != config->ifindex)
		return DROP_OTHER_DEVICE;
	if (stripped.protocol)
		length += sizeof(stripped);
	// Oversized frames come from GRO, or from a local sender that relies on segmentation offload.
	return length > MIN_BUFFER_CAPACITY && length > config->frame_capacity ? DROP_TOO_LARGE : 0;
}

// Returns true for UDP with a partial checksum, that is, one that covers only the pseudo-header. Such a
// packet may hold several datagrams, from GRO or from a local sender that relies on segmentation offload, and
// its length does not reveal that.
static __always_inline int is_partial_checksum_udp(struct ethhdr *eth, void *end)
{
	struct udphdr *udp;
	__u64 sum = 0;

	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		struct iphdr *ip = (void *)(eth + 1);

		if ((void *)(ip + 1) > end || ip->ihl != 5 || ip->protocol != IPPROTO_UDP ||
		    ip->frag_off & bpf_htons(0x3fff))
			return 0;
		sum = (__u64)ip->saddr + ip->daddr;
		udp = (void *)(ip + 1);
	} else {
		struct ipv6hdr *ip = (void *)(eth + 1);
		__u32 *words = (void *)&ip->saddr;

		if (eth->h_proto != bpf_htons(ETH_P_IPV6) || (void *)(ip + 1) > end || ip->nexthdr != IPPROTO_UDP)
			return 0;
		for (int i = 0; i < 8; i++)
			sum += words[i];
		udp = (void *)(ip + 1);
	}
	return (void *)(udp + 1) <= end && udp->check == fold(sum + bpf_htons(IPPROTO_UDP) + udp->len);
}

// Marks a frame for segment.bpf.c and returns 1 if GSO segmentation is in use, the frame is addressed to this
// interface, and it may hold several packets.
static __always_inline int divert_to_segmenter(struct xdp_md *ctx, const struct port_config *config, __u32 length)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 max_single_packet_len;

	if (!config || !config->max_single_packet_len || (void *)(eth + 1) > end)
		return 0;
	for (int i = 0; i < ETH_ALEN; i++)
		if (eth->h_dest[i] != config->mac[i])
			return 0;
	max_single_packet_len = config->max_single_packet_len +
		(eth->h_proto == bpf_htons(ETH_P_8021Q) ? sizeof(struct vlan_tag) : 0);
	if (length <= max_single_packet_len && !is_partial_checksum_udp(eth, end))
		return 0;
	mark_for_segmentation(eth->h_dest);
	return 1;
}

// Truncates an oversized unicast IP frame of `length` bytes and returns 1, if the interface is configured to.
// Invalidates all packet pointers.
static __always_inline int truncate_oversized(struct xdp_md *ctx, const struct port_config *config, __u32 length)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	__be16 *inner_protocol = (void *)&eth->h_proto + sizeof(struct vlan_tag);
	__be16 protocol;

	if (!config || !config->truncates_oversized || (void *)(inner_protocol + 1) > (void *)(long)ctx->data_end ||
	    eth->h_dest[0] & 1)
		return 0;
	protocol = eth->h_proto == bpf_htons(ETH_P_8021Q) ? *inner_protocol : eth->h_proto;
	if (protocol != bpf_htons(ETH_P_IP) && protocol != bpf_htons(ETH_P_IPV6))
		return 0;
	return !bpf_xdp_adjust_tail(ctx, TRUNCATED_FRAME_LEN - (int)length);
}

// Redirects a frame to the AF_XDP socket, unless it must be segmented or dropped. Besides transit traffic,
// the socket gets malformed and unsupported frames, so that the engine can count them with a specific drop
// reason.
static __always_inline int redirect_to_socket(struct xdp_md *ctx, struct vlan_tag stripped)
{
	__u32 zero = 0;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);
	__u32 length = frame_len(ctx);
	__u32 drop_reason = socket_drop_reason(ctx, config, stripped, length);
	long action = XDP_DROP;

	if ((!drop_reason || drop_reason == DROP_TOO_LARGE) && divert_to_segmenter(ctx, config, length)) {
		count(PASS_TO_SEGMENTER);
		return XDP_PASS;
	}
	if (drop_reason && (drop_reason != DROP_TOO_LARGE || !truncate_oversized(ctx, config, length))) {
		count(drop_reason);
		return XDP_DROP;
	}
	if (!stripped.protocol || !reinsert_vlan_tag(ctx, stripped))
		action = bpf_redirect_map(&xsks_map, ctx->rx_queue_index, XDP_DROP);
	if (action != XDP_REDIRECT)
		count(DROP_NO_SOCKET);
	return action;
}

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
// group, to all nodes or by unicast. Also returns true for router solicitations that the workers answer.
static __always_inline int is_virtual_address_ndp(struct ipv6hdr *ip, void *end, __u32 vlan)
{
	struct ndp_message *message = (void *)(ip + 1);

	if (ip->nexthdr != IPPROTO_ICMPV6 || (void *)(&message->code + 1) > end)
		return 0;
	if (message->type == ROUTER_SOLICITATION)
		return is_virtual6(&ip->daddr, vlan);
	if (message->type != NEIGHBOUR_SOLICITATION && message->type != NEIGHBOUR_ADVERTISEMENT)
		return 0;
	return (void *)(message + 1) <= end && is_virtual6(message->target, vlan);
}

// Returns true if a local socket would receive a packet with this tuple. `is_syn` is set for an initial SYN.
// No other segment matches a listening socket, because a NAT session with another host may use the same port.
// The lookup uses the receiving device, so it misses sockets that are bound to a bond or a VLAN above it.
static __always_inline int has_socket(struct xdp_md *ctx, struct bpf_sock_tuple *tuple, __u8 protocol, int is_syn)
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

// Returns true if a packet to a local IPv4 address may belong to a NAT session, because no local socket
// expects it. ICMP queries are recognized by their identifier. Fragments cannot be classified, so they count
// as translated. Always returns false if NAT does not use this node's addresses in the VLAN, or if the packet has
// IP options. The caller has checked the bounds of `ip`.
static __always_inline int may_belong_to_nat(struct xdp_md *ctx, struct iphdr *ip, void *end, __u32 vlan)
{
	struct bpf_sock_tuple tuple = {};
	struct l4_header *l4;
	struct icmp *icmp;
	__u32 zero = 0;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);

	// The barrier keeps the mask, which the verifier needs.
	asm volatile("" : "+r"(vlan));
	if (!config || !(config->nat_vlans[(vlan & VLAN_ID_MASK) / 8] >> vlan % 8 & 1) || *(__u8 *)ip != 0x45)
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
		return bpf_ntohs(icmp->id) >= FIRST_NAT_ICMP_ID;
	if ((icmp->type != 3 && icmp->type != 11 && icmp->type != 12) || (void *)(icmp + 1) > end ||
	    *(__u8 *)&icmp->quoted != 0x45)
		return 0;
	if (icmp->quoted.protocol == IPPROTO_ICMP)
		return bpf_ntohs(icmp->quoted_id) >= FIRST_NAT_ICMP_ID;
	if (icmp->quoted.protocol != IPPROTO_TCP && icmp->quoted.protocol != IPPROTO_UDP)
		return 0;
	// Look up the tuple of a reply to the quoted packet.
	tuple.ipv4.saddr = icmp->quoted.daddr;
	tuple.ipv4.daddr = icmp->quoted.saddr;
	tuple.ipv4.sport = icmp->dst_port;
	tuple.ipv4.dport = icmp->src_port;
	return !has_socket(ctx, &tuple, icmp->quoted.protocol, 0);
}

static __always_inline __u32 classify_ipv4(struct xdp_md *ctx, struct iphdr *ip, void *end, __u32 vlan)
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
	return TO_SOCKET;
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
	return TO_SOCKET;
}

// Classifies a frame. Returns the PASS_* counter for a frame that goes to the kernel, or `TO_SOCKET`.
static __always_inline __u32 classify(struct xdp_md *ctx, struct ethhdr *eth, void *end, struct vlan_tag stripped)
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

SEC("xdp")
int tidegate_xdp(struct xdp_md *ctx)
{
	int action = run_fastpath(ctx);
	__u32 class = TO_SOCKET;
	struct vlan_tag stripped;
	struct ethhdr *eth;
	void *end;

	if (action)
		return action;
	// The fast path reads the tag separately. If the value were kept across the fast path, the verifier would
	// verify that code once for tagged frames and once for untagged frames.
	stripped = stripped_vlan_tag(ctx);
	eth = (void *)(long)ctx->data;
	end = (void *)(long)ctx->data_end;
	if ((void *)(eth + 1) <= end)
		class = classify(ctx, eth, end, stripped);
	if (class == TO_SOCKET)
		return redirect_to_socket(ctx, stripped);
	count(class);
	return XDP_PASS;
}

// The filter of a packet socket on the same interface (src/program/bypass.rs). Counts the frames that should have
// passed through the XDP program on their way to the kernel's stack, and queues none.
SEC("socket")
int tidegate_stack(struct __sk_buff *skb)
{
	__u16 macs[2][ETH_ALEN / sizeof(__u16)];

	// Some drivers skip XDP for a frame that spans several buffers.
	if (skb->len > ETH_FRAME_LEN + sizeof(struct vlan_tag))
		return 0;
	// macvlan and ipvlan feed local frames into their parent's receive path. The former are for another MAC
	// address, and the latter have equal source and destination addresses.
	if (skb->pkt_type == PACKET_OTHERHOST || bpf_skb_load_bytes_relative(skb, 0, macs, sizeof(macs), BPF_HDR_START_MAC))
		return 0;
	if (macs[0][0] != macs[1][0] || macs[0][1] != macs[1][1] || macs[0][2] != macs[1][2])
		count(REACHED_STACK);
	return 0;
}

// The kernel does not recognize the string "Apache-2.0 OR GPL-2.0-only".
char _license[] SEC("license") = "GPL";
