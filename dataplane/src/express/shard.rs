//! Manages one engine's entries in the XDP fast path.

use super::PortTraffic;
use super::marks::{LaneMarks, MARK_PAGE_WORDS, PAGE_LANES, mark_pages};
use super::memory::{ExpressMemory, Lane, LaneFlow, LanePosition, LaneRoute};
use crate::addr::{Mac, Tuple, proto};
use crate::route::{PORTS_MAX, PortId, PortSet};
use crate::session::record::{Cold, SessionId};
use crate::session::tcp::{LEARN_AFTER_MS, phase, seq_max, take_phase};
use crate::table::{HotLine, SlotId};
use std::sync::atomic::Ordering::Release;

/// Grace period before a closed entry is reused for another flow. By then, the XDP program has finished any
/// packet that used the old contents.
const REST_MS: u32 = 1_000;
/// Maximum number of closed entries that are queued for a final read of their counters, in case the XDP
/// program was still forwarding a packet when the entry was closed.
const LEFT_MAX: usize = 1_024;
/// Sequence numbers are comparable only if fewer than this many bytes were sent between them.
const NEAR_BYTES: u64 = 1 << 30;
/// At most this many incomplete handshakes are offloaded, and at most one per `LANES_PER_HANDSHAKE` entries.
/// The engine completes other handshakes itself, and offloads those sessions afterwards.
const HANDSHAKES_MAX: u32 = 1_024;
const LANES_PER_HANDSHAKE: u32 = 16;

/// The parameters for offloading a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneAdmission {
    /// Ingress interface, per direction. Each direction leaves on the other's ingress interface.
    pub(crate) ports: [PortId; 2],
    /// Next-hop MAC address, per direction.
    pub(crate) macs: [Mac; 2],
    /// Maximum IP packet size, for both directions.
    pub(crate) mtu: u32,
    /// True if the direction's ingress interface allows partial checksums.
    pub(crate) partial: [bool; 2],
    /// Idle timeout, after which the XDP program passes packets to the engine.
    pub(crate) idle_ms: u32,
    /// The TCP window scale shift for the windows that each direction advertises.
    pub(crate) shifts: [u8; 2],
    /// True if TCP FINs must go to the engine.
    pub(crate) no_fins: bool,
}

/// The counter deltas and current TCP state of an offloaded session, read from its fast-path entry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LaneNews {
    packets: [u64; 2],
    bytes: [u64; 2],
    positions: [LanePosition; 2],
}

impl LaneNews {
    fn of(lane: Lane, traffic: fn(Lane, usize) -> (u64, u64)) -> Option<LaneNews> {
        let [first, reply] = [traffic(lane, 0), traffic(lane, 1)];
        (first.0 + reply.0 > 0).then(|| LaneNews {
            packets: [first.0, reply.0],
            bytes: [first.1, reply.1],
            positions: [lane.position(0), lane.position(1)],
        })
    }

    /// Merges the update into the session. Sets [`Cold::unfollowed`] if the TCP handshake or close has
    /// progressed.
    pub(crate) fn join(&self, hot: &mut HotLine, cold: &mut Cold) {
        let near = self.bytes[0] + self.bytes[1] < NEAR_BYTES;
        let later = |known: u32, lane: u32| if near { seq_max(known, lane) } else { lane };
        for w in (0..2).filter(|w| self.packets[*w] > 0) {
            let at = &self.positions[w];
            cold.packets[w] += self.packets[w];
            cold.bytes[w] += self.bytes[w];
            hot.last_seen_ms = seq_max(hot.last_seen_ms, at.seen_ms);
            if hot.protocol == proto::TCP {
                cold.unfollowed |= u8::from(take_phase(&mut cold.wings, w, at.phase, at.acked));
                let own = &mut cold.wings[w];
                own.seq_max = later(own.seq_max, at.sent);
                own.ack_max = later(own.ack_max, at.acked);
                own.edge_max = later(own.edge_max, at.edge);
                own.window_max = own.window_max.max(at.window);
                cold.tcp_seen_ms[w] = seq_max(cold.tcp_seen_ms[w], at.seen_ms).max(1);
            }
        }
    }
}

/// Tracks an engine's offloaded sessions and their traffic. The default value has no shared memory and
/// offloads nothing.
#[derive(Default)]
pub(crate) struct ExpressShard {
    memory: Option<ExpressMemory>,
    shard: u16,
    /// Number of the fast-path entry for slot 0.
    first: u32,
    lanes: u32,
    /// Bitmap by slot: set if the session is offloaded.
    held: Vec<u64>,
    held_total: u32,
    /// Bitmap by slot: set if the offloaded session's handshake was incomplete when the engine last checked.
    handshakes: Vec<u64>,
    handshakes_total: u32,
    marks: LaneMarks,
    left: Vec<(SlotId, SessionId)>,
    /// The interfaces on which the fast path is enabled.
    ports: PortSet,
    /// `Some` while a packet capture blocks offloading. The flag records whether a session would otherwise
    /// have been offloaded.
    bar: Option<bool>,
    stamp: u32,
    now_ms: u32,
    /// Time at which the engine last had no receive backlog.
    idle_ms: u32,
    packets: u64,
    bytes: u64,
    by_port: Vec<PortTraffic>,
}

