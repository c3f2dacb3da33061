//! A bounded queue of packet copies in preallocated memory.
//!
//! The queue limits the total packets, the total bytes, the packets per flow and the packets per source.
//! [`Room::push`] only reports which limit was hit, and the caller decides what to do with the packet. Each
//! flow is FIFO. Sources are identified by a keyed hash, so a few may share a limit by chance.

use crate::addr::Key;
use crate::engine::{FrameBuffer, OUTBOX_PACKET_MAX};
use crate::fragment::FragmentNote;
use crate::route::PortId;
use crate::time::Now;

/// Chunk size. Most early packets are a SYN-ACK or an ACK, which fit in one chunk.
const CHUNK_BYTES: usize = 128;
/// Number of chunks in the largest packet, and hence the most evictions that one insertion can need.
pub(in crate::engine) const CHUNKS_OF_ONE_MAX: usize = OUTBOX_PACKET_MAX.div_ceil(CHUNK_BYTES);
/// Total number of chunks. The 2 MiB are touched only as needed.
const CHUNKS: usize = 16_384;
/// Queue capacity in packets.
const PACKETS: usize = 4_096;
/// Per-flow packet limit: about three TCP initial windows (RFC 6928).
pub(in crate::engine) const PER_FLOW_MAX: usize = 32;
/// Per-source packet limit: a quarter of the queue, so that one source cannot displace all others.
pub(in crate::engine) const PER_SOURCE_MAX: u16 = (PACKETS / 4) as u16;
const FLOW_BUCKETS: usize = 2_048;
const SOURCE_BUCKETS: usize = 4_096;

/// The null index that terminates a linked list.
const NONE: u16 = u16::MAX;

/// A handle to a queued packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct RoomPlace(u16);

/// The limit that prevented a packet from being queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum RoomBound {
    /// The queue is out of entries or bytes. Evicting the oldest packets frees space.
    Room,
    Flow,
    Source,
    /// The packet is longer than `OUTBOX_PACKET_MAX`, so it could never be sent.
    Length,
}

/// A packet to enqueue, with its metadata.
pub(in crate::engine) struct Arrival<'a, T> {
    pub(in crate::engine) key: Key,
    pub(in crate::engine) hash: u64,
    /// Keyed hash of the source address.
    pub(in crate::engine) source: u64,
    pub(in crate::engine) port: PortId,
    pub(in crate::engine) note: Option<FragmentNote>,
    pub(in crate::engine) until: Now,
    pub(in crate::engine) tag: T,
    pub(in crate::engine) data: &'a [u8],
}

#[derive(Clone, Copy)]
struct RoomEntry<T> {
    key: Key,
    hash: u64,
    until: Now,
    note: Option<FragmentNote>,
    tag: T,
    port: PortId,
    len: u16,
    source: u16,
    chunk: u16,
    older: u16,
    /// The next newer packet, or the next link of the free list if this entry is free.
    younger: u16,
    flow_before: u16,
    flow_behind: u16,
}

/// The packet queue. `T` is a tag that the caller attaches to each packet.
pub(in crate::engine) struct Room<T> {
    entries: Box<[RoomEntry<T>]>,
    free: u16,
    oldest: u16,
    youngest: u16,
    len: u16,
    bytes: Box<[u8]>,
    next_chunk: Box<[u16]>,
    free_chunk: u16,
    free_chunks: u16,
    /// Head and tail of the packet list in each flow hash bucket.
    flows: Box<[(u16, u16)]>,
    sources: Box<[u16]>,
    /// Buffer in which `take_out` reassembles a packet from its chunks.
    scratch: Box<[u8]>,
}

