// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// TCP tracking in the XDP fast path. It handles only the segments for which the engine's result is certain.
#include <linux/tcp.h>

// Time for which one direction's window bounds stay valid without traffic in the other direction. Must match
// the constant in dataplane/src/session/tcp/window.rs.
#define RELEARN_AFTER_MS 5000
// Must match the constants in the same file.
#define MIN_WINDOW_BYTES 66000
#define MAX_SEQ_LAG (1 << 30)
// NOP, NOP, timestamps: the option layout of ordinary segments (RFC 7323 appendix A).
#define TIMESTAMP_OPTIONS bpf_htonl(0x0101080a)
// NOP, NOP and the kind of the SACK option, without its length.
#define SACK_OPTIONS 0x01010500
#define FOUR_NOPS 0x01010101
// The two kinds of the Accurate ECN option differ only in bit 1 (RFC 9768 section 3.2.3).
#define ACCURATE_ECN_OPTION 172
#define ACCURATE_ECN_LEN_MAX 11
#define FLAG_FIN 0x01
#define FLAG_PSH 0x08
#define FLAG_ACK 0x10
#define FLAG_ECE 0x40
#define FLAG_CWR 0x80

// Keeps the stores before it ahead of those after it, also on a CPU that reorders stores. The engines read in the
// opposite order. BPF has no fence, but an atomic operation that returns its result is one (BPF_FETCH).
static __always_inline void memory_barrier(struct direction_state *own)
{
	asm volatile("" : : "r"(__sync_fetch_and_add(&own->traffic, 0)) : "memory");
}

// Returns how far a sequence or acknowledgement number may lie behind the newest one: half of what the engine
// allows. The other half covers segments that only the engine has seen; see `max_fastpath_seq_lag` in
// dataplane/src/session/tcp/window.rs.
static __always_inline __s32 max_seq_lag(__u32 window)
{
	if (window < MIN_WINDOW_BYTES)
		return MIN_WINDOW_BYTES;
	return window < MAX_SEQ_LAG / 2 ? window : MAX_SEQ_LAG / 2;
}

static __always_inline __u32 serial_max(__u32 a, __u32 b)
{
	return (__s32)(b - a) >= 0 ? b : a;
}

// Returns the sender's phase (its progress in opening or closing the connection) after an in-window segment,
// or -1 if the segment must take the slow path. `end_seq` is the sequence number just past the segment. Every
// segment accepted here restarts the session's idle timer (J4, J6).
static __always_inline int next_phase(const struct direction_state *own, const struct direction_state *other,
				      __u32 end_seq, __u32 ack, __u32 fin)
{
	__u32 old_phase = own->phase & 7, other_phase = other->phase, phase = old_phase;
	__s32 ahead = end_seq - own->next_seq;

	// No segment is accepted before the one that acknowledges the entire SYN-ACK.
	if (other_phase & HANDSHAKE_ACK_PENDING)
		return -1;
	if (old_phase & HANDSHAKE_ACK_PENDING)
		return fin || ack != other->next_seq ? -1 : 0;
	// No data may follow a FIN, and a new FIN must come after all data.
	if (old_phase & SENT_FIN ? ahead > 0 : fin && ahead < 0)
		return -1;
	if (fin)
		phase |= SENT_FIN;
	if (!(other_phase & SENT_FIN))
		return phase;
	if ((__s32)(ack - other->next_seq) >= 0)
		phase |= ACKED_FIN;
	// After both FINs, only the final ACK restarts the timer.
	if (old_phase & SENT_FIN && (phase == old_phase || !(other_phase & ACKED_FIN)))
		return -1;
	return phase;
}

// Returns true if the options are any of timestamps, Accurate ECN and SACK blocks, in that order.
static __always_inline int has_ordinary_options(const struct tcphdr *tcp, void *end)
{
	__be32 *option = (void *)(tcp + 1);
	__s32 left = tcp->doff * 4 - sizeof(*tcp);
	__u32 word, length, padding;

	if (left >= 12 && in_bounds(option, 4, end) && *option == TIMESTAMP_OPTIONS) {
		option += 3;
		left -= 12;
	}
	if (!left)
		return 1;
	if (left < 0 || !in_bounds(option, 4, end))
		return 0;
	word = bpf_ntohl(*option);
	if ((word >> 24 & ~2) == ACCURATE_ECN_OPTION) {
		length = word >> 16 & 0xff;
		if (length < 2 || length > ACCURATE_ECN_LEN_MAX || length > left)
			return 0;
		// The barrier keeps the mask, which the verifier needs.
		asm volatile("" : "+r"(length));
		option = (void *)option + (length & 0x0c);
		left -= length & 0x0c;
		if (!left)
			return 1;
		if (!in_bounds(option, 4, end))
			return 0;
		// The option's last bytes can take the place of the NOPs before SACK blocks, so treat them as NOPs.
		padding = ~0U >> length % 4 * 8;
		word = (bpf_ntohl(*option) & padding) | (FOUR_NOPS & ~padding);
		if (word == FOUR_NOPS || !(word & padding)) {
			left -= 4;
			if (!left)
				return 1;
			if (!in_bounds(option, 8, end))
				return 0;
			word = bpf_ntohl(option[1]);
		}
	}
	return left >= 12 && (left & 7) == 4 && word == SACK_OPTIONS + left - 2;
}

static __always_inline int is_near(__u32 number, __u32 known, __u32 window)
{
	__u32 lag = max_seq_lag(window);

	return number - known + lag <= 2 * lag;
}

