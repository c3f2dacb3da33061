//! The limit state that all shards of a node share, because a host's flows are spread across them.

use super::byte_buckets::ByteBuckets;
use super::deadlines::DeadlineMap;
use super::sketch::{CountSketch, KeyHash};
use crate::addr::Addr;
use siphasher::sip::SipHasher13;
use tidegate_rules::{NamedLimit, Policy};

/// What a key identifies. Keys of different kinds are counted separately.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) enum KeyKind {
    Source,
    SourceSubnet,
    Destination,
    DestinationHandshakes,
    NamedLimitSource,
    NatPortsToServer,
    NatPortsOfHostToServer,
}

/// The counters, rate limiters and verified sources of one node.
#[derive(Debug)]
pub struct SharedLimitState {
    /// The hash is keyed, so that a host cannot choose whose counters it collides with.
    hasher: SipHasher13,
    node_session_capacity: usize,
    /// The counts for fair share, of session slots and of NAT ports.
    pub(in crate::engine) share_counts: CountSketch,
    /// The counts for configured limits. These limits can be small, so they need a larger sketch.
    pub(super) limit_counts: CountSketch,
    /// For each source with a rate limit, the time at which its token bucket is full again.
    pub(super) rate_buckets: DeadlineMap,
    pub(super) byte_buckets: ByteBuckets,
    /// For each source that has answered a SYN challenge, the time until which it is trusted.
    pub(super) verified_sources: DeadlineMap,
    /// For each host that was reset at an edge, the time until which its segments are answered.
    pub(super) recent_resets: DeadlineMap,
}

impl SharedLimitState {
    /// Creates the state without the tables that only configured limits need. `hash_key` must be chosen at
    /// random on every start.
    pub fn new(hash_key: [u64; 2], node_session_capacity: u32) -> SharedLimitState {
        // Replicas are counted even before the node has a policy.
        let share_counts: CountSketch = CountSketch::default();
        share_counts.allocate((node_session_capacity as usize).clamp(1 << 16, 1 << 21));
        SharedLimitState {
            hasher: SipHasher13::new_with_keys(hash_key[0], hash_key[1]),
            node_session_capacity: node_session_capacity as usize,
            share_counts,
            limit_counts: CountSketch::default(),
            rate_buckets: DeadlineMap::default(),
            byte_buckets: ByteBuckets::default(),
            verified_sources: DeadlineMap::default(),
            recent_resets: DeadlineMap::default(),
        }
    }

    /// Allocates the tables that the policy needs, unless they exist already.
    pub(super) fn allocate_for(&self, policy: &Policy) {
        let limits: &[NamedLimit] = policy.named_limits();
        if policy.limits().sessions_per_source > 0 || !limits.is_empty() {
            self.limit_counts.allocate((4 * self.node_session_capacity).clamp(1 << 21, 1 << 22));
        }
        if limits.iter().any(|limit| limit.new_per_source.is_some()) {
            self.rate_buckets.allocate();
        }
        if limits.iter().any(NamedLimit::has_bandwidth) {
            self.byte_buckets.allocate();
        }
        if policy.has_syn_flood_limit() {
            self.verified_sources.allocate();
        }
        if policy.has_timed_rules() {
            self.recent_resets.allocate();
        }
    }

    /// Hashes a key. `scope` separates the counts of different zones or limits.
    #[inline]
    pub(in crate::engine) fn key(&self, kind: KeyKind, scope: u64, address: Addr) -> KeyHash {
        let mut bytes: [u8; 25] = [kind as u8; 25];
        bytes[..16].copy_from_slice(&address.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&scope.to_le_bytes());
        KeyHash(self.hasher.hash(&bytes))
    }
}

/// Returns the first `prefix_len` bits of an IPv6 address. An IPv4 address is returned unchanged.
#[inline]
pub(super) fn mask_if_ipv6(address: Addr, prefix_len: u8) -> Addr {
    let host_bits: u128 = u128::MAX.checked_shr(prefix_len.into()).unwrap_or(0);
    if address.is_v4() { address } else { Addr(address.0 & !host_bits) }
}
