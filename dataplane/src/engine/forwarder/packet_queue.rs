//! A bounded queue of packet copies in preallocated memory.
//!
//! The queue limits the total packets, the total bytes, the packets per flow and the packets per source.
//! [`PacketQueue::push`] only reports which limit was hit, and the caller decides what to do with the packet.
//! Each flow is FIFO. Sources are identified by a keyed hash, so a few may share a limit by chance.

use crate::addr::SessionKey;
use crate::engine::packet_context::PacketContext;
use crate::engine::{BATCH_MAX, FrameBuffer, OUTBOX_BUFFER_BYTES, ShardState};
use crate::fragment::FragmentPorts;
use crate::packet::build::FRAME_LEN_MAX;
use crate::route::PortId;
use crate::time::Now;

/// Chunk size. Most early packets are a SYN-ACK or an ACK, which fit in one chunk.
const CHUNK_BYTES: usize = 128;
/// Number of chunks in the largest packet, and hence the most evictions that one insertion can need.
pub(in crate::engine) const MAX_CHUNKS_PER_PACKET: usize = OUTBOX_BUFFER_BYTES.div_ceil(CHUNK_BYTES);
/// Number of chunks, without the reserve. The 2 MiB are touched only as needed.
const CHUNK_COUNT: usize = 16_384;
const MAX_QUEUED_PACKETS: usize = 4_096;
/// Additional capacity for [`PacketQueue::push_beyond_limits`]: the two batches that a worker receives per pass.
const RESERVED_PACKETS: usize = 2 * BATCH_MAX;
const RESERVED_CHUNKS: usize = RESERVED_PACKETS * MAX_CHUNKS_PER_PACKET;
const TOTAL_PACKETS: usize = MAX_QUEUED_PACKETS + RESERVED_PACKETS;
const TOTAL_CHUNKS: usize = CHUNK_COUNT + RESERVED_CHUNKS;
/// Per-flow packet limit: about three TCP initial windows (RFC 6928).
pub(in crate::engine) const MAX_PACKETS_PER_FLOW: usize = 32;
/// Per-source packet limit: a quarter of the queue, so that one source cannot displace all others. A jumbo
/// frame counts as several packets.
pub(in crate::engine) const MAX_PACKETS_PER_SOURCE: u16 = (MAX_QUEUED_PACKETS / 4) as u16;
const FLOW_HASH_BUCKET_COUNT: usize = 2_048;
const SOURCE_BUCKETS: usize = 4_096;

/// The null index that terminates a linked list.
const NULL_INDEX: u16 = u16::MAX;

/// Returns how many packets a frame of `len` bytes counts as towards [`MAX_PACKETS_PER_SOURCE`].
fn source_limit_weight(len: usize) -> u16 {
    len.div_ceil(FRAME_LEN_MAX).max(1) as u16
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct PacketHandle(u16);

/// The limit that prevented a packet from being queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum ExceededQueueLimit {
    /// The queue is out of entries or bytes. Evicting the oldest packets frees space.
    Capacity,
    PerFlow,
    PerSource,
    /// The packet is longer than `OUTBOX_BUFFER_BYTES`, so it could never be sent.
    PacketLength,
}

/// A packet to enqueue, with its metadata.
pub(in crate::engine) struct IncomingPacket<'a, T> {
    pub(in crate::engine) key: SessionKey,
    pub(in crate::engine) hash: u64,
    /// Keyed hash of the source address.
    pub(in crate::engine) source_hash: u64,
    pub(in crate::engine) port: PortId,
    pub(in crate::engine) fragment_ports: Option<FragmentPorts>,
    pub(in crate::engine) deadline: Now,
    pub(in crate::engine) tag: T,
    pub(in crate::engine) data: &'a [u8],
}

#[derive(Clone, Copy)]
struct QueueEntry<T> {
    key: SessionKey,
    session_key_hash: u64,
    deadline: Now,
    fragment_ports: Option<FragmentPorts>,
    tag: T,
    port: PortId,
    len: u16,
    source_hash_bucket: u16,
    first_chunk: u16,
    older_index: u16,
    /// The next newer packet, or the next link of the free list if this entry is free.
    newer_index: u16,
    prev_in_bucket: u16,
    next_in_bucket: u16,
}

