//! Holds a session's first packet until peers have acknowledged the session (`setup_ack = "one"` or `"all"`).
//!
//! The session is created and replicated immediately. Its packet is copied and held until one or all
//! connected peers acknowledge the log sequence number of the creation. Later packets of the flow queue
//! behind it. On timeout, the policy decides: either the packets are forwarded, or they are dropped and the
//! session is deleted on all nodes, so that no partly replicated session remains.
//!
//! Without `setup_ack`, a flow still waits if its reply could open a session on a peer. This automatic wait
//! skips silent and drained peers, and never drops a packet because of a timeout or a full queue.
//!
//! Nothing is held while no peer is connected. Established flows pay no extra cost, because a
//! held session is identified by one flag in the cache line that every packet reads.

use super::gateway::is_relayed_from_other_zone;
use crate::addr::{SessionKey, proto};
use crate::drops::DropReason;
use crate::engine::forwarder::packet_queue::{
    ExceededQueueLimit, IncomingPacket, PacketHandle, PacketQueue, source_hash,
};
use crate::engine::packet_context::PacketContext;
use crate::engine::{AckWatermarks, Forwarder, Frame, ShardState, Verdict, hot_flag};
use crate::route::{PortId, TUNNEL_PORT};
use crate::session::record::SessionId;
use crate::session::{Direction, EndReason};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{SetupAck, SetupAckTimeoutAction};

/// Metadata of a held packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::engine) struct HeldPacketMetadata {
    /// True for the flow's first queued packet. The flow's other packets are released with it.
    is_flow_head: bool,
    /// Set if the flow's release is due because the flow exceeded a limit, or stopped at this packet because the
    /// outbox was full.
    release_started: bool,
    /// `SetupAck::None` if the flow waits only so that it keeps its direction.
    required_ack: SetupAck,
    /// The log sequence number that peers must acknowledge.
    log_seq: u64,
    session_id: SessionId,
}

/// Queue of held first packets and the later packets of their flows.
pub(in crate::engine) struct SetupAckQueue {
    packets: PacketQueue<HeldPacketMetadata>,
    /// The peers' acknowledged log sequence numbers as last read from
    /// [`acked_below`](crate::engine::state::ReplicationProgress::acked_below).
    acked_below: AckWatermarks,
    /// Set if packets may be ready for release, because an acknowledgement arrived or the outbox was full.
    release_pending: bool,
}

impl SetupAckQueue {
    pub(in crate::engine) fn new() -> Self {
        SetupAckQueue {
            packets: PacketQueue::new(HeldPacketMetadata::default()),
            acked_below: AckWatermarks::NO_PEERS,
            release_pending: false,
        }
    }

    pub(in crate::engine) fn len(&self) -> u32 {
        self.packets.len()
    }

    fn has_required_acks(&self, required_ack: SetupAck, log_seq: u64) -> bool {
        match required_ack {
            SetupAck::One => log_seq < self.acked_below.by_any_peer,
            SetupAck::All => log_seq < self.acked_below.by_all_peers,
            SetupAck::None => log_seq < self.acked_below.by_forwarding_peers,
        }
    }
}

impl Forwarder {
    /// Releases held packets if peers have acknowledged more changes or the set of connected peers has
    /// changed, and continues a pending release.
    pub(in crate::engine) fn release_held_on_new_acks(&mut self, state: &mut ShardState, now: Now) {
        let Some(queue) = &mut self.setup_ack_queue else { return };
        if queue.acked_below != state.replication_progress.acked_below {
            queue.acked_below = state.replication_progress.acked_below;
            queue.release_pending = queue.packets.len() > 0;
        }
        if queue.release_pending {
            self.release_held_packets(state, now);
        }
    }

    /// Returns true if the first reply could overtake the record of this new session, and open a session in the
    /// opposite direction on a peer.
    #[inline]
    pub(super) fn could_reply_open_session_on_peer(
        &self,
        state: &ShardState,
        slot: SlotId,
        egress_port: PortId,
    ) -> bool {
        let has_peer: bool = self
            .setup_ack_queue
            .as_ref()
            .is_some_and(|queue| queue.acked_below.by_forwarding_peers != u64::MAX);
        let Some(policy) = state.policy().filter(|it| has_peer && it.replication().min_age_s == 0) else {
            return false;
        };
        let needs_unchecked_rule: bool = match state.sessions.hot(slot).protocol {
            proto::ICMP | proto::ICMPV6 => return false,
            proto::TCP if policy.tcp().syn_check && !policy.tcp().has_unchecked_rules => return false,
            protocol => protocol == proto::TCP && policy.tcp().syn_check,
        };
        if self.virtual_addresses.is_active_for_all_groups(state.policy.as_deref(), state.clock)
            && !self.virtual_addresses.are_hosts_shared_on(egress_port)
            && self.is_reply_sent_to_active_node(state, slot, egress_port)
        {
            return false;
        }
        state
            .evaluator()
            .permission_for_reply_as_new_flow(slot)
            .is_some_and(|it| it.skips_tcp_checks || !needs_unchecked_rule)
    }

