//! Validates records from peers, and records what each peer has reported about a session.

use super::meta::{TcpResumeThrottle, meta_flag};
use super::sending::FORCE_REFRESH_BACKDATE_MS;
use super::{NETWORK_DELAY_MARGIN_MS, PeerIndex, PeerRecordRefusal, Replication};
use crate::addr::SessionKey;
use crate::engine::hot_flag;
use crate::engine::sessions::Sessions;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};
use crate::session::record::local_flag;
use crate::session::replica::SessionRecord;
use crate::session::tcp::{PeerTcpState, track_flag};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;

/// Maximum plausible idle time in a record. A correctly working peer never reports more.
const PLAUSIBLE_IDLE_MS_MAX: u32 = TIMEOUT_S_MAX * 1000 + 86_400_000;

/// Silence after which a TCP connection may have left this node. It is Linux's shortest retransmission timeout, so
/// after a briefer absence the first retransmission passes.
const TCP_ABSENCE_MS_MIN: u32 = 200;

/// A session record from a peer, with its sender and its session table key.
#[derive(Clone, Copy)]
pub(in crate::engine) struct ReceivedRecord<'a> {
    pub(in crate::engine) peer: PeerIndex,
    /// The incarnation of the peer that sent the record.
    pub(in crate::engine) sender: NodeIncarnation,
    /// The mark-and-sweep generation under which the record was received. It increases with each resync from
    /// the peer.
    pub(in crate::engine) generation: u32,
    pub(in crate::engine) record: &'a SessionRecord,
    /// The canonical table key. `is_key_forward` is true if the original direction has the same orientation
    /// as the key.
    pub(in crate::engine) key: SessionKey,
    pub(in crate::engine) is_key_forward: bool,
    pub(in crate::engine) hash: u64,
}

/// Converts the idle time reported by a peer to a local timestamp at least 1 ms in the past. Local activity
/// and activity reported by peers (`meta_flag::PEER_REPORTED_PACKET`) are distinguished only by timestamp, so the
/// result must differ from that of a packet received here right now.
pub(in crate::engine) fn remote_last_seen_ms(idle_ms: u32, now: Now) -> u32 {
    now.wrapping_ms_u32().wrapping_sub(idle_ms.max(1))
}

/// Extracts the per-direction TCP state from a record, and converts the record's idle time to a local
/// timestamp.
pub(in crate::engine) fn tcp_state_from_record(record: &SessionRecord, now: Now) -> PeerTcpState<'_> {
    PeerTcpState {
        direction_states: &record.direction_states,
        directions_seen_by_peer: record.directions_seen_by_sender,
        last_packet_ms: now.wrapping_ms_u32().wrapping_sub(record.idle_ms),
    }
}

/// Checks a record for values that a correctly working peer never sends. Returns a label for the failed
/// check, or `None` if the record is plausible.
pub(in crate::engine) fn find_implausible_field(record: &SessionRecord) -> Option<&'static str> {
    let tuple = &record.origin.tuple;
    let valid_flags = track_flag::CONNECTION_STATE_FLAGS_MASK | track_flag::FRAGMENTED_SEGMENT_SEEN;
    if tuple.src.is_v4() != tuple.dst.is_v4() {
        return Some("families");
    }
    if record.idle_ms > PLAUSIBLE_IDLE_MS_MAX {
        return Some("age");
    }
    if record.direction_states.iter().any(|f| f.tcp_tracking_flags & !valid_flags != 0) {
        return Some("facts");
    }
    if record.origin.superseded_session == Some(record.origin.id) {
        return Some("supersedes");
    }
    None
}

