//! Connection tracking: updates a session's flags, state, timeout class and counters for each packet.
//! [`tcp`] has the steps for TCP, and [`policing`] applies bandwidth limits.

pub(super) mod policing;
mod tcp;

use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::Tracker;
use crate::packet::{Fragment, L4};
use crate::session::record::cold_flag;
use crate::session::tcp::track_flag;
use crate::session::{Direction, State};
use crate::table::SlotId;
use crate::time::Now;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum TrackResult {
    /// The packet was accepted. If it reset or closed the connection, `Ending::end_if_closed` may end
    /// the session.
    Accepted,
    /// The packet was accepted, and the FTP ALG must inspect it (J12).
    NeedsAlg,
    /// A SYN starts a new connection with the same tuple. The packet was not counted (J6).
    NewConnection,
    /// A check rejected the packet (J7). It was not counted, and the session's state and idle timer are
    /// unchanged.
    Refused(DropReason),
}

impl Tracker<'_> {
    /// Updates the session for a packet in `direction`.
    #[inline]
    pub(in crate::engine) fn track_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
        now: Now,
    ) -> TrackResult {
        match &ctx.packet.l4_info {
            L4::LaterFragment if ctx.tuple.protocol == proto::TCP => {
                self.track_tcp_fragment(slot, direction, now)
            }
            L4::LaterFragment => self.sessions.restart_idle_timer(slot, now.wrapping_ms_u32()),
            L4::Tcp(segment) => {
                let fragmented = ctx.packet.fragmentation != Fragment::Unfragmented;
                let result = self.track_tcp(slot, direction, segment, fragmented, now);
                if result != TrackResult::Accepted {
                    return result;
                }
            }
            L4::IcmpQuery { .. } => self.track_icmp_query(slot, direction, now),
            _ => self.track_other_protocol(slot, direction, now),
        }
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        cold.packets_by_direction[direction] += 1;
        cold.bytes_by_direction[direction] += u64::from(ctx.packet.ip_len());
        cold.ingress_ports_plus_1[direction] = ctx.ingress_port.0 + 1;
        if cold.flags & cold_flag::ALG_CONTROL != 0 {
            return TrackResult::NeedsAlg;
        }
        if cold.packets_by_direction[direction] <= 2
            && ctx.tuple.protocol == proto::UDP
            && self.replication.is_enabled()
        {
            self.replicate_second_packet(slot, direction);
        }
        TrackResult::Accepted
    }

    /// Tracks an ICMP query or reply. After a reply, the session times out after `timeouts.icmp_reply`. The
    /// next query with the same identifier restores the full timeout (J2).
    fn track_icmp_query(&mut self, slot: SlotId, direction: Direction, now: Now) {
        if direction == Direction::Original && self.sessions.is_shared_with_peer(slot) {
            // The replies may pass through another node, which expires the session soon after each reply.
            self.replication.log_once_per_second(self.sessions, &mut self.counters.replication, slot, now);
        }
        let hot = self.sessions.hot_mut(slot);
        hot.last_seen_ms = now.wrapping_ms_u32();
        let state = if direction == Direction::Reply { State::Replied } else { State::OneWay };
        if hot.connection_state != state as u8 {
            self.settings().set_flow_state(slot, state);
            self.settings().update_timeout_class(slot);
            if direction == Direction::Reply {
                self.record_reply_seen(slot);
            }
        }
    }

    #[inline]
    fn track_other_protocol(&mut self, slot: SlotId, direction: Direction, now: Now) {
        self.sessions.restart_idle_timer(slot, now.wrapping_ms_u32());
        if direction == Direction::Reply && self.sessions.hot(slot).connection_state != State::Replied as u8 {
            self.settings().set_flow_state(slot, State::Replied);
            self.record_reply_seen(slot);
        }
    }

    /// Records and replicates that the reply direction has been seen, which is the only state flag that a
    /// non-TCP session gains.
    #[cold]
    fn record_reply_seen(&mut self, slot: SlotId) {
        let flags =
            &mut self.sessions.cold_mut(slot).tracking_by_direction[Direction::Reply].tcp_tracking_flags;
        if *flags & track_flag::PICKED_UP_MIDSTREAM == 0 {
            *flags |= track_flag::PICKED_UP_MIDSTREAM;
            self.replication.log_urgent_change(
                self.sessions,
                &mut self.counters.replication,
                slot,
                self.clock,
            );
        }
    }

    /// Replicates the packet with which a UDP flow becomes more than a single exchange. Call this after counting it.
    #[cold]
    pub(super) fn replicate_second_packet(&mut self, slot: SlotId, direction: Direction) {
        let packets: [u64; 2] = self.ownership().packets_on_all_nodes(slot, self.sessions.cold_lines(slot));
        if packets[direction] == 2 && packets[direction.opposite()] < 2 {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
    }
}
