//! Named limits (`[[limit]]`), which zones and rules apply to their sessions.

use crate::Bandwidth;
use siphasher::sip::SipHasher13;
use std::sync::Arc;

/// Maximum number of `[[limit]]` tables in a policy.
pub const NAMED_LIMITS_MAX: usize = 64;

/// The position of a limit among the policy's `[[limit]]` tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LimitIndex(pub u8);

/// Identifies a limit by a hash of its name, which stays the same when the policy changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LimitId(pub u64);

impl LimitId {
    pub fn from_name(name: &str) -> LimitId {
        LimitId(SipHasher13::new().hash(name.as_bytes()))
    }
}

/// A `[[limit]]` table. Each count includes the sessions of all nodes, and 0 means no limit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedLimit {
    pub name: Arc<str>,
    /// Always `LimitId::from_name(&name)`.
    pub id: LimitId,
    /// Maximum number of sessions from one source in one zone.
    pub sessions_per_source: u32,
    /// Maximum number of sessions to one address, after destination NAT.
    pub sessions_per_destination: u32,
    /// Maximum rate of new sessions from one source in one zone.
    pub new_per_source: Option<SessionRate>,
    /// IPv6 addresses in the same prefix of this length count as one source.
    pub ipv6_prefix_len: u8,
    /// Number of unfinished TCP handshakes to one address at which SYNs from unverified sources are
    /// challenged.
    pub syn_flood_handshakes: u32,
    /// The rates of one source in one zone, on each node.
    pub bandwidth_per_source: Bandwidth,
    /// The rates of all sessions together, on each node.
    pub bandwidth: Bandwidth,
    /// If true, flows and packets over the limit are reported but not refused.
    pub is_log_only: bool,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

impl NamedLimit {
    pub fn restricts_sessions(&self) -> bool {
        [self.sessions_per_source, self.sessions_per_destination, self.syn_flood_handshakes] != [0; 3]
            || self.new_per_source.is_some()
    }

    pub fn has_bandwidth(&self) -> bool {
        self.bandwidth_per_source.is_limited() || self.bandwidth.is_limited()
    }
}

/// A token bucket that allows `sessions` new sessions every `period_s` seconds. All fields are at least 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionRate {
    pub sessions: u32,
    pub period_s: u32,
    /// Number of sessions that a source may open at once after a pause.
    pub burst: u32,
}

/// The `limit` key of a rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RuleLimit {
    /// The key is absent, so the limit of the flow's source zone applies.
    #[default]
    FromZone,
    /// `limit = "none"`: no named limit applies.
    Exempt,
    Named(LimitIndex),
}

impl RuleLimit {
    /// Returns the limit of a flow that matches the rule and comes from a zone with `zone_limit`.
    pub fn or_zone_limit(self, zone_limit: Option<LimitIndex>) -> Option<LimitIndex> {
        match self {
            RuleLimit::FromZone => zone_limit,
            RuleLimit::Exempt => None,
            RuleLimit::Named(index) => Some(index),
        }
    }
}
