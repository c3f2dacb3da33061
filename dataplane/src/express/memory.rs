//! The words that engines and XDP program share. `dataplane/xdp/bpf/express_memory.h` has the same layout as C.

use crate::addr::{Addr, Mac, Tuple};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

// The halves of a word are where the program has them only in this order.
const _: () = assert!(cfg!(target_endian = "little"));

/// Words of a bucket of the index. Each is an entry: the upper half of the flow's hash, and the lane's number plus one.
pub const BUCKET_WORDS: usize = 8;
/// Words of a lane.
pub const LANE_WORDS: usize = 16;
/// Words of a shard's line: until when its lanes count, its stamp with its time, and where its marks are.
pub const SHARD_WORDS: usize = 8;

/// Words of a lane before those of its wings.
const WINGS_AT: usize = 8;
/// Words of a wing.
const WING_WORDS: usize = 4;
/// Where the packets begin in a wing's first word; below them are their bytes.
const PACKETS_AT: u32 = 38;

/// Memory that a process has for as long as it runs, and the key of the index.
#[derive(Clone, Copy, Debug)]
pub struct ExpressMemory {
    /// Buckets: a power of two.
    pub index: &'static [AtomicU64],
    /// Lanes; each shard has as many.
    pub lanes: &'static [AtomicU64],
    /// A line for each shard.
    pub shards: &'static [AtomicU64],
    /// Pages of marks; each shard has as many.
    pub marks: &'static [AtomicU64],
    /// Random: nobody can choose flows that share a bucket.
    pub key: [u64; 2],
}

impl ExpressMemory {
    /// How many lanes there are.
    pub fn lanes_total(&self) -> u32 {
        (self.lanes.len() / LANE_WORDS) as u32
    }

    /// What the hash of a flow is cut with to find its bucket.
    pub fn index_mask(&self) -> u32 {
        (self.index.len() / BUCKET_WORDS).saturating_sub(1) as u32
    }

    /// Until when a shard's lanes count, in nanoseconds of `CLOCK_MONOTONIC`. Its worker puts it off again and again.
    pub fn lease(&self, shard: u16) -> Option<&'static AtomicU64> {
        self.shards.get(usize::from(shard) * SHARD_WORDS)
    }

    /// The word behind it: stamp and time.
    pub(super) fn stamp(&self, shard: u16) -> Option<&'static AtomicU64> {
        self.shards.get(usize::from(shard) * SHARD_WORDS + 1)
    }

    /// The next word: what is added to the number of a lane to find its mark.
    pub(super) fn marks_offset(&self, shard: u16) -> Option<&'static AtomicU64> {
        self.shards.get(usize::from(shard) * SHARD_WORDS + 2)
    }

    pub(super) fn lane(&self, number: u32) -> Option<Lane> {
        let first = number as usize * LANE_WORDS;
        self.lanes.get(first..first + LANE_WORDS).and_then(|words| words.first_chunk()).map(Lane)
    }

    /// Leads both directions of a flow to a lane. `false`: a bucket is full.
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

    /// Whether the buckets of a flow would be at most half full with it.
    pub(super) fn has_room_to_spare(&self, flow: &LaneFlow) -> bool {
        let used = |ends| self.place(ends, 0).0.iter().filter(|word| word.load(Relaxed) != 0).count();
        flow.ends().all(|ends| used(ends) < BUCKET_WORDS / 2)
    }

    /// Leads them there no more.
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

    /// The same for both directions of a flow.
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

/// Odd multipliers whose bits are mixed well.
const SPREAD: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xd6e8_feb8_6659_fd93];

/// The first direction of a flow as it stands in a packet's headers: addresses, then ports and protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FlowWords([u64; 5]);

/// Ports and protocol in the last of them; the rest of that word is the lane's own.
const FLOW_BITS: u64 = (1 << 40) - 1;

/// The ends of a session's first direction: as its packets come, and as they leave. Replies come to the latter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LaneFlow {
    arriving: FlowWords,
    leaving: FlowWords,
}

impl LaneFlow {
    pub(super) fn new(arriving: &Tuple, leaving: &Tuple) -> LaneFlow {
        LaneFlow { arriving: arriving.into(), leaving: leaving.into() }
    }

    /// Those by which packets are looked up: one pair, or two.
    fn ends(&self) -> impl Iterator<Item = &FlowWords> {
        let other = Some(&self.leaving).filter(|leaving| **leaving != self.arriving);
        std::iter::once(&self.arriving).chain(other)
    }

    fn is_translated(&self) -> bool {
        self.arriving != self.leaving
    }