/// The packet queue. `T` is a tag that the caller attaches to each packet.
pub(in crate::engine) struct PacketQueue<T> {
    entries: Box<[QueueEntry<T>]>,
    free_entry_head: u16,
    oldest_index: u16,
    newest_index: u16,
    len: u16,
    chunk_data: Box<[u8]>,
    next_chunk: Box<[u16]>,
    free_chunk_head: u16,
    free_chunk_count: u16,
    /// Head and tail of the packet list in each flow hash bucket.
    flow_buckets: Box<[(u16, u16)]>,
    packet_counts_by_source_bucket: Box<[u16]>,
    /// Buffer in which `copy_frame` reassembles a packet from its chunks.
    frame_reassembly_buffer: Box<[u8]>,
}

impl<T: Copy> PacketQueue<T> {
    /// Creates an empty queue. `vacant_tag` is the initial tag of unused entries.
    pub(in crate::engine) fn new(vacant_tag: T) -> Self {
        let entry = |i: usize| QueueEntry {
            key: SessionKey::default(),
            session_key_hash: 0,
            deadline: Now(0),
            fragment_ports: None,
            tag: vacant_tag,
            port: PortId(0),
            len: 0,
            source_hash_bucket: 0,
            first_chunk: NULL_INDEX,
            older_index: NULL_INDEX,
            newer_index: if i + 1 < TOTAL_PACKETS { i as u16 + 1 } else { NULL_INDEX },
            prev_in_bucket: NULL_INDEX,
            next_in_bucket: NULL_INDEX,
        };
        let next_chunk = |i: usize| if i + 1 < TOTAL_CHUNKS { i as u16 + 1 } else { NULL_INDEX };
        PacketQueue {
            entries: (0..TOTAL_PACKETS).map(entry).collect(),
            free_entry_head: 0,
            oldest_index: NULL_INDEX,
            newest_index: NULL_INDEX,
            len: 0,
            chunk_data: vec![0; TOTAL_CHUNKS * CHUNK_BYTES].into_boxed_slice(),
            next_chunk: (0..TOTAL_CHUNKS).map(next_chunk).collect(),
            free_chunk_head: 0,
            free_chunk_count: TOTAL_CHUNKS as u16,
            flow_buckets: vec![(NULL_INDEX, NULL_INDEX); FLOW_HASH_BUCKET_COUNT].into_boxed_slice(),
            packet_counts_by_source_bucket: vec![0; SOURCE_BUCKETS].into_boxed_slice(),
            frame_reassembly_buffer: vec![0; OUTBOX_BUFFER_BYTES].into_boxed_slice(),
        }
    }

    pub(in crate::engine) fn len(&self) -> u32 {
        u32::from(self.len)
    }

    pub(in crate::engine) fn is_source_at_limit(&self, source_hash: u64) -> bool {
        self.packet_counts_by_source_bucket[source_hash as usize % SOURCE_BUCKETS] >= MAX_PACKETS_PER_SOURCE
    }

    /// Copies a packet to the tail of the queue.
    pub(in crate::engine) fn push(
        &mut self,
        packet: IncomingPacket<'_, T>,
    ) -> Result<(), ExceededQueueLimit> {
        if self.is_source_at_limit(packet.source_hash) {
            return Err(ExceededQueueLimit::PerSource);
        }
        if self.entry_indices_in_flow(&packet.key, packet.hash).count() >= MAX_PACKETS_PER_FLOW {
            return Err(ExceededQueueLimit::PerFlow);
        }
        self.append(packet, MAX_QUEUED_PACKETS, CHUNK_COUNT)
    }

    /// Like [`PacketQueue::push`], for a flow that is being released. Ignores the limits per flow and per source,
    /// and may use the reserve.
    pub(in crate::engine) fn push_beyond_limits(
        &mut self,
        packet: IncomingPacket<'_, T>,
    ) -> Result<(), ExceededQueueLimit> {
        self.append(packet, TOTAL_PACKETS, TOTAL_CHUNKS)
    }

