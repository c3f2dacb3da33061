// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Counts the packets that the XDP fast path redirected and that the egress driver or veth peer then dropped.
// The XDP program cannot see these drops, which only tracepoints report.
#include <linux/types.h>
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>
#include <bpf/bpf_tracing.h>
#include <bpf/bpf_core_read.h>

// Each of 64 interfaces can be a bond with 16 members.
#define DEVICES_MAX 1024
#define PORTS 65
// Slots per interface in the fast path's devmap (fastpath_memory.h).
#define EGRESS_DEVICES_MAX 16

// The kernel structure fields that the programs read. Their offsets are relocated at load time (CO-RE).
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct ns_common {
	unsigned int inum;
};

struct net {
	struct ns_common ns;
};

typedef struct {
	struct net *net;
} possible_net_t;

struct net_device {
	int ifindex;
	possible_net_t nd_net;
};
#pragma clang attribute pop

// Maps an egress ifindex to its port id.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, DEVICES_MAX);
	__type(key, __u32);
	__type(value, __u32);
} port_of SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, PORTS);
	__type(key, __u32);
	__type(value, __u64);
} lost SEC(".maps");

// Counts, per port, how often a driver rejected an entire batch, which indicates that it does not accept
// redirected frames.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, PORTS);
	__type(key, __u32);
	__type(value, __u64);
} refused SEC(".maps");

// Inode number of the daemon's network namespace. Other namespaces reuse the same ifindex values.
const volatile __u32 namespace = 0;

SEC("tp_btf/xdp_devmap_xmit")
int BPF_PROG(tidegate_lost, const struct net_device *from, const struct net_device *to, int sent, int drops, int err)
{
	__u32 egress_ifindex, *port;
	__u64 *count;

	if (drops <= 0 || to->nd_net.net->ns.inum != namespace)
		return 0;
	egress_ifindex = to->ifindex;
	port = bpf_map_lookup_elem(&port_of, &egress_ifindex);
	count = port ? bpf_map_lookup_elem(&lost, port) : 0;
	if (count)
		__sync_fetch_and_add(count, drops);
	count = port && err < 0 ? bpf_map_lookup_elem(&refused, port) : 0;
	if (count)
		__sync_fetch_and_add(count, 1);
	return 0;
}

// Counts redirects that fail before they reach the driver, because the interface has just stopped accepting
// packets.
SEC("tp_btf/xdp_redirect_err")
int BPF_PROG(tidegate_refused, const struct net_device *from, const void *program, const void *to, int err,
	     int map_type, __u32 map,
	     __u32 index)
{
	__u32 ingress_ifindex = from->ifindex, port = index / EGRESS_DEVICES_MAX - 1;
	__u64 *count;

	if (map_type != BPF_MAP_TYPE_DEVMAP || from->nd_net.net->ns.inum != namespace ||
	    !bpf_map_lookup_elem(&port_of, &ingress_ifindex))
		return 0;
	count = bpf_map_lookup_elem(&lost, &port);
	if (count)
		__sync_fetch_and_add(count, 1);
	return 0;
}

char _license[] SEC("license") = "GPL";