/// After the engine has had a receive backlog for this long, sessions are offloaded even if some of their
/// packets may still be queued. This reorders those packets once, but an overloaded engine could not recover
/// otherwise.
const PATIENCE_MS: u32 = 50;
/// A session with at least this gap between packets is assumed to have none in the engine's receive queue.
const GAP_MS: u32 = 5;

impl ExpressShard {
    /// Creates the state for `shard`, which uses its share of `memory`, up to `capacity` entries.
    pub(crate) fn new(memory: ExpressMemory, shard: u16, shards: u16, capacity: u32) -> ExpressShard {
        let each = memory.lanes_total() / u32::from(shards.max(1));
        let lanes = each.min(capacity);
        let (first, first_page) = (each * u32::from(shard), mark_pages(each) * u32::from(shard));
        if let Some(word) = memory.marks_offset(shard) {
            word.store(u64::from(first_page * PAGE_LANES - first), Release);
        }
        let pages = memory.marks.get(first_page as usize * MARK_PAGE_WORDS..).unwrap_or_default();
        ExpressShard {
            memory: Some(memory),
            shard,
            first,
            lanes,
            held: vec![0; lanes.div_ceil(64) as usize],
            handshakes: vec![0; lanes.div_ceil(64) as usize],
            marks: LaneMarks(pages.get(..mark_pages(lanes) as usize * MARK_PAGE_WORDS).unwrap_or_default()),
            left: Vec::with_capacity(LEFT_MAX),
            stamp: 1,
            by_port: vec![PortTraffic::default(); PORTS_MAX],
            ..ExpressShard::default()
        }
    }

    /// Publishes the current time at the start of a batch. `all` is true if the batch drained the receive
    /// backlog.
    #[inline]
    pub(crate) fn begin(&mut self, now_ms: u32, all: bool) {
        self.now_ms = now_ms;
        if all {
            self.idle_ms = now_ms;
        }
        if self.memory.is_some() {
            self.publish_stamp();
        }
    }

    fn publish_stamp(&self) {
        if let Some(word) = self.memory.as_ref().and_then(|memory| memory.stamp(self.shard)) {
            word.store(u64::from(self.stamp) | u64::from(self.now_ms) << 32, Release);
        }
    }

    /// Invalidates all entries by advancing the generation stamp. Each session must be offloaded again. Call
    /// this when state that all entries depend on changes.
    pub(crate) fn outdate(&mut self) {
        // Skip 0, which marks a closed entry.
        self.stamp = self.stamp.checked_add(1).unwrap_or(1);
        self.publish_stamp();
    }

    /// Sets the interfaces on which the fast path is enabled. A change invalidates all entries.
    pub(crate) fn set_ports(&mut self, ports: PortSet) {
        if ports != self.ports {
            self.ports = ports;
            self.outdate();
        }
    }

    /// Returns true if the fast path is enabled on both interfaces.
    #[inline]
    pub(crate) fn joins(&self, a: PortId, b: PortId) -> bool {
        self.ports.contains(a) && self.ports.contains(b)
    }

    /// Returns true if the session in `slot` has a fast-path entry, even an outdated one.
    #[inline]
    pub(crate) fn holds(&self, slot: SlotId) -> bool {
        self.held.get(slot.0 as usize / 64).is_some_and(|bits| bits >> (slot.0 % 64) & 1 != 0)
    }

    /// Returns true if the session in `slot` has a fast-path entry with the current stamp.
    pub(crate) fn is_current(&self, slot: SlotId) -> bool {
        self.holds(slot) && self.lane(slot).is_some_and(|lane| lane.stamp() == self.stamp)
    }

    /// Returns the number of offloaded sessions.
    pub(crate) fn held_total(&self) -> u32 {
        self.held_total
    }

    /// Returns true if another incomplete handshake may be offloaded.
    pub(crate) fn takes_handshake(&self) -> bool {
        self.handshakes_total < HANDSHAKES_MAX.min(self.lanes.div_ceil(LANES_PER_HANDSHAKE))
    }

    /// Sets whether the entry for `slot` has an incomplete handshake, and returns the previous value.
    fn set_handshake(&mut self, slot: SlotId, is_one: bool) -> bool {
        let (bits, bit) = (&mut self.handshakes[slot.0 as usize / 64], 1 << (slot.0 % 64));
        let was_one = *bits & bit != 0;
        *bits = if is_one { *bits | bit } else { *bits & !bit };
        self.handshakes_total = self.handshakes_total + u32::from(is_one) - u32::from(was_one);
        was_one
    }

