//! Ends the oldest unfinished TCP handshakes to free their slots.

use crate::addr::Addr;
use crate::engine::ShardState;
use crate::engine::limits::NewFlow;
use crate::session::record::count_flag;
use crate::table::SlotId;
use crate::time::Now;

/// Maximum number of handshakes to other destinations that a search for one destination's handshake skips.
const OTHER_DESTINATIONS_SKIPPED_MAX: usize = 16;
/// Maximum number of handshakes that are examined for `sessions_per_destination`.
const LIMIT_CANDIDATES_MAX: usize = 128;
const STALLED_HANDSHAKE_MS: u32 = 3_000;
/// Maximum number of candidates per displacement that turn out to have completed in the XDP fast path.
const COMPLETED_CANDIDATES_MAX: usize = 32;
/// Maximum number of excess handshakes that one call of the sweep ends.
const TRIMMED_PER_SWEEP_MAX: usize = 256;
/// After a displacement, new handshakes are kept out of the XDP fast path for this long.
const DISPLACEMENT_COOLDOWN_MS: u64 = 1_000;

impl ShardState {
    /// Removes the oldest handshake to `destination`, or the oldest of all if that is `None`. Returns false if
    /// there is none, or if peers could not keep up with another deletion.
    ///
    /// Only the owner may end a session, so another node's handshake is only discarded here. If it completes
    /// after all, its owner replicates it again.
    #[cold]
    pub(super) fn displace_oldest_handshake(&mut self, destination: Option<Addr>) -> bool {
        self.displace_handshake(|state| match destination {
            Some(destination) => state.oldest_handshake_to(destination),
            None => state.oldest_handshake(),
        })
    }

    /// Like `displace_oldest_handshake`, for the handshake that `select` returns.
    #[cold]
    pub(super) fn displace_handshake(&mut self, select: impl Fn(&ShardState) -> Option<SlotId>) -> bool {
        // A node that was paused does not know yet which handshakes have completed.
        if self.sessions.expiry_times().is_ageing_suspended() {
            return false;
        }
        for _ in 0..COMPLETED_CANDIDATES_MAX {
            let Some(slot) = select(self) else { return false };
            self.sessions.unoffload(slot);
            self.ending().merge_fastpath_state(slot);
            if !self.sessions.hot(slot).in_use() {
                return true;
            }
            if self.sessions.cold_lines(slot).counted_in & count_flag::HANDSHAKE == 0 {
                continue;
            }
            let notifies_peers: bool = self.replication.is_enabled()
                && !self.sessions.is_local_only(slot)
                && self.ownership().is_local_owner(slot);
            if notifies_peers && !self.sweep_cursor.take_deletion_token() {
                return false;
            }
            self.ending().expire_session(slot);
            self.admission_state.last_displacement_at = Some(self.clock);
            return true;
        }
        false
    }

    /// Returns the oldest handshake that counts towards the flow's `sessions_per_destination`.
    pub(super) fn oldest_handshake_in_limit(&self, flow: &NewFlow) -> Option<SlotId> {
        let limit = flow.decision.limit?;
        self.limits.handshakes().list_for(flow.tuple.dst).take(LIMIT_CANDIDATES_MAX).find(|slot| {
            self.limits.is_counted_for(self.sessions.cold_lines(*slot), limit)
                && self.nat.tuple_with_real_addresses(&self.sessions, *slot).dst == flow.tuple.dst
        })
    }

    /// Returns a handshake of the flow's source that has had ample time to complete.
    pub(super) fn stalled_handshake_of_source(&self, flow: &NewFlow) -> Option<SlotId> {
        self.limits.handshakes().list_heads().find(|slot| {
            let hot = self.sessions.hot(*slot);
            hot.idle_ms(self.clock.wrapping_ms_u32()) >= STALLED_HANDSHAKE_MS
                && hot.ingress_zones[0] == flow.from_zone
                && self.sessions.original_tuple(*slot).src == flow.tuple.src
        })
    }

    fn oldest_handshake(&self) -> Option<SlotId> {
        self.limits
            .handshakes()
            .list_heads()
            .max_by_key(|slot| self.sessions.cold_lines(*slot).age_ms(self.clock))
    }

    /// Returns the oldest handshake to `destination`. If many older handshakes to other destinations precede
    /// it in its list, returns the oldest of those instead, which bounds the search.
    pub(super) fn oldest_handshake_to(&self, destination: Addr) -> Option<SlotId> {
        for (skipped, slot) in self.limits.handshakes().list_for(destination).enumerate() {
            if self.nat.tuple_with_real_addresses(&self.sessions, slot).dst == destination {
                return Some(slot);
            }
            if skipped == OTHER_DESTINATIONS_SKIPPED_MAX {
                return self.limits.handshakes().list_for(destination).next();
            }
        }
        None
    }

    /// Returns true if there are more handshakes than reserved slots.
    #[inline]
    pub(super) fn is_flooded_with_handshakes(&self) -> bool {
        self.limits.handshakes().len() > self.sessions.capacity() - self.sessions.unreserved_slots()
    }

    /// Ends this node's oldest handshakes while they exceed `half_open_percent` or a flood of them occupies
    /// the reserve. New flows displace handshakes themselves, so an excess comes from replicas or from a
    /// change of policy.
    #[inline]
    pub(in crate::engine) fn trim_excess_handshakes(&mut self) {
        for _ in 0..TRIMMED_PER_SWEEP_MAX {
            let has_excess: bool = self.limits.handshakes().len() > self.sessions.handshakes_max()
                || self.sessions.len() > self.sessions.unreserved_slots()
                    && self.is_flooded_with_handshakes();
            let owns_oldest =
                || self.oldest_handshake().is_some_and(|slot| self.ownership().is_local_owner(slot));
            if !has_excess || !owns_oldest() || !self.displace_oldest_handshake(None) {
                return;
            }
        }
    }

    /// Returns true if a handshake was displaced within the last second.
    #[inline]
    pub(super) fn is_displacing_handshakes(&self) -> bool {
        self.admission_state
            .last_displacement_at
            .is_some_and(|at: Now| self.clock.ms_since(at) < DISPLACEMENT_COOLDOWN_MS)
    }
}
