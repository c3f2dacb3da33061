// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// How classify.h and fastpath.h access a frame at the XDP hook. hook_tc.h defines the same names.

typedef struct xdp_md hook_context;

#define HOOK_DROP XDP_DROP
// The number of 512-byte blocks in the longest packet that the fast path sums in place.
#define CHECKSUM_BLOCKS_MAX 7
// True if the hook runs before the internal pair.
#define HOOK_FEEDS_PAIR 0

static __always_inline void *frame_start(struct xdp_md *ctx)
{
	return (void *)(long)ctx->data;
}

static __always_inline void *frame_end(struct xdp_md *ctx)
{
	return (void *)(long)ctx->data_end;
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

// Inserts `growth` bytes behind the MAC addresses, or removes them if it is negative. Invalidates all packet pointers, and
// returns the frame's new start, where a VLAN tag can be written too. Returns 0 on failure.
static __always_inline void *resize_behind_macs(struct xdp_md *ctx, int growth)
{
	__u32 addresses[2 * ETH_ALEN / sizeof(__u32)];
	__u32 *data = frame_start(ctx);

	if (!in_bounds(data, sizeof(addresses), frame_end(ctx)))
		return 0;
	__builtin_memcpy(addresses, data, sizeof(addresses));
	if (growth && bpf_xdp_adjust_head(ctx, -growth))
		return 0;
	data = frame_start(ctx);
	if (!in_bounds(data, sizeof(addresses) + sizeof(struct vlan_tag), frame_end(ctx)))
		return 0;
	__builtin_memcpy(data, addresses, sizeof(addresses));
	return data;
}

// Replaces the frame's tag of `old_tag_len` bytes with a tag for `vlan`, or with none if `vlan` is 0. The new
// tag has priority 0. Invalidates all packet pointers, and returns 0 on success.
static __always_inline int replace_vlan_tag(struct xdp_md *ctx, __u32 old_tag_len, __be16 vlan)
{
	struct vlan_tag tag = { bpf_htons(ETH_P_8021Q), vlan };
	void *data;

	if (!(old_tag_len | vlan))
		return 0;
	data = resize_behind_macs(ctx, (vlan ? sizeof(tag) : 0) - old_tag_len);
	if (data && vlan)
		*(struct vlan_tag *)(data + 2 * ETH_ALEN) = tag;
	return !data;
}

// Makes room for the IP header of the other family, which is `growth` bytes longer. The caller must write that header,
// the EtherType and the tag. Invalidates all packet pointers, and returns 0 on success.
static __always_inline int resize_ip_header(struct xdp_md *ctx, int growth)
{
	return !resize_behind_macs(ctx, growth);
}

#ifdef MULTI_BUFFER
static __always_inline long load_bytes(struct xdp_md *ctx, __u32 offset, void *to, __u32 length)
{
	return bpf_xdp_load_bytes(ctx, offset, to, length);
}

// Makes the frame one for this node, whose MAC address is `own_mac`. Invalidates all packet pointers.
static __always_inline void address_to_host(struct xdp_md *ctx, __u8 *own_mac)
{
	bpf_xdp_store_bytes(ctx, 0, own_mac, ETH_ALEN);
}
#else
// `offset` and `length` must be constants.
static __always_inline long load_bytes(struct xdp_md *ctx, __u32 offset, void *to, __u32 length)
{
	void *data = (void *)(long)ctx->data;

	if (!in_bounds(data, offset + length, (void *)(long)ctx->data_end))
		return -1;
	__builtin_memcpy(to, data + offset, length);
	return 0;
}

static __always_inline void address_to_host(struct xdp_md *ctx, __u8 *own_mac)
{
	void *data = (void *)(long)ctx->data;

	if (in_bounds(data, ETH_ALEN, (void *)(long)ctx->data_end))
		__builtin_memcpy(data, own_mac, ETH_ALEN);
}
#endif

// Returns how many of a frame's `length` bytes are beyond its first buffer. That matters only at the XDP hook.
static __always_inline __u32 further_buffers_len(struct xdp_md *ctx, __u32 length)
{
	return length - first_buffer_len(ctx);
}

// Returns the payload length of each segment of a GSO packet, or 0 for a single packet.
static __always_inline __u32 gso_size(struct xdp_md *ctx)
{
	return 0;
}

// Returns true if a GSO packet with a UDP header is a series of datagrams, and not a tunnel's packet.
static __always_inline int is_datagram_series(struct xdp_md *ctx)
{
	return 0;
}

// Returns `value`. At the TC hook, the verifier then knows nothing about it, and verifies the following code once
// instead of once for each case. Without this, Linux 6.1 needs three quarters of its limit for the TC program.
static __always_inline __u32 opaque(struct xdp_md *ctx, __u32 value)
{
	return value;
}

// Returns true if the kernel will complete a checksum of the packet when it transmits it.
static __always_inline int kernel_completes_checksum(struct xdp_md *ctx)
{
	return 0;
}

// Returns true if the NIC or GRO has verified the packet's outermost TCP or UDP checksum.
static __always_inline int is_checksum_verified(struct xdp_md *ctx)
{
	return 0;
}

// Adjusts the TCP or UDP checksum for changes of the addresses and the ports (RFC 1624 equation 3). A zero UDP
// checksum means that there is none. Invalidates all packet pointers, and returns 0 on success.
static __always_inline int adjust_l4_checksum(struct xdp_md *ctx, __be16 *checksum, int is_udp, __u64 address_delta,
					      __u64 port_delta)
{
	__be16 sum = ~fold((__u16)~*checksum + address_delta + port_delta);

	if (*checksum || !is_udp)
		*checksum = !sum && is_udp ? 0xffff : sum;
	return 0;
}

// Keeps the NIC's sum of the whole packet valid after bytes were replaced. A receiver on this machine may use it.
static __always_inline void update_packet_sum(struct xdp_md *ctx, __u64 old_sum, __u64 new_sum)
{
}

static __always_inline void decrement_hop_limit(struct xdp_md *ctx, struct ipv6hdr *ip)
{
	ip->hop_limit--;
}

// Returns the action that sends the frame to the device in a devmap's slot, or drops it if the slot is empty.
static __always_inline int redirect_to_slot(void *devices, __u32 slot)
{
	return bpf_redirect_map(devices, slot, XDP_DROP);
}
