// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Under either licence: the kernel lends its metadata functions to programs under its own only.
//
// The second wall of "fail closed": decides, before the kernel's stack sees a frame, whether it is
// for this node (kernel) or in transit (AF_XDP, or nowhere).
//
// The program is attached through netlink, so it outlives the process. A socket that goes away
// with its process leaves `xsks_map` by itself; from then on the redirect below finds no socket
// and the frame is dropped, while ARP, neighbour discovery and the node's own addresses go on.
//
// Virtual addresses are on no interface: the workers answer for them. What asks for one goes to the
// socket, so a process that is gone is silent for them at once.
//
// A frame's VLAN counts like its addresses. With VLAN_BESIDE, for devices that keep the tag beside the frame, the program
// asks the kernel for it, and puts it back for the socket.
//
// Whatever is passed to the kernel must be of a kind that the kernel does not forward, even with
// its forwarding switched on by hand: an address of this node, or a link-local scope.
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>
#include "cut.h"

#define QUEUES_MAX 64
#define LOCAL_MAX 65536
#define VIRTUAL_MAX 512
// Identifiers of queries that leave with an address of this node, from here on: the kernel counts its own up from 1.
#define TRANSLATED_QUERIES 0xff00
#define DHCP_SERVER 67
#define DHCP_CLIENT 68
#define ROUTER_SOLICITATION 133
#define NEIGHBOUR_SOLICITATION 135
#define NEIGHBOUR_ADVERTISEMENT 136
#define VLAN_ID 0x0fff
// Below this the EtherType is the length of an 802.2 frame (IEEE 802.3 clause 3.2.6).
#define ETHERTYPE_MIN 0x0600
#define ETH_P_PTP 0x88f7
// What fits into every size of packet buffer.
#define ALWAYS_FITS 1792

// The order of `Counter` in src/program/mod.rs.
enum counter {
	PASS_LOCAL,
	PASS_ARP,
	PASS_LINK_LOCAL,
	PASS_LINK_CONTROL,
	PASS_TO_CUT,
	DROP_NO_SOCKET,
	DROP_TOO_LARGE,
	DROP_OTHER_DEVICE,
	REACHED_STACK,
	COUNTERS,
	// No counter, but what is decided of a frame that none of them counts.
	TO_SOCKET,
};

struct address6 {
	__u32 word[4];
};

// An address that hosts of a VLAN use; 0 stands for frames without a tag.
struct in_vlan4 {
	__u32 vlan;
	__u32 address;
};

struct in_vlan6 {
	__u32 vlan;
	struct address6 address;
};

// IEEE 802.1Q clause 9.3, where the EtherType would be.
struct tag {
	__be16 protocol;
	__be16 control;
};

// RFC 826, for IPv4 on Ethernet. Bytes alone, for nothing here is aligned.
struct arp {
	__u8 header[8];
	__u8 sender_mac[6];
	__u8 sender[4];
	__u8 target_mac[6];
	__u8 target[4];
};

// RFC 4861 sections 4.1 to 4.4: a router solicitation ends before the target.
struct discovery {
	__u8 type;
	__u8 code;
	__u8 rest[6];
	__u8 target[16];
};

// Looked up by this name when a socket is created: do not rename.
struct {
	__uint(type, BPF_MAP_TYPE_XSKMAP);
	__uint(max_entries, QUEUES_MAX);
	__type(key, __u32);
	__type(value, __u32);
} xsks_map SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, LOCAL_MAX);
	// Memory for what there is: each port has a map of its own.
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

// Virtual addresses behind this device. `ff02::2` among them: the workers answer router solicitations.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, VIRTUAL_MAX);
	__type(key, struct in_vlan4);
	__type(value, __u8);
} virtual_v4 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, VIRTUAL_MAX);
	__type(key, struct in_vlan6);
	__type(value, __u8);
} virtual_v6 SEC(".maps");

