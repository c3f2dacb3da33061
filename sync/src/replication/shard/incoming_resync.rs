//! Follows a resync from a peer, and then sweeps the replicas that it omitted.

use super::peer::{IncomingResync, PeerReplication};
use super::{ResyncReason, ShardChannel, ShardEvent, ShardReplicator};
use tidegate_dataplane::engine::ShardState;
use tidegate_dataplane::time::Now;

/// Number of table slots swept per run for each peer.
const RESYNC_SWEEP_SLOTS_PER_EXCHANGE: u32 = 16_384;
const PROGRESS_INTERVAL_MS: u64 = 100;

impl ShardReplicator {
    pub(super) fn report_resync_progress(
        &mut self,
        state: &ShardState,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        for peer_state in self.peers.iter_mut().flatten() {
            if let (Some(resync), Some(link)) = (peer_state.newest_incoming_resync(), peer_state.link_number)
                && now >= peer_state.next_resync_progress_at
            {
                let sessions =
                    (peer_state.net_marked_sessions(state) - resync.marked_sessions_at_start).max(0) as u64;
                channel.emit_event(ShardEvent::ResyncProgress { peer: peer_state.peer, link, sessions });
                peer_state.next_resync_progress_at = Now(now.0 + PROGRESS_INTERVAL_MS);
            }
        }
    }

    /// Continues the sweep after each fully received resync, which removes the sessions that no longer exist
    /// on the peer.
    pub(super) fn sweep_stale_replicas(
        &mut self,
        state: &mut ShardState,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        for peer_state in self.peers.iter_mut().flatten() {
            let Some(resync) = &mut peer_state.resync_being_swept else { continue };
            if !resync.cluster_views_matched {
                // With different views, sweeping is unsafe and sessions may be missing.
                peer_state.resync_being_swept = None;
                peer_state.request_incoming_resync(ResyncReason::InSyncViewsDiffered, now);
                continue;
            }
            let (peer, incarnation, generation) =
                (peer_state.peer, peer_state.incarnation, resync.sweep_generation);
            let next = state.sweep_sessions_missing_from_resync(
                peer,
                incarnation,
                peer_state.incarnation_first_sweep_generation,
                generation,
                resync.next_slot_to_sweep,
                RESYNC_SWEEP_SLOTS_PER_EXCHANGE,
                now,
            );
            if let Some(next) = next {
                resync.next_slot_to_sweep = next;
            } else {
                let view_digest = state.cluster_view().map_or(0, |view| view.owner_candidates_digest());
                peer_state.finish_incoming_resync(view_digest, now, channel);
            }
        }
    }
}

impl PeerReplication {
    /// Returns a count that rises with each session of a resync, but not with refreshes or short-lived sessions.
    fn net_marked_sessions(&self, state: &ShardState) -> i64 {
        state.replica_reader().sessions_marked_by(self.peer) as i64
            - self.received_counters.deletions_applied as i64
    }

    pub(super) fn on_resync_begin(
        &mut self,
        stream: u16,
        resync_number: u64,
        views_match: bool,
        state: &ShardState,
        now: Now,
    ) {
        let streams = self.sweep_generation_by_stream.len();
        if self.incoming_resync.as_ref().is_some_and(|r| r.resync_number > resync_number)
            || self.resync_being_swept.as_ref().is_some_and(|r| r.resync_number >= resync_number)
        {
            return;
        }
        if self.incoming_resync.as_ref().is_none_or(|r| r.resync_number != resync_number) {
            self.latest_resync_sweep_generation += 1;
            if std::mem::take(&mut self.sessions_dropped_table_full) > 0 {
                self.resync_being_swept = None;
            }
            self.incoming_resync = Some(IncomingResync {
                resync_number,
                sweep_generation: self.latest_resync_sweep_generation,
                has_begun_by_stream: vec![false; streams],
                streams_ended: vec![false; streams],
                cluster_views_matched: true,
                started_at: now,
                marked_sessions_at_start: self.net_marked_sessions(state),
                next_slot_to_sweep: 0,
            });
        }
        let (Some(resync), Some(generation)) =
            (&mut self.incoming_resync, self.sweep_generation_by_stream.get_mut(usize::from(stream)))
        else {
            return;
        };
        *generation = resync.sweep_generation;
        resync.cluster_views_matched &= views_match;
        resync.has_begun_by_stream[usize::from(stream)] = true;
    }

    pub(super) fn on_resync_end(&mut self, stream: u16, number: u64, views_match: bool) {
        let Some(resync) = self.incoming_resync.as_mut().filter(|r| r.resync_number == number) else {
            return;
        };
        let stream = usize::from(stream);
        if resync.has_begun_by_stream.get(stream) != Some(&true) {
            return;
        }
        resync.cluster_views_matched &= views_match;
        resync.streams_ended[stream] = true;
        if resync.streams_ended.iter().all(|ended| *ended) {
            self.resync_being_swept = self.incoming_resync.take();
        }
    }

    /// Completes an incoming resync after its sweep. Reports `ShardEvent::ResyncApplied`, or requests another
    /// resync if sessions were dropped for lack of capacity.
    fn finish_incoming_resync(&mut self, view_digest: u64, now: Now, channel: &mut dyn ShardChannel) {
        let (Some(resync), peer) = (self.resync_being_swept.take(), self.peer) else { return };
        if self.sessions_dropped_table_full > 0 {
            return self.request_incoming_resync(ResyncReason::CapacityRestored, now);
        }
        self.pending_resync_request = None;
        let Some(link) = self.link_number else { return };
        if std::mem::take(&mut self.table_full_reported) {
            channel.emit_event(ShardEvent::CapacityRestored { peer, link });
        }
        channel.emit_event(ShardEvent::ResyncApplied {
            peer,
            link,
            number: resync.resync_number,
            view_digest,
        });
    }
}
