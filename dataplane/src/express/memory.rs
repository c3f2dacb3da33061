//! Layout of the memory that the engines share with the XDP program. `dataplane/xdp/bpf/express_memory.h`
//! declares the same layout in C.

use crate::addr::{Addr, Mac, Tuple};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

// The 32-bit halves of each `u64` match the C layout only on little-endian targets.
const _: () = assert!(cfg!(target_endian = "little"));

/// Number of 64-bit words per index bucket. Each one holds the upper half of a flow hash and the fast-path
/// entry's number plus one, or 0 if free.
pub const BUCKET_WORDS: usize = 8;
/// Size of a fast-path entry, in 64-bit words.
pub const LANE_WORDS: usize = 16;
/// Size of a shard's control block, in 64-bit words. The block holds the lease, the generation stamp, the
/// current time and the offset of the shard's dirty marks.
pub const SHARD_WORDS: usize = 8;

/// Offset of the per-direction state within an entry, in 64-bit words.
const WINGS_AT: usize = 8;
/// Size of the state of one direction, in 64-bit words.
const WING_WORDS: usize = 4;
/// Bit offset of the packet count in a direction's first 64-bit word. The lower bits hold the byte count.
const PACKETS_AT: u32 = 38;

/// The maps shared with the XDP program, which stay mapped for the life of the process, and the hash key of
/// the index.
#[derive(Clone, Copy, Debug)]
pub struct ExpressMemory {
    /// Hash index from flows to entries. The number of buckets is a power of two.
    pub index: &'static [AtomicU64],
    /// Fast-path entries, divided equally among the shards.
    pub lanes: &'static [AtomicU64],
    /// One control block (a cache line) per shard.
    pub shards: &'static [AtomicU64],
    /// Pages of dirty marks, divided equally among the shards.
    pub marks: &'static [AtomicU64],
    /// Random hash key, so that an attacker cannot choose flows that collide.
    pub key: [u64; 2],
}

impl ExpressMemory {
    /// Returns the number of fast-path entries in all shards.
    pub fn lanes_total(&self) -> u32 {
        (self.lanes.len() / LANE_WORDS) as u32
    }

    /// Returns the bitmask that maps a flow hash to its bucket.
    pub fn index_mask(&self) -> u32 {
        (self.index.len() / BUCKET_WORDS).saturating_sub(1) as u32
    }

    /// Returns the time until which a shard's entries are valid, in nanoseconds of `CLOCK_MONOTONIC`. The
    /// worker renews this lease continually.
    pub fn lease(&self, shard: u16) -> Option<&'static AtomicU64> {
        self.shards.get(usize::from(shard) * SHARD_WORDS)
    }

    /// Returns the shard's generation stamp (lower half) and current time in ms (upper half).
    pub(super) fn stamp(&self, shard: u16) -> Option<&'static AtomicU64> {
        self.shards.get(usize::from(shard) * SHARD_WORDS + 1)
    }

    /// Returns the offset that the XDP program adds to an entry's number to find its dirty mark.
    pub(super) fn marks_offset(&self, shard: u16) -> Option<&'static AtomicU64> {
        self.shards.get(usize::from(shard) * SHARD_WORDS + 2)
    }

    pub(super) fn lane(&self, number: u32) -> Option<Lane> {
        let first = number as usize * LANE_WORDS;
        self.lanes.get(first..first + LANE_WORDS).and_then(|words| words.first_chunk()).map(Lane)
    }

    /// Adds both directions of a flow to the index, pointing at entry `lane`. Returns false and adds nothing
    /// if a bucket is full.
    pub(super) fn enter(&self, flow: &LaneFlow, lane: u32) -> bool {
        let is_in = flow.ends().all(|ends| {
            let (bucket, entry) = self.place(ends, lane);
            bucket.iter().any(|word| word.compare_exchange(0, entry, Release, Relaxed).is_ok())
        });
        if !is_in {
            self.withdraw(flow, lane);
        }
        is_in
    }

    /// Returns true if the flow's index buckets would be at most half full after adding it.
    pub(super) fn has_room_to_spare(&self, flow: &LaneFlow) -> bool {
        let used = |ends| self.place(ends, 0).0.iter().filter(|word| word.load(Relaxed) != 0).count();
        flow.ends().all(|ends| used(ends) < BUCKET_WORDS / 2)
    }

    /// Removes both directions of a flow from the index.
    pub(super) fn withdraw(&self, flow: &LaneFlow, lane: u32) {
        for ends in flow.ends() {
            let (bucket, entry) = self.place(ends, lane);
            if let Some(word) = bucket.iter().find(|word| word.load(Relaxed) == entry) {
                word.store(0, Release);
            }
        }
    }

    fn place(&self, flow: &FlowWords, lane: u32) -> (&'static [AtomicU64], u64) {
        let hash = self.hash(flow);
        let first = (hash as u32 & self.index_mask()) as usize * BUCKET_WORDS;
        let bucket = self.index.get(first..first + BUCKET_WORDS).unwrap_or(&[]);
        (bucket, hash >> 32 << 32 | u64::from(lane + 1))
    }

    /// Returns a symmetric hash, equal for both directions of a flow.
    fn hash(&self, flow: &FlowWords) -> u64 {
        let [from_high, from_low, to_high, to_low, rest] = flow.0;
        let from = self.hash_end(from_high, from_low, rest & 0xffff);
        let to = self.hash_end(to_high, to_low, rest >> 16 & 0xffff);
        let sum = from.wrapping_add(to).wrapping_add(rest >> 32 & 0xff);
        let sum = (sum ^ sum >> 32).wrapping_mul(SPREAD[1]);
        sum ^ sum >> 32
    }

    fn hash_end(&self, high: u64, low: u64, port: u64) -> u64 {
        let x = (low ^ self.key[0]).wrapping_mul(SPREAD[0]);
        let x = (x ^ x >> 32 ^ high ^ self.key[1]).wrapping_mul(SPREAD[1]);
        (x ^ x >> 29 ^ port).wrapping_mul(SPREAD[0])
    }
}

