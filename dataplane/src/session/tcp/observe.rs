//! Validates a TCP segment and applies it to the tracking state of its connection.

use super::learn::{Claims, goes_on, is_answered, is_idle, weigh};
use super::reset::is_not_behind;
use super::window::{LEARN_AFTER_MS, is_inside, is_near, is_stale, sequence_fits};
use super::{
    acknowledge_fin, acknowledge_syn, acknowledges_syn_of, derive, fact, in_handshake, seq_le, seq_max,
};
use crate::packet::{Tcp, tcp_flags};
use crate::session::State;
use crate::session::record::WingFacts;

/// The result of tracking a segment. Only `Taken` and `Learned` change the tracking state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    /// The segment is valid and was applied to the tracking state.
    Taken,
    /// A window bound was not enforced, because this node has not seen one direction recently or at all, or
    /// because the connection may have advanced through another node. The segment may have updated the
    /// tracking state. Only a FIN at exactly the expected sequence number, or one that the other endpoint
    /// acknowledges, counts towards closing the session
    /// (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
    Learned,
    /// The segment changes nothing, but is forwarded so that the endpoint can respond. Examples are a SYN on
    /// an established connection, an in-window RST with an inexact sequence number (RFC 5961 sections 3 and
    /// 4), and an ACK instead of a SYN-ACK (RFC 9293 section 3.5.1).
    Ignored,
    /// The segment is outside the window (J7 `tcp.sequence_check`).
    OutOfWindow,
    /// The segment is a RST that is outside the window or does not acknowledge the tracked SYN (J7
    /// `tcp.rst_sequence_check`).
    RstOutOfWindow,
    /// The segment is a SYN that opens a new connection with the same tuple (J6).
    NewConnection,
}

/// The tracking state of a connection, borrowed to process one segment.
#[derive(Debug)]
pub struct Connection<'a> {
    /// Tracking state of the original (0) and reply (1) direction.
    pub wings: &'a mut [WingFacts; 2],
    /// The time ([`crate::time::Now::ms32`]) at which this node last saw each direction, or 0 if it never did
    /// or a peer has seen that direction since.
    pub seen_ms: &'a mut [u32; 2],
    /// The unverified segments of a connection that may also pass through other nodes. `None` if the session
    /// is not replicated.
    pub claims: Option<&'a mut Claims>,
    /// Output: set when this node starts to track a direction's sequence numbers itself again. The caller
    /// must notify the peers.
    pub sighted: bool,
}