    /// As the lane has it. IPv4 leaves the upper words free: translated ends have their place there.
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

/// An IPv4 address is alone in the lower word.
fn address_words(addr: Addr) -> [u64; 2] {
    match addr.to_v4() {
        Some(v4) => [0, u64::from(u32::from_ne_bytes(v4))],
        None => {
            let bits = addr.0.to_be();
            [bits as u64, (bits >> 64) as u64]
        }
    }
}

/// All that the program forwards a session's packets by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct LaneRoute {
    pub(super) shard: u16,
    /// The number of the port that each wing comes in by, plus one. It leaves by the other's.
    pub(super) ports: [u8; 2],
    pub(super) stamp: u32,
    pub(super) idle_ms: u32,
    /// Largest IP packet of both ways.
    pub(super) mtu: u16,
    /// Next hop of each wing.
    pub(super) macs: [Mac; 2],
    /// TCP: by how many bits the windows are scaled that each wing grants.
    pub(super) shifts: [u8; 2],
    /// Wings whose checksums may be left to be completed, a bit for each.
    pub(super) partial: u8,
    /// TCP: a FIN is the engine's.
    pub(super) no_fins: bool,
}

/// What the program notes of a wing, beside its packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LanePosition {
    /// When its last packet came.
    pub(crate) seen_ms: u32,
    /// TCP: number behind the last byte sent.
    pub(crate) sent: u32,
    /// TCP: highest acknowledgement.
    pub(crate) acked: u32,
    /// TCP: highest number that it lets the other wing send.
    pub(crate) edge: u32,
    /// TCP: largest window that it granted.
    pub(crate) window: u32,
    /// TCP: bits of [`crate::session::tcp::phase`].
    pub(crate) phase: u8,
}

/// One session's lane.
#[derive(Clone, Copy)]
pub(super) struct Lane(&'static [AtomicU64; LANE_WORDS]);

/// The word that is written last: without its stamp a lane counts for nothing.
const STAMP_AT: usize = 5;

/// In the last word of a lane's route: its ends are translated.
const TRANSLATED: u64 = 1 << 58;
/// There too: a FIN is the engine's.
const NO_FINS: u64 = 1 << 59;

impl Lane {
    pub(super) fn flow(self) -> LaneFlow {
        let word = |at: usize| self.0[at].load(Relaxed);
        let words = [word(0), word(1), word(2), word(3), word(4) & FLOW_BITS];
        LaneFlow::of_words(words, word(7) & TRANSLATED != 0)
    }

    /// What it is put back to when its session leaves: nothing, and when that was.
    pub(super) fn close(self, now_ms: u32) {
        self.0[STAMP_AT].store(u64::from(now_ms) << 32, Release);
    }

    /// When its last session left it. Only of one that is closed.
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

    /// How long its session may idle. Only of one that is open.
    pub(super) fn idle_ms(self) -> u32 {
        (self.0[STAMP_AT].load(Relaxed) >> 32) as u32
    }

    /// Changes how long its session may idle. Only of one that is open.
    pub(super) fn set_idle(self, idle_ms: u32) {
        self.0[STAMP_AT].store(u64::from(self.stamp()) | u64::from(idle_ms) << 32, Release);
    }

    /// Leaves FINs to the engine, until it is opened again.
    pub(super) fn refuse_fins(self) {
        let word = self.0[7].load(Relaxed);
        // Every packet reads this line.
        if word & NO_FINS == 0 {
            self.0[7].store(word | NO_FINS, Release);
        }
    }

    /// As in [`LaneRoute`].
    pub(super) fn ports(self) -> [u8; 2] {
        let own = self.0[4].load(Relaxed);
        [(own >> 48) as u8, (own >> 56) as u8]
    }

    pub(super) fn stamp(self) -> u32 {
        self.0[STAMP_AT].load(Relaxed) as u32
    }

    /// Packets and bytes of a wing since the last call.
    pub(super) fn take_traffic(self, wing: usize) -> (u64, u64) {
        let word = &self.0[WINGS_AT + wing * WING_WORDS];
        // Most are read in vain, and a plain read leaves the line with the processor that writes it.
        split(if word.load(Acquire) == 0 { 0 } else { word.swap(0, Acquire) })
    }

    /// The same, and the next call returns them again.
    pub(super) fn traffic(self, wing: usize) -> (u64, u64) {
        split(self.0[WINGS_AT + wing * WING_WORDS].load(Acquire))
    }

    pub(super) fn position(self, wing: usize) -> LanePosition {
        let word = |at: usize| self.0[WINGS_AT + wing * WING_WORDS + at].load(Acquire);
        let halves = |word: u64| (word as u32, (word >> 32) as u32);
        // The phase first: the program writes it last, so the numbers are at least as new.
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

/// What the XDP program does with this memory, for tests that have no kernel.
#[cfg(test)]
impl ExpressMemory {
    /// Room for so many lanes of one shard.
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

    /// Forwards a packet of this direction: `false` if that is the engine's job. `segment`: where a TCP segment leaves its
    /// wing (number behind it, acknowledgement, window as it is scaled).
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
