//! Forwards ICMP errors that relate to an existing session.

use super::gateway::is_handed_over;
use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::book::way::NoWay;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Forwarder, Frame, Verdict};
use crate::packet::IcmpError;
use crate::session::EndReason;
use crate::session::tcp::seq_le;
use crate::table::SlotId;
use crate::time::Now;

/// The largest unscaled TCP window. An ICMP error may quote a sequence number this far below the highest one
/// sent, even if the receiver's window is unknown.
const UNSCALED_WINDOW: u32 = 65_535;

impl Forwarder {
    /// Forwards an ICMP error using the session of the packet that it quotes, in the opposite direction to
    /// that packet (RFC 5508 section 4). The error may be forged, so it restarts no timer and changes no
    /// session state. The exception is that an unreachable error from the destination host can end a UDP
    /// session (J9, see `closes`).
    pub(in crate::engine) fn pass_icmp_error<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        e: &IcmpError,
        slot: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        let unmatched = Verdict::Drop(DropReason::IcmpErrorUnmatched);
        let Some(slot) = slot else {
            let parked = self.park(book, frame, w, DropReason::IcmpErrorUnmatched, now);
            return if parked { Verdict::Consumed } else { unmatched };
        };
        let hot = book.sessions.hot(slot);
        // `offender` is the direction of the quoted packet, and `back` the direction of the error.
        let offender = usize::from(hot.first_forward() != w.forward);
        let back = 1 - offender;
        let out_zone = hot.zone[offender];
        let is_from_elsewhere = hot.zone[back] != w.zone && !is_handed_over(book, w, out_zone);
        if is_from_elsewhere || w.packet.tuple.dst != e.embedded.src {
            return unmatched;
        }
        if book.passes_translation_by(slot, back, w) {
            return Verdict::Drop(DropReason::NatMismatch);
        }
        if let Some(seq) = e.embedded_seq
            && !self.was_sent(book, slot, offender, seq)
        {
            return unmatched;
        }
        if book.needs_judging(slot) && !self.judge_for_packet(book, slot) {
            return Verdict::Drop(DropReason::PolicyRevoked);
        }
        // The error goes to the endpoint that direction `back` leads to, so it uses that direction's route.
        let egress = match self.way(book, slot, back, w) {
            Ok(egress) => egress,
            Err(NoWay::Await(verdict)) => {
                self.ask_for_neighbour(book, verdict);
                return verdict;
            }
            Err(NoWay::Drop(reason)) => return Verdict::Drop(reason),
        };
        if egress.zone != Some(out_zone) {
            return Verdict::Drop(DropReason::ZoneMismatch);
        }
        if w.packet.ttl <= 1 {
            return Verdict::Drop(DropReason::TtlExpired);
        }
        if self.is_too_big(w, &egress) {
            return Verdict::Drop(DropReason::TooBig);
        }
        let ends = book.new_ends_of_error(slot, back, w);
        let verdict = self.send(book, frame, w, &egress, ends.as_ref());
        // Keep a session that uses source NAT, because an ICMP error must not end a NAT mapping: the remote
        // host may be about to listen (RFC 4787, REQ-12).
        let is_shared =
            book.outside_ends(slot).is_some_and(|ends| ends.src != book.sessions.first_tuple(slot).src);
        if offender == 0 && closes(w, e) && !is_shared {
            book.end(slot, EndReason::Closed);
        }
        verdict
    }

    /// Returns true if direction `wing` can have sent sequence number `seq`, which an off-path attacker would
    /// have to guess.
    ///
    /// If that direction passes through another node, the check uses the acknowledgements and window of the
    /// opposite direction. If the connection has just moved here from another node, it uses the last
    /// unconfirmed segment.
    fn was_sent(&self, book: &Book, slot: SlotId, wing: usize, seq: u32) -> bool {
        let wings = &book.sessions.cold(slot).wings;
        let (own, other) = (&wings[wing], &wings[1 - wing]);
        let window = other.window_max.max(UNSCALED_WINDOW);
        let within = |from: u32, to: u32| seq_le(from.wrapping_sub(window), seq) && seq_le(seq, to);
        let claimed = book.replication.as_ref().and_then(|r| r.claims(slot).end_of(wing));
        within(own.seq_max, own.seq_max)
            || (other.ack_max != 0 && within(other.ack_max, other.edge_max))
            || claimed.is_some_and(|end| within(end, end))
    }
}

/// Returns true if the destination host of a UDP packet itself reports port unreachable or, for IPv4,
/// protocol unreachable. Such an error about the original direction ends the session, unless the session uses
/// source NAT (J9).
///
/// Only that host can know that nothing is listening, so the same error from a router is forwarded without
/// ending the session. TCP has its own close mechanism.
fn closes(w: &Work, e: &IcmpError) -> bool {
    let nobody_listens = matches!((w.packet.v4, e.kind, e.code), (true, 3, 2 | 3) | (false, 1, 4));
    nobody_listens && e.embedded.protocol == proto::UDP && w.packet.tuple.src == e.embedded.dst
}
