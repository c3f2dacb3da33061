//! The WireGuard device: the local end of all tunnels, which `wg` calls an interface.
//!
//! | File | Contents |
//! |---|---|
//! | `mod.rs` | Peer configuration, takeover and deactivation, timers |
//! | `packets` | The data path, which does no expensive work |
//! | `handshake_queues`, `handshakes` | Selection of the next handshake job, and validation of its result |
//! | `replication` | Replication of peer state between nodes |
//! | `status` | Queries and events for the daemon |

mod handshake_queues;
mod handshakes;
mod packets;
mod replication;
mod status;

use super::handshake_attempt::{HandshakeAttempt, InitiationPriority};
use super::keys::{KeyRing, MAX_DATA_MESSAGE_LEN};
use super::load::HandshakeLoad;
use super::macs::MacKeys;
use super::message::{INITIATION_LEN, RESPONSE_LEN};
use super::noise::KeyPair;
use super::peer::{MAX_REPLICATED_SESSION_INDEXES, Peer};
use super::record::{GatewayClock, UdpEndpoints};
use crate::drops::TunnelDropReason;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{PublicKey, SecretKey, WireGuardEndpoint, WireGuardPeer};

/// Maximum number of queued events: enough for every peer to connect and disconnect. Further events are
/// dropped.
const MAX_QUEUED_EVENTS: usize = 32_768;

/// Fills a buffer with cryptographically secure random bytes.
pub type EntropySource = Box<dyn FnMut(&mut [u8]) + Send>;

/// The packet output of a [`Device`].
pub trait DeviceOutput {
    /// Sends a UDP datagram with the given ECN bits. Returns false if the output queue is full.
    fn send_datagram(&mut self, endpoints: UdpEndpoints, ecn: u8, datagram: &[u8]) -> bool;
    /// Delivers an IP packet from the peer with the given id. Returns false if the output queue is full.
    fn deliver_decrypted(&mut self, peer: usize, packet: &[u8]) -> bool;
    /// Counts a dropped packet.
    fn count_drop(&mut self, reason: TunnelDropReason);
}

/// Reports that a peer's tunnel came up or went down on this node.
#[derive(Clone, Debug)]
pub struct PeerEvent {
    /// The peer's configuration.
    pub peer_settings: Arc<WireGuardPeer>,
    /// The peer's address when the tunnel came up.
    pub peer_address: SocketAddr,
    /// The lifetime of a tunnel that went down, or `None` if the tunnel came up.
    pub tunnel_lifetime_ms_if_closed: Option<u64>,
}

/// The sender of a valid initiation whose public key is not in the policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnknownInitiator {
    pub public_key: PublicKey,
    pub source: SocketAddr,
    /// Number of initiations from any unknown key since the previous report.
    pub initiations: u64,
}

/// Cumulative handshake counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HandshakeCounts {
    pub initiations_sent: u64,
    /// Sent initiations that received a valid response.
    pub valid_responses_received: u64,
    /// Responses sent to peers' initiations.
    pub responses_sent: u64,
    pub cookie_replies_sent: u64,
}

/// An index into `Device::peers`. It is stable for as long as the policy contains the peer's public key.
type PeerId = usize;

/// The party for which a handshake job runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JobOwner {
    Peer(PeerId),
    /// The sender of an initiation that has not been decrypted yet.
    UnidentifiedInitiator,
}