impl<T: Copy> Room<T> {
    /// Creates an empty queue. `vacant` is the initial tag of unused entries.
    pub(in crate::engine) fn new(vacant: T) -> Self {
        let entry = |i: usize| RoomEntry {
            key: Key::default(),
            hash: 0,
            until: Now(0),
            note: None,
            tag: vacant,
            port: PortId(0),
            len: 0,
            source: 0,
            chunk: NONE,
            older: NONE,
            younger: if i + 1 < PACKETS { i as u16 + 1 } else { NONE },
            flow_before: NONE,
            flow_behind: NONE,
        };
        let next_chunk = |i: usize| if i + 1 < CHUNKS { i as u16 + 1 } else { NONE };
        Room {
            entries: (0..PACKETS).map(entry).collect(),
            free: 0,
            oldest: NONE,
            youngest: NONE,
            len: 0,
            bytes: vec![0; CHUNKS * CHUNK_BYTES].into_boxed_slice(),
            next_chunk: (0..CHUNKS).map(next_chunk).collect(),
            free_chunk: 0,
            free_chunks: CHUNKS as u16,
            flows: vec![(NONE, NONE); FLOW_BUCKETS].into_boxed_slice(),
            sources: vec![0; SOURCE_BUCKETS].into_boxed_slice(),
            scratch: vec![0; OUTBOX_PACKET_MAX].into_boxed_slice(),
        }
    }

    pub(in crate::engine) fn len(&self) -> u32 {
        u32::from(self.len)
    }

    /// Returns true if the source has reached its packet limit.
    pub(in crate::engine) fn source_is_full(&self, source: u64) -> bool {
        self.sources[source as usize % SOURCE_BUCKETS] >= PER_SOURCE_MAX
    }

    /// Copies a packet to the tail of the queue.
    pub(in crate::engine) fn push(&mut self, a: Arrival<'_, T>) -> Result<(), RoomBound> {
        let chunks = a.data.len().div_ceil(CHUNK_BYTES).max(1);
        if a.data.len() > OUTBOX_PACKET_MAX {
            return Err(RoomBound::Length);
        }
        if self.source_is_full(a.source) {
            return Err(RoomBound::Source);
        }
        let bucket = a.hash as usize % FLOW_BUCKETS;
        if self.of_flow(&a.key, a.hash).count() >= PER_FLOW_MAX {
            return Err(RoomBound::Flow);
        }
        if self.free == NONE || usize::from(self.free_chunks) < chunks {
            return Err(RoomBound::Room);
        }
        let at = self.free;
        let source = (a.source as usize % SOURCE_BUCKETS) as u16;
        let chunk = self.store(a.data);
        let (older, flow_before) = (self.youngest, self.flows[bucket].1);
        let entry = &mut self.entries[usize::from(at)];
        self.free = entry.younger;
        *entry = RoomEntry {
            key: a.key,
            hash: a.hash,
            until: a.until,
            note: a.note,
            tag: a.tag,
            port: a.port,
            len: a.data.len() as u16,
            source,
            chunk,
            older,
            younger: NONE,
            flow_before,
            flow_behind: NONE,
        };
        match older {
            NONE => self.oldest = at,
            older => self.entries[usize::from(older)].younger = at,
        }
        self.youngest = at;
        match flow_before {
            NONE => self.flows[bucket].0 = at,
            before => self.entries[usize::from(before)].flow_behind = at,
        }
        self.flows[bucket].1 = at;
        self.sources[usize::from(source)] += 1;
        self.len += 1;
        Ok(())
    }

    /// Copies `data` into free chunks and returns the index of the first. The caller must ensure that enough
    /// chunks are free.
    fn store(&mut self, data: &[u8]) -> u16 {
        let first = self.free_chunk;
        let mut chunk = first;
        let mut pieces = data.chunks(CHUNK_BYTES).peekable();
        loop {
            let piece = pieces.next().unwrap_or(&[]);
            let start = usize::from(chunk) * CHUNK_BYTES;
            self.bytes[start..start + piece.len()].copy_from_slice(piece);
            self.free_chunks -= 1;
            let next = self.next_chunk[usize::from(chunk)];
            if pieces.peek().is_none() {
                self.next_chunk[usize::from(chunk)] = NONE;
                self.free_chunk = next;
                return first;
            }
            chunk = next;
        }
    }

