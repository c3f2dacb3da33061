//! The WireGuard device: the local end of all tunnels, which `wg` calls an interface.
//!
//! | File | Contents |
//! |---|---|
//! | `mod.rs` | Peer configuration, takeover and deactivation, timers |
//! | `packets` | The data path, which does no expensive work |
//! | `handshakes` | Expensive handshake processing, one step at a time |
//! | `copies` | Replication of peer state between nodes |

mod copies;
mod handshakes;
mod packets;

use super::call::{Call, Line};
use super::keys::{KeyRing, SEALED_MAX};
use super::load::Load;
use super::macs::MacKeys;
use super::message::{INITIATION, RESPONSE};
use super::noise::KeyPair;
use super::peer::{INDEXES_MAX, Peer, PeerStatus};
use super::record::{Ends, Floor};
use crate::drops::TunnelDrop;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{Endpoint, PublicKey, SecretKey, WireGuardPeer};

/// Maximum number of queued events: enough for every peer to connect and disconnect. Further events are
/// dropped.
const EVENTS_MAX: usize = 32_768;

/// Fills a buffer with cryptographically secure random bytes.
pub type Entropy = Box<dyn FnMut(&mut [u8]) + Send>;

/// The packet output of a [`Device`].
pub trait Wires {
    /// Sends a UDP datagram. Returns false if the output queue is full.
    fn send(&mut self, ends: Ends, datagram: &[u8]) -> bool;
    /// Delivers an IP packet from the peer with the given id. Returns false if the output queue is full.
    fn deliver(&mut self, peer: usize, packet: &[u8]) -> bool;
    /// Counts a dropped packet.
    fn dropped(&mut self, why: TunnelDrop);
}

/// Reports that a peer's tunnel came up or went down on this node.
#[derive(Clone, Debug)]
pub struct PeerEvent {
    /// The peer's configuration.
    pub settings: Arc<WireGuardPeer>,
    /// The peer's address when the tunnel came up.
    pub source: SocketAddr,
    /// The lifetime of a tunnel that went down, or `None` if the tunnel came up.
    pub duration_ms: Option<u64>,
}

/// Cumulative handshake counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HandshakeCounts {
    /// Initiations sent.
    pub calls: u64,
    /// Sent initiations that received a valid response.
    pub calls_answered: u64,
    /// Responses sent to peers' initiations.
    pub responses: u64,
    /// Cookie replies sent.
    pub cookies: u64,
}

/// An index into `Device::peers`. It is stable for as long as the policy contains the peer's public key.
type PeerId = usize;

/// A WireGuard interface: one private key and all its peers. The device performs no I/O and reads no clock.
///
/// 1. Create the device with [`Device::new`], and configure its peers with [`Device::go_by`].
/// 2. Call [`Device::take_over`] when this node becomes active, and [`Device::let_go`] when it stops being
///    active.
/// 3. Pass outgoing IP packets to [`Device::send`] and incoming datagrams to [`Device::receive`].
/// 4. Between packets, call [`Device::work`] while [`Device::has_work`] returns true. Call [`Device::tick`]
///    periodically.
/// 5. Resolve the endpoints that [`Device::sought`] returns, and pass the results to [`Device::found`].
/// 6. Send the messages from [`Device::news_after`] to the other nodes, which pass them to [`Device::learn`].
pub struct Device {
    own: KeyPair,
    macs: MacKeys,
    entropy: Entropy,
    /// True while this node is active. An inactive device neither sends nor accepts packets.
    serves: bool,
    floor: Floor,
    /// Indexed by `PeerId`.
    peers: Vec<Option<Peer>>,
    by_key: BTreeMap<PublicKey, PeerId>,
    by_index: BTreeMap<u32, PeerId>,
    /// The peers' allowed prefixes, keyed by network address.
    by_prefix: BTreeMap<IpAddr, (IpNet, PeerId)>,
    /// Peers keyed by the sequence number of their latest change. `changes` is the highest sequence number
    /// assigned.
    by_change: BTreeMap<u64, PeerId>,
    changes: u64,
    /// Peers whose next initiation is due, in one queue per priority ([`Line`]). A peer is in each queue at
    /// most once.
    lines: [VecDeque<PeerId>; 2],
    initiations: VecDeque<(Ends, [u8; INITIATION])>,
    responses: VecDeque<(Ends, [u8; RESPONSE])>,
    /// Alternates between sending an initiation and processing a received one.
    is_turn_of_calls: bool,
    load: Load,
    /// Number of packets waiting for session keys, summed over all peers.
    staged: usize,
    sealed: [u8; SEALED_MAX],
    events: Vec<PeerEvent>,
    counts: HandshakeCounts,
    traffic: [(u64, u64); 2],
}

