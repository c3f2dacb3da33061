//! Remembers the hosts that this node has reset at an edge, so that a host that has missed its reset gets another.
//! All shards share this memory, because a reply to a NAT address can reach any of them once its session has ended.

use super::SharedLimitState;
use super::deadlines::ticks;
use super::shared::KeyKind;
use super::sketch::KeyHash;
use crate::addr::Tuple;
use crate::time::Now;

/// Time after an edge in which a segment of a connection that it has ended gets resets.
pub(in crate::engine) const RESETS_AFTER_EDGE_MS: u64 = 30_000;
/// The bits of a deadline, worth 16 ms, that hold more of the key. The map's own tag is too short to keep an unrelated
/// segment from getting an answer.
const CHECK_MASK: u64 = 0xffff;

fn check_bits(key: KeyHash) -> u64 {
    key.0 >> 32 & CHECK_MASK
}

impl SharedLimitState {
    /// Records a reset to the host whose segments arrive with `tuple`.
    pub(in crate::engine) fn remember_reset(&self, tuple: &Tuple, now: Now) {
        let key: KeyHash = self.connection_key(tuple);
        let deadline: u64 = ticks(Now(now.0 + RESETS_AFTER_EDGE_MS)) & !CHECK_MASK | check_bits(key);
        self.recent_resets.update(key, |_| deadline);
    }

    pub(in crate::engine) fn was_recently_reset(&self, tuple: &Tuple, now: Now) -> bool {
        let key: KeyHash = self.connection_key(tuple);
        let deadline: u64 = self.recent_resets.deadline(key);
        deadline > ticks(now) && deadline & CHECK_MASK == check_bits(key)
    }

    fn connection_key(&self, tuple: &Tuple) -> KeyHash {
        let ports: u64 = u64::from(tuple.src_port) << 16 | u64::from(tuple.dst_port);
        self.key(KeyKind::Destination, self.key(KeyKind::Source, ports, tuple.src).0, tuple.dst)
    }
}
