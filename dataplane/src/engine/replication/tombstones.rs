//! Tombstones: records of deleted sessions, indexed by session ID and stored in a bounded ring. The oldest is
//! overwritten first.

use crate::addr::{Tuple, proto};
use crate::session::record::SessionId;
use crate::session::replica::{DeletionClaim, DeletionRecord};
use crate::session::{EndReason, State, tcp};
use crate::time::Now;

const NO_INDEX: u32 = u32::MAX;

/// The per-direction state flags from a session's tombstone, if it has one. A peer that revives the session
/// may not know all of them.
pub(in crate::engine) type TombstoneFlags = Option<[u8; 2]>;

/// Returns true if a session with these state flags may lose its tuple to a new session, regardless of later
/// updates. For protocols other than TCP this is always true: the lower session ID wins the tuple
/// permanently.
pub(in crate::engine) fn is_permanently_replaceable(protocol: u8, flags: [u8; 2]) -> bool {
    protocol != proto::TCP || State::is_closing(tcp::derive_state(flags[0], flags[1]))
}

/// The tombstone of one deleted session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tombstone {
    pub id: SessionId,
    pub tuple: Tuple,
    pub reason: EndReason,
    pub claim: Option<DeletionClaim>,
    /// True if a peer that has the session was absent when the session was removed.
    pub is_awaited_by_absent_peer: bool,
    pub tcp_tracking_flags: [u8; 2],
    /// Time of the last packet known to the node that deleted the session. Negative if it precedes the start
    /// of this process.
    last_seen_ms: i64,
    /// Time at which this node recorded the current `reason`.
    pub reason_recorded_at_ms: u64,
    /// Sequence number in the change log, or 0 if the tombstone is not logged.
    pub change_log_seq: u64,
    /// Index of the peer that sent the deletion, or `None` if this node decided or relayed it.
    pub sender_peer_index: Option<u8>,
    next_in_bucket: u32,
    is_in_use: bool,
}

impl Tombstone {
    pub(super) fn new(deletion: &DeletionRecord, sender_peer_index: Option<u8>, now: Now) -> Self {
        Tombstone {
            id: deletion.id,
            tuple: deletion.tuple,
            reason: deletion.reason,
            claim: deletion.claim,
            is_awaited_by_absent_peer: false,
            tcp_tracking_flags: deletion.tcp_tracking_flags,
            last_seen_ms: last_seen_ms(deletion, now),
            reason_recorded_at_ms: now.0,
            change_log_seq: 0,
            sender_peer_index,
            next_in_bucket: NO_INDEX,
            is_in_use: true,
        }
    }

    fn is_final(&self) -> bool {
        self.reason.overrides_newer_activity() && self.claim.is_none()
    }

    /// Returns true if the session has ended for good, whatever a peer may report about it.
    pub(super) fn proves_end(&self) -> bool {
        match self.reason {
            EndReason::Superseded => is_permanently_replaceable(self.tuple.protocol, self.tcp_tracking_flags),
            _ => self.is_final() || tcp::have_both_sent_fin(self.tcp_tracking_flags),
        }
    }

    pub(super) fn idle_ms(&self, now: Now) -> u32 {
        u32::try_from((now.0 as i64 - self.last_seen_ms).max(0)).unwrap_or(u32::MAX)
    }

    pub(super) fn to_deletion(self, now: Now) -> DeletionRecord {
        DeletionRecord {
            id: self.id,
            tuple: self.tuple,
            reason: self.reason,
            claim: self.claim,
            idle_ms: self.idle_ms(now),
            tcp_tracking_flags: self.tcp_tracking_flags,
        }
    }
}

fn last_seen_ms(deletion: &DeletionRecord, now: Now) -> i64 {
    now.0 as i64 - i64::from(deletion.idle_ms)
}

