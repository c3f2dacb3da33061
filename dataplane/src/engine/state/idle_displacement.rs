//! Lets new flows displace idle established sessions (`docs/internals/overload.md#idle-sessions`).

use crate::addr::proto;
use crate::engine::limits::{
    DisplacementObstacle, LimitHit, LimitKind, NewFlow, SESSIONS_PER_FREE_SLOT_FOR_GROUP, Shortage,
    SourceExcess, UnusedSessions, flood_threshold,
};
use crate::engine::state::borrowers::{Admission, LimitCheck};
use crate::session::State;
use crate::session::record::{cold_flag, count_flag};
use crate::table::{HotLine, SlotId};
use crate::time::Now;
use std::ops::Range;

/// Time in which the handshakes of real clients complete.
const BURST_MS: u64 = 1_000;
/// A SYN flood has no longer pause. Refused clients retry after a second.
const FLOOD_PAUSE_MS_MAX: u64 = 500;
/// An unanswered flow may be displaced after this long without a packet.
const SILENCE_MS: u64 = 3_000;
/// While other hosts have room, a flooding source may replace its own unanswered flows after this long. A shorter time
/// would let its new one-way streams displace each other between two packets, so that none is ever recognised.
const OWN_SILENCE_MS: u64 = 2_000;
/// A flooding source waits this many times longer for what other hosts need too, so that they get it first.
const FLOODING_SOURCE_DELAY_FACTOR: u64 = 3;
/// An unanswered flow that still sends at this age is a one-way stream. The retries of a query end sooner.
const STREAM_AGE_MS: u64 = 10_000;
/// Slots that have become free count towards a flood for this long, or for longer once there has been one.
const PEAK_MEMORY_MS: u64 = 3_000;
const FLOOD_MEMORY_MS: u64 = 300_000;

/// What one new flow may displace.
#[derive(Clone, Copy)]
pub(super) struct Entitlement {
    /// The number of further unanswered flows that would make a flood.
    room: u32,
    flooding_source: Option<SourceExcess>,
    large_source: Option<SourceExcess>,
    is_ready: bool,
    /// True for a sweep. It gets none of the last free slots either, where it would use up the room of other hosts.
    pub(super) is_confined_to_own_slots: bool,
    /// The flow spares younger handshakes. A refused client repeats its SYN, but one whose handshake is displaced may hang.
    pub(super) handshake_age_ms_min: u64,
}

impl Entitlement {
    /// Returns true if the unanswered flows of other sources have used up the room.
    pub(super) fn is_blocked_by_others(&self) -> bool {
        self.room == 0 && self.flooding_source.is_none()
    }

    /// Adds to a refusal why the flow displaced nothing. If its source is the cause, the hit names that instead.
    pub(super) fn explain(&self, hit: LimitHit) -> LimitHit {
        let (obstacle, excess) = match (self.flooding_source, self.large_source) {
            _ if !self.is_ready => (DisplacementObstacle::NotInSync, None),
            (Some(excess), _) => (DisplacementObstacle::FloodingSource, Some(excess)),
            _ if self.room == 0 => (DisplacementObstacle::Flood, None),
            (_, Some(excess)) => (DisplacementObstacle::LargeSource, Some(excess)),
            _ => (DisplacementObstacle::NoIdleSession, None),
        };
        let hit = LimitHit { displacement_obstacle: Some(obstacle), ..hit };
        excess.map_or(hit, |SourceExcess { source, count, threshold }| LimitHit {
            kind: LimitKind::SourceShare,
            ipv6_prefix_len: source.ipv6_len,
            count,
            threshold,
            ..hit
        })
    }
}

