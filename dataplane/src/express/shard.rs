//! The lanes of one engine.

use super::PortTraffic;
use super::marks::{LaneMarks, MARK_PAGE_WORDS, PAGE_LANES, mark_pages};
use super::memory::{ExpressMemory, Lane, LaneFlow, LanePosition, LaneRoute};
use crate::addr::{Mac, Tuple, proto};
use crate::route::{PORTS_MAX, PortId, PortSet};
use crate::session::record::{Cold, SessionId};
use crate::session::tcp::{LEARN_AFTER_MS, phase, seq_max, take_phase};
use crate::table::{HotLine, SlotId};
use std::sync::atomic::Ordering::Release;

/// For so long no other session gets a lane that was left: whoever was forwarding by it is done by then.
const REST_MS: u32 = 1_000;
/// Lanes that were left and may have counted one more packet meanwhile.
const LEFT_MAX: usize = 1_024;
/// Numbers in sequence space compare only while less than this was sent since.
const NEAR_BYTES: u64 = 1 << 30;
/// Most unfinished handshakes that have a lane, and one for so many lanes at most. The others are finished by the engine, and
/// get theirs then.
const HANDSHAKES_MAX: u32 = 1_024;
const LANES_PER_HANDSHAKE: u32 = 16;

/// What lets a session into its lane.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneAdmission {
    /// The port that each wing comes in by; it leaves by the other's.
    pub(crate) ports: [PortId; 2],
    /// Next hop of each wing.
    pub(crate) macs: [Mac; 2],
    /// Largest IP packet of both ways.
    pub(crate) mtu: u32,
    /// Ports, by wing, that complete checksums.
    pub(crate) partial: [bool; 2],
    /// Longer idle it may not be.
    pub(crate) idle_ms: u32,
    /// TCP: by how many bits the windows are scaled that each wing grants.
    pub(crate) shifts: [u8; 2],
    /// TCP: a FIN is the engine's.
    pub(crate) no_fins: bool,
}

/// What the lane of a session counted since the engine last looked.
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

    /// Adds it to what is known of the session. New facts are noted as [`Cold::unfollowed`].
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

/// Which sessions of an engine have a lane, and what the lanes counted. Without memory no session has one.
#[derive(Default)]
pub(crate) struct ExpressShard {
    memory: Option<ExpressMemory>,
    shard: u16,
    /// The lane of slot 0.
    first: u32,
    lanes: u32,
    /// A bit for each slot whose session has a lane.
    held: Vec<u64>,
    held_total: u32,
    /// A bit for each of them whose handshake is unfinished, as far as the engine has followed it.
    handshakes: Vec<u64>,
    handshakes_total: u32,
    marks: LaneMarks,
    left: Vec<(SlotId, SessionId)>,
    /// Ports whose packets may go by lanes.
    ports: PortSet,
    /// While no session is let in: whether one was refused.
    bar: Option<bool>,
    stamp: u32,
    now_ms: u32,
    /// When the engine last had taken all that had come.
    idle_ms: u32,
    packets: u64,
    bytes: u64,
    by_port: Vec<PortTraffic>,
}

/// After so long without a moment's rest sessions get lanes all the same. The packets that still wait for the engine are
/// overtaken once; otherwise an engine that is overloaded would stay so.
const PATIENCE_MS: u32 = 50;
/// A session whose packets come further apart than this has no other one waiting.
const GAP_MS: u32 = 5;

impl ExpressShard {
    /// Opens the lanes of that shard.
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

    /// A batch begins; `all`: nothing is left behind it.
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

    /// From now on every lane is out of force until its session is let in again: something changed that all depend on.
    pub(crate) fn outdate(&mut self) {
        // 0 is the stamp of a lane that is closed.
        self.stamp = self.stamp.checked_add(1).unwrap_or(1);
        self.publish_stamp();
    }

    /// Replaces the ports whose packets may go by lanes.
    pub(crate) fn set_ports(&mut self, ports: PortSet) {
        if ports != self.ports {
            self.ports = ports;
            self.outdate();
        }
    }

    /// Whether packets may go by lanes between these ports.
    #[inline]
    pub(crate) fn joins(&self, a: PortId, b: PortId) -> bool {
        self.ports.contains(a) && self.ports.contains(b)
    }

    /// Whether the session in a slot has a lane.
    #[inline]
    pub(crate) fn holds(&self, slot: SlotId) -> bool {
        self.held.get(slot.0 as usize / 64).is_some_and(|bits| bits >> (slot.0 % 64) & 1 != 0)
    }

    /// Whether the lane of a slot is in force.
    pub(crate) fn is_current(&self, slot: SlotId) -> bool {
        self.holds(slot) && self.lane(slot).is_some_and(|lane| lane.stamp() == self.stamp)
    }

    /// How many sessions have one.
    pub(crate) fn held_total(&self) -> u32 {
        self.held_total
    }

    /// Whether one more unfinished handshake may have one.
    pub(crate) fn takes_handshake(&self) -> bool {
        self.handshakes_total < HANDSHAKES_MAX.min(self.lanes.div_ceil(LANES_PER_HANDSHAKE))
    }