/// Odd multipliers with well-mixed bits.
const SPREAD: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xd6e8_feb8_6659_fd93];

/// A flow's original direction in network byte order: the addresses, then the ports and protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FlowWords([u64; 5]);

/// Mask for the ports and protocol in the last element of `FlowWords`. An entry stores its shard and
/// interfaces in the remaining bits.
const FLOW_BITS: u64 = (1 << 40) - 1;

/// The tuples of a session's original direction before and after NAT. Replies match the reverse of `leaving`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LaneFlow {
    arriving: FlowWords,
    leaving: FlowWords,
}

impl LaneFlow {
    pub(super) fn new(arriving: &Tuple, leaving: &Tuple) -> LaneFlow {
        LaneFlow { arriving: arriving.into(), leaving: leaving.into() }
    }

    /// Returns the lookup keys of the flow: one tuple, or two with NAT.
    fn ends(&self) -> impl Iterator<Item = &FlowWords> {
        let other = Some(&self.leaving).filter(|leaving| **leaving != self.arriving);
        std::iter::once(&self.arriving).chain(other)
    }

    fn is_translated(&self) -> bool {
        self.arriving != self.leaving
    }

    /// Packs the flow in the layout of a fast-path entry. IPv4 leaves the upper half of each address unused,
    /// so the translated addresses and ports are stored there.
    fn words(&self) -> [u64; 5] {
        let ([_, from, _, to, rest], [_, new_from, _, new_to, new_rest]) = (self.arriving.0, self.leaving.0);
        match self.is_translated() {
            true => [new_from | new_to << 32, from, new_rest & 0xffff_ffff, to, rest],
            false => self.arriving.0,
        }
    }

    fn of_words([a, b, c, d, rest]: [u64; 5], is_translated: bool) -> LaneFlow {
        if !is_translated {
            let arriving = FlowWords([a, b, c, d, rest]);
            return LaneFlow { arriving, leaving: arriving };
        }
        let leaving = [0, a & 0xffff_ffff, 0, a >> 32, c | rest >> 32 << 32];
        LaneFlow { arriving: FlowWords([0, b, 0, d, rest]), leaving: FlowWords(leaving) }
    }
}

impl From<&Tuple> for FlowWords {
    fn from(tuple: &Tuple) -> Self {
        let ([a, b], [c, d]) = (address_words(tuple.src), address_words(tuple.dst));
        let ports = u64::from(tuple.src_port.to_be()) | u64::from(tuple.dst_port.to_be()) << 16;
        FlowWords([a, b, c, d, ports | u64::from(tuple.protocol) << 32])
    }
}

/// Splits an address into two `u64` values. An IPv4 address occupies only the second.
fn address_words(addr: Addr) -> [u64; 2] {
    match addr.to_v4() {
        Some(v4) => [0, u64::from(u32::from_ne_bytes(v4))],
        None => {
            let bits = addr.0.to_be();
            [bits as u64, (bits >> 64) as u64]
        }
    }
}

