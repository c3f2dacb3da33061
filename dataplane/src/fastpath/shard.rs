//! Manages one engine's entries in the XDP fast path.

use super::PortTraffic;
use super::flow::FastPathFlow;
use super::marks::{DIRTY_MARK_PAGE_WORDS, DirtyMarks, ENTRIES_PER_MARK_PAGE, mark_page_count};
use super::memory::{FastPathDirState, FastPathEntry, FastPathMemory, OffloadParams, TrafficCount};
use crate::addr::{Tuple, proto};
use crate::route::{PORTS_MAX, PortId, PortSet};
use crate::session::Direction;
use crate::session::record::{ColdLines, SessionId, local_flag};
use crate::session::tcp::{RELEARN_WINDOW_BOUNDS_AFTER_MS, apply_fastpath_phase, phase, seq_max};
use crate::table::{HotLine, SlotId};
use std::sync::atomic::Ordering::Release;

/// Grace period before a closed entry is reused for another flow. By then, the XDP program has finished any
/// packet that used the old contents.
const ENTRY_REUSE_GRACE_MS: u32 = 1_000;
/// Maximum number of closed entries that are queued for a final read of their counters, in case the XDP
/// program was still forwarding a packet when the entry was closed.
const MAX_RECENTLY_CLOSED_ENTRIES: usize = 1_024;
/// Sequence numbers are comparable only if fewer than this many bytes were sent between them.
const SEQ_COMPARISON_DISTANCE_LIMIT: u64 = 1 << 30;
const BYTES_PER_ACK_MAX: u64 = 1 << 20;
/// At most this many incomplete handshakes are offloaded, and at most one per `MIN_ENTRIES_PER_OFFLOADED_HANDSHAKE`
/// entries. The engine completes other handshakes itself, and offloads those sessions afterwards.
const MAX_OFFLOADED_HANDSHAKES: u32 = 1_024;
const MIN_ENTRIES_PER_OFFLOADED_HANDSHAKE: u32 = 16;

/// The counter deltas and current TCP state of an offloaded session, read from its fast-path entry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FastPathSessionUpdate {
    packet_deltas_by_direction: [u64; 2],
    byte_deltas_by_direction: [u64; 2],
    directions: [FastPathDirState; 2],
    /// These may acknowledge much data that another node has forwarded.
    one_sided_segments: u64,
}

impl FastPathSessionUpdate {
    fn from_entry(
        entry: FastPathEntry,
        read_traffic: fn(FastPathEntry, Direction) -> TrafficCount,
    ) -> Option<FastPathSessionUpdate> {
        let [original, reply]: [TrafficCount; 2] =
            [read_traffic(entry, Direction::Original), read_traffic(entry, Direction::Reply)];
        (original.packets + reply.packets > 0).then(|| FastPathSessionUpdate {
            packet_deltas_by_direction: [original.packets, reply.packets],
            byte_deltas_by_direction: [original.bytes, reply.bytes],
            one_sided_segments: u64::from(entry.is_one_sided_tcp()) * (original.packets + reply.packets),
            directions: [entry.direction_state(Direction::Original), entry.direction_state(Direction::Reply)],
        })
    }

    /// Merges the update into the session. Sets [`local_flag::TCP_STATE_STALE`] if the TCP handshake or
    /// close has progressed.
    pub(crate) fn merge_into(&self, hot: &mut HotLine, cold: &mut ColdLines) {
        let comparable = self.byte_deltas_by_direction[0]
            + self.byte_deltas_by_direction[1]
            + self.one_sided_segments * BYTES_PER_ACK_MAX
            < SEQ_COMPARISON_DISTANCE_LIMIT;
        let later = |known: u32, reported: u32| if comparable { seq_max(known, reported) } else { reported };
        for direction in
            Direction::BOTH.into_iter().filter(|direction| self.packet_deltas_by_direction[*direction] > 0)
        {
            let state = &self.directions[direction];
            cold.packets_by_direction[direction] += self.packet_deltas_by_direction[direction];
            cold.bytes_by_direction[direction] += self.byte_deltas_by_direction[direction];
            hot.last_seen_ms = seq_max(hot.last_seen_ms, state.last_seen_ms);
            if hot.protocol == proto::TCP {
                cold.local_flags |= local_flag::TCP_STATE_STALE
                    * u8::from(apply_fastpath_phase(
                        &mut cold.tracking_by_direction,
                        direction,
                        state.tcp_phase,
                        state.highest_ack,
                    ));
                let tracked = &mut cold.tracking_by_direction[direction];
                tracked.seq_max = later(tracked.seq_max, state.next_seq);
                tracked.ack_max = later(tracked.ack_max, state.highest_ack);
                tracked.window_right_edge = later(tracked.window_right_edge, state.window_right_edge);
                tracked.window_max = tracked.window_max.max(state.max_window);
                cold.tcp_last_seen_locally_ms[direction] =
                    seq_max(cold.tcp_last_seen_locally_ms[direction], state.last_seen_ms).max(1);
            }
        }
    }
}

