//! A shard's session table, with ownership counts, idle timeouts and its reserve. This is the base
//! layer: the other components take [`Sessions`] as a parameter.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `fastpath` | Merging XDP fast path counters, and removing sessions from the fast path |
//! | `expiry` | The effective idle timeout of each class |
//! | `dormant` | Restored sessions that have had no packet yet |
//! | `lengthened` | The timeouts that idle sessions had before a policy lengthened them |
//! | `origins` | Session counts per originating node |
//! | `counters` | Counts of sessions that expired early |

mod counters;
mod dormant;
mod expiry;
mod fastpath;
mod lengthened;
mod origins;

pub use counters::EarlyExpiryCounters;
pub use expiry::{replica_grace_period_ms, replica_refresh_interval_ms};

use crate::addr::{SessionKey, Tuple};
use crate::engine::hot_flag;
use crate::engine::translation::Translation;
use crate::fastpath::FastPathShard;
use crate::route::{EgressId, PortId, RouteSnapshot};
use crate::session::State;
use crate::session::owner::ClusterLivenessView;
use crate::session::record::{ColdLines, SessionId, cold_flag};
use crate::session::uplink::UplinkEntry;
use crate::table::{HotLine, InsertError, SessionTable, SlotId, flag};
use crate::time::Now;
use expiry::ExpiryTimes;
use origins::OriginSessionCounts;
use std::ops::{Deref, Range};
use tidegate_rules::{Policy, SessionLimitSettings};

/// A session with a packet within this time (two passes of the sweep) counts as using its next hop.
const NEXT_HOP_ACTIVITY_WINDOW_MS: u32 = 2_000;

/// Cluster-wide session table pressure, as it applies to one engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TablePressure {
    /// Aggressive ageing is active (J21).
    pub aggressive_ageing: bool,
    /// Ageing is configured and an occupancy has reached its low watermark, so dead connections end early (J20).
    pub has_reached_low_watermark: bool,
    /// The node is in a cluster, so its table must leave space for other nodes' sessions.
    pub is_clustered: bool,
    /// The number of unreserved slots that the fullest peer has left, if that peer is at least half full.
    /// Sessions created here use those slots when they are replicated. Peers that are drained, not in sync or
    /// already full are ignored, because refusing sessions would not help them.
    pub fullest_peer_free_slots: Option<u32>,
}

/// The session table together with its timeouts, XDP fast path state and reserve. Dereferences to
/// [`SessionTable`] for reading.
///
/// To create a session, call [`Sessions::insert`] and then [`Sessions::init_slot`]. Check the result of a
/// lookup with [`Sessions::is_expired`]. Modify a session through [`Sessions::hot_mut`] or
/// [`Sessions::cold_mut`], which remove it from the fast path, and delete it with [`Sessions::free`].
pub(in crate::engine) struct Sessions {
    table: SessionTable,
    expiry_times: ExpiryTimes,
    fastpath_shard: FastPathShard,
    session_counts_by_creator: OriginSessionCounts,
    limits: SessionLimitSettings,
    table_pressure: TablePressure,
    /// The capacity without the extra slots for replicas.
    nominal_capacity: u32,
    /// Session count at or above which only `critical` rules may create sessions.
    unreserved_slots: u32,
    /// Maximum number of unfinished TCP handshakes (`limits.half_open_percent`).
    handshakes_max: u32,
    /// One bit per slot. Empty until a session is restored.
    dormant_bitmap: Vec<u64>,
    /// One entry per slot. Empty until a policy lengthens a timeout.
    lengthened_timeouts: Vec<lengthened::Lengthening>,
}

impl Deref for Sessions {
    type Target = SessionTable;

    #[inline]
    fn deref(&self) -> &SessionTable {
        &self.table
    }
}

impl Sessions {
    pub(in crate::engine) fn new(table: SessionTable, nominal_capacity: u32) -> Sessions {
        Sessions {
            nominal_capacity,
            unreserved_slots: nominal_capacity,
            handshakes_max: u32::MAX,
            table,
            dormant_bitmap: Vec::new(),
            lengthened_timeouts: Vec::new(),
            expiry_times: ExpiryTimes::default(),
            fastpath_shard: FastPathShard::default(),
            session_counts_by_creator: OriginSessionCounts::default(),
            limits: SessionLimitSettings::default(),
            table_pressure: TablePressure::default(),
        }
    }

    #[inline]
    pub(in crate::engine) fn expiry_times(&self) -> &ExpiryTimes {
        &self.expiry_times
    }

    #[inline]
    pub(in crate::engine) fn expiry_mut(&mut self) -> &mut ExpiryTimes {
        &mut self.expiry_times
    }

    #[inline]
    pub(in crate::engine) fn fastpath_shard(&self) -> &FastPathShard {
        &self.fastpath_shard
    }

    #[inline]
    pub(in crate::engine) fn fastpath_mut(&mut self) -> &mut FastPathShard {
        &mut self.fastpath_shard
    }

    pub(in crate::engine) fn attach_fastpath(&mut self, shard: FastPathShard) {
        self.table.prefer_first_slots(shard.entry_count);
        self.fastpath_shard = shard;
    }

