//! Packet processing while taps (packet captures and drop monitors) are attached.
//!
//! A packet is recorded once, when its verdict is final. It is not recorded on handover to another worker, or
//! while it is queued.

use super::Taps;
use super::buffer::{PacketDisposition, PacketObservation, TappedPacketMetadata};
use super::instance::PacketTap;
use crate::addr::Tuple;
use crate::drops::DropReason;
use crate::engine::forwarder::process::count_verdict;
use crate::engine::forwarder::recent_drops::PolicyDenial;
use crate::engine::inspect::filter::SessionlessPacket;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::{
    BATCH_MAX, Forwarder, Frame, FrameBuffer, OutboxDisposition, PacketOutbox, ShardState, Verdict,
};
use crate::packet::{L4, peek_tuple};
use crate::route::PortId;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;

/// A packet's metadata, with a bitmask of the taps that match the packet.
#[derive(Clone, Copy, Default)]
struct TapMatch {
    tap_mask: u8,
    metadata: TappedPacketMetadata,
}

impl Forwarder {
    /// The variant of [`Forwarder::process_batch`] that runs while taps are attached.
    #[cold]
    #[inline(never)]
    pub(in crate::engine) fn process_batch_with_taps<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        let Some(mut taps) = self.taps.take() else { return };
        taps.update_batch_start_time();
        for (batch_index, frame) in frames.iter_mut().take(BATCH_MAX).enumerate() {
            // Use the same frame type as for queued packets, so that the instantiation of `process_packet`
            // for worker frames keeps a single call site.
            let mut frame_buffer = FrameBuffer {
                port: frame.port(),
                fragment_ports: frame.fragment_ports(),
                bytes: frame.data_mut(),
            };
            verdicts.push(self.process_frame_with_taps(
                &mut taps,
                state,
                &mut frame_buffer,
                Some(batch_index as u8),
                now,
            ));
            if let Some(fragment_ports) = frame_buffer.fragment_ports {
                frame.set_fragment_ports(fragment_ports);
            }
        }
        self.taps = Some(taps);
        self.remove_orphaned_taps();
    }

    /// Processes a previously queued packet and reports it to the taps. Returns `None`, without processing
    /// it, if there are no taps.
    pub(in crate::engine) fn process_queued_with_taps(
        &mut self,
        state: &mut ShardState,
        frame: &mut FrameBuffer<&mut [u8]>,
        now: Now,
    ) -> Option<Verdict> {
        let mut taps = self.taps.take()?;
        taps.update_batch_start_time();
        let verdict = self.process_frame_with_taps(&mut taps, state, frame, None, now);
        if matches!(verdict, Verdict::Transmit(_)) {
            // The caller puts the packet in the outbox next. Do not record it there a second time.
            self.outbox.mark_reported_to_taps(self.outbox.len());
        }
        self.taps = Some(taps);
        Some(verdict)
    }

    /// Reports to the taps a frame that was dropped outside normal processing, for example because a queue
    /// was full, the next hop was unresolved, or the session ended while the frame was held.
    #[inline]
    pub fn report_drop_to_taps<F: Frame>(&mut self, state: &ShardState, frame: &F, reason: DropReason) {
        if let Some(taps) = &mut self.taps {
            let matched = taps.match_unclassified_frame(state, frame.data(), frame.port());
            taps.record(&matched, frame.port(), PacketDisposition::Dropped(reason), frame.data());
        }
    }

    /// Reports to the taps the outbox packets that no packet in a batch caused, such as resets from the
    /// sweep. Call this before transmitting the outbox.
    #[inline]
    pub fn report_outbox_to_taps(&mut self, state: &ShardState) {
        if let Some(taps) = &mut self.taps {
            for (port, data) in self.outbox.take_packets_for_taps(0) {
                let matched = taps.match_unclassified_frame(state, data, port);
                taps.record(&matched, port, PacketDisposition::Generated, data);
            }
        }
    }

    /// Processes one frame and reports it to the matching taps. `batch_index` is its position in the batch,
    /// or `None` for a previously queued packet.
    fn process_frame_with_taps(
        &mut self,
        taps: &mut Taps,
        state: &mut ShardState,
        frame: &mut FrameBuffer<&mut [u8]>,
        batch_index: Option<u8>,
        now: Now,
    ) -> Verdict {
        taps.received_frame.clear();
        taps.received_frame.extend_from_slice(frame.data());
        let (outbox_len, copy_count) = (self.outbox.len(), self.outbox.extra_egress_copy_requests().len());
        let forwarded_before: u64 = state.counters.forwarded_packets;
        let queued_before =
            (state.counters.queued_packets.parked_awaiting_session, self.parked_and_held_packet_counts().1);
        let (verdict, matched) = match self.classify_frame(state, frame, batch_index.unwrap_or(0), now) {
            Ok(ctx) => self.process_and_match_taps(taps, state, frame, &ctx, now),
            Err(verdict) if batch_index.is_some() => {
                (self.answer_if_for_virtual_address(state, frame, verdict, now), None)
            }
            Err(verdict) => (verdict, None),
        };
        // NAT64 forwards a packet through the outbox.
        let translated: Option<(PortId, Tuple)> = (state.counters.forwarded_packets != forwarded_before)
            .then(|| translation_in_outbox(&self.outbox, outbox_len, &taps.received_frame))
            .flatten();
        let disposition = match translated.map_or(verdict, |(port, _)| Verdict::Transmit(port)) {
            Verdict::Transmit(port) => PacketDisposition::Forwarded(port),
            Verdict::Drop(reason) => PacketDisposition::Dropped(reason),
            Verdict::Consumed
                if queued_before
                    == (
                        state.counters.queued_packets.parked_awaiting_session,
                        self.parked_and_held_packet_counts().1,
                    ) =>
            {
                PacketDisposition::Consumed
            }
            _ => return count_verdict(state, verdict),
        };
        let received_frame = std::mem::take(&mut taps.received_frame);
        let mut matched =
            matched.unwrap_or_else(|| taps.match_unclassified_frame(state, &received_frame, frame.port));
        matched.metadata.was_queued_for_peer = batch_index.is_none();
        // A ping or neighbour query for a virtual address is rewritten in place into the reply.
        let is_local_reply = verdict == Verdict::Transmit(frame.port) && matched.metadata.session.is_none();
        let (disposition, egress_disposition) = match is_local_reply {
            true => (PacketDisposition::Consumed, PacketDisposition::Generated),
            false => (disposition, PacketDisposition::Transmitted(frame.port)),
        };
        if let PacketDisposition::Forwarded(_) = disposition {
            matched.metadata.translated_tuple = translated
                .map_or_else(|| peek_tuple(frame.data()), |(_, tuple)| Some(tuple))
                .filter(|sent_tuple| Some(*sent_tuple) != peek_tuple(&received_frame));
        }
        taps.record(&matched, frame.port, disposition, &received_frame);
        taps.received_frame = received_frame;
        if let Verdict::Transmit(port) = verdict {
            taps.record(&matched, port, egress_disposition, frame.data());
        }
        if translated.is_some() {
            for (port, data) in self.outbox.take_packets_for_taps(outbox_len) {
                taps.record(&matched, port, egress_disposition, data);
            }
        }
        taps.record_generated_packets(&matched, &mut self.outbox, outbox_len, copy_count, frame);
        count_verdict(state, verdict)
    }

    /// Processes a valid packet that belongs to this worker, and determines which taps match it.
    fn process_and_match_taps(
        &mut self,
        taps: &mut Taps,
        state: &mut ShardState,
        frame: &mut FrameBuffer<&mut [u8]>,
        ctx: &PacketContext,
        now: Now,
    ) -> (Verdict, Option<TapMatch>) {
        let slot = state.sessions.find(&ctx.key, ctx.session_key_hash);
        slot.into_iter().for_each(|slot| state.ending().merge_fastpath_state(slot));
        let slot = slot.filter(|slot| state.sessions.hot(*slot).in_use());
        let live = slot.filter(|slot| !state.sessions.is_expired(*slot, now));
        // Match before processing, because the packet may end its session.
        let existing_match = live.map(|slot| taps.match_session(state, slot, now));
        let new_decision = live
            .filter(|slot| state.evaluator().needs_reevaluation(*slot))
            .and_then(|slot| state.evaluator().policy_decision(slot));
        let verdict =
            match live.zip(existing_match).filter(|(_, existing_match)| existing_match.tap_mask != 0) {
                Some((slot, existing_match)) => {
                    taps.process_blocking_fastpath_offload(state, slot, existing_match.tap_mask, |state| {
                        self.process_packet(state, frame, ctx, Some(slot), now)
                    })
                }
                None => self.process_packet(state, frame, ctx, slot, now),
            };
        let denial = match verdict {
            Verdict::Drop(reason) => self.recent_drops.record(ctx, reason, now),
            _ => None,
        };
        let is_new = |slot: &SlotId| {
            Some(state.sessions.cold_lines(*slot).id()) != existing_match.and_then(|it| it.metadata.session)
        };
        let new_match = state
            .sessions
            .find(&ctx.key, ctx.session_key_hash)
            .filter(is_new)
            .map(|slot| taps.match_session(state, slot, now));
        // The parsed tuple has the datagram's ports even for a fragment. After NAT it differs from the tuple
        // on the wire, so read that from the saved frame.
        let received_tuple = if ctx.is_nat_undone || ctx.is_prefix_translated {
            peek_tuple(&taps.received_frame)
        } else {
            Some(ctx.packet.tuple)
        };
        let mut matched = new_match
            .or(existing_match)
            .unwrap_or_else(|| taps.match_sessionless_packet(ctx, received_tuple, denial.as_ref()));
        matched.metadata.tuple = received_tuple;
        matched.metadata.src_and_dst_zones = match matched.metadata.src_and_dst_zones {
            [from_zone, to_zone] if to_zone == Some(ctx.zone) => [to_zone, from_zone],
            [_, to_zone] => [Some(ctx.zone), to_zone],
        };
        let is_datagram =
            matches!(ctx.packet.l4_info, L4::Udp | L4::Sctp { .. } | L4::Gre | L4::Esp | L4::Other);
        matched.metadata.is_first_packet =
            existing_match.is_none() && (is_opening_packet(ctx) || is_datagram);
        match (denial, verdict) {
            (Some(denial), _) => matched.metadata.rule = denial.rule,
            (_, Verdict::Drop(DropReason::PolicyRevoked)) => {
                matched.metadata.rule = new_decision.and_then(|it| it.rule)
            }
            _ => {}
        }
        (verdict, Some(matched))
    }
}