    fn of_flow<'a>(&'a self, key: &'a Key, hash: u64) -> impl Iterator<Item = u16> + 'a {
        let first = self.flows[hash as usize % FLOW_BUCKETS].0;
        let behind = |at: &u16| Some(self.entries[usize::from(*at)].flow_behind).filter(|b| *b != NONE);
        std::iter::successors(Some(first).filter(|f| *f != NONE), behind)
            .filter(move |at| self.entries[usize::from(*at)].key == *key)
    }

    /// Returns the oldest packet of a flow.
    pub(in crate::engine) fn first_of(&self, key: &Key, hash: u64) -> Option<RoomPlace> {
        self.of_flow(key, hash).next().map(RoomPlace)
    }

    pub(in crate::engine) fn oldest(&self) -> Option<RoomPlace> {
        Some(self.oldest).filter(|at| *at != NONE).map(RoomPlace)
    }

    /// Returns the packet queued just before `place`, in any flow.
    pub(in crate::engine) fn older(&self, place: RoomPlace) -> Option<RoomPlace> {
        Some(self.entries[usize::from(place.0)].older).filter(|at| *at != NONE).map(RoomPlace)
    }

    /// Returns the packet queued just after `place`, in any flow.
    pub(in crate::engine) fn younger(&self, place: RoomPlace) -> Option<RoomPlace> {
        Some(self.entries[usize::from(place.0)].younger).filter(|at| *at != NONE).map(RoomPlace)
    }

    pub(in crate::engine) fn until(&self, place: RoomPlace) -> Now {
        self.entries[usize::from(place.0)].until
    }

    pub(in crate::engine) fn flow(&self, place: RoomPlace) -> (Key, u64) {
        let entry = &self.entries[usize::from(place.0)];
        (entry.key, entry.hash)
    }

    pub(in crate::engine) fn tag(&self, place: RoomPlace) -> T {
        self.entries[usize::from(place.0)].tag
    }

    pub(in crate::engine) fn tag_mut(&mut self, place: RoomPlace) -> &mut T {
        &mut self.entries[usize::from(place.0)].tag
    }

    /// Returns a contiguous copy of the packet. The packet stays queued until `remove` is called.
    pub(in crate::engine) fn take_out(&mut self, place: RoomPlace) -> FrameBuffer<&mut [u8]> {
        let entry = &self.entries[usize::from(place.0)];
        let (mut chunk, len) = (entry.chunk, usize::from(entry.len));
        for piece in self.scratch[..len].chunks_mut(CHUNK_BYTES) {
            let start = usize::from(chunk) * CHUNK_BYTES;
            piece.copy_from_slice(&self.bytes[start..start + piece.len()]);
            chunk = self.next_chunk[usize::from(chunk)];
        }
        FrameBuffer { port: entry.port, bytes: &mut self.scratch[..len], note: entry.note }
    }

    /// Unlinks a packet and frees its entry and chunks.
    pub(in crate::engine) fn remove(&mut self, place: RoomPlace) {
        let entry = self.entries[usize::from(place.0)];
        let link = |list: &mut Box<[RoomEntry<T>]>, at: u16, set: &dyn Fn(&mut RoomEntry<T>)| {
            let there = at != NONE;
            if there {
                set(&mut list[usize::from(at)]);
            }
            there
        };
        if !link(&mut self.entries, entry.older, &|e| e.younger = entry.younger) {
            self.oldest = entry.younger;
        }
        if !link(&mut self.entries, entry.younger, &|e| e.older = entry.older) {
            self.youngest = entry.older;
        }
        let bucket = entry.hash as usize % FLOW_BUCKETS;
        if !link(&mut self.entries, entry.flow_before, &|e| e.flow_behind = entry.flow_behind) {
            self.flows[bucket].0 = entry.flow_behind;
        }
        if !link(&mut self.entries, entry.flow_behind, &|e| e.flow_before = entry.flow_before) {
            self.flows[bucket].1 = entry.flow_before;
        }
        let mut last = entry.chunk;
        self.free_chunks += 1;
        while self.next_chunk[usize::from(last)] != NONE {
            last = self.next_chunk[usize::from(last)];
            self.free_chunks += 1;
        }
        self.next_chunk[usize::from(last)] = self.free_chunk;
        self.free_chunk = entry.chunk;
        self.sources[usize::from(entry.source)] -= 1;
        self.len -= 1;
        self.entries[usize::from(place.0)].younger = self.free;
        self.free = place.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Frame;
    use std::collections::VecDeque;

    fn arrival(flow: u16, source: u64, data: &[u8], tag: u32) -> Arrival<'_, u32> {
        let key = Key { low_port: flow, ..Key::default() };
        Arrival {
            key,
            hash: u64::from(flow % 7), // force collisions: flows must not mix
            source,
            port: PortId(3),
            note: None,
            until: Now(u64::from(tag)),
            tag,
            data,
        }
    }

