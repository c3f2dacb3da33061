//! Fair share of the session table: as the table fills, the hosts that have the most sessions are refused
//! first.
//!
//! A host is over its share if it has a fixed multiple of the number of free slots. This needs no configured
//! threshold and no agreement between nodes, and leaves the last slots to hosts with few sessions.

use super::Limits;
use super::counting::{IPV6_SUBNET_LEN, subnet_key};
use super::hit::{LimitHit, LimitKind, NewFlow};
use super::shared::KeyKind;
use super::sketch::KeyHash;
use crate::engine::sessions::{Sessions, TablePressure};
use std::ops::Range;

/// A source address may have this many sessions per free slot, so a single host stops at 8/9 of the table.
const SESSIONS_PER_FREE_SLOT_FOR_SOURCE: u32 = 8;
/// The factor for an IPv6 /64 and for a destination. It is higher, so that a busy host is refused before its
/// neighbours and the other clients of its server.
pub(in crate::engine) const SESSIONS_PER_FREE_SLOT_FOR_GROUP: u32 = 32;

/// Counting starts at this occupancy of the unreserved slots. Below it, no host can be over its share, and
/// new flows avoid the cost of counting.
const START_COUNTING_PERCENT: u64 = 50;
const STOP_COUNTING_PERCENT: u64 = 40;

/// Number of older sessions that are counted after each batch of packets. It is several times the batch size,
/// so that counting finishes before even the fastest host can fill the rest of the table.
const CATCH_UP_SLOTS_PER_STEP: u32 = 512;

/// Tracks whether sessions are being counted for fair share.
#[derive(Default)]
pub(super) struct FairShareState {
    is_counting: bool,
    /// While the sessions that existed when counting started are being counted, the next slot to visit.
    next_catch_up_slot: Option<u32>,
}

impl FairShareState {
    #[inline]
    pub(super) fn is_counting(&self) -> bool {
        self.is_counting
    }
}

impl Limits {
    /// Starts or stops counting, depending on the table's occupancy.
    #[inline]
    pub(in crate::engine) fn update_fair_share_counting(&mut self, sessions: &Sessions) {
        let state: &mut FairShareState = &mut self.fair_share;
        let percent: u64 = if state.is_counting { STOP_COUNTING_PERCENT } else { START_COUNTING_PERCENT };
        let is_filling: bool = u64::from(sessions.len()) * 100
            >= u64::from(sessions.unreserved_slots()) * percent
            || sessions.pressure().fullest_peer_free_slots.is_some();
        let should_count: bool = is_filling && (sessions.is_fair_share_enabled() || self.has_displace_idle);
        if should_count != state.is_counting {
            *state =
                FairShareState { is_counting: should_count, next_catch_up_slot: should_count.then_some(0) };
        }
    }

    /// Returns the next slots whose sessions may have been created before counting started. The range is
    /// empty once all slots have been visited.
    #[inline]
    pub(in crate::engine) fn take_catch_up_slots(&mut self, sessions: &Sessions) -> Range<u32> {
        let Some(first) = self.fair_share.next_catch_up_slot else { return 0..0 };
        let (end, next): (u32, Option<u32>) =
            sessions.scan_end_and_next_cursor(first, CATCH_UP_SLOTS_PER_STEP);
        self.fair_share.next_catch_up_slot = next;
        first..end
    }

    pub(in crate::engine) fn has_counted_all_sessions(&self) -> bool {
        self.fair_share.is_counting && self.fair_share.next_catch_up_slot.is_none()
    }

    /// Returns a hit if the flow's source address or IPv6 /64 is over its share.
    #[inline]
    pub(in crate::engine) fn source_share_hit(
        &self,
        sessions: &Sessions,
        flow: &NewFlow,
    ) -> Option<LimitHit> {
        if !self.fair_share.is_counting || !sessions.is_fair_share_enabled() {
            return None;
        }
        let (zone, source) = (flow.from_zone, flow.tuple.src);
        let free_slots: u32 = self.node_free_slots(sessions, flow.decision.may_use_session_reserve);
        let hit = |key: KeyHash, factor: u32| {
            let (count, share): (u32, u32) = self.count_and_share(key, factor, free_slots);
            (count >= share).then(|| LimitHit::new(LimitKind::SourceShare, flow, count, share))
        };
        let address_key: KeyHash = self.shared.key(KeyKind::Source, zone.0.into(), source);
        hit(address_key, SESSIONS_PER_FREE_SLOT_FOR_SOURCE).or_else(|| {
            let subnet: KeyHash = (!source.is_v4()).then(|| subnet_key(&self.shared, zone, source))?;
            hit(subnet, SESSIONS_PER_FREE_SLOT_FOR_GROUP)
                .map(|hit| LimitHit { ipv6_prefix_len: IPV6_SUBNET_LEN, ..hit })
        })
    }

    /// Returns a hit if the flow's destination is over its share. This confines a flood from forged sources
    /// to its target. The reserve is ignored, so that a SYN flood cannot take it through a `critical` rule.
    #[inline]
    pub(in crate::engine) fn destination_share_hit(
        &self,
        sessions: &Sessions,
        flow: &NewFlow,
    ) -> Option<LimitHit> {
        if !self.fair_share.is_counting || !sessions.is_fair_share_enabled() {
            return None;
        }
        let key: KeyHash = self.shared.key(KeyKind::Destination, 0, flow.tuple.dst);
        let (count, share): (u32, u32) = self.count_and_share(
            key,
            SESSIONS_PER_FREE_SLOT_FOR_GROUP,
            self.node_free_slots(sessions, false),
        );
        (count >= share).then(|| LimitHit::new(LimitKind::DestinationShare, flow, count, share))
    }

    /// Returns the number of sessions with this key, and the number from which it is over its share.
    fn count_and_share(&self, key: KeyHash, sessions_per_free_slot: u32, free_slots: u32) -> (u32, u32) {
        let count: u32 = self.shared.share_counts.count(key);
        let own_handshakes: u32 = self.shared.share_counts.count(key.sibling());
        // The handshakes of other hosts can be displaced, so their slots count as free. Otherwise, a SYN
        // flood that fills the table would put every ordinary host over its share.
        let handshakes_of_others: u32 =
            self.handshakes.len().saturating_mul(self.shard_count).saturating_sub(own_handshakes);
        (count, free_slots.saturating_add(handshakes_of_others).max(1).saturating_mul(sessions_per_free_slot))
    }

    /// Estimates the free slots of this node from those of this shard. Returns those of the fullest peer
    /// instead if it has fewer.
    fn node_free_slots(&self, sessions: &Sessions, may_use_reserve: bool) -> u32 {
        let TablePressure { fullest_peer_free_slots, .. }: TablePressure = sessions.pressure();
        let usable_slots: u32 =
            if may_use_reserve { sessions.nominal_capacity() } else { sessions.unreserved_slots() };
        let local_free_slots: u32 =
            usable_slots.saturating_sub(sessions.len()).saturating_mul(self.shard_count);
        match fullest_peer_free_slots {
            Some(peer_free_slots) if !may_use_reserve => local_free_slots.min(peer_free_slots),
            _ => local_free_slots,
        }
    }
}
