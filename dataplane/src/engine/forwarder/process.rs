//! The batch pipeline: parses and hashes all packets, prefetches their sessions, then processes the packets
//! one by one.

use super::nat::undo_nat_for_lookup;
use super::node_traffic::tunnel_to_node_verdict;
use super::prefix_nat::reverse_prefix_translation;
use crate::addr::{SessionKey, Tuple};
use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::{BATCH_MAX, Forwarder, Frame, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::{self, L4, Packet, ParseOptions};
use crate::route::{PortId, QUIC_GATEWAY_PORT, WIREGUARD_PORT};
use crate::table::{SlotId, shard_for_flow_hash};
use crate::time::Now;
use arrayvec::ArrayVec;
use std::convert::identity;
use tidegate_rules::FlowPrefixPositions;

impl Forwarder {
    /// Processes a batch of frames and fills `verdicts` with one verdict per frame, in order. Frames beyond
    /// [`BATCH_MAX`] are ignored. Frames are rewritten in place for transmission, whereas frames that must
    /// wait or go to another worker are not modified.
    pub fn process_batch<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        state.clock = now;
        state.sessions.expiry_mut().advance_clock(now);
        state.sessions.fastpath_mut().begin_batch(now.wrapping_ms_u32(), frames.len() < BATCH_MAX);
        verdicts.clear();
        if self.taps.is_some() {
            return self.process_batch_with_taps(state, frames, verdicts, now);
        }
        let mut contexts: ArrayVec<PacketContext, BATCH_MAX> = ArrayVec::new();
        let mut keys: ArrayVec<SessionKey, BATCH_MAX> = ArrayVec::new();
        let mut hashes: ArrayVec<u64, BATCH_MAX> = ArrayVec::new();
        for (batch_index, frame) in frames.iter_mut().take(BATCH_MAX).enumerate() {
            match self.classify_frame(state, frame, batch_index as u8, now) {
                Ok(ctx) => {
                    // Placeholder, overwritten below.
                    verdicts.push(Verdict::Consumed);
                    keys.push(ctx.key);
                    hashes.push(ctx.session_key_hash);
                    contexts.push(ctx);
                }
                Err(verdict) => {
                    let verdict = self.answer_if_for_virtual_address(state, frame, verdict, now);
                    verdicts.push(count_verdict(state, verdict));
                }
            }
        }
        let mut slots = [None; BATCH_MAX];
        state.sessions.lookup_batch(&keys, &hashes, &mut slots[..keys.len()]);
        state.sessions.prefetch_cold(&slots[..keys.len()]);
        state.nat.prefetch_nat_tuples(&state.sessions, &slots[..keys.len()]);
        slots.iter().flatten().for_each(|slot| state.ending().merge_fastpath_state(*slot));
        lookup_prefixes_for_new_flows(state, &mut contexts, &slots);
        let ids_allocated = state.session_ids_allocated;
        for (ctx, slot) in contexts.iter().zip(slots) {
            let i = usize::from(ctx.batch_index);
            let slot = revalidate_batch_lookup(state, ctx, slot, ids_allocated);
            let verdict = self.process_packet(state, &mut frames[i], ctx, slot, now);
            if let Verdict::Drop(reason) = verdict {
                self.recent_drops.record(ctx, reason, now);
            }
            verdicts[i] = count_verdict(state, verdict);
        }
    }

    /// Returns the final verdict for a frame that `classify_frame` did not assign to a flow. This is `verdict`,
    /// unless the frame would be dropped and is an ARP, neighbour discovery or ping message for a virtual
    /// address.
    #[inline]
    pub(in crate::engine) fn answer_if_for_virtual_address<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        verdict: Verdict,
        now: Now,
    ) -> Verdict {
        let may_be_for_virtual_address =
            matches!(verdict, Verdict::Drop(_)) && self.virtual_addresses.has_virtual_addresses();
        if may_be_for_virtual_address {
            self.virtual_addresses.handle_on_link_control_message(
                &mut state.on_link(),
                &mut self.outbox,
                frame,
                verdict,
                now,
            )
        } else {
            verdict
        }
    }

    /// Parses a frame, reverses NAT and computes the session key. Returns `Err` with the verdict if the frame
    /// needs no further session lookup: it is invalid, belongs to another shard, is a fragment that must
    /// wait, or was already handled as multicast or VPN gateway traffic.
    pub(in crate::engine) fn classify_frame<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        batch_index: u8,
        now: Now,
    ) -> Result<PacketContext, Verdict> {
        let ingress_port = frame.port();
        if matches!(ingress_port, QUIC_GATEWAY_PORT | WIREGUARD_PORT) {
            return Err(self.forward_from_gateway(state, frame, now));
        }
        let Some(info) = state.routes.port(ingress_port) else {
            return Err(Verdict::Drop(DropReason::NoZone));
        };
        let data = frame.data();
        if data.len() >= 6
            && data[..6] != info.mac.0
            && !self.virtual_addresses.accept_virtual_mac(frame, info.mac, now)
        {
            return Err(self.forward_multicast(state, frame, batch_index, now));
        }
        let data = frame.data();
        let options = ParseOptions { accepts_partial_checksums: info.accepts_partial_checksums };
        let mut packet: Packet = match packet::parse(data, options) {
            Ok(packet) => packet,
            Err(reason) => return Err(self.handle_unparsable_frame(state, data, ingress_port, reason, now)),
        };
        if packet.has_vlan {
            return Err(Verdict::Drop(DropReason::VlanTransit));
        }
        let Some(zone) = state.routes.host_zone(info, packet.tuple.src) else {
            return Err(Verdict::Drop(DropReason::NoZone));
        };
        if let Some(fragment) = packet.fragmentation.info() {
            packet.tuple = self.resolve_fragment_tuple(state, frame, &packet, &fragment, zone, now)?;
        }
        if let Some(verdict) =
            self.virtual_addresses.relay_to_active_node(&state.routes, frame, &packet, || {
                self.needs_active_node(state, &packet, now)
            })
        {
            return Err(verdict);
        }
        if let Some(verdict) = self.gateway_ingress_verdict(state, &packet, now) {
            return Err(verdict);
        }
        if matches!(packet.l4_info, L4::IcmpQuery { is_reply: true })
            && let Some(event) = self.virtual_addresses.probe_reply(frame.data(), &packet)
        {
            state.reporter().push_event(event);
            return Err(Verdict::Consumed);
        }
        packet_context(state, packet, ingress_port, zone, batch_index)
    }

    /// Returns true if the packet is for a virtual service or the VPN gateway, which a standby cannot serve.
    fn needs_active_node(&self, state: &ShardState, packet: &Packet, now: Now) -> bool {
        let request: Tuple = match &packet.l4_info {
            L4::IcmpError(error) => error.quoted_tuple.reversed(),
            _ => packet.tuple,
        };
        state.policy().is_some_and(|policy| {
            policy.virtual_service_for(&request).is_some()
                || self.gateway_ingress_verdict(state, packet, now)
                    == Some(Verdict::Drop(DropReason::VirtualAddress))
        })
    }

    pub(in crate::engine) fn process_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        slot: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        if state.is_policy_stale() {
            return Verdict::Drop(DropReason::PolicyStale);
        }
        let slot = match slot {
            Some(s) if state.sessions.is_expired(s, now) => {
                state.ending().expire_session(s);
                None
            }
            other => other,
        };
        if slot.is_none()
            && let Some(verdict) = tunnel_to_node_verdict(state, ctx, now)
        {
            return verdict;
        }
        if let L4::IcmpError(error) = ctx.packet.l4_info {
            return self.forward_icmp_error(state, frame, ctx, &error, slot, now);
        }
        match slot {
            Some(s) => self.process_session_packet(state, frame, ctx, s, now).unwrap_or_else(identity),
            None => self.process_first_packet(state, frame, ctx, None, now),
        }
    }
}