/// A WireGuard interface: one private key and all its peers. The device performs no I/O and reads no clock.
///
/// 1. Create the device with [`Device::new`], and configure its peers with [`Device::set_peers`].
/// 2. Call [`Device::activate`] when this node becomes active, and [`Device::deactivate`] when it stops being
///    active.
/// 3. Pass outgoing IP packets to [`Device::send_packet`] and incoming datagrams to [`Device::receive_datagram`].
/// 4. While [`Device::has_handshake_work`] returns true, call [`Device::take_handshake_job`], run the job, and
///    pass its result to [`Device::commit_handshake_job`]. Call [`Device::run_timers`] periodically.
/// 5. Resolve the endpoints that [`Device::endpoints_to_resolve`] returns, and pass the results to
///    [`Device::set_resolved_endpoints`].
/// 6. Send the messages from [`Device::peer_update_after_seq`] to the other nodes, which pass them to
///    [`Device::merge_update`].
pub struct Device {
    static_keypair: Arc<KeyPair>,
    mac_keys: MacKeys,
    entropy: EntropySource,
    /// True while this node is active. An inactive device neither sends nor accepts packets.
    is_active: bool,
    clock: GatewayClock,
    /// Indexed by `PeerId`.
    peers: Vec<Option<Peer>>,
    peer_by_public_key: BTreeMap<PublicKey, PeerId>,
    peer_by_session_index: BTreeMap<u32, PeerId>,
    /// The index that each peer chose for its current keys. Several peers may choose the same index.
    peers_by_remote_index: BTreeSet<(u32, PeerId)>,
    /// The peers' allowed prefixes, keyed by network address.
    peer_by_allowed_prefix: BTreeMap<IpAddr, (IpNet, PeerId)>,
    /// Peers keyed by the sequence number of their latest change.
    peer_by_latest_change_seq: BTreeMap<u64, PeerId>,
    latest_peer_change_seq: u64,
    /// Peers whose next initiation is due, in one queue per priority ([`InitiationPriority`]). A peer is in
    /// each queue at most once.
    due_initiations_by_priority: [VecDeque<PeerId>; 2],
    received_initiations: VecDeque<(UdpEndpoints, [u8; INITIATION_LEN])>,
    received_responses: VecDeque<(UdpEndpoints, [u8; RESPONSE_LEN])>,
    /// The handshake queue whose turn is next.
    next_handshake_queue: usize,
    /// The owner of the job that has been taken but not committed. Clearing this field cancels the job.
    running_job_owner: Option<JobOwner>,
    latest_unknown_initiator: Option<UnknownInitiator>,
    handshake_load: HandshakeLoad,
    /// Number of packets waiting for session keys, summed over all peers.
    staged_packet_count: usize,
    encrypt_buffer: [u8; MAX_DATA_MESSAGE_LEN],
    events: Vec<PeerEvent>,
    handshake_counts: HandshakeCounts,
    /// `(packets, bytes)` summed over all peers: first received, then sent.
    rx_tx_packets_and_bytes: [(u64, u64); 2],
}

impl Device {
    /// Creates an inactive device with no peers.
    pub fn new(private_key: SecretKey, entropy: EntropySource) -> Device {
        let static_keypair: Arc<KeyPair> = Arc::new(KeyPair::from_private(private_key));
        Device {
            mac_keys: MacKeys::from_public_key(&static_keypair.public),
            static_keypair,
            entropy,
            is_active: false,
            clock: GatewayClock::default(),
            peers: Vec::new(),
            peer_by_public_key: BTreeMap::new(),
            peer_by_session_index: BTreeMap::new(),
            peers_by_remote_index: BTreeSet::new(),
            peer_by_allowed_prefix: BTreeMap::new(),
            peer_by_latest_change_seq: BTreeMap::new(),
            latest_peer_change_seq: 0,
            due_initiations_by_priority: Default::default(),
            received_initiations: VecDeque::new(),
            received_responses: VecDeque::new(),
            next_handshake_queue: 0,
            running_job_owner: None,
            latest_unknown_initiator: None,
            handshake_load: HandshakeLoad::default(),
            staged_packet_count: 0,
            encrypt_buffer: [0; MAX_DATA_MESSAGE_LEN],
            events: Vec::new(),
            handshake_counts: HandshakeCounts::default(),
            rx_tx_packets_and_bytes: Default::default(),
        }
    }

    /// Returns true if the device is active, and therefore sends and accepts packets.
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    fn peer_mut(&mut self, id: PeerId) -> Option<&mut Peer> {
        self.peers.get_mut(id)?.as_mut()
    }

