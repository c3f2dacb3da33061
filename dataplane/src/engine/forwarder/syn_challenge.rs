//! Protects servers from SYNs with forged source addresses (`docs/internals/overload.md#syn-challenge`).
//!
//! During a flood, the SYN of an unverified source is answered with a bare ACK whose acknowledgement number is
//! a cookie. A real client takes this for a leftover of an earlier connection (RFC 9293, section 3.5.1): it
//! sends a RST with that number, which proves its address, and then repeats its SYN.

use crate::drops::DropReason;
use crate::engine::forwarder::error_replies::reply_src_and_dst_macs;
use crate::engine::limits::{LimitHit, NewFlow, SynCookieSecret};
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::{Forwarder, ShardState};
use crate::packet::build::SynChallenge;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::time::Now;

impl Forwarder {
    /// Sets the secret for SYN cookies. Until this is called, only this node can validate its cookies.
    pub fn set_syn_cookie_secret(&mut self, secret: SynCookieSecret) {
        self.syn_cookie_secret = secret;
    }

    /// Challenges the flow's SYN if its limit requires that, and then returns the SYN's drop reason. The
    /// challenge is no longer than the SYN, so it is exempt from the rate limit for generated packets.
    #[inline]
    pub(in crate::engine) fn challenge_syn_if_flooded(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        ctx: &PacketContext,
        flow: &NewFlow,
        now: Now,
    ) -> Option<DropReason> {
        let limit = state.limit_check().named_limit(flow)?;
        if !matches!(ctx.packet.l4_info, L4::Tcp(_)) || !is_opening_packet(ctx) {
            return None;
        }
        let hit: LimitHit = state.limits.syn_flood_hit(limit, flow, now)?;
        let reason: DropReason = state.admission().report_limit_hit(hit);
        (!hit.is_log_only).then(|| {
            self.send_challenge(state, data, ctx);
            reason
        })
    }

    /// Queues the challenge for a SYN. Returns `None` if it cannot be built.
    fn send_challenge(&mut self, state: &ShardState, data: &[u8], ctx: &PacketContext) -> Option<()> {
        let zone_name: &str = &state.policy.as_ref()?.find_zone(ctx.zone)?.name;
        let cookie: u32 = self.syn_cookie_secret.cookie(zone_name, &ctx.packet.tuple);
        let syn_tuple = match ctx.is_prefix_translated {
            true => {
                super::error_replies::parse_without_undoing_nat(&state.routes, data, ctx.ingress_port)?.tuple
            }
            false => ctx.packet.tuple,
        };
        let (own_mac, sender_mac) = reply_src_and_dst_macs(&state.routes, data, ctx.ingress_port)?;
        let challenge: SynChallenge = SynChallenge { tuple: syn_tuple.reversed(), cookie };
        self.outbox.push(ctx.ingress_port, |out| challenge.write(out, own_mac, sender_mac)).then_some(())
    }

    /// Returns true if a packet without a session is the RST that answers a challenge, and then marks its
    /// source as verified.
    #[inline]
    pub(in crate::engine) fn accept_challenge_response(
        &self,
        state: &mut ShardState,
        ctx: &PacketContext,
        now: Now,
    ) -> bool {
        let L4::Tcp(segment) = &ctx.packet.l4_info else { return false };
        if segment.flags & tcp_flags::RST == 0 || ctx.packet.fragmentation != Fragment::Unfragmented {
            return false;
        }
        let policy = state.policy.as_ref().filter(|policy| policy.has_syn_flood_limit());
        let is_valid: bool = policy.and_then(|policy| policy.find_zone(ctx.zone)).is_some_and(|zone| {
            self.syn_cookie_secret.is_valid_cookie(&zone.name, &ctx.packet.tuple, segment.seq)
        });
        if is_valid {
            state.limits.mark_source_verified(ctx.zone, ctx.packet.tuple.src, now);
            state.counters.syn_challenges_answered += 1;
        }
        is_valid
    }
}
