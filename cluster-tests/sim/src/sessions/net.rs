//! The simulated sync network. Datagrams may be duplicated, delayed, corrupted or lost. Links carry ordered
//! streams, which stall during a partition and lose all data in flight when the link closes.

use super::counts::Counts;
use crate::net::SimPaths;
use std::collections::BTreeMap;
use tidegate_test_support::SeededRng;

/// The flow control window of a stream, in bytes.
const STREAM_WINDOW_BYTES: usize = 64 * 1024;

/// A connection between two nodes.
#[derive(Debug)]
pub(super) struct SimLink {
    /// The node index and incarnation of each endpoint.
    pub(super) endpoints: [(usize, u64); 2],
    /// Per endpoint: true while the endpoint considers the link up.
    pub(super) is_up: [bool; 2],
    /// The time since which at least one direction has been cut.
    pub(super) broken_since: Option<u64>,
    /// Per endpoint: the time since which the peer has been paused or dead.
    pub(super) silent_since: [Option<u64>; 2],
    streams: [BTreeMap<u16, SimStream>; 2],
}

/// One direction of a stream.
#[derive(Debug, Default)]
struct SimStream {
    /// The number of messages sent. `delivered_count` counts those delivered to the receiver.
    sent_count: u64,
    delivered_count: u64,
    /// Bytes sent but not yet read.
    unread_bytes: usize,
    /// Messages that wait for a partition to heal. `out_of_order` holds those that arrived out of order.
    blocked: BTreeMap<u64, Vec<u8>>,
    out_of_order: BTreeMap<u64, Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct SimNetwork {
    pub(super) paths: SimPaths<usize>,
    pub(super) links: BTreeMap<u64, SimLink>,
    next_link_id: u64,
    /// The rate at which each node can receive stream data. `None` is unlimited.
    pub(super) bytes_per_s: Option<u64>,
    /// Per node: the time at which it will have received all stream data that was sent so far.
    busy_until: BTreeMap<usize, u64>,
}

/// A stream message in flight. `arrives_at` is the arrival time, and `from` is the sending endpoint of the link (0 or
/// 1).
#[derive(Debug)]
pub(super) struct StreamArrival {
    pub(super) arrives_at: u64,
    pub(super) link: u64,
    pub(super) from: usize,
    pub(super) stream: u16,
    sequence: u64,
    bytes: Vec<u8>,
}

impl SimNetwork {
    pub(super) fn new() -> Self {
        SimNetwork {
            paths: SimPaths::new(),
            links: BTreeMap::new(),
            next_link_id: 1,
            bytes_per_s: None,
            busy_until: BTreeMap::new(),
        }
    }

    /// Simulates sending a datagram. Returns, for each copy that arrives, the delay in microseconds and
    /// whether the copy is corrupted.
    pub(super) fn send_datagram(
        &self,
        from: usize,
        to: usize,
        rng: &mut SeededRng,
        counts: &mut Counts,
    ) -> Vec<(u64, bool)> {
        let copies = self.paths.delivery_count(from, to, rng);
        counts.datagrams_lost += u64::from(copies == 0);
        counts.datagrams_duplicated += u64::from(copies == 2);
        let mut deliver_copy = || {
            let corrupted = rng.chance_per_mille(self.paths.impairments.corruption);
            counts.datagrams_corrupted += u64::from(corrupted);
            (self.paths.random_delay_us(rng), corrupted)
        };
        (0..copies).map(|_| deliver_copy()).collect()
    }

    /// Returns true if two nodes can reach each other in both directions.
    pub(super) fn is_reachable(&self, a: usize, b: usize) -> bool {
        !self.paths.is_cut(a, b) && !self.paths.is_cut(b, a)
    }

    pub(super) fn connect(&mut self, endpoints: [(usize, u64); 2]) -> u64 {
        let link = self.next_link_id;
        self.next_link_id += 1;
        let streams = [BTreeMap::new(), BTreeMap::new()];
        self.links.insert(
            link,
            SimLink { endpoints, is_up: [true; 2], broken_since: None, silent_since: [None; 2], streams },
        );
        link
    }

    /// Returns true if the stream's flow control window is open.
    pub(super) fn is_window_open(&self, link: u64, from: usize, stream: u16) -> bool {
        let sim_stream = self.links.get(&link).and_then(|l| l.streams[from].get(&stream));
        sim_stream.is_none_or(|sim_stream| sim_stream.unread_bytes < STREAM_WINDOW_BYTES)
    }