    /// Notes whether the lane of a slot is that of an unfinished handshake; returns whether it was.
    fn set_handshake(&mut self, slot: SlotId, is_one: bool) -> bool {
        let (bits, bit) = (&mut self.handshakes[slot.0 as usize / 64], 1 << (slot.0 % 64));
        let was_one = *bits & bit != 0;
        *bits = if is_one { *bits | bit } else { *bits & !bit };
        self.handshakes_total = self.handshakes_total + u32::from(is_one) - u32::from(was_one);
        was_one
    }

    /// Where the program marks the lanes whose phase it has changed.
    pub(crate) fn marks(&self) -> LaneMarks {
        self.marks
    }

    /// The first slot from `from` on, and before `end`, whose session has one.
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

    /// Whether packets of a session may still wait for the engine, which those of the lane would overtake. Its last one came
    /// `gap_ms` after the one before.
    pub(crate) fn would_overtake(&self, gap_ms: u32) -> bool {
        let busy_ms = self.now_ms.wrapping_sub(self.idle_ms);
        gap_ms < GAP_MS && busy_ms > 0 && busy_ms < PATIENCE_MS
    }

    /// No session is let in from now on: a capture wants to see its packets.
    pub(crate) fn bar(&mut self) {
        self.bar = Some(false);
    }

    /// Sessions are let in again. Returns whether one was refused meanwhile.
    pub(crate) fn lift_bar(&mut self) -> bool {
        self.bar.take() == Some(true)
    }

    /// Lets a session into its lane, or renews what the lane has. Its first direction comes with the one tuple and leaves with the
    /// other.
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
            // A flood must not use up the places of a capture.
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

    /// The connection in a lane is past its handshake, and may idle for so long now. The program goes on meanwhile.
    pub(crate) fn go_on(&mut self, slot: SlotId, idle_ms: u32) {
        if let Some(lane) = self.lane(slot).filter(|_| self.holds(slot)) {
            lane.set_idle(idle_ms);
            self.set_handshake(slot, false);
        }
    }

    /// The engine has taken data that the lane of a slot does not know of. So the program cannot tell whether a FIN is behind all
    /// data.
    pub(crate) fn refuse_fins(&self, slot: SlotId) {
        self.lane(slot).into_iter().for_each(Lane::refuse_fins);
    }

    /// Returns the highest sequence number that the XDP program knows for direction `wing` of the session in `slot`.
    pub(crate) fn sent(&self, slot: SlotId, wing: usize) -> Option<u32> {
        self.lane(slot).map(|lane: Lane| lane.position(wing).sent)
    }

    /// Wakes a lane whose wings, or one of them, have not been seen for so long that the program leaves all packets to the engine.
    /// While it forwards, only the program says where the wings are: what both wrote would be lost now and then.
    pub(crate) fn wake(&self, slot: SlotId, positions: &[LanePosition; 2]) {
        let Some(lane) = self.lane(slot) else { return };
        let sleeps = |w: usize| self.now_ms.wrapping_sub(lane.position(w).seen_ms) as i32 > LEARN_AFTER_MS;
        if sleeps(0) || sleeps(1) {
            (0..2).for_each(|w| lane.set_position(w, &positions[w]));
        }
    }

    /// Takes a session out of its lane.
    #[cold]
    pub(crate) fn leave(&mut self, slot: SlotId, id: SessionId) {
        let (Some(memory), Some(lane)) = (self.memory, self.lane(slot)) else { return };
        memory.withdraw(&lane.flow(), self.first + slot.0);
        // A handshake that nobody has finished has rested since its lane stopped waiting for that.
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

    /// What the lane of a slot counted since the last call; `None` if it is nothing.
    pub(crate) fn take(&mut self, slot: SlotId) -> Option<LaneNews> {
        let lane = self.lane(slot)?;
        let news = LaneNews::of(lane, Lane::take_traffic)?;
        self.count(lane, &news);
        Some(news)
    }

    /// The same, without taking it: for who only looks.
    pub(crate) fn look(&self, slot: SlotId) -> Option<LaneNews> {
        let lane = self.lane(slot).filter(|_| self.holds(slot))?;
        LaneNews::of(lane, Lane::traffic)
    }

    /// A session that left its lane, and its slot: a packet may have been on its way by it.
    #[inline]
    pub(crate) fn next_left(&mut self) -> Option<(SlotId, SessionId)> {
        self.left.pop()
    }

    /// Counts what nobody has taken of a lane that gets another session.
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

    /// Packets and bytes that all lanes forwarded since the last call.
    #[inline]
    pub(crate) fn take_forwarded(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.packets), std::mem::take(&mut self.bytes))
    }

    /// What all lanes carried, by port.
    pub(crate) fn by_port(&self) -> impl Iterator<Item = (PortId, PortTraffic)> {
        let ports = (0u8..).map(PortId).zip(self.by_port.iter().copied());
        ports.filter(|(_, traffic)| *traffic != PortTraffic::default())
    }
}
