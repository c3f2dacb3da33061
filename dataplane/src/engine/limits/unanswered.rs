//! Decides how many more unanswered flows may take the slots of idle sessions, and whose sessions a source may displace
//! (`docs/internals/overload.md#idle-sessions`).

use super::Limits;
use super::counting::{IPV6_SUBNET_LEN, subnet_key, unanswered_key};
use super::hit::NewFlow;
use super::shared::{KeyKind, mask_if_ipv6};
use super::sketch::KeyHash;
use crate::addr::{Addr, proto};
use crate::engine::sessions::Sessions;
use crate::names::ZoneId;

/// Handshakes and other unanswered flows are a flood from this share of the sessions.
const FLOOD_PERCENT: u64 = 5;
/// A source with this share of the table displaces only its own sessions.
const LARGE_SOURCE_PERCENT: u64 = 10;
/// A source with less than this part of a flood is never taken for its cause.
const HARMLESS_PART_OF_FLOOD: u32 = 16;

/// A source address or an IPv6 /64.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct SourcePrefix {
    zone: ZoneId,
    address: Addr,
    pub(in crate::engine) ipv6_len: u8,
}

impl SourcePrefix {
    pub(in crate::engine) fn contains(self, zone: ZoneId, address: Addr) -> bool {
        zone == self.zone && mask_if_ipv6(address, self.ipv6_len) == self.address
    }
}

/// A source that has too much of something to displace the sessions of others.
#[derive(Clone, Copy)]
pub(in crate::engine) struct SourceExcess {
    pub(in crate::engine) source: SourcePrefix,
    pub(in crate::engine) count: u32,
    pub(in crate::engine) threshold: u32,
}

pub(in crate::engine) fn flood_threshold(sessions: &Sessions) -> u32 {
    (u64::from(sessions.len()) * FLOOD_PERCENT / 100) as u32
}

impl Limits {
    /// Returns the number of unanswered flows other than handshakes and streams.
    pub(in crate::engine) fn unanswered_datagram_flows(&self) -> u32 {
        self.unanswered_datagram_flows
    }

    /// Returns how many more unanswered flows of this protocol would make a flood. Handshakes always have a quarter of the
    /// room. `vacated` slots count as taken.
    pub(in crate::engine) fn room_before_flood(
        &self,
        sessions: &Sessions,
        protocol: u8,
        vacated: u32,
    ) -> u32 {
        let threshold: u32 = flood_threshold(sessions);
        let datagram_room: u32 = (threshold * 3 / 4).saturating_sub(vacated);
        let datagram_flows: u32 = self.unanswered_datagram_flows.min(datagram_room);
        let room: u32 = threshold.saturating_sub(self.handshakes.len() + datagram_flows + vacated);
        if protocol == proto::TCP { room } else { room.min(datagram_room - datagram_flows) }
    }

    /// Returns the flow's address or /64 if it has too many unanswered flows of its kind, TCP or other. An address gets a
    /// third of the room, and a /64 half of it, so one host is stopped before its LAN. A source with many sessions, such as
    /// a whole LAN, may have its proportion of a flood.
    pub(in crate::engine) fn flooding_source(
        &self,
        sessions: &Sessions,
        flow: &NewFlow,
        room: u32,
    ) -> Option<SourceExcess> {
        let harmless: u32 = (flood_threshold(sessions) * self.shard_count / HARMLESS_PART_OF_FLOOD).max(1);
        self.source_excess(flow, |key, is_address| {
            let count = |key: KeyHash| self.shared.share_counts.count(key);
            let share: u32 = room * self.shard_count / if is_address { 2 } else { 1 };
            let proportion: u32 = (u64::from(count(key)) * FLOOD_PERCENT / 100) as u32;
            // Each count can be too high by chance, but hardly both.
            (
                count(unanswered_key(key, flow.tuple.protocol == proto::TCP)).min(count(key)),
                share.max(proportion).max(harmless),
            )
        })
    }

    /// Returns the flow's address or /64 if it has a tenth of the table.
    pub(in crate::engine) fn large_source(
        &self,
        sessions: &Sessions,
        flow: &NewFlow,
    ) -> Option<SourceExcess> {
        let node_capacity: u64 = u64::from(sessions.nominal_capacity()) * u64::from(self.shard_count);
        let threshold: u32 = (node_capacity * LARGE_SOURCE_PERCENT).div_ceil(100) as u32;
        self.source_excess(flow, |key, _| (self.shared.share_counts.count(key), threshold))
    }

    fn source_excess(
        &self,
        flow: &NewFlow,
        count_and_threshold: impl Fn(KeyHash, bool) -> (u32, u32),
    ) -> Option<SourceExcess> {
        let (zone, address) = (flow.from_zone, flow.tuple.src);
        let excess = |key: KeyHash, ipv6_len: u8| {
            let (count, threshold) = count_and_threshold(key, ipv6_len != IPV6_SUBNET_LEN);
            let source = SourcePrefix { zone, address: mask_if_ipv6(address, ipv6_len), ipv6_len };
            (count >= threshold).then_some(SourceExcess { source, count, threshold })
        };
        excess(self.shared.key(KeyKind::Source, zone.0.into(), address), 128).or_else(|| {
            excess((!address.is_v4()).then(|| subnet_key(&self.shared, zone, address))?, IPV6_SUBNET_LEN)
        })
    }
}
