//! NAT64 in the forwarder (`docs/internals/nat64.md`): refuses the flows that must not be translated, and sends the
//! translated packets.

use super::{FlowDecider, Transmitter};
use crate::addr::Addr;
use crate::drops::DropReason;
use crate::engine::flow_steps::Nat64Refusal;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::path::FirstHop;
use crate::engine::{EngineConfig, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::nat64::{FirstFrame, MissingChecksums, TranslatedPacket};
use crate::packet::rewrite::NatRewrite;
use crate::packet::{Fragment, L4, Packet, is_martian_v4, nat64};
use crate::route::{Egress, PortId, TUNNEL_PORT};
use crate::splitmix;
use crate::time::Now;
use siphasher::sip::SipHasher13;
use tidegate_rules::{Action, Nat64Prefix, PolicyDecision, TimedRules};

/// What the translator keeps between packets.
pub(super) struct Nat64State {
    /// The state of the generator of the identifications of IPv4 packets.
    ipv4_id_state: u64,
    missing_checksums: MissingChecksums,
}

impl Nat64State {
    pub(super) fn new(config: &EngineConfig) -> Nat64State {
        let hasher = SipHasher13::new_with_keys(config.hash_key[0], config.hash_key[1]);
        let ipv4_id_state: u64 = hasher.hash(&config.shard_index.to_be_bytes());
        Nat64State { ipv4_id_state, missing_checksums: MissingChecksums::default() }
    }

    #[inline]
    pub(super) fn drop_incomplete_datagrams(&mut self, state: &mut ShardState, now: Now) {
        (0..self.missing_checksums.expire(now)).for_each(|_| state.count_drop(DropReason::FragmentTimeout));
    }
}

impl FlowDecider<'_> {
    /// Checks the addresses and the protocol of a first packet, whether or not it is for a NAT64 prefix.
    #[inline]
    pub(super) fn check_nat64_hosts(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
    ) -> Result<(), Nat64Refusal> {
        if has_source_in_prefix(state, &ctx.packet) {
            return Err(Nat64Refusal::SourceInPrefix);
        }
        if !ctx.tuple.is_nat64() {
            return Ok(());
        }
        let (addressed, server): (Addr, Addr) = (ctx.packet.tuple.dst, ctx.tuple.dst);
        let embedded: Addr = addressed.embedded_v4();
        if embedded.to_v4().is_some_and(is_martian_v4) {
            Err(Nat64Refusal::ReservedAddress)
        } else if !Nat64Prefix::of(addressed).may_embed(embedded) {
            Err(Nat64Refusal::PrivateAddress)
        } else if state.routes.is_local_address(server)
            || self.nat.virtual_addresses.is_virtual_address(server)
            || state.nat.is_snat_address(&state.routes, server)
            || state.is_peer_address(server)
        {
            Err(Nat64Refusal::OwnAddress)
        } else if !nat64::is_translatable(&ctx.packet) {
            Err(Nat64Refusal::Protocol)
        } else {
            Ok(())
        }
    }

    /// Returns true if the sender of a refused packet may get an error, so that a host with both families tries IPv4.
    /// Strangers must not learn the prefix, so its zone must have an entry, or the rules must permit the flow.
    #[cold]
    pub(super) fn may_answer_refusal(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
        refusal: Nat64Refusal,
    ) -> bool {
        let Some(policy) = state.policy().filter(|_| !self.is_policy_behind) else { return false };
        let opens_flow: bool = match ctx.packet.l4_info {
            // The checksum of a fragmented segment cannot be verified.
            L4::Tcp(_) => is_opening_packet(ctx) && ctx.packet.fragmentation == Fragment::Unfragmented,
            L4::IcmpQuery { .. } => is_opening_packet(ctx),
            _ => true,
        };
        if !opens_flow || refusal == Nat64Refusal::SourceInPrefix {
            return false;
        }
        let to_zone: Option<ZoneId> = ctx.best_egress_zone(&state.routes);
        // Without a route, no rule applies, but a block still does.
        let decision: PolicyDecision =
            policy.evaluate_with_timed_rules(ctx.flow(to_zone.unwrap_or(ctx.zone)), TimedRules::Active);
        let is_permitted: bool = to_zone.is_some() && decision.action == Action::Permit;
        let has_entry: bool = state.nat.nat_rules().is_some_and(|nat| nat.nat64().has_entry_from(ctx.zone));
        let hops_back = state.routes.offered_hops(&ctx.reply_route_key(None)).ok();
        (has_entry || is_permitted)
            && !decision.is_address_blocked
            && !state.router().paths().fails_reverse_path_check(policy, ctx, ctx.packet.tuple.dst)
            && !self.has_forged_source(
                state,
                policy,
                ctx,
                is_permitted && decision.skips_tcp_checks,
                hops_back,
            )
    }
}

