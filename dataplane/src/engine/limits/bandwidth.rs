//! Polices the packets of sessions whose limit has `bandwidth` or `bandwidth_per_source`
//! (`docs/internals/overload.md#bandwidth`).

use super::Limits;
use super::byte_buckets::{Bucket, BucketShape, ByteBuckets};
use super::counting::LimitKeys;
use super::shared::SharedLimitState;
use super::sketch::KeyHash;
use crate::addr::Addr;
use crate::names::ZoneId;
use crate::session::Direction;
use crate::session::record::ColdLines;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::{Bandwidth, BitRate, LimitId, NamedLimit};

/// Two of the bursts in which Linux sends.
const BURST_BYTES_MIN: u32 = 128_000;
const ALLOWANCE_BURST_BYTES_MIN: u32 = 32_000;
/// An allowance has this fraction of the rate, but at least the smaller of the rate and `ALLOWANCE_RATE_MIN`.
const RATE_PER_ALLOWANCE: u64 = 20;
const ALLOWANCE_RATE_MIN: u64 = 64_000;
/// TCP acknowledges two full segments with less than this fraction of their length.
const DATA_PER_ACKNOWLEDGEMENTS: u64 = 32;
const REFUSED_DATAGRAM_SLOTS: usize = 256;

/// Selects the allowance that a packet draws on before it competes with the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum PacketClass {
    /// One of a session's first two packets in its direction, an ICMP error, or a SYN, FIN or RST without payload.
    Opening,
    /// Any other TCP segment without payload.
    Empty,
    Ordinary,
}

/// The part of a datagram that a packet is. The number identifies the datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum DatagramPart {
    Whole,
    First(u64),
    Later(u64),
}

#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct PolicedPacket {
    pub(in crate::engine) client: Addr,
    pub(in crate::engine) client_zone: ZoneId,
    /// `Original` if the client sends the packet.
    pub(in crate::engine) direction: Direction,
    pub(in crate::engine) ip_len: u16,
    pub(in crate::engine) class: PacketClass,
    pub(in crate::engine) part: DatagramPart,
}

/// The IP bytes that one shard has policed for a limit. Each array has the upload and the download.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BandwidthUsage {
    pub limit_name: Arc<str>,
    pub within: [u64; 2],
    pub dropped: [u64; 2],
    /// The bytes that `log_only` has forwarded beyond the rate.
    pub logged: [u64; 2],
}

/// The buckets of one direction of `bandwidth` or `bandwidth_per_source`.
#[derive(Clone, Copy, Debug)]
struct Rate {
    ordinary: BucketShape,
    opening: BucketShape,
    empty: BucketShape,
}

impl Rate {
    fn of(bandwidth: Bandwidth, limit: &NamedLimit, direction: Direction) -> Option<Rate> {
        let rate: BitRate = bandwidth.0[direction]?;
        let allowance: u64 = (rate.0 / RATE_PER_ALLOWANCE).max(rate.0.min(ALLOWANCE_RATE_MIN));
        let opposite: Option<BitRate> =
            bandwidth.0[direction.opposite()].or(limit.bandwidth.0[direction.opposite()]);
        let acknowledgements: u64 = opposite.map_or(rate.0 / 2, |it| it.0 / DATA_PER_ACKNOWLEDGEMENTS);
        let kind = |class: PacketClass| (class as u8) << 1 | direction as u8;
        let allowance_shape = |bits_per_s: u64, class: PacketClass| {
            BucketShape::new(BitRate(bits_per_s), ALLOWANCE_BURST_BYTES_MIN, kind(class))
        };
        Some(Rate {
            ordinary: BucketShape::new(rate, BURST_BYTES_MIN, kind(PacketClass::Ordinary)),
            opening: allowance_shape(allowance, PacketClass::Opening),
            empty: allowance_shape(allowance.max(acknowledgements), PacketClass::Empty),
        })
    }

    /// Returns the bucket that can pay for the packet, if there is one. If that is not the allowance of its class, the
    /// packet becomes an ordinary one, so that one source cannot use up the allowance of the total.
    fn payer<'a>(
        &'a self,
        buckets: &'a ByteBuckets,
        key: KeyHash,
        packet: &mut PolicedPacket,
        now_ns: u64,
    ) -> Option<Bucket<'a>> {
        let if_solvent = |shape: &'a BucketShape, overdraft: u16| {
            buckets.bucket(key, shape).filter(|bucket| bucket.has_tokens(now_ns, overdraft))
        };
        let allowance: Option<Bucket<'a>> = match packet.class {
            PacketClass::Opening => if_solvent(&self.opening, 0),
            PacketClass::Empty => if_solvent(&self.empty, 0),
            PacketClass::Ordinary => None,
        };
        allowance.or_else(|| {
            packet.class = PacketClass::Ordinary;
            // The rest of a datagram passes on credit, because its first fragment is useless alone.
            if_solvent(
                &self.ordinary,
                if matches!(packet.part, DatagramPart::Later(_)) { u16::MAX } else { 0 },
            )
        })
    }
}

/// The bandwidth settings of a limit.
struct Policer {
    keys: LimitKeys,
    is_log_only: bool,
    per_source: [Option<Rate>; 2],
    total: [Option<Rate>; 2],
    usage: BandwidthUsage,
}

