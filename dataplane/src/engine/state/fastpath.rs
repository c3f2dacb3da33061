//! Connects the shard to the XDP fast path, and tracks TCP connections that open and close there
//! (`docs/internals/fast-path.md#opening-and-closing`). The handshake and FIN flags that the fast path
//! records update the session's state and timeout, and are reported to watchers and peers, as the `track`
//! module does for a segment.

use crate::engine::ShardState;
use crate::engine::fastpath::publish_time_and_generation;
use crate::fastpath::{FastPathMemory, FastPathShard, PortTraffic};
use crate::route::{PortId, PortSet};
use crate::session::record::local_flag;
use crate::session::{State, tcp};
use crate::table::SlotId;
use crate::time::Now;

/// The TCP states that a connection can reach in the fast path, in order. The fast path never skips one.
const FASTPATH_TCP_STATES: [State; 4] =
    [State::Established, State::HalfClosed, State::TimeWait, State::Closed];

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
                self.merge_fastpath_state(slot);
            }
        });
    }

    /// Merges the fast path's counters and TCP state into the session. This may end the session (J6
    /// `fin_invalidate`).
    #[inline]
    pub(in crate::engine) fn merge_fastpath_state(&mut self, slot: SlotId) {
        self.sessions.merge_if_offloaded(slot);
        if self.sessions.cold_lines(slot).has_local_flag(local_flag::TCP_STATE_STALE) {
            self.apply_fastpath_tcp_flags(slot);
            self.end_if_closed(slot);
        }
    }

    /// Updates the session's state and timeout from the TCP flags that the fast path recorded, and notifies
    /// watchers and peers. Does not end the session.
    #[cold]
    pub(super) fn apply_fastpath_tcp_flags(&mut self, slot: SlotId) {
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        cold.set_local_flag(local_flag::TCP_STATE_STALE, false);
        let [original, reply] = cold.tracking_by_direction.map(|direction| direction.tcp_tracking_flags);
        let (state, base) =
            (tcp::derive_state(original, reply), tcp::derive_state_ignoring_rst(original, reply));
        let before = State::from_u8(self.sessions.hot(slot).connection_state);
        // The intermediate states matter only while an operator is watching session events.
        let last = if self.events.has_session_watcher { base } else { before };
        for step in FASTPATH_TCP_STATES.into_iter().filter(|step| before < *step && *step <= last) {
            let from = self.sessions.hot(slot).connection_state;
            self.sessions.set_state_keep_offloaded(slot, step, self.tcp_timeout_class_for_state(slot, step));
            self.report_state_change(slot, from);
        }
        let class = self.tcp_timeout_class_for_state(slot, base);
        self.sessions.set_state_keep_offloaded(slot, state, class);
        self.update_limit_counts(slot);
        if state < State::Closed {
            let idle_timeout_ms: u32 = self.sessions.expiry_times().local_and_shared_expiry_ms(class)[0];
            self.sessions.fastpath_mut().mark_handshake_complete(slot, idle_timeout_ms);
        } else {
            self.sessions.unoffload(slot);
        }
        if state != before {
            self.nat.schedule_nat_release(&mut self.sessions, self.cluster_view.as_deref(), slot, self.clock);
        }
        self.replication.log_urgent_change(&self.sessions, &mut self.counters.replication, slot, self.clock);
    }
}
