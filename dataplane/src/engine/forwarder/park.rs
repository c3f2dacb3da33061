//! Parks early packets (`docs/internals/replication.md#early-packets`). A packet that would be dropped for
//! having no session is queued briefly if the policy permits and replicates its flow in either direction,
//! because another node may have created the session and not replicated it yet.
//!
//! When the session arrives, its packets are processed normally, in arrival order. On timeout, they are
//! processed as if they had just arrived, including any reset or ICMP error for the sender. A packet that the
//! policy allows to create a session is not parked, unless it may be a reply to a flow that another node
//! translated. A packet that the policy denies in both directions is parked if it may be such a reply, or may
//! belong to a data connection announced to an ALG (J12), because the pinhole may also be in flight.
//! Data that `strict_syn_check` would drop is parked until a peer reports the end of the handshake.
//!
//! The queue ([`crate::engine::forwarder::packet_queue`]) is bounded. When it is full, the oldest packet is
//! evicted and counted under its original drop reason.

use crate::addr::{SessionKey, Tuple};
use crate::drops::DropReason;
use crate::engine::forwarder::nat::translated_request_tuple;
use crate::engine::forwarder::packet_queue::{
    ExceededQueueLimit, IncomingPacket, PacketHandle, PacketQueue, source_hash,
};
use crate::engine::forwarder::process::count_verdict;
use crate::engine::forwarder::setup_ack::SetupAckQueue;
use crate::engine::packet_context::PacketContext;
use crate::engine::packet_context::is_opening_packet;
use crate::engine::{Forwarder, Frame, FrameBuffer, PacketReturnedToWorker, ShardState, Verdict};
use crate::packet::L4;

use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Action, Flow, Policy, TimedRules};

/// Maximum number of timed-out packets that one sweep call releases. The next call continues.
const MAX_EXPIRED_PACKETS_PER_SWEEP: usize = 128;
/// Maximum number of flows whose session has arrived but whose packets did not fit into the outbox yet.
const MAX_FLOWS_AWAITING_OUTBOX_SPACE: usize = 256;
/// Maximum number of NAT reply flows that are polled for a session. Packets of any further flows are released
/// on timeout.
const POLLED_NAT_REPLY_FLOWS_MAX: usize = 256;
/// Round-trip time to the peers that is assumed until one has been measured. It determines the parking time.
const DEFAULT_ROUND_TRIP_US: u64 = 100_000;

/// The outcome of processing a queued packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum QueuedPacketOutcome {
    /// The packet was consumed or put in the outbox, to be transmitted or returned to the worker.
    Forwarded,
    /// The packet was dropped and counted.
    Dropped,
}

/// Early packets that wait for their session. Exists only if replication is enabled.
pub(in crate::engine) struct ParkQueue {
    packets: PacketQueue<DropReason>,
    /// Parking time in milliseconds. 0 disables parking.
    timeout_ms: u64,
    /// True if a peer is alive, and so may have the session.
    has_live_peer: bool,
    ready_flows: ArrayVec<(SessionKey, u64), MAX_FLOWS_AWAITING_OUTBOX_SPACE>,
    /// Translated tuples for which a reply arrived without a session, each with the key and hash under which
    /// the reply is parked. The session may be replicated to any worker, so these tuples are polled.
    nat_replies: ArrayVec<(Tuple, SessionKey, u64), POLLED_NAT_REPLY_FLOWS_MAX>,
}

impl ParkQueue {
    pub(in crate::engine) fn new() -> Self {
        ParkQueue {
            packets: PacketQueue::new(DropReason::TcpNoSession),
            timeout_ms: 0,
            has_live_peer: false,
            ready_flows: ArrayVec::new(),
            nat_replies: ArrayVec::new(),
        }
    }
}

impl Forwarder {
    /// Allocates the queues for packets that wait on peers, which enables parking and `setup_ack`.
    pub(in crate::engine) fn allocate_park_and_setup_queues(&mut self, state: &ShardState) {
        if self.park_queue.is_none() {
            self.park_queue = Some(Box::new(ParkQueue::new()));
            self.setup_ack_queue = Some(Box::new(SetupAckQueue::new()));
        }
        self.update_park_settings(state);
    }