    /// Compares the queue with a simple model over thousands of random operations. Fails if a list is linked
    /// incorrectly, chunks leak, or packet data is corrupted.
    #[test]
    fn it_is_a_queue_by_age_and_by_flow() {
        let mut room = Room::new(0);
        let mut model: VecDeque<(u16, u32, Vec<u8>)> = VecDeque::new();
        let mut random = 0x9e37_79b9_u64;
        let mut draw = |n: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) % n
        };
        for step in 0..40_000u32 {
            let flow = draw(300) as u16;
            if draw(5) < 3 {
                let data = vec![step as u8; draw(1792) as usize + 1];
                let of_flow = model.iter().filter(|m| m.0 == flow).count();
                let got = room.push(arrival(flow, u64::from(flow), &data, step));
                if of_flow >= PER_FLOW_MAX {
                    assert_eq!(got, Err(RoomBound::Flow));
                } else if got.is_ok() {
                    model.push_back((flow, step, data));
                } else {
                    assert_eq!(got, Err(RoomBound::Room));
                    let bytes: usize = model.iter().map(|m| m.2.len().div_ceil(CHUNK_BYTES)).sum();
                    assert!(bytes + data.len().div_ceil(CHUNK_BYTES) > CHUNKS || model.len() == PACKETS);
                }
            } else if draw(2) == 0 {
                let Some(place) = room.oldest() else { continue };
                let (_, tag, data) = model.pop_front().unwrap();
                assert_eq!(room.tag(place), tag);
                assert_eq!(room.take_out(place).data(), data);
                room.remove(place);
            } else {
                let key = Key { low_port: flow, ..Key::default() };
                let at = model.iter().position(|m| m.0 == flow);
                let place = room.first_of(&key, u64::from(flow % 7));
                assert_eq!(place.map(|p| room.tag(p)), at.map(|at| model[at].1));
                let (Some(place), Some(at)) = (place, at) else { continue };
                assert_eq!(room.take_out(place).data(), model[at].2);
                room.remove(place);
                model.remove(at);
            }
            assert_eq!(room.len() as usize, model.len());
        }
        while let Some(place) = room.oldest() {
            assert_eq!(Some(room.tag(place)), model.pop_front().map(|m| m.1));
            room.remove(place);
        }
        assert_eq!((room.len(), usize::from(room.free_chunks)), (0, CHUNKS));
    }

    /// Fails if one source can fill the queue, or if removing a packet does not release the source's quota.
    #[test]
    fn a_source_has_a_quarter() {
        let mut room = Room::new(0);
        for n in 0..PER_SOURCE_MAX {
            assert_eq!(room.push(arrival(n, 5, &[1; 60], 0)), Ok(()));
        }
        assert_eq!(room.push(arrival(9999, 5, &[1; 60], 0)), Err(RoomBound::Source));
        assert_eq!(room.push(arrival(9999, 6, &[1; 60], 0)), Ok(()));
        let oldest = room.oldest().unwrap();
        room.remove(oldest);
        assert_eq!(room.push(arrival(9998, 5, &[1; 60], 0)), Ok(()));
        assert_eq!(room.push(arrival(1, 7, &[1; OUTBOX_PACKET_MAX + 1], 0)), Err(RoomBound::Length));
    }
}