    pub(in crate::engine) fn set_policy(&mut self, policy: &Policy) {
        self.expiry_times.set_policy(policy);
        self.limits = *policy.limits();
        self.set_pressure(self.table_pressure);
    }

    pub(in crate::engine) fn pressure(&self) -> TablePressure {
        self.table_pressure
    }

    pub(in crate::engine) fn set_pressure(&mut self, pressure: TablePressure) {
        self.table_pressure = pressure;
        let capacity = self.nominal_capacity;
        let percent_of_capacity = |percent: u32| (u64::from(capacity) * u64::from(percent) / 100) as u32;
        self.unreserved_slots =
            capacity - percent_of_capacity(self.limits.effective_reserve_percent(pressure.is_clustered));
        self.handshakes_max = match self.limits.half_open_percent {
            0 => u32::MAX,
            percent => percent_of_capacity(percent).max(1),
        };
        self.expiry_times.set_aggressive(pressure.aggressive_ageing);
    }

    #[inline]
    pub(in crate::engine) fn nominal_capacity(&self) -> u32 {
        self.nominal_capacity
    }

    #[inline]
    pub(in crate::engine) fn unreserved_slots(&self) -> u32 {
        self.unreserved_slots
    }

    #[inline]
    pub(in crate::engine) fn handshakes_max(&self) -> u32 {
        self.handshakes_max
    }

    #[inline]
    pub(in crate::engine) fn is_fair_share_enabled(&self) -> bool {
        !self.limits.is_fair_share_disabled
    }

    /// Returns true if only the slots reserved for `critical` rules are left, or none at all.
    #[inline]
    pub(in crate::engine) fn is_full(&self) -> bool {
        self.table.len() >= self.unreserved_slots
    }

    /// Like [`SessionTable::hot_mut`], but first removes the session from the XDP fast path. For per-packet
    /// updates, use [`Sessions::restart_idle_timer`] and [`Sessions::cold_mut_keep_offloaded`] instead.
    #[inline]
    pub(in crate::engine) fn hot_mut(&mut self, slot: SlotId) -> &mut HotLine {
        self.unoffload(slot);
        self.table.hot_mut(slot)
    }

    /// Like [`SessionTable::cold_mut`], but first removes the session from the XDP fast path.
    #[inline]
    pub(in crate::engine) fn cold_mut(&mut self, slot: SlotId) -> &mut ColdLines {
        self.unoffload(slot);
        self.table.cold_mut(slot)
    }

    #[inline]
    pub(in crate::engine) fn uplink_entry_mut(&mut self, slot: SlotId) -> &mut UplinkEntry {
        self.table.uplink_entry_mut(slot)
    }

    pub(in crate::engine) fn hot_and_cold_mut(&mut self, slot: SlotId) -> (&mut HotLine, &mut ColdLines) {
        self.table.hot_and_cold_mut(slot)
    }

    /// Allocates a slot for a key that is not in the table. The caller must call [`Sessions::init_slot`]
    /// next.
    pub(in crate::engine) fn insert(&mut self, key: &SessionKey, hash: u64) -> Result<SlotId, InsertError> {
        self.table.insert(key, hash)
    }

    /// Initializes the cold data of a newly allocated slot, and returns its hot line (the cache line that
    /// every packet reads) for the caller to fill in. `is_key_forward` is true if the original direction is
    /// the forward direction of the key.
    pub(in crate::engine) fn init_slot(
        &mut self,
        slot: SlotId,
        is_key_forward: bool,
        state: State,
        cold: ColdLines,
    ) -> &mut HotLine {
        self.session_counts_by_creator.add(cold.id());
        self.wake(slot);
        self.forget_lengthening(slot);
        let (hot, stored_cold) = self.table.hot_and_cold_mut(slot);
        *stored_cold = cold;
        hot.connection_state = state as u8;
        if is_key_forward {
            hot.flags |= flag::ORIGINAL_DIRECTION_LOW_TO_HIGH;
        }
        hot
    }

    /// Marks the next hops of recently active sessions in `slots` as in use, so that their neighbour entries
    /// are confirmed. Called by the sweep.
    pub(in crate::engine) fn mark_next_hops_used(
        &self,
        slots: Range<u32>,
        routes: &RouteSnapshot,
        generation: u32,
        now_ms32: u32,
    ) {
        occupied_hot_lines(&self.table, slots)
            .filter(|hot| {
                (hot.idle_ms(now_ms32) <= NEXT_HOP_ACTIVITY_WINDOW_MS)
                    & (hot.egress_route_generation == generation)
            })
            .for_each(|hot| {
                hot.egress_ids.iter().for_each(|egress| routes.mark_neighbour_used(EgressId(*egress)))
            });
    }

    /// Removes the session from the table, the fast path and the origin counts.
    pub(in crate::engine) fn free(&mut self, slot: SlotId) {
        self.unoffload(slot);
        let cold = self.table.cold_lines(slot);
        self.session_counts_by_creator.remove(cold.id());
        self.table.remove(slot);
    }