    /// Returns the dirty marks that the XDP program sets on entries whose TCP phase it has changed.
    pub(crate) fn marks(&self) -> LaneMarks {
        self.marks
    }

    /// Returns the first slot in `from..end` whose session is offloaded.
    pub(crate) fn next_held(&self, from: u32, end: u32) -> Option<SlotId> {
        let mut at = from as usize / 64;
        let mut bits = self.held.get(at)? >> (from % 64) << (from % 64);
        while bits == 0 {
            at += 1;
            if at as u32 * 64 >= end {
                return None;
            }
            bits = *self.held.get(at)?;
        }
        let slot = at as u32 * 64 + bits.trailing_zeros();
        (slot < end).then_some(SlotId(slot))
    }

    fn lane(&self, slot: SlotId) -> Option<Lane> {
        self.memory.as_ref().filter(|_| slot.0 < self.lanes)?.lane(self.first + slot.0)
    }

    /// Returns true if offloading the session now could reorder its packets, because some may still be queued
    /// for the engine. `gap_ms` is the time between its last two packets. Returns false once the backlog has
    /// lasted `PATIENCE_MS`, so that an overloaded engine can recover.
    pub(crate) fn would_overtake(&self, gap_ms: u32) -> bool {
        let busy_ms = self.now_ms.wrapping_sub(self.idle_ms);
        gap_ms < GAP_MS && busy_ms > 0 && busy_ms < PATIENCE_MS
    }

    /// Blocks offloading until `lift_bar` is called, so that a capture sees the packets.
    pub(crate) fn bar(&mut self) {
        self.bar = Some(false);
    }

    /// Allows offloading again. Returns true if the block kept a session with a completed handshake from
    /// being offloaded.
    pub(crate) fn lift_bar(&mut self) -> bool {
        self.bar.take() == Some(true)
    }

    /// Offloads a session, or refreshes its entry. `arriving` and `leaving` are the tuples of the original
    /// direction before and after NAT.
    ///
    /// Does nothing if the slot has no fast-path entry, a capture blocks offloading, the entry is in its
    /// grace period after use by another flow, or the index has no space. An incomplete handshake may fill an
    /// index bucket only halfway.
    pub(crate) fn admit(
        &mut self,
        slot: SlotId,
        [arriving, leaving]: [&Tuple; 2],
        positions: [LanePosition; 2],
        by: &LaneAdmission,
    ) {
        let (Some(memory), Some(lane)) = (self.memory, self.lane(slot)) else { return };
        let is_handshake = positions[0].phase & phase::OWES_ACK != 0;
        if let Some(was_refused) = &mut self.bar {
            // Ignore handshakes, so that a SYN flood cannot exhaust a capture's session limit.
            *was_refused |= !is_handshake;
            return;
        }
        let flow = LaneFlow::new(arriving, leaving);
        let held = self.holds(slot);
        if !held {
            let rests = lane.stamp() == 0 && self.now_ms.wrapping_sub(lane.closed_ms()) < REST_MS;
            if rests && lane.closed_ms() != 0 && lane.flow() != flow {
                return;
            }
            if is_handshake && !memory.has_room_to_spare(&flow) {
                return;
            }
            self.settle(lane);
        }
        let port = |w: usize| by.ports[w].0 + 1;
        let route = LaneRoute {
            shard: self.shard,
            ports: [port(0), port(1)],
            stamp: self.stamp,
            idle_ms: by.idle_ms,
            mtu: u16::try_from(by.mtu).unwrap_or(u16::MAX),
            macs: by.macs,
            shifts: by.shifts,
            partial: u8::from(by.partial[0]) | u8::from(by.partial[1]) << 1,
            no_fins: by.no_fins,
        };
        (0..2).for_each(|w| lane.set_position(w, &positions[w]));
        lane.open(&flow, &route);
        if !held {
            if !memory.enter(&flow, self.first + slot.0) {
                lane.close(0);
                return;
            }
            self.held[slot.0 as usize / 64] |= 1 << (slot.0 % 64);
            self.held_total += 1;
        }
        self.set_handshake(slot, is_handshake);
    }

    /// Marks an offloaded connection's handshake as complete and sets its new idle timeout. The XDP program
    /// keeps forwarding during the update.
    pub(crate) fn go_on(&mut self, slot: SlotId, idle_ms: u32) {
        if let Some(lane) = self.lane(slot).filter(|_| self.holds(slot)) {
            lane.set_idle(idle_ms);
            self.set_handshake(slot, false);
        }
    }

