//! Decides when the activity of a session must be sent to peers, and queues the idle queries with which an
//! owner asks its peers before it ages a session out.

use super::counters::ReplicationCounters;
use super::meta::meta_flag;
use super::{NETWORK_DELAY_MARGIN_MS, PeerIndex, Replication};
use crate::addr::Tuple;
use crate::engine::hot_flag;
use crate::engine::sessions::Sessions;
use crate::session::owner::ClusterLivenessView;
use crate::session::record::SessionId;
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Maximum number of idle queries waiting to be sent. The sweep queues the rest in its next pass.
pub(super) const QUEUED_IDLE_QUERIES_MAX: usize = 4096;

/// Idle times are measured in integer milliseconds on two different clocks. Two idle times within this margin
/// are taken to refer to the same packet.
const IDLE_TIME_TOLERANCE_MS: u32 = 2;

/// Minimum interval between updates for a session that has gone idle. The sweep also limits the number of
/// such updates per millisecond across all sessions.
const IDLE_UPDATE_INTERVAL_MS: u32 = 5_000;

/// An idle query: the session owner asks whether any peer has seen a packet more recent than `idle_ms`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdleQuery {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Time since the last packet that the owner knows of.
    pub idle_ms: u32,
}

/// The reason why a session's unreplicated activity is due to be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum SessionUpdateReason {
    /// The session's last packet is more than one refresh interval newer than the last packet reported to
    /// peers.
    RefreshOverdue,
    /// The session has gone idle, and its last packets have not been reported to peers.
    WentIdle,
    /// A refresh is due under the timeout of aggressive ageing. It shares the rate limit of `WentIdle`.
    TimeoutShortened,
}

impl Replication {
    /// Returns, per slot, the last-seen time that peers know, or `None` without replication.
    pub(in crate::engine) fn synced_last_seen_ms(&self) -> Option<&[u32]> {
        self.active.as_ref().map(|active| active.session_meta.synced_last_seen_ms())
    }

    /// Returns the reason to send an update for the session now, or `None` if no update is due.
    /// `may_send_idle` is false while the rate limit on updates for idle sessions is exhausted.
    pub(in crate::engine) fn due_session_update_reason(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        hot: &HotLine,
        may_send_idle: bool,
        now: Now,
    ) -> Option<SessionUpdateReason> {
        let r = self.active.as_ref().filter(|_| hot.flags & hot_flag::NOT_REPLICATED == 0)?;
        let refresh_ms = sessions.expiry_times().replica_refresh_interval_ms(hot.timeout_class)?;
        let sent_ms = r.session_meta.synced_last_seen_ms()[slot.0 as usize];
        let unsent_ms = hot.last_seen_ms.wrapping_sub(sent_ms) as i32;
        if unsent_ms > refresh_ms as i32 {
            return Some(SessionUpdateReason::RefreshOverdue);
        }
        if unsent_ms <= 0 || !may_send_idle {
            return None;
        }
        // Otherwise, a session in use could look expired to the node that takes over, which may then displace it.
        if unsent_ms as u32 > sessions.expiry_times().effective_timeout_ms(hot.timeout_class) / 4 {
            return Some(SessionUpdateReason::TimeoutShortened);
        }
        let went_idle = hot.idle_ms(now.wrapping_ms_u32()) >= r.send_update_after_idle_ms
            && now.wrapping_ms_u32().wrapping_sub(sent_ms) >= IDLE_UPDATE_INTERVAL_MS;
        went_idle.then_some(SessionUpdateReason::WentIdle)
    }

    pub(in crate::engine) fn queue_idle_query(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
    ) {
        let id = sessions.cold_lines(slot).id();
        let Some(r) = &mut self.active else { return };
        if r.idle_queries.len() < QUEUED_IDLE_QUERIES_MAX {
            r.idle_queries.push((slot, id));
            r.session_meta.get_mut(slot).set_flag(meta_flag::IDLE_QUERY_PENDING, true);
            counters.idle_queries += 1;
        }
    }

