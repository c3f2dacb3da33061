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
// MULTI_BUFFER selects a build that reads frames correctly if they span several buffers, which requires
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

#if defined(FASTPATH) || defined(VLAN_METADATA)
#define MULTI_BUFFER
#endif

#define QUEUES_MAX 256
#define LOCAL_MAX 65536
#define VIRTUAL_MAX 512
#define VLAN_ID_MASK 0x0fff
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
	// Nonzero if NAT also translates to this node's own addresses.
	__u8 nat_uses_local_addresses;
	// Nonzero on a bond member that must not receive transit traffic.
	__u8 drops_transit;
	// Nonzero if oversized unicast IP frames go to the socket truncated, so that the engine can report the MTU.
	__u8 truncates_oversized;
	__u8 padding[5];
	// A bitmap of the VLANs that are exempt from `nat_uses_local_addresses`. VLAN 0 means untagged.
	__u8 vlans_without_nat[(VLAN_ID_MASK + 1) / 8];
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

static __always_inline __u32 first_buffer_len(struct xdp_md *ctx)
{
	__u32 length = ctx->data_end - ctx->data;

	// The barrier stops the compiler from adding other terms to one of the pointers, which the verifier forbids.
	asm volatile("" : "+r"(length));
	return length;
}

// Returns the length of the frame, including the parts in further buffers.
static __always_inline __u32 frame_len(struct xdp_md *ctx)
{
#ifdef MULTI_BUFFER
	return bpf_xdp_get_buff_len(ctx);
#else
	return first_buffer_len(ctx);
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

#include "classify.h"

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

SEC("xdp")
int tidegate_xdp(struct xdp_md *ctx)
{
	int action = run_fastpath(ctx);
	struct vlan_tag stripped;
	__u32 class;

	if (action)
		return action;
	// The fast path reads the tag separately. If the value were kept across the fast path, the verifier would
	// verify that code once for tagged frames and once for untagged frames.
	stripped = stripped_vlan_tag(ctx);
	class = classify(ctx, stripped);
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
