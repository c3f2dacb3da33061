//! Decides which sessions are offloaded to the XDP fast path (`docs/internals/fast-path.md`). A session
//! qualifies only if the engine is certain to forward its next ordinary packet, and knows how.

use crate::addr::proto;
use crate::engine::egress::egress_for_route;
use crate::engine::hot_flag;
use crate::engine::path::{PathSelector, SessionRoute};
use crate::engine::sessions::Sessions;
use crate::fastpath::{FastPathDirState, OffloadParams};
use crate::route::{Egress, EgressId};
use crate::session::record::cold_flag;
use crate::session::tcp::{RELEARN_WINDOW_BOUNDS_AFTER_MS, fastpath_window_scales};
use crate::session::{Direction, State};
use crate::table::{PolicyActivationStamp, SlotId};
use crate::time::Now;
use tidegate_rules::Policy;

/// The shard state on which the offload decision depends, apart from the session itself.
pub(in crate::engine) struct OffloadInputs<'a> {
    pub(in crate::engine) paths: PathSelector<'a>,
    pub(in crate::engine) policy: Option<&'a Policy>,
    pub(in crate::engine) policy_stamp: PolicyActivationStamp,
    /// True if new handshakes are likely to be displaced, so that offloading them would be wasted work.
    pub(in crate::engine) is_displacing_handshakes: bool,
    pub(in crate::engine) now: Now,
}