    fn append(
        &mut self,
        packet: IncomingPacket<'_, T>,
        packets_max: usize,
        chunks_max: usize,
    ) -> Result<(), ExceededQueueLimit> {
        if packet.data.len() > OUTBOX_BUFFER_BYTES {
            return Err(ExceededQueueLimit::PacketLength);
        }
        let chunks = packet.data.len().div_ceil(CHUNK_BYTES).max(1);
        let used_chunks = TOTAL_CHUNKS - usize::from(self.free_chunk_count);
        if usize::from(self.len) >= packets_max || used_chunks + chunks > chunks_max {
            return Err(ExceededQueueLimit::Capacity);
        }
        let bucket = packet.hash as usize % FLOW_HASH_BUCKET_COUNT;
        let index = self.free_entry_head;
        let source_hash_bucket = (packet.source_hash as usize % SOURCE_BUCKETS) as u16;
        let first_chunk = self.store_in_chunks(packet.data);
        let (older_index, prev_in_bucket) = (self.newest_index, self.flow_buckets[bucket].1);
        let entry = &mut self.entries[usize::from(index)];
        self.free_entry_head = entry.newer_index;
        *entry = QueueEntry {
            key: packet.key,
            session_key_hash: packet.hash,
            deadline: packet.deadline,
            fragment_ports: packet.fragment_ports,
            tag: packet.tag,
            port: packet.port,
            len: packet.data.len() as u16,
            source_hash_bucket,
            first_chunk,
            older_index,
            newer_index: NULL_INDEX,
            prev_in_bucket,
            next_in_bucket: NULL_INDEX,
        };
        match older_index {
            NULL_INDEX => self.oldest_index = index,
            older => self.entries[usize::from(older)].newer_index = index,
        }
        self.newest_index = index;
        match prev_in_bucket {
            NULL_INDEX => self.flow_buckets[bucket].0 = index,
            previous => self.entries[usize::from(previous)].next_in_bucket = index,
        }
        self.flow_buckets[bucket].1 = index;
        self.packet_counts_by_source_bucket[usize::from(source_hash_bucket)] +=
            source_limit_weight(packet.data.len());
        self.len += 1;
        Ok(())
    }

    /// Copies `data` into free chunks and returns the index of the first. The caller must ensure that enough
    /// chunks are free.
    fn store_in_chunks(&mut self, data: &[u8]) -> u16 {
        let first = self.free_chunk_head;
        let mut chunk = first;
        let mut pieces = data.chunks(CHUNK_BYTES).peekable();
        loop {
            let piece = pieces.next().unwrap_or(&[]);
            let start = usize::from(chunk) * CHUNK_BYTES;
            self.chunk_data[start..start + piece.len()].copy_from_slice(piece);
            self.free_chunk_count -= 1;
            let next = self.next_chunk[usize::from(chunk)];
            if pieces.peek().is_none() {
                self.next_chunk[usize::from(chunk)] = NULL_INDEX;
                self.free_chunk_head = next;
                return first;
            }
            chunk = next;
        }
    }

    fn entry_indices_in_flow<'a>(&'a self, key: &'a SessionKey, hash: u64) -> impl Iterator<Item = u16> + 'a {
        let first = self.flow_buckets[hash as usize % FLOW_HASH_BUCKET_COUNT].0;
        let next_in_bucket =
            |at: &u16| Some(self.entries[usize::from(*at)].next_in_bucket).filter(|b| *b != NULL_INDEX);
        std::iter::successors(Some(first).filter(|f| *f != NULL_INDEX), next_in_bucket)
            .filter(move |at| self.entries[usize::from(*at)].key == *key)
    }

    pub(in crate::engine) fn oldest_in_flow(&self, key: &SessionKey, hash: u64) -> Option<PacketHandle> {
        self.entry_indices_in_flow(key, hash).next().map(PacketHandle)
    }

    pub(in crate::engine) fn oldest(&self) -> Option<PacketHandle> {
        Some(self.oldest_index).filter(|at| *at != NULL_INDEX).map(PacketHandle)
    }

    /// Returns the packet queued just before `handle`, in any flow.
    pub(in crate::engine) fn next_older_packet(&self, handle: PacketHandle) -> Option<PacketHandle> {
        Some(self.entries[usize::from(handle.0)].older_index).filter(|at| *at != NULL_INDEX).map(PacketHandle)
    }

    /// Returns the packet queued just after `handle`, in any flow.
    pub(in crate::engine) fn next_newer_packet(&self, handle: PacketHandle) -> Option<PacketHandle> {
        Some(self.entries[usize::from(handle.0)].newer_index).filter(|at| *at != NULL_INDEX).map(PacketHandle)
    }

    pub(in crate::engine) fn deadline(&self, handle: PacketHandle) -> Now {
        self.entries[usize::from(handle.0)].deadline
    }

    pub(in crate::engine) fn flow_key_and_hash(&self, handle: PacketHandle) -> (SessionKey, u64) {
        let entry = &self.entries[usize::from(handle.0)];
        (entry.key, entry.session_key_hash)
    }

    pub(in crate::engine) fn tag(&self, handle: PacketHandle) -> T {
        self.entries[usize::from(handle.0)].tag
    }