    /// Returns true if the session's replies are addressed to this node, provided that it is active for all groups.
    /// Otherwise, a router may return them through a standby.
    fn is_reply_sent_to_active_node(&self, state: &ShardState, slot: SlotId, egress_port: PortId) -> bool {
        self.virtual_addresses.has_virtual_address_on(egress_port)
            || egress_port == TUNNEL_PORT
            || state.nat.public_source(&state.sessions, slot, Direction::Original).is_some_and(|address| {
                self.virtual_addresses.is_virtual_address(address) || state.routes.is_local_address(address)
            })
    }

    /// Holds the first packet of a new session until peers acknowledge the session as `required_ack`
    /// requires. Returns `None` if the packet should be forwarded now. If the queue is full, applies
    /// `setup_ack_on_timeout` immediately.
    #[cold]
    pub(in crate::engine) fn hold_first_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        slot: SlotId,
        required_ack: SetupAck,
        now: Now,
    ) -> Option<Verdict> {
        self.setup_ack_queue.as_ref()?;
        let log_seq = state.replication.log_ignoring_min_age(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            state.clock,
        )?;
        let settings = *state.policy.as_ref()?.replication();
        let source_hash = source_hash(state, ctx);
        let session_id = state.sessions.cold_lines(slot).id();
        let queue = self.setup_ack_queue.as_mut()?;
        if queue.has_required_acks(required_ack, log_seq) {
            return None;
        }
        let tag = HeldPacketMetadata {
            is_flow_head: true,
            release_started: false,
            required_ack,
            log_seq,
            session_id,
        };
        let deadline = Now(now.0 + u64::from(settings.setup_ack_timeout_ms));
        if queue.packets.push(build_incoming_packet(frame, ctx, source_hash, deadline, tag)).is_ok() {
            state.counters.queued_packets.held_for_setup_ack += 1;
            state.queued_packet_waits.awaits_acks = true;
            state.sessions.hot_mut(slot).flags |= hot_flag::AWAITING_PEER_ACK;
            uncount_first_packet(state, slot);
            return Some(Verdict::Consumed);
        }
        state.counters.queued_packets.setup_not_held += 1;
        should_end_unacknowledged_session(state, slot, &tag).then(|| {
            uncount_first_packet(state, slot);
            state.ending().end_session(slot, EndReason::UnacknowledgedByPeer);
            Verdict::Drop(DropReason::SetupUnacknowledged)
        })
    }

    /// Queues a packet behind the held first packet of its flow. If it exceeds a limit, a flow with `setup_ack`
    /// loses the packet, and any other flow stops waiting. Returns `None` if the packet should be forwarded now.
    #[cold]
    pub(in crate::engine) fn queue_behind_held_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
    ) -> Option<Verdict> {
        let source_hash = source_hash(state, ctx);
        let queue = self.setup_ack_queue.as_mut()?;
        let first = queue.packets.oldest_in_flow(&ctx.key, ctx.session_key_hash)?;
        let (deadline, tag) = (
            queue.packets.deadline(first),
            HeldPacketMetadata { is_flow_head: false, ..queue.packets.tag(first) },
        );
        match queue.packets.push(build_incoming_packet(frame, ctx, source_hash, deadline, tag)) {
            Ok(()) => Some(Verdict::Consumed),
            Err(_) if tag.required_ack == SetupAck::None => {
                (queue.packets.tag_mut(first).release_started, queue.release_pending) = (true, true);
                let packet = build_incoming_packet(frame, ctx, source_hash, deadline, tag);
                queue.packets.push_beyond_limits(packet).ok().map(|()| Verdict::Consumed)
            }
            Err(
                ExceededQueueLimit::Capacity
                | ExceededQueueLimit::PerFlow
                | ExceededQueueLimit::PerSource
                | ExceededQueueLimit::PacketLength,
            ) => Some(Verdict::Drop(DropReason::SetupQueueFull)),
        }
    }

    /// Releases the flows that have been acknowledged, and handles those that have timed out. Part of the
    /// sweep.
    pub(in crate::engine) fn release_held_packets(&mut self, state: &mut ShardState, now: Now) {
        let Some(queue) = &mut self.setup_ack_queue else { return };
        let Some(oldest) = queue.packets.oldest() else { return };
        if !queue.release_pending && queue.packets.deadline(oldest) > now {
            return;
        }
        queue.release_pending = false;
        // Take the queue out of the forwarder, so that released packets are not held again.
        let Some(mut queue) = self.setup_ack_queue.take() else { return };
        let mut next = Some(oldest);
        while let Some(handle) = next {
            let held = queue.packets.tag(handle);
            let is_past_deadline = queue.packets.deadline(handle) <= now;
            if !held.is_flow_head
                || !(held.release_started
                    || is_past_deadline
                    || queue.has_required_acks(held.required_ack, held.log_seq))
            {
                next = queue.packets.next_newer_packet(handle);
                continue;
            }
            if self.outbox.free_packet_slots() == 0 {
                queue.release_pending = true;
                break;
            }
            let timed_out =
                !held.release_started && !queue.has_required_acks(held.required_ack, held.log_seq);
            // Releasing the flow removes only this entry and newer ones, so the preceding entry stays valid.
            let older = queue.packets.next_older_packet(handle);
            if !self.release_held_flow(state, &mut queue, handle, timed_out, now) {
                break;
            }
            next =
                older.map_or_else(|| queue.packets.oldest(), |older| queue.packets.next_newer_packet(older));
        }
        state.queued_packet_waits.awaits_acks = queue.len() > 0;
        self.setup_ack_queue = Some(queue);
    }

    /// Forwards a flow's held packets in order, or drops them with their session. Returns false if the outbox
    /// is full.
    fn release_held_flow(
        &mut self,
        state: &mut ShardState,
        queue: &mut SetupAckQueue,
        first: PacketHandle,
        timed_out: bool,
        now: Now,
    ) -> bool {
        let (key, hash) = queue.packets.flow_key_and_hash(first);
        let held = queue.packets.tag(first);
        let mut session_slot = state.sessions.find(&key, hash);
        state.counters.queued_packets.setup_timeouts += u64::from(timed_out);
        if let Some(slot) = session_slot
            && timed_out
            && should_end_unacknowledged_session(state, slot, &held)
        {
            state.ending().end_session(slot, EndReason::UnacknowledgedByPeer);
            session_slot = None;
        }
        while let Some(handle) = queue.packets.oldest_in_flow(&key, hash) {
            if session_slot.is_none() {
                // The session ended while the packet was held. Forwarding the packet would recreate the
                // session.
                state.count_drop(DropReason::SetupUnacknowledged);
                self.report_drop_to_taps(
                    state,
                    &queue.packets.copy_frame(handle),
                    DropReason::SetupUnacknowledged,
                );
            } else if self.outbox.free_packet_slots() == 0 {
                let tag = queue.packets.tag_mut(handle);
                (tag.is_flow_head, tag.release_started) = (true, true);
                queue.release_pending = true;
                return false;
            } else {
                self.forward_queued_packet(state, &mut queue.packets, handle, now);
            }
            queue.packets.remove(handle);
        }
        if let Some(slot) = state.sessions.find(&key, hash) {
            state.sessions.hot_mut(slot).flags &= !hot_flag::AWAITING_PEER_ACK;
        }
        true
    }
}