    /// Applies pending notifications from replication, and releases the packets that were waiting for a
    /// session or an acknowledgement.
    pub(in crate::engine) fn apply_replication_progress(&mut self, state: &mut ShardState, now: Now) {
        state.clock = now;
        self.update_park_settings(state);
        self.release_held_on_new_acks(state, now);
        if !state.replication_progress.new_replicas.is_empty() {
            let mut new_replicas = std::mem::take(&mut state.replication_progress.new_replicas);
            new_replicas.drain(..).for_each(|(key, hash)| self.release_parked_flow(state, key, hash, now));
            // Reuse the allocation.
            state.replication_progress.new_replicas = new_replicas;
        }
    }

    /// Returns the number of parked packets, and the number of packets held until peers acknowledge their
    /// session.
    pub fn parked_and_held_packet_counts(&self) -> (u32, u32) {
        let parked = self.park_queue.as_ref().map_or(0, |p| p.packets.len());
        (parked, self.setup_ack_queue.as_ref().map_or(0, |h| h.len()))
    }

    /// Recomputes the parking settings. Call this when the policy, the cluster view or the round-trip time
    /// changes.
    pub(in crate::engine) fn update_park_settings(&mut self, state: &ShardState) {
        let Some(queue) = &mut self.park_queue else { return };
        queue.has_live_peer = state.cluster_view.as_ref().is_some_and(|v| v.alive_nodes().len() > 1);
        let round_trip_us = state.replication_progress.round_trip_us.unwrap_or(DEFAULT_ROUND_TRIP_US);
        queue.timeout_ms =
            state.policy.as_ref().map_or(0, |p| p.replication().park_timeout_ms(round_trip_us));
    }

