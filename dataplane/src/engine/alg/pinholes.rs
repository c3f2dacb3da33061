//! The pinhole table, shared by all shards of a node. A pinhole admits one FTP data connection that has been
//! announced but has not arrived yet.
//!
//! The announcement and the data connection may reach different workers, so all workers must see a pinhole
//! before the announcing packet is forwarded. The first packet of a flow reads one atomic counter to check
//! whether any pinholes exist. If so, a counting filter (`CountingFilter`) keeps most unrelated packets from
//! taking the lock. The filter's hash is keyed, so chosen addresses cannot defeat it.

use super::counters::AlgRefusal;
use crate::addr::{Addr, Tuple};
use crate::names::ZoneId;
use crate::session::record::SessionId;
use crate::session::replica::ParentSession;
use crate::session::uplink::SessionUplink;
use crate::time::Now;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of pinholes per node, including used pinholes that have not expired yet.
const PINHOLES_MAX: usize = 16_384;
/// Maximum number of pinholes per control session and direction. At the limit, the oldest pinhole is evicted.
/// A client that transfers files sequentially needs only one at a time.
const PINHOLES_PER_SESSION_MAX: usize = 4;
/// Interval between scans for expired pinholes.
const EXPIRY_SCAN_INTERVAL_MS: u64 = 1_000;

/// The lookup key of a pinhole: source address, destination address and destination port. Any source port
/// matches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::engine) struct PinholeKey {
    pub(super) src: Addr,
    pub(super) dst: Addr,
    pub(super) dst_port: u16,
}

impl PinholeKey {
    pub(super) fn from_tuple(connection: &Tuple) -> PinholeKey {
        PinholeKey { src: connection.src, dst: connection.dst, dst_port: connection.dst_port }
    }
}

/// A pinhole for one announced data connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct Pinhole {
    /// The control session that announced the connection.
    pub(super) parent: ParentSession,
    /// Original-direction tuple of the control session, as the client sent it.
    pub(super) control_tuple: Tuple,
    /// The uplink of the control session when the pinhole was opened.
    pub(super) control_uplink: SessionUplink,
    /// Ingress zone of each direction of the data connection.
    pub(super) zones: [ZoneId; 2],
    /// TCP sequence number that follows the announcement in the control connection. An announcement with a
    /// later number reopens the pinhole.
    pub(super) announcement_seq: u32,
    pub(super) expires_at: Now,
    /// Keyed hash of the `PinholeKey`.
    pub(super) hash: u64,
    /// True if this node parsed the announcement, false if the pinhole came from a peer.
    pub(super) is_local: bool,
    /// True once the data connection has arrived. A used pinhole is kept so that a late record from a peer
    /// cannot reopen it.
    pub(super) is_used: bool,
}

/// A lock-free counting filter indexed by keyed hash. A zero counter proves that no entry has that hash.
#[derive(Debug)]
pub(super) struct CountingFilter([AtomicU32; 1_024]);

impl Default for CountingFilter {
    fn default() -> Self {
        CountingFilter([const { AtomicU32::new(0) }; 1_024])
    }
}

impl CountingFilter {
    fn counter_for_hash(&self, hash: u64) -> &AtomicU32 {
        &self.0[hash as usize % self.0.len()]
    }

    pub(super) fn add(&self, hash: u64) {
        self.counter_for_hash(hash).fetch_add(1, Ordering::Release);
    }

    pub(super) fn remove(&self, hash: u64) {
        self.counter_for_hash(hash).fetch_sub(1, Ordering::Release);
    }

    pub(super) fn may_contain(&self, hash: u64) -> bool {
        self.counter_for_hash(hash).load(Ordering::Acquire) != 0
    }
}

/// The pinhole table of a node.
#[derive(Debug, Default)]
pub(super) struct PinholeTable {
    pinhole_count: AtomicU32,
    /// Locally opened pinholes that were removed unused since the last call to `take_unused_pinhole_removal_count`.
    removed_unused_count: AtomicU64,
    lookup_prefilter: CountingFilter,
    inner: Mutex<PinholeTableInner>,
}

#[derive(Debug, Default)]
struct PinholeTableInner {
    pinholes: BTreeMap<PinholeKey, Pinhole>,
    last_expiry_scan: Now,
}

impl PinholeTableInner {
    /// Iterates over the pinholes of `parent` that have the source and destination address of `key`, on any
    /// port.
    fn pinholes_of_parent(
        &self,
        parent: SessionId,
        key: &PinholeKey,
    ) -> impl Iterator<Item = (&PinholeKey, &Pinhole)> {
        let range = PinholeKey { dst_port: 0, ..*key }..=PinholeKey { dst_port: u16::MAX, ..*key };
        self.pinholes.range(range).filter(move |(_, pinhole)| pinhole.parent.id == parent)
    }
}