/// The parameters with which the XDP program forwards a session's packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct LaneRoute {
    pub(super) shard: u16,
    /// Ingress interface number plus one, per direction. Each direction leaves on the other's ingress
    /// interface.
    pub(super) ports: [u8; 2],
    pub(super) stamp: u32,
    pub(super) idle_ms: u32,
    /// Maximum IP packet size, for both directions.
    pub(super) mtu: u16,
    /// Next-hop MAC address, per direction.
    pub(super) macs: [Mac; 2],
    /// The TCP window scale shift for the windows that each direction advertises.
    pub(super) shifts: [u8; 2],
    /// Bitmask by direction: set if the ingress interface allows partial checksums, which the sender left for
    /// offload.
    pub(super) partial: u8,
    /// True if TCP FINs must go to the engine.
    pub(super) no_fins: bool,
}

/// The per-direction state that the XDP program maintains, apart from the traffic counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LanePosition {
    /// Arrival time of the last packet.
    pub(crate) seen_ms: u32,
    /// TCP sequence number that follows the last byte sent.
    pub(crate) sent: u32,
    /// Highest TCP acknowledgement number.
    pub(crate) acked: u32,
    /// Right edge of the advertised TCP window: the highest sequence number that the other direction may
    /// send.
    pub(crate) edge: u32,
    /// Largest advertised TCP window.
    pub(crate) window: u32,
    /// Bitmask of [`crate::session::tcp::phase`] flags.
    pub(crate) phase: u8,
}