    fn random_u32(&mut self) -> u32 {
        let mut bytes: [u8; 4] = [0; 4];
        (self.entropy)(&mut bytes);
        u32::from_le_bytes(bytes)
    }

    /// Replaces the set of peers. Public keys must be unique and allowed prefixes must not overlap. A tunnel
    /// stays up if the peer's public key and preshared key are unchanged.
    pub fn set_peers(&mut self, peers: &[Arc<WireGuardPeer>], now: Now) {
        let configured_keys: BTreeSet<&PublicKey> = peers.iter().map(|peer| &peer.public_key).collect();
        let removed: Vec<(PublicKey, PeerId)> =
            self.peer_by_public_key.extract_if(.., |key, _| !configured_keys.contains(key)).collect();
        for (_, id) in removed {
            self.close_tunnel(id, now);
            if let Some(peer) = self.peers[id].take() {
                self.peer_by_latest_change_seq.remove(&peer.record_change_seq);
            }
        }
        let mut free_ids: Vec<PeerId> =
            (0..self.peers.len()).filter(|id| self.peers[*id].is_none()).collect();
        self.peer_by_allowed_prefix.clear();
        for settings in peers {
            let id = *self.peer_by_public_key.entry(settings.public_key).or_insert_with(|| {
                free_ids.pop().unwrap_or_else(|| {
                    self.peers.push(None);
                    self.peers.len() - 1
                })
            });
            self.peer_by_allowed_prefix
                .extend(settings.allowed_ips.iter().map(|prefix| (prefix.network(), (*prefix, id))));
            let peer = self.peers[id].get_or_insert_with(|| Peer::new(settings.clone()));
            let previous = std::mem::replace(&mut peer.settings, settings.clone());
            if previous.endpoint != settings.endpoint {
                peer.resolved_endpoints.clear();
            }
            if previous.preshared_key != settings.preshared_key {
                self.close_tunnel(id, now);
                self.request_takeover_handshake(id, now);
            }
        }
    }

    /// Activates the device and queues a handshake with every peer whose endpoint is known from replication,
    /// most recently updated peer first.
    pub fn activate(&mut self, now: Now, unix_ms: u64) {
        self.is_active = true;
        self.clock.advance_to(unix_ms, now);
        let replicated: Vec<PeerId> = self.peer_by_latest_change_seq.values().rev().copied().collect();
        replicated.into_iter().for_each(|id| self.request_takeover_handshake(id, now));
    }

    /// Deactivates the device and discards all session keys and pending handshakes.
    pub fn deactivate(&mut self, now: Now) {
        self.is_active = false;
        for id in 0..self.peers.len() {
            let Some(peer) = self.peer_mut(id) else { continue };
            let indexes = peer.receiver_indexes().take(MAX_REPLICATED_SESSION_INDEXES).collect();
            self.close_tunnel(id, now);
            self.set_inherited_session_indexes(id, indexes, now);
        }
        self.due_initiations_by_priority = Default::default();
        self.received_initiations.clear();
        self.received_responses.clear();
        self.running_job_owner = None;
    }

    /// Closes the tunnels of the matching peers and forgets their last known endpoints. Returns the number of
    /// tunnels that were up. The peers may reconnect.
    pub fn disconnect_peers(&mut self, matches: impl Fn(&WireGuardPeer) -> bool, now: Now) -> usize {
        let mut closed_count = 0;
        for id in 0..self.peers.len() {
            let Some(peer) =
                self.peer_mut(id).filter(|peer| peer.endpoints.is_some() && matches(&peer.settings))
            else {
                continue;
            };
            closed_count += usize::from(peer.tunnel_up_since_and_source.is_some());
            peer.endpoints = None;
            self.close_tunnel(id, now);
            self.mark_record_modified_locally(id, now);
        }
        closed_count
    }

    fn close_tunnel(&mut self, id: PeerId, now: Now) {
        self.running_job_owner.take_if(|owner| *owner == JobOwner::Peer(id));
        let Some(peer) = self.peer_mut(id) else { return };
        (peer.keys, peer.handshake_attempt, peer.initiation_unanswered_since) =
            (KeyRing::default(), None, None);
        self.take_staged_packets(id);
        self.set_inherited_session_indexes(id, Vec::new(), now);
    }