impl Device {
    /// Creates an inactive device with no peers.
    pub fn new(private_key: SecretKey, entropy: Entropy) -> Device {
        let own = KeyPair::of(private_key);
        Device {
            macs: MacKeys::of(&own.public),
            own,
            entropy,
            serves: false,
            floor: Floor::default(),
            peers: Vec::new(),
            by_key: BTreeMap::new(),
            by_index: BTreeMap::new(),
            by_prefix: BTreeMap::new(),
            by_change: BTreeMap::new(),
            changes: 0,
            lines: Default::default(),
            initiations: VecDeque::new(),
            responses: VecDeque::new(),
            is_turn_of_calls: false,
            load: Load::default(),
            staged: 0,
            sealed: [0; SEALED_MAX],
            events: Vec::new(),
            counts: HandshakeCounts::default(),
            traffic: Default::default(),
        }
    }

    /// Returns true if the device is active, and therefore sends and accepts packets.
    pub fn serves(&self) -> bool {
        self.serves
    }

    fn peer(&mut self, id: PeerId) -> Option<&mut Peer> {
        self.peers.get_mut(id)?.as_mut()
    }

    /// Replaces the set of peers. Public keys must be unique and allowed prefixes must not overlap. A tunnel
    /// stays up if the peer's public key and preshared key are unchanged.
    pub fn go_by(&mut self, peers: &[Arc<WireGuardPeer>], now: Now) {
        let wanted: BTreeSet<&PublicKey> = peers.iter().map(|peer| &peer.public_key).collect();
        let gone: Vec<(PublicKey, PeerId)> =
            self.by_key.extract_if(.., |key, _| !wanted.contains(key)).collect();
        for (_, id) in gone {
            self.end_tunnel(id, now);
            if let Some(peer) = self.peers[id].take() {
                self.by_change.remove(&peer.change);
            }
        }
        let mut free: Vec<PeerId> = (0..self.peers.len()).filter(|id| self.peers[*id].is_none()).collect();
        self.by_prefix.clear();
        for settings in peers {
            let id = *self.by_key.entry(settings.public_key).or_insert_with(|| {
                free.pop().unwrap_or_else(|| {
                    self.peers.push(None);
                    self.peers.len() - 1
                })
            });
            self.by_prefix.extend(settings.allowed.iter().map(|prefix| (prefix.network(), (*prefix, id))));
            let peer = self.peers[id].get_or_insert_with(|| Peer::new(settings.clone()));
            let before = std::mem::replace(&mut peer.settings, settings.clone());
            if before.endpoint != settings.endpoint {
                peer.places.clear();
            }
            if before.preshared_key != settings.preshared_key {
                self.end_tunnel(id, now);
                self.call_at_takeover(id, now);
            }
        }
    }

    /// Activates the device and queues a handshake with every peer whose endpoint is known from replication,
    /// most recently updated peer first.
    pub fn take_over(&mut self, now: Now, unix_ms: u64) {
        self.serves = true;
        self.floor.raise(unix_ms, now);
        let known: Vec<PeerId> = self.by_change.values().rev().copied().collect();
        known.into_iter().for_each(|id| self.call_at_takeover(id, now));
    }

    /// Deactivates the device and discards all session keys and pending handshakes.
    pub fn let_go(&mut self, now: Now) {
        self.serves = false;
        for id in 0..self.peers.len() {
            let Some(peer) = self.peer(id) else { continue };
            let indexes = peer.indexes().take(INDEXES_MAX).collect();
            self.end_tunnel(id, now);
            self.inherit(id, indexes, now);
        }
        self.lines = Default::default();
        self.initiations.clear();
        self.responses.clear();
    }

    /// Closes the tunnels of the matching peers and forgets their last known endpoints. Returns the number of
    /// tunnels that were up. The peers may reconnect.
    pub fn clear(&mut self, matches: impl Fn(&WireGuardPeer) -> bool, now: Now) -> usize {
        let mut ended = 0;
        for id in 0..self.peers.len() {
            let Some(peer) = self.peer(id).filter(|peer| peer.ends.is_some() && matches(&peer.settings))
            else {
                continue;
            };
            ended += usize::from(peer.up.is_some());
            peer.ends = None;
            self.end_tunnel(id, now);
            self.write_record(id, now);
        }
        ended
    }

    fn end_tunnel(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peer(id) else { return };
        (peer.keys, peer.call, peer.unanswered_since) = (KeyRing::default(), None, None);
        self.take_staged(id);
        self.inherit(id, Vec::new(), now);
    }

    fn inherit(&mut self, id: PeerId, indexes: Vec<u32>, now: Now) {
        if let Some(peer) = self.peer(id) {
            peer.inherited = indexes;
        }
        self.settle(id, now);
    }

    /// Updates `by_index` and the tunnel's up/down state, and queues an event if that state changed. Must be
    /// called after a peer's keys or pending handshake change.
    fn settle(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        for index in std::mem::take(&mut peer.listed) {
            self.by_index.remove(&index);
        }
        let of_call = peer.call.as_ref().and_then(|call| call.sent.as_ref()).map(|(index, _)| *index);
        // An index chosen by another node may already belong to a different peer on this node.
        let is_listed = |index: &u32| *self.by_index.entry(*index).or_insert(id) == id;
        peer.listed = peer.indexes().chain(of_call).filter(is_listed).collect();
        let event = match (peer.up, peer.ends.filter(|_| peer.keys.current().is_some())) {
            (None, Some(ends)) => Some((peer.up.insert((now, ends.remote)).1, None)),
            (Some(_), None) => peer.up.take().map(|(since, source)| (source, Some(now.since(since)))),
            _ => None,
        };
        if let Some((source, duration_ms)) = event.filter(|_| self.events.len() < EVENTS_MAX) {
            self.events.push(PeerEvent { settings: peer.settings.clone(), source, duration_ms });
        }
    }