    /// Parks a packet that is about to be dropped for `reason`, if it may be an early packet. Returns true if
    /// the packet was parked.
    #[cold]
    pub(in crate::engine) fn try_park<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        reason: DropReason,
        now: Now,
    ) -> bool {
        let Some(queue) = &self.park_queue else { return false };
        if !queue.has_live_peer || queue.timeout_ms == 0 {
            return false;
        }
        let may_be_ftp_data = state.alg.may_be_ftp_data(&state.sessions, ctx);
        if is_opening_packet(ctx) && !may_be_ftp_data {
            return false;
        }
        let source_hash = source_hash(state, ctx);
        // Check the per-source limit first, so that a flood does not cost two policy lookups per packet.
        if queue.packets.is_source_at_limit(source_hash) {
            state.counters.queued_packets.park_refused += 1;
            return false;
        }
        // For a reply to a translated tuple, the inside host is unknown until the session arrives, so the
        // policy cannot be evaluated.
        let request_tuple = translated_request_tuple(&ctx.packet);
        let may_be_nat_reply =
            !ctx.is_nat_undone && state.nat.may_match_nat_session(&state.routes, &request_tuple);
        let is_early = |policy| {
            reason == DropReason::TcpEarlyData
                || may_be_nat_reply
                || self.may_be_unreplicated_prefix_reply(state, ctx)
                || may_await_replicated_session(state, policy, ctx)
        };
        if !may_be_ftp_data && !state.policy.as_ref().is_some_and(|policy| is_early(policy)) {
            return false;
        }
        let deadline = Now(now.0 + queue.timeout_ms);
        let Some(queue) = &mut self.park_queue else { return false };
        for _ in 0..=crate::engine::forwarder::packet_queue::MAX_CHUNKS_PER_PACKET {
            let incoming = IncomingPacket {
                key: ctx.key,
                hash: ctx.session_key_hash,
                source_hash,
                port: ctx.ingress_port,
                fragment_ports: frame.fragment_ports(),
                deadline,
                tag: reason,
                data: frame.data(),
            };
            match queue.packets.push(incoming) {
                Ok(()) => {
                    if may_be_nat_reply {
                        let _ = queue.nat_replies.try_push((request_tuple, ctx.key, ctx.session_key_hash));
                        state.queued_packet_waits.awaits_nat_sessions = true;
                    }
                    state.counters.queued_packets.parked_awaiting_session += 1;
                    state.queued_packet_waits.awaits_sessions = true;
                    return true;
                }
                Err(ExceededQueueLimit::PerFlow | ExceededQueueLimit::PerSource) => {
                    state.counters.queued_packets.park_refused += 1;
                    return false;
                }
                Err(ExceededQueueLimit::PacketLength) => return false,
                Err(ExceededQueueLimit::Capacity) => {
                    let Some(oldest) = queue.packets.oldest() else { return false };
                    state.counters.queued_packets.park_evicted += 1;
                    state.counters.drops.increment(queue.packets.tag(oldest));
                    queue.packets.remove(oldest);
                }
            }
        }
        false
    }

    /// Releases the parked packets of a flow whose session has arrived from a peer.
    fn release_parked_flow(&mut self, state: &mut ShardState, key: SessionKey, hash: u64, now: Now) {
        // Detach the queue from the forwarder, so that the released packets cannot be parked again.
        let Some(mut queue) = self.park_queue.take() else { return };
        while let Some(handle) = queue.packets.oldest_in_flow(&key, hash) {
            if self.outbox.free_packet_slots() == 0 {
                // If `ready_flows` is full, the packets are released on timeout instead.
                let _ = queue.ready_flows.try_push((key, hash));
                break;
            }
            match self.forward_queued_packet(state, &mut queue.packets, handle, now) {
                QueuedPacketOutcome::Forwarded => state.counters.queued_packets.park_delivered += 1,
                QueuedPacketOutcome::Dropped => state.counters.queued_packets.park_undelivered += 1,
            }
            queue.packets.remove(handle);
        }
        self.park_queue = Some(queue);
    }

    /// Releases packets that were waiting for outbox space or a NAT session, and packets that have timed out.
    /// Called by the sweep.
    pub(in crate::engine) fn release_parked_packets(&mut self, state: &mut ShardState, now: Now) {
        let Some(queue) = &mut self.park_queue else { return };
        if !queue.ready_flows.is_empty() {
            for (key, hash) in std::mem::take(&mut queue.ready_flows) {
                self.release_parked_flow(state, key, hash, now);
            }
        }
        self.release_parked_nat_replies(state, now);
        for _ in 0..MAX_EXPIRED_PACKETS_PER_SWEEP {
            if self.outbox.free_packet_slots() == 0 {
                return;
            }
            let Some(mut queue) = self.park_queue.take() else { return };
            if let Some(oldest) = queue.packets.oldest().filter(|p| queue.packets.deadline(*p) <= now) {
                match self.forward_queued_packet(state, &mut queue.packets, oldest, now) {
                    QueuedPacketOutcome::Forwarded => state.counters.queued_packets.park_delivered += 1,
                    QueuedPacketOutcome::Dropped => state.counters.queued_packets.parked_timed_out += 1,
                }
                queue.packets.remove(oldest);
                self.park_queue = Some(queue);
            } else {
                self.park_queue = Some(queue);
                return;
            }
        }
    }

    /// Releases parked NAT replies whose session has arrived on any worker.
    fn release_parked_nat_replies(&mut self, state: &mut ShardState, now: Now) {
        let Some(queue) = self.park_queue.as_mut().filter(|queue| !queue.nat_replies.is_empty()) else {
            return;
        };
        for (nat_tuple, key, hash) in std::mem::take(&mut queue.nat_replies) {
            if state.nat.find_by_nat_tuple(&state.sessions, &nat_tuple).is_some() {
                self.release_parked_flow(state, key, hash, now);
            } else if let Some(queue) =
                self.park_queue.as_mut().filter(|p| p.packets.oldest_in_flow(&key, hash).is_some())
            {
                // Cannot overflow: the entry came from this list.
                let _ = queue.nat_replies.try_push((nat_tuple, key, hash));
            }
        }
        state.queued_packet_waits.awaits_nat_sessions =
            self.park_queue.as_ref().is_some_and(|queue| !queue.nat_replies.is_empty());
    }

    /// Processes a queued packet like a newly received one, and forwards it through the outbox. The caller
    /// must ensure that the outbox has space, and must remove the packet from the queue.
    pub(in crate::engine) fn forward_queued_packet<T: Copy>(
        &mut self,
        state: &mut ShardState,
        packets: &mut PacketQueue<T>,
        handle: PacketHandle,
        now: Now,
    ) -> QueuedPacketOutcome {
        let mut frame = packets.copy_frame(handle);
        match self.process_queued_frame(state, &mut frame, now) {
            Verdict::Transmit(port) => {
                let data = frame.data();
                self.outbox.push(port, |out| {
                    out.get_mut(..data.len())?.copy_from_slice(data);
                    Some(data.len())
                });
                QueuedPacketOutcome::Forwarded
            }
            Verdict::Consumed => QueuedPacketOutcome::Forwarded,
            // A NAT reply may be steered again, to the worker that has its session.
            verdict @ (Verdict::AwaitNeighbour { .. } | Verdict::Handover(_)) => {
                let returned = PacketReturnedToWorker {
                    ingress: frame.port(),
                    fragment_ports: frame.fragment_ports(),
                    verdict,
                };
                self.outbox.queue_return_to_worker(returned, frame.data());
                QueuedPacketOutcome::Forwarded
            }
            Verdict::AwaitFragment { .. } => {
                // Unreachable: the fragment got its `FragmentPorts` on arrival.
                state.count_drop(DropReason::FragmentUntracked);
                QueuedPacketOutcome::Dropped
            }
            Verdict::Drop(_) => QueuedPacketOutcome::Dropped,
        }
    }

    fn process_queued_frame(
        &mut self,
        state: &mut ShardState,
        frame: &mut FrameBuffer<&mut [u8]>,
        now: Now,
    ) -> Verdict {
        if let Some(verdict) = self.process_queued_with_taps(state, frame, now) {
            return verdict;
        }
        let ctx = match self.classify_frame(state, frame, 0, now) {
            Ok(ctx) => ctx,
            Err(verdict) => return count_verdict(state, verdict),
        };
        let slot = state.sessions.find(&ctx.key, ctx.session_key_hash);
        let verdict = self.process_packet(state, frame, &ctx, slot, now);
        if let Verdict::Drop(reason) = verdict {
            self.recent_drops.record(&ctx, reason, now);
        }
        count_verdict(state, verdict)
    }
}