    /// Makes the XDP program pass the session's FINs to the engine. Call this when the engine has accepted
    /// data that the entry does not reflect, because the program then cannot check that a FIN follows all
    /// data.
    pub(crate) fn refuse_fins(&self, slot: SlotId) {
        self.lane(slot).into_iter().for_each(Lane::refuse_fins);
    }

    /// Returns the sequence number just past the last byte that the fast-path entry of `slot` has recorded
    /// for direction `wing`.
    pub(crate) fn sent(&self, slot: SlotId, wing: usize) -> Option<u32> {
        self.lane(slot).map(|lane: Lane| lane.position(wing).sent)
    }

    /// Refreshes the TCP state of an entry if either direction has been idle for so long that the XDP program
    /// passes all packets to the engine. While the program is forwarding, only the program may write that
    /// state, because concurrent writes could lose updates.
    pub(crate) fn wake(&self, slot: SlotId, positions: &[LanePosition; 2]) {
        let Some(lane) = self.lane(slot) else { return };
        let sleeps = |w: usize| self.now_ms.wrapping_sub(lane.position(w).seen_ms) as i32 > LEARN_AFTER_MS;
        if sleeps(0) || sleeps(1) {
            (0..2).for_each(|w| lane.set_position(w, &positions[w]));
        }
    }

    /// Removes a session from the fast path.
    #[cold]
    pub(crate) fn leave(&mut self, slot: SlotId, id: SessionId) {
        let (Some(memory), Some(lane)) = (self.memory, self.lane(slot)) else { return };
        memory.withdraw(&lane.flow(), self.first + slot.0);
        // The grace period before the entry is reused normally starts now. For an incomplete handshake, it
        // began when the entry's idle timeout expired, because the XDP program stopped using the entry then.
        let seen_ms = seq_max(lane.position(0).seen_ms, lane.position(1).seen_ms);
        let idle_ms = (self.now_ms.wrapping_sub(seen_ms) as i32).max(0) as u32;
        let rested_ms =
            if self.set_handshake(slot, false) { idle_ms.saturating_sub(lane.idle_ms()) } else { 0 };
        lane.close(self.now_ms.wrapping_sub(rested_ms).max(1));
        self.held[slot.0 as usize / 64] &= !(1 << (slot.0 % 64));
        self.held_total -= 1;
        if self.left.len() < LEFT_MAX {
            self.left.push((slot, id));
        }
    }

    /// Returns and resets the counters of the entry for `slot`, and adds them to the shard's totals. Returns
    /// `None` if no packet was counted.
    pub(crate) fn take(&mut self, slot: SlotId) -> Option<LaneNews> {
        let lane = self.lane(slot)?;
        let news = LaneNews::of(lane, Lane::take_traffic)?;
        self.count(lane, &news);
        Some(news)
    }

    /// Returns the counters of the entry for `slot` without resetting them. Returns `None` if the session is
    /// not offloaded or no packet was counted.
    pub(crate) fn look(&self, slot: SlotId) -> Option<LaneNews> {
        let lane = self.lane(slot).filter(|_| self.holds(slot))?;
        LaneNews::of(lane, Lane::traffic)
    }

    /// Pops a session that was removed from the fast path. Its entry may since have counted a packet that was
    /// in flight.
    #[inline]
    pub(crate) fn next_left(&mut self) -> Option<(SlotId, SessionId)> {
        self.left.pop()
    }

    /// Adds an entry's leftover counters to the shard's totals before the entry is reused.
    fn settle(&mut self, lane: Lane) {
        if let Some(news) = LaneNews::of(lane, Lane::take_traffic) {
            self.count(lane, &news);
        }
    }

    fn count(&mut self, lane: Lane, news: &LaneNews) {
        let ports = lane.ports();
        for w in 0..2 {
            let (packets, bytes) = (news.packets[w], news.bytes[w]);
            self.packets += packets;
            self.bytes += bytes;
            if let Some(port) = self.by_port.get_mut(usize::from(ports[w]).wrapping_sub(1)) {
                port.rx_packets += packets;
                port.rx_bytes += bytes;
            }
            if let Some(port) = self.by_port.get_mut(usize::from(ports[1 - w]).wrapping_sub(1)) {
                port.tx_packets += packets;
                port.tx_bytes += bytes;
            }
        }
    }

    /// Returns the packets and bytes forwarded by the fast path since the last call.
    #[inline]
    pub(crate) fn take_forwarded(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.packets), std::mem::take(&mut self.bytes))
    }

    /// Returns the cumulative fast-path traffic of each interface that has any.
    pub(crate) fn by_port(&self) -> impl Iterator<Item = (PortId, PortTraffic)> {
        let ports = (0u8..).map(PortId).zip(self.by_port.iter().copied());
        ports.filter(|(_, traffic)| *traffic != PortTraffic::default())
    }
}
