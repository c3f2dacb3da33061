//! Keeps the counts in step with the sessions. Each session records the counts that include it
//! (`ColdLines::counted_in`), so it is removed from exactly those, even after the policy has changed.

use super::Limits;
use super::shared::{KeyKind, SharedLimitState, mask_if_ipv6};
use super::sketch::{CountChange, KeyHash};
use crate::addr::{Addr, proto};
use crate::engine::sessions::Sessions;
use crate::names::ZoneId;
use crate::session::record::{ColdLines, count_flag};
use crate::session::{State, tcp};
use crate::splitmix;
use crate::table::{HotLine, SlotId};
use tidegate_rules::{LimitId, LimitIndex, NamedLimit};

/// The length of the IPv6 prefix that fair share and `limits.sessions_per_source` count as one subnet.
pub(super) const IPV6_SUBNET_LEN: u8 = 64;

const NAMED_LIMIT_FLAGS: u8 = count_flag::NAMED_LIMIT_SESSIONS | count_flag::NAMED_LIMIT_HANDSHAKES;
const CONFIGURED_LIMIT_FLAGS: u8 = NAMED_LIMIT_FLAGS | count_flag::SOURCE_LIMIT;
/// The flags that this module maintains. The NAT component maintains the others.
const SESSION_FLAGS: u8 = !(count_flag::NAT_PORT | count_flag::NAT_PORT_IN_OWN_BLOCKS);

/// The properties of a named limit that determine which counters a session increments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LimitKeys {
    pub(super) id: LimitId,
    ipv6_prefix_len: u8,
    counts_sources: bool,
    counts_destinations: bool,
    counts_handshakes: bool,
}

impl LimitKeys {
    pub(super) fn of(limit: &NamedLimit) -> LimitKeys {
        LimitKeys {
            id: limit.id,
            ipv6_prefix_len: limit.ipv6_prefix_len,
            counts_sources: limit.sessions_per_source > 0,
            counts_destinations: limit.sessions_per_destination > 0,
            counts_handshakes: limit.syn_flood_handshakes > 0,
        }
    }

    pub(super) fn source_key(&self, shared: &SharedLimitState, zone: ZoneId, source: Addr) -> KeyHash {
        let scope: u64 = self.id.0 ^ (u64::from(self.ipv6_prefix_len) << 16 | u64::from(zone.0));
        shared.key(KeyKind::NamedLimitSource, scope, mask_if_ipv6(source, self.ipv6_prefix_len))
    }
}

/// The named limits for which sessions are counted: those of the active policy, and those of earlier policies
/// whose sessions have not been re-evaluated yet. `ColdLines::counted_limit_plus_1` refers to an entry.
#[derive(Default)]
pub(super) struct CountedLimits {
    /// Each entry's keys, and the number of sessions that refer to it.
    entries: Vec<(LimitKeys, u32)>,
    /// The entry number plus one for each limit of the active policy. The value is 0, and the limit counts
    /// nothing, if all 255 entries were in use when the policy was activated.
    pub(super) entry_plus_1_by_limit: Vec<u8>,
}

impl CountedLimits {
    pub(super) fn set_limits(&mut self, limits: &[NamedLimit]) {
        self.entry_plus_1_by_limit.clear();
        for keys in limits.iter().map(LimitKeys::of) {
            let is_unused = |index: &usize| {
                self.entries[*index].1 == 0 && !self.entry_plus_1_by_limit.contains(&(*index as u8 + 1))
            };
            let same: Option<usize> = self.entries.iter().position(|(old, _)| *old == keys);
            let index: usize =
                same.or_else(|| (0..self.entries.len()).find(is_unused)).unwrap_or(self.entries.len());
            let entry_plus_1: u8 = u8::try_from(index + 1).unwrap_or(0);
            match self.entries.get_mut(index) {
                Some((old, _)) => *old = keys,
                None if entry_plus_1 != 0 => self.entries.push((keys, 0)),
                None => {}
            }
            self.entry_plus_1_by_limit.push(entry_plus_1);
        }
    }

    fn entry_mut(&mut self, entry_plus_1: u8) -> Option<&mut (LimitKeys, u32)> {
        self.entries.get_mut(usize::from(entry_plus_1.checked_sub(1)?))
    }
}

impl Limits {
    /// Assigns the session to a limit of the active policy, or to none, and updates its counts.
    /// `real_destination` returns the session's destination address after destination NAT.
    #[inline]
    pub(in crate::engine) fn assign_limit(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        limit: Option<LimitIndex>,
        real_destination: impl Fn(&Sessions) -> Addr,
    ) {
        let entries: &[u8] = &self.counted_limits.entry_plus_1_by_limit;
        let entry_plus_1: u8 = limit.and_then(|it| entries.get(usize::from(it.0)).copied()).unwrap_or(0);
        let cold: &ColdLines = sessions.cold_lines(slot);
        if cold.counted_limit_plus_1 != entry_plus_1 {
            self.set_counts(sessions, slot, cold.counted_in & !NAMED_LIMIT_FLAGS, &real_destination);
            self.set_limit_entry(sessions, slot, entry_plus_1);
        }
        self.update_counts(sessions, slot, real_destination);
    }

