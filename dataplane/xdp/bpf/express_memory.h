// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// What the express lane shares with the engines. dataplane/src/express/memory.rs and marks.rs have the same layout in words.

#define BUCKET_ENTRIES 8
#define EXPRESS_PORTS 65
// In the first word of a wing: packets from this bit on, bytes below.
#define PACKETS_AT 38
// In the second of a lane's ways: its packets leave with other ends than they come with.
#define TRANSLATED 0x0400
// There too: a FIN is the engine's.
#define NO_FINS 0x0800
// In a wing's phase, as `phase` in dataplane/src/session/tcp/plain.rs.
#define OWES_ACK 1
#define SENT_FIN 2
#define ACKED_FIN 4
// Lanes of a group of marks, and groups of a page.
#define MARKS 64

struct end {
	__u64 high, low;
};

struct wing {
	__u64 traffic;
	__u32 seen_ms;
	__u32 sent, acked, edge, window;
	// How far it is in opening and closing; 0 in between.
	__u32 phase;
};

// IPv4 needs only the lower word of an end. What a translated session's first direction leaves with is in the upper ones: both
// addresses, and both ports.
struct lane {
	struct end from, to;
	__be16 from_port, to_port;
	__u8 protocol, shard;
	__u8 ports[2];
	__u32 stamp, idle_ms;
	struct {
		__u8 mac[ETH_ALEN];
		// Of the first way the MTU of both; of the second the shifts of the windows, and whose checksums may be partial.
		__u16 rest;
	} ways[2];
	struct wing wings[2];
};

_Static_assert(sizeof(struct lane) == 128, "two cache lines");

struct shard {
	__u64 lease_ns;
	__u32 stamp, now_ms;
	// What is added to the number of one of its lanes to find the lane's mark.
	__u32 marks_offset;
	__u32 spare[11];
};

// Lanes whose phase has changed, and the groups that have one. A byte each, so that processors need no lock to set them.
struct marks {
	__u8 groups[MARKS];
	__u8 lanes[MARKS * MARKS];
};

struct bucket {
	__u64 entries[BUCKET_ENTRIES];
};

// All of them are shared by the programs of all ports: src/express.rs makes them, with their true sizes.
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

// The address of each port, by its number plus one; 0 where nothing may leave.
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

// Whether so many bytes are there. The compiler may not compute with `end`: the verifier forbids that.
static __always_inline int is_there(void *at, __u32 bytes, void *end)
{
	void *behind = at + bytes;

	asm volatile("" : "+r"(behind));
	return behind <= end;
}
