// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The memory that the XDP fast path shares with the engines. dataplane/src/fastpath/memory.rs and marks.rs
// define the same layout in 64-bit words.

// A bucket of the index has two cache lines with this many entries each.
#define BUCKET_LINE_ENTRIES 8
#define FASTPATH_PORTS 65
// Slots per interface in `express_out`. It must match src/fastpath.rs and redirect_drops.bpf.c.
#define EGRESS_DEVICES_MAX 16
// Layout of `direction_state.traffic`: the packet count starts at this bit, and the byte count is below it.
#define PACKET_COUNT_SHIFT 38
// Bits of `next_hop.packed`.
#define WINDOW_SCALE_MASK 0x0f
#define PARTIAL_CHECKSUM_FLAG 0x10
// These apply to the whole entry, and are stored with the original direction's next hop.
#define NAT_FLAG 0x20
#define FINS_TO_ENGINE_FLAG 0x40
#define ONE_SIDED_FLAG 0x80
// With NAT_FLAG, one of these marks an entry that has a `union translation`. They are stored with the reply's next hop.
#define NAT64_FLAG 0x20
#define SOURCE_PREFIX_FLAG 0x40
#define DESTINATION_PREFIX_FLAG 0x80
#define TRANSLATION_FLAGS (NAT64_FLAG | SOURCE_PREFIX_FLAG | DESTINATION_PREFIX_FLAG)
// Bits of `direction_state.phase`. They must match `phase` in dataplane/src/session/tcp/fastpath.rs.
#define HANDSHAKE_ACK_PENDING 1
#define SENT_FIN 2
#define ACKED_FIN 4
// The `direction_state.mtu` of a direction that stays in the engine because some of its packets need it. No packet fits it.
#define MTU_ONLY_ENGINE 1
// Set in `direction_state.mtu` if the TC program sends all packets of the direction into the internal pair.
#define MTU_VIA_PAIR_FLAG 0x8000
// Number of fast-path entries per group of dirty marks (see `struct dirty_marks`), and of groups per page.
#define MARKS_PER_GROUP 64

struct ip_address {
	__u64 high, low;
};

struct direction_state {
	__u64 traffic;
	__u32 last_seen_ms;
	__u32 next_seq, ack, window_edge, max_window;
	// Progress of this direction in opening or closing the connection, or 0 while it is established.
	__u16 phase;
	// The longest IP packet that may arrive. With NAT64, that is not the MTU of the egress.
	__u16 mtu;
};

struct next_hop {
	__u8 mac[ETH_ALEN];
	// The egress interface's port id + 1.
	__u8 port;
	__u8 packed;
};

// The fast-path entry of one session. An IPv4 address uses only `low`. For IPv4 NAT, `src.high` holds
// both translated addresses of the original direction, and `dst.high` holds both translated ports.
struct fastpath_entry {
	struct ip_address src, dst;
	// The source port and then the destination port, as in the header.
	__u32 ports;
	__u8 protocol, shard;
	// The port id + 1 on which each direction arrives, or 0 if the direction is not offloaded.
	__u8 ingress_ports[2];
	__u32 generation, idle_timeout_ms;
	struct next_hop next_hops[2];
	struct direction_state directions[2];
};

_Static_assert(sizeof(struct fastpath_entry) == 128, "two cache lines");

static __always_inline __u32 entry_flags(const struct fastpath_entry *entry)
{
	return entry->next_hops[0].packed;
}

// How the original direction of a translated IPv6 session leaves. An entry has no room for this.
union translation {
	// NAT64
	struct {
		__be32 src, dst, ports;
	};
	// Prefix translation: the address that replaces the source or the destination.
	struct ip_address address;
};

struct shard_control {
	__u64 lease_ns;
	__u32 generation, now_ms;
	// Added to the index of one of this shard's fast-path entries to get the index of its dirty mark, which
	// flags a change of TCP phase.
	__u32 marks_offset;
	// Always 0, which the verifier cannot know.
	__u64 zero;
	__u64 padding[4];
};

// A page of dirty marks: the entries whose TCP phase has changed, and the groups that contain such an entry.
// Each mark is a byte, so that CPUs can set marks without a lock.
struct dirty_marks {
	__u8 groups[MARKS_PER_GROUP];
	__u8 entries[MARKS_PER_GROUP * MARKS_PER_GROUP];
};

struct bucket {
	__u64 lines[2][BUCKET_LINE_ENTRIES];
};

// An interface's MAC address, VLAN ID and number of egress devices.
union port_link {
	struct {
		__u8 mac[ETH_ALEN];
		// Bits 0-11: the VLAN ID; bits 12-15: the number of egress devices - 1. Read it through the accessors.
		__be16 packed;
	};
	__u64 word;
};

// Returns the interface's VLAN ID, or 0 if the interface is untagged.
static __always_inline __be16 link_vlan(const union port_link *link)
{
	return link->packed & bpf_htons(VLAN_ID_MASK);
}

// Returns the number of devices that transmit for the interface, which exceeds 1 only on a bond.
static __always_inline __u32 link_device_count(const union port_link *link)
{
	return (bpf_ntohs(link->packed) >> 12) + 1;
}

// The programs on all interfaces share the following maps. src/fastpath.rs creates them with their real sizes.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct bucket);
} express_index SEC(".maps");

// The number of items in each bucket, one byte each.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} express_sizes SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct fastpath_entry);
} express_lanes SEC(".maps");

// Indexed like `express_lanes`.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, union translation);
} express_nat6 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct shard_control);
} express_shards SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct dirty_marks);
} express_marks SEC(".maps");

// The `port_link` of each interface, indexed by port id + 1. Zero disables fast-path transmission on the
// interface.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, FASTPATH_PORTS);
	__type(key, __u32);
	__type(value, union port_link);
} express_macs SEC(".maps");

// The egress devices of each interface, from slot (port id + 1) * EGRESS_DEVICES_MAX on.
struct {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(max_entries, FASTPATH_PORTS * EGRESS_DEVICES_MAX);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_devmap_val));
} express_out SEC(".maps");

// Nonzero for each interface whose packets may wait in a qdisc, indexed by port id + 1.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, FASTPATH_PORTS);
	__type(key, __u32);
	__type(value, __u64);
} express_qdiscs SEC(".maps");

// Nonzero for each interface that transmits redirected multi-buffer frames, indexed by port id + 1.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, FASTPATH_PORTS);
	__type(key, __u32);
	__type(value, __u64);
} express_jumbo SEC(".maps");

static __always_inline int is_set_for_port(void *map, __u32 port)
{
	const __u64 *word = bpf_map_lookup_elem(map, &port);

	return word && *word;
}
