// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The settings, maps and counters of one interface, which its XDP and TC programs share.
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define QUEUES_MAX 256
#define LOCAL_MAX 65536
#define VIRTUAL_MAX 512
#define SERVICES_MAX 1024
#define VLAN_ID_MASK 0x0fff
// Frames up to this length fit in a packet buffer of any supported size.
#define MIN_BUFFER_CAPACITY 1792
// The length to which an oversized frame is truncated. It covers all that an ICMP error quotes.
#define TRUNCATED_FRAME_LEN 1280

// The order must match `ProgramCounterIndex` in src/program/mod.rs.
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
	DROP_OTHER_HOST,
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

// The map key for a port of a virtual address. An IPv4 address is v4-mapped.
struct service_key {
	__be32 address[4];
	__be16 port;
	__u16 protocol;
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

// The ports of `[[virtual_service]]`, on all interfaces.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, SERVICES_MAX);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct service_key);
	__type(value, __u8);
} services SEC(".maps");

// The translated ICMP queries. The loader substitutes a larger map, which all interfaces share with the workers.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} nat_pings SEC(".maps");

// Settings of the interface and its AF_XDP sockets, written by the daemon.
struct port_config {
	// The interface to which the sockets are bound.
	__u32 ifindex;
	// The longest frame that the sockets can receive, in bytes.
	__u32 frame_capacity;
	// The interface's MAC address or, on a bond member, that of the bond.
	__u8 mac[ETH_ALEN];
	// In TC mode, the longest frame that the internal pair carries. 0 in native mode.
	__u16 pair_frame_len;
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
	// Nonzero if the map `services` has entries.
	__u8 has_services;
	// Nonzero on a veth, bridge or macvlan, where the sender chooses the position of a partial checksum.
	__u8 has_local_senders;
	__u8 is_bridge;
	// Nonzero if the map `virtual_macs` has entries.
	__u8 has_virtual_macs;
	__u8 padding;
	// A bitmap of the VLANs that are exempt from `nat_uses_local_addresses`. VLAN 0 means untagged.
	__u8 vlans_without_nat[(VLAN_ID_MASK + 1) / 8];
	// A copy of the first accepted entry of `virtual_macs`, which saves the fast path a hash lookup.
	struct {
		__u8 mac[ETH_ALEN];
		__u16 vlan;
		__u64 expires_ns;
	} first_virtual_mac;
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

// The targets of the redirects in TC mode. The kernel empties the slot of a deleted device, so no packet can reach
// another device that takes over its ifindex. The order must match src/program/tc_mode.rs.
enum tc_link { LINK_TO_PAIR, LINK_TO_INTERFACE, TC_LINKS };

struct {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(max_entries, TC_LINKS);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_devmap_val));
} cutter SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} counters SEC(".maps");

// Folds a 64-bit sum into a 16-bit one's complement sum.
static __always_inline __u32 fold(__u64 sum)
{
	// Adding a value to its rotation leaves the sum of its halves, with the carry, in the upper half.
	__u32 half = (sum + (sum << 32 | sum >> 32)) >> 32;

	return (half + (half << 16 | half >> 16)) >> 16;
}

static __always_inline void count(__u32 counter)
{
	__u64 *value = bpf_map_lookup_elem(&counters, &counter);

	if (value)
		*value += 1;
}

// Returns true if `bytes` bytes at `at` are within the packet. The barrier stops the compiler from doing
// arithmetic on `end`, which the verifier forbids.
static __always_inline int in_bounds(void *at, __u32 bytes, void *end)
{
	void *past_end = at + bytes;

	asm volatile("" : "+r"(past_end));
	return past_end <= end;
}