/// Returns the interface and the tuple of the outbox's packet at `index`, if it is not of the family of `received`.
fn translation_in_outbox(outbox: &PacketOutbox, index: usize, received: &[u8]) -> Option<(PortId, Tuple)> {
    let (OutboxDisposition::Transmit(port), sent) = outbox.packets_with_disposition().nth(index)? else {
        return None;
    };
    let tuple: Tuple = peek_tuple(sent)?;
    (tuple.dst.is_v4() != peek_tuple(received)?.dst.is_v4()).then_some((port, tuple))
}

impl Taps {
    fn matching_tap_mask(&mut self, mut predicate: impl FnMut(&mut PacketTap) -> bool) -> u8 {
        self.attached
            .iter_mut()
            .enumerate()
            .fold(0, |tap_mask, (index, tap)| tap_mask | u8::from(predicate(tap)) << index)
    }

    fn taps_in_mask(&mut self, tap_mask: u8) -> impl Iterator<Item = &mut PacketTap> {
        self.attached
            .iter_mut()
            .enumerate()
            .filter(move |(index, _)| tap_mask >> index & 1 != 0)
            .map(|(_, tap)| tap)
    }

    /// Matches the taps against a packet of the session in `slot`.
    fn match_session(&mut self, state: &ShardState, slot: SlotId, now: Now) -> TapMatch {
        let cold = state.sessions.cold_lines(slot);
        let metadata = TappedPacketMetadata {
            src_and_dst_zones: state.sessions.hot(slot).ingress_zones.map(Some),
            session: Some(cold.id()),
            rule: Some(cold.rule),
            ..TappedPacketMetadata::default()
        };
        TapMatch {
            tap_mask: self.matching_tap_mask(|tap| tap.match_session_and_record_tuples(state, slot, now)),
            metadata,
        }
    }

