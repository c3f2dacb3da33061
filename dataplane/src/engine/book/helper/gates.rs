//! The gate table, shared by all shards of a node. A gate is a pinhole for an FTP data connection that has
//! been announced but has not arrived yet.
//!
//! The announcement and the data connection may reach different workers, so all workers must see a gate
//! before the announcing packet is forwarded. The first packet of a flow reads one atomic counter to check
//! whether any gates exist. If so, a counting filter (`Sieve`) keeps most unrelated packets from taking the
//! lock. The filter's hash is keyed, so chosen addresses cannot defeat it.

use super::counters::HelperRefusal;
use crate::addr::{Addr, Tuple};
use crate::names::ZoneId;
use crate::session::copy::Parent;
use crate::session::record::SessionId;
use crate::time::Now;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of gates per node, including used gates that have not expired yet.
const GATES_MAX: usize = 16_384;
/// Maximum number of gates per control session and direction. At the limit, the oldest gate is evicted. A
/// client that transfers files sequentially needs only one at a time.
const GATES_OF_ONE_MAX: usize = 4;
/// Interval between scans for expired gates.
const EXPIRE_MS: u64 = 1_000;

/// The lookup key of a gate: source address, destination address and destination port. Any source port
/// matches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::engine) struct GatePlace {
    pub(super) from: Addr,
    pub(super) to: Addr,
    pub(super) port: u16,
}

impl GatePlace {
    pub(super) fn of(connection: &Tuple) -> GatePlace {
        GatePlace { from: connection.src, to: connection.dst, port: connection.dst_port }
    }
}

/// A pinhole for one announced data connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct Gate {
    /// The control session that announced the connection.
    pub(super) parent: Parent,
    /// Original-direction tuple of the control session, as the client sent it.
    pub(super) control: Tuple,
    /// Ingress zone of each direction of the data connection.
    pub(super) zones: [ZoneId; 2],
    /// TCP sequence number that follows the announcement in the control connection. An announcement with a
    /// later number reopens the gate.
    pub(super) number: u32,
    pub(super) until: Now,
    /// Keyed hash of the gate's `GatePlace`.
    pub(super) hash: u64,
    /// True if this node parsed the announcement, false if the gate came from a peer.
    pub(super) own: bool,
    /// True once the data connection has arrived. A used gate is kept so that a late record from a peer
    /// cannot reopen it.
    pub(super) used: bool,
}

/// A lock-free counting filter indexed by keyed hash. A zero counter proves that no entry has that hash.
#[derive(Debug)]
pub(super) struct Sieve([AtomicU32; 1_024]);

impl Default for Sieve {
    fn default() -> Self {
        Sieve([const { AtomicU32::new(0) }; 1_024])
    }
}

impl Sieve {
    fn at(&self, hash: u64) -> &AtomicU32 {
        &self.0[hash as usize % self.0.len()]
    }

    pub(super) fn add(&self, hash: u64) {
        self.at(hash).fetch_add(1, Ordering::Release);
    }

    pub(super) fn remove(&self, hash: u64) {
        self.at(hash).fetch_sub(1, Ordering::Release);
    }

    pub(super) fn may_hold(&self, hash: u64) -> bool {
        self.at(hash).load(Ordering::Acquire) != 0
    }
}

/// The gate table of a node.
#[derive(Debug, Default)]
pub(super) struct Gates {
    count: AtomicU32,
    /// Locally opened gates that were removed unused since the last call to `take_unused`.
    unused: AtomicU64,
    sieve: Sieve,
    book: Mutex<GateBook>,
}

#[derive(Debug, Default)]
struct GateBook {
    gates: BTreeMap<GatePlace, Gate>,
    expired_at: Now,
}

impl GateBook {
    /// Iterates over the gates of `parent` that have the source and destination address of `place`, on any
    /// port.
    fn of(&self, parent: SessionId, place: &GatePlace) -> impl Iterator<Item = (&GatePlace, &Gate)> {
        let range = GatePlace { port: 0, ..*place }..=GatePlace { port: u16::MAX, ..*place };
        self.gates.range(range).filter(move |(_, gate)| gate.parent.id == parent)
    }
}

