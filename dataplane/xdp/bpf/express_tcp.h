// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// TCP tracking in the XDP fast path. It handles only the segments for which the engine's result is certain.
#include <linux/tcp.h>

// Time for which one direction's window bounds stay valid without traffic in the other direction. Must match
// LEARN_AFTER_MS in dataplane/src/session/tcp/window.rs.
#define ALONE_MAX_MS 5000
// Must match WINDOW_MIN and REACH_MAX in the same file.
#define WINDOW_MIN 66000
#define REACH_MAX (1 << 30)
// NOP, NOP, timestamps: the option layout of ordinary segments (RFC 7323 appendix A).
#define TIMESTAMPS bpf_htonl(0x0101080a)
#define FLAG_FIN 0x01
#define FLAG_PSH 0x08
#define FLAG_ACK 0x10

// A compiler barrier that keeps stores in program order. The engines read in the opposite order.
#define in_order() asm volatile("" ::: "memory")

// Returns how far a sequence or acknowledgement number may lie behind the newest one: half of what the engine
// allows. The other half covers segments that only the engine has seen; see `max_fast_path_lag` in
// dataplane/src/session/tcp/window.rs.
static __always_inline __s32 reach(__u32 window)
{
	if (window < WINDOW_MIN)
		return WINDOW_MIN;
	return window < REACH_MAX / 2 ? window : REACH_MAX / 2;
}

static __always_inline __u32 later(__u32 a, __u32 b)
{
	return (__s32)(b - a) >= 0 ? b : a;
}

// Returns the sender's phase (its progress in opening or closing the connection) after an in-window segment,
// or -1 if the segment must take the slow path. `behind` is the sequence number just past the segment. Every
// segment accepted here restarts the session's idle timer (J4, J6).
static __always_inline int next_phase(const struct wing *own, const struct wing *other, __u32 behind, __u32 ack, __u32 fin)
{
	__u32 before = own->phase & 7, theirs = other->phase, phase = before;
	__s32 ahead = behind - own->sent;

	// No segment is accepted before the one that acknowledges the entire SYN-ACK.
	if (theirs & OWES_ACK)
		return -1;
	if (before & OWES_ACK)
		return fin || ack != other->sent ? -1 : 0;
	// No data may follow a FIN, and a new FIN must come after all data.
	if (before & SENT_FIN ? ahead > 0 : fin && ahead < 0)
		return -1;
	if (fin)
		phase |= SENT_FIN;
	if (!(theirs & SENT_FIN))
		return phase;
	if ((__s32)(ack - other->sent) >= 0)
		phase |= ACKED_FIN;
	// After both FINs, only the final ACK restarts the timer.
	if (before & SENT_FIN && (phase == before || !(theirs & ACKED_FIN)))
		return -1;
	return phase;
}

// The result of `follow`. NEW_PHASE means that the segment was accepted and changed the sender's phase.
enum followed { NOT_TAKEN, TAKEN, NEW_PHASE };

// Updates the sender's TCP state (`own`) for a segment of `length` bytes. Returns NOT_TAKEN, with nothing
// changed, if the segment is unusual or outside the window bounds of either direction, or if either direction
// has been idle for more than ALONE_MAX_MS. See `is_inside` and `take` in dataplane/src/session/tcp.
static __always_inline enum followed follow(struct tcphdr *tcp, void *end, __u32 length, struct wing *own,
					    const struct wing *other, __u32 shift, __u32 no_fins, __u32 now_ms)
{
	__u32 header = sizeof(*tcp), flags, fin, seq, ack, behind, window;
	int phase = 0;

	if (!is_there(tcp, sizeof(*tcp), end))
		return NOT_TAKEN;
	flags = ((__u8 *)tcp)[13];
	if ((flags & ~(FLAG_PSH | FLAG_FIN)) != FLAG_ACK || now_ms - own->seen_ms > ALONE_MAX_MS ||
	    now_ms - other->seen_ms > ALONE_MAX_MS)
		return NOT_TAKEN;
	if (tcp->doff == 8) {
		if (!is_there(tcp + 1, 4, end) || *(__be32 *)(tcp + 1) != TIMESTAMPS)
			return NOT_TAKEN;
		header += 12;
	} else if (tcp->doff != 5) {
		return NOT_TAKEN;
	}
	if (length < header)
		return NOT_TAKEN;
	fin = flags & FLAG_FIN;
	seq = bpf_ntohl(tcp->seq);
	ack = bpf_ntohl(tcp->ack_seq);
	behind = seq + length - header + fin;
	if ((__s32)(other->edge - seq) < 0 || (__s32)(own->sent - behind) > reach(other->window) ||
	    (__s32)(later(other->sent, own->acked) - ack) < 0 || (__s32)(other->sent - ack) > reach(own->window))
		return NOT_TAKEN;
	if (own->phase | other->phase | fin) {
		phase = fin && no_fins ? -1 : next_phase(own, other, behind, ack, fin);
		if (phase < 0)
			return NOT_TAKEN;
	}
	window = (__u32)bpf_ntohs(tcp->window) << (shift & 15);
	if (!window)
		window = 1;
	own->sent = later(own->sent, behind);
	own->acked = later(own->acked, ack);
	own->edge = later(own->edge, ack + window);
	if (window > own->window)
		own->window = window;
	if (phase == own->phase)
		return TAKEN;
	in_order();
	own->phase = phase;
	return NEW_PHASE;
}

// Flags a fast-path entry as dirty after its TCP phase has changed, so that the engine reads the entry in its
// next pass.
static __always_inline void mark_lane(__u32 place)
{
	__u32 page = place / (MARKS * MARKS);
	struct marks *marks = bpf_map_lookup_elem(&express_marks, &page);

	if (!marks)
		return;
	// The barrier makes the verifier see the bounds on the same register that is used as the index.
	asm volatile("" : "+r"(place));
	place &= MARKS * MARKS - 1;
	marks->lanes[place] = 1;
	in_order();
	marks->groups[place / MARKS] = 1;
}
