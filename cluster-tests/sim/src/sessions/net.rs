//! The simulated sync network. Datagrams may be duplicated, delayed, corrupted or lost. Links carry ordered
//! streams, which stall during a partition and lose all data in flight when the link closes.

use super::counts::Counts;
use crate::net::SimWays;
use crate::rng::Rng;
use std::collections::BTreeMap;

/// The flow control window of a stream, in bytes.
const WINDOW: usize = 64 * 1024;

/// A connection between two nodes.
#[derive(Debug)]
pub(super) struct SimLink {
    /// The node index and incarnation of each endpoint.
    pub(super) ends: [(usize, u64); 2],
    /// Per endpoint: true while the endpoint considers the link up.
    pub(super) up: [bool; 2],
    /// The time since which at least one direction has been cut.
    pub(super) broken_since: Option<u64>,
    /// Per endpoint: the time since which the peer has been paused or dead.
    pub(super) silent_since: [Option<u64>; 2],
    streams: [BTreeMap<u16, SimStream>; 2],
}

/// One direction of a stream.
#[derive(Debug, Default)]
struct SimStream {
    /// The number of messages sent. `handed` counts those delivered to the receiver.
    sent: u64,
    handed: u64,
    /// Bytes sent but not yet read.
    open: usize,
    /// Messages that wait for a partition to heal. `early` holds those that arrived out of order.
    held: BTreeMap<u64, Vec<u8>>,
    early: BTreeMap<u64, Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct SimNetwork {
    pub(super) ways: SimWays<usize>,
    pub(super) links: BTreeMap<u64, SimLink>,
    next_link: u64,
}

/// A stream message in flight. `at` is the arrival time, and `from` is the sending endpoint of the link (0 or
/// 1).
#[derive(Debug)]
pub(super) struct BatchArrival {
    pub(super) at: u64,
    pub(super) link: u64,
    pub(super) from: usize,
    pub(super) stream: u16,
    number: u64,
    bytes: Vec<u8>,
}

impl SimNetwork {
    pub(super) fn new() -> Self {
        SimNetwork { ways: SimWays::new(), links: BTreeMap::new(), next_link: 1 }
    }

    /// Simulates sending a datagram. Returns, for each copy that arrives, the delay in microseconds and
    /// whether the copy is corrupted.
    pub(super) fn datagram(
        &self,
        from: usize,
        to: usize,
        rng: &mut Rng,
        counts: &mut Counts,
    ) -> Vec<(u64, bool)> {
        let copies = self.ways.copies(from, to, rng);
        counts.datagrams_lost += u64::from(copies == 0);
        counts.datagrams_twice += u64::from(copies == 2);
        let mut one = || {
            let spoilt = rng.per_mille(self.ways.weather.spoilt);
            counts.datagrams_spoilt += u64::from(spoilt);
            (self.ways.delay(rng), spoilt)
        };
        (0..copies).map(|_| one()).collect()
    }

    /// Returns true if two nodes can reach each other in both directions.
    pub(super) fn is_whole(&self, a: usize, b: usize) -> bool {
        !self.ways.is_cut(a, b) && !self.ways.is_cut(b, a)
    }

    pub(super) fn connect(&mut self, ends: [(usize, u64); 2]) -> u64 {
        let link = self.next_link;
        self.next_link += 1;
        let streams = [BTreeMap::new(), BTreeMap::new()];
        self.links.insert(
            link,
            SimLink { ends, up: [true; 2], broken_since: None, silent_since: [None; 2], streams },
        );
        link
    }

    /// Returns true if the stream's flow control window is open.
    pub(super) fn has_room(&self, link: u64, from: usize, stream: u16) -> bool {
        let way = self.links.get(&link).and_then(|l| l.streams[from].get(&stream));
        way.is_none_or(|way| way.open < WINDOW)
    }