// What the sockets of the device can take.
struct sockets {
	// The device that they are bound to.
	__u32 ifindex;
	// Bytes that a packet buffer holds.
	__u32 room;
	// The device's address.
	__u8 mac[ETH_ALEN];
	// The longest frame of one packet, if cut.bpf.c takes what may be several; or 0.
	__u16 whole;
	// For the express lane: the number of the device's port plus one, or 0; and how flows are found.
	__u32 port;
	__u32 index_mask;
	__u64 key[2];
	// Translated flows have addresses of this node, too.
	__u64 shares;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct sockets);
} sockets SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} counters SEC(".maps");

// One's complement sum.
static __always_inline __u32 fold(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	return (sum & 0xffff) + (sum >> 16);
}

#ifdef EXPRESS
#include "express.h"
#else
static __always_inline int express(struct xdp_md *ctx)
{
	return 0;
}
#endif

static __always_inline void count(__u32 which)
{
	__u64 *value = bpf_map_lookup_elem(&counters, &which);

	if (value)
		*value += 1;
}

#ifdef VLAN_BESIDE
// `bpf_xdp_metadata_rx_vlan_tag`: src/program/beside.rs puts the kernel's number of it here.
static int (*const rx_vlan_tag)(const struct xdp_md *, __be16 *, __u16 *) = (void *)0x7ead;

// The tag that the device took out of the frame, if it did.
static __always_inline struct tag tag_beside(struct xdp_md *ctx)
{
	__be16 protocol = 0;
	__u16 control = 0;

	if (rx_vlan_tag(ctx, &protocol, &control))
		return (struct tag){};
	return (struct tag){ protocol, bpf_htons(control) };
}

// Puts it back where it was.
static __always_inline int put_back(struct xdp_md *ctx, struct tag tag)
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
static __always_inline struct tag tag_beside(struct xdp_md *ctx)
{
	return (struct tag){};
}

static __always_inline int put_back(struct xdp_md *ctx, struct tag tag)
{
	return 0;
}
#endif

// What the kernel would drop on its way to the socket without telling whose frame it was.
static __always_inline __u32 is_refused(struct xdp_md *ctx, const struct sockets *to, struct tag beside)
{
	__u32 length = ctx->data_end - ctx->data;

	if (!to || !to->ifindex)
		return 0;
	// A bond, or a card that stands for another one, has its program run there: that device has queues of its own.
	if (ctx->ingress_ifindex != to->ifindex)
		return DROP_OTHER_DEVICE;
	if (beside.protocol)
		length += sizeof(beside);
	// Merged by the kernel, or left by a local sender for a device to cut.
	return length > ALWAYS_FITS && length > to->room ? DROP_TOO_LARGE : 0;
}

// UDP whose checksum is left to a device, which holds the sum of its pseudo-header so far. It may be several datagrams: merged by
// the kernel, or left by a local sender for a device to part. Their length does not tell.
static __always_inline int is_unfinished_udp(struct ethhdr *eth, void *end)
{
	struct udphdr *udp;
	__u64 sum = 0;

	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		struct iphdr *ip = (void *)(eth + 1);

		if ((void *)(ip + 1) > end || ip->ihl != 5 || ip->protocol != IPPROTO_UDP || ip->frag_off & bpf_htons(0x3fff))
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

// Leaves a frame of the device's own to cut.bpf.c, if that is there and the frame may hold several packets.
static __always_inline int have_cut(struct xdp_md *ctx, const struct sockets *to)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 whole;

	if (!to || !to->whole || (void *)(eth + 1) > end)
		return 0;
	for (int i = 0; i < ETH_ALEN; i++)
		if (eth->h_dest[i] != to->mac[i])
			return 0;
	whole = to->whole + (eth->h_proto == bpf_htons(ETH_P_8021Q) ? sizeof(struct tag) : 0);
	if (ctx->data_end - ctx->data <= whole && !is_unfinished_udp(eth, end))
		return 0;
	mark(eth->h_dest);
	return 1;
}