/// Tracks an engine's offloaded sessions and their traffic. The default value has no shared memory and
/// offloads nothing.
#[derive(Default)]
pub(crate) struct FastPathShard {
    shared_maps: Option<FastPathMemory>,
    shard_index: u16,
    /// Number of the fast-path entry for slot 0.
    first_entry_number: u32,
    pub(crate) entry_count: u32,
    /// Bitmap by slot: set if the session is offloaded.
    offloaded_bitmap: Vec<u64>,
    offloaded_count: u32,
    /// Bitmap by slot: set if the offloaded session's handshake was incomplete when the engine last checked.
    incomplete_handshake_bitmap: Vec<u64>,
    incomplete_handshake_count: u32,
    dirty_marks: DirtyMarks,
    recently_closed_entries: Vec<(SlotId, SessionId)>,
    /// The interfaces on which the fast path is enabled.
    enabled_ports: PortSet,
    /// `Some` while a packet capture blocks offloading. The flag records whether a session would otherwise
    /// have been offloaded.
    offload_suppressed_by_capture: Option<bool>,
    valid_entry_generation: u32,
    now_ms: u32,
    /// Time at which the engine last had no receive backlog.
    last_backlog_free_at_ms: u32,
    forwarded_packets_since_take: u64,
    forwarded_bytes_since_take: u64,
    traffic_by_port: Vec<PortTraffic>,
    pub(crate) one_sided_segments: u64,
    pub(crate) sessions_refused_by_index: u64,
}

/// After the engine has had a receive backlog for this long, sessions are offloaded even if some of their
/// packets may still be queued. This reorders those packets once, but an overloaded engine could not recover
/// otherwise.
const FORCE_OFFLOAD_AFTER_BACKLOG_MS: u32 = 50;
/// A session with at least this gap between packets is assumed to have none in the engine's receive queue.
const REORDER_SAFE_PACKET_GAP_MS: u32 = 5;

impl FastPathShard {
    /// Creates the state for `shard_index`, which uses its share of `memory`, up to `capacity` entries.
    pub(crate) fn new(memory: FastPathMemory, shard_index: u16, shards: u16, capacity: u32) -> FastPathShard {
        let entries_per_shard = memory.entry_count() / u32::from(shards.max(1));
        let entry_count = entries_per_shard.min(capacity);
        let (first_entry_number, first_page) = (
            entries_per_shard * u32::from(shard_index),
            mark_page_count(entries_per_shard) * u32::from(shard_index),
        );
        if let Some(word) = memory.dirty_marks_offset(shard_index) {
            word.store(u64::from(first_page * ENTRIES_PER_MARK_PAGE - first_entry_number), Release);
        }
        let pages = memory.dirty_marks.get(first_page as usize * DIRTY_MARK_PAGE_WORDS..).unwrap_or_default();
        FastPathShard {
            shared_maps: Some(memory),
            shard_index,
            first_entry_number,
            entry_count,
            offloaded_bitmap: vec![0; entry_count.div_ceil(64) as usize],
            incomplete_handshake_bitmap: vec![0; entry_count.div_ceil(64) as usize],
            dirty_marks: DirtyMarks(
                pages
                    .get(..mark_page_count(entry_count) as usize * DIRTY_MARK_PAGE_WORDS)
                    .unwrap_or_default(),
            ),
            recently_closed_entries: Vec::with_capacity(MAX_RECENTLY_CLOSED_ENTRIES),
            valid_entry_generation: 1,
            traffic_by_port: vec![PortTraffic::default(); PORTS_MAX],
            ..FastPathShard::default()
        }
    }