impl Replication {
    /// Checks that replication is enabled, that `sender` is a valid peer, and that the key's `hash` belongs
    /// to this shard. Also records that the peer is alive if the view says so and, if `generation` is given,
    /// the peer's incarnation and mark-and-sweep generation.
    pub(in crate::engine) fn validate_and_register_sender(
        &mut self,
        cluster_view: Option<&ClusterLivenessView>,
        peer: PeerIndex,
        sender: NodeIncarnation,
        generation: Option<u32>,
        hash: u64,
    ) -> Result<(), PeerRecordRefusal> {
        let (shard, shards) = (self.shard, self.shards);
        let Some(r) = &mut self.active else { return Err(PeerRecordRefusal::NotReplicating) };
        if cluster_view.is_some_and(|v| v.local_node == sender)
            || !r.session_meta.register_peer(peer, sender, generation)
        {
            return Err(PeerRecordRefusal::Implausible("peer"));
        }
        if cluster_view.is_some_and(|v| v.is_alive(sender)) {
            r.alive_peers |= peer.peer_mask_bit();
        }
        if crate::engine::shard_for_flow_hash(hash, shards) != shard {
            return Err(PeerRecordRefusal::WrongShard);
        }
        if let Some(generation) = generation {
            self.note_resync_start(peer, generation);
        }
        Ok(())
    }

    /// Marks the session as shared and records the peer's packet and byte counts. Adopts the peer's creation
    /// time if it is earlier.
    pub(in crate::engine) fn record_peer_report(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        received: &ReceivedRecord<'_>,
        now: Now,
    ) {
        let record = received.record;
        if !sessions.is_shared_with_peer(slot) {
            sessions.hot_mut(slot).flags |= hot_flag::SHARED_WITH_PEER;
        }
        let cold = sessions.cold_mut_keep_offloaded(slot);
        if record.age_ms > cold.age_ms(now) {
            cold.created_ms = now.0.wrapping_sub(record.age_ms);
        }
        if let Some(r) = &mut self.active {
            if cold.has_local_flag(local_flag::HAS_PROVISIONAL_COUNTS) {
                r.settle_provisional_counts(slot, received);
            }
            r.session_meta.record_peer_traffic_report(
                slot,
                received.peer,
                received.generation,
                record.forwarded_packets,
                record.forwarded_bytes,
                now.wrapping_ms_u32(),
            );
        }
    }

    /// Initializes the replication metadata of a newly inserted replica.
    pub(in crate::engine) fn init_replica_meta(
        &mut self,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
        received: &ReceivedRecord<'_>,
        last_seen_ms: u32,
    ) {
        let id = received.record.origin.id;
        let reaches_owner =
            received.record.is_dormant || cluster_view.is_none_or(|view| view.owner(id) == received.sender);
        let Some(r) = &mut self.active else { return };
        r.session_meta.clear(slot);
        // If the record came from a node other than the owner, the owner may have ended the session without
        // ever sending it here. Mark the replica's refresh as overdue, so that the sweep sends it to the
        // owner.
        let sent_ms =
            if reaches_owner { last_seen_ms } else { last_seen_ms.wrapping_sub(FORCE_REFRESH_BACKDATE_MS) };
        r.session_meta.set_synced_last_seen_ms(slot, sent_ms);
        let meta = r.session_meta.get_mut(slot);
        meta.set_superseded_id(received.record.origin.superseded_session);
        meta.peer_last_seen_ms = last_seen_ms;
        meta.set_last_reporter(received.peer, false);
        meta.set_flag(meta_flag::PEER_REPORTED_PACKET, true);
        meta.set_flag(meta_flag::NO_LOCAL_PACKET, true);
    }

    /// Records that a session from `peer` was refused because its origin is alive. If the origin dies, a
    /// resync with that peer is requested.
    pub(in crate::engine) fn note_refused_origin(&mut self, peer: PeerIndex, origin: NodeIncarnation) {
        if let Some(r) = &mut self.active
            && !r.refused_senders_and_session_origins.contains(&(peer, origin))
            && !r.refused_senders_and_session_origins.is_full()
        {
            r.refused_senders_and_session_origins.push((peer, origin));
        }
    }

