// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Decides whether the fast path verifies a TCP or UDP checksum, completes it, or leaves it to the receiver
// (docs/internals/fast-path.md#checksums).

// The number of 512-byte blocks that hold the longest jumbo frame.
#define JUMBO_BLOCKS_MAX 18

// One block of a multi-buffer frame, with room for padding. The stack is too small for it.
struct copied_block {
	__u8 bytes[512 + sizeof(__u64)];
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct copied_block);
} express_copy SEC(".maps");

// Sums a constant number of bytes, which must be 1, 2 or a multiple of 4. The result is not folded.
static __always_inline __u64 sum_block(void *at, const int size)
{
	__u64 sum = 0;

	// From this size on, the kernel's wider additions outweigh the cost of a call.
	if (size >= 256)
		return (__u32)bpf_csum_diff(0, 0, at, size, 0);
	if (size < 4)
		return size == 1 ? *(__u8 *)at : *(__u16 *)at;
#pragma unroll
	for (int i = 0; i < size; i += 4) {
		sum += *(__u32 *)(at + i);
		// The barrier stops the compiler from loading all words first, and spilling them.
		asm volatile("" : "+r"(sum) : : "memory");
	}
	return sum;
}

// Stores the unfolded sum of the `total` bytes of a TCP or UDP header and payload. Returns 0 if they are too long or
// cannot be read. The verifier of Linux 6.1 follows every combination of blocks unless it learns nothing from them, so
// no pointer is advanced, and no branch depends on the sum.
static __always_inline int sum_l4(void *bytes, void *end, __u32 total, __u64 *result)
{
	__u32 offset = total & -512;
	__u64 sum = 0;
	void *at;

	// On Linux 6.1, `bpf_csum_diff` takes at most 512 bytes.
	asm volatile("" : "+r"(offset));
	for (int i = 0; i < CHECKSUM_BLOCKS_MAX && offset; i++) {
		offset -= 512;
		asm volatile("" : "+r"(offset));
		at = bytes + (offset & 0x3fff);
		if (!in_bounds(at, 512, end))
			return 0;
		sum += sum_block(at, 512);
	}
	if (offset)
		return 0;
#pragma unroll
	for (int size = 256; size; size /= 2) {
		if (!(total & size))
			continue;
		at = bytes + (total & -2 * size & 0x3fff);
		if (!in_bounds(at, size, end))
			return 0;
		sum += sum_block(at, size);
	}
	*result = sum;
	return 1;
}

// Like `sum_l4`, for `total` bytes at `offset` that span several buffers.
static __always_inline int sum_multi_buffer(hook_context *ctx, __u32 offset, __u32 total, __u64 *result)
{
	__u32 zero = 0, rest = total - 1 & -512;
	struct copied_block *copy = bpf_map_lookup_elem(&express_copy, &zero);
	__u64 length = total - 1, sum;

	// The last block comes first. The barrier keeps the mask, which the verifier needs.
	asm volatile("" : "+r"(length));
	length = (length & 511) + 1;
	if (!copy || load_bytes(ctx, offset + rest, copy, length))
		return 0;
	*(__u32 *)(copy->bytes + length) = 0;
	sum = (__u32)bpf_csum_diff(0, 0, (void *)copy, length + 3 & -4, 0);
	asm volatile("" : "+r"(rest));
#pragma nounroll
	for (int i = 1; i < JUMBO_BLOCKS_MAX && rest; i++) {
		rest -= 512;
		asm volatile("" : "+r"(rest));
		if (load_bytes(ctx, offset + rest, copy, 512))
			return 0;
		sum += sum_block(copy, 512);
	}
	*result = sum;
	return !rest;
}

// Sums the packet to verify its TCP or UDP checksum `found`. Returns as `check_checksum` does.
static __always_inline __s32 verify_checksum(hook_context *ctx, void *l4, void *end, const struct parsed_packet *pkt,
					     __be16 found, __u32 accepts_partial)
{
	// A test of `fragments_len` would make the verifier follow the earlier code twice.
	int is_split = !HOOK_FEEDS_PAIR && first_buffer_len(ctx) < l4_offset(pkt) + pkt->l4_length;
	__u64 sum;

	if (is_split ? !sum_multi_buffer(ctx, l4_offset(pkt), pkt->l4_length, &sum) : !sum_l4(l4, end, pkt->l4_length, &sum))
		return -1;
	if (folds_to_ones(sum + pkt->pseudo_sum))
		return 0;
	if (!accepts_partial || !is_pseudo_sum(found, pkt))
		return -1;
	sum = ~fold(sum) & 0xffff;
	return sum ? sum : 0xffff;
}

// Checks the TCP or UDP checksum `found`. Returns 0 if it needs no change, and -1 if the packet must take the slow
// path. If a local stack has left the checksum for the NIC, and the interface accepts that, returns the value to write.
static __always_inline __s32 check_checksum(hook_context *ctx, void *l4, void *end, const struct parsed_packet *pkt,
					    __be16 found, const struct direction_state *own,
					    const struct direction_state *other, const struct next_hop *hop)
{
	__u32 accepts_partial = hop->packed & PARTIAL_CHECKSUM_FLAG;

	// UDP may have no checksum (RFC 768), which tunnels also use over IPv6 (RFC 6935).
	if (pkt->ports && (found || pkt->protocol != IPPROTO_UDP)) {
		// Some hypervisors mark an incomplete checksum as verified.
		if (is_checksum_verified(ctx) && !is_pseudo_sum(found, pkt))
			return 0;
		if (kernel_completes_checksum(ctx))
			return is_pseudo_sum(found, pkt) ? 0 : -1;
		// At the TC hook, the NIC or GRO has already accepted almost every correct checksum.
		if (HOOK_FEEDS_PAIR || is_pseudo_sum(found, pkt) ||
		    (pkt->protocol == IPPROTO_TCP &&
		     !only_continues_stream(l4_header(ctx, pkt), end, own, other, hop->packed & WINDOW_SCALE_MASK)))
			return verify_checksum(ctx, l4, end, pkt, found, accepts_partial);
		if (pkt->protocol == IPPROTO_TCP)
			return 0;
	}
	return is_ordinary_datagram(ctx, end, pkt, accepts_partial) ? 0 : -1;
}