impl Admission<'_> {
    /// Displaces a finished, silent or idle session. Returns false if there is none that the flow may displace.
    #[cold]
    pub(super) fn displace_unused_sessions(&mut self, flow: &NewFlow, entitlement: &Entitlement) -> bool {
        let has_displaced: bool = self.displace_unused_session(flow, entitlement);
        if flow.tuple.protocol == proto::TCP && entitlement.flooding_source.is_none() {
            let had_room: bool = has_displaced && entitlement.room > flood_threshold(self.sessions) / 8;
            let pressure: &mut Range<Now> = &mut self.admission_state.syn_pressure;
            let has_ended: bool = had_room || self.clock.ms_since(pressure.end) > FLOOD_PAUSE_MS_MAX;
            *pressure = if has_ended { self.clock } else { pressure.start }..self.clock;
        }
        // Two nodes can displace the same session. Their new flows would otherwise fill the reserve over time.
        if has_displaced && self.sessions.len() >= self.limit_check().usable_slots(flow) {
            self.displace_unused_session(flow, entitlement);
        }
        has_displaced
    }

    fn displace_unused_session(&mut self, flow: &NewFlow, entitlement: &Entitlement) -> bool {
        let wanted: [Option<UnusedSessions>; 2] = self.limit_check().unused_sessions_for(flow, entitlement);
        if wanted[1].is_some() && self.displace_finished_session(Shortage::Slots) {
            return true;
        }
        let found =
            wanted.into_iter().flatten().find_map(|kind| Some((kind, self.find_unused_session(kind)?)));
        let Some((kind, slot)) =
            found.filter(|_| !self.replication.is_enabled() || self.sweep_cursor.take_deletion_token())
        else {
            return false;
        };
        if kind.silence_ms.is_none() {
            self.note_idle_displacement(entitlement.room);
        }
        self.ending().displace_idle(slot);
        true
    }

    fn find_unused_session(&mut self, kind: UnusedSessions) -> Option<SlotId> {
        let index: usize = kind.source.is_some().into();
        let mut search = std::mem::take(&mut self.admission_state.unused_searches[index]);
        let found = search.find(
            kind,
            self.sessions,
            self.clock,
            |_, hot| self.limit_check().looks_unused(hot, kind).then_some(false),
            |slot| self.limit_check().is_unused(slot, kind),
        );
        self.admission_state.unused_searches[index] = search;
        found
    }

    fn note_idle_displacement(&mut self, room: u32) {
        let (peak, count) = (self.limit_check().recent_peak_count(), self.sessions.len());
        let state = &mut *self.admission_state;
        if room <= 1 || count >= peak {
            let until = Now(self.clock.0 + if room <= 1 { FLOOD_MEMORY_MS } else { PEAK_MEMORY_MS });
            state.peak_count_until = (peak.max(count), until.max(state.peak_count_until.1));
        }
    }

    /// Stops counting the one-way streams in `slots` as unanswered. The sweep calls this.
    #[inline]
    pub(in crate::engine) fn recognize_streams(&mut self, slots: Range<u32>) {
        for slot in slots.map(SlotId) {
            if self.limits.unanswered_datagram_flows() == 0 {
                return;
            }
            if self.sessions.hot(slot).in_use()
                && self.sessions.hot(slot).connection_state == State::OneWay as u8
            {
                let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
                if cold.age_ms(self.clock)
                    >= STREAM_AGE_MS + u64::from(hot.idle_ms(self.clock.wrapping_ms_u32()))
                {
                    self.ending().settings().uncount_as_unanswered(slot);
                }
            }
        }
    }
}