    /// Records that `peer` reported a packet at `reported_ms`, which replaced the last-seen time `seen_ms`.
    pub(in crate::engine) fn note_reported_packet(
        &mut self,
        sessions: &Sessions,
        slot: SlotId,
        peer: PeerIndex,
        seen_ms: u32,
        reported_ms: u32,
    ) {
        let Some(r) = &mut self.active else { return };
        // Treat the new time as already replicated, except in two cases. First, local activity that is not
        // yet replicated to all peers can be echoed back, slightly newer, by the one peer that received it.
        // Second, a record that was queued while this node was paused appears newer here than on any other
        // node.
        let has_unsent_activity =
            seen_ms.wrapping_sub(r.session_meta.synced_last_seen_ms()[slot.0 as usize]) as i32 > 0;
        if !sessions.expiry_times().is_ageing_suspended()
            && (!has_unsent_activity || reported_ms.wrapping_sub(seen_ms) > NETWORK_DELAY_MARGIN_MS)
        {
            r.session_meta.set_synced_last_seen_ms(slot, reported_ms);
        }
        let meta = r.session_meta.get_mut(slot);
        let was_local: bool = !meta.has_flag(meta_flag::PEER_REPORTED_PACKET)
            || meta.peer_last_seen_ms != seen_ms
            || meta.may_report_be_echo();
        meta.set_last_reporter(
            peer,
            was_local && reported_ms.wrapping_sub(seen_ms) <= NETWORK_DELAY_MARGIN_MS,
        );
        if has_unsent_activity {
            meta.set_flag(meta_flag::HAS_UNSENT_COUNTS, true);
        }
        meta.peer_last_seen_ms = reported_ms;
        meta.set_flag(meta_flag::PEER_REPORTED_PACKET, true);
    }

    /// Returns true if the active policy has another timeout that applies from the next packet (F7).
    pub(in crate::engine) fn is_timeout_pending(&self, slot: SlotId) -> bool {
        self.active.as_ref().is_some_and(|r| r.session_meta.get(slot).has_flag(meta_flag::TIMEOUT_PENDING))
    }

    pub(in crate::engine) fn set_timeout_pending(&mut self, slot: SlotId, is_pending: bool) {
        if let Some(r) = &mut self.active {
            r.session_meta.get_mut(slot).set_flag(meta_flag::TIMEOUT_PENDING, is_pending);
        }
    }

    /// Returns true if a TCP connection whose window this node enforces has fallen silent here while a peer forwarded
    /// segments. Those may be forged, so they do not count while the connection continues here.
    #[cold]
    pub(in crate::engine) fn may_have_advanced_through_peer(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        now: Now,
    ) -> bool {
        let Some(r) = self.active.as_ref().filter(|_| sessions.is_shared_with_peer(slot)) else {
            return false;
        };
        let age_ms = |at_ms: u32| now.wrapping_ms_u32().wrapping_sub(at_ms);
        let seen_ms: [u32; 2] = sessions.cold_lines(slot).tcp_last_seen_locally_ms;
        let silent_ms: u32 = age_ms(seen_ms[0]).min(age_ms(seen_ms[1]));
        // A report also stands for the segments that follow it within the peer's rate limit.
        !seen_ms.contains(&0)
            && silent_ms as i32 >= TCP_ABSENCE_MS_MIN as i32
            && r.session_meta.reports_of_forwarders(slot).any(|(_, report)| {
                age_ms(report.received_at_ms) <= silent_ms + TcpResumeThrottle::INTERVAL_MS
            })
    }

    /// Returns false for a replica of which no packet has passed through this node.
    pub(in crate::engine) fn has_seen_local_packet(&self, slot: SlotId) -> bool {
        !self.active.as_ref().is_some_and(|r| r.session_meta.get(slot).has_flag(meta_flag::NO_LOCAL_PACKET))
    }

    /// Records that a packet of the session has passed through this node, without logging the session.
    pub(in crate::engine) fn note_local_packet(&mut self, slot: SlotId) {
        if let Some(r) = &mut self.active {
            r.session_meta.get_mut(slot).set_flag(meta_flag::NO_LOCAL_PACKET, false);
        }
    }
}

/// Wraps a peer's record together with its table key and hash.
pub(in crate::engine) fn build_received_record<'a>(
    sessions: &Sessions,
    peer: PeerIndex,
    sender: NodeIncarnation,
    generation: u32,
    record: &'a SessionRecord,
) -> ReceivedRecord<'a> {
    let (key, is_key_forward) = record.origin.tuple.key_and_forward_flag();
    ReceivedRecord { peer, sender, generation, record, key, is_key_forward, hash: sessions.hash(&key) }
}
