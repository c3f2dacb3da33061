//! The keyed flow hash: SipHash-1-3 over the canonical key.
//!
//! Attackers choose the tuples. With an unkeyed or non-cryptographic hash they could fill one bucket or
//! overload one worker. SipHash with a key chosen at random on each start prevents this, and has been the
//! standard defence against hash flooding since 2012 (Aumasson and Bernstein, "SipHash: a fast short-input
//! PRF").

use crate::addr::SessionKey;
use siphasher::sip::SipHasher13;
use std::hash::Hasher;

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
    hash_key: [u64; 2],
}

impl TupleHasher {
    /// Creates a hasher. `hash_key` must be chosen at random on each start.
    pub fn new(hash_key: [u64; 2]) -> Self {
        TupleHasher { hash_key }
    }

    /// Returns the hash of a flow, which is the same for both directions. All 64 bits are uniformly
    /// distributed.
    #[inline]
    pub fn hash(&self, key: &SessionKey) -> u64 {
        // A new hasher and whole words let the compiler remove the hasher's buffering.
        let mut hasher = SipHasher13::new_with_keys(self.hash_key[0], self.hash_key[1]);
        let (low, high): (u128, u128) = (key.low_addr.0, key.high_addr.0);
        // SipHash includes the length, so an IPv4 key and an IPv6 key are never the same input.
        if key.low_addr.is_v4() & key.high_addr.is_v4() {
            hasher.write_u64(u64::from(low as u32) | u64::from(high as u32) << 32);
        } else {
            hasher.write_u64(low as u64);
            hasher.write_u64((low >> 64) as u64);
            hasher.write_u64(high as u64);
            hasher.write_u64((high >> 64) as u64);
        }
        hasher.write_u32(u32::from(key.low_port) | u32::from(key.high_port) << 16);
        hasher.write_u8(key.protocol);
        hasher.finish()
    }
}
