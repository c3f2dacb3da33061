// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// How classify.h and fastpath.h access a packet at the TC hook. hook_xdp.h documents the names.
#include <linux/errno.h>
#include <linux/pkt_cls.h>

// The kernel does not export this error code.
#define ENOTSUPP 524

typedef struct __sk_buff hook_context;

#define MULTI_BUFFER
#define HOOK_DROP TC_ACT_SHOT
#define CHECKSUM_BLOCKS_MAX 18
#define HOOK_FEEDS_PAIR 1

// The barrier stops the compiler from keeping a pointer to a field of the context, which the verifier forbids.
static __always_inline struct __sk_buff *fields(struct __sk_buff *skb)
{
	asm volatile("" : "+r"(skb));
	return skb;
}

static __always_inline void *frame_start(struct __sk_buff *skb)
{
	return (void *)(long)fields(skb)->data;
}

static __always_inline void *frame_end(struct __sk_buff *skb)
{
	return (void *)(long)fields(skb)->data_end;
}

static __always_inline __u32 first_buffer_len(struct __sk_buff *skb)
{
	__u32 length = fields(skb)->data_end - fields(skb)->data;

	asm volatile("" : "+r"(length));
	return length;
}

static __always_inline __u32 frame_len(struct __sk_buff *skb)
{
	return fields(skb)->len;
}

// The kernel has moved the outer tag of every frame into the metadata.
static __always_inline struct vlan_tag stripped_vlan_tag(struct __sk_buff *skb)
{
	if (!fields(skb)->vlan_present)
		return (struct vlan_tag){};
	return (struct vlan_tag){ fields(skb)->vlan_proto, bpf_htons(fields(skb)->vlan_tci) };
}

static __always_inline int replace_vlan_tag(struct __sk_buff *skb, __u32 old_tag_len, __be16 vlan)
{
	return (fields(skb)->vlan_present && bpf_skb_vlan_pop(skb)) ||
	       (vlan && bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), bpf_ntohs(vlan)));
}

// The helper also changes the type of a GSO packet, and keeps the length of its segments' payload.
static __always_inline int resize_ip_header(struct __sk_buff *skb, int growth)
{
	return bpf_skb_change_proto(skb, bpf_htons(growth > 0 ? ETH_P_IPV6 : ETH_P_IP), 0) != 0;
}

static __always_inline long load_bytes(struct __sk_buff *skb, __u32 offset, void *to, __u32 length)
{
	return bpf_skb_load_bytes(skb, offset, to, length);
}

static __always_inline void address_to_host(struct __sk_buff *skb, __u8 *own_mac)
{
	if (!bpf_skb_store_bytes(skb, 0, own_mac, ETH_ALEN, 0))
		bpf_skb_change_type(skb, PACKET_HOST);
}

static __always_inline __u32 further_buffers_len(struct __sk_buff *skb, __u32 length)
{
	return 0;
}

static __always_inline __u32 gso_size(struct __sk_buff *skb)
{
	return fields(skb)->gso_size;
}

// Records the answer for `is_datagram_series`. No field has it, but `bpf_skb_adjust_room` checks the GSO type, then
// for a tunnel, and only then refuses a header that does not fit. Invalidates all packet pointers.
static __always_inline void probe_gso_type(struct __sk_buff *skb)
{
	const __u64 impossible = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L2(1);
	// Only TCP passes the first check without BPF_F_ADJ_ROOM_FIXED_GSO, and only UDP passes it too with that flag.
	int is_series = (int)bpf_skb_adjust_room(skb, 0, BPF_ADJ_ROOM_MAC, impossible) == -ENOTSUPP &&
			(int)bpf_skb_adjust_room(skb, 0, BPF_ADJ_ROOM_MAC, impossible | BPF_F_ADJ_ROOM_FIXED_GSO) == -EINVAL;

	fields(skb)->cb[1] = is_series;
}

static __always_inline int is_datagram_series(struct __sk_buff *skb)
{
	return fields(skb)->cb[1];
}

static __always_inline __u32 opaque(struct __sk_buff *skb, __u32 value)
{
	asm volatile("*(u32 *)(%1 + %2) = %0; %0 = *(u32 *)(%1 + %2)"
		     : "+w"(value)
		     : "r"(skb), "i"(__builtin_offsetof(struct __sk_buff, cb[2])));
	return value;
}

