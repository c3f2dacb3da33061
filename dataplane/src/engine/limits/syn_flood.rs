//! The state for SYN flood protection: when to challenge a SYN, the cookie, and the verified sources.

use super::Limits;
use super::configured::named_limit_hit;
use super::deadlines::{TICKS_PER_S, ticks};
use super::hit::{LimitHit, LimitKind, NewFlow};
use super::shared::KeyKind;
use super::sketch::KeyHash;
use crate::addr::{Addr, Tuple};
use crate::names::ZoneId;
use crate::time::Now;
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use tidegate_rules::NamedLimit;

/// How long the SYNs of a source pass unchallenged after it has answered a challenge.
const VERIFIED_FOR_S: u64 = 600;

/// The key and time slot from which cookies are computed. A node can validate the cookies of any node that
/// has the same key and a clock that differs by less than one slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SynCookieSecret {
    pub key: [u64; 2],
    /// Unix time divided by [`SynCookieSecret::TIME_SLOT_S`].
    pub time_slot: u64,
}

impl std::fmt::Debug for SynCookieSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SynCookieSecret").field("time_slot", &self.time_slot).finish_non_exhaustive()
    }
}

impl SynCookieSecret {
    pub const TIME_SLOT_S: u64 = 64;

    /// Returns the cookie for a SYN with this tuple. The zone is identified by name, because zone IDs differ
    /// between nodes.
    pub(in crate::engine) fn cookie(&self, zone_name: &str, tuple: &Tuple) -> u32 {
        let mut hasher: SipHasher13 = SipHasher13::new_with_keys(self.key[0], self.key[1]);
        hasher.write(&tuple.src.0.to_le_bytes());
        hasher.write(&tuple.dst.0.to_le_bytes());
        let slot_and_ports: u64 =
            self.time_slot << 32 | u64::from(tuple.src_port) << 16 | u64::from(tuple.dst_port);
        hasher.write(&slot_and_ports.to_le_bytes());
        hasher.write(zone_name.as_bytes());
        hasher.finish() as u32
    }

    /// Returns true if `cookie` was issued for this tuple in the current time slot or an adjacent one.
    pub(in crate::engine) fn is_valid_cookie(&self, zone_name: &str, tuple: &Tuple, cookie: u32) -> bool {
        [self.time_slot, self.time_slot.wrapping_sub(1), self.time_slot.wrapping_add(1)]
            .into_iter()
            .any(|time_slot: u64| SynCookieSecret { time_slot, ..*self }.cookie(zone_name, tuple) == cookie)
    }
}

impl Limits {
    /// Returns a hit if the flow's SYN must be challenged: the destination has `syn_flood` unfinished
    /// handshakes, and the source has not answered a challenge recently.
    pub(in crate::engine) fn syn_flood_hit(
        &self,
        limit: &NamedLimit,
        flow: &NewFlow,
        now: Now,
    ) -> Option<LimitHit> {
        let threshold: u32 = Some(limit.syn_flood_handshakes).filter(|threshold| *threshold > 0)?;
        let key: KeyHash = self.shared.key(KeyKind::DestinationHandshakes, limit.id.0, flow.tuple.dst);
        let count: u32 = self.shared.limit_counts.count(key);
        let is_verified = || {
            self.shared.verified_sources.deadline(self.verified_key(flow.from_zone, flow.tuple.src))
                > ticks(now)
        };
        (count >= threshold && !is_verified())
            .then(|| named_limit_hit(limit, LimitHit::new(LimitKind::SynFlood, flow, count, threshold)))
    }

    /// Records that `source` has answered a challenge.
    pub(in crate::engine) fn mark_source_verified(&self, zone: ZoneId, source: Addr, now: Now) {
        let until: u64 = ticks(now) + VERIFIED_FOR_S * TICKS_PER_S;
        self.shared.verified_sources.update(self.verified_key(zone, source), |_| until);
    }

    fn verified_key(&self, zone: ZoneId, source: Addr) -> KeyHash {
        self.shared.key(KeyKind::Source, zone.0.into(), source)
    }
}
