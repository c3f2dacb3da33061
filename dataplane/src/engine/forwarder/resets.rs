//! Sends TCP resets when the policy refuses a connection or this node has no session for it (J1, J7). Both
//! endpoints get a reset that they will accept. Resets share a rate limit with the ICMP errors that the
//! engine generates.

use crate::addr::{Tuple, proto};
use crate::drops::DropReason;
use crate::engine::packet_context::Work;
use crate::engine::packet_context::opens;
use crate::engine::{Book, Forwarder, Frame, Verdict};
use crate::packet::build::Reset;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::route::{Egress, PortId, Resolution};
use crate::session::record::mark;
use crate::session::tcp::reset_for;
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{Action, Judgement};

/// Indicates whether a packet or the sweep found that the policy no longer permits a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Found {
    ByPacket,
    BySweep,
}

impl Forwarder {
    /// Handles a packet that has no session and cannot create one. Parks the packet if a peer may still
    /// replicate its session, and otherwise drops it. For a TCP segment, also resets both endpoints if the
    /// policy requires that and this node is in sync.
    pub(in crate::engine) fn refuse_sessionless<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        reason: DropReason,
        now: Now,
    ) -> Verdict {
        let no_session = matches!(reason, DropReason::TcpNoSession | DropReason::IcmpReplyUnmatched);
        if no_session && self.park(book, frame, w, reason, now) {
            return Verdict::Consumed;
        }
        if reason == DropReason::TcpNoSession && self.may_answer(book) && self.speaks_for(book, w) {
            self.send_refusal(book, frame.data(), w, now);
            if let Err(Some(wait)) = self.reset_receiver(book, w, now) {
                return wait;
            }
        }
        Verdict::Drop(reason)
    }

    /// Drops a packet to a public NAT address that has no session, such as a late reply. A mid-stream TCP
    /// segment gets a reset if any rule uses `tcp_rst` or `reject` and this node is in sync. A SYN (as in a
    /// port scan) never does.
    #[cold]
    pub(in crate::engine) fn refuse_late(
        &mut self,
        book: &mut Book,
        data: &[u8],
        w: &Work,
        now: Now,
    ) -> Verdict {
        let goes_on =
            matches!(&w.packet.l4_info, L4::Tcp(t) if t.flags & (tcp_flags::SYN | tcp_flags::RST) == 0);
        let tells = book.policy.as_ref().is_some_and(|policy| policy.tcp().answers_strays);
        if goes_on && tells && self.may_answer(book) {
            self.send_refusal(book, data, w, now);
        }
        Verdict::Drop(DropReason::NatMismatch)
    }

    /// Notifies the sender of a first packet that a rule rejects (J1). For a mid-stream segment, also resets
    /// the receiver.
    pub(in crate::engine) fn reject_first(&mut self, book: &mut Book, data: &[u8], w: &Work, now: Now) {
        self.send_refusal(book, data, w, now);
        if !opens(w) {
            let _ = self.reset_receiver(book, w, now);
        }
    }

    /// Returns true if the policy requires resets for a TCP connection without a session, through either
    /// `tcp_rst` on a rule that would permit it or a `reject` rule. Checks both directions, because either
    /// endpoint may be the initiator, but a `reject` in the reverse direction counts only if the packet's own
    /// direction is denied. Returns false for a RST, a fragment, and a packet that is for this node or has no
    /// route.
    fn speaks_for(&self, book: &Book, w: &Work) -> bool {
        let L4::Tcp(t) = &w.packet.l4_info else { return false };
        let Some(policy) = book.policy.as_ref().filter(|p| p.tcp().answers_strays) else { return false };
        let is_answered = t.flags & tcp_flags::RST == 0 && w.packet.fragment == Fragment::Whole;
        if !is_answered || book.routes.is_local(w.tuple.dst) {
            return false;
        }
        let Resolution::Way { port, .. } = book.routes.resolve(&w.route_key(), w.hash) else { return false };
        let Some(to) = book.routes.zone_behind(port, w.route_key().dst) else { return false };
        // It is no longer known whether the reverse direction used destination NAT, so assume that it did.
        let own = policy.evaluate_dnat(w.zone, to, &w.tuple, w.is_dnat());
        let back = || policy.evaluate_dnat(to, w.zone, &w.tuple.reversed(), true);
        let tells = |j: &Judgement| j.action == Action::Permit && j.tcp_rst;
        match own.action {
            Action::Reject => true,
            Action::Permit => own.tcp_rst || tells(&back()),
            Action::Deny => Some(back()).is_some_and(|back| tells(&back) || back.action == Action::Reject),
        }
    }

    /// Sends a reset to the receiver of a dropped segment, on behalf of the segment's sender. Does nothing
    /// unless the segment has ACK without SYN, that is, belongs to an established connection. Returns
    /// `Err(None)` if there is no route, and `Err(Some(verdict))` if the next hop must be resolved first.
    fn reset_receiver(&mut self, book: &mut Book, w: &Work, now: Now) -> Result<(), Option<Verdict>> {
        let L4::Tcp(t) = &w.packet.l4_info else { return Ok(()) };
        if t.flags & (tcp_flags::SYN | tcp_flags::ACK) != tcp_flags::ACK {
            return Ok(());
        }
        let egress = self.way_on(book, &w.tuple, Some(w.port), w.hash)?;
        let Some(tuple) = self.known_as(book, w, &egress, now) else { return Ok(()) };
        let reset = Reset { tuple, seq: Some(t.seq), ack: Some(t.ack) };
        self.send_reset(book, &reset, &egress, now);
        // The sequence number of a keep-alive is one less than the receiver expects.
        if t.payload_len <= 1 && t.flags & tcp_flags::FIN == 0 {
            let behind = Reset { seq: Some(t.seq.wrapping_add(1)), ..reset };
            self.send_reset(book, &behind, &egress, now);
        }
        Ok(())
    }

    /// Ends a live session that the policy no longer permits. Does nothing if a peer owns the session.
    ///
    /// If `action` is reject, resets both endpoints of a TCP connection that is not already closing. If that
    /// needs neighbour resolution, the session remains for one more sweep pass but forwards nothing.
    pub(in crate::engine) fn revoke(&mut self, book: &mut Book, slot: SlotId, action: Action, by: Found) {
        // Peers may be at another policy revision, so only the owner ends a session.
        if book.replication.is_some() && !book.is_mine(slot) {
            return;
        }
        let hot = book.sessions.hot(slot);
        let is_told =
            action == Action::Reject && hot.protocol == proto::TCP && !State::from_u8(hot.state).is_closing();
        if is_told && !self.reset_ends(book, slot, by) {
            return;
        }
        book.end(slot, EndReason::Denied);
    }

    /// Resets both endpoints of a live connection. Returns false, without sending, if a next hop is being
    /// resolved and the caller should retry later. Once the sweep has deferred the resets, the next call
    /// skips any endpoint that is still unresolved and returns true.
    fn reset_ends(&mut self, book: &mut Book, slot: SlotId, by: Found) -> bool {
        let (hot, cold, first) =
            (*book.sessions.hot(slot), *book.sessions.cold(slot), book.sessions.first_tuple(slot));
        let (hash, real) = (book.sessions.hash(&hot.key()), book.real_tuple(slot));
        let leaving = book.outside_ends(slot).unwrap_or(first);
        // Route each reset like a packet from the opposite endpoint.
        let ends = [(1, first.reversed(), real.reversed()), (0, leaving, real)].map(|(wing, tuple, real)| {
            let input = cold.ingress[wing].checked_sub(1).map(PortId);
            (tuple, self.way_on(book, &real, input, hash))
        });
        if ends.iter().any(|(_, way)| matches!(way, Err(Some(_)))) && cold.marks & mark::LEAVING == 0 {
            if by == Found::BySweep {
                book.sessions.cold_mut(slot).marks |= mark::LEAVING;
            }
            return false;
        }
        for (told, (tuple, way)) in ends.into_iter().enumerate() {
            let (seq, ack) = reset_for(&cold.wings, told);
            if let Ok(egress) = way
                && egress.zone == Some(hot.zone[told])
            {
                self.send_reset(book, &Reset { tuple, seq, ack }, &egress, book.clock);
            }
        }
        true
    }

    fn send_reset(&mut self, book: &mut Book, reset: &Reset, egress: &Egress, now: Now) {
        if !self.icmp_limit.take(now) {
            book.counters.icmp_errors_limited += 1;
            return;
        }
        let prefixes = book.nat().filter(|nat| nat.has_prefixes() && !reset.tuple.src.is_v4());
        let src = prefixes.zip(egress.zone).and_then(|(nat, to)| nat.outward(to, reset.tuple.src));
        let tuple = Tuple { src: src.unwrap_or(reset.tuple.src), ..reset.tuple };
        let reset = Reset { tuple, ..*reset };
        if self.outbox.push(egress.port, |out| reset.write(out, egress.src_mac, egress.dst_mac)) {
            book.counters.resets_sent += 1;
        }
    }
}