    /// Publishes the current time at the start of a batch. `backlog_drained` is true if the batch drained the
    /// receive backlog.
    #[inline]
    pub(crate) fn begin_batch(&mut self, now_ms: u32, backlog_drained: bool) {
        self.now_ms = now_ms;
        if backlog_drained {
            self.last_backlog_free_at_ms = now_ms;
        }
        if self.shared_maps.is_some() {
            self.publish_generation();
        }
    }

    fn publish_generation(&self) {
        if let Some(word) =
            self.shared_maps.as_ref().and_then(|memory| memory.generation_and_now_ms(self.shard_index))
        {
            // Every CPU that runs the fast path reads this cache line, so it is written only on a change.
            let value: u64 = u64::from(self.valid_entry_generation) | u64::from(self.now_ms) << 32;
            if word.load(std::sync::atomic::Ordering::Relaxed) != value {
                word.store(value, Release);
            }
        }
    }

    /// Invalidates all entries by advancing the shard's generation. Each session must be offloaded again.
    /// Call this when state that all entries depend on changes.
    pub(crate) fn invalidate_all(&mut self) {
        // Skip 0, which marks a closed entry.
        self.valid_entry_generation = self.valid_entry_generation.checked_add(1).unwrap_or(1);
        self.publish_generation();
    }

    /// Sets the interfaces on which the fast path is enabled. A change invalidates all entries.
    pub(crate) fn set_enabled_ports(&mut self, ports: PortSet) {
        if ports != self.enabled_ports {
            self.enabled_ports = ports;
            self.invalidate_all();
        }
    }

    /// Returns true if the fast path is enabled on both interfaces.
    #[inline]
    pub(crate) fn is_enabled_on_both_ports(&self, a: PortId, b: PortId) -> bool {
        self.enabled_ports.contains(a) && self.enabled_ports.contains(b)
    }

    /// Returns true if the session in `slot` has a fast-path entry, even an outdated one.
    #[inline]
    pub(crate) fn is_offloaded(&self, slot: SlotId) -> bool {
        self.offloaded_bitmap.get(slot.0 as usize / 64).is_some_and(|bits| bits >> (slot.0 % 64) & 1 != 0)
    }

    /// Returns true if the session in `slot` has a fast-path entry of the current generation.
    fn has_current_generation_entry(&self, slot: SlotId) -> bool {
        self.is_offloaded(slot)
            && self
                .entry_for_slot(slot)
                .is_some_and(|entry| entry.generation() == self.valid_entry_generation)
    }

    /// Returns true if the session must leave the fast path before it is offloaded with `tuples`. The program may be
    /// writing to a current entry, and the index has an outdated one under its old tuples.
    pub(crate) fn has_conflicting_entry(&self, slot: SlotId, tuples: &[Tuple; 2]) -> bool {
        self.is_offloaded(slot)
            && self.entry_for_slot(slot).is_some_and(|entry| {
                entry.generation() == self.valid_entry_generation || entry.flow() != FastPathFlow::new(tuples)
            })
    }

    /// Returns true if a current entry forwards the session's packets that arrive in `direction` on the interface `port`.
    pub(crate) fn forwards_from(&self, slot: SlotId, direction: Direction, port: PortId) -> bool {
        self.has_current_generation_entry(slot)
            && self
                .entry_for_slot(slot)
                .and_then(|entry| entry.ports(direction))
                .is_some_and(|[ingress, _]| ingress == port)
    }

    /// Returns true if the entry of an offloaded connection assumes that the other direction passes elsewhere.
    pub(crate) fn is_one_sided_tcp(&self, slot: SlotId) -> bool {
        self.entry_for_slot(slot).is_some_and(FastPathEntry::is_one_sided_tcp)
    }

    /// Returns the number of offloaded sessions.
    pub(crate) fn offloaded_count(&self) -> u32 {
        self.offloaded_count
    }

    /// Returns true if another incomplete handshake may be offloaded.
    pub(crate) fn can_offload_handshake(&self) -> bool {
        self.incomplete_handshake_count
            < MAX_OFFLOADED_HANDSHAKES.min(self.entry_count.div_ceil(MIN_ENTRIES_PER_OFFLOADED_HANDSHAKE))
    }