/// Returns true for an IPv6 packet from an address that only NAT64 may use.
#[inline]
pub(super) fn has_source_in_prefix(state: &ShardState, packet: &Packet) -> bool {
    !packet.is_v4 && state.nat.nat_rules().is_some_and(|nat| nat.nat64().has_address(packet.tuple.src))
}

/// Returns the index of the `[[nat64]]` entry for a first packet that leaves by `hop`.
pub(super) fn find_entry(
    state: &ShardState,
    ctx: &PacketContext,
    hop: &FirstHop,
) -> Result<usize, Nat64Refusal> {
    if [ctx.ingress_port, hop.port].contains(&TUNNEL_PORT) {
        return Err(Nat64Refusal::Tunnel);
    }
    let zones = [ctx.zone, hop.zone];
    let entry = state
        .nat
        .nat_rules()
        .and_then(|nat| nat.nat64().first_match(zones, ctx.packet.tuple.dst, &ctx.tuple));
    entry.map(|(index, _)| index).ok_or(Nat64Refusal::NoEntry)
}

impl Transmitter<'_> {
    /// Translates a packet that is prepared for its next hop into the other family, and queues the result in the
    /// outbox. A frame cannot change its length.
    #[inline(never)]
    pub(super) fn send_translated(
        &mut self,
        data: &mut [u8],
        packet: &Packet,
        egress: &Egress,
        rewrite: &NatRewrite,
    ) -> Verdict {
        let refused = Verdict::Drop(DropReason::Nat64Refused);
        // A route change can lead a live session into a tunnel.
        if egress.is_relay || egress.port == TUNNEL_PORT {
            return refused;
        }
        self.nat64.ipv4_id_state = self.nat64.ipv4_id_state.wrapping_add(splitmix::GOLDEN_GAMMA);
        let ipv4_id: u16 = splitmix::finalize(self.nat64.ipv4_id_state) as u16;
        if rewrite.quoted_packet_tuple.is_some() {
            let write =
                |out: &mut [u8]| nat64::translate_error(out, data, packet, rewrite, ipv4_id, egress.mtu);
            if self.outbox.free_forwarding_slots() == 0 {
                return Verdict::Drop(DropReason::TransmitFull);
            } else if !self.outbox.push_forwarded(egress.port, write) {
                return refused;
            }
        } else {
            let Some(mut translated) = nat64::translate(data, packet, &rewrite.tuple, ipv4_id, egress.mtu)
            else {
                return refused;
            };
            let frame_count: usize = translated.remaining_frame_count();
            let is_later_fragment: bool = packet.l4_info == L4::LaterFragment;
            if frame_count + usize::from(is_later_fragment) > self.outbox.free_forwarding_slots() {
                return Verdict::Drop(DropReason::TransmitFull);
            }
            if is_later_fragment {
                self.release_first_frame(&translated, egress.port);
            } else if translated.lacks_checksum() && self.hold_first_frame(&mut translated, packet).is_none()
            {
                return refused;
            }
            if !(0..translated.remaining_frame_count())
                .all(|_| self.outbox.push_forwarded(egress.port, |out| translated.write_next(out)))
            {
                return Verdict::Drop(DropReason::TransmitFull);
            }
            self.shard.counters.packets_fragmented += u64::from(frame_count > 1);
            if translated.lacks_checksum() {
                return Verdict::Consumed;
            }
        }
        self.shard.counters.forwarded_packets += 1;
        self.shard.counters.forwarded_bytes += u64::from(packet.ip_len());
        Verdict::Consumed
    }

    /// Keeps the first frame of `fragment` until its checksum is known. It counts as forwarded only then.
    #[cold]
    fn hold_first_frame(&mut self, fragment: &mut TranslatedPacket<'_>, received: &Packet) -> Option<()> {
        let deadline = Now(self.shard.clock.0 + u64::from(self.shard.config.fragment_config.timeout_ms));
        if self.nat64.missing_checksums.hold(FirstFrame::take(fragment, received.ip_len(), deadline)?) {
            self.shard.counters.drops.increment(DropReason::FragmentQueueFull);
        }
        Some(())
    }

    /// Sends the first frame of a datagram that waits for its checksum, if `fragment` completes it.
    #[cold]
    fn release_first_frame(&mut self, fragment: &TranslatedPacket<'_>, port: PortId) {
        let Some(first) = self.nat64.missing_checksums.add(fragment) else { return };
        if self.outbox.push_forwarded(port, |out| first.write(out, fragment)) {
            self.shard.counters.forwarded_packets += 1;
            self.shard.counters.forwarded_bytes += u64::from(first.received_len);
        } else {
            self.shard.counters.drops.increment(DropReason::TransmitFull);
        }
    }
}