impl Connection<'_> {
    /// Validates a segment in direction `w` (0 original, 1 reply) and updates the tracking state.
    ///
    /// `fragmented` is true for the first fragment of a longer segment. Such a segment is validated as usual,
    /// but its SYN, FIN and RST flags have no effect, because its checksum is not verified and its length is
    /// unknown.
    #[inline]
    pub fn observe(&mut self, w: usize, t: &Tcp, now_ms32: u32, fragmented: bool) -> Observation {
        if !fragmented {
            return self.observe_whole(w, t, now_ms32);
        }
        if t.flags & (tcp_flags::SYN | tcp_flags::RST) != 0 {
            let (mut wings, mut seen_ms) = (*self.wings, *self.seen_ms);
            let mut claims = self.claims.as_deref().copied();
            let mut copy = Connection {
                wings: &mut wings,
                seen_ms: &mut seen_ms,
                claims: claims.as_mut(),
                sighted: false,
            };
            return match copy.observe_whole(w, t, now_ms32) {
                outside @ (Observation::OutOfWindow | Observation::RstOutOfWindow) => outside,
                _ => Observation::Ignored,
            };
        }
        let data = Tcp { flags: t.flags & !tcp_flags::FIN, ..*t };
        let observation = self.observe_whole(w, &data, now_ms32);
        if matches!(observation, Observation::Taken | Observation::Learned) {
            self.wings[w].bits |= fact::FRAGMENTED;
        }
        observation
    }

    #[inline]
    fn observe_whole(&mut self, w: usize, t: &Tcp, now_ms32: u32) -> Observation {
        // In `seen_ms`, 0 is reserved for "never".
        let now = now_ms32.max(1);
        let stale = is_stale(self.seen_ms, w);
        let picked_up = self.wings[w].is_silent();
        let observation = if t.flags & (tcp_flags::RST | tcp_flags::SYN) == 0 {
            self.observe_plain(w, t, now, stale)
        } else if t.flags & tcp_flags::RST != 0 {
            let unsure = stale || (self.claims.is_some() && is_idle(self.seen_ms, now));
            let (own, other) = split(self.wings, w);
            observe_rst(own, other, t, stale, unsure)
        } else {
            let state = derive(self.wings[0].bits, self.wings[1].bits);
            let live = !in_handshake(self.wings[0].bits, self.wings[1].bits);
            let (own, other) = split(self.wings, w);
            observe_syn(state, live, own, other, w, t)
        };
        if observation == Observation::Learned && picked_up && self.seen_ms[w] == 0 {
            self.seen_ms[w] = now;
        }
        if observation == Observation::Taken && !self.wings[w].is_silent() {
            let idle = || now.wrapping_sub(self.seen_ms[w]) as i32 > LEARN_AFTER_MS;
            if !stale && self.claims.is_none() && idle() {
                // This direction was idle, the session is not replicated, and the segment was within bounds
                // that are not stale. Mark the opposite direction as seen too, so that the pause does not
                // make them stale.
                self.seen_ms[1 - w] = now;
            }
            self.seen_ms[w] = now;
        }
        observation
    }

    /// Handles a segment with neither SYN nor RST set.
    #[inline]
    fn observe_plain(&mut self, w: usize, t: &Tcp, now: u32, stale: bool) -> Observation {
        let (own, other) = split(self.wings, w);
        if own.is_silent() {
            // A non-SYN segment in response to a SYN proves nothing, unless the SYN-ACK may have passed
            // through another node.
            let is_answered = !other.has(fact::SYN) || (self.claims.is_some() && is_answered(own, other, t));
            if !is_answered || t.flags & tcp_flags::ACK == 0 {
                return Observation::Ignored;
            }
            pick_up(own, other, t);
            acknowledge_syn(other, t);
            return Observation::Learned;
        }
        if stale {
            if self.claims.is_some() {
                return self.learn_elsewhere(w, t, now);
            }
            if is_near(own, other, t) {
                learn(own, other, t);
                self.seen_ms[w] = now;
            }
            return Observation::Learned;
        }
        if !is_inside(own, other, t) {
            return self.observe_outside(w, t, now);
        }
        take(own, other, t);
        Observation::Taken
    }

    /// Handles a segment without SYN or RST that is outside the known window bounds.
    #[cold]
    fn observe_outside(&mut self, w: usize, t: &Tcp, now: u32) -> Observation {
        let (own, other) = split(self.wings, w);
        if self.claims.is_none() {
            // Record that this direction is still active. If the opposite direction remains absent, the
            // bounds become stale and are relearned.
            if is_near(own, other, t) {
                self.seen_ms[w] = now;
            }
            return Observation::OutOfWindow;
        }
        // The opposite direction may have sent data and window updates through other nodes.
        if is_idle(self.seen_ms, now) || goes_on(own, other, t) {
            return self.learn_elsewhere(w, t, now);
        }
        Observation::OutOfWindow
    }

    /// Handles a segment without SYN or RST when the connection may have advanced through other nodes, so
    /// that its current sequence numbers are unknown.
    #[cold]
    fn learn_elsewhere(&mut self, w: usize, t: &Tcp, now: u32) -> Observation {
        let (own, other) = split(self.wings, w);
        if let Some(claims) = self.claims.as_deref_mut()
            && weigh(claims, w, own, other, t)
        {
            self.sighted |= self.seen_ms[w] == 0;
            self.seen_ms[w] = now;
        }
        Observation::Learned
    }
}

#[inline]
fn split(wings: &mut [WingFacts; 2], w: usize) -> (&mut WingFacts, &mut WingFacts) {
    let [first, reply] = wings;
    if w == 0 { (first, reply) } else { (reply, first) }
}

/// Starts to track a direction midstream, because `tcp.syn_check` is off or its SYN-ACK passed through
/// another node.
fn pick_up(own: &mut WingFacts, other: &WingFacts, t: &Tcp) {
    // The opposite direction's acknowledgement number is the only reference for validating a FIN.
    let exact = !other.is_silent() && t.seq == other.ack_max;
    let is_fin = exact && t.flags & tcp_flags::FIN != 0;
    own.sent_up_to(t.seq.wrapping_add(t.segment_len()), is_fin, true);
    own.grant(other, t);
    own.bits |= fact::MID;
}

/// Applies a segment that is close to the last one in its direction while the bounds are not enforced. The
/// segment advances its own direction, but is no evidence for the sequence numbers of the opposite direction.
fn learn(own: &mut WingFacts, other: &mut WingFacts, t: &Tcp) {
    let end = t.seq.wrapping_add(t.segment_len());
    if seq_le(own.seq_max, end) {
        let is_fin = t.seq == own.seq_max && t.flags & tcp_flags::FIN != 0;
        own.sent_up_to(end, is_fin, true);
    }
    if t.flags & tcp_flags::ACK != 0 {
        own.grant(other, t);
        acknowledge_syn(other, t);
    }
}