impl Policer {
    /// Charges the packet to its source and to the total, but only if both can pay.
    fn try_charge(&self, shared: &SharedLimitState, mut packet: PolicedPacket, now: Now) -> bool {
        let (now_ns, buckets): (u64, &ByteBuckets) = (now.0 * 1_000_000, &shared.byte_buckets);
        let source: Option<Option<Bucket<'_>>> = self.per_source[packet.direction].as_ref().map(|rate| {
            let key: KeyHash = self.keys.source_key(shared, packet.client_zone, packet.client);
            rate.payer(buckets, key, &mut packet, now_ns)
        });
        let total: Option<Option<Bucket<'_>>> = self.total[packet.direction]
            .as_ref()
            .map(|rate| rate.payer(buckets, KeyHash(self.keys.id.0), &mut packet, now_ns));
        let payers = || source.iter().chain(&total);
        let can_pay: bool = payers().all(Option::is_some);
        if can_pay {
            payers().flatten().for_each(|bucket| bucket.take(now_ns, packet.ip_len));
        }
        can_pay
    }
}

/// The policers of the active policy.
#[derive(Default)]
pub(super) struct Policers {
    /// Indexed by `ColdLines::counted_limit_plus_1`. Empty if no limit has a bandwidth.
    by_entry_plus_1: Vec<Option<Policer>>,
    /// The datagrams whose first fragment was refused recently.
    refused_datagrams: Vec<u64>,
}

impl Policers {
    /// Replaces the policers, and keeps the counters of those that remain.
    pub(super) fn set_limits(&mut self, limits: &[NamedLimit], entry_plus_1_by_limit: &[u8]) {
        let previous: Vec<Option<Policer>> = std::mem::take(&mut self.by_entry_plus_1);
        let entries = limits.iter().zip(entry_plus_1_by_limit.iter().copied().map(usize::from));
        for (limit, entry_plus_1) in entries.filter(|(limit, entry)| limit.has_bandwidth() && *entry != 0) {
            let usage: BandwidthUsage = match previous.iter().flatten().find(|it| it.keys.id == limit.id) {
                Some(policer) => policer.usage.clone(),
                None => BandwidthUsage {
                    limit_name: limit.name.clone(),
                    within: [0; 2],
                    dropped: [0; 2],
                    logged: [0; 2],
                },
            };
            self.refused_datagrams.resize(REFUSED_DATAGRAM_SLOTS, 0);
            self.by_entry_plus_1.resize_with(self.by_entry_plus_1.len().max(entry_plus_1 + 1), || None);
            self.by_entry_plus_1[entry_plus_1] = Some(Policer {
                keys: LimitKeys::of(limit),
                is_log_only: limit.is_log_only,
                per_source: Direction::BOTH.map(|it| Rate::of(limit.bandwidth_per_source, limit, it)),
                total: Direction::BOTH.map(|it| Rate::of(limit.bandwidth, limit, it)),
                usage,
            });
        }
    }

    fn of_session(&self, cold: &ColdLines) -> Option<&Policer> {
        self.by_entry_plus_1.get(usize::from(cold.counted_limit_plus_1))?.as_ref()
    }
}

impl Limits {
    #[inline(always)]
    pub(in crate::engine) fn has_policers(&self) -> bool {
        !self.policers.by_entry_plus_1.is_empty()
    }

    /// Returns the session's limit, if that has a bandwidth.
    pub(in crate::engine) fn bandwidth_limit(&self, cold: &ColdLines) -> Option<LimitId> {
        self.policers.of_session(cold).map(|policer| policer.keys.id)
    }

    /// Returns true if the session's limit has a rate for `direction`, which is `Original` for the client's packets.
    pub(in crate::engine) fn has_rate(&self, cold: &ColdLines, direction: Direction) -> bool {
        self.policers
            .of_session(cold)
            .is_some_and(|it| it.per_source[direction].is_some() || it.total[direction].is_some())
    }

    /// Charges a packet to the limit of its session. Returns false if the packet must be dropped.
    pub(in crate::engine) fn police(&mut self, cold: &ColdLines, packet: &PolicedPacket, now: Now) -> bool {
        let Policers { by_entry_plus_1, refused_datagrams } = &mut self.policers;
        let Some(Some(policer)) = by_entry_plus_1.get_mut(usize::from(cold.counted_limit_plus_1)) else {
            return true;
        };
        let slot_of = |datagram: u64| datagram as usize % REFUSED_DATAGRAM_SLOTS;
        let is_within: bool = match packet.part {
            DatagramPart::Later(datagram) if refused_datagrams[slot_of(datagram)] == datagram => false,
            _ => policer.try_charge(&self.shared, *packet, now),
        };
        if let DatagramPart::First(datagram) = packet.part {
            refused_datagrams[slot_of(datagram)] = if is_within { 0 } else { datagram };
        }
        let counter: &mut [u64; 2] = match (is_within, policer.is_log_only) {
            (true, _) => &mut policer.usage.within,
            (false, true) => &mut policer.usage.logged,
            (false, false) => &mut policer.usage.dropped,
        };
        counter[packet.direction] += u64::from(packet.ip_len);
        is_within || policer.is_log_only
    }

    pub(in crate::engine) fn bandwidth_usage(&self) -> impl Iterator<Item = &BandwidthUsage> {
        self.policers.by_entry_plus_1.iter().flatten().map(|policer| &policer.usage)
    }
}
