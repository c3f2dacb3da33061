// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The programs of TC mode (docs/internals/packet-path.md#tc-mode). `tidegate_cut` takes the place of the XDP program
// on the interface, and keeps the invariant of tidegate.bpf.c. The others run on the internal pair,
// apart from `tidegate_host`.
#include "port.h"
#include "hook_tc.h"
#include "classify.h"
#include "virtual_mac.h"

// Ethernet, IPv4 and UDP.
#define SHORTEST_HEADERS_LEN 42
// The `gso_size` of an SCTP packet, whose segments have different lengths.
#define GSO_BY_FRAGS 0xffff

// Returns the length of a single frame, or the least length of the first segment of a GSO packet.
static __always_inline __u32 segment_len(struct __sk_buff *skb)
{
	return gso_size(skb) ? gso_size(skb) + SHORTEST_HEADERS_LEN : frame_len(skb);
}

// A frame for a VLAN with its own MAC address has this type too, but is tagged.
static __always_inline int is_bridged_to_other_host(struct __sk_buff *skb, const struct port_config *config)
{
	return fields(skb)->pkt_type == PACKET_OTHERHOST && config->is_bridge && !fields(skb)->vlan_present;
}

#ifdef FASTPATH
#include "fastpath.h"

// Ethernet, IPv6, and TCP with all options.
#define LONGEST_HEADERS_LEN 114

// Makes the bytes readable that the fast path needs, and runs it.
static __always_inline int try_fastpath(struct __sk_buff *skb, const struct port_config *config)
{
	__u32 length = frame_len(skb);

	if (segment_len(skb) > config->frame_capacity || probe_checksum_state(skb))
		return 0;
	if (gso_size(skb))
		probe_gso_type(skb);
	if (first_buffer_len(skb) < length) {
		if (!kernel_completes_checksum(skb) && !gso_size(skb))
			bpf_skb_pull_data(skb, length);
		// Senders and GRO put all headers into the first buffer. A driver may put none there.
		else if (first_buffer_len(skb) < SHORTEST_HEADERS_LEN)
			bpf_skb_pull_data(skb, length < LONGEST_HEADERS_LEN ? length : LONGEST_HEADERS_LEN);
	}
	return run_fastpath(fields(skb), config);
}
#else
static __always_inline int try_fastpath(struct __sk_buff *skb, const struct port_config *config)
{
	return 0;
}
#endif

static __always_inline int redirect_to_pair(struct __sk_buff *skb, const struct port_config *config)
{
	int action;

	if (is_bridged_to_other_host(skb, config)) {
		count(DROP_OTHER_HOST);
		return TC_ACT_SHOT;
	}
	if (segment_len(skb) > config->pair_frame_len && gso_size(skb) != GSO_BY_FRAGS) {
		count(DROP_TOO_LARGE);
		return TC_ACT_SHOT;
	}
	action = redirect_to_slot(&cutter, LINK_TO_PAIR);
	if (action != TC_ACT_REDIRECT)
		count(DROP_NO_SOCKET);
	else if (gso_size(skb))
		count(PASS_TO_SEGMENTER);
	return action;
}

SEC("classifier")
int tidegate_cut(struct __sk_buff *skb)
{
	__u32 zero = 0, class;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);
	int action;

	if (!config)
		return TC_ACT_SHOT;
	// The copy of the node's own multicast or broadcast for its local listeners.
	if (skb->pkt_type == PACKET_LOOPBACK)
		return TC_ACT_UNSPEC;
	action = try_fastpath(skb, config);
	if (action)
		return action;
	accept_virtual_mac(skb, config);
	class = classify(fields(skb), stripped_vlan_tag(skb));
	if (class == TO_SOCKET)
		return redirect_to_pair(skb, config);
	count(class);
	return TC_ACT_UNSPEC;
}

// Sends what the workers and the XDP programs have transmitted into the pair out of the interface.
SEC("classifier")
int tidegate_out(struct __sk_buff *skb)
{
	return has_sender(skb) ? redirect_clone_to_slot(skb, &cutter, LINK_TO_INTERFACE) :
				 redirect_to_slot(&cutter, LINK_TO_INTERFACE);
}

// Drops what the kernel or a program such as lldpd sends on the inner end. AF_XDP and XDP skip this hook.
SEC("classifier")
int tidegate_mute(struct __sk_buff *skb)
{
	return TC_ACT_SHOT;
}

// Runs after the XDP program on a veth, which keeps the packet type of a frame that the program has readdressed.
SEC("classifier")
int tidegate_host(struct __sk_buff *skb)
{
	__u8 destination[ETH_ALEN] __attribute__((aligned(4)));
	__u32 zero = 0;
	const struct port_config *config = bpf_map_lookup_elem(&sockets, &zero);

	if (config && skb->pkt_type == PACKET_OTHERHOST && !load_bytes(skb, 0, destination, ETH_ALEN) &&
	    !mac_differs(destination, config->mac))
		bpf_skb_change_type(skb, PACKET_HOST);
	return TC_ACT_UNSPEC;
}

char _license[] SEC("license") = "GPL";
