//! Tombstones: records of deleted sessions, indexed by session ID and stored in a bounded ring. The oldest is
//! overwritten first.

use crate::addr::{Tuple, proto};
use crate::session::copy::EndNote;
use crate::session::record::SessionId;
use crate::session::{EndReason, State, tcp};
use crate::time::Now;

const NONE: u32 = u32::MAX;
/// Size of the hash tables that summarize overwritten tombstones of final deletions (those for any reason but
/// ageing). Large enough that most session IDs do not collide.
const LOST_PLACES: usize = 1 << 16;

/// The per-direction state flags from a session's tombstone, if it has one. A peer that revives the session
/// may not know all of them.
pub(super) type KnownEnd = Option<[u8; 2]>;

/// Returns true if a session with these state flags may lose its tuple to a new session, regardless of later
/// updates. For protocols other than TCP this is always true: the lower session ID wins the tuple
/// permanently.
pub(super) fn is_over_for_good(protocol: u8, bits: [u8; 2]) -> bool {
    protocol != proto::TCP || State::is_closing(tcp::derive(bits[0], bits[1]))
}

/// The tombstone of one deleted session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tomb {
    pub id: SessionId,
    pub tuple: Tuple,
    pub reason: EndReason,
    pub bits: [u8; 2],
    /// Time of the last packet known to the node that deleted the session. Negative if it precedes the start
    /// of this process.
    seen_ms: i64,
    /// Time at which this node recorded the current `reason`.
    pub decided_ms: u64,
    /// Sequence number in the change log, or 0 if the tombstone is not logged.
    pub number: u64,
    /// Index of the peer that sent the deletion, or `None` if this node decided or relayed it.
    pub from: Option<u8>,
    next: u32,
    live: bool,
}

impl Tomb {
    pub(super) fn new(note: &EndNote, from: Option<u8>, now: Now) -> Self {
        Tomb {
            id: note.id,
            tuple: note.tuple,
            reason: note.reason,
            bits: note.bits,
            seen_ms: seen_ms(note, now),
            decided_ms: now.0,
            number: 0,
            from,
            next: NONE,
            live: true,
        }
    }

    pub(super) fn age_ms(&self, now: Now) -> u32 {
        u32::try_from((now.0 as i64 - self.seen_ms).max(0)).unwrap_or(u32::MAX)
    }

    pub(super) fn note(&self, now: Now) -> EndNote {
        EndNote {
            id: self.id,
            tuple: self.tuple,
            reason: self.reason,
            age_ms: self.age_ms(now),
            bits: self.bits,
        }
    }
}

fn seen_ms(note: &EndNote, now: Now) -> i64 {
    now.0 as i64 - i64::from(note.age_ms)
}

