//! Who hears that a connection is over because policy or this node's table says so (J1, J7): both ends, by resets that
//! they accept, at the bounded rate of everything that the engine writes.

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

/// What came upon a session that policy does not permit any more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Found {
    ByPacket,
    BySweep,
}

impl Forwarder {
    /// A packet that belongs to no session and can begin none. It waits if its session may still come; otherwise it is
    /// dropped, and both ends hear of it where policy says so.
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

    /// A packet to an outside address whose session is over. Who goes on with a connection hears that it is, where policy tells
    /// anybody; who only tries ports does not.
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

    /// Tells the sender of a first packet that a rule rejects (J1); of a connection under way the other end too.
    pub(in crate::engine) fn reject_first(&mut self, book: &mut Book, data: &[u8], w: &Work, now: Now) {
        self.send_refusal(book, data, w, now);
        if !opens(w) {
            let _ = self.reset_receiver(book, w, now);
        }
    }

    /// Whether policy wants the ends of a connection without a session told: `tcp_rst` of a rule that would permit it, or
    /// `reject`. Either end may be the one that began it.
    fn speaks_for(&self, book: &Book, w: &Work) -> bool {
        let L4::Tcp(t) = &w.packet.l4_info else { return false };
        let Some(policy) = book.policy.as_ref().filter(|p| p.tcp().answers_strays) else { return false };
        let is_answered = t.flags & tcp_flags::RST == 0 && w.packet.fragment == Fragment::Whole;
        if !is_answered || book.routes.is_local(w.tuple.dst) {
            return false;
        }
        let Resolution::Way { port, .. } = book.routes.resolve(&w.route_key(), w.hash) else { return false };
        let Some(to) = book.routes.zone_behind(port, w.route_key().dst) else { return false };
        // Whether the other end once came by an outside address is not known any more.
        let own = policy.evaluate_dnat(w.zone, to, &w.tuple, w.is_dnat());
        let back = || policy.evaluate_dnat(to, w.zone, &w.tuple.reversed(), true);
        let tells = |j: &Judgement| j.action == Action::Permit && j.tcp_rst;
        match own.action {
            Action::Reject => true,
            Action::Permit => own.tcp_rst || tells(&back()),
            Action::Deny => Some(back()).is_some_and(|back| tells(&back) || back.action == Action::Reject),
        }
    }

    /// Resets the receiver of a segment that it does not get, in the name of its sender. One that repeats its SYN has
    /// other ways to learn. `Err`: there is no way now, or one is to be waited for.
    fn reset_receiver(&mut self, book: &mut Book, w: &Work, now: Now) -> Result<(), Option<Verdict>> {
        let L4::Tcp(t) = &w.packet.l4_info else { return Ok(()) };
        if t.flags & (tcp_flags::SYN | tcp_flags::ACK) != tcp_flags::ACK {
            return Ok(());
        }
        let egress = self.way_on(book, &w.tuple, Some(w.port), w.hash)?;
        let Some(tuple) = self.known_as(book, w, &egress, now) else { return Ok(()) };
        let reset = Reset { tuple, seq: Some(t.seq), ack: Some(t.ack) };
        self.send_reset(book, &reset, &egress, now);
        // A keep-alive lies one place before what the receiver expects.
        if t.payload_len <= 1 && t.flags & tcp_flags::FIN == 0 {
            let behind = Reset { seq: Some(t.seq.wrapping_add(1)), ..reset };
            self.send_reset(book, &behind, &egress, now);
        }
        Ok(())
    }

    /// Ends a live session that policy does not permit any more. Where a rule rejects it, both ends hear of it. It stays
    /// for one pass of the sweep, and forwards nothing, if the neighbour of an end must be found for that.
    pub(in crate::engine) fn revoke(&mut self, book: &mut Book, slot: SlotId, action: Action, by: Found) {
        // Others may be at another revision: what they own, they end.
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

    /// Resets both ends of a live connection. `false`: a neighbour is being asked for.
    fn reset_ends(&mut self, book: &mut Book, slot: SlotId, by: Found) -> bool {
        let (hot, cold, first) =
            (*book.sessions.hot(slot), *book.sessions.cold(slot), book.sessions.first_tuple(slot));
        let (hash, real) = (book.sessions.hash(&hot.key()), book.real_tuple(slot));
        let leaving = book.outside_ends(slot).unwrap_or(first);
        // A reset travels as the packets of the other end do.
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