    /// Takes up to `max` queued idle queries and appends to `out` those whose session is still past its
    /// timeout.
    pub(in crate::engine) fn take_idle_queries(
        &mut self,
        sessions: &mut Sessions,
        max: usize,
        out: &mut Vec<(SlotId, IdleQuery)>,
        now: Now,
    ) {
        let Some(r) = &mut self.active else { return };
        let n = r.idle_queries.len().min(max);
        for (slot, id) in r.idle_queries.drain(..n) {
            sessions.merge_if_offloaded(slot);
            let hot = sessions.hot(slot);
            if !hot.in_use() || sessions.cold_lines(slot).id() != id {
                continue;
            }
            let idle_ms = hot.idle_ms(now.wrapping_ms_u32());
            if idle_ms <= sessions.expiry_times().effective_timeout_ms(hot.timeout_class) {
                r.session_meta.get_mut(slot).set_flag(meta_flag::IDLE_QUERY_PENDING, false);
                continue;
            }
            out.push((slot, IdleQuery { id, tuple: sessions.original_tuple(slot), idle_ms }));
        }
    }

    /// Returns true if this node knows of a packet more recent than one that is `reported_idle_ms` old. A
    /// packet known only from a peer's report counts only if that peer is not `sender` and the packet is
    /// newer by more than `NETWORK_DELAY_MARGIN_MS`.
    pub(in crate::engine) fn knows_newer_packet(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        sender: Option<PeerIndex>,
        reported_idle_ms: u32,
        now: Now,
    ) -> bool {
        let Some(r) = &self.active else { return false };
        let (hot, meta) = (sessions.hot(slot), r.session_meta.get(slot));
        let idle_ms = hot.idle_ms(now.wrapping_ms_u32());
        let is_peer_reported =
            meta.has_flag(meta_flag::PEER_REPORTED_PACKET) && meta.peer_last_seen_ms == hot.last_seen_ms;
        if !is_peer_reported {
            return idle_ms.saturating_add(IDLE_TIME_TOLERANCE_MS) < reported_idle_ms;
        }
        sender.is_none_or(|p| p.0 != meta.last_seen_by_peer_index())
            && idle_ms.saturating_add(NETWORK_DELAY_MARGIN_MS) < reported_idle_ms
    }

    /// Returns true if an idle query for the session is outstanding.
    pub(in crate::engine) fn is_idle_query_pending(&self, slot: SlotId) -> bool {
        self.active.as_ref().is_some_and(|r| r.session_meta.get(slot).has_flag(meta_flag::IDLE_QUERY_PENDING))
    }

    pub(in crate::engine) fn clear_pending_idle_query(&mut self, slot: SlotId) {
        if let Some(r) = &mut self.active {
            r.session_meta.get_mut(slot).set_flag(meta_flag::IDLE_QUERY_PENDING, false);
        }
    }

    pub(in crate::engine) fn is_reported_by_live_peer(&self, slot: SlotId) -> bool {
        self.active
            .as_ref()
            .is_some_and(|r| r.session_meta.get(slot).reporting_peers_mask & r.alive_peers != 0)
    }

    /// Returns true if a peer's running incarnation has forwarded the session, and may have seen newer packets.
    pub(in crate::engine) fn is_forwarded_by_live_peer(
        &self,
        view: &ClusterLivenessView,
        slot: SlotId,
    ) -> bool {
        self.active.iter().flat_map(|r| r.session_meta.reports_of_forwarders(slot)).any(|(peer, report)| {
            report.resync_generation >= peer.first_resync_generation
                && peer.incarnation.is_some_and(|it| view.is_alive(it))
        })
    }

    /// Returns true if every peer that has sent the session is alive.
    pub(in crate::engine) fn are_reporting_peers_alive(&self, slot: SlotId) -> bool {
        self.active
            .as_ref()
            .is_none_or(|r| r.session_meta.get(slot).reporting_peers_mask & !r.alive_peers == 0)
    }
}