    /// Returns the number of sessions that this node owns. Its share of a dead node's sessions is an
    /// estimate.
    pub(in crate::engine) fn owned_session_count(&self, view: Option<&ClusterLivenessView>) -> u32 {
        self.session_counts_by_creator.owned_session_count(view)
    }

    /// Returns true if the session has exceeded its effective timeout. Lookups and the sweep both use this
    /// test, so expiry takes effect immediately and the sweep only reclaims slots. A session that another
    /// node also has gets a grace period (the staleness bound), because that node may have seen a packet.
    #[inline]
    pub(in crate::engine) fn is_expired(&self, slot: SlotId, now: Now) -> bool {
        let hot = self.table.hot(slot);
        let shared = usize::from(hot.flags & hot_flag::SHARED_WITH_PEER != 0);
        let allowed_ms = self.expiry_times.local_and_shared_expiry_ms(hot.timeout_class)[shared]
            .saturating_add(self.expiry_times.pending_ramp_up_ms(now));
        hot.idle_ms(now.wrapping_ms_u32()) > allowed_ms
            && self.snapshot_including_fastpath(slot).0.idle_ms(now.wrapping_ms_u32()) > allowed_ms
    }

    /// Records whether the rule that permits the session has logging enabled.
    pub(in crate::engine) fn set_rule_logging_enabled(&mut self, slot: SlotId, is_logged: bool) {
        let hot = self.hot_mut(slot);
        hot.flags = if is_logged {
            hot.flags | hot_flag::LOGGING_ENABLED
        } else {
            hot.flags & !hot_flag::LOGGING_ENABLED
        };
    }

    pub(in crate::engine) fn is_rule_logging_enabled(&self, slot: SlotId) -> bool {
        self.hot(slot).flags & hot_flag::LOGGING_ENABLED != 0
    }

    /// Returns true if the session has exceeded its idle timeout, without the grace period that replicated
    /// sessions get.
    pub(in crate::engine) fn is_past_timeout(&self, slot: SlotId, now: Now) -> bool {
        let hot = self.hot(slot);
        hot.idle_ms(now.wrapping_ms_u32())
            > self.expiry_times().local_and_shared_expiry_ms(hot.timeout_class)[0]
    }

    /// Returns false while the table is full or ageing aggressively. A repair must not refill it then.
    pub(in crate::engine) fn accepts_repairs(&self) -> bool {
        !self.is_full() && !self.expiry_times().are_timeouts_reduced()
    }

    /// Returns true if another node is known to have the session too.
    #[inline]
    pub(in crate::engine) fn is_shared_with_peer(&self, slot: SlotId) -> bool {
        self.table.hot(slot).flags & hot_flag::SHARED_WITH_PEER != 0
    }

    /// Returns true if the session is excluded from replication.
    #[inline]
    pub(in crate::engine) fn is_local_only(&self, slot: SlotId) -> bool {
        self.table.hot(slot).flags & hot_flag::NOT_REPLICATED != 0
    }

    #[inline(always)]
    pub(in crate::engine) fn translation(&self, slot: SlotId) -> Translation {
        if self.hot(slot).low_addr.is_v4() {
            Translation::Ipv4
        } else if self.cold_lines(slot).flags & cold_flag::HAS_NAT == 0 {
            Translation::Ipv6
        } else {
            Translation::Nat64
        }
    }

    /// Returns the tuple of the session's original direction.
    #[inline]
    pub(in crate::engine) fn original_tuple(&self, slot: SlotId) -> Tuple {
        let hot = self.table.hot(slot);
        hot.key().tuple(hot.is_original_low_to_high())
    }

    /// Returns the ingress interface of the last packet in each direction.
    pub(in crate::engine) fn ingress_ports(&self, slot: SlotId) -> [Option<PortId>; 2] {
        self.table.cold_lines(slot).ingress_ports_plus_1.map(|port| port.checked_sub(1).map(PortId))
    }

    /// Looks up a session by tuple, and returns its slot only if the ID matches.
    pub(in crate::engine) fn find_by_id(&self, id: SessionId, tuple: &Tuple) -> Option<SlotId> {
        let (key, _) = tuple.key_and_forward_flag();
        let slot = self.table.find(&key, self.table.hash(&key))?;
        (self.table.cold_lines(slot).id() == id).then_some(slot)
    }

    /// Computes one step of a table scan from `cursor`. Returns the exclusive end of the step and the next
    /// cursor, which is `None` at the end of the table.
    pub(in crate::engine) fn scan_end_and_next_cursor(
        &self,
        cursor: u32,
        scan_max: u32,
    ) -> (u32, Option<u32>) {
        let slots_used = self.table.slot_high_water_mark();
        let end = cursor.saturating_add(scan_max.max(1)).min(slots_used).max(cursor);
        (end, (end < slots_used).then_some(end))
    }
}

/// Returns the hot lines of the occupied slots in `slots`.
fn occupied_hot_lines(table: &SessionTable, slots: Range<u32>) -> impl Iterator<Item = &HotLine> {
    let hot_lines = table.hot_lines().get(slots.start as usize..slots.end as usize);
    hot_lines.unwrap_or_default().iter().filter(|hot| hot.in_use())
}
