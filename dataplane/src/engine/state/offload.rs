//! Decides which directions of a session are offloaded to the XDP fast path (`docs/internals/fast-path.md`). A
//! direction qualifies only if the engine is certain to forward its next ordinary packet, and knows how.

use crate::addr::{Tuple, proto};
use crate::engine::hot_flag;
use crate::engine::state::borrowers::Offloader;
use crate::engine::state::track::policing::limit_direction;
use crate::fastpath::{FastPathDirState, OffloadParams, OffloadedPath};
use crate::route::{Egress, EgressId, PortId, PortInfo, RouteResolution};
use crate::session::record::{cold_flag, local_flag};
use crate::session::tcp::{RELEARN_WINDOW_BOUNDS_AFTER_MS, are_window_bounds_stale, fastpath_window_scales};
use crate::session::{Direction, State};
use crate::table::SlotId;

/// An unanswered flow must reach both values, so that queries and floods write no entries.
const ONE_WAY_PACKETS_MIN: u64 = 4;
const ONE_WAY_AGE_MS_MIN: u64 = 1_000;

impl Offloader<'_> {
    /// Offloads the session if it qualifies, and otherwise removes it from the fast path. Call this after forwarding
    /// a packet in `direction`. `gap_ms` is the time since the session's previous packet.
    pub(in crate::engine) fn try_offload(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ingress_port: PortId,
        gap_ms: u32,
    ) {
        let state: State = State::from_u8(self.sessions.hot(slot).connection_state);
        if self.is_policed(slot, direction) {
            return self.update_entry_after_policed_packet(slot, direction, state);
        }
        if self.sessions.fastpath_shard().forwards_from(slot, direction, ingress_port) && !state.is_closing()
        {
            return self
                .sessions
                .fastpath_shard()
                .refresh_tcp_state_if_idle(slot, &self.fastpath_positions(slot));
        }
        let Some((tuples, params)) = self.offload_params(slot, direction) else {
            return self.sessions.unoffload(slot);
        };
        // Both hosts wait for the SYN-ACK to arrive, so no later segment can be queued for the engine yet.
        let could_reorder: bool =
            state != State::SynReceived && self.sessions.fastpath_shard().offload_could_reorder(gap_ms);
        if could_reorder || params.paths[direction].is_none() {
            return;
        }
        if self.sessions.fastpath_shard().has_conflicting_entry(slot, &tuples) {
            self.sessions.unoffload(slot);
        }
        let positions: [FastPathDirState; 2] = self.fastpath_positions(slot);
        self.sessions.fastpath_mut().offload_session(slot, &tuples, positions, &params);
    }

    #[inline]
    fn is_policed(&self, slot: SlotId, direction: Direction) -> bool {
        self.limits.has_policers()
            && self
                .limits
                .has_rate(self.sessions.cold_lines(slot), limit_direction(self.alg, slot, direction))
    }

    /// Keeps the other direction on the fast path, which checks its segments against this one's progress.
    #[inline(never)]
    fn update_entry_after_policed_packet(&mut self, slot: SlotId, direction: Direction, state: State) {
        if !self.sessions.fastpath_shard().is_offloaded(slot) {
            return;
        }
        let position: FastPathDirState = self.sessions.fastpath_dir_state(slot, direction);
        if state.is_closing() || !self.sessions.fastpath_shard().try_advance(slot, direction, &position) {
            self.sessions.unoffload(slot);
        }
    }

    fn fastpath_positions(&self, slot: SlotId) -> [FastPathDirState; 2] {
        Direction::BOTH.map(|direction| self.sessions.fastpath_dir_state(slot, direction))
    }

    /// Returns the tuples and the parameters of the entry, or `None` if the session's next packet may need the engine,
    /// whatever its path.
    fn offload_params(&self, slot: SlotId, direction: Direction) -> Option<([Tuple; 2], OffloadParams)> {
        let (hot, cold) = (self.sessions.hot(slot), self.sessions.cold_lines(slot));
        // With `half_close_time_wait`, segments from a closed direction must not restart the idle timer (J6),
        // but every fast path packet restarts it.
        let passes_fins_to_engine: bool = self.policy.as_ref()?.tcp().half_close_time_wait;
        let (expiry, state) = (self.sessions.expiry_times(), State::from_u8(hot.connection_state));
        let is_one_sided_tcp: bool =
            hot.protocol == proto::TCP && are_window_bounds_stale(&cold.tcp_last_seen_locally_ms, direction);
        let is_eligible: bool = match (hot.protocol, state) {
            (proto::UDP | proto::ESP | proto::GRE, State::Replied) => {
                !self.ownership().may_be_displaced_by_peers(slot)
            }
            (proto::TCP, State::Established) => true,
            (proto::UDP | proto::ESP | proto::GRE, State::OneWay) => {
                cold.packets_by_direction[direction] >= ONE_WAY_PACKETS_MIN
                    && cold.age_ms(self.clock) >= ONE_WAY_AGE_MS_MIN
            }
            (proto::TCP, State::HalfClosed) => !passes_fins_to_engine,
            (proto::TCP, State::SynReceived) => {
                !is_one_sided_tcp
                    && self.sessions.fastpath_shard().can_offload_handshake()
                    && !self.admission_state.is_displacing_handshakes(self.clock)
            }
            _ => false,
        };
        let needs_engine: bool = cold.flags
            & (cold_flag::ALG_CONTROL | cold_flag::MULTICAST | cold_flag::REJECT_AWAITING_NEIGHBOUR)
            != 0
            || hot.flags & (hot_flag::NEEDS_REEVALUATION | hot_flag::AWAITING_PEER_ACK) != 0
            || cold.has_local_flag(local_flag::WATCHED_FOR_STALL)
            || hot.policy_stamp != self.activation.stamp;
        if !is_eligible || needs_engine {
            return None;
        }
        // The first packet of the other direction changes how the engine tracks such a session.
        let is_opposite_excluded: bool = is_one_sided_tcp || state == State::OneWay;
        let tuples: [Tuple; 2] = self.nat.reversible_tuples(self.sessions, slot)?;
        let params = OffloadParams {
            window_scales: if hot.protocol == proto::TCP {
                self.offloaded_window_scales(slot, direction, is_one_sided_tcp)?
            } else {
                [0; 2]
            },
            paths: Direction::BOTH.map(|it| {
                (it == direction || !is_opposite_excluded && !self.is_policed(slot, it))
                    .then(|| self.offloaded_path(slot, it))?
            }),
            idle_timeout_ms: match state {
                State::SynReceived => expiry.fastpath_handshake_timeout_ms(hot.timeout_class),
                _ => expiry.local_and_shared_expiry_ms(hot.timeout_class)[0],
            },
            passes_fins_to_engine: passes_fins_to_engine || is_one_sided_tcp,
            is_one_sided_tcp,
        };
        Some((tuples, params))
    }

    /// Returns `None` if the XDP program cannot continue the tracking of the connection.
    fn offloaded_window_scales(
        &self,
        slot: SlotId,
        direction: Direction,
        is_one_sided: bool,
    ) -> Option<[u8; 2]> {
        let (cold, now_ms) = (self.sessions.cold_lines(slot), self.clock.wrapping_ms_u32());
        let is_tracked: bool = if is_one_sided {
            // Any later segment could confirm an unverified FIN.
            cold.tcp_last_seen_locally_ms[direction] == now_ms.max(1)
                && self.replication.unverified_segments(slot).is_none_or(|it| !it.has_any_fin())
        } else {
            cold.tcp_last_seen_locally_ms
                .into_iter()
                .all(|seen_ms| now_ms.wrapping_sub(seen_ms) as i32 <= RELEARN_WINDOW_BOUNDS_AFTER_MS)
        };
        // The fast path measures idle time from when each direction was last seen, which must not be later
        // than the last restart of the idle timer.
        fastpath_window_scales(&cold.tracking_by_direction)
            .filter(|_| is_tracked && self.sessions.hot(slot).last_seen_ms == now_ms)
    }

    /// Returns the path that the engine gave the latest packet in `direction`, if the XDP program can take it.
    fn offloaded_path(&self, slot: SlotId, direction: Direction) -> Option<OffloadedPath> {
        let (hot, egress): (_, Egress) =
            (self.sessions.hot(slot), self.router().cached_egress(slot, direction)?);
        let ingress: &PortInfo = self.routes.port(self.sessions.ingress_ports(slot)[direction]?)?;
        // The egress may have been cached for a dropped packet from another interface.
        let is_egress_current: bool = !self.routes.routing_depends_on_ingress()
            || matches!(self.router().current_route(slot, direction).resolution, RouteResolution::Routed { egress: Some(EgressId(id)), .. } if id == hot.egress_ids[direction]);
        let is_usable: bool = is_egress_current
            && !egress.is_relay
            && ingress.zone == Some(hot.ingress_zones[direction])
            && egress.zone == Some(hot.ingress_zones[direction.opposite()])
            && self.sessions.fastpath_shard().is_enabled_on_both_ports(ingress.id, egress.port);
        is_usable.then_some(OffloadedPath {
            ingress_port: ingress.id,
            accepts_partial_checksums: ingress.accepts_partial_checksums,
            egress,
        })
    }
}
