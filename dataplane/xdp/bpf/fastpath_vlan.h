// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Finds a frame's ingress interface for the fast path. The result must match that of src/worker/segments.rs.

// Returns the position of a frame's first VLAN tag. In an untagged frame, `protocol` is the EtherType.
static __always_inline struct vlan_tag *tag_position(struct ethhdr *eth)
{
	return (void *)eth + 2 * ETH_ALEN;
}

// Returns the length of the 802.1Q tag in the frame, or 0 if there is none. The computation is branchless, so
// that the verifier cannot predict the result and verifies the following code only once.
static __always_inline __u64 frame_tag_len(struct ethhdr *eth)
{
	// Read the field again, because the verifier knows the value of a register that has been compared.
	__u64 difference = ((const volatile struct vlan_tag *)tag_position(eth))->protocol ^ bpf_htons(ETH_P_8021Q);

	asm volatile("" : "+r"(difference));
	return (difference - 1) >> 61 & sizeof(struct vlan_tag);
}

// For a virtual MAC address, also stores the end of its lease. The caller checks that later, with the clock read that it
// needs anyway. An earlier read would slow down every frame.
static __always_inline int is_for_interface(struct ethhdr *eth, const __u8 *own_mac, __u32 vlan,
					    const struct port_config *config, __u64 *expires_ns)
{
	const struct virtual_mac_lease *lease;

	if (__builtin_expect(!mac_differs(eth->h_dest, own_mac), 1))
		return 1;
	if (!config->has_virtual_macs)
		return 0;
	if (!(mac_differs(eth->h_dest, config->first_virtual_mac.mac) | (vlan ^ config->first_virtual_mac.vlan)))
		*expires_ns = config->first_virtual_mac.expires_ns;
	else if ((lease = find_virtual_mac(eth->h_dest, vlan)))
		*expires_ns = lease->expires_ns;
	return !!*expires_ns;
}

// Returns the port id + 1 of the interface that the frame is addressed to, or 0 if the frame must take the slow
// path. `stripped` is the tag in the frame's metadata. The caller must check that the frame is long enough for
// a tag, and must reject a second tag in the frame.
static __always_inline __u32 find_ingress_port(struct ethhdr *eth, struct vlan_tag stripped,
					       const struct port_config *config, __u64 *expires_ns)
{
	struct vlan_tag tag = stripped;
	const union port_link *link;
	__u32 vlan, port, *entry;

	if (tag_position(eth)->protocol == bpf_htons(ETH_P_8021Q)) {
		if (stripped.protocol)
			return 0;
		tag = *tag_position(eth);
	} else if (!stripped.protocol) {
		return is_for_interface(eth, config->mac, 0, config, expires_ns) ? config->fastpath_port : 0;
	}
	vlan = bpf_ntohs(tag.tci) & VLAN_ID_MASK;
	entry = bpf_map_lookup_elem(&vlan_ports, &vlan);
	if (tag.protocol != bpf_htons(ETH_P_8021Q) || !entry)
		return 0;
	port = *entry;
	link = bpf_map_lookup_elem(&express_macs, &port);
	if (!link || link_vlan(link) != (tag.tci & bpf_htons(VLAN_ID_MASK)))
		return 0;
	return is_for_interface(eth, link->mac, vlan, config, expires_ns) ? port : 0;
}