    /// Sets whether the entry for `slot` has an incomplete handshake, and returns the previous value.
    fn swap_handshake_incomplete_bit(&mut self, slot: SlotId, is_handshake: bool) -> bool {
        let (bits, bit) = (&mut self.incomplete_handshake_bitmap[slot.0 as usize / 64], 1 << (slot.0 % 64));
        let was_handshake = *bits & bit != 0;
        *bits = if is_handshake { *bits | bit } else { *bits & !bit };
        self.incomplete_handshake_count =
            self.incomplete_handshake_count + u32::from(is_handshake) - u32::from(was_handshake);
        was_handshake
    }

    /// Returns the dirty marks that the XDP program sets on entries whose TCP phase it has changed.
    pub(crate) fn dirty_marks(&self) -> DirtyMarks {
        self.dirty_marks
    }

    /// Returns the first slot in `from..end` whose session is offloaded.
    pub(crate) fn next_offloaded(&self, from: u32, end: u32) -> Option<SlotId> {
        let mut word_index = from as usize / 64;
        let mut bits = self.offloaded_bitmap.get(word_index)? >> (from % 64) << (from % 64);
        while bits == 0 {
            word_index += 1;
            if word_index as u32 * 64 >= end {
                return None;
            }
            bits = *self.offloaded_bitmap.get(word_index)?;
        }
        let slot = word_index as u32 * 64 + bits.trailing_zeros();
        (slot < end).then_some(SlotId(slot))
    }

    fn entry_for_slot(&self, slot: SlotId) -> Option<FastPathEntry> {
        self.shared_maps
            .as_ref()
            .filter(|_| slot.0 < self.entry_count)?
            .entry_by_number(self.first_entry_number + slot.0)
    }

    /// Returns true if offloading the session now could reorder its packets, because some may still be queued
    /// for the engine. `gap_ms` is the time between its last two packets. Returns false once the backlog has
    /// lasted `FORCE_OFFLOAD_AFTER_BACKLOG_MS`, so that an overloaded engine can recover.
    pub(crate) fn offload_could_reorder(&self, gap_ms: u32) -> bool {
        let busy_ms = self.now_ms.wrapping_sub(self.last_backlog_free_at_ms);
        gap_ms < REORDER_SAFE_PACKET_GAP_MS && busy_ms > 0 && busy_ms < FORCE_OFFLOAD_AFTER_BACKLOG_MS
    }

    /// Blocks offloading until `unblock_offload_after_capture` is called, so that a capture sees the packets.
    pub(crate) fn block_offload_for_capture(&mut self) {
        self.offload_suppressed_by_capture = Some(false);
    }

    /// Allows offloading again. Returns true if the block kept a session with a completed handshake from
    /// being offloaded.
    pub(crate) fn unblock_offload_after_capture(&mut self) -> bool {
        self.offload_suppressed_by_capture.take() == Some(true)
    }

    /// Offloads a session, or refreshes its entry. The original direction arrives and leaves with `tuples`.
    ///
    /// Does nothing if the slot has no fast-path entry, a capture blocks offloading, the entry is in its
    /// grace period after use by another flow, or the index has no space. An incomplete handshake may fill an
    /// index bucket only halfway.
    pub(crate) fn offload_session(
        &mut self,
        slot: SlotId,
        tuples: &[Tuple; 2],
        directions: [FastPathDirState; 2],
        params: &OffloadParams,
    ) {
        let (Some(memory), Some(entry)) = (self.shared_maps, self.entry_for_slot(slot)) else { return };
        let is_handshake = directions[Direction::Original].tcp_phase & phase::HANDSHAKE_ACK_PENDING != 0;
        if let Some(was_refused) = &mut self.offload_suppressed_by_capture {
            // Ignore handshakes, so that a SYN flood cannot exhaust a capture's session limit.
            *was_refused |= !is_handshake;
            return;
        }
        let flow = FastPathFlow::new(tuples);
        let was_offloaded = self.is_offloaded(slot);
        // Each packet repeats the attempt. A failed one leaves the entry closed, without a time.
        let was_refused_by_index =
            entry.generation() == 0 && entry.closed_at_ms() == 0 && entry.flow() == flow;
        if !was_offloaded {
            let in_grace_period = entry.generation() == 0
                && self.now_ms.wrapping_sub(entry.closed_at_ms()) < ENTRY_REUSE_GRACE_MS;
            if in_grace_period && entry.closed_at_ms() != 0 && entry.flow() != flow {
                return;
            }
            if is_handshake && !memory.has_spare_index_capacity(&flow) {
                return;
            }
            self.flush_counters(entry);
        }
        Direction::BOTH
            .into_iter()
            .for_each(|direction| entry.set_direction_state(direction, &directions[direction]));
        entry.open_for_flow(&flow, params, self.shard_index, self.valid_entry_generation);
        if !was_offloaded {
            if !memory.add_to_index(&flow, self.first_entry_number + slot.0) {
                entry.close(0);
                self.sessions_refused_by_index += u64::from(!was_refused_by_index);
                return;
            }
            self.offloaded_bitmap[slot.0 as usize / 64] |= 1 << (slot.0 % 64);
            self.offloaded_count += 1;
        }
        self.swap_handshake_incomplete_bit(slot, is_handshake);
    }