impl OffloadInputs<'_> {
    /// Offloads the session if it qualifies, and otherwise removes it from the fast path. `gap_ms` is the
    /// time since the session's previous packet.
    pub(in crate::engine) fn offload_or_unoffload(&self, sessions: &mut Sessions, slot: SlotId, gap_ms: u32) {
        let state: State = State::from_u8(sessions.hot(slot).connection_state);
        if sessions.fastpath_shard().has_current_generation_entry(slot) && !state.is_closing() {
            let positions: [FastPathDirState; 2] =
                Direction::BOTH.map(|direction| sessions.fastpath_dir_state(slot, direction));
            sessions.fastpath_shard().refresh_tcp_state_if_idle(slot, &positions);
            return;
        }
        // Both hosts wait for the SYN-ACK to arrive, so no later segment can be queued for the engine yet.
        let may_have_queued_packets: bool = state != State::SynReceived;
        match self.offload_params(sessions, slot) {
            Some(_) if may_have_queued_packets && sessions.fastpath_shard().offload_could_reorder(gap_ms) => {
            }
            Some(params) => {
                let positions = Direction::BOTH.map(|direction| sessions.fastpath_dir_state(slot, direction));
                let original = sessions.original_tuple(slot);
                let translated = self.paths.nat.nat_tuple(sessions, slot).unwrap_or(original);
                sessions.fastpath_mut().offload_session(slot, [&original, &translated], positions, &params);
            }
            None => sessions.unoffload(slot),
        }
    }

    /// Returns the current egress for one direction of the session. Falls back to a route lookup, because a
    /// quiet direction may have had no packet to refresh its cached egress since the routes last changed.
    fn current_egress(&self, sessions: &Sessions, slot: SlotId, direction: Direction) -> Option<Egress> {
        let hot = sessions.hot(slot);
        let cached = EgressId(hot.egress_ids[direction]);
        if hot.egress_route_generation == self.paths.routes.generation() && cached != EgressId::UNRESOLVED {
            return self.paths.routes.resolve_egress(cached);
        }
        let route: SessionRoute =
            self.paths.route(sessions, slot, direction, sessions.ingress_ports(slot)[direction]);
        if route.new_zone.is_some() || route.path != sessions.uplink_entry(slot).path() {
            // Only a packet in the engine moves the session.
            return None;
        }
        egress_for_route(self.paths.routes, route.resolution).ok().map(|(_, egress)| egress)
    }

    /// Returns the parameters for offloading the session, or `None` if its next packet may need the engine.
    fn offload_params(&self, sessions: &Sessions, slot: SlotId) -> Option<OffloadParams> {
        let (hot, cold, now_ms) = (sessions.hot(slot), sessions.cold_lines(slot), self.now.wrapping_ms_u32());
        // With `half_close_time_wait`, segments from a closed direction must not restart the idle timer (J6),
        // but every fast path packet restarts it.
        let passes_fins_to_engine = self.policy?.tcp().half_close_time_wait;
        let (expiry, state) = (sessions.expiry_times(), State::from_u8(hot.connection_state));
        let idle_timeout_ms = match (hot.protocol, state) {
            (proto::UDP, State::Replied) | (proto::TCP, State::Established) => {
                expiry.local_and_shared_expiry_ms(hot.timeout_class)[0]
            }
            (proto::TCP, State::HalfClosed) if !passes_fins_to_engine => {
                expiry.local_and_shared_expiry_ms(hot.timeout_class)[0]
            }
            (proto::TCP, State::SynReceived)
                if sessions.fastpath_shard().can_offload_handshake() && !self.is_displacing_handshakes =>
            {
                expiry.fastpath_handshake_timeout_ms(hot.timeout_class)
            }
            _ => return None,
        };
        let is_recent = |seen_ms: u32| {
            seen_ms != 0 && now_ms.wrapping_sub(seen_ms) as i32 <= RELEARN_WINDOW_BOUNDS_AFTER_MS
        };
        // The fast path measures idle time from when each direction was last seen, which must not be later
        // than the last restart of the idle timer.
        let both_seen_recently =
            || cold.tcp_last_seen_locally_ms.into_iter().all(is_recent) && hot.last_seen_ms == now_ms;
        let window_scales = if state == State::Replied {
            [0; 2]
        } else {
            fastpath_window_scales(&cold.tracking_by_direction).filter(|_| both_seen_recently())?
        };
        let needs_engine = cold.flags
            & (cold_flag::ALG_CONTROL | cold_flag::MULTICAST | cold_flag::REJECT_AWAITING_NEIGHBOUR)
            != 0;
        let is_evaluated = hot.policy_stamp == self.policy_stamp
            && hot.flags & (hot_flag::NEEDS_REEVALUATION | hot_flag::AWAITING_PEER_ACK) == 0;
        // Only the engine performs IPv6 prefix translation.
        let no_prefix_translation =
            || hot.low_addr.is_v4() || self.paths.nat.nat_rules().is_none_or(|nat| !nat.has_prefix_nat());
        if needs_engine
            || !is_evaluated
            || self.paths.routes.routing_depends_on_ingress()
            || !no_prefix_translation()
        {
            return None;
        }
        let egresses = [
            self.current_egress(sessions, slot, Direction::Original)?,
            self.current_egress(sessions, slot, Direction::Reply)?,
        ];
        let [original_port, reply_port] = sessions.ingress_ports(slot);
        let ingress_ports = [original_port?, reply_port?];
        let is_symmetric = |dir: Direction| {
            egresses[dir].port == ingress_ports[dir.opposite()]
                && egresses[dir].zone == Some(hot.ingress_zones[dir.opposite()])
        };
        if !is_symmetric(Direction::Original)
            || !is_symmetric(Direction::Reply)
            || !sessions.fastpath_shard().is_enabled_on_both_ports(ingress_ports[0], ingress_ports[1])
        {
            return None;
        }
        Some(OffloadParams {
            ingress_ports,
            next_hop_macs: egresses.map(|egress| egress.dst_mac),
            mtu: egresses[0].mtu.min(egresses[1].mtu),
            partial_checksums_allowed: ingress_ports
                .map(|port| self.paths.routes.port(port).is_some_and(|port| port.accepts_partial_checksums)),
            idle_timeout_ms,
            window_scales,
            passes_fins_to_engine,
        })
    }
}
