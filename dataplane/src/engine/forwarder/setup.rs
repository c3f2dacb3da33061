//! Handles the first packet of a flow: route lookup, policy evaluation and session creation.

use crate::drops::DropReason;
use crate::engine::book::helper::Passage;
use crate::engine::book::way::NoWay;
use crate::engine::forwarder::translate::Leaving;
use crate::engine::packet_context::Work;
use crate::engine::packet_context::opens;
use crate::engine::{Book, Event, Forwarder, Frame, RefusedFlow, Verdict};
use crate::names::ZoneId;
use crate::packet::build::ErrorKind;
use crate::packet::{Fragment, L4, Tcp, tcp_flags};
use crate::route::{EgressId, PortId, TUNNEL_PORT};
use crate::session::copy::TranslatedEnds;
use crate::session::record::{Cold, SessionId};
use crate::session::tcp::{self, Connection, Observation};
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{Action, Judgement, SetupAck};

impl Forwarder {
    /// Handles a packet that matches no session, and creates one if the policy permits (J1). `replaces` is a
    /// closed session whose tuple a new SYN reuses (J6). That session ends only when the new one is created.
    pub(in crate::engine) fn first_packet<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        replaces: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        let real = book.real_destination(w, now);
        if book.may_answer_unknown(w, real.as_ref())
            && self.park(book, frame, w, DropReason::NatMismatch, now)
        {
            // The packet may be a reply to a flow that another node translated.
            return Verdict::Consumed;
        }
        let forwarded = real.map(|real| w.leading_to(real.tuple));
        let w = forwarded.as_ref().unwrap_or(w);
        if w.packet.l4_info == L4::LaterFragment {
            return self.stray_fragment(book, frame, w, now);
        }
        let at_group = self.end_at_virtual_address(book, frame, w, now);
        if w.is_restored || book.gives_out(w.tuple.dst) {
            // The packet is for a public NAT address but has no session: it is a ping of that address, a late
            // reply, or unsolicited. There is no inside host to route it to.
            let is_answered = |verdict: &Verdict| matches!(verdict, Verdict::Transmit(_));
            return at_group
                .filter(is_answered)
                .unwrap_or_else(|| self.refuse_late(book, frame.data(), w, now));
        }
        if let Some(verdict) = at_group {
            return verdict;
        }
        if let Some(refusal) = self.refuse_stray(book, w) {
            return self.refuse_sessionless(book, frame, w, refusal, now);
        }
        if book.routes.is_local(w.tuple.dst) {
            return Verdict::Drop(DropReason::ForThisNode);
        }
        // Resolve a missing neighbour only after the policy has permitted the flow.
        let (to, out, way) = match book.resolve(&w.route_key(), w.hash) {
            Ok((id, egress)) => (egress.zone, egress.port, Ok((id, egress))),
            Err(NoWay::Await(Verdict::AwaitNeighbour { port, next_hop })) => (
                book.routes.zone_behind(port, w.route_key().dst),
                port,
                Err(NoWay::Await(Verdict::AwaitNeighbour { port, next_hop })),
            ),
            Err(no) => return self.no_way(book, frame.data(), w, (&w.route_key(), no), now),
        };
        let Some(to) = to else { return Verdict::Drop(DropReason::NoZone) };
        let (judgement, passage) = match self.judge_first(book, frame, w, (to, out), replaces.is_none(), now)
        {
            Ok(judged) => judged,
            Err(refusal) => return refusal,
        };
        let (id, egress) = match way {
            Ok(way) => way,
            Err(no) => return self.no_way(book, frame.data(), w, (&w.route_key(), no), now),
        };
        if let Some(refusal) = self.refuse_ttl(book, frame.data(), w, now) {
            return refusal;
        }
        if self.is_too_big(w, &egress) && w.packet.dont_fragment {
            return self.refuse_too_big(book, frame.data(), w, &egress, now);
        }
        // A replacement reuses the old session's capacity, so the limits do not apply.
        if replaces.is_none()
            && let Some(reason) = book.sessions.refuse_new(w.tuple.src, judgement.critical)
        {
            return Verdict::Drop(self.no_room(book, w, reason));
        }
        let announced = passage.as_ref().and_then(|passage| passage.source());
        let leaving = Leaving { to, port: egress.port, announced, replaces };
        let outside = match self.leaving_ends(book, w, &leaving, now) {
            Ok(outside) => outside,
            Err(reason) => {
                if reason == DropReason::NatPortsUsed {
                    // Tell the sender that no NAT port is available (RFC 5508, REQ-8).
                    self.send_icmp(book, frame.data(), &w.packet, w.port, ErrorKind::AdminProhibited, now);
                }
                return Verdict::Drop(reason);
            }
        };
        let replaced = replaces.map(|old| {
            let id = book.sessions.cold(old).id();
            book.end(old, EndReason::Superseded);
            id
        });
        let Some(slot) = self.create(book, w, to, &judgement, id, now) else {
            outside.into_iter().for_each(|outside| book.give_back(&outside));
            return Verdict::Drop(self.no_room(book, w, DropReason::TableFull));
        };
        if let Some(outside) = outside {
            book.set_outside_ends(slot, &outside);
        }
        if passage.is_some_and(|passage| !book.pass_gate(slot, &passage)) {
            return Verdict::Drop(DropReason::PolicyDefault);
        }
        self.hit(&judgement, now);
        book.log_birth(slot, replaced);
        if judgement.setup_ack != SetupAck::None
            && let Some(verdict) = self.hold_first(book, frame, w, slot, judgement.setup_ack, now)
        {
            return verdict;
        }
        let cold = book.sessions.cold_mut(slot);
        cold.packets[0] = 1;
        cold.bytes[0] = u64::from(w.packet.ip_len());
        cold.ingress[0] = w.port.0 + 1;
        book.report_created(slot);
        let ends = book.new_ends(slot, 0);
        self.send(book, frame, w, &egress, ends.as_ref())
    }

    /// Returns the drop reason if the packet cannot create a session, whatever the rules permit.
    pub(in crate::engine) fn refuse_stray(&self, book: &Book, w: &Work) -> Option<DropReason> {
        let Some(policy) = &book.policy else { return Some(DropReason::NoPolicy) };
        match &w.packet.l4_info {
            // The checksum of a fragmented segment cannot be verified here, so it must not create a session.
            L4::Tcp(_) if w.packet.fragment != Fragment::Whole => Some(DropReason::TcpNoSession),
            L4::Tcp(t) => {
                let syn = t.flags & (tcp_flags::SYN | tcp_flags::ACK | tcp_flags::RST) == tcp_flags::SYN;
                let reset = t.flags & tcp_flags::RST != 0;
                let tcp = policy.tcp();
                let checks = if w.port == TUNNEL_PORT { tcp.syn_check_in_tunnel } else { tcp.syn_check };
                let mid_stream = !checks && t.flags & tcp_flags::ACK != 0 && !reset;
                if !syn && !mid_stream {
                    return Some(DropReason::TcpNoSession);
                }
                let early = policy.tcp().strict_syn_check && t.payload_len > 0;
                early.then_some(DropReason::TcpEarlyData)
            }
            L4::IcmpQuery { reply: true } => Some(DropReason::IcmpReplyUnmatched),
            _ => None,
        }
    }

    /// Evaluates the policy for a first packet. If an ALG pinhole matches, returns the parent session's
    /// decision and the pinhole instead (J12). On refusal, counts the rule hit, logs and answers the packet
    /// as configured, and returns `Err` with the verdict. If `may_wait` is true, a possible early packet is
    /// parked instead of refused.
    pub(in crate::engine) fn judge_first<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        (to, out): (ZoneId, PortId),
        may_wait: bool,
        now: Now,
    ) -> Result<(Judgement, Option<Box<Passage>>), Verdict> {
        if let Some(passage) = book.find_gate(w, to, now) {
            return Ok((passage.judgement, Some(passage)));
        }
        let Some(policy) = &book.policy else { return Err(Verdict::Drop(DropReason::NoPolicy)) };
        if self.is_behind {
            return Err(Verdict::Drop(DropReason::PolicyBehind));
        }
        let judgement = match w.place {
            Some(place) => policy.evaluate_at(w.zone, to, (&w.tuple, w.is_dnat()), place),
            None => policy.evaluate_dnat(w.zone, to, &w.tuple, w.is_dnat()),
        };
        let reason = match judgement.action {
            Action::Permit => return Ok((judgement, None)),
            _ if judgement.is_blocked => DropReason::Blocked,
            Action::Deny if judgement.rule.is_none() => DropReason::PolicyDefault,
            Action::Deny => DropReason::PolicyDeny,
            Action::Reject => DropReason::PolicyReject,
        };
        if may_wait && self.park(book, frame, w, reason, now) {
            return Err(Verdict::Consumed);
        }
        if judgement.action == Action::Reject && (opens(w) || self.may_answer(book)) {
            self.reject_first(book, frame.data(), w, now);
        }
        self.hit(&judgement, now);
        self.recent.refuse(w, (to, out), &judgement, reason);
        if judgement.log {
            book.push_session_event(Event::Refused(RefusedFlow {
                at: now,
                action: judgement.action,
                tuple: w.packet.tuple,
                outside: TranslatedEnds::of(&w.tuple).filter(|_| w.leads_elsewhere()),
                zones: [w.zone, to],
                ports: [Some(w.port), Some(out)],
                rule: judgement.rule,
                application: judgement.application,
                bytes: w.packet.ip_len(),
            }));
        }
        Err(Verdict::Drop(reason))
    }

    pub(in crate::engine) fn create(
        &mut self,
        book: &mut Book,
        w: &Work,
        to: ZoneId,
        j: &Judgement,
        way: EgressId,
        now: Now,
    ) -> Option<SlotId> {
        let slot = book.sessions.insert(&w.key, w.hash).ok()?;
        let number = book.sessions_made * u64::from(book.config.shards) + u64::from(book.config.shard);
        book.sessions_made += 1;
        book.counters.created += 1;
        let mut cold = Cold {
            revision: book.revision(),
            rule: j.rule.unwrap_or_default(),
            application: j.application,
            id_origin: book.config.node_id,
            id_boot: book.config.boot,
            id_counter: SessionId::counter_of(now, number),
            created_ms: now.0,
            ..Cold::default()
        };
        let state = match &w.packet.l4_info {
            L4::Tcp(t) => self.begin_tcp(book, &mut cold, t, now),
            _ => State::OneWay,
        };
        let (stamp, generation) = (book.stamp, book.routes.generation());
        let hot = book.sessions.begin(slot, w.forward, cold);
        hot.state = state as u8;
        hot.zone = [w.zone, to];
        hot.last_seen_ms = now.ms32();
        hot.egress = [way.0, EgressId::NONE.0];
        hot.egress_generation = generation;
        hot.judged_by = stamp;
        book.set_logged(slot, j.log);
        book.set_synced(slot, j.sync);
        book.set_control(slot, j.ftp);
        book.set_service_class(slot, j.class);
        book.set_class(slot);
        book.sessions.count_source(slot);
        Some(slot)
    }

    /// Records that a session could not be created because of a capacity limit (J14), and returns `reason`.
    #[cold]
    pub(in crate::engine) fn no_room(&mut self, book: &mut Book, w: &Work, reason: DropReason) -> DropReason {
        book.counters.failed += u64::from(reason != DropReason::SourceLimit);
        book.push_event(Event::NoRoom { tuple: w.tuple, reason });
        reason
    }

    /// Initializes TCP tracking from the first segment, and returns the session state. The segment is a SYN
    /// or, if the SYN check is off, any ACK without RST. The check is `tcp.syn_check_in_tunnel` for packets
    /// from a tunnel, and `tcp.syn_check` otherwise.
    fn begin_tcp(&mut self, book: &mut Book, cold: &mut Cold, t: &Tcp, now: Now) -> State {
        let (wings, seen_ms) = (&mut cold.wings, &mut cold.tcp_seen_ms);
        let mut connection = Connection { wings, seen_ms, claims: None, sighted: false };
        if connection.observe(0, t, now.ms32(), false) == Observation::Learned {
            book.counters.tcp_relearned += 1;
        }
        tcp::derive(cold.wings[0].bits, cold.wings[1].bits)
    }
}