impl PinholeTable {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.pinhole_count.load(Ordering::Acquire) == 0
    }

    /// Locks the table. Ignores poisoning, because the table is consistent after every statement.
    fn lock(&self) -> MutexGuard<'_, PinholeTableInner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a pinhole, replacing any other pinhole with this key. Returns `Ok(false)` if the same control
    /// session already has a pinhole with this key from the same or a later announcement. Fails if the table
    /// is full.
    pub(super) fn open(&self, key: PinholeKey, pinhole: Pinhole) -> Result<bool, AlgRefusal> {
        let mut inner = self.lock();
        let is_new = |existing: &Pinhole| {
            existing.parent.id != pinhole.parent.id
                || pinhole.announcement_seq.wrapping_sub(existing.announcement_seq) as i32 > 0
        };
        if !inner.pinholes.get(&key).is_none_or(is_new) {
            return Ok(false);
        }
        self.remove(&mut inner, &key);
        if inner.pinholes_of_parent(pinhole.parent.id, &key).count() >= PINHOLES_PER_SESSION_MAX {
            let oldest = inner
                .pinholes_of_parent(pinhole.parent.id, &key)
                .min_by_key(|(_, pinhole)| pinhole.expires_at);
            if let Some(oldest) = oldest.map(|(key, _)| *key) {
                self.remove(&mut inner, &oldest);
            }
        }
        if inner.pinholes.len() >= PINHOLES_MAX {
            return Err(AlgRefusal::LimitReached);
        }
        inner.pinholes.insert(key, pinhole);
        self.lookup_prefilter.add(pinhole.hash);
        self.pinhole_count.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    /// Returns the unused, unexpired pinhole for `key`. `hash` must be the keyed hash of `key`.
    pub(super) fn find(&self, key: &PinholeKey, hash: u64, now: Now) -> Option<Pinhole> {
        if !self.lookup_prefilter.may_contain(hash) {
            return None;
        }
        self.lock().pinholes.get(key).filter(|pinhole| !pinhole.is_used && now < pinhole.expires_at).copied()
    }

    /// Marks the pinhole as used. Returns false if the pinhole was already used, or if `parent` has no such
    /// pinhole.
    pub(super) fn mark_used(&self, key: &PinholeKey, parent: SessionId) -> bool {
        let mut inner = self.lock();
        let pinhole = inner.pinholes.get_mut(key).filter(|pinhole| pinhole.parent.id == parent);
        pinhole.is_some_and(|pinhole| !std::mem::replace(&mut pinhole.is_used, true))
    }

    /// Returns the unused, unexpired pinholes of `parent` that have the source and destination address of
    /// `key`.
    pub(super) fn list_open(
        &self,
        parent: SessionId,
        key: &PinholeKey,
        now: Now,
    ) -> Vec<(PinholeKey, Pinhole)> {
        let is_open = |(_, pinhole): &(&PinholeKey, &Pinhole)| !pinhole.is_used && now < pinhole.expires_at;
        self.lock()
            .pinholes_of_parent(parent, key)
            .filter(is_open)
            .map(|(key, pinhole)| (*key, *pinhole))
            .collect()
    }

    /// Removes the pinholes of `parent` that have the source and destination address of `key`. Called when
    /// the control session closes.
    pub(super) fn close_for_parent(&self, parent: SessionId, key: &PinholeKey) {
        let mut inner = self.lock();
        let keys: Vec<PinholeKey> = inner.pinholes_of_parent(parent, key).map(|(key, _)| *key).collect();
        keys.iter().for_each(|key| self.remove(&mut inner, key));
    }

    /// Removes expired pinholes, at most once per `EXPIRY_SCAN_INTERVAL_MS`.
    pub(super) fn expire(&self, now: Now) {
        let mut inner = self.lock();
        if now.ms_since(inner.last_expiry_scan) < EXPIRY_SCAN_INTERVAL_MS {
            return;
        }
        inner.last_expiry_scan = now;
        let is_expired = |(_, pinhole): &(&PinholeKey, &Pinhole)| pinhole.expires_at <= now;
        let keys: Vec<PinholeKey> = inner.pinholes.iter().filter(is_expired).map(|(key, _)| *key).collect();
        keys.iter().for_each(|key| self.remove(&mut inner, key));
    }

    fn remove(&self, inner: &mut PinholeTableInner, key: &PinholeKey) {
        let Some(pinhole) = inner.pinholes.remove(key) else { return };
        self.lookup_prefilter.remove(pinhole.hash);
        self.pinhole_count.fetch_sub(1, Ordering::Release);
        self.removed_unused_count
            .fetch_add(u64::from(pinhole.is_local && !pinhole.is_used), Ordering::Relaxed);
    }

    /// Returns and resets the number of locally opened pinholes that were removed unused.
    pub(super) fn take_unused_pinhole_removal_count(&self) -> u64 {
        self.removed_unused_count.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: SessionId = SessionId { origin_node: 1, incarnation: 1, creation_time_and_serial: 1 };

    fn key(dst_port: u16) -> PinholeKey {
        PinholeKey { src: Addr::from_v4([10, 0, 0, 1]), dst: Addr::from_v4([10, 0, 0, 2]), dst_port }
    }

    fn pinhole(announcement_seq: u32, expires_at: u64) -> Pinhole {
        Pinhole {
            parent: ParentSession {
                id: PARENT,
                src_and_dst_ports: [4000, 21],
                server_connects_to_client: false,
            },
            control_tuple: Tuple::default(),
            control_uplink: SessionUplink::Unpinned,
            zones: [ZoneId(0), ZoneId(1)],
            announcement_seq,
            expires_at: Now(expires_at),
            hash: 7,
            is_local: true,
            is_used: false,
        }
    }

    /// Fails if a pinhole admits two connections, if a repeated announcement reopens it, or if a new
    /// announcement does not.
    #[test]
    fn pinhole_admits_one_connection() {
        let pinholes = PinholeTable::default();
        assert_eq!(pinholes.open(key(5000), pinhole(10, 100)), Ok(true));
        assert_eq!(pinholes.find(&key(5000), 8, Now(0)), None, "another hash is no reason to look");
        assert!(pinholes.find(&key(5000), 7, Now(99)).is_some());
        assert_eq!(pinholes.find(&key(5000), 7, Now(100)), None);
        assert!(pinholes.mark_used(&key(5000), PARENT) && !pinholes.mark_used(&key(5000), PARENT));
        assert_eq!(pinholes.open(key(5000), pinhole(10, 200)), Ok(false));
        assert_eq!(pinholes.find(&key(5000), 7, Now(0)), None);
        assert_eq!(pinholes.open(key(5000), pinhole(11, 200)), Ok(true));
        assert!(pinholes.find(&key(5000), 7, Now(0)).is_some());
        // A different control session replaces the pinhole, regardless of its sequence numbers.
        let other = SessionId { creation_time_and_serial: 2, ..PARENT };
        let other_pinhole =
            Pinhole { parent: ParentSession { id: other, ..pinhole(0, 0).parent }, ..pinhole(3, 200) };
        assert_eq!(pinholes.open(key(5000), other_pinhole), Ok(true));
        assert!(!pinholes.mark_used(&key(5000), PARENT) && pinholes.mark_used(&key(5000), other));
    }

    /// Fails if a limit is not enforced, if a removed pinhole stays in the counters, or if a used pinhole is
    /// counted as unused.
    #[test]
    fn pinholes_are_limited_and_expire() {
        let pinholes = PinholeTable::default();
        for n in 0..=PINHOLES_PER_SESSION_MAX as u16 {
            assert_eq!(pinholes.open(key(5000 + n), pinhole(u32::from(n), 100 + u64::from(n))), Ok(true));
        }
        assert_eq!(pinholes.find(&key(5000), 7, Now(0)), None, "the oldest made room");
        assert_eq!(pinholes.list_open(PARENT, &key(1), Now(0)).len(), PINHOLES_PER_SESSION_MAX);
        pinholes.mark_used(&key(5001), PARENT);
        pinholes.expire(Now(1_104));
        assert!(pinholes.is_empty() && !pinholes.lookup_prefilter.may_contain(7));
        assert_eq!(
            (pinholes.take_unused_pinhole_removal_count(), pinholes.take_unused_pinhole_removal_count()),
            (PINHOLES_PER_SESSION_MAX as u64, 0)
        );
        pinholes.open(key(5000), pinhole(1, 5_000)).unwrap();
        pinholes.close_for_parent(SessionId::default(), &key(0));
        assert!(!pinholes.is_empty());
        pinholes.close_for_parent(PARENT, &key(0));
        assert!(pinholes.is_empty() && pinholes.take_unused_pinhole_removal_count() == 1);
        for n in 0..PINHOLES_MAX as u64 {
            let id = SessionId { creation_time_and_serial: n, ..PARENT };
            let other_pinhole =
                Pinhole { parent: ParentSession { id, ..pinhole(0, 0).parent }, ..pinhole(1, 5_000) };
            let src = Addr::from_v4((n as u32 + (11 << 24)).to_be_bytes());
            assert_eq!(pinholes.open(PinholeKey { src, ..key(5000) }, other_pinhole), Ok(true));
        }
        assert_eq!(pinholes.open(key(60_000), pinhole(1, 5_000)), Err(AlgRefusal::LimitReached));
    }
}