enum checksum_state { CHECKSUM_UNVERIFIED, CHECKSUM_PARTIAL, CHECKSUM_VERIFIED };

// Records the packet's `checksum_state`. No field has it, but `bpf_l4_csum_replace` ignores a change outside the
// pseudo-header exactly if the checksum is partial. Invalidates all packet pointers, and returns 0 on success.
static __always_inline int probe_checksum_state(struct __sk_buff *skb)
{
	__u16 before, *word;

	if ((int)bpf_csum_level(skb, BPF_CSUM_LEVEL_QUERY) >= 0) {
		fields(skb)->cb[0] = CHECKSUM_VERIFIED;
		return 0;
	}
	word = (void *)(long)fields(skb)->data;
	if (!in_bounds(word, sizeof(*word), (void *)(long)fields(skb)->data_end))
		return -1;
	before = *word;
	if (bpf_l4_csum_replace(skb, 0, 0, 1, sizeof(*word)))
		return -1;
	word = (void *)(long)fields(skb)->data;
	if (!in_bounds(word, sizeof(*word), (void *)(long)fields(skb)->data_end))
		return -1;
	fields(skb)->cb[0] = *word == before ? CHECKSUM_PARTIAL : CHECKSUM_UNVERIFIED;
	*word = before;
	return 0;
}

static __always_inline int kernel_completes_checksum(struct __sk_buff *skb)
{
	return fields(skb)->cb[0] == CHECKSUM_PARTIAL;
}

static __always_inline int is_checksum_verified(struct __sk_buff *skb)
{
	return fields(skb)->cb[0] == CHECKSUM_VERIFIED;
}

// The helper knows whether the checksum is partial, and keeps a sum from the NIC valid.
static __always_inline int adjust_l4_checksum(struct __sk_buff *skb, __be16 *checksum, int is_udp, __u64 address_delta,
					      __u64 port_delta)
{
	__u32 offset = (void *)checksum - (void *)(long)fields(skb)->data;
	__u64 flags = sizeof(*checksum) | (is_udp ? BPF_F_MARK_MANGLED_0 : 0);

	// A verified checksum comes without such a sum, so one call serves.
	if (is_checksum_verified(skb))
		address_delta += port_delta;
	if (bpf_l4_csum_replace(skb, offset, 0, fold(address_delta), flags | BPF_F_PSEUDO_HDR))
		return -1;
	// A partial checksum does not cover the ports. Their delta is all ones if NAT keeps them.
	if (is_checksum_verified(skb) || kernel_completes_checksum(skb) || port_delta == ~0U)
		return 0;
	return bpf_l4_csum_replace(skb, offset, 0, fold(port_delta), flags) != 0;
}

static __always_inline void update_packet_sum(struct __sk_buff *skb, __u64 old_sum, __u64 new_sum)
{
	bpf_csum_update(skb, (__u16)~fold(old_sum) + fold(new_sum));
}

static __always_inline void decrement_hop_limit(struct __sk_buff *skb, struct ipv6hdr *ip)
{
	ip->hop_limit--;
	update_packet_sum(skb, bpf_htons(1), 0);
}

static __always_inline int redirect_to_slot(void *devices, __u32 slot)
{
	const struct bpf_devmap_val *device = bpf_map_lookup_elem(devices, &slot);

	return device ? bpf_redirect(device->ifindex, 0) : TC_ACT_SHOT;
}

// Returns true if the packet still counts towards the send buffer of a socket on this machine.
static __always_inline int has_sender(struct __sk_buff *skb)
{
	return fields(skb)->sk != 0;
}

// A packet that waits in a qdisc would use up its socket's send buffer, so one congested class would block all of
// that socket's traffic. A clone belongs to no socket.
static __always_inline int redirect_clone_to_slot(struct __sk_buff *skb, void *devices, __u32 slot)
{
	const struct bpf_devmap_val *device = bpf_map_lookup_elem(devices, &slot);

	if (device)
		bpf_clone_redirect(skb, device->ifindex, 0);
	return TC_ACT_SHOT;
}
