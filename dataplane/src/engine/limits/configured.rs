//! The session counts and rates that the policy limits: named limits, and `limits.sessions_per_source`.
//!
//! Replicas are counted like local sessions, so each limit holds across the cluster without any further
//! message.

use super::Limits;
use super::counting::{IPV6_SUBNET_LEN, LimitKeys, subnet_key};
use super::deadlines::{TICKS_PER_S, ticks};
use super::hit::{LimitHit, LimitKind, NewFlow};
use super::shared::KeyKind;
use super::sketch::KeyHash;
use crate::addr::Addr;
use crate::names::ZoneId;
use crate::time::Now;
use tidegate_rules::{NamedLimit, SessionRate};

impl Limits {
    /// Returns a hit if the flow's source has reached `limits.sessions_per_source`.
    #[inline]
    pub(in crate::engine) fn global_source_limit_hit(&self, flow: &NewFlow) -> Option<LimitHit> {
        if self.sessions_per_source == 0 {
            return None;
        }
        let count: u32 =
            self.shared.limit_counts.count(subnet_key(&self.shared, flow.from_zone, flow.tuple.src));
        (count >= self.sessions_per_source).then(|| LimitHit {
            ipv6_prefix_len: IPV6_SUBNET_LEN,
            ..LimitHit::new(LimitKind::SessionsPerSource, flow, count, self.sessions_per_source)
        })
    }

    /// Returns a hit if the flow's source or destination has as many sessions as `limit` allows.
    pub(in crate::engine) fn session_count_hit(
        &self,
        limit: &NamedLimit,
        flow: &NewFlow,
    ) -> Option<LimitHit> {
        let hit = |kind: LimitKind, threshold: u32, key: &dyn Fn() -> KeyHash| {
            let count: u32 = (threshold > 0).then(|| self.shared.limit_counts.count(key()))?;
            (count >= threshold).then(|| named_limit_hit(limit, LimitHit::new(kind, flow, count, threshold)))
        };
        let source_key = || self.source_key(limit, flow.from_zone, flow.tuple.src);
        let destination_key = || self.shared.key(KeyKind::Destination, limit.id.0, flow.tuple.dst);
        hit(LimitKind::SessionsPerSource, limit.sessions_per_source, &source_key).or_else(|| {
            hit(LimitKind::SessionsPerDestination, limit.sessions_per_destination, &destination_key)
        })
    }

    /// Returns a hit if the flow's source has no token left for `new_per_source`. Does not take a token.
    pub(in crate::engine) fn rate_hit(
        &self,
        limit: &NamedLimit,
        flow: &NewFlow,
        now: Now,
    ) -> Option<LimitHit> {
        let rate: SessionRate = limit.new_per_source?;
        let full_at: u64 =
            self.shared.rate_buckets.deadline(self.rate_key(limit, rate, flow.from_zone, flow.tuple.src));
        let used_tokens: u64 = full_at.saturating_sub(ticks(now)).div_ceil(ticks_per_token(rate));
        let used_tokens: u32 = u32::try_from(used_tokens).unwrap_or(u32::MAX);
        (used_tokens >= rate.burst).then(|| {
            named_limit_hit(limit, LimitHit::new(LimitKind::NewSessionRate, flow, used_tokens, rate.burst))
        })
    }

    /// Takes a token for a new session, even if none is left. Nodes learn of each other's sessions slightly
    /// late, so a source can overdraw its bucket. It then has to wait for up to one further second.
    pub(in crate::engine) fn take_rate_token(
        &self,
        limit: &NamedLimit,
        zone: ZoneId,
        source: Addr,
        now: Now,
    ) {
        let Some(rate) = limit.new_per_source else { return };
        let (now, token): (u64, u64) = (ticks(now), ticks_per_token(rate));
        let latest: u64 = now + u64::from(rate.burst) * token + TICKS_PER_S;
        let key: KeyHash = self.rate_key(limit, rate, zone, source);
        self.shared.rate_buckets.update(key, |full_at: u64| (full_at.max(now) + token).min(latest));
    }

    fn source_key(&self, limit: &NamedLimit, zone: ZoneId, source: Addr) -> KeyHash {
        LimitKeys::of(limit).source_key(&self.shared, zone, source)
    }

    /// The key depends on the rate, so that every source starts with a full bucket when the rate is changed.
    fn rate_key(&self, limit: &NamedLimit, rate: SessionRate, zone: ZoneId, source: Addr) -> KeyHash {
        KeyHash(self.source_key(limit, zone, source).0 ^ crate::splitmix::finalize(ticks_per_token(rate)))
    }
}

fn ticks_per_token(rate: SessionRate) -> u64 {
    (u64::from(rate.period_s) * TICKS_PER_S / u64::from(rate.sessions.max(1))).max(1)
}

/// Attributes a hit to a named limit.
pub(super) fn named_limit_hit(limit: &NamedLimit, hit: LimitHit) -> LimitHit {
    LimitHit {
        named_limit: Some(limit.id),
        ipv6_prefix_len: limit.ipv6_prefix_len,
        is_log_only: limit.is_log_only,
        ..hit
    }
}
