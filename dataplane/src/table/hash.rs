//! The keyed flow hash: SipHash-1-3 over the canonical key.
//!
//! Attackers choose the tuples. With an unkeyed or non-cryptographic hash they could fill one bucket or
//! overload one worker. SipHash with a key chosen at random on each start prevents this, and has been the
//! standard defence against hash flooding since 2012 (Aumasson and Bernstein, "SipHash: a fast short-input
//! PRF").

use crate::addr::SessionKey;
use siphasher::sip::SipHasher13;

/// Returns the shard for a flow hash. Both directions of a flow, and ICMP errors about it, map to the same
/// shard. The hash is remixed so that the choice of shard is independent of the choice of bucket.
#[inline]
pub fn shard_for_flow_hash(hash: u64, shards: u16) -> u16 {
    let mixed = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (((mixed >> 48) * u64::from(shards)) >> 16) as u16
}

/// Computes the keyed hash of canonical flow keys. The table index and the steering of packets to workers use
/// the same hasher.
#[derive(Clone, Copy, Debug)]
pub struct TupleHasher {
    keyed_sip_hasher: SipHasher13,
}

/// Length of a serialized IPv4 key. It differs from [`V6_KEY_BYTES`] and SipHash includes the length, so an
/// IPv4 key and an IPv6 key are never the same input.
const V4_KEY_BYTES: usize = 13;
const V6_KEY_BYTES: usize = 37;

impl TupleHasher {
    /// Creates a hasher. `hash_key` must be chosen at random on each start.
    pub fn new(hash_key: [u64; 2]) -> Self {
        TupleHasher { keyed_sip_hasher: SipHasher13::new_with_keys(hash_key[0], hash_key[1]) }
    }

    /// Returns the hash of a flow, which is the same for both directions. All 64 bits are uniformly
    /// distributed.
    #[inline]
    pub fn hash(&self, key: &SessionKey) -> u64 {
        if key.low_addr.is_v4() & key.high_addr.is_v4() {
            let mut bytes = [0; V4_KEY_BYTES];
            bytes[0..4].copy_from_slice(&(key.low_addr.0 as u32).to_le_bytes());
            bytes[4..8].copy_from_slice(&(key.high_addr.0 as u32).to_le_bytes());
            bytes[8..10].copy_from_slice(&key.low_port.to_le_bytes());
            bytes[10..12].copy_from_slice(&key.high_port.to_le_bytes());
            bytes[12] = key.protocol;
            self.keyed_sip_hasher.hash(&bytes)
        } else {
            let mut bytes = [0; V6_KEY_BYTES];
            bytes[0..16].copy_from_slice(&key.low_addr.0.to_le_bytes());
            bytes[16..32].copy_from_slice(&key.high_addr.0.to_le_bytes());
            bytes[32..34].copy_from_slice(&key.low_port.to_le_bytes());
            bytes[34..36].copy_from_slice(&key.high_port.to_le_bytes());
            bytes[36] = key.protocol;
            self.keyed_sip_hasher.hash(&bytes)
        }
    }
}
