//! Replication of WireGuard peer state between nodes.

use super::super::peer::INDEXES_MAX;
use super::super::record::PeerNews;
use super::{Device, PeerId};
use tidegate_dataplane::time::Now;

/// Maximum number of peer records per replication message.
const RECORDS_MAX: usize = 128;

impl Device {
    /// Marks a peer's record as modified locally: advances its write timestamp and queues it for replication.
    pub(super) fn write_record(&mut self, id: PeerId, now: Now) {
        let unix_ms = self.floor.unix_ms(now).unwrap_or(0);
        let Some(peer) = self.peer(id) else { return };
        peer.written_ms = unix_ms.max(peer.written_ms.saturating_add(1));
        self.note_change(id);
    }

    fn note_change(&mut self, id: PeerId) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        self.changes += 1;
        self.by_change.remove(&std::mem::replace(&mut peer.change, self.changes));
        self.by_change.insert(self.changes, id);
    }

    /// Returns the sequence number of the latest change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a replication message and the sequence number to pass to the next call. The message contains
    /// the gateway's clock and up to `RECORDS_MAX` records that changed after sequence number `told`.
    pub fn news_after(&self, told: u64, now: Now) -> (PeerNews, u64) {
        let mut changes = self.by_change.range(told.saturating_add(1)..);
        let ids = changes.by_ref().take(RECORDS_MAX);
        let peers = ids.filter_map(|(_, id)| Some(self.peers.get(*id)?.as_ref()?.record())).collect();
        let told = changes.next().map_or(self.changes, |(next, _)| next - 1);
        (PeerNews { floor_ms: self.floor.unix_ms(now), peers }, told)
    }

    /// Merges a replication message from another node. If this node is active and a peer's record is newer
    /// than the local one, starts a handshake with that peer, because the other node has the peer's current
    /// keys.
    pub fn learn(&mut self, news: PeerNews, now: Now) {
        if let Some(unix_ms) = news.floor_ms {
            self.floor.learn(unix_ms, now);
        }
        for mut record in news.peers {
            let Some(id) = self.by_key.get(&record.key).copied() else { continue };
            let Some(peer) = self.peer(id) else { continue };
            let is_later = record.written_ms > peer.written_ms;
            if !is_later && record.timestamp <= peer.timestamp {
                continue;
            }
            peer.timestamp = peer.timestamp.max(record.timestamp);
            if is_later {
                // If the record has no endpoint, keep the local one as long as there are session keys to send
                // with.
                let own = peer.ends.filter(|_| peer.keys.current().is_some());
                (peer.written_ms, peer.ends) = (record.written_ms, record.ends.or(own));
                record.indexes.truncate(INDEXES_MAX);
                self.inherit(id, record.indexes, now);
                self.call_at_takeover(id, now);
            }
            self.note_change(id);
        }
    }
}