    /// Matches the taps against a packet without a session. A tap can match the received tuple, the tuple
    /// after destination NAT, or the tuple quoted in an ICMP error.
    fn match_sessionless_packet(
        &mut self,
        ctx: &PacketContext,
        received_tuple: Option<Tuple>,
        denial: Option<&PolicyDenial>,
    ) -> TapMatch {
        let packet = SessionlessPacket {
            tuple: received_tuple,
            zones: [Some(ctx.zone), denial.map(|it| it.to_zone)],
            ingress_and_egress_interfaces: [Some(ctx.ingress_port), denial.map(|it| it.out_port)],
            rule: denial.and_then(|it| it.rule),
            application: denial.map(|it| it.application),
        };
        let alternative =
            SessionlessPacket { tuple: Some(denial.map_or(ctx.tuple, |it| it.dnat_tuple)), ..packet };
        let tap_mask = self.matching_tap_mask(|tap| {
            tap.matches_sessionless(&packet) || alternative != packet && tap.matches_sessionless(&alternative)
        });
        TapMatch {
            tap_mask,
            metadata: TappedPacketMetadata {
                src_and_dst_zones: packet.zones,
                ..TappedPacketMetadata::default()
            },
        }
    }

    /// Looks up the session of an incoming or outgoing frame that the engine has not classified, and matches
    /// the taps against it.
    #[inline(never)]
    fn match_unclassified_frame(&mut self, state: &ShardState, frame: &[u8], port: PortId) -> TapMatch {
        let tuple = peek_tuple(frame);
        let find_by_tuple = |tuple: Tuple| {
            let key = tuple.key_and_forward_flag().0;
            state.sessions.find(&key, state.sessions.hash(&key))
        };
        let find_by_nat_tuple = |nat_tuple: Tuple| {
            let found =
                state.nat.nat_rules().and_then(|_| state.nat.find_by_nat_tuple(&state.sessions, &nat_tuple));
            found.filter(|location| location.shard == state.config.shard_index).map(|location| location.slot)
        };
        let slot = tuple.and_then(|it| {
            find_by_tuple(it).or_else(|| find_by_nat_tuple(it)).or_else(|| find_by_nat_tuple(it.reversed()))
        });
        let src_and_dst_zones =
            [state.routes.host_zone_by_port_id(port, tuple.map(|it| it.src).unwrap_or_default()), None];
        let TapMatch { tap_mask, metadata } = match slot {
            Some(slot) => self.match_session(state, slot, state.clock),
            None => {
                let packet = SessionlessPacket {
                    tuple,
                    zones: src_and_dst_zones,
                    ingress_and_egress_interfaces: [Some(port), None],
                    rule: None,
                    application: None,
                };
                TapMatch {
                    tap_mask: self.matching_tap_mask(|tap| tap.matches_sessionless(&packet)),
                    ..TapMatch::default()
                }
            }
        };
        self.batch_start_us = self.batch_start_us.max(state.clock.0.saturating_mul(1_000));
        TapMatch { tap_mask, metadata: TappedPacketMetadata { tuple, src_and_dst_zones, ..metadata } }
    }

