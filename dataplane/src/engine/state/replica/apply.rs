//! Applies session records from peers. Each record is inserted as a replica, merged, refused, or answered
//! with this node's own state.

use crate::addr::{SessionKey, Tuple, proto};
use crate::engine::replication::{
    ApplyOutcome, NETWORK_DELAY_MARGIN_MS, PeerIndex, PeerRecordRefusal, ReceivedRecord, TombstoneFlags,
    build_received_record, find_implausible_field, is_permanently_replaceable, remote_last_seen_ms,
    tcp_state_from_record,
};
use crate::engine::state::borrowers::ReplicaApplier;
use crate::engine::state::borrowers::ReplicaReader;
use crate::engine::state::multicast::cold_flags_for_tuple;
use crate::engine::{BATCH_MAX, ShardState, hot_flag};
use crate::session::owner::NodeIncarnation;
use crate::session::record::{ColdLines, DirectionState, SessionId, local_flag};
use crate::session::replica::{DeletionClaim, SessionRecord};
use crate::session::tcp::{PeerTcpState, track_flag};
use crate::session::{Direction, EndReason, State, tcp};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::LimitIndex;

/// Maximum number of newly arrived replicas recorded so that the forwarder can release the packets parked for
/// them. If the list is full, the affected packets stay parked until their timeout.
const MAX_NEW_REPLICA_NOTIFICATIONS: usize = 1024;

/// A replica younger than this counts against its source's `new_per_source` rate. Older ones come from a
/// resync or were held back by `min_age_s`.
const NEW_SESSION_AGE_MAX_MS: u64 = 1_000;

/// The result of merging a peer's per-direction state into a session.
struct DirectionStateMergeResult {
    /// The local state changed.
    has_local_state_changed: bool,
    /// The two states together imply TCP flags that neither had alone, so the result must be replicated.
    has_inferred_tcp_flags: bool,
}