/// Applies an in-window segment to the tracking state.
#[inline]
fn take(own: &mut WingFacts, other: &mut WingFacts, t: &Tcp) {
    let end = t.seq.wrapping_add(t.segment_len());
    // No data follows a FIN, so a FIN that ends before `seq_max` is forged and is ignored.
    if seq_le(own.seq_max, end) {
        own.sent_up_to(end, t.flags & tcp_flags::FIN != 0, true);
    }
    if t.flags & tcp_flags::ACK != 0 {
        own.grant(other, t);
        acknowledge_syn(other, t);
        acknowledge_fin(other, t);
    }
}

/// Handles a RST. It is accepted only at exactly the expected sequence number or, in response to a SYN, if it
/// acknowledges that SYN (RFC 9293 section 3.10.7.3, RFC 5961 section 3.2).
///
/// `stale` is true if this node has not seen one direction for too long. `unsure` is true in that case, and
/// also if the connection may have advanced through another node.
fn observe_rst(own: &mut WingFacts, other: &WingFacts, t: &Tcp, stale: bool, unsure: bool) -> Observation {
    if own.is_silent() && other.has(fact::SYN) {
        if !acknowledges_syn_of(other, t) {
            return Observation::RstOutOfWindow;
        }
        own.bits |= fact::RST;
        return Observation::Taken;
    }
    let sent = !own.is_silent() && t.seq == own.seq_max;
    // While the bounds are being relearned, the opposite direction's acknowledgement number may be out of
    // date and cannot validate the RST.
    let acked = (own.is_silent() || !stale) && other.has_acked(own) && t.seq == other.ack_max;
    if sent || acked {
        own.bits |= fact::RST;
        Observation::Taken
    } else if unsure || (sequence_fits(own, other, t.seq, t.seq) && is_not_behind(own, other, t.seq)) {
        Observation::Ignored
    } else {
        Observation::RstOutOfWindow
    }
}

/// Handles a SYN or SYN-ACK. `live` is true if no handshake is in progress.
fn observe_syn(
    state: State,
    live: bool,
    own: &mut WingFacts,
    other: &mut WingFacts,
    w: usize,
    t: &Tcp,
) -> Observation {
    let acks = t.flags & tcp_flags::ACK != 0;
    let again = own.has(fact::SYN) && own.isn == t.seq;
    if !acks {
        let unanswered = state == State::SynSent && w == 0 && !own.is_silent() && !again;
        let stray = own.is_silent() && !other.has(fact::SYN) && !other.is_silent();
        if state.is_closing() || unanswered || stray {
            return Observation::NewConnection;
        }
    }
    if live {
        return Observation::Ignored;
    }
    if acks && own.is_silent() && other.is_silent() {
        // A SYN-ACK for a SYN that this node did not see (`tcp.syn_check` off).
        pick_up(own, other, t);
        return Observation::Learned;
    }
    if acks && !acknowledges_syn_of(other, t) {
        return if own.is_silent() { Observation::OutOfWindow } else { Observation::Ignored };
    }
    if again {
        own.seq_max = seq_max(own.seq_max, t.seq.wrapping_add(t.segment_len()));
        if acks {
            own.acknowledge(other, t.ack);
            other.bits |= fact::SYN_ACKED;
        }
        return Observation::Taken;
    }
    // A server that keeps no state for its first SYN-ACK may send another with a different ISN, such as a SYN
    // cookie from the next minute. The client uses whichever arrives. Once the client has acknowledged one,
    // the ISN is final.
    let settled = !own.is_silent() && (!acks || own.has(fact::SYN_ACKED));
    if settled {
        return Observation::Ignored;
    }
    take_syn(own, other, t, acks);
    Observation::Taken
}

fn take_syn(own: &mut WingFacts, other: &mut WingFacts, t: &Tcp, acks: bool) {
    // A SYN's window is never scaled (RFC 7323 section 2.2).
    let window = u32::from(t.window).max(1);
    own.bits |= fact::SYN;
    own.isn = t.seq;
    own.seq_max = t.seq.wrapping_add(t.segment_len());
    own.mss = t.mss.unwrap_or(0);
    own.scale_plus_1 = t.window_scale.map_or(0, |s| s + 1);
    own.window_max = window;
    if acks {
        other.bits |= fact::SYN_ACKED;
        own.ack_max = t.ack;
        own.edge_max = t.ack.wrapping_add(window);
    } else if other.has(fact::SYN) {
        // Simultaneous open.
        own.edge_max = other.isn.wrapping_add(1).wrapping_add(window);
    }
    if other.has(fact::SYN) && !own.has(fact::SYN_ACKED) {
        // The opposite direction advertised its window before this ISN was known, so compute its right edge
        // now.
        other.edge_max = t.seq.wrapping_add(1).wrapping_add(other.window_max);
    }
}