// Returns true if the payload begins like one of the ordinary options, or cannot be read.
static __always_inline int may_hide_options(struct tcphdr *tcp, void *end)
{
	__be16 *payload = (void *)tcp + tcp->doff * 4;

	return !in_bounds(payload, sizeof(*payload), end) || *payload == (__u16)FOUR_NOPS ||
	       (*payload & bpf_htons(0xfdf0)) == bpf_htons(ACCURATE_ECN_OPTION << 8);
}

// Returns true if the segment only continues an established stream. If it is damaged, it then has the effect of a
// correct segment that is lost behind the firewall. The acknowledgement must be exact, because the engine judges
// resets by it. A damaged header length must not turn options into data, because the FIN would then seem too early.
static __always_inline int only_continues_stream(struct tcphdr *tcp, void *end, const struct direction_state *own,
						 const struct direction_state *other, __u32 window_scale)
{
	__u32 ack;

	if (!in_bounds(tcp, sizeof(*tcp), end) ||
	    (((__u8 *)tcp)[13] & FLAG_FIN) | own->phase | other->phase | (bpf_ntohl(tcp->seq) ^ own->next_seq))
		return 0;
	ack = bpf_ntohl(tcp->ack_seq);
	return (ack == own->ack || ack == other->next_seq) &&
	       (__u32)bpf_ntohs(tcp->window) << window_scale <= own->max_window && !may_hide_options(tcp, end);
}

// The result of `track_tcp`. PHASE_CHANGED means that the segment was accepted and changed the sender's phase.
enum track_result { SLOW_PATH, ACCEPTED, PHASE_CHANGED };

// Updates the sender's TCP state (`own`) for a segment of `length` bytes. Returns SLOW_PATH, with nothing
// changed, if the segment is unusual or outside the bounds. See `is_in_window` in dataplane/src/session/tcp, and
// `are_seq_and_ack_plausible` for a one-sided entry, whose other direction passes through another node.
//
// A GSO packet has `further_segments` after the first, each `mss` bytes after the previous one. Only its last
// segment can be beyond the window, and only its first can be too old.
static __always_inline enum track_result track_tcp(struct tcphdr *tcp, void *end, __u32 length,
						   struct direction_state *own,
					    const struct direction_state *other, __u32 window_scale,
					    __u32 entry_flags, __u32 now_ms, __u32 mss, __u32 further_segments)
{
	__u32 header_len, flags, fin, seq, ack, end_seq, window;
	int phase = 0;

	if (!in_bounds(tcp, sizeof(*tcp), end))
		return SLOW_PATH;
	flags = ((__u8 *)tcp)[13];
	header_len = tcp->doff * 4;
	if ((flags & ~(FLAG_PSH | FLAG_FIN | FLAG_ECE | FLAG_CWR)) != FLAG_ACK || length < header_len ||
	    !has_ordinary_options(tcp, end))
		return SLOW_PATH;
	fin = flags & FLAG_FIN;
	seq = bpf_ntohl(tcp->seq);
	ack = bpf_ntohl(tcp->ack_seq);
	end_seq = seq + length - header_len + fin;
	if (entry_flags & ONE_SIDED_FLAG) {
		if (!is_near(seq, own->next_seq, other->max_window) || !is_near(ack, own->ack, own->max_window))
			return SLOW_PATH;
	} else if (now_ms - own->last_seen_ms > RELEARN_AFTER_MS || now_ms - other->last_seen_ms > RELEARN_AFTER_MS ||
		   (__s32)(other->window_edge - seq - further_segments * mss) < 0 ||
		   (__s32)(own->next_seq - (further_segments ? seq + mss : end_seq)) > max_seq_lag(other->max_window) ||
		   (__s32)(serial_max(other->next_seq, own->ack) - ack) < 0 ||
		   (__s32)(other->next_seq - ack) > max_seq_lag(own->max_window)) {
		return SLOW_PATH;
	}
	if (own->phase | other->phase | fin) {
		// The first segment of a retransmission could end the session.
		if (further_segments && own->phase & SENT_FIN)
			return SLOW_PATH;
		phase = fin && entry_flags & FINS_TO_ENGINE_FLAG ? -1 : next_phase(own, other, end_seq, ack, fin);
		if (phase < 0 || (entry_flags & ONE_SIDED_FLAG && phase != own->phase))
			return SLOW_PATH;
	}
	window = (__u32)bpf_ntohs(tcp->window) << window_scale;
	if (!window)
		window = 1;
	own->next_seq = serial_max(own->next_seq, end_seq);
	own->ack = serial_max(own->ack, ack);
	own->window_edge = serial_max(own->window_edge, ack + window);
	if (window > own->max_window)
		own->max_window = window;
	if (phase == own->phase)
		return ACCEPTED;
	own->last_seen_ms = now_ms;
	memory_barrier(own);
	own->phase = phase;
	// The engine reads the phase only when it has taken a count, so the count must not arrive first.
	memory_barrier(own);
	return PHASE_CHANGED;
}

// Flags a fast-path entry as dirty after its TCP phase has changed, so that the engine reads the entry in its
// next pass.
static __always_inline void mark_entry_dirty(struct direction_state *own, __u32 index)
{
	__u32 page = index / (MARKS_PER_GROUP * MARKS_PER_GROUP);
	struct dirty_marks *marks = bpf_map_lookup_elem(&express_marks, &page);

	if (!marks)
		return;
	memory_barrier(own);
	// This makes the verifier see the bounds on the same register that is used as the index.
	asm volatile("" : "+r"(index));
	index &= MARKS_PER_GROUP * MARKS_PER_GROUP - 1;
	marks->entries[index] = 1;
	memory_barrier(own);
	marks->groups[index / MARKS_PER_GROUP] = 1;
}