// Transit, and everything that the engine counts as a drop of its own reason.
static __always_inline int to_socket(struct xdp_md *ctx, struct tag beside)
{
	__u32 first = 0;
	const struct sockets *to = bpf_map_lookup_elem(&sockets, &first);
	__u32 refused = is_refused(ctx, to, beside);
	long action = XDP_DROP;

	if ((!refused || refused == DROP_TOO_LARGE) && have_cut(ctx, to)) {
		count(PASS_TO_CUT);
		return XDP_PASS;
	}
	if (refused) {
		count(refused);
		return XDP_DROP;
	}
	if (!beside.protocol || !put_back(ctx, beside))
		action = bpf_redirect_map(&xsks_map, ctx->rx_queue_index, XDP_DROP);
	if (action != XDP_REDIRECT)
		count(DROP_NO_SOCKET);
	return action;
}

static __always_inline int is_virtual4(const __u8 *bytes, __u32 vlan)
{
	struct in_vlan4 key = { .vlan = vlan };

	__builtin_memcpy(&key.address, bytes, sizeof(key.address));
	return bpf_map_lookup_elem(&virtual_v4, &key) != 0;
}

static __always_inline int is_virtual6(const void *bytes, __u32 vlan)
{
	struct in_vlan6 key = { .vlan = vlan };

	__builtin_memcpy(&key.address, bytes, sizeof(key.address));
	return bpf_map_lookup_elem(&virtual_v6, &key) != 0;
}

// Who asks for a virtual address, and who says that it is his.
static __always_inline __u32 arp(struct arp *arp, void *end, __u32 vlan)
{
	if ((void *)(arp + 1) <= end && (is_virtual4(arp->target, vlan) || is_virtual4(arp->sender, vlan)))
		return TO_SOCKET;
	return PASS_ARP;
}

// The same in IPv6, whatever the destination: the group of the address, all nodes, or one of them.
static __always_inline int is_for_workers(struct ipv6hdr *ip, void *end, __u32 vlan)
{
	struct discovery *message = (void *)(ip + 1);

	if (ip->nexthdr != IPPROTO_ICMPV6 || (void *)(&message->code + 1) > end)
		return 0;
	if (message->type == ROUTER_SOLICITATION)
		return is_virtual6(&ip->daddr, vlan);
	if (message->type != NEIGHBOUR_SOLICITATION && message->type != NEIGHBOUR_ADVERTISEMENT)
		return 0;
	return (void *)(message + 1) <= end && is_virtual6(message->target, vlan);
}

static __always_inline __u32 ipv4(struct iphdr *ip, void *end)
{
	__u32 destination;

	if ((void *)(ip + 1) > end)
		return TO_SOCKET;
	destination = ip->daddr;
	if (bpf_map_lookup_elem(&local_v4, &destination))
		return PASS_LOCAL;
	if ((destination & bpf_htonl(0xf0000000)) == bpf_htonl(0xe0000000)) {
		// 224.0.0.0/24: local network control (RFC 5771 section 4), never forwarded. Older hosts send
		// their membership reports (IGMP) to the group itself; a TTL of 1 ends here.
		if ((destination & bpf_htonl(0xffffff00)) == bpf_htonl(0xe0000000) ||
		    (ip->protocol == IPPROTO_IGMP && ip->ttl == 1))
			return PASS_LINK_LOCAL;
		return TO_SOCKET;
	}
	// DHCP, whose servers, relays and clients may run on this node; other broadcasts are not for us.
	if (destination == bpf_htonl(0xffffffff) && ip->protocol == 17 && ip->ihl == 5) {
		struct udphdr *udp = (void *)(ip + 1);

		if ((void *)(udp + 1) <= end &&
		    (udp->dest == bpf_htons(DHCP_CLIENT) || udp->dest == bpf_htons(DHCP_SERVER)))
			return PASS_LINK_LOCAL;
	}
	return TO_SOCKET;
}