    /// Adds the session to the counts that apply in its current state, and removes it from the others.
    #[inline]
    pub(in crate::engine) fn update_counts(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        real_destination: impl Fn(&Sessions) -> Addr,
    ) {
        let (hot, cold): (&HotLine, &ColdLines) = (sessions.hot(slot), sessions.cold_lines(slot));
        let [original, reply]: [u8; 2] = cold.tracking_by_direction.map(|it| it.tcp_tracking_flags);
        let is_handshake: bool = hot.protocol == proto::TCP && tcp::is_in_tcp_handshake(original, reply);
        // A reset session keeps its slot until it times out (J5), so it still counts for fair share.
        let is_open: bool = hot.connection_state != State::Reset as u8;
        let has_limit: bool = cold.counted_limit_plus_1 != 0;
        let flag_if = |condition: bool, flag: u8| if condition { flag } else { 0 };
        let has_share: bool = self.fair_share.is_counting() || cold.counted_in & count_flag::FAIR_SHARE != 0;
        // A flow that has left the count of unanswered flows does not return to it.
        let is_unanswered: bool = self.has_displace_idle
            && hot.connection_state == State::OneWay as u8
            && cold.counted_in & (count_flag::FAIR_SHARE | count_flag::FAIR_SHARE_UNANSWERED)
                != count_flag::FAIR_SHARE;
        let wanted: u8 = flag_if(has_share, count_flag::FAIR_SHARE)
            | flag_if(has_share && (is_handshake || is_unanswered), count_flag::FAIR_SHARE_UNANSWERED)
            | flag_if(is_open && self.sessions_per_source > 0, count_flag::SOURCE_LIMIT)
            | flag_if(is_open && has_limit, count_flag::NAMED_LIMIT_SESSIONS)
            | flag_if(is_handshake, count_flag::HANDSHAKE)
            | flag_if(is_handshake && has_limit, count_flag::NAMED_LIMIT_HANDSHAKES);
        let exempt = flag_if(sessions.is_dormant(slot), CONFIGURED_LIMIT_FLAGS);
        self.set_counts(sessions, slot, wanted & !exempt, real_destination);
    }

    /// Removes the session from all counts. Call this before removing the session.
    #[inline]
    pub(in crate::engine) fn uncount(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        real_destination: impl Fn(&Sessions) -> Addr,
    ) {
        self.set_counts(sessions, slot, 0, real_destination);
        if sessions.cold_lines(slot).counted_limit_plus_1 != 0 {
            self.set_limit_entry(sessions, slot, 0);
        }
    }

    /// Call this when a flow other than TCP has been answered, or has turned out to be a stream.
    #[inline]
    pub(in crate::engine) fn uncount_as_unanswered(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        real_destination: impl Fn(&Sessions) -> Addr,
    ) {
        let wanted: u8 = sessions.cold_lines(slot).counted_in & !count_flag::FAIR_SHARE_UNANSWERED;
        self.set_counts(sessions, slot, wanted, real_destination);
    }

    /// Returns true if the session counts towards a named limit or `limits.sessions_per_source`.
    pub(in crate::engine) fn is_in_configured_limits(cold: &ColdLines) -> bool {
        cold.counted_in & CONFIGURED_LIMIT_FLAGS != 0
    }

    /// Removes the session from the counts of the policy's limits, until the next `update_counts`.
    pub(in crate::engine) fn uncount_from_configured_limits(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        real_destination: impl Fn(&Sessions) -> Addr,
    ) {
        let wanted: u8 = sessions.cold_lines(slot).counted_in & !CONFIGURED_LIMIT_FLAGS;
        self.set_counts(sessions, slot, wanted, real_destination);
    }

    /// Returns true if the session counts towards the session limits of `limit`.
    pub(in crate::engine) fn is_counted_for(&self, cold: &ColdLines, limit: LimitIndex) -> bool {
        cold.counted_in & count_flag::NAMED_LIMIT_SESSIONS != 0
            && self.counted_limits.entry_plus_1_by_limit.get(usize::from(limit.0))
                == Some(&cold.counted_limit_plus_1)
    }

    fn set_limit_entry(&mut self, sessions: &mut Sessions, slot: SlotId, entry_plus_1: u8) {
        let cold: &mut ColdLines = sessions.cold_mut_keep_offloaded(slot);
        let previous: u8 = std::mem::replace(&mut cold.counted_limit_plus_1, entry_plus_1);
        self.counted_limits.entry_mut(previous).into_iter().for_each(|(_, sessions)| *sessions -= 1);
        self.counted_limits.entry_mut(entry_plus_1).into_iter().for_each(|(_, sessions)| *sessions += 1);
    }