fn id_hash(id: SessionId) -> u64 {
    (id.creation_time_and_serial ^ u64::from(id.incarnation) << 32 ^ u64::from(id.origin_node) << 16)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// A bounded ring of tombstones with a hash index by session ID.
pub(super) struct TombstoneRing {
    ring: Vec<Tombstone>,
    capacity: usize,
    /// Next index to overwrite once the ring is full.
    next_overwrite_index: usize,
    bucket_heads: Box<[u32]>,
    in_use_count: u32,
    /// The highest `creation_time_and_serial` of any tombstone so far. A new session usually has a higher one, so
    /// its lookups end without a cache miss.
    newest_id: u64,
}

impl TombstoneRing {
    pub(super) fn new(capacity: u32) -> Self {
        let capacity = capacity.clamp(1, 1 << 30) as usize;
        TombstoneRing {
            ring: Vec::with_capacity(capacity),
            capacity,
            next_overwrite_index: 0,
            bucket_heads: vec![NO_INDEX; capacity.next_power_of_two()].into_boxed_slice(),
            in_use_count: 0,
            newest_id: 0,
        }
    }

    pub(super) fn in_use_count(&self) -> u32 {
        self.in_use_count
    }

    /// Returns the number of ring entries ever used, including removed tombstones.
    pub(super) fn len(&self) -> u32 {
        self.ring.len() as u32
    }

    fn bucket_index(&self, id: SessionId) -> usize {
        (id_hash(id) >> 32) as usize & (self.bucket_heads.len() - 1)
    }

    pub(super) fn get(&self, index: u32) -> Option<&Tombstone> {
        self.ring.get(index as usize).filter(|t| t.is_in_use)
    }

    pub(super) fn get_mut(&mut self, index: u32) -> Option<&mut Tombstone> {
        self.ring.get_mut(index as usize).filter(|t| t.is_in_use)
    }

    pub(super) fn set_change_log_seq(&mut self, index: u32, log_seq: u64) {
        if let Some(tombstone) = self.get_mut(index) {
            tombstone.change_log_seq = log_seq;
        }
    }

    /// Merges another deletion record into a tombstone. A final deletion is never replaced, and an expiry
    /// replaces only another expiry. The later last-seen time wins, and the state flags are combined.
    pub(super) fn merge_deletion(&mut self, index: u32, deletion: &DeletionRecord, now: Now) {
        let Some(tombstone) = self.get_mut(index) else { return };
        if !tombstone.is_final()
            && (deletion.reason != EndReason::Aged || tombstone.reason == EndReason::Aged)
        {
            tombstone.claim = deletion.claim;
            (tombstone.reason, tombstone.reason_recorded_at_ms) = (deletion.reason, now.0);
        }
        tombstone.last_seen_ms = tombstone.last_seen_ms.max(last_seen_ms(deletion, now));
        tombstone.tcp_tracking_flags = [
            tombstone.tcp_tracking_flags[0] | deletion.tcp_tracking_flags[0],
            tombstone.tcp_tracking_flags[1] | deletion.tcp_tracking_flags[1],
        ];
    }

    /// Adds state flags to the session's tombstone. They determine whether a newer session was entitled to
    /// take over its tuple.
    pub(super) fn merge_track_flags(&mut self, id: SessionId, flags: [u8; 2]) {
        if let Some(tombstone) = self.find_ring_index(id).and_then(|index| self.get_mut(index)) {
            tombstone.tcp_tracking_flags =
                [tombstone.tcp_tracking_flags[0] | flags[0], tombstone.tcp_tracking_flags[1] | flags[1]];
        }
    }

    pub(super) fn find_ring_index(&self, id: SessionId) -> Option<u32> {
        if id.creation_time_and_serial > self.newest_id {
            return None;
        }
        let mut index = self.bucket_heads[self.bucket_index(id)];
        while let Some(tombstone) = self.ring.get(index as usize) {
            if tombstone.id == id {
                return Some(index);
            }
            index = tombstone.next_in_bucket;
        }
        None
    }

    /// Inserts a tombstone, whose session ID must not be present yet. Returns its index and the tombstone
    /// that it overwrote, if any.
    pub(super) fn push(&mut self, mut tombstone: Tombstone) -> (u32, Option<Tombstone>) {
        self.newest_id = self.newest_id.max(tombstone.id.creation_time_and_serial);
        let bucket = self.bucket_index(tombstone.id);
        let (index, overwritten) = if self.ring.len() < self.capacity {
            self.ring.push(tombstone);
            (self.ring.len() - 1, None)
        } else {
            let index = self.next_overwrite_index;
            self.next_overwrite_index = (index + 1) % self.capacity;
            let old = self.ring[index];
            if old.is_in_use {
                self.unlink(index as u32);
            }
            (index, old.is_in_use.then_some(old))
        };
        tombstone.next_in_bucket = self.bucket_heads[bucket];
        self.ring[index] = tombstone;
        self.bucket_heads[bucket] = index as u32;
        self.in_use_count += 1;
        (index as u32, overwritten)
    }

    /// Removes and returns the session's tombstone, if it has one.
    pub(super) fn remove(&mut self, id: SessionId) -> Option<Tombstone> {
        let index = self.find_ring_index(id)?;
        self.unlink(index);
        let tombstone = self.ring[index as usize];
        self.ring[index as usize].is_in_use = false;
        Some(tombstone)
    }

    fn unlink(&mut self, index: u32) {
        let (bucket, next_in_bucket) =
            (self.bucket_index(self.ring[index as usize].id), self.ring[index as usize].next_in_bucket);
        self.in_use_count -= 1;
        if self.bucket_heads[bucket] == index {
            self.bucket_heads[bucket] = next_in_bucket;
            return;
        }
        let mut previous = self.bucket_heads[bucket];
        while let Some(tombstone) = self.ring.get_mut(previous as usize) {
            if tombstone.next_in_bucket == index {
                tombstone.next_in_bucket = next_in_bucket;
                return;
            }
            previous = tombstone.next_in_bucket;
        }
    }
}