/// Returns true if this node may answer a packet that has no session with a reset or an ICMP error. A
/// node that is not in sync with its peers, or awaits their saved sessions, must not, because it may be missing sessions.
pub(super) fn may_reject_sessionless(state: &ShardState) -> bool {
    state.ownership().is_in_sync()
        && state.cluster_view.as_ref().is_none_or(|view| !view.restart.awaits_saved_sessions)
}

/// Returns true if the policy permits and replicates sessions for the packet's flow in either direction.
fn may_await_replicated_session(state: &ShardState, policy: &Policy, ctx: &PacketContext) -> bool {
    if state.routes.is_local_address(ctx.packet.tuple.dst) {
        return false;
    }
    let Some(to_zone) = ctx.best_egress_zone(&state.routes) else { return false };
    // An ICMP error travels in the opposite direction to the packet that it quotes.
    let flow = if matches!(ctx.packet.l4_info, L4::IcmpError(_)) { ctx.tuple.reversed() } else { ctx.tuple };
    [(ctx.zone, to_zone, flow), (to_zone, ctx.zone, flow.reversed())].iter().any(
        |(from_zone, to_zone, tuple)| {
            // Assume destination NAT, since it cannot be ruled out. At worst the packet is parked
            // needlessly.
            let flow = Flow::new([*from_zone, *to_zone], tuple, true);
            let decision =
                policy.for_existing_sessions().evaluate_with_timed_rules(flow, TimedRules::OrKeeping(None));
            decision.action == Action::Permit && decision.is_replicated
        },
    )
}
