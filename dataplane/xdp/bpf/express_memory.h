// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The memory that the XDP fast path shares with the engines. dataplane/src/express/memory.rs and marks.rs
// define the same layout in 64-bit words.

#define BUCKET_ENTRIES 8
#define EXPRESS_PORTS 65
// Layout of `wing.traffic`: the packet count starts at this bit, and the byte count is below it.
#define PACKETS_AT 38
// Flag in `lane.ways[1].rest`: the session has a NAT mapping.
#define TRANSLATED 0x0400
// Flag in `lane.ways[1].rest`: FINs take the slow path.
#define NO_FINS 0x0800
// Bits of `wing.phase`. They must match `phase` in dataplane/src/session/tcp/plain.rs.
#define OWES_ACK 1
#define SENT_FIN 2
#define ACKED_FIN 4
// Number of fast-path entries per group of dirty marks (see `struct marks`), and of groups per page.
#define MARKS 64

struct end {
	__u64 high, low;
};

struct wing {
	__u64 traffic;
	__u32 seen_ms;
	__u32 sent, acked, edge, window;
	// Progress of this direction in opening or closing the connection, or 0 while it is established.
	__u32 phase;
};

// The fast-path entry of one session. An IPv4 address uses only `low`. For a NAT session, `from.high` holds
// both translated addresses of the original direction, and `to.high` holds both translated ports.
struct lane {
	struct end from, to;
	__be16 from_port, to_port;
	__u8 protocol, shard;
	__u8 ports[2];
	__u32 stamp, idle_ms;
	struct {
		__u8 mac[ETH_ALEN];
		// Packed to keep the entry within two cache lines.
		// - ways[0]: the MTU for both directions.
		// - ways[1]: bits 0-3 and 4-7: TCP window scale, original and reply; bits 8-9: partial checksums allowed,
		//   per direction; bit 10: TRANSLATED; bit 11: NO_FINS.
		__u16 rest;
	} ways[2];
	struct wing wings[2];
};

_Static_assert(sizeof(struct lane) == 128, "two cache lines");

struct shard {
	__u64 lease_ns;
	__u32 stamp, now_ms;
	// Added to the index of one of this shard's fast-path entries to get the index of its dirty mark, which
	// flags a change of TCP phase.
	__u32 marks_offset;
	__u32 spare[11];
};

// A page of dirty marks: the entries whose TCP phase has changed, and the groups that contain such an entry.
// Each mark is a byte, so that CPUs can set marks without a lock.
struct marks {
	__u8 groups[MARKS];
	__u8 lanes[MARKS * MARKS];
};

struct bucket {
	__u64 entries[BUCKET_ENTRIES];
};

// The programs on all interfaces share the following maps. src/express.rs creates them with their real sizes.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct bucket);
} express_index SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct lane);
} express_lanes SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct shard);
} express_shards SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct marks);
} express_marks SEC(".maps");

// The MAC address of each interface, indexed by port id + 1. Zero disables fast-path transmission on the
// interface.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, EXPRESS_PORTS);
	__type(key, __u32);
	__type(value, __u64);
} express_macs SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(max_entries, EXPRESS_PORTS);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_devmap_val));
} express_out SEC(".maps");

// Returns true if `bytes` bytes at `at` are within the packet. The barrier stops the compiler from doing
// arithmetic on `end`, which the verifier forbids.
static __always_inline int is_there(void *at, __u32 bytes, void *end)
{
	void *behind = at + bytes;

	asm volatile("" : "+r"(behind));
	return behind <= end;
}