    fn set_inherited_session_indexes(&mut self, id: PeerId, indexes: Vec<u32>, now: Now) {
        if let Some(peer) = self.peer_mut(id) {
            peer.inherited_session_indexes = indexes;
        }
        self.refresh_indexes_and_tunnel_state(id, now);
    }

    /// Updates the lookup tables for session indexes and the tunnel's up/down state, and queues an event if that
    /// state changed. Must be called after a peer's keys or pending handshake change.
    fn refresh_indexes_and_tunnel_state(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        for index in std::mem::take(&mut peer.registered_session_indexes) {
            self.peer_by_session_index.remove(&index);
        }
        if let Some(index) = peer.registered_remote_index {
            self.peers_by_remote_index.remove(&(index, id));
        }
        peer.registered_remote_index = peer.keys.current().map(|keys| keys.remote_index);
        self.peers_by_remote_index.extend(peer.registered_remote_index.map(|index| (index, id)));
        let pending_index = peer
            .handshake_attempt
            .as_ref()
            .and_then(|attempt| attempt.pending_initiation.as_ref())
            .map(|pending| pending.sender_index);
        // An index chosen by another node may already belong to a different peer on this node.
        let try_register = |index: &u32| *self.peer_by_session_index.entry(*index).or_insert(id) == id;
        peer.registered_session_indexes =
            peer.receiver_indexes().chain(pending_index).filter(try_register).collect();
        let event =
            match (peer.tunnel_up_since_and_source, peer.endpoints.filter(|_| peer.keys.current().is_some()))
            {
                (None, Some(endpoints)) => {
                    Some((peer.tunnel_up_since_and_source.insert((now, endpoints.remote)).1, None))
                }
                (Some(_), None) => peer
                    .tunnel_up_since_and_source
                    .take()
                    .map(|(since, source)| (source, Some(now.ms_since(since)))),
                _ => None,
            };
        if let Some((peer_address, tunnel_lifetime_ms_if_closed)) =
            event.filter(|_| self.events.len() < MAX_QUEUED_EVENTS)
        {
            self.events.push(PeerEvent {
                peer_settings: peer.settings.clone(),
                peer_address,
                tunnel_lifetime_ms_if_closed,
            });
        }
    }

    /// Starts or extends a handshake attempt for a peer that needs new keys. Does nothing if the peer has no
    /// known or configured endpoint, or if its preshared key is unavailable.
    fn request_handshake(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peer_mut(id).filter(|peer| peer.can_initiate()) else { return };
        let attempt = peer.handshake_attempt.get_or_insert_with(|| HandshakeAttempt::new(now));
        attempt.extend_deadline(now);
        if attempt.initiation_queue_priority.is_some() || attempt.is_due(now) {
            self.enqueue_initiation(id, InitiationPriority::High);
        }
    }

    /// Starts a low-priority handshake attempt for a peer whose session keys this node does not have. Does
    /// nothing if the device is inactive or the peer has no last known endpoint.
    fn request_takeover_handshake(&mut self, id: PeerId, now: Now) {
        let is_active = self.is_active;
        let Some(peer) =
            self.peer_mut(id).filter(|peer| is_active && peer.endpoints.is_some() && peer.can_initiate())
        else {
            return;
        };
        (peer.handshake_attempt, peer.initiation_unanswered_since) =
            (Some(HandshakeAttempt::for_takeover(now)), None);
        self.enqueue_initiation(id, InitiationPriority::Low);
    }

    fn enqueue_initiation(&mut self, id: PeerId, priority: InitiationPriority) {
        let Some(attempt) = self.peer_mut(id).and_then(|peer| peer.handshake_attempt.as_mut()) else {
            return;
        };
        if attempt.initiation_queue_priority.is_none_or(|current| priority < current) {
            attempt.initiation_queue_priority = Some(priority);
            self.due_initiations_by_priority[priority as usize].push_back(id);
        }
    }

