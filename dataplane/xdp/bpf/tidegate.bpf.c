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
#if defined(FASTPATH) || defined(VLAN_METADATA)
#define MULTI_BUFFER
#endif

#include "port.h"
#include "hook_xdp.h"
#include "classify.h"
#include "virtual_mac.h"

#ifdef FASTPATH
#include "fastpath.h"
#else
static __always_inline int run_fastpath(struct xdp_md *ctx, const struct port_config *config)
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
	return length > MIN_BUFFER_CAPACITY && length > config->frame_capacity ? DROP_TOO_LARGE : 0;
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

// Redirects a frame to the AF_XDP socket, unless it must be dropped. Besides transit traffic,
// the socket gets malformed and unsupported frames, so that the engine can count them with a specific drop
// reason.
static __always_inline int redirect_to_socket(struct xdp_md *ctx, const struct port_config *config,
					      struct vlan_tag stripped)
{
	__u32 length = frame_len(ctx);
	__u32 drop_reason = socket_drop_reason(ctx, config, stripped, length);
	long action = XDP_DROP;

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
	__u32 zero = 0, class;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);
	int action = run_fastpath(ctx, config);
	struct vlan_tag stripped;

	if (action)
		return action;
	accept_virtual_mac(ctx, config);
	// The fast path reads the tag separately. If the value were kept across the fast path, the verifier would
	// verify that code once for tagged frames and once for untagged frames.
	stripped = stripped_vlan_tag(ctx);
	// The internal pair receives only what tc.bpf.c has classified for the sockets.
	class = config && config->pair_frame_len ? TO_SOCKET : classify(ctx, stripped);
	if (class == TO_SOCKET)
		return redirect_to_socket(ctx, config, stripped);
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