impl LimitCheck<'_> {
    /// Returns `None` unless `displace_idle` applies, and the flow needs room or belongs to a sweep.
    #[inline]
    pub(super) fn entitlement(&self, flow: &NewFlow) -> Option<Entitlement> {
        if !self.sessions.expiry_times().is_displacing_idle() {
            return None;
        }
        let needs_room: bool = self.needs_slot(flow)
            || self.limits.source_share_hit(self.sessions, flow).is_some()
            || self.binding_destination_hit(flow).is_some();
        let is_nearly_full: bool =
            self.sessions.len() + flood_threshold(self.sessions) >= self.usable_slots(flow);
        (needs_room || is_nearly_full && flow.tuple.protocol != proto::TCP)
            .then(|| self.compute_entitlement(flow))
            .filter(|it| needs_room || it.is_confined_to_own_slots)
    }

    #[cold]
    fn compute_entitlement(&self, flow: &NewFlow) -> Entitlement {
        let room: u32 = self.room_before_flood(flow.tuple.protocol);
        let flooding_source: Option<SourceExcess> = self.limits.flooding_source(self.sessions, flow, room);
        let pressure: &Range<Now> = &self.admission_state.syn_pressure;
        let is_syn_flood: bool = pressure.end.ms_since(pressure.start) >= BURST_MS
            && self.clock.ms_since(pressure.end) <= FLOOD_PAUSE_MS_MAX
            && self.limits.handshakes().len() >= flood_threshold(self.sessions) / 4;
        Entitlement {
            room,
            flooding_source,
            is_confined_to_own_slots: flooding_source.is_some()
                && flow.tuple.protocol != proto::TCP
                && !flow.decision.may_use_session_reserve,
            large_source: self.limits.large_source(self.sessions, flow),
            is_ready: self.ownership().is_in_sync() && self.limits.has_counted_all_sessions(),
            handshake_age_ms_min: match flooding_source {
                _ if flow.decision.may_use_session_reserve || self.is_at_handshake_limit(flow) => 0,
                Some(_) => BURST_MS * FLOODING_SOURCE_DELAY_FACTOR,
                None if is_syn_flood => 0,
                None => BURST_MS,
            },
        }
    }

    /// Returns the silent and the idle sessions that the flow may displace, in that order.
    fn unused_sessions_for(&self, flow: &NewFlow, entitlement: &Entitlement) -> [Option<UnusedSessions>; 2] {
        let Entitlement { room, flooding_source, large_source, is_ready, .. } = *entitlement;
        let unanswered: u32 = self.limits.unanswered_datagram_flows();
        let silence_ms: u64 = match flooding_source {
            None => SILENCE_MS,
            Some(_) if room > 0 => OWN_SILENCE_MS,
            Some(_) => SILENCE_MS * FLOODING_SOURCE_DELAY_FACTOR,
        };
        let takes_idle: bool = room > 0 && flooding_source.is_none();
        let takes_silent: bool =
            unanswered > 0 && (!takes_idle || unanswered >= flood_threshold(self.sessions) / 4);
        // Without room, a LAN's own idle sessions are no help against another source's sweep.
        let silent_source: Option<SourceExcess> = flooding_source.or(large_source.filter(|_| room > 0));
        let kinds = [(Some(silence_ms), silent_source, takes_silent), (None, large_source, takes_idle)];
        kinds.map(|(silence_ms, excess, is_allowed)| {
            let kind = UnusedSessions { silence_ms, source: excess.map(|it| it.source) };
            (is_allowed && is_ready && !self.is_at_handshake_limit(flow)).then_some(kind)
        })
    }

    /// Returns true if the flow could displace a silent or idle session. Changes nothing.
    pub(super) fn has_unused_session_for(&self, flow: &NewFlow) -> bool {
        let kinds = self.entitlement(flow).map(|it| self.unused_sessions_for(flow, &it)).unwrap_or_default();
        kinds
            .into_iter()
            .flatten()
            .any(|kind| self.slots_for_prediction().any(|slot| self.is_unused(slot, kind)))
    }

    fn recent_peak_count(&self) -> u32 {
        let (count, until) = self.admission_state.peak_count_until;
        if self.clock < until { count } else { 0 }
    }

    fn room_before_flood(&self, protocol: u8) -> u32 {
        let count = self.sessions.len();
        // Fair share keeps free some of the slots that a flood has taken. The flood must not take others instead.
        let vacated =
            self.recent_peak_count().saturating_sub(count).min(count / SESSIONS_PER_FREE_SLOT_FOR_GROUP);
        self.limits.room_before_flood(self.sessions, protocol, vacated)
    }

    #[inline]
    fn looks_unused(&self, hot: &HotLine, kind: UnusedSessions) -> bool {
        let idle_ms_min: Option<u64> = match State::from_u8(hot.connection_state) {
            State::OneWay => kind.silence_ms,
            State::Established | State::HalfClosed | State::Replied if kind.silence_ms.is_none() => {
                self.sessions.expiry_times().displaceable_after_ms(hot.timeout_class)
            }
            _ => None,
        };
        let source = || hot.key().tuple(hot.is_original_low_to_high()).src;
        hot.in_use()
            && idle_ms_min.is_some_and(|ms| u64::from(hot.idle_ms(self.clock.wrapping_ms_u32())) > ms)
            && kind.source.is_none_or(|prefix| prefix.contains(hot.ingress_zones[0], source()))
    }

    fn is_unused(&self, slot: SlotId, kind: UnusedSessions) -> bool {
        if !self.looks_unused(self.sessions.hot(slot), kind) {
            return false;
        }
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        let times = self.sessions.expiry_times();
        // A stream that passes a peer looks silent here until the peer's next report.
        let is_silent = || {
            cold.counted_in & count_flag::FAIR_SHARE_UNANSWERED != 0
                && (self.replication.was_last_packet_local(self.sessions, slot)
                    || hot.idle_ms(self.clock.wrapping_ms_u32()) > times.replica_lag_ms(hot.timeout_class))
        };
        // The session may not have its rule's timeout yet, or may have the fallback for `never`.
        let is_spared = |flow: NewFlow| {
            flow.decision.may_use_session_reserve
                || times.displaceable_after_ms(flow.decision.timeout_class).is_none()
        };
        self.looks_unused(&hot, kind)
            && (kind.silence_ms.is_none() || is_silent())
            && cold.flags & (cold_flag::FULL_CONE | cold_flag::MULTICAST) == 0
            && !self.evaluator().flow_of_session(slot).is_none_or(is_spared)
    }
}
