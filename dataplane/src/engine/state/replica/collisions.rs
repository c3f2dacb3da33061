//! Resolves collisions between two sessions that were created for the same tuple
//! (`docs/internals/replication.md#collisions`).

use crate::engine::replication::{
    ApplyOutcome, ReceivedRecord, collision_loser_deletion, deletion_record, is_local_connection_newer,
    is_permanently_replaceable, is_same_connection, is_session_replaceable, replicated_directions,
    swap_directions_if_opposite,
};
use crate::engine::state::borrowers::ReplicaApplier;
use crate::session::EndReason;
use crate::session::record::{DirectionState, SessionId};
use crate::session::replica::SessionRecord;
use crate::table::SlotId;
use crate::time::Now;

/// Local observations of a flow, which are carried over to the winning session after a collision.
struct LocalFlowObservations {
    id: SessionId,
    direction_states: [DirectionState; 2],
    packets: [u64; 2],
    bytes: [u64; 2],
    tcp_last_seen_ms: [u32; 2],
    ingress_ports_plus_1: [u8; 2],
    last_seen_ms: u32,
    /// True if a packet of the flow passed through this node.
    seen_locally: bool,
}

/// The reason why a session loses its tuple to another session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SupersedeReason {
    /// Both sessions were created for the same connection.
    SameConnection,
    /// The sessions are different connections, and the winner has the lower ID.
    LowerId,
    /// The connection has finished. The winner either names it as its predecessor or is still active.
    ConnectionFinished,
}