/// One session's fast-path entry in shared memory.
#[derive(Clone, Copy)]
pub(super) struct Lane(&'static [AtomicU64; LANE_WORDS]);

/// Index of the `u64` that holds the generation stamp and, in its upper half, the idle timeout or closing
/// time. It is written last, because an entry is invalid without the current stamp.
const STAMP_AT: usize = 5;

/// Flag in the entry's `u64` at index 7: the session uses NAT.
const TRANSLATED: u64 = 1 << 58;
/// Flag in the entry's `u64` at index 7: FINs must go to the engine.
const NO_FINS: u64 = 1 << 59;

impl Lane {
    pub(super) fn flow(self) -> LaneFlow {
        let word = |at: usize| self.0[at].load(Relaxed);
        let words = [word(0), word(1), word(2), word(3), word(4) & FLOW_BITS];
        LaneFlow::of_words(words, word(7) & TRANSLATED != 0)
    }

    /// Invalidates the entry by zeroing its stamp, and records `now_ms` as the closing time.
    pub(super) fn close(self, now_ms: u32) {
        self.0[STAMP_AT].store(u64::from(now_ms) << 32, Release);
    }

    /// Returns the time at which the entry was closed. Valid only for a closed entry.
    pub(super) fn closed_ms(self) -> u32 {
        (self.0[STAMP_AT].load(Relaxed) >> 32) as u32
    }

    pub(super) fn open(self, flow: &LaneFlow, route: &LaneRoute) {
        self.0[STAMP_AT].store(0, Release);
        let words = flow.words();
        for (word, value) in self.0.iter().zip(words) {
            word.store(value, Relaxed);
        }
        let own =
            u64::from(route.shard) << 40 | u64::from(route.ports[0]) << 48 | u64::from(route.ports[1]) << 56;
        self.0[4].store(words[4] | own, Relaxed);
        let way = |mac: Mac, rest: u16| {
            let [a, b, c, d, e, f] = mac.0;
            u64::from_le_bytes([a, b, c, d, e, f, 0, 0]) | u64::from(rest) << 48
        };
        let shifts = route.shifts[0] & 0xf | route.shifts[1] << 4;
        self.0[6].store(way(route.macs[0], route.mtu), Relaxed);
        let translated = if flow.is_translated() { TRANSLATED } else { 0 };
        let back = way(route.macs[1], u16::from_le_bytes([shifts, route.partial]));
        self.0[7].store(back | translated | if route.no_fins { NO_FINS } else { 0 }, Relaxed);
        self.0[STAMP_AT].store(u64::from(route.stamp) | u64::from(route.idle_ms) << 32, Release);
    }

    /// Returns the session's idle timeout. Valid only for an open entry.
    pub(super) fn idle_ms(self) -> u32 {
        (self.0[STAMP_AT].load(Relaxed) >> 32) as u32
    }

    /// Sets the session's idle timeout. Valid only for an open entry.
    pub(super) fn set_idle(self, idle_ms: u32) {
        self.0[STAMP_AT].store(u64::from(self.stamp()) | u64::from(idle_ms) << 32, Release);
    }

    /// Makes the XDP program pass FINs to the engine until the entry is reopened.
    pub(super) fn refuse_fins(self) {
        let word = self.0[7].load(Relaxed);
        // Avoid a needless write, because every packet reads this cache line.
        if word & NO_FINS == 0 {
            self.0[7].store(word | NO_FINS, Release);
        }
    }

    /// Returns the ingress interfaces, encoded as in [`LaneRoute`].
    pub(super) fn ports(self) -> [u8; 2] {
        let own = self.0[4].load(Relaxed);
        [(own >> 48) as u8, (own >> 56) as u8]
    }

    pub(super) fn stamp(self) -> u32 {
        self.0[STAMP_AT].load(Relaxed) as u32
    }

    /// Returns and resets the packet and byte counts of direction `wing`.
    pub(super) fn take_traffic(self, wing: usize) -> (u64, u64) {
        let word = &self.0[WINGS_AT + wing * WING_WORDS];
        // The counter is usually zero, and a plain load does not take the cache line away from the CPU that
        // writes it.
        split(if word.load(Acquire) == 0 { 0 } else { word.swap(0, Acquire) })
    }

    /// Returns the packet and byte counts of direction `wing` without resetting them.
    pub(super) fn traffic(self, wing: usize) -> (u64, u64) {
        split(self.0[WINGS_AT + wing * WING_WORDS].load(Acquire))
    }

    pub(super) fn position(self, wing: usize) -> LanePosition {
        let word = |at: usize| self.0[WINGS_AT + wing * WING_WORDS + at].load(Acquire);
        let halves = |word: u64| (word as u32, (word >> 32) as u32);
        // Read the phase first. The XDP program writes it last, so the sequence numbers are at least as
        // recent.
        let (window, phase) = halves(word(3));
        let ((seen_ms, sent), (acked, edge)) = (halves(word(1)), halves(word(2)));
        LanePosition { seen_ms, sent, acked, edge, window, phase: phase as u8 }
    }

    pub(super) fn set_position(self, wing: usize, position: &LanePosition) {
        let LanePosition { seen_ms, sent, acked, edge, window, phase } = *position;
        let words = [
            u64::from(seen_ms) | u64::from(sent) << 32,
            u64::from(acked) | u64::from(edge) << 32,
            u64::from(window) | u64::from(phase) << 32,
        ];
        let first = WINGS_AT + wing * WING_WORDS + 1;
        self.0[first..].iter().zip(words).for_each(|(word, value)| word.store(value, Relaxed));
    }
}

fn split(traffic: u64) -> (u64, u64) {
    (traffic >> PACKETS_AT, traffic & ((1 << PACKETS_AT) - 1))
}

/// A model of the XDP program, for tests that run without the kernel.
#[cfg(test)]
impl ExpressMemory {
    /// Allocates and leaks memory for one shard with `lanes` entries.
    pub(crate) fn of_test(lanes: usize) -> ExpressMemory {
        let words =
            |n: usize| -> &'static [AtomicU64] { Box::leak((0..n).map(|_| AtomicU64::new(0)).collect()) };
        let buckets = lanes.div_ceil(4).next_power_of_two();
        ExpressMemory {
            index: words(buckets * BUCKET_WORDS),
            lanes: words(lanes * LANE_WORDS),
            shards: words(SHARD_WORDS),
            marks: words(super::mark_pages(lanes as u32) as usize * super::MARK_PAGE_WORDS),
            key: [3, 4],
        }
    }

    /// Simulates forwarding a packet. Returns false if the packet would go to the engine. For TCP, `segment`
    /// holds the sequence number after the segment, the acknowledgement number and the scaled window.
    pub(crate) fn forward(&self, tuple: &Tuple, bytes: u64, segment: Option<(u32, u32, u32)>) -> bool {
        let (flow, reply) = (FlowWords::from(tuple), FlowWords::from(&tuple.reversed()));
        let hash = self.hash(&flow);
        assert_eq!(hash, self.hash(&reply), "both directions are one flow");
        let first = (hash as u32 & self.index_mask()) as usize * BUCKET_WORDS;
        let entries = self.index[first..first + BUCKET_WORDS].iter().map(|word| word.load(Acquire));
        let Some(entry) = entries.into_iter().find(|entry| *entry != 0 && entry >> 32 == hash >> 32) else {
            return false;
        };
        let lane = self.lane(entry as u32 - 1).unwrap();
        let ends = lane.flow();
        let wing = usize::from(ends.arriving != flow);
        let line = self.stamp(0).unwrap().load(Acquire);
        let (stamp, now_ms) = (line as u32, (line >> 32) as u32);
        if (wing == 1 && ends.leaving != reply) || lane.stamp() != stamp {
            return false;
        }
        let mut at = lane.position(wing);
        at.seen_ms = now_ms;
        if let Some((sent, acked, window)) = segment {
            (at.sent, at.acked, at.edge, at.window) = (sent, acked, acked.wrapping_add(window), window);
        }
        lane.set_position(wing, &at);
        self.lanes[(entry as u32 - 1) as usize * LANE_WORDS + WINGS_AT + wing * WING_WORDS]
            .fetch_add(1 << PACKETS_AT | bytes, Release);
        true
    }
}
