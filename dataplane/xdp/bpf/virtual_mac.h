// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Accepts frames for the virtual MAC addresses of this node's active groups
// (docs/internals/virtual-addresses.md#virtual-mac-addresses).

// These two must match src/program/virtual_macs.rs. VLAN 0 means untagged.
struct virtual_mac_key {
	__u8 mac[ETH_ALEN];
	__u16 vlan;
} __attribute__((aligned(4)));

struct virtual_mac_lease {
	__u64 expires_ns;
	__u8 own_mac[ETH_ALEN];
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, VIRTUAL_MAX);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct virtual_mac_key);
	__type(value, struct virtual_mac_lease);
} virtual_macs SEC(".maps");

static __always_inline __u32 mac_differs(const __u8 *a, const __u8 *b)
{
	return (*(__u32 *)a ^ *(__u32 *)b) | (*(__u16 *)(a + 4) ^ *(__u16 *)(b + 4));
}

// Returns this node's lease for `mac` in the VLAN, which may have expired, or 0.
static __always_inline const struct virtual_mac_lease *find_virtual_mac(const __u8 *mac, __u32 vlan)
{
	struct virtual_mac_key key = { .vlan = vlan };

	*(__u32 *)key.mac = *(__u32 *)mac;
	*(__u16 *)(key.mac + 4) = *(__u16 *)(mac + 4);
	return bpf_map_lookup_elem(&virtual_macs, &key);
}

static __always_inline __u64 read_clock_ns(void)
{
#ifdef FASTPATH
	return bpf_ktime_get_coarse_ns();
#else
	// The basic builds also load on kernels without the coarse clock.
	return bpf_ktime_get_ns();
#endif
}

// Addresses a frame for an accepted virtual MAC address to the interface, so that the kernel and the workers see an
// ordinary frame. Invalidates all packet pointers.
static __always_inline void accept_virtual_mac(hook_context *ctx, const struct port_config *config)
{
	struct {
		__u8 destination[ETH_ALEN], source[ETH_ALEN];
		struct vlan_tag tag;
	} __attribute__((aligned(4))) header;
	const struct virtual_mac_lease *lease;
	struct vlan_tag tag;

	if (!config || !config->has_virtual_macs || load_bytes(ctx, 0, &header, sizeof(header)))
		return;
	tag = stripped_vlan_tag(ctx);
	if (!tag.protocol && header.tag.protocol == bpf_htons(ETH_P_8021Q))
		tag = header.tag;
	lease = find_virtual_mac(header.destination, bpf_ntohs(tag.tci) & VLAN_ID_MASK);
	if (lease && lease->expires_ns > read_clock_ns()) {
		__builtin_memcpy(header.destination, lease->own_mac, ETH_ALEN);
		address_to_host(ctx, header.destination);
	}
}
