//! Connects the shard to the XDP fast path, and polls it for traffic and for TCP connections that have opened or
//! closed there (`docs/internals/fast-path.md#opening-and-closing`).

use crate::engine::ShardState;
use crate::engine::fastpath::publish_time_and_generation;
use crate::fastpath::{FastPathMemory, FastPathShard, PortTraffic};
use crate::route::{PortId, PortSet};
use crate::time::Now;

impl ShardState {
    /// Attaches the shared memory of the XDP fast path. Call this once, before the first packet. No session
    /// is offloaded until `set_fastpath_ports` has enabled interfaces.
    pub fn attach_fastpath(&mut self, memory: FastPathMemory) {
        let (shard, shards) = (self.config.shard_index, self.config.shard_count);
        let fastpath: FastPathShard = FastPathShard::new(memory, shard, shards, self.sessions.capacity());
        self.sessions.attach_fastpath(fastpath);
    }

    /// Replaces the set of interfaces between which the fast path may forward. Takes effect with the next
    /// packet.
    pub fn set_fastpath_ports(&mut self, ports: PortSet) {
        self.sessions.fastpath_mut().set_enabled_ports(ports);
    }

    /// Returns the fast path's traffic counters for each interface.
    pub fn fastpath_traffic(&self) -> impl Iterator<Item = (PortId, PortTraffic)> {
        self.sessions.fastpath_shard().traffic_by_port()
    }

    pub fn offloaded_sessions(&self) -> u32 {
        self.sessions.fastpath_shard().offloaded_count()
    }

    /// Synchronizes with the XDP fast path on each call of the sweep: publishes the current time and the
    /// generation of valid entries, applies TCP state changes, and adds the traffic forwarded since the last
    /// call to the counters. If an idle timeout has shrunk, first invalidates all fast path entries.
    #[inline]
    pub(in crate::engine) fn sync_fastpath(&mut self) {
        publish_time_and_generation(&mut self.sessions, self.clock);
        if self.fastpath_poller.is_due(self.clock) {
            self.poll_fastpath_tcp_changes(self.clock);
        }
        let (packets, bytes) = self.sessions.fastpath_mut().take_packet_and_byte_counts();
        self.counters.forwarded_packets += packets;
        self.counters.forwarded_bytes += bytes;
        self.counters.fastpath_packets += packets;
        self.counters.fastpath_bytes += bytes;
        self.counters.fastpath_one_sided_segments = self.sessions.fastpath_shard().one_sided_segments;
        self.counters.sessions_without_fastpath_entry = self.sessions.inserts_beyond_preferred_slots();
        self.counters.sessions_refused_by_fastpath_index =
            self.sessions.fastpath_shard().sessions_refused_by_index;
    }

    /// Applies the TCP state changes of all sessions in which the fast path has recorded new handshake or FIN
    /// flags. The sweep calls this at most once per millisecond. Call it before inspecting sessions or
    /// changing the policy.
    pub fn poll_fastpath_tcp_changes(&mut self, now: Now) {
        self.clock = now;
        self.fastpath_poller.begin_poll(&mut self.sessions, now);
        let used = self.sessions.slot_high_water_mark();
        self.sessions.fastpath_shard().dirty_marks().drain(used, |slot| {
            if slot.0 < used && self.sessions.hot(slot).in_use() {
                self.ending().merge_fastpath_state(slot);
            }
        });
    }
}