    /// Runs `process` for a packet whose session matches the taps in the bitmask `tap_mask`. Keeps the
    /// session out of the XDP fast path, where a capture would not see its packets, if a matching capture
    /// already excludes it or is below its `sessions_max`. The session counts towards that limit only if it
    /// would otherwise have been offloaded.
    fn process_blocking_fastpath_offload(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        tap_mask: u8,
        process: impl FnOnce(&mut ShardState) -> Verdict,
    ) -> Verdict {
        let blocks_offload = self.taps_in_mask(tap_mask).any(|tap| tap.can_exclude_from_fastpath(slot));
        let was_offloaded = state.sessions.fastpath_shard().is_offloaded(slot);
        if blocks_offload {
            state.sessions.unoffload(slot);
            state.sessions.fastpath_mut().block_offload_for_capture();
        }
        let verdict = process(state);
        let offload_was_blocked = state.sessions.fastpath_mut().unblock_offload_after_capture();
        if was_offloaded || offload_was_blocked || state.sessions.fastpath_shard().is_offloaded(slot) {
            let may_exclude = |tap: &&mut PacketTap| !blocks_offload || tap.can_exclude_from_fastpath(slot);
            self.taps_in_mask(tap_mask)
                .filter(may_exclude)
                .for_each(|tap| _ = tap.exclude_from_fastpath(state, slot));
        }
        verdict
    }

    fn record(&mut self, matched: &TapMatch, port: PortId, disposition: PacketDisposition, frame: &[u8]) {
        let observation: PacketObservation =
            PacketObservation { timestamp_us: self.batch_start_us, port, disposition };
        self.taps_in_mask(matched.tap_mask)
            .for_each(|tap| _ = tap.record_packet(observation, &matched.metadata, frame));
    }

    /// Records the copies and generated packets that one packet caused. `outbox_len` and `copy_count` are the
    /// outbox's packet and copy counts before that packet was processed.
    fn record_generated_packets(
        &mut self,
        matched: &TapMatch,
        outbox: &mut PacketOutbox,
        outbox_len: usize,
        copy_count: usize,
        frame: &FrameBuffer<&mut [u8]>,
    ) {
        for copy in outbox.extra_egress_copy_requests().iter().skip(copy_count) {
            let observation: PacketObservation = PacketObservation {
                timestamp_us: self.batch_start_us,
                port: copy.port,
                disposition: PacketDisposition::Transmitted(frame.port),
            };
            for tap in self.taps_in_mask(matched.tap_mask) {
                if let Some(src_mac) =
                    tap.record_packet(observation, &matched.metadata, frame.data()).get_mut(6..12)
                {
                    src_mac.copy_from_slice(&copy.src_mac.0);
                }
            }
        }
        for (port, data) in outbox.take_packets_for_taps(outbox_len) {
            self.record(matched, port, PacketDisposition::Generated, data);
        }
    }
}
