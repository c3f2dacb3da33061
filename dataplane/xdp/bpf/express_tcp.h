// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The express lane's part of TCP tracking: the segments of which it is certain what the engine would make of them.
#include <linux/tcp.h>

// As LEARN_AFTER_MS in dataplane/src/session/tcp/window.rs: how long one wing's bounds hold without the other.
#define ALONE_MAX_MS 5000
// As WINDOW_MIN and REACH_MAX there.
#define WINDOW_MIN 66000
#define REACH_MAX (1 << 30)
// No operation twice, then timestamps: the options that every segment of a connection has (RFC 7323 appendix A).
#define TIMESTAMPS bpf_htonl(0x0101080a)
#define FLAG_FIN 0x01
#define FLAG_PSH 0x08
#define FLAG_ACK 0x10

// What is written before it is not written after it: engines read in the opposite order.
#define in_order() asm volatile("" ::: "memory")

// Returns how far an old number may lie behind the newest one: half of what the engine allows. The other half covers segments that
// only the engine has seen; see `max_fast_path_lag` in dataplane/src/session/tcp/window.rs.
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

// The phase of a wing after a segment inside the window, which ends at `behind`; -1: the segment is the engine's. Every segment
// that passes here restarts the session's timer (J4, J6).
static __always_inline int next_phase(const struct wing *own, const struct wing *other, __u32 behind, __u32 ack, __u32 fin)
{
	__u32 before = own->phase & 7, theirs = other->phase, phase = before;
	__s32 ahead = behind - own->sent;

	// Nothing passes before the segment that acknowledges the whole SYN-ACK.
	if (theirs & OWES_ACK)
		return -1;
	if (before & OWES_ACK)
		return fin || ack != other->sent ? -1 : 0;
	// Nothing is sent behind a FIN.
	if (before & SENT_FIN ? ahead > 0 : fin && ahead < 0)
		return -1;
	if (fin)
		phase |= SENT_FIN;
	if (!(theirs & SENT_FIN))
		return phase;
	if ((__s32)(ack - other->sent) >= 0)
		phase |= ACKED_FIN;
	// After both FINs only the last acknowledgement restarts the timer.
	if (before & SENT_FIN && (phase == before || !(theirs & ACKED_FIN)))
		return -1;
	return phase;
}

// What `follow` says of a segment.
enum followed { NOT_TAKEN, TAKEN, NEW_PHASE };

// Moves a wing to where a segment of `length` bytes leaves it, unless that is unusual, or not inside the bounds of both wings: see
// `is_inside` and `take` in dataplane/src/session/tcp.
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

// Has the engine look at a lane in its next pass.
static __always_inline void mark_lane(__u32 place)
{
	__u32 page = place / (MARKS * MARKS);
	struct marks *marks = bpf_map_lookup_elem(&express_marks, &page);

	if (!marks)
		return;
	// The verifier must see the bounds of this very number.
	asm volatile("" : "+r"(place));
	place &= MARKS * MARKS - 1;
	marks->lanes[place] = 1;
	in_order();
	marks->groups[place / MARKS] = 1;
}