    /// Marks an offloaded connection's handshake as complete and sets its new idle timeout. The XDP program
    /// keeps forwarding during the update.
    pub(crate) fn mark_handshake_complete(&mut self, slot: SlotId, idle_timeout_ms: u32) {
        if let Some(entry) = self.entry_for_slot(slot).filter(|_| self.is_offloaded(slot)) {
            entry.set_idle_timeout(idle_timeout_ms);
            self.swap_handshake_incomplete_bit(slot, false);
        }
    }

    /// Makes the XDP program pass the session's FINs to the engine. Call this when the engine has accepted
    /// data that the entry does not reflect, because the program then cannot check that a FIN follows all
    /// data.
    pub(crate) fn pass_fins_to_engine(&self, slot: SlotId) {
        self.entry_for_slot(slot).into_iter().for_each(FastPathEntry::pass_fins_to_engine);
    }

    /// Returns the sequence number just past the last byte that the fast-path entry of `slot` has recorded
    /// for direction `direction`.
    pub(crate) fn next_seq(&self, slot: SlotId, direction: Direction) -> Option<u32> {
        self.entry_for_slot(slot).map(|entry: FastPathEntry| entry.direction_state(direction).next_seq)
    }

    /// Refreshes the TCP state of an entry if either direction has been idle for so long that the XDP program
    /// passes all packets to the engine. While the program is forwarding, only the program may write that
    /// state, because concurrent writes could lose updates.
    pub(crate) fn refresh_tcp_state_if_idle(&self, slot: SlotId, directions: &[FastPathDirState; 2]) {
        let Some(entry) = self.entry_for_slot(slot) else { return };
        let is_idle = |direction: Direction| {
            self.now_ms.wrapping_sub(entry.direction_state(direction).last_seen_ms) as i32
                > RELEARN_WINDOW_BOUNDS_AFTER_MS
        };
        if !entry.is_one_sided_tcp() && (is_idle(Direction::Original) || is_idle(Direction::Reply)) {
            Direction::BOTH
                .into_iter()
                .for_each(|direction| entry.set_direction_state(direction, &directions[direction]));
        }
    }

    /// Writes the state of a direction that the entry leaves to the engine, and that the program therefore only reads.
    /// Returns false, with nothing written, if the entry forwards the direction or the TCP phase differs: the program
    /// could combine a new phase with old numbers.
    pub(crate) fn try_advance(
        &self,
        slot: SlotId,
        direction: Direction,
        position: &FastPathDirState,
    ) -> bool {
        self.entry_for_slot(slot)
            .filter(|it| it.ports(direction).is_none())
            .filter(|it| it.direction_state(direction).tcp_phase == position.tcp_phase)
            .inspect(|it| it.set_direction_state(direction, position))
            .is_some()
    }