    pub(in crate::engine) fn tag_mut(&mut self, handle: PacketHandle) -> &mut T {
        &mut self.entries[usize::from(handle.0)].tag
    }

    /// Returns a contiguous copy of the packet. The packet stays queued until `remove` is called.
    pub(in crate::engine) fn copy_frame(&mut self, handle: PacketHandle) -> FrameBuffer<&mut [u8]> {
        let entry = &self.entries[usize::from(handle.0)];
        let (mut chunk, len) = (entry.first_chunk, usize::from(entry.len));
        for piece in self.frame_reassembly_buffer[..len].chunks_mut(CHUNK_BYTES) {
            let start = usize::from(chunk) * CHUNK_BYTES;
            piece.copy_from_slice(&self.chunk_data[start..start + piece.len()]);
            chunk = self.next_chunk[usize::from(chunk)];
        }
        FrameBuffer {
            port: entry.port,
            bytes: &mut self.frame_reassembly_buffer[..len],
            fragment_ports: entry.fragment_ports,
        }
    }

    /// Unlinks a packet and frees its entry and chunks.
    pub(in crate::engine) fn remove(&mut self, handle: PacketHandle) {
        let entry = self.entries[usize::from(handle.0)];
        let update_link = |list: &mut Box<[QueueEntry<T>]>, at: u16, set: &dyn Fn(&mut QueueEntry<T>)| {
            let exists = at != NULL_INDEX;
            if exists {
                set(&mut list[usize::from(at)]);
            }
            exists
        };
        if !update_link(&mut self.entries, entry.older_index, &|e| e.newer_index = entry.newer_index) {
            self.oldest_index = entry.newer_index;
        }
        if !update_link(&mut self.entries, entry.newer_index, &|e| e.older_index = entry.older_index) {
            self.newest_index = entry.older_index;
        }
        let bucket = entry.session_key_hash as usize % FLOW_HASH_BUCKET_COUNT;
        if !update_link(&mut self.entries, entry.prev_in_bucket, &|e| e.next_in_bucket = entry.next_in_bucket)
        {
            self.flow_buckets[bucket].0 = entry.next_in_bucket;
        }
        if !update_link(&mut self.entries, entry.next_in_bucket, &|e| e.prev_in_bucket = entry.prev_in_bucket)
        {
            self.flow_buckets[bucket].1 = entry.prev_in_bucket;
        }
        let mut last = entry.first_chunk;
        self.free_chunk_count += 1;
        while self.next_chunk[usize::from(last)] != NULL_INDEX {
            last = self.next_chunk[usize::from(last)];
            self.free_chunk_count += 1;
        }
        self.next_chunk[usize::from(last)] = self.free_chunk_head;
        self.free_chunk_head = entry.first_chunk;
        self.packet_counts_by_source_bucket[usize::from(entry.source_hash_bucket)] -=
            source_limit_weight(entry.len.into());
        self.len -= 1;
        self.entries[usize::from(handle.0)].newer_index = self.free_entry_head;
        self.free_entry_head = handle.0;
    }
}