    /// Makes the session part of exactly the counts in the bitmask `wanted`.
    #[inline(always)]
    fn set_counts(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        wanted: u8,
        real_destination: impl Fn(&Sessions) -> Addr,
    ) {
        let toggled: u8 = (sessions.cold_lines(slot).counted_in ^ wanted) & SESSION_FLAGS;
        if toggled != 0 {
            let destination: Addr = real_destination(sessions);
            self.toggle_counts(sessions, slot, toggled, destination);
        }
    }

    fn toggle_counts(&mut self, sessions: &mut Sessions, slot: SlotId, toggled: u8, destination: Addr) {
        let (zone, source): (ZoneId, Addr) =
            (sessions.hot(slot).ingress_zones[0], sessions.original_tuple(slot).src);
        let is_tcp: bool = sessions.hot(slot).protocol == proto::TCP;
        let cold: &mut ColdLines = sessions.cold_mut_keep_offloaded(slot);
        cold.counted_in ^= toggled;
        let change_of = |flag: u8| {
            let change = if cold.counted_in & flag != 0 { CountChange::Add } else { CountChange::Remove };
            (toggled & flag != 0).then_some(change)
        };
        let shared: &SharedLimitState = &self.shared;
        match change_of(count_flag::HANDSHAKE) {
            Some(CountChange::Add) => self.handshakes.push(slot, destination),
            Some(CountChange::Remove) => self.handshakes.remove(slot),
            None => {}
        }
        match change_of(count_flag::FAIR_SHARE_UNANSWERED).filter(|_| !is_tcp) {
            Some(CountChange::Add) => self.unanswered_datagram_flows += 1,
            Some(CountChange::Remove) => self.unanswered_datagram_flows -= 1,
            None => {}
        }
        if toggled & (count_flag::FAIR_SHARE | count_flag::FAIR_SHARE_UNANSWERED) != 0 {
            let keys: [Option<KeyHash>; 3] = [
                Some(shared.key(KeyKind::Source, zone.0.into(), source)),
                Some(shared.key(KeyKind::Destination, 0, destination)),
                (!source.is_v4()).then(|| subnet_key(shared, zone, source)),
            ];
            for key in keys.into_iter().flatten() {
                if let Some(change) = change_of(count_flag::FAIR_SHARE) {
                    shared.share_counts.change(key, change);
                }
                if let Some(change) = change_of(count_flag::FAIR_SHARE_UNANSWERED) {
                    shared.share_counts.change(unanswered_key(key, is_tcp), change);
                }
            }
        }
        if let Some(change) = change_of(count_flag::SOURCE_LIMIT) {
            shared.limit_counts.change(subnet_key(shared, zone, source), change);
        }
        let Some((keys, _)) = self.counted_limits.entry_mut(cold.counted_limit_plus_1) else { return };
        if let Some(change) = change_of(count_flag::NAMED_LIMIT_SESSIONS) {
            if keys.counts_sources {
                shared.limit_counts.change(keys.source_key(shared, zone, source), change);
            }
            if keys.counts_destinations {
                shared.limit_counts.change(shared.key(KeyKind::Destination, keys.id.0, destination), change);
            }
        }
        if let Some(change) = change_of(count_flag::NAMED_LIMIT_HANDSHAKES).filter(|_| keys.counts_handshakes)
        {
            let key: KeyHash = shared.key(KeyKind::DestinationHandshakes, keys.id.0, destination);
            shared.limit_counts.change(key, change);
        }
    }

    /// Returns true if no count includes any session.
    #[cfg(test)]
    pub(in crate::engine) fn are_all_counts_zero(&self) -> bool {
        self.shared.share_counts.is_empty()
            && self.shared.limit_counts.is_empty()
            && self.handshakes.len() == 0
            && self.unanswered_datagram_flows == 0
            && self.handshakes.list_heads().next().is_none()
            && self.counted_limits.entries.iter().all(|(_, sessions)| *sessions == 0)
    }
}

/// Returns the key of the source's IPv6 /64, or of its IPv4 address.
pub(super) fn subnet_key(shared: &SharedLimitState, zone: ZoneId, source: Addr) -> KeyHash {
    shared.key(KeyKind::SourceSubnet, zone.0.into(), mask_if_ipv6(source, IPV6_SUBNET_LEN))
}

/// Returns the key under which the handshakes, or the other unanswered flows, of `key` are counted.
pub(super) fn unanswered_key(key: KeyHash, is_tcp: bool) -> KeyHash {
    if is_tcp { key.sibling() } else { KeyHash(splitmix::finalize(key.0)) }
}
