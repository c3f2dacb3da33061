//! One side of all tunnels: what `wg` calls an interface.
//!
//! | file | holds |
//! |---|---|
//! | this one | peers as the policy names them; serving, and letting go; timers |
//! | `packets` | what goes through tunnels. Nothing there is costly |
//! | `handshakes` | what is costly, one piece at a time |
//! | `copies` | what other nodes hear, and tell |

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

/// Events that wait to be taken: each of all peers may come and go. Further ones are lost.
const EVENTS_MAX: usize = 32_768;

/// Fills bytes with random ones that are good for keys.
pub type Entropy = Box<dyn FnMut(&mut [u8]) + Send>;

/// Where a device's packets go.
pub trait Wires {
    /// Sends a UDP datagram; `false`: there is no room.
    fn send(&mut self, ends: Ends, datagram: &[u8]) -> bool;
    /// Passes on an IP packet of the peer with that number; `false`: there is no room.
    fn deliver(&mut self, peer: usize, packet: &[u8]) -> bool;
    /// Counts what is dropped.
    fn dropped(&mut self, why: TunnelDrop);
}

/// A peer has a tunnel here from now on, or has had one.
#[derive(Clone, Debug)]
pub struct PeerEvent {
    /// The peer.
    pub settings: Arc<WireGuardPeer>,
    /// Where it was when the tunnel began.
    pub source: SocketAddr,
    /// How long the tunnel was up; `None`: it is now.
    pub duration_ms: Option<u64>,
}

/// Handshakes so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HandshakeCounts {
    /// Initiations that were sent.
    pub calls: u64,
    /// Those of them that were answered.
    pub calls_answered: u64,
    /// Initiations of peers that were answered.
    pub responses: u64,
    /// Initiations that were answered with a cookie.
    pub cookies: u64,
}

/// The number of a peer, which stays while the policy has its key.
type PeerId = usize;

/// All peers of one private key.
pub struct Device {
    own: KeyPair,
    macs: MacKeys,
    entropy: Entropy,
    /// Only then it sends and takes anything.
    serves: bool,
    floor: Floor,
    /// By their numbers.
    peers: Vec<Option<Peer>>,
    by_key: BTreeMap<PublicKey, PeerId>,
    by_index: BTreeMap<u32, PeerId>,
    /// By the first address of each prefix.
    by_prefix: BTreeMap<IpAddr, (IpNet, PeerId)>,
    /// By the number of each one's last change; and the number of the newest.
    by_change: BTreeMap<u64, PeerId>,
    changes: u64,
    /// Peers whose next initiation is due, by [`Line`]: each at most once in each.
    lines: [VecDeque<PeerId>; 2],
    initiations: VecDeque<(Ends, [u8; INITIATION])>,
    responses: VecDeque<(Ends, [u8; RESPONSE])>,
    /// Calls and the initiations of others take turns.
    is_turn_of_calls: bool,
    load: Load,
    /// Packets that wait for keys, of all peers.
    staged: usize,
    sealed: [u8; SEALED_MAX],
    events: Vec<PeerEvent>,
    counts: HandshakeCounts,
    traffic: [(u64, u64); 2],
}

impl Device {
    /// One without peers, that does not serve yet.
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

    /// Whether it sends and takes anything.
    pub fn serves(&self) -> bool {
        self.serves
    }

    fn peer(&mut self, id: PeerId) -> Option<&mut Peer> {
        self.peers.get_mut(id)?.as_mut()
    }

    /// Has these peers from now on, whose keys differ and whose prefixes do not overlap. A tunnel stays if its keys do.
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

    /// Serves from now on, and calls all peers that another node has heard from: the most recent first.
    pub fn take_over(&mut self, now: Now, unix_ms: u64) {
        self.serves = true;
        self.floor.raise(unix_ms, now);
        let known: Vec<PeerId> = self.by_change.values().rev().copied().collect();
        known.into_iter().for_each(|id| self.call_at_takeover(id, now));
    }

    /// Serves no more, and forgets all keys.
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

    /// Ends the tunnels of such peers, forgets where they are, and says how many were up. They may come back by themselves.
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

    /// After a peer's keys or its call have changed: it is found by their indexes, and its tunnel is up or down.
    fn settle(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        for index in std::mem::take(&mut peer.listed) {
            self.by_index.remove(&index);
        }
        let of_call = peer.call.as_ref().and_then(|call| call.sent.as_ref()).map(|(index, _)| *index);
        // Another node may have drawn an index that another peer has here.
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

    /// A peer needs new keys.
    fn call(&mut self, id: PeerId, now: Now) {
        let Some(peer) = self.peer(id).filter(|peer| peer.can_be_called()) else { return };
        let call = peer.call.get_or_insert_with(|| Call::new(now));
        call.go_on(now);
        if call.line.is_some() || call.is_due(now) {
            self.line_up(id, Line::First);
        }
    }

    /// A peer has keys that this node lacks.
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

    /// Runs the timers: ten times a second is enough. `unix_ms` is the machine's clock.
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

    /// Peers with an `endpoint` that have no tunnel, or do not answer: [`Device::found`] says where they are.
    pub fn sought(&self) -> Vec<(PublicKey, Endpoint)> {
        let is_sought = |peer: &&Peer| {
            self.serves
                && (peer.keys.current().is_none() || peer.call.as_ref().is_some_and(|call| call.tries > 1))
        };
        let sought = self.peers.iter().flatten().filter(is_sought);
        sought.filter_map(|peer| Some((peer.settings.public_key, peer.settings.endpoint.clone()?))).collect()
    }

    /// That is where a peer's `endpoint` is now.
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

    /// All peers.
    pub fn peers(&self) -> impl Iterator<Item = PeerStatus> {
        self.peers.iter().flatten().map(Peer::status)
    }

    /// How many have a tunnel here.
    pub fn connected(&self) -> usize {
        self.peers.iter().flatten().filter(|peer| peer.up.is_some()).count()
    }

    /// Tunnels that have begun and ended since the last call.
    pub fn take_events(&mut self) -> Vec<PeerEvent> {
        std::mem::take(&mut self.events)
    }

    /// Handshakes so far.
    pub fn handshakes(&self) -> HandshakeCounts {
        self.counts
    }

    /// Packets and bytes from all peers, and to them.
    pub fn traffic(&self) -> [(u64, u64); 2] {
        self.traffic
    }
}