/// Hashes the source address. The hash is keyed, so an attacker cannot choose which source to share a
/// limit with.
pub(super) fn source_hash(state: &ShardState, ctx: &PacketContext) -> u64 {
    state.sessions.hash(&SessionKey {
        low_addr: ctx.packet.tuple.src,
        high_addr: ctx.packet.tuple.src,
        ..SessionKey::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Frame;
    use std::collections::VecDeque;

    fn incoming_packet(flow: u16, source_hash: u64, data: &[u8], tag: u32) -> IncomingPacket<'_, u32> {
        let key = SessionKey { low_port: flow, ..SessionKey::default() };
        IncomingPacket {
            key,
            hash: u64::from(flow % 7), // force collisions: flows must not mix
            source_hash,
            port: PortId(3),
            fragment_ports: None,
            deadline: Now(u64::from(tag)),
            tag,
            data,
        }
    }

    /// Compares the queue with a simple model over thousands of random operations. Fails if a list is linked
    /// incorrectly, chunks leak, or packet data is corrupted.
    #[test]
    fn queue_matches_reference_model() {
        let mut queue = PacketQueue::new(0);
        let mut model: VecDeque<(u16, u32, Vec<u8>)> = VecDeque::new();
        let mut rng = tidegate_test_support::SeededRng::new(1);
        let mut random_below = |end: u64| rng.below(end);
        for step in 0..40_000u32 {
            let flow = random_below(300) as u16;
            if random_below(5) < 3 {
                let data = vec![step as u8; random_below(1792) as usize + 1];
                let flow_len = model.iter().filter(|m| m.0 == flow).count();
                let result = queue.push(incoming_packet(flow, u64::from(flow), &data, step));
                if flow_len >= MAX_PACKETS_PER_FLOW {
                    assert_eq!(result, Err(ExceededQueueLimit::PerFlow));
                } else if result.is_ok() {
                    model.push_back((flow, step, data));
                } else {
                    assert_eq!(result, Err(ExceededQueueLimit::Capacity));
                    let used_chunks: usize = model.iter().map(|m| m.2.len().div_ceil(CHUNK_BYTES)).sum();
                    assert!(
                        used_chunks + data.len().div_ceil(CHUNK_BYTES) > CHUNK_COUNT
                            || model.len() == MAX_QUEUED_PACKETS
                    );
                }
            } else if random_below(2) == 0 {
                let Some(handle) = queue.oldest() else { continue };
                let (_, tag, data) = model.pop_front().unwrap();
                assert_eq!(queue.tag(handle), tag);
                assert_eq!(queue.copy_frame(handle).data(), data);
                queue.remove(handle);
            } else {
                let key = SessionKey { low_port: flow, ..SessionKey::default() };
                let at = model.iter().position(|m| m.0 == flow);
                let handle = queue.oldest_in_flow(&key, u64::from(flow % 7));
                assert_eq!(handle.map(|p| queue.tag(p)), at.map(|at| model[at].1));
                let (Some(handle), Some(at)) = (handle, at) else { continue };
                assert_eq!(queue.copy_frame(handle).data(), model[at].2);
                queue.remove(handle);
                model.remove(at);
            }
            assert_eq!(queue.len() as usize, model.len());
        }
        while let Some(handle) = queue.oldest() {
            assert_eq!(Some(queue.tag(handle)), model.pop_front().map(|m| m.1));
            queue.remove(handle);
        }
        assert_eq!((queue.len(), usize::from(queue.free_chunk_count)), (0, TOTAL_CHUNKS));
    }

    /// Fails if one source can fill the queue, or if removing a packet does not release the source's quota.
    #[test]
    fn source_is_limited_to_quarter_of_queue() {
        let mut queue = PacketQueue::new(0);
        for n in 0..MAX_PACKETS_PER_SOURCE {
            assert_eq!(queue.push(incoming_packet(n, 5, &[1; 60], 0)), Ok(()));
        }
        assert_eq!(queue.push(incoming_packet(9999, 5, &[1; 60], 0)), Err(ExceededQueueLimit::PerSource));
        assert_eq!(queue.push(incoming_packet(9999, 6, &[1; 60], 0)), Ok(()));
        let oldest = queue.oldest().unwrap();
        queue.remove(oldest);
        assert_eq!(queue.push(incoming_packet(9998, 5, &[1; 60], 0)), Ok(()));
        assert_eq!(
            queue.push(incoming_packet(1, 7, &[1; OUTBOX_BUFFER_BYTES + 1], 0)),
            Err(ExceededQueueLimit::PacketLength)
        );
    }

    /// Fails if a full queue has no space for the packets that arrive before a flow is released.
    #[test]
    fn full_queue_keeps_its_reserve() {
        for data in [&[1; 60][..], &[1; OUTBOX_BUFFER_BYTES]] {
            let mut queue = PacketQueue::new(0);
            let refusal =
                (0..u16::MAX).find_map(|flow| queue.push(incoming_packet(flow, flow.into(), data, 0)).err());
            assert_eq!(refusal, Some(ExceededQueueLimit::Capacity));
            let accepted =
                std::iter::from_fn(|| queue.push_beyond_limits(incoming_packet(0, 0, data, 0)).ok());
            assert_eq!(accepted.count(), RESERVED_PACKETS);
        }
    }

    /// Fails if one source can use up the queue's memory with jumbo frames, or stays charged for removed ones.
    #[test]
    fn jumbo_frames_count_towards_source_limit() {
        let mut queue = PacketQueue::new(0);
        let refusal =
            (0..).take(1000).find_map(|flow| queue.push(incoming_packet(flow, 5, &[1; 9014], 0)).err());
        assert_eq!(refusal, Some(ExceededQueueLimit::PerSource));
        assert_eq!(queue.push(incoming_packet(9999, 6, &[1; 9014], 0)), Ok(()));
        while let Some(oldest) = queue.oldest() {
            queue.remove(oldest);
        }
        assert!(queue.packet_counts_by_source_bucket.iter().all(|count| *count == 0));
    }
}
