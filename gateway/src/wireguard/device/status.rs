//! The device's state as the daemon and operators query it.

use super::super::message::{MessageType, read_session_index};
use super::super::peer::{Peer, PeerStatus};
use super::{Device, HandshakeCounts, PeerEvent, PeerId, UnknownInitiator};
use std::net::{IpAddr, SocketAddr};
use tidegate_dataplane::time::Now;

impl Device {
    /// Returns the status of every configured peer.
    pub fn peer_statuses(&self) -> impl Iterator<Item = PeerStatus> {
        self.peers.iter().flatten().map(Peer::status)
    }

    /// Returns the number of peers that have a tunnel on this node.
    pub fn connected_peer_count(&self) -> usize {
        self.peers.iter().flatten().filter(|peer| peer.tunnel_up_since_and_source.is_some()).count()
    }

    /// Returns whether the peer that owns the address has an endpoint or has had a handshake on any node.
    /// Returns `None` if no peer owns the address.
    pub fn has_ever_connected(&self, address: IpAddr) -> Option<bool> {
        let peer: &Peer = self.peers.get(self.peer_for_address(address)?)?.as_ref()?;
        // Every handshake writes the peer's record, and only a handshake writes it for the first time.
        Some(peer.settings.endpoint.is_some() || peer.replicated_record_written_ms > 0)
    }

    /// Returns true if the bytes start a data message with the current keys of a peer at `remote`. This
    /// validates the quote in an ICMP error, because an off-path attacker cannot know the session index.
    pub fn is_current_datagram(&self, remote: SocketAddr, quoted_payload: &[u8]) -> bool {
        let index: u32 = read_session_index(quoted_payload, 0);
        quoted_payload.len() >= 8
            && quoted_payload.starts_with(&(MessageType::TransportData as u32).to_le_bytes())
            && self
                .peers_by_remote_index
                .range((index, 0)..=(index, PeerId::MAX))
                .filter_map(|(_, id)| self.peers.get(*id)?.as_ref()?.endpoints)
                .any(|endpoints| endpoints.remote == remote)
    }

    /// Returns how far the timestamps of the gateway's initiations are ahead of the wall-clock time `unix_ms`.
    pub fn clock_lead_ms(&self, now: Now, unix_ms: u64) -> u64 {
        self.clock.unix_ms(now).map_or(0, |gateway_ms| gateway_ms.saturating_sub(unix_ms))
    }

    /// Removes and returns the queued tunnel up and down events.
    pub fn take_events(&mut self) -> Vec<PeerEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns the latest initiator with an unknown public key since the previous call.
    pub fn take_unknown_initiator(&mut self) -> Option<UnknownInitiator> {
        self.latest_unknown_initiator.take()
    }

    pub fn handshake_counts(&self) -> HandshakeCounts {
        self.handshake_counts
    }

    /// Returns `(packets, bytes)` summed over all peers: first received, then sent.
    pub fn rx_tx_packets_and_bytes(&self) -> [(u64, u64); 2] {
        self.rx_tx_packets_and_bytes
    }
}