impl Gates {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Locks the table. Ignores poisoning, because the table is consistent after every statement.
    fn lock(&self) -> MutexGuard<'_, GateBook> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a gate, replacing any other gate with this key. Returns `Ok(false)` if the same control session
    /// already has a gate with this key from the same or a later announcement. Fails if the table is full.
    pub(super) fn open(&self, place: GatePlace, gate: Gate) -> Result<bool, HelperRefusal> {
        let mut book = self.lock();
        let is_new = |known: &Gate| {
            known.parent.id != gate.parent.id || gate.number.wrapping_sub(known.number) as i32 > 0
        };
        if !book.gates.get(&place).is_none_or(is_new) {
            return Ok(false);
        }
        self.remove(&mut book, &place);
        if book.of(gate.parent.id, &place).count() >= GATES_OF_ONE_MAX {
            let oldest = book.of(gate.parent.id, &place).min_by_key(|(_, gate)| gate.until);
            if let Some(oldest) = oldest.map(|(place, _)| *place) {
                self.remove(&mut book, &oldest);
            }
        }
        if book.gates.len() >= GATES_MAX {
            return Err(HelperRefusal::Full);
        }
        book.gates.insert(place, gate);
        self.sieve.add(gate.hash);
        self.count.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    /// Returns the unused, unexpired gate for `place`. `hash` must be the keyed hash of `place`.
    pub(super) fn find(&self, place: &GatePlace, hash: u64, now: Now) -> Option<Gate> {
        if !self.sieve.may_hold(hash) {
            return None;
        }
        self.lock().gates.get(place).filter(|gate| !gate.used && now < gate.until).copied()
    }

    /// Marks the gate as used. Returns false if the gate was already used, or if `parent` has no such gate.
    pub(super) fn pass(&self, place: &GatePlace, parent: SessionId) -> bool {
        let mut book = self.lock();
        let gate = book.gates.get_mut(place).filter(|gate| gate.parent.id == parent);
        gate.is_some_and(|gate| !std::mem::replace(&mut gate.used, true))
    }

    /// Returns the unused, unexpired gates of `parent` that have the source and destination address of
    /// `place`.
    pub(super) fn open_of(&self, parent: SessionId, place: &GatePlace, now: Now) -> Vec<(GatePlace, Gate)> {
        let is_open = |(_, gate): &(&GatePlace, &Gate)| !gate.used && now < gate.until;
        self.lock().of(parent, place).filter(is_open).map(|(place, gate)| (*place, *gate)).collect()
    }

    /// Removes the gates of `parent` that have the source and destination address of `place`. Called when the
    /// control session closes.
    pub(super) fn close(&self, parent: SessionId, place: &GatePlace) {
        let mut book = self.lock();
        let all: Vec<GatePlace> = book.of(parent, place).map(|(place, _)| *place).collect();
        all.iter().for_each(|place| self.remove(&mut book, place));
    }

    /// Removes expired gates, at most once per `EXPIRE_MS`.
    pub(super) fn expire(&self, now: Now) {
        let mut book = self.lock();
        if now.since(book.expired_at) < EXPIRE_MS {
            return;
        }
        book.expired_at = now;
        let over = |(_, gate): &(&GatePlace, &Gate)| gate.until <= now;
        let all: Vec<GatePlace> = book.gates.iter().filter(over).map(|(place, _)| *place).collect();
        all.iter().for_each(|place| self.remove(&mut book, place));
    }

    fn remove(&self, book: &mut GateBook, place: &GatePlace) {
        let Some(gate) = book.gates.remove(place) else { return };
        self.sieve.remove(gate.hash);
        self.count.fetch_sub(1, Ordering::Release);
        self.unused.fetch_add(u64::from(gate.own && !gate.used), Ordering::Relaxed);
    }

    /// Returns and resets the number of locally opened gates that were removed unused.
    pub(super) fn take_unused(&self) -> u64 {
        self.unused.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: SessionId = SessionId { origin: 1, boot: 1, counter: 1 };

    fn place(port: u16) -> GatePlace {
        GatePlace { from: Addr::from_v4([10, 0, 0, 1]), to: Addr::from_v4([10, 0, 0, 2]), port }
    }

    fn gate(number: u32, until: u64) -> Gate {
        Gate {
            parent: Parent { id: PARENT, ports: [4000, 21], reversed: false },
            control: Tuple::default(),
            zones: [ZoneId(0), ZoneId(1)],
            number,
            until: Now(until),
            hash: 7,
            own: true,
            used: false,
        }
    }

    /// Fails if a gate admits two connections, if a repeated announcement reopens it, or if a new
    /// announcement does not.
    #[test]
    fn a_gate_lets_one_connection_pass() {
        let gates = Gates::default();
        assert_eq!(gates.open(place(5000), gate(10, 100)), Ok(true));
        assert_eq!(gates.find(&place(5000), 8, Now(0)), None, "another hash is no reason to look");
        assert!(gates.find(&place(5000), 7, Now(99)).is_some());
        assert_eq!(gates.find(&place(5000), 7, Now(100)), None);
        assert!(gates.pass(&place(5000), PARENT) && !gates.pass(&place(5000), PARENT));
        assert_eq!(gates.open(place(5000), gate(10, 200)), Ok(false));
        assert_eq!(gates.find(&place(5000), 7, Now(0)), None);
        assert_eq!(gates.open(place(5000), gate(11, 200)), Ok(true));
        assert!(gates.find(&place(5000), 7, Now(0)).is_some());
        // A different control session replaces the gate, regardless of its sequence numbers.
        let other = SessionId { counter: 2, ..PARENT };
        let its = Gate { parent: Parent { id: other, ..gate(0, 0).parent }, ..gate(3, 200) };
        assert_eq!(gates.open(place(5000), its), Ok(true));
        assert!(!gates.pass(&place(5000), PARENT) && gates.pass(&place(5000), other));
    }

    /// Fails if a limit is not enforced, if a removed gate stays in the counters, or if a used gate is
    /// counted as unused.
    #[test]
    fn gates_are_bounded_and_go() {
        let gates = Gates::default();
        for n in 0..=GATES_OF_ONE_MAX as u16 {
            assert_eq!(gates.open(place(5000 + n), gate(u32::from(n), 100 + u64::from(n))), Ok(true));
        }
        assert_eq!(gates.find(&place(5000), 7, Now(0)), None, "the oldest made room");
        assert_eq!(gates.open_of(PARENT, &place(1), Now(0)).len(), GATES_OF_ONE_MAX);
        gates.pass(&place(5001), PARENT);
        gates.expire(Now(1_104));
        assert!(gates.is_empty() && !gates.sieve.may_hold(7));
        assert_eq!((gates.take_unused(), gates.take_unused()), (GATES_OF_ONE_MAX as u64, 0));
        gates.open(place(5000), gate(1, 5_000)).unwrap();
        gates.close(SessionId::default(), &place(0));
        assert!(!gates.is_empty());
        gates.close(PARENT, &place(0));
        assert!(gates.is_empty() && gates.take_unused() == 1);
        for n in 0..GATES_MAX as u64 {
            let id = SessionId { counter: n, ..PARENT };
            let its = Gate { parent: Parent { id, ..gate(0, 0).parent }, ..gate(1, 5_000) };
            let from = Addr::from_v4((n as u32 + (11 << 24)).to_be_bytes());
            assert_eq!(gates.open(GatePlace { from, ..place(5000) }, its), Ok(true));
        }
        assert_eq!(gates.open(place(60_000), gate(1, 5_000)), Err(HelperRefusal::Full));
    }
}