impl ReplicaApplier<'_> {
    /// Relays a record that changed the local state if the peer that sent it has since died, because the
    /// record may have reached no other node.
    #[inline]
    pub(super) fn relay_if_sender_dead(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        outcome: ApplyOutcome,
        id: SessionId,
        tuple: &Tuple,
    ) {
        let changed_state = matches!(outcome, ApplyOutcome::New | ApplyOutcome::Merged);
        if changed_state && self.replication.is_peer_dead(peer, sender) {
            self.replication.relay_record(
                self.sessions,
                &mut self.counters.replication,
                id,
                tuple,
                self.clock,
            );
        }
    }

    fn validate_and_apply_record(&mut self, received: &ReceivedRecord<'_>) -> ApplyOutcome {
        if let Err(refusal) = self.replication.validate_and_register_sender(
            self.cluster_view.as_deref(),
            received.peer,
            received.sender,
            Some(received.generation),
            received.hash,
        ) {
            return ApplyOutcome::Refused(refusal);
        }
        if let Some(failed_check) = find_implausible_field(received.record) {
            return ApplyOutcome::Refused(PeerRecordRefusal::Implausible(failed_check));
        }
        self.merge_or_insert_record(received)
    }

    /// Merges or inserts a record that has already passed the sender and plausibility checks. Resolves a
    /// collision if another session has the same tuple.
    pub(super) fn merge_or_insert_record(&mut self, received: &ReceivedRecord<'_>) -> ApplyOutcome {
        let id = received.record.origin.id;
        let found = self.sessions.find(&received.key, received.hash);
        found.into_iter().for_each(|slot| self.sessions.merge_if_offloaded(slot));
        match found {
            Some(slot) if self.sessions.cold_lines(slot).id() == id => {
                return self.merge_record(slot, received);
            }
            Some(slot) if self.sessions.is_expired(slot, self.clock) => self.ending().expire_session(slot),
            Some(slot) => return self.resolve_collision(slot, received),
            None => {}
        }
        match self.admit_unknown_session(received) {
            Err(outcome) => outcome,
            Ok(tombstone_flags) => {
                let outcome = self.insert_replica(received);
                self.restore_tcp_flags_from_tombstone(received, tombstone_flags);
                if outcome == ApplyOutcome::New && self.delete_if_expired_on_arrival(received) {
                    return ApplyOutcome::Corrected;
                }
                outcome
            }
        }
    }

    /// Restores the TCP flags from the tombstone (`tombstone_flags`) after a peer's record has revived a
    /// session, so that a closing connection stays closing. If the peer does not know about the close,
    /// replicates the session, because the tombstone that would have informed the peer is gone.
    fn restore_tcp_flags_from_tombstone(
        &mut self,
        received: &ReceivedRecord<'_>,
        tombstone_flags: TombstoneFlags,
    ) {
        if let Some(bits) = tombstone_flags.filter(|_| received.key.protocol == proto::TCP)
            && let Some(slot) =
                self.sessions.find_by_id(received.record.origin.id, &received.record.origin.tuple)
        {
            let directions = bits
                .map(|tcp_tracking_flags| DirectionState { tcp_tracking_flags, ..DirectionState::default() });
            self.merge_directions_and_replicate(slot, &directions, [false; 2]);
            let reported_flags =
                received.record.direction_states.map(|direction| direction.tcp_tracking_flags);
            if is_permanently_replaceable(proto::TCP, bits)
                && !is_permanently_replaceable(proto::TCP, reported_flags)
            {
                self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
            }
        }
    }

    /// Merges a peer's record into the local session with the same ID.
    fn merge_record(&mut self, slot: SlotId, received: &ReceivedRecord<'_>) -> ApplyOutcome {
        let (record, now) = (received.record, self.clock);
        if self.sessions.original_tuple(slot) != record.origin.tuple
            || self.sessions.hot(slot).ingress_zones != record.origin.ingress_zones
                && record.path.moves == 0
                && self.sessions.uplink_entry(slot).path().moves == 0
        {
            return ApplyOutcome::Refused(PeerRecordRefusal::Implausible("birth"));
        }
        if self.recheck_replication_exclusion(slot, record) {
            return ApplyOutcome::Refused(PeerRecordRefusal::ExcludedByPolicy);
        }
        let (was_past_timeout, was_expired) =
            (self.sessions.is_past_timeout(slot, now), self.sessions.is_expired(slot, now));
        let was_shared: bool = self.sessions.is_shared_with_peer(slot);
        let hot = self.sessions.hot(slot);
        if hot.connection_state == State::Reset as u8
            && record.idle_ms.saturating_add(NETWORK_DELAY_MARGIN_MS) < hot.idle_ms(now.wrapping_ms_u32())
        {
            self.sessions.cold_mut(slot).set_local_flag(local_flag::ACTIVE_AFTER_RESET, true);
        }
        let merged = self.merge_directions(slot, &tcp_state_from_record(record, now));
        let has_newer_packet = self.advance_last_seen(slot, received.peer, record.idle_ms, now);
        if was_expired
            && (!was_shared || self.ownership().is_local_owner(slot))
            && self.sessions.is_past_timeout(slot, now)
        {
            // The session has already expired, although the sweep has not removed it yet. A peer's replica
            // does not change that.
            self.ending().expire_session(slot);
            return ApplyOutcome::Corrected;
        }
        self.replication.record_peer_report(self.sessions, slot, received, self.clock);
        if self.replication.has_refused_claim(slot) && self.ownership().is_sent_by_owner(received) {
            self.replication.set_claim_refused(slot, false);
        }
        let has_new_path: bool = self.path_follower().merge_path(slot, record, has_newer_packet);
        let has_woken = !record.is_dormant && self.sessions.wake(slot);
        if has_woken || has_newer_packet && self.replication.peer_lost_at.is_some() {
            // A dormant session or an orphan counts towards no limit.
            self.settings().update_limit_counts(slot);
        }
        // Peers may have discarded their replicas by now, and accept the session again only from its owner.
        let is_revived = was_past_timeout && has_newer_packet && self.ownership().is_local_owner(slot);
        if merged.has_inferred_tcp_flags || is_revived {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
        if merged.has_local_state_changed && self.ownership().is_local_owner(slot) {
            self.ending().end_if_closed(slot);
        }
        if merged.has_local_state_changed || has_newer_packet || has_new_path {
            ApplyOutcome::Merged
        } else {
            ApplyOutcome::Unchanged
        }
    }

    /// Returns true if the policy excludes the session from replication. A record from a newer policy
    /// revision clears the exclusion, because this node will receive that revision too.
    fn recheck_replication_exclusion(&mut self, slot: SlotId, record: &SessionRecord) -> bool {
        if self.sessions.is_local_only(slot) && self.evaluator().lacks_revision(record.origin.policy_revision)
        {
            self.sessions.hot_mut(slot).flags &= !hot_flag::NOT_REPLICATED;
        }
        self.sessions.is_local_only(slot)
    }

    /// Advances the session's last-seen time to the time that a peer reports, and applies a timeout
    /// that was deferred until the next packet (F7). Returns false, and changes nothing, unless the reported
    /// packet is more recent.
    fn advance_last_seen(&mut self, slot: SlotId, peer: PeerIndex, idle_ms: u32, now: Now) -> bool {
        let reported_ms = remote_last_seen_ms(idle_ms, now);
        let seen_ms: u32 = self.sessions.hot(slot).last_seen_ms;
        if reported_ms.wrapping_sub(seen_ms) as i32 <= 0 {
            return false;
        }
        self.sessions.restart_idle_timer(slot, reported_ms);

        self.replication.note_reported_packet(self.sessions, slot, peer, seen_ms, reported_ms);
        if self.replication.is_timeout_pending(slot) {
            self.settings().apply_policy_to_replica(slot);
        }
        true
    }

    /// Merges per-direction state from any source into the session, and replicates the session if the merge
    /// implies new TCP flags. `directions_seen_by_peer` marks the directions whose sequence numbers were observed directly
    /// and take precedence over the stored ones.
    pub(super) fn merge_directions_and_replicate(
        &mut self,
        slot: SlotId,
        direction_states: &[DirectionState; 2],
        directions_seen_by_peer: [bool; 2],
    ) {
        let peer_state = PeerTcpState {
            direction_states,
            directions_seen_by_peer,
            last_packet_ms: self.clock.wrapping_ms_u32(),
        };
        if self.merge_directions(slot, &peer_state).has_inferred_tcp_flags {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
    }

    /// Merges a peer's per-direction state into the session, and recomputes the session's state and timeout
    /// class.
    fn merge_directions(&mut self, slot: SlotId, peer_state: &PeerTcpState<'_>) -> DirectionStateMergeResult {
        let is_tcp = self.sessions.hot(slot).protocol == proto::TCP;
        let reported = peer_state.direction_states;
        if is_tcp {
            self.sessions.unoffload_if_outdated_by(slot, peer_state);
        }
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        let before = cold.tracking_by_direction;
        if !is_tcp {
            let replied = reported[Direction::Reply].tcp_tracking_flags & track_flag::PICKED_UP_MIDSTREAM;
            let has_local_state_changed =
                cold.tracking_by_direction[Direction::Reply].tcp_tracking_flags & replied != replied;
            cold.tracking_by_direction[Direction::Reply].tcp_tracking_flags |= replied;
            if has_local_state_changed && self.sessions.hot(slot).connection_state == State::OneWay as u8 {
                self.settings().set_flow_state(slot, State::Replied);
                self.settings().update_timeout_class(slot);
            }
            return DirectionStateMergeResult { has_local_state_changed, has_inferred_tcp_flags: false };
        }
        tcp::merge_peer_state(
            &mut cold.tracking_by_direction,
            &mut cold.tcp_last_seen_locally_ms,
            peer_state,
        );
        if let Some(unverified) = self.replication.unverified_segments(slot) {
            unverified.confirm_fins(&mut cold.tracking_by_direction, Some(reported));
            unverified.confirm_rsts(&mut cold.tracking_by_direction);
        }
        let union_flags = [
            before[0].tcp_tracking_flags | reported[0].tcp_tracking_flags,
            before[1].tcp_tracking_flags | reported[1].tcp_tracking_flags,
        ];
        let flags = cold.tracking_by_direction.map(|f| f.tcp_tracking_flags);
        let has_local_state_changed = cold.tracking_by_direction != before;
        if flags != before.map(|f| f.tcp_tracking_flags) {
            self.sessions.hot_mut(slot).connection_state = tcp::derive_state(flags[0], flags[1]) as u8;
            self.settings().update_timeout_class(slot);
            self.settings().update_limit_counts(slot);
            self.nat.schedule_nat_release(self.sessions, self.cluster_view.as_deref(), slot, self.clock);
            self.replication.schedule_deferred_retry(self.sessions, slot);
            if self.queued_packet_waits.awaits_sessions
                && tcp::is_established_since(before.map(|f| f.tcp_tracking_flags), flags)
            {
                let key: SessionKey = self.sessions.hot(slot).key();
                self.note_new_replica(key, self.sessions.hash(&key));
            }
        }
        DirectionStateMergeResult { has_local_state_changed, has_inferred_tcp_flags: flags != union_flags }
    }

    /// Inserts a new replica from a peer's record.
    pub(super) fn insert_replica(&mut self, received: &ReceivedRecord<'_>) -> ApplyOutcome {
        let (record, origin, now) = (received.record, &received.record.origin, self.clock);
        if origin.nat_endpoints.is_some() && !self.nat.ensure_reply_index() {
            return ApplyOutcome::NoCapacity;
        }
        if self.sessions.len() == self.sessions.capacity() {
            self.admission().displace_oldest_handshake(None, 0);
        }
        let Ok(slot) = self.sessions.insert(&received.key, received.hash) else {
            return ApplyOutcome::NoCapacity;
        };
        let last_seen_ms: u32 = self.init_slot_from_record(slot, record, received.is_key_forward);
        if record.is_dormant {
            self.sessions.mark_dormant(slot);
        }
        self.replication.init_replica_meta(self.cluster_view.as_deref(), slot, received, last_seen_ms);
        self.replication.record_peer_report(self.sessions, slot, received, self.clock);
        let limit: Option<LimitIndex> = self.settings().apply_policy_to_replica(slot);
        if self.recheck_replication_exclusion(slot, record) {
            self.ending().remove_local(slot);
            return ApplyOutcome::Refused(PeerRecordRefusal::ExcludedByPolicy);
        }
        let merged = self.merge_directions(slot, &tcp_state_from_record(record, now));
        self.settings().update_timeout_class(slot);
        self.settings().update_limit_counts(slot);
        if record.age_ms < NEW_SESSION_AGE_MAX_MS
            && let Some(limit) = limit.and_then(|index| self.policy.as_ref()?.named_limit(index))
        {
            self.limits.take_rate_token(
                limit,
                origin.ingress_zones[Direction::Original],
                origin.tuple.src,
                now,
            );
        }
        // The owner replicates everything that it learns. Any other node does so only if it has inferred TCP
        // flags that the record did not contain. The node that has restored a session sends it to all peers itself.
        if merged.has_inferred_tcp_flags || !record.is_dormant && self.ownership().is_local_owner(slot) {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
        self.apply_deferred_for_session(slot);
        ApplyOutcome::New
    }

    /// Fills a new slot with the attributes, NAT tuple and path of a record. Returns the last-seen time.
    pub(super) fn init_slot_from_record(
        &mut self,
        slot: SlotId,
        record: &SessionRecord,
        is_key_forward: bool,
    ) -> u32 {
        let (origin, now) = (&record.origin, self.clock);
        let cold = ColdLines {
            policy_revision: origin.policy_revision,
            rule: origin.rule,
            application: origin.application,
            id_origin_node: origin.id.origin_node,
            id_incarnation: origin.id.incarnation,
            id_counter: origin.id.creation_time_and_serial,
            created_ms: now.0,
            flags: cold_flags_for_tuple(&origin.tuple),
            ..ColdLines::default()
        };
        let last_seen_ms = remote_last_seen_ms(record.idle_ms, now);
        let state = if origin.tuple.protocol == proto::TCP { tcp::derive_state(0, 0) } else { State::OneWay };
        let hot = self.sessions.init_slot(slot, is_key_forward, state, cold);
        hot.ingress_zones = origin.ingress_zones;
        hot.last_seen_ms = last_seen_ms;
        hot.egress_ids = [crate::route::EgressId::UNRESOLVED.0; 2];
        if let Some(nat_tuple) = &origin.nat_endpoints {
            self.nat.assign_replica_nat_tuple(self.sessions, slot, &nat_tuple.tuple(origin.tuple.protocol));
        }
        self.nat.protect_original_tuple(self.sessions, slot);
        self.path_follower().watch_routes_of(slot);
        self.path_follower().merge_path(slot, record, true);
        if let Some(parent) = origin.alg_parent {
            self.alg.register_child_replica(self.sessions, self.nat, slot, parent);
        }
        last_seen_ms
    }

    /// Removes a newly inserted session again if this node owns it and it is past its timeout, so that a late
    /// record does not give an expired session a new grace period. Returns true if the session was removed.
    ///
    /// Spares another node's session from another policy revision, because its retained timeout may follow.
    pub(super) fn delete_if_expired_on_arrival(&mut self, received: &ReceivedRecord<'_>) -> bool {
        let origin = &received.record.origin;
        if !self.ownership().owns_id(origin.id)
            || !self.ownership().is_created_here(origin.id)
                && origin.policy_revision != self.evaluator().policy_revision()
        {
            return false;
        }
        let found: Option<SlotId> = self.sessions.find_by_id(origin.id, &origin.tuple);
        let Some(slot) = found.filter(|slot| self.sessions.is_past_timeout(*slot, self.clock)) else {
            return false;
        };
        let claim = Some(DeletionClaim::UnconfirmedExpiry);
        self.replication.log_deletion(
            self.sessions,
            &mut self.counters.replication,
            slot,
            EndReason::Aged,
            claim,
            self.clock,
        );
        self.ending().remove_local(slot);
        true
    }

    /// Records that a peer has sent a session or completed its handshake, so that the forwarder can release
    /// the packets parked for it.
    pub(in crate::engine) fn note_new_replica(&mut self, key: SessionKey, hash: u64) {
        if self.queued_packet_waits.awaits_sessions
            && self.replication_progress.new_replicas.len() < MAX_NEW_REPLICA_NOTIFICATIONS
        {
            self.replication_progress.new_replicas.push((key, hash));
        }
    }
}

impl ShardState {
    /// Applies a session record from incarnation `sender` of `peer`, and counts the result. `generation` is
    /// the mark-and-sweep generation under which the record was received. It increases with each resync from
    /// the peer.
    pub fn apply_session_record(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        generation: u32,
        record: &SessionRecord,
        now: Now,
    ) -> ApplyOutcome {
        self.clock = now;
        let received = build_received_record(&self.sessions, peer, sender, generation, record);
        let outcome = self.replica_applier().validate_and_apply_record(&received);
        self.counters.replication.count_outcome(outcome);
        if outcome == ApplyOutcome::New {
            self.replica_applier().note_new_replica(received.key, received.hash);
        }
        self.replica_applier().relay_if_sender_dead(
            peer,
            sender,
            outcome,
            record.origin.id,
            &record.origin.tuple,
        );
        outcome
    }
}

impl ReplicaReader<'_> {
    /// Loads the table's data for up to [`BATCH_MAX`] tuples into the CPU cache, so that the cache misses of
    /// records that are about to be applied overlap.
    pub fn prefetch_sessions<'a>(&self, tuples: impl Iterator<Item = &'a Tuple>) {
        let mut keys: ArrayVec<SessionKey, BATCH_MAX> = ArrayVec::new();
        let mut hashes: ArrayVec<u64, BATCH_MAX> = ArrayVec::new();
        keys.extend(tuples.take(BATCH_MAX).map(|tuple| tuple.key_and_forward_flag().0));
        hashes.extend(keys.iter().map(|key| self.sessions.hash(key)));
        let slots: &mut [Option<SlotId>] = &mut [None; BATCH_MAX][..keys.len()];
        self.sessions.lookup_batch(&keys, &hashes, slots);
        self.sessions.prefetch_cold(slots);
    }
}
