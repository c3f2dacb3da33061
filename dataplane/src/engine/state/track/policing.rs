//! Applies a session's bandwidth limit to its packets.

use crate::addr::Addr;
use crate::engine::alg::AlgState;
use crate::engine::limits::{DatagramPart, PacketClass, PolicedPacket};
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::Tracker;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::session::Direction;
use crate::session::record::ColdLines;
use crate::splitmix;
use crate::table::SlotId;

/// The number of a session's packets in each direction that draw on the allowance.
const OPENING_PACKETS: u64 = 2;

/// Returns the direction in which the session's client sends. The server opens the data connections of active FTP.
fn client_direction(alg: &AlgState, slot: SlotId) -> Direction {
    Direction::from_is_reply(alg.parent_of(slot).is_some_and(|parent| parent.server_connects_to_client))
}

/// Converts a direction of a session to that of its limit, in which `Original` is the upload.
pub(in crate::engine::state) fn limit_direction(
    alg: &AlgState,
    slot: SlotId,
    direction: Direction,
) -> Direction {
    Direction::from_is_reply(direction != client_direction(alg, slot))
}

impl Tracker<'_> {
    /// Polices a packet that the session has counted. If the packet must be dropped, takes it out of the counters
    /// again, and returns false. It then has the effect of a packet that is lost behind the firewall.
    #[inline(always)]
    pub(in crate::engine) fn police_counted_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> bool {
        if self.police_packet(slot, direction, ctx) {
            return true;
        }
        let cold: &mut ColdLines = self.sessions.cold_mut_keep_offloaded(slot);
        cold.packets_by_direction[direction] -= 1;
        cold.bytes_by_direction[direction] -= u64::from(ctx.packet.ip_len());
        false
    }

    /// Charges a packet to the session's bandwidth limit, if it has one. Returns false if the packet must be dropped.
    #[inline(always)]
    pub(in crate::engine) fn police_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> bool {
        !self.limits.has_policers() || self.charge_packet(slot, direction, ctx)
    }

    #[inline(never)]
    fn charge_packet(&mut self, slot: SlotId, direction: Direction, ctx: &PacketContext) -> bool {
        let cold: &ColdLines = self.sessions.cold_lines(slot);
        let limit_direction: Direction = limit_direction(self.alg, slot, direction);
        if !self.limits.has_rate(cold, limit_direction) {
            return true;
        }
        let client_direction: Direction = client_direction(self.alg, slot);
        let client: Addr = match client_direction {
            Direction::Original => self.sessions.original_tuple(slot).src,
            Direction::Reply => self.nat.policy_tuple(self.sessions, slot).dst,
        };
        let datagram =
            |id: u32| splitmix::finalize(ctx.session_key_hash ^ (u64::from(id) << 1 | direction as u64));
        let packet: PolicedPacket = PolicedPacket {
            client,
            client_zone: self.sessions.hot(slot).ingress_zones[client_direction],
            direction: limit_direction,
            ip_len: ctx.packet.ip_len(),
            class: match &ctx.packet.l4_info {
                L4::IcmpError(_) => PacketClass::Opening,
                _ if cold.packets_by_direction[direction] <= OPENING_PACKETS => PacketClass::Opening,
                L4::Tcp(segment)
                    if segment.payload_len == 0 && ctx.packet.fragmentation == Fragment::Unfragmented =>
                {
                    match segment.flags & (tcp_flags::SYN | tcp_flags::FIN | tcp_flags::RST) {
                        0 => PacketClass::Empty,
                        _ => PacketClass::Opening,
                    }
                }
                _ => PacketClass::Ordinary,
            },
            part: match ctx.packet.fragmentation {
                Fragment::Unfragmented => DatagramPart::Whole,
                Fragment::First(fragment) => DatagramPart::First(datagram(fragment.id)),
                Fragment::Later(fragment) => DatagramPart::Later(datagram(fragment.id)),
            },
        };
        self.limits.police(cold, &packet, self.clock)
    }
}