    /// Sends a message on a stream and returns its arrival for the caller to schedule. Returns `None` if the
    /// link is unknown, or if the path is cut, in which case the message is held.
    pub(super) fn send(
        &mut self,
        (link, from, stream): (u64, usize, u16),
        bytes: Vec<u8>,
        now: u64,
        rng: &mut Rng,
    ) -> Option<BatchArrival> {
        let lost = rng.per_mille(self.ways.weather.loss);
        // Model a loss as a retransmission delay, which also blocks later messages.
        let delay = self.ways.delay(rng) + if lost { 4 * self.ways.weather.delay } else { 0 };
        let ends = self.links.get(&link)?.ends.map(|(node, _)| node);
        let cut = self.ways.is_cut(ends[from], ends[1 - from]);
        let way = self.links.get_mut(&link)?.streams[from].entry(stream).or_default();
        let number = way.sent;
        way.sent += 1;
        way.open += bytes.len();
        if cut {
            way.held.insert(number, bytes);
            return None;
        }
        Some(BatchArrival { at: now + delay, link, from, stream, number, bytes })
    }

    /// Handles an arrival and returns the messages that are now readable, in order. Holds the message if the
    /// path is cut.
    pub(super) fn arrive(&mut self, arrival: BatchArrival) -> Vec<Vec<u8>> {
        let BatchArrival { link, from, stream, number, bytes, .. } = arrival;
        let Some(ends) = self.links.get(&link).map(|l| l.ends.map(|(node, _)| node)) else {
            return Vec::new();
        };
        let cut = self.ways.is_cut(ends[from], ends[1 - from]);
        let Some(way) = self.links.get_mut(&link).and_then(|l| l.streams[from].get_mut(&stream)) else {
            return Vec::new();
        };
        if cut {
            way.held.insert(number, bytes);
            return Vec::new();
        }
        way.early.insert(number, bytes);
        let mut ready = Vec::new();
        while let Some(bytes) = way.early.remove(&way.handed) {
            way.handed += 1;
            ready.push(bytes);
        }
        ready
    }

    /// Releases flow control credit for `bytes` that the receiver has read.
    pub(super) fn read(&mut self, link: u64, from: usize, stream: u16, bytes: usize) {
        if let Some(way) = self.links.get_mut(&link).and_then(|l| l.streams[from].get_mut(&stream)) {
            way.open = way.open.saturating_sub(bytes);
        }
    }

    /// Updates the links after the set of cut paths has changed. Returns arrivals for held messages whose
    /// path is open again.
    fn changed(&mut self, now: u64, rng: &mut Rng) -> Vec<BatchArrival> {
        let ways = &self.ways;
        let mut arrivals = Vec::new();
        for (id, link) in &mut self.links {
            let ends = link.ends.map(|(node, _)| node);
            let is_cut = |from: usize| ways.is_cut(ends[from], ends[1 - from]);
            if is_cut(0) || is_cut(1) {
                link.broken_since.get_or_insert(now);
            } else if link.up == [true, true] {
                link.broken_since = None;
            }
            for from in [0, 1] {
                if is_cut(from) {
                    continue;
                }
                for (stream, way) in &mut link.streams[from] {
                    for (number, bytes) in std::mem::take(&mut way.held) {
                        let at = now + rng.range(100, ways.weather.delay);
                        arrivals.push(BatchArrival { at, link: *id, from, stream: *stream, number, bytes });
                    }
                }
            }
        }
        arrivals
    }

    pub(super) fn heal(&mut self, now: u64, rng: &mut Rng) -> Vec<BatchArrival> {
        self.ways.heal();
        self.changed(now, rng)
    }

    /// Cuts the given directed paths and restores all others.
    pub(super) fn cut(
        &mut self,
        ways: impl IntoIterator<Item = (usize, usize)>,
        now: u64,
        rng: &mut Rng,
    ) -> Vec<BatchArrival> {
        self.ways.cut = ways.into_iter().collect();
        self.changed(now, rng)
    }
}