    /// Sends a message on a stream and returns its arrival for the caller to schedule. Returns `None` if the
    /// link is unknown, or if the path is cut, in which case the message is held.
    pub(super) fn send(
        &mut self,
        link: u64,
        from: usize,
        stream: u16,
        bytes: Vec<u8>,
        now: u64,
        rng: &mut SeededRng,
    ) -> Option<StreamArrival> {
        let lost = rng.chance_per_mille(self.paths.impairments.loss);
        // Model a loss as a retransmission delay, which also blocks later messages.
        let delay =
            self.paths.random_delay_us(rng) + if lost { 4 * self.paths.impairments.max_delay_us } else { 0 };
        let endpoints = self.links.get(&link)?.endpoints.map(|(node, _)| node);
        let is_cut = self.paths.is_cut(endpoints[from], endpoints[1 - from]);
        let sim_stream = self.links.get_mut(&link)?.streams[from].entry(stream).or_default();
        let sequence = sim_stream.sent_count;
        sim_stream.sent_count += 1;
        sim_stream.unread_bytes += bytes.len();
        if is_cut {
            sim_stream.blocked.insert(sequence, bytes);
            return None;
        }
        let busy_until = self.busy_until.entry(endpoints[1 - from]).or_default();
        *busy_until =
            now.max(*busy_until) + self.bytes_per_s.map_or(0, |rate| bytes.len() as u64 * 1_000_000 / rate);
        Some(StreamArrival { arrives_at: *busy_until + delay, link, from, stream, sequence, bytes })
    }

    /// Handles an arrival and returns the messages that are now readable, in order. Holds the message if the
    /// path is cut.
    pub(super) fn receive(&mut self, arrival: StreamArrival) -> Vec<Vec<u8>> {
        let StreamArrival { link, from, stream, sequence, bytes, .. } = arrival;
        let Some(endpoints) = self.links.get(&link).map(|l| l.endpoints.map(|(node, _)| node)) else {
            return Vec::new();
        };
        let is_cut = self.paths.is_cut(endpoints[from], endpoints[1 - from]);
        let Some(sim_stream) = self.links.get_mut(&link).and_then(|l| l.streams[from].get_mut(&stream))
        else {
            return Vec::new();
        };
        if is_cut {
            sim_stream.blocked.insert(sequence, bytes);
            return Vec::new();
        }
        sim_stream.out_of_order.insert(sequence, bytes);
        let mut ready = Vec::new();
        while let Some(bytes) = sim_stream.out_of_order.remove(&sim_stream.delivered_count) {
            sim_stream.delivered_count += 1;
            ready.push(bytes);
        }
        ready
    }

    /// Releases flow control credit for `bytes` that the receiver has read.
    pub(super) fn release_credit(&mut self, link: u64, from: usize, stream: u16, bytes: usize) {
        if let Some(sim_stream) = self.links.get_mut(&link).and_then(|l| l.streams[from].get_mut(&stream)) {
            sim_stream.unread_bytes = sim_stream.unread_bytes.saturating_sub(bytes);
        }
    }

    /// Updates the links after the set of cut paths has changed. Returns arrivals for held messages whose
    /// path is open again.
    fn on_paths_changed(&mut self, now: u64, rng: &mut SeededRng) -> Vec<StreamArrival> {
        let paths = &self.paths;
        let mut arrivals = Vec::new();
        for (id, link) in &mut self.links {
            let endpoints = link.endpoints.map(|(node, _)| node);
            let is_cut = |from: usize| paths.is_cut(endpoints[from], endpoints[1 - from]);
            if is_cut(0) || is_cut(1) {
                link.broken_since.get_or_insert(now);
            } else if link.is_up == [true, true] {
                link.broken_since = None;
            }
            for from in [0, 1] {
                if is_cut(from) {
                    continue;
                }
                for (stream, sim_stream) in &mut link.streams[from] {
                    for (sequence, bytes) in std::mem::take(&mut sim_stream.blocked) {
                        let arrives_at = now + rng.range(100, paths.impairments.max_delay_us);
                        arrivals.push(StreamArrival {
                            arrives_at,
                            link: *id,
                            from,
                            stream: *stream,
                            sequence,
                            bytes,
                        });
                    }
                }
            }
        }
        arrivals
    }

    pub(super) fn heal(&mut self, now: u64, rng: &mut SeededRng) -> Vec<StreamArrival> {
        self.paths.heal();
        self.on_paths_changed(now, rng)
    }

    /// Cuts the given directed paths and restores all others.
    pub(super) fn cut_paths(
        &mut self,
        paths: impl IntoIterator<Item = (usize, usize)>,
        now: u64,
        rng: &mut SeededRng,
    ) -> Vec<StreamArrival> {
        self.paths.cut_paths = paths.into_iter().collect();
        self.on_paths_changed(now, rng)
    }
}
