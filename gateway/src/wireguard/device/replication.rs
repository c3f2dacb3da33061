//! Replication of WireGuard peer state between nodes.

use super::super::peer::{MAX_REPLICATED_SESSION_INDEXES, Peer};
use super::super::record::{PeerUpdate, Timestamp};
use super::{Device, PeerId};
use tidegate_dataplane::time::Now;

/// Maximum number of peer records per replication message.
const MAX_RECORDS_PER_UPDATE: usize = 128;

impl Device {
    /// Marks a peer's record as modified locally: advances its write timestamp and queues it for replication.
    pub(super) fn mark_record_modified_locally(&mut self, id: PeerId, now: Now) {
        let unix_ms = self.clock.unix_ms(now).unwrap_or(0);
        let Some(peer) = self.peer_mut(id) else { return };
        peer.replicated_record_written_ms = unix_ms.max(peer.replicated_record_written_ms.saturating_add(1));
        self.queue_for_replication(id);
    }

    /// Forgets the highest initiation timestamp of the named peer on all nodes, so that the peer can connect
    /// after its clock was set back.
    pub fn reset_initiation_timestamp(&mut self, peer_name: &str, now: Now) {
        let unix_ms: u64 = self.clock.unix_ms(now).unwrap_or(0);
        let is_named =
            |slot: &Option<Peer>| slot.as_ref().is_some_and(|peer| *peer.settings.name == *peer_name);
        let Some(id) = self.peers.iter().position(is_named) else { return };
        let Some(peer) = self.peer_mut(id) else { return };
        let previous_reset_ms: u64 = peer.timestamp_reset_unix_ms.unwrap_or(0);
        peer.timestamp_reset_unix_ms = Some(unix_ms.max(previous_reset_ms.saturating_add(1)));
        peer.greatest_initiation_timestamp = Timestamp::default();
        self.queue_for_replication(id);
    }

    fn queue_for_replication(&mut self, id: PeerId) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        self.latest_peer_change_seq += 1;
        self.peer_by_latest_change_seq
            .remove(&std::mem::replace(&mut peer.record_change_seq, self.latest_peer_change_seq));
        self.peer_by_latest_change_seq.insert(self.latest_peer_change_seq, id);
    }

    /// Returns the sequence number of the latest change.
    pub fn latest_change_seq(&self) -> u64 {
        self.latest_peer_change_seq
    }

    /// Returns a replication message and the sequence number to pass to the next call. The message contains
    /// the gateway's clock and up to `MAX_RECORDS_PER_UPDATE` records that changed after sequence number
    /// `after_seq`.
    pub fn peer_update_after_seq(&self, after_seq: u64, now: Now) -> (PeerUpdate, u64) {
        let mut changes = self.peer_by_latest_change_seq.range(after_seq.saturating_add(1)..);
        let ids = changes.by_ref().take(MAX_RECORDS_PER_UPDATE);
        let peers = ids.filter_map(|(_, id)| Some(self.peers.get(*id)?.as_ref()?.to_record())).collect();
        let sent_seq = changes.next().map_or(self.latest_peer_change_seq, |(next, _)| next - 1);
        (PeerUpdate { gateway_clock_unix_ms: self.clock.unix_ms(now), peers }, sent_seq)
    }

    /// Merges a replication message from another node. If this node is active and a peer's record is newer
    /// than the local one, starts a handshake with that peer, because the other node has the peer's current
    /// keys.
    pub fn merge_update(&mut self, update: PeerUpdate, now: Now) {
        if let Some(unix_ms) = update.gateway_clock_unix_ms {
            self.clock.advance_to_remote_time(unix_ms, now);
        }
        for mut record in update.peers {
            let Some(id) = self.peer_by_public_key.get(&record.public_key).copied() else { continue };
            let Some(peer) = self.peer_mut(id) else { continue };
            let is_newer = record.written_at_unix_ms > peer.replicated_record_written_ms;
            // A timestamp that was accepted after a reset replaces all timestamps from before that reset.
            let local: (Option<u64>, Timestamp) =
                (peer.timestamp_reset_unix_ms, peer.greatest_initiation_timestamp);
            let remote: (Option<u64>, Timestamp) =
                (record.timestamp_reset_unix_ms, record.latest_initiation_timestamp);
            if !is_newer && remote <= local {
                continue;
            }
            (peer.timestamp_reset_unix_ms, peer.greatest_initiation_timestamp) = local.max(remote);
            if is_newer {
                // If the record has no endpoint, keep the local one as long as there are session keys to send
                // with.
                let local_endpoints = peer.endpoints.filter(|_| peer.keys.current().is_some());
                (peer.replicated_record_written_ms, peer.endpoints) =
                    (record.written_at_unix_ms, record.endpoints.or(local_endpoints));
                record.receiver_indexes.truncate(MAX_REPLICATED_SESSION_INDEXES);
                self.set_inherited_session_indexes(id, record.receiver_indexes, now);
                self.request_takeover_handshake(id, now);
            }
            self.queue_for_replication(id);
        }
    }
}