    /// Removes a session from the fast path.
    #[cold]
    pub(crate) fn unoffload(&mut self, slot: SlotId, id: SessionId) {
        let (Some(memory), Some(entry)) = (self.shared_maps, self.entry_for_slot(slot)) else { return };
        memory.remove_from_index(&entry.flow(), self.first_entry_number + slot.0);
        // The grace period before the entry is reused normally starts now. For an incomplete handshake, it
        // began when the entry's idle timeout expired, because the XDP program stopped using the entry then.
        let seen_ms = seq_max(
            entry.direction_state(Direction::Original).last_seen_ms,
            entry.direction_state(Direction::Reply).last_seen_ms,
        );
        let idle_ms = (self.now_ms.wrapping_sub(seen_ms) as i32).max(0) as u32;
        let grace_elapsed_ms = if self.swap_handshake_incomplete_bit(slot, false) {
            idle_ms.saturating_sub(entry.idle_timeout_ms())
        } else {
            0
        };
        entry.close(self.now_ms.wrapping_sub(grace_elapsed_ms).max(1));
        self.offloaded_bitmap[slot.0 as usize / 64] &= !(1 << (slot.0 % 64));
        self.offloaded_count -= 1;
        if self.recently_closed_entries.len() < MAX_RECENTLY_CLOSED_ENTRIES {
            self.recently_closed_entries.push((slot, id));
        }
    }

    /// Returns and resets the counters of the entry for `slot`, and adds them to the shard's totals. Returns
    /// `None` if no packet was counted.
    pub(crate) fn take_counter_update(&mut self, slot: SlotId) -> Option<FastPathSessionUpdate> {
        let entry = self.entry_for_slot(slot)?;
        let update = FastPathSessionUpdate::from_entry(entry, FastPathEntry::take_traffic_counts)?;
        self.add_to_traffic_totals(entry, &update);
        Some(update)
    }

    /// Returns the counters of the entry for `slot` without resetting them. Returns `None` if the session is
    /// not offloaded or no packet was counted.
    pub(crate) fn peek_update(&self, slot: SlotId) -> Option<FastPathSessionUpdate> {
        let entry = self.entry_for_slot(slot).filter(|_| self.is_offloaded(slot))?;
        FastPathSessionUpdate::from_entry(entry, FastPathEntry::traffic)
    }

    /// Pops a session that was removed from the fast path. Its entry may since have counted a packet that was
    /// in flight.
    #[inline]
    pub(crate) fn pop_recently_closed(&mut self) -> Option<(SlotId, SessionId)> {
        self.recently_closed_entries.pop()
    }

    /// Adds an entry's leftover counters to the shard's totals before the entry is reused.
    fn flush_counters(&mut self, entry: FastPathEntry) {
        if let Some(update) = FastPathSessionUpdate::from_entry(entry, FastPathEntry::take_traffic_counts) {
            self.add_to_traffic_totals(entry, &update);
        }
    }

    fn add_to_traffic_totals(&mut self, entry: FastPathEntry, update: &FastPathSessionUpdate) {
        self.one_sided_segments += update.one_sided_segments;
        let growth: [i32; 2] = entry.rewrite().growth();
        for direction in Direction::BOTH {
            let (packets, bytes) =
                (update.packet_deltas_by_direction[direction], update.byte_deltas_by_direction[direction]);
            self.forwarded_packets_since_take += packets;
            self.forwarded_bytes_since_take += bytes;
            let Some([ingress, egress]) = entry.ports(direction) else { continue };
            if let Some(port) = self.traffic_by_port.get_mut(usize::from(ingress.0)) {
                port.rx_packets += packets;
                port.rx_bytes += bytes;
            }
            if let Some(port) = self.traffic_by_port.get_mut(usize::from(egress.0)) {
                port.tx_packets += packets;
                port.tx_bytes += bytes.saturating_add_signed(packets as i64 * i64::from(growth[direction]));
            }
        }
    }

    /// Returns the packets and bytes forwarded by the fast path since the last call.
    #[inline]
    pub(crate) fn take_packet_and_byte_counts(&mut self) -> (u64, u64) {
        (
            std::mem::take(&mut self.forwarded_packets_since_take),
            std::mem::take(&mut self.forwarded_bytes_since_take),
        )
    }

    /// Returns the cumulative fast-path traffic of each interface that has any.
    pub(crate) fn traffic_by_port(&self) -> impl Iterator<Item = (PortId, PortTraffic)> {
        let ports = (0u8..).map(PortId).zip(self.traffic_by_port.iter().copied());
        ports.filter(|(_, traffic)| *traffic != PortTraffic::default())
    }
}