static __always_inline __u32 ipv6(struct ipv6hdr *ip, void *end, __u32 vlan)
{
	struct address6 destination;
	const __u8 *bytes = (const __u8 *)&destination;

	if ((void *)(ip + 1) > end)
		return TO_SOCKET;
	if (is_for_workers(ip, end, vlan))
		return TO_SOCKET;
	__builtin_memcpy(&destination, &ip->daddr, sizeof(destination));
	// Other virtual addresses are like any that is not of this node.
	if (bytes[0] == 0xfe && is_virtual6(&destination, vlan))
		return TO_SOCKET;
	// Link-local scope, multicast (ff02::/16, flags aside) or unicast (fe80::/10): neighbour
	// discovery, listener reports, DHCPv6. A router forwards neither (RFC 4291 section 2.5.6).
	// Neighbour discovery to a global address is for one of ours, or not for us.
	// A report to a wider group (MLDv1) has hop-by-hop options and a hop limit of 1, so it ends here too.
	if ((bytes[0] == 0xff && ((bytes[1] & 0x0f) == 0x02 ||
				  (ip->hop_limit == 1 && ip->nexthdr == IPPROTO_HOPOPTS))) ||
	    (bytes[0] == 0xfe && (bytes[1] & 0xc0) == 0x80))
		return PASS_LINK_LOCAL;
	if (bpf_map_lookup_elem(&local_v6, &destination))
		return PASS_LOCAL;
	return TO_SOCKET;
}

// Whether a program of this node waits for what comes with these ends. `opens`: it begins a connection. Other segments are not
// a listener's: towards other hosts its port may be that of a translated flow.
static __always_inline int has_socket(struct xdp_md *ctx, struct bpf_sock_tuple *ends, __u8 protocol, int opens)
{
	struct bpf_sock *socket;
	int is_its;

	if (protocol == IPPROTO_UDP) {
		socket = bpf_sk_lookup_udp(ctx, ends, sizeof(ends->ipv4), BPF_F_CURRENT_NETNS, 0);
		if (!socket)
			return 0;
		bpf_sk_release(socket);
		return 1;
	}
	socket = bpf_skc_lookup_tcp(ctx, ends, sizeof(ends->ipv4), BPF_F_CURRENT_NETNS, 0);
	if (!socket)
		return 0;
	is_its = opens || socket->state != BPF_TCP_LISTEN;
	bpf_sk_release(socket);
	return is_its;
}

// Ports of TCP and UDP, and what tells a first segment.
struct upper {
	__be16 from, to;
	__u8 rest[9], flags;
};

struct icmp {
	__u8 type, code;
	__be16 checksum, id, sequence;
	// The packet that an error is about.
	struct iphdr about;
	__be16 from, to, more, rest;
};

// Whether a packet to an address of this node may be of a translated flow: nobody here waits for it. Fragments do not say.
static __always_inline int is_translated(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	struct bpf_sock_tuple ends = {};
	struct iphdr *ip = (void *)(eth + 1);
	struct upper *upper;
	struct icmp *icmp;
	__u32 first = 0;
	const struct sockets *here = bpf_map_lookup_elem(&sockets, &first);

	if (!here || !here->shares || (void *)(eth + 1) > end)
		return 0;
	if (eth->h_proto == bpf_htons(ETH_P_8021Q))
		ip = (void *)ip + sizeof(struct tag);
	else if (eth->h_proto != bpf_htons(ETH_P_IP))
		return 0;
	if ((void *)(ip + 1) > end || *(__u8 *)ip != 0x45)
		return 0;
	if (ip->frag_off & bpf_htons(0x3fff))
		return 1;
	ends.ipv4.saddr = ip->saddr;
	ends.ipv4.daddr = ip->daddr;
	upper = (void *)(ip + 1);
	if (ip->protocol == IPPROTO_UDP) {
		// A DHCP client listens without a socket of the kind that is found.
		if ((void *)(&upper->to + 1) > end || upper->to == bpf_htons(DHCP_CLIENT))
			return 0;
		ends.ipv4.sport = upper->from;
		ends.ipv4.dport = upper->to;
		return !has_socket(ctx, &ends, IPPROTO_UDP, 0);
	}
	if (ip->protocol == IPPROTO_TCP) {
		if ((void *)(upper + 1) > end)
			return 0;
		ends.ipv4.sport = upper->from;
		ends.ipv4.dport = upper->to;
		return !has_socket(ctx, &ends, IPPROTO_TCP, (upper->flags & 0x16) == 0x02);
	}
	icmp = (void *)(ip + 1);
	if (ip->protocol != IPPROTO_ICMP || (void *)(&icmp->sequence + 1) > end)
		return 0;
	if (icmp->type == 0 || icmp->type == 14)
		return bpf_ntohs(icmp->id) >= TRANSLATED_QUERIES;
	if ((icmp->type != 3 && icmp->type != 11 && icmp->type != 12) || (void *)(icmp + 1) > end ||
	    *(__u8 *)&icmp->about != 0x45)
		return 0;
	if (icmp->about.protocol == IPPROTO_ICMP)
		return bpf_ntohs(icmp->more) >= TRANSLATED_QUERIES;
	if (icmp->about.protocol != IPPROTO_TCP && icmp->about.protocol != IPPROTO_UDP)
		return 0;
	// As its answer would come.
	ends.ipv4.saddr = icmp->about.daddr;
	ends.ipv4.daddr = icmp->about.saddr;
	ends.ipv4.sport = icmp->to;
	ends.ipv4.dport = icmp->from;
	return !has_socket(ctx, &ends, icmp->about.protocol, 0);
}

