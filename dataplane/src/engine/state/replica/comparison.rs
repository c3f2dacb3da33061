//! The engine's part of the background comparison of two nodes' tables
//! (`docs/internals/replication-exchange.md#background-comparison`).

use crate::addr::proto;
use crate::engine::ShardState;
use crate::engine::replication::replicated_directions;
use crate::engine::state::borrowers::ReplicaReader;
use crate::session::owner::NodeIncarnation;
use crate::session::record::SessionId;
use crate::session::replica::SessionSummary;
use crate::session::tcp;
use crate::session::tcp::track_flag;
use crate::table::SlotId;
use crate::time::Now;

/// Sessions that are younger than this, or this close to their expiry, are not compared.
const SETTLING_MS: u32 = 2_000;

impl ReplicaReader<'_> {
    /// Calls `visit` for each session in up to `scan_max` slots from `cursor` that `is_wanted` selects, that
    /// this node or `peer` owns, and that was settled at `as_of`. Returns the next cursor, or `None` at the end
    /// of the table.
    pub fn scan_settled_sessions(
        &self,
        cursor: u32,
        scan_max: u32,
        peer: NodeIncarnation,
        as_of: Now,
        is_wanted: impl Fn(SessionId) -> bool,
        mut visit: impl FnMut(SessionSummary),
    ) -> Option<u32> {
        let view = self.cluster_view.as_ref()?;
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId).filter(|slot| self.sessions.hot(*slot).in_use()) {
            let id: SessionId = self.sessions.cold_lines(slot).id();
            if is_wanted(id)
                && [view.local_node, peer].contains(&view.owner(id))
                && self.is_settled(slot, as_of)
            {
                visit(SessionSummary {
                    id,
                    tuple: self.sessions.original_tuple(slot),
                    state_flags: self.state_flags(slot),
                });
            }
        }
        next
    }

    /// Returns true if every node must have the session. That excludes TCP handshakes, which any node may
    /// displace, and ICMP queries, whose timeout depends on the packet that each node saw last.
    fn is_settled(&self, slot: SlotId, as_of: Now) -> bool {
        let hot = self.sessions.hot(slot);
        let timeout_ms: u32 = self.sessions.expiry_times().effective_timeout_ms(hot.timeout_class);
        let idle_ms: u64 =
            u64::from(hot.idle_ms(self.clock.wrapping_ms_u32())).saturating_sub(self.clock.ms_since(as_of));
        let is_transient: bool = match (hot.protocol, self.state_flags(slot)) {
            (proto::TCP, [original, reply]) => tcp::is_in_tcp_handshake(original, reply),
            (protocol, _) => matches!(protocol, proto::ICMP | proto::ICMPV6),
        };
        !is_transient
            && idle_ms < u64::from(timeout_ms - SETTLING_MS.min(timeout_ms / 4))
            && self.sessions.cold_lines(slot).age_ms(as_of) >= u64::from(SETTLING_MS)
            && self.replication.is_replicable(self.sessions, slot)
    }

    fn state_flags(&self, slot: SlotId) -> [u8; 2] {
        replicated_directions(self.sessions, slot)
            .map(|it| it.tcp_tracking_flags & track_flag::CONNECTION_STATE_FLAGS_MASK)
    }

    /// Returns true if this node lacks the session, or any of its state flags.
    pub fn lacks_session(&self, summary: &SessionSummary) -> bool {
        self.sessions.find_by_id(summary.id, &summary.tuple).is_none_or(|slot| {
            self.state_flags(slot)
                .into_iter()
                .zip(summary.state_flags)
                .any(|(local, reported)| reported & !local != 0)
        })
    }

    /// Returns true if this node has the session, and every other node must have it too.
    pub fn has_settled_session(&self, summary: &SessionSummary, now: Now) -> bool {
        self.sessions.find_by_id(summary.id, &summary.tuple).is_some_and(|slot| self.is_settled(slot, now))
    }

    pub fn accepts_repairs(&self) -> bool {
        self.sessions.accepts_repairs()
    }
}

impl ShardState {
    /// Replicates the session again. Returns false if this node no longer has it.
    pub fn resend_session(&mut self, summary: &SessionSummary, now: Now) -> bool {
        self.sessions.find_by_id(summary.id, &summary.tuple).is_some_and(|slot| {
            self.replication.log_session(&self.sessions, &mut self.counters.replication, slot, now)
        })
    }

    /// Removes up to `count` sessions to `port` without a trace, as a bug in replication might. Returns the
    /// number removed.
    pub fn forget_sessions(&mut self, port: u16, count: usize) -> usize {
        let is_target = |slot: &SlotId| {
            self.sessions.hot(*slot).in_use() && self.sessions.original_tuple(*slot).dst_port == port
        };
        let slots: Vec<SlotId> =
            (0..self.sessions.slot_high_water_mark()).map(SlotId).filter(is_target).take(count).collect();
        slots.iter().for_each(|slot| self.ending().remove_local(*slot));
        slots.len()
    }
}