    /// Runs the timers. Ten calls per second are enough. `unix_ms` is the system's wall-clock time.
    pub fn run_timers(&mut self, now: Now, unix_ms: u64, output: &mut impl DeviceOutput) {
        if !self.is_active {
            return;
        }
        self.clock.advance_to(unix_ms, now);
        for id in 0..self.peers.len() {
            let Some(peer) = self.peer_mut(id) else { continue };
            let has_expired = peer.keys.discard_expired(now);
            let has_given_up = peer.handshake_attempt.take_if(|attempt| attempt.is_expired(now)).is_some();
            let is_retry_due = peer.handshake_attempt.as_ref().is_some_and(|attempt| attempt.is_due(now));
            let has_undeliverable_packets = !peer.staged_packets.is_empty() && peer.is_unreachable(now);
            if has_given_up {
                // The peer may return, so the next packet waits for the result of a new attempt.
                peer.initiation_unanswered_since = None;
            }
            let actions = peer.poll_timers(now);
            if has_expired || has_given_up {
                self.refresh_indexes_and_tunnel_state(id, now);
            }
            if has_undeliverable_packets {
                self.take_staged_packets(id)
                    .iter()
                    .for_each(|packet| self.drop_with_host_unreachable(id, packet, now, output));
            }
            if actions.start_handshake {
                self.request_handshake(id, now);
            }
            if is_retry_due {
                self.enqueue_initiation(id, InitiationPriority::Low);
            }
            if actions.send_keepalive {
                self.send_keepalive(id, now, output);
            }
        }
    }

    /// Returns the peers whose configured `endpoint` needs resolving, because they have no tunnel or do not
    /// respond. The list is empty while the device is inactive. Pass the results to
    /// [`Device::set_resolved_endpoints`].
    pub fn endpoints_to_resolve(&self) -> Vec<(PublicKey, WireGuardEndpoint)> {
        let needs_resolving = |peer: &&Peer| {
            self.is_active
                && (peer.keys.current().is_none()
                    || peer.handshake_attempt.as_ref().is_some_and(|attempt| attempt.initiation_count > 1))
        };
        let unresolved = self.peers.iter().flatten().filter(needs_resolving);
        unresolved
            .filter_map(|peer| Some((peer.settings.public_key, peer.settings.endpoint.clone()?)))
            .collect()
    }

    /// Lets `select` choose another local address for each peer that has a configured `endpoint`, and announces
    /// a change with a handshake. Other peers may be behind NAT, which would drop packets from a new address.
    pub fn move_local_endpoints(
        &mut self,
        now: Now,
        mut select: impl FnMut(PublicKey, UdpEndpoints) -> SocketAddr,
    ) {
        let peer_count = if self.is_active { self.peers.len() } else { 0 };
        for id in 0..peer_count {
            let Some(peer) = self.peer_mut(id).filter(|peer| peer.settings.endpoint.is_some()) else {
                continue;
            };
            let Some(endpoints) = &mut peer.endpoints else { continue };
            let local = select(peer.settings.public_key, *endpoints);
            if std::mem::replace(&mut endpoints.local, local) != local {
                self.request_takeover_handshake(id, now);
            }
        }
    }

    /// Sets the addresses to which a peer's configured `endpoint` resolves. If an address is new, a pending
    /// handshake tries it immediately.
    pub fn set_resolved_endpoints(&mut self, key: &PublicKey, resolved: Vec<UdpEndpoints>, now: Now) {
        let Some(peer) = self.peer_by_public_key.get(key).copied().and_then(|id| self.peer_mut(id)) else {
            return;
        };
        if let Some(attempt) = peer
            .handshake_attempt
            .as_mut()
            .filter(|_| resolved.iter().any(|candidate| !peer.resolved_endpoints.contains(candidate)))
        {
            attempt.endpoint_override =
                resolved.iter().copied().find(|candidate| !peer.resolved_endpoints.contains(candidate));
            attempt.retry_now(now);
        }
        peer.resolved_endpoints = resolved;
    }
}