fn mixed(id: SessionId) -> u64 {
    (id.counter ^ u64::from(id.boot) << 32 ^ u64::from(id.origin) << 16).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn lost_place(id: SessionId) -> usize {
    (mixed(id) >> 20) as usize % LOST_PLACES
}

/// Returns a non-zero fingerprint that distinguishes session IDs in the same hash slot.
fn fingerprint(id: SessionId) -> u32 {
    (mixed(id) >> 32) as u32 | 1
}

/// A bounded ring of tombstones with a hash index by session ID.
pub(super) struct Tombs {
    ring: Vec<Tomb>,
    max: usize,
    /// Next index to overwrite once the ring is full.
    at: usize,
    heads: Box<[u32]>,
    live: u32,
    /// Indexed by a hash of the session ID: the `decided_ms` of the latest final deletion whose tombstone was
    /// overwritten, or 0 if none.
    finals_lost_ms: Box<[u64]>,
    /// Indexed by the same hash: the fingerprint of the latest cleared or denied session whose tombstone was
    /// overwritten, or 0 if none.
    revoked_lost: Box<[u32]>,
}

impl Tombs {
    pub(super) fn new(max: u32) -> Self {
        let max = max.clamp(1, 1 << 30) as usize;
        Tombs {
            ring: Vec::with_capacity(max),
            max,
            at: 0,
            heads: vec![NONE; max.next_power_of_two()].into_boxed_slice(),
            live: 0,
            finals_lost_ms: vec![0; LOST_PLACES].into_boxed_slice(),
            revoked_lost: vec![0; LOST_PLACES].into_boxed_slice(),
        }
    }

    /// Returns the time of the latest overwritten final deletion in the hash slot of `id`, or 0. A final
    /// deletion of `id` recorded after that time still has its tombstone.
    pub(super) fn final_lost_ms(&self, id: SessionId) -> u64 {
        self.finals_lost_ms[lost_place(id)]
    }

    /// Returns true if the session was cleared or denied and its tombstone has been overwritten. False
    /// negatives are possible, because a later session can replace the fingerprint.
    pub(super) fn is_revoked_lost(&self, id: SessionId) -> bool {
        self.revoked_lost[lost_place(id)] == fingerprint(id)
    }

    pub(super) fn live(&self) -> u32 {
        self.live
    }

    /// Returns the number of ring entries ever used, including removed tombstones.
    pub(super) fn len(&self) -> u32 {
        self.ring.len() as u32
    }

    fn bucket(&self, id: SessionId) -> usize {
        (mixed(id) >> 32) as usize & (self.heads.len() - 1)
    }

    pub(super) fn get(&self, at: u32) -> Option<&Tomb> {
        self.ring.get(at as usize).filter(|t| t.live)
    }

    pub(super) fn get_mut(&mut self, at: u32) -> Option<&mut Tomb> {
        self.ring.get_mut(at as usize).filter(|t| t.live)
    }

    pub(super) fn set_number(&mut self, at: u32, number: u64) {
        if let Some(tomb) = self.get_mut(at) {
            tomb.number = number;
        }
    }

    /// Merges another deletion record into a tombstone. A final reason (any but ageing) is never replaced,
    /// the later last-seen time wins, and the state flags are combined.
    pub(super) fn strengthen(&mut self, at: u32, note: &EndNote, now: Now) {
        let Some(tomb) = self.get_mut(at) else { return };
        if !tomb.reason.is_final() {
            (tomb.reason, tomb.decided_ms) = (note.reason, now.0);
        }
        tomb.seen_ms = tomb.seen_ms.max(seen_ms(note, now));
        tomb.bits = [tomb.bits[0] | note.bits[0], tomb.bits[1] | note.bits[1]];
    }

    /// Adds state flags to the session's tombstone. They determine whether the session was correctly
    /// superseded.
    pub(super) fn learn(&mut self, id: SessionId, bits: [u8; 2]) {
        if let Some(tomb) = self.find(id).and_then(|at| self.get_mut(at)) {
            tomb.bits = [tomb.bits[0] | bits[0], tomb.bits[1] | bits[1]];
        }
    }

    pub(super) fn find(&self, id: SessionId) -> Option<u32> {
        let mut at = self.heads[self.bucket(id)];
        while let Some(tomb) = self.ring.get(at as usize) {
            if tomb.id == id {
                return Some(at);
            }
            at = tomb.next;
        }
        None
    }

    /// Inserts a tombstone, whose session ID must not be present yet. Returns its index and the tombstone
    /// that it overwrote, if any.
    pub(super) fn push(&mut self, mut tomb: Tomb) -> (u32, Option<Tomb>) {
        let bucket = self.bucket(tomb.id);
        let (at, gone) = if self.ring.len() < self.max {
            self.ring.push(tomb);
            (self.ring.len() - 1, None)
        } else {
            let at = self.at;
            self.at = (at + 1) % self.max;
            let old = self.ring[at];
            if old.live {
                self.unlink(at as u32);
                if old.reason.is_final() {
                    let lost_ms = &mut self.finals_lost_ms[lost_place(old.id)];
                    *lost_ms = old.decided_ms.max(*lost_ms);
                }
                if matches!(old.reason, EndReason::Cleared | EndReason::Denied) {
                    self.revoked_lost[lost_place(old.id)] = fingerprint(old.id);
                }
            }
            (at, old.live.then_some(old))
        };
        tomb.next = self.heads[bucket];
        self.ring[at] = tomb;
        self.heads[bucket] = at as u32;
        self.live += 1;
        (at as u32, gone)
    }

    /// Removes and returns the session's tombstone, if it has one.
    pub(super) fn remove(&mut self, id: SessionId) -> Option<Tomb> {
        let at = self.find(id)?;
        self.unlink(at);
        let tomb = self.ring[at as usize];
        self.ring[at as usize].live = false;
        Some(tomb)
    }

    fn unlink(&mut self, at: u32) {
        let (bucket, next) = (self.bucket(self.ring[at as usize].id), self.ring[at as usize].next);
        self.live -= 1;
        if self.heads[bucket] == at {
            self.heads[bucket] = next;
            return;
        }
        let mut before = self.heads[bucket];
        while let Some(tomb) = self.ring.get_mut(before as usize) {
            if tomb.next == at {
                tomb.next = next;
                return;
            }
            before = tomb.next;
        }
    }
}
