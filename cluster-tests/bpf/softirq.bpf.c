// SPDX-License-Identifier: Apache-2.0
//
// Adds up the time of the softirqs that run on top of two threads, for src/bench/instructions. It assumes one CPU.
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

const volatile __u32 THREADS[2] = {};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} total_ns SEC(".maps");

static __always_inline void add_to_total(__u64 time_ns)
{
	__u32 zero = 0, thread = bpf_get_current_pid_tgid();
	__u64 *total = bpf_map_lookup_elem(&total_ns, &zero);

	if (total && (thread == THREADS[0] || thread == THREADS[1]))
		*total += time_ns;
}

SEC("raw_tp")
int softirq_entry(void *ctx)
{
	add_to_total(-bpf_ktime_get_ns());
	return 0;
}

SEC("raw_tp")
int softirq_exit(void *ctx)
{
	add_to_total(bpf_ktime_get_ns());
	return 0;
}

char _license[] SEC("license") = "Apache-2.0";