/// Looks up the policy prefixes for all new flows at once, so that these cache misses also overlap.
fn lookup_prefixes_for_new_flows(
    state: &ShardState,
    contexts: &mut [PacketContext],
    slots: &[Option<SlotId>],
) {
    let Some(policy) = &state.policy else { return };
    // `collect` would copy the whole array, however few flows it holds.
    let mut tuples: ArrayVec<Tuple, BATCH_MAX> = ArrayVec::new();
    tuples.extend(contexts.iter().zip(slots).filter(|(_, slot)| slot.is_none()).map(|(ctx, _)| ctx.tuple));
    if tuples.is_empty() {
        return;
    }
    state.nat.prefetch_usual_ports(&tuples);
    let mut positions = [FlowPrefixPositions::default(); BATCH_MAX];
    policy.lookup_prefix_positions(&tuples, &mut positions[..tuples.len()]);
    let new_flows = contexts.iter_mut().zip(slots).filter(|(_, slot)| slot.is_none());
    for ((ctx, _), position) in new_flows.zip(&positions) {
        ctx.policy_prefix_position = Some(*position);
    }
}

pub(super) fn count_verdict(state: &mut ShardState, verdict: Verdict) -> Verdict {
    match verdict {
        Verdict::Drop(reason) => state.counters.drops.increment(reason),
        Verdict::Handover(_) => state.counters.packets_passed_between_workers += 1,
        _ => {}
    }
    verdict
}

/// Reverses NAT and computes the session key. Returns `Err` with the verdict if the packet belongs to
/// another shard, or cannot have a session.
#[inline(always)]
pub(super) fn packet_context(
    state: &ShardState,
    mut packet: Packet,
    ingress_port: PortId,
    zone: ZoneId,
    batch_index: u8,
) -> Result<PacketContext, Verdict> {
    let is_prefix_translated = reverse_prefix_translation(state, &mut packet);
    let is_nat_undone = undo_nat_for_lookup(state, &mut packet)?;
    let tuple = match &packet.l4_info {
        L4::IcmpError(error) => error.quoted_tuple,
        L4::IcmpOther { .. } => return Err(Verdict::Drop(DropReason::IcmpErrorUnmatched)),
        _ => packet.tuple,
    };
    let (key, is_low_to_high) = tuple.key_and_forward_flag();
    let session_key_hash = state.sessions.hash(&key);
    let shard = shard_for_flow_hash(session_key_hash, state.config.shard_count);
    if shard != state.config.shard_index {
        return Err(Verdict::Handover(shard));
    }
    Ok(PacketContext {
        packet,
        tuple,
        key,
        is_low_to_high,
        session_key_hash,
        ingress_port,
        zone,
        policy_prefix_position: None,
        batch_index,
        is_nat_undone,
        is_prefix_translated,
    })
}

/// Revalidates a lookup from the start of the batch. An earlier packet in the batch may have freed or
/// reused the slot, or created the session.
#[inline]
fn revalidate_batch_lookup(
    state: &ShardState,
    ctx: &PacketContext,
    slot: Option<SlotId>,
    ids_allocated_before: u64,
) -> Option<SlotId> {
    match slot {
        Some(s) if state.sessions.hot(s).matches_key(&ctx.key) => Some(s),
        None if state.session_ids_allocated == ids_allocated_before => None,
        _ => state.sessions.find(&ctx.key, ctx.session_key_hash),
    }
}