    /// Starts or extends a handshake attempt for a peer that needs new keys. Does nothing if the peer has no
    /// known or configured endpoint, or if its preshared key is unavailable.
    fn call(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peer(id).filter(|peer| peer.can_be_called()) else { return };
        let call = peer.call.get_or_insert_with(|| Call::new(now));
        call.go_on(now);
        if call.line.is_some() || call.is_due(now) {
            self.line_up(id, Line::First);
        }
    }

    /// Starts a low-priority handshake attempt for a peer whose session keys this node does not have. Does
    /// nothing if the device is inactive or the peer has no last known endpoint.
    fn call_at_takeover(&mut self, id: PeerId, now: Now) {
        let serves = self.serves;
        let Some(peer) = self.peer(id).filter(|peer| serves && peer.ends.is_some() && peer.can_be_called())
        else {
            return;
        };
        (peer.call, peer.unanswered_since) = (Some(Call::at_takeover(now)), None);
        self.line_up(id, Line::Later);
    }

    fn line_up(&mut self, id: PeerId, line: Line) {
        let Some(call) = self.peer(id).and_then(|peer| peer.call.as_mut()) else { return };
        if call.line.is_none_or(|before| line < before) {
            call.line = Some(line);
            self.lines[line as usize].push_back(id);
        }
    }

    /// Runs the timers. Ten calls per second are enough. `unix_ms` is the system's wall-clock time.
    pub fn tick(&mut self, now: Now, unix_ms: u64, wires: &mut impl Wires) {
        if !self.serves {
            return;
        }
        self.floor.raise(unix_ms, now);
        for id in 0..self.peers.len() {
            let Some(peer) = self.peer(id) else { continue };
            let has_expired = peer.keys.expire(now);
            let has_given_up = peer.call.take_if(|call| call.is_over(now)).is_some();
            let is_called_again = peer.call.as_ref().is_some_and(|call| call.is_due(now));
            let waits_in_vain = !peer.staged.is_empty() && peer.is_gone(now);
            let due = peer.due(now);
            if has_expired || has_given_up {
                self.settle(id, now);
            }
            if waits_in_vain {
                self.take_staged(id).iter().for_each(|packet| self.refuse(id, packet, now, wires));
            }
            if due.call {
                self.call(id, now);
            }
            if is_called_again {
                self.line_up(id, Line::Later);
            }
            if due.keepalive {
                self.keep_alive(id, now, wires);
            }
        }
    }

    /// Returns the peers whose configured `endpoint` needs resolving, because they have no tunnel or do not
    /// respond. The list is empty while the device is inactive. Pass the results to [`Device::found`].
    pub fn sought(&self) -> Vec<(PublicKey, Endpoint)> {
        let is_sought = |peer: &&Peer| {
            self.serves
                && (peer.keys.current().is_none() || peer.call.as_ref().is_some_and(|call| call.tries > 1))
        };
        let sought = self.peers.iter().flatten().filter(is_sought);
        sought.filter_map(|peer| Some((peer.settings.public_key, peer.settings.endpoint.clone()?))).collect()
    }

    /// Sets the addresses to which a peer's configured `endpoint` resolves. If an address is new, a pending
    /// handshake tries it immediately.
    pub fn found(&mut self, key: &PublicKey, places: Vec<Ends>, now: Now) {
        let Some(peer) = self.by_key.get(key).copied().and_then(|id| self.peer(id)) else { return };
        if let Some(call) =
            peer.call.as_mut().filter(|_| places.iter().any(|place| !peer.places.contains(place)))
        {
            call.moved_to = places.iter().copied().find(|place| !peer.places.contains(place));
            call.hurry(now);
        }
        peer.places = places;
    }

    /// Returns the status of every configured peer.
    pub fn peers(&self) -> impl Iterator<Item = PeerStatus> {
        self.peers.iter().flatten().map(Peer::status)
    }

    /// Returns the number of peers that have a tunnel on this node.
    pub fn connected(&self) -> usize {
        self.peers.iter().flatten().filter(|peer| peer.up.is_some()).count()
    }

    /// Removes and returns the queued tunnel up and down events.
    pub fn take_events(&mut self) -> Vec<PeerEvent> {
        std::mem::take(&mut self.events)
    }

    pub fn handshakes(&self) -> HandshakeCounts {
        self.counts
    }

    /// Returns `(packets, bytes)` summed over all peers: first received, then sent.
    pub fn traffic(&self) -> [(u64, u64); 2] {
        self.traffic
    }
}