impl ReplicaApplier<'_> {
    /// Resolves a collision between a peer's record and the different local session in `slot`, which has the
    /// same tuple.
    pub(super) fn resolve_collision(&mut self, slot: SlotId, received: &ReceivedRecord<'_>) -> ApplyOutcome {
        let (record, now) = (received.record, self.clock);
        let (local_id, received_id) = (self.sessions.cold_lines(slot).id(), record.origin.id);
        self.counters.replication.collisions += 1;
        let supersedes_local = record.origin.superseded_session == Some(local_id);
        let superseded_by_local = self.replication.superseded_id(slot) == Some(received_id);
        if superseded_by_local && self.replication.merge_flags_and_check_finished(received_id, record) {
            // The record is for the session that the local one superseded. The peer that sent it does not
            // know that yet.
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
            return self
                .replication
                .resend_deletion(&mut self.counters.replication, received_id, self.clock)
                .unwrap_or(ApplyOutcome::Unchanged);
        }
        if supersedes_local && is_session_replaceable(self.sessions, slot, [0; 2]) {
            if let Err(outcome) = self.admit_unknown_session(received) {
                return self.replicate_local_if_peer_corrected(slot, outcome);
            }
            self.remove_superseded(slot, SupersedeReason::ConnectionFinished);
            return self.insert_replica(received);
        }
        let directions = swap_directions_if_opposite(
            record.direction_states,
            record.origin.tuple == self.sessions.original_tuple(slot),
        );
        let same_connection = is_same_connection(&replicated_directions(self.sessions, slot), &directions);
        let other_connection = supersedes_local || superseded_by_local || !same_connection;
        // A closing connection never displaces a different, live connection, regardless of which ID is lower.
        let is_closing = [replicated_directions(self.sessions, slot), directions].map(|f| {
            is_permanently_replaceable(
                record.origin.tuple.protocol,
                f.map(|direction| direction.tcp_tracking_flags),
            )
        });
        let local_is_later = if same_connection || is_closing != [false; 2] {
            None
        } else {
            is_local_connection_newer(self.sessions, slot, record, now)
        };
        let local_wins = match local_is_later {
            Some(is_later) => is_later,
            None if same_connection || is_closing[0] == is_closing[1] => local_id < received_id,
            None => is_closing[1],
        };
        if local_wins {
            if other_connection {
                // The record is for a different connection. Defer it, in case the local session has ended and
                // the deletion has not arrived yet.
                self.replication.defer_record(received, self.clock);
                self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
                return ApplyOutcome::Corrected;
            }
            return self.absorb_collision_loser(slot, record, &directions, now);
        }
        if let Err(outcome) = self.admit_unknown_session(received) {
            return self.replicate_local_if_peer_corrected(slot, outcome);
        }
        let supersede_reason = match (
            other_connection,
            !same_connection && (local_is_later.is_some() || is_closing[0] && !is_closing[1]),
        ) {
            (_, true) => SupersedeReason::ConnectionFinished,
            (true, false) => SupersedeReason::LowerId,
            (false, false) => SupersedeReason::SameConnection,
        };
        self.replace_with_collision_winner(slot, received, supersede_reason)
    }

    /// Replicates the local session if the received record was answered with a deletion, and returns
    /// `outcome` unchanged. The peer could not insert the local session earlier, because the deleted one
    /// still occupied the tuple there.
    fn replicate_local_if_peer_corrected(&mut self, slot: SlotId, outcome: ApplyOutcome) -> ApplyOutcome {
        if outcome == ApplyOutcome::Corrected {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
        outcome
    }

    /// Resolves a collision in favour of the local session: merges the loser's state into it, and logs the
    /// loser's deletion.
    fn absorb_collision_loser(
        &mut self,
        slot: SlotId,
        record: &SessionRecord,
        directions: &[DirectionState; 2],
        now: Now,
    ) -> ApplyOutcome {
        let before = replicated_directions(self.sessions, slot);
        self.merge_directions_and_replicate(slot, directions, [false; 2]);
        // A node that has the loser either does not have the winner or would lose the loser's state, so send
        // the winner before the deletion.
        self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        let loser = collision_loser_deletion(
            record.origin.id,
            record.origin.tuple,
            record.idle_ms,
            record.direction_states,
        );
        self.replication.add_and_log_tombstone(&mut self.counters.replication, &loser, self.clock);
        let reported_ms = now.wrapping_ms_u32().wrapping_sub(record.idle_ms);
        let hot = self.sessions.hot_mut(slot);
        if reported_ms.wrapping_sub(hot.last_seen_ms) as i32 > 0 {
            hot.last_seen_ms = reported_ms;
        }
        if replicated_directions(self.sessions, slot) == before {
            ApplyOutcome::Unchanged
        } else {
            ApplyOutcome::Merged
        }
    }

    /// Merges into the winner in `slot` the state that this node saw on a duplicate session before the winner
    /// arrived. Does nothing unless `record` is the same connection with a higher ID.
    pub(super) fn merge_deferred_collision_loser(&mut self, slot: SlotId, record: &SessionRecord) {
        let directions = swap_directions_if_opposite(
            record.direction_states,
            record.origin.tuple == self.sessions.original_tuple(slot),
        );
        let before = replicated_directions(self.sessions, slot);
        if self.sessions.cold_lines(slot).id() >= record.origin.id
            || !is_same_connection(&before, &directions)
        {
            return;
        }
        self.merge_directions_and_replicate(slot, &directions, [false; 2]);
        let seen_ms = self.clock.wrapping_ms_u32().wrapping_sub(record.idle_ms);
        let has_newer_packet = seen_ms.wrapping_sub(self.sessions.hot(slot).last_seen_ms) as i32 > 0;
        if has_newer_packet && self.replication.is_enabled() {
            self.replication.note_local_packet(slot);
            self.sessions.hot_mut(slot).last_seen_ms = seen_ms;
        }
        if has_newer_packet || replicated_directions(self.sessions, slot) != before {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
    }

    /// Resolves a collision in favour of the received session: replaces the local session, carries over this
    /// node's observations, and replicates them.
    fn replace_with_collision_winner(
        &mut self,
        slot: SlotId,
        received: &ReceivedRecord<'_>,
        supersede_reason: SupersedeReason,
    ) -> ApplyOutcome {
        let (record, now) = (received.record, self.clock);
        let other_connection = supersede_reason != SupersedeReason::SameConnection;
        let same_direction = record.origin.tuple == self.sessions.original_tuple(slot);
        let direction_states =
            swap_directions_if_opposite(replicated_directions(self.sessions, slot), same_direction);
        let swap = |pair: [u64; 2]| if same_direction { pair } else { [pair[1], pair[0]] };
        let cold = self.sessions.cold_lines(slot);
        let (seen_ms, ingress) = (cold.tcp_last_seen_locally_ms, cold.ingress_ports_plus_1);

        let observations = LocalFlowObservations {
            id: cold.id(),
            direction_states,
            packets: swap(cold.packets_by_direction),
            bytes: swap(cold.bytes_by_direction),
            tcp_last_seen_ms: if same_direction { seen_ms } else { [seen_ms[1], seen_ms[0]] },
            ingress_ports_plus_1: if same_direction { ingress } else { [ingress[1], ingress[0]] },
            last_seen_ms: self.sessions.hot(slot).last_seen_ms,
            seen_locally: self.replication.has_seen_local_packet(slot),
        };
        let (is_local_owner, loser) =
            (self.ownership().is_local_owner(slot), self.replica_reader().session_record(slot, now));
        self.remove_superseded(slot, supersede_reason);
        let outcome = self.insert_replica(received);
        if outcome != ApplyOutcome::New {
            return outcome;
        }
        if let Some(slot) = self.sessions.find(&received.key, received.hash) {
            self.carry_over_local_observations(slot, &observations, other_connection);
            if let (Some(view), Some(loser)) = (self.cluster_view, loser)
                && other_connection
                && !is_local_owner
            {
                let loser = SessionRecord { forwarded_packets: [0; 2], forwarded_bytes: [0; 2], ..loser };
                self.replication.defer_record(
                    &ReceivedRecord { sender: view.owner(loser.origin.id), record: &loser, ..*received },
                    self.clock,
                );
            }
        }
        outcome
    }

    fn carry_over_local_observations(
        &mut self,
        slot: SlotId,
        observations: &LocalFlowObservations,
        other_connection: bool,
    ) {
        debug_assert_ne!(self.sessions.cold_lines(slot).id(), observations.id);
        let cold = self.sessions.cold_mut(slot);
        (cold.packets_by_direction, cold.bytes_by_direction, cold.ingress_ports_plus_1) =
            (observations.packets, observations.bytes, observations.ingress_ports_plus_1);
        if other_connection {
            return;
        }
        // The last-seen times must stay consistent with the sequence numbers that this node observed.
        cold.tcp_last_seen_locally_ms = [0; 2];
        let before = replicated_directions(self.sessions, slot);
        self.merge_directions_and_replicate(
            slot,
            &observations.direction_states,
            observations.tcp_last_seen_ms.map(|seen| seen != 0),
        );
        self.sessions.cold_mut(slot).tcp_last_seen_locally_ms = observations.tcp_last_seen_ms;
        let changed = replicated_directions(self.sessions, slot) != before;
        let hot = self.sessions.hot_mut(slot);
        if observations.last_seen_ms.wrapping_sub(hot.last_seen_ms) as i32 > 0 {
            hot.last_seen_ms = observations.last_seen_ms;
        }
        if observations.seen_locally {
            self.replication.note_local_packet(slot);
        }
        if observations.seen_locally || changed {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
    }

    /// Removes a session that lost its tuple to another session. Any node can verify that two sessions are
    /// the same connection, or that the loser was closing, so in those cases any node replicates the
    /// deletion. Otherwise only the owner does.
    fn remove_superseded(&mut self, slot: SlotId, supersede_reason: SupersedeReason) {
        let reason = EndReason::Superseded;
        let deletion = deletion_record(self.sessions, slot, reason, self.clock);
        let is_local_owner = self.ownership().is_local_owner(slot);
        let directions = replicated_directions(self.sessions, slot);
        let was_closing = supersede_reason == SupersedeReason::ConnectionFinished
            && is_permanently_replaceable(deletion.tuple.protocol, deletion.tcp_tracking_flags);
        if supersede_reason == SupersedeReason::SameConnection || was_closing || is_local_owner {
            let deletion = match supersede_reason {
                SupersedeReason::ConnectionFinished => deletion,
                // The order of IDs never changes, so this deletion is final regardless of any TCP state that
                // arrives later.
                SupersedeReason::SameConnection | SupersedeReason::LowerId => {
                    collision_loser_deletion(deletion.id, deletion.tuple, deletion.idle_ms, directions)
                }
            };
            self.replication.add_and_log_tombstone(&mut self.counters.replication, &deletion, self.clock);
            self.reporter().report_session_end(slot, reason, false);
        }
        self.counters.sessions_ended_by_reason[reason as usize] += u64::from(is_local_owner);
        self.ending().remove_local(slot);
    }
}