// Whose a frame is: what counts it on its way to the kernel, or `TO_SOCKET`.
static __always_inline __u32 decide(struct ethhdr *eth, void *end, struct tag beside)
{
	struct tag *tag = (void *)(eth + 1) - sizeof(__be16);
	void *packet = eth + 1;
	__be16 protocol = eth->h_proto;
	__u32 vlan = bpf_ntohs(beside.control) & VLAN_ID;

	// 01:80:c2:00:00:00 to 0f: LLDP, LACP, spanning tree (IEEE 802.1Q table 8-1), never bridged.
	if (eth->h_dest[0] == 0x01 && eth->h_dest[1] == 0x80 && eth->h_dest[2] == 0xc2 &&
	    eth->h_dest[3] == 0 && eth->h_dest[4] == 0 && eth->h_dest[5] <= 0x0f)
		return PASS_LINK_CONTROL;
	// One tag. With another one the frame is nobody's, which the workers count.
	if (protocol == bpf_htons(ETH_P_8021Q) && !beside.protocol) {
		if ((void *)(tag + 1) + sizeof(protocol) > end)
			return TO_SOCKET;
		vlan = bpf_ntohs(tag->control) & VLAN_ID;
		protocol = *(__be16 *)(tag + 1);
		packet += sizeof(*tag);
	}
	// IS-IS, spanning tree of other makers, discovery: 802.2 frames to a group. None of them holds a packet that the kernel
	// would forward.
	if (bpf_ntohs(protocol) < ETHERTYPE_MIN)
		return eth->h_dest[0] & 1 ? PASS_LINK_CONTROL : TO_SOCKET;
	switch (protocol) {
	case bpf_htons(ETH_P_PAE):
	case bpf_htons(ETH_P_PTP):
		return PASS_LINK_CONTROL;
	case bpf_htons(ETH_P_ARP):
		return arp(packet, end, vlan);
	case bpf_htons(ETH_P_IP):
		return ipv4(packet, end);
	case bpf_htons(ETH_P_IPV6):
		return ipv6(packet, end, vlan);
	default:
		return TO_SOCKET;
	}
}

SEC("xdp")
int tidegate_xdp(struct xdp_md *ctx)
{
	void *data = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	struct tag beside = tag_beside(ctx);
	struct ethhdr *eth = data;
	__u32 decided = TO_SOCKET;
	int action;

	if (!beside.protocol) {
		action = express(ctx);
		if (action)
			return action;
	}
	if ((void *)(eth + 1) <= end)
		decided = decide(eth, end, beside);
	if (decided == TO_SOCKET || (decided == PASS_LOCAL && is_translated(ctx)))
		return to_socket(ctx, beside);
	count(decided);
	return XDP_PASS;
}

// The filter of a packet socket on the same interface (src/program/bypass.rs). Counts the frames that reach the kernel's stack,
// and queues none. Oversized frames are left out, because some drivers skip XDP for a frame that spans several buffers.
SEC("socket")
int tidegate_stack(struct __sk_buff *skb)
{
	if (skb->len <= ETH_FRAME_LEN + sizeof(struct tag))
		count(REACHED_STACK);
	return 0;
}

// The kernel does not know "Apache-2.0 OR GPL-2.0-only".
char _license[] SEC("license") = "GPL";