/// Returns true if a session that peers did not acknowledge in time must be ended: `setup_ack_on_timeout`
/// says to drop or the VPN gateway needs the session, the slot still holds that session,
/// and no other node has reported the session.
fn should_end_unacknowledged_session(state: &ShardState, slot: SlotId, held: &HeldPacketMetadata) -> bool {
    let drops_on_timeout = |policy: &std::sync::Arc<tidegate_rules::Policy>| {
        policy.replication().setup_ack_on_timeout == SetupAckTimeoutAction::Drop
    };
    (state.policy.as_ref().is_some_and(drops_on_timeout) || is_relayed_from_other_zone(state, slot))
        && state.sessions.cold_lines(slot).id() == held.session_id
        && held.required_ack != SetupAck::None
        && !state.sessions.is_shared_with_peer(slot)
}

/// Resets the counters of a new session whose first packet is not forwarded now. A held packet counts when it is
/// released.
fn uncount_first_packet(state: &mut ShardState, slot: SlotId) {
    let cold = state.sessions.cold_mut(slot);
    (cold.packets_by_direction, cold.bytes_by_direction) = Default::default();
}

fn build_incoming_packet<'a, F: Frame>(
    frame: &'a F,
    ctx: &PacketContext,
    source_hash: u64,
    deadline: Now,
    tag: HeldPacketMetadata,
) -> IncomingPacket<'a, HeldPacketMetadata> {
    let key: SessionKey = ctx.key;
    IncomingPacket {
        key,
        hash: ctx.session_key_hash,
        source_hash,
        port: ctx.ingress_port,
        fragment_ports: frame.fragment_ports(),
        deadline,
        tag,
        data: frame.data(),
    }
}
