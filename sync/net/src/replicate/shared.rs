//! State shared by the replication tasks, including the peer table that tracks the membership.

use super::counters::{ExchangeHealth, HeartCounters, PeerCounters, PeerTraffic};
use super::greeting::Greeting;
use super::keys::KeyRing;
use super::wiring::{ExchangeConfig, LinkObserver, WITNESSES_BEAT};
use crate::member::peer::DialledPeer;
use crate::member::shared::MemberShared;
use crate::quic::endpoint::Close;
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use tidegate_dataplane::time::Now;
use tidegate_sync::cluster::{Member, NodeId, Role};
use tokio::sync::{mpsc, watch};

pub(crate) struct ExchangeShared {
    pub(crate) shared: Arc<MemberShared>,
    pub(crate) config: ExchangeConfig,
    pub(crate) links: Arc<dyn LinkObserver>,
    /// The heartbeat addresses advertised to peers. `sockets` holds the locally bound addresses.
    pub(crate) advertised_heartbeats: Vec<SocketAddr>,
    pub(crate) sockets: Vec<SocketAddr>,
    pub(crate) keys: KeyRing,
    pub(crate) heart: HeartCounters,
    pub(crate) connections_refused: AtomicU64,
    pub(crate) stop: watch::Sender<bool>,
    /// The most recently assigned link number.
    link: AtomicU64,
    peers: Mutex<BTreeMap<NodeId, Arc<ExchangePeer>>>,
}

/// Replication state for one peer.
pub(crate) struct ExchangePeer {
    pub(crate) dialled: DialledPeer,
    pub(crate) node: u16,
    /// True if this node or the peer is a witness, so that they exchange heartbeats but no sessions.
    pub(crate) only_beats: bool,
    pub(crate) counters: Arc<PeerCounters>,
    /// Passes the peer's inbound connections to its link task.
    pub(crate) arrivals: mpsc::Sender<PeerConnection>,
    pub(crate) status: Mutex<PeerLinkStatus>,
}

/// The current link number, outbound connection and heartbeat addresses of a peer, for status reports.
#[derive(Default)]
pub(crate) struct PeerLinkStatus {
    pub(crate) link: Option<u64>,
    pub(crate) out: Option<Connection>,
    pub(crate) heartbeats: Vec<SocketAddr>,
}

/// One of the two connections of a link, after the hello and greeting.
pub(crate) struct PeerConnection {
    pub(crate) connection: Connection,
    pub(crate) greeting: Greeting,
    /// A random value from the peer's hello that identifies the peer's daemon process.
    pub(crate) process: [u8; 16],
}

impl ExchangePeer {
    pub(crate) fn status(&self) -> MutexGuard<'_, PeerLinkStatus> {
        self.status.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn health(&self, own: &[SocketAddr], now: Now) -> PeerTraffic {
        let (note, last) = (self.status(), self.dialled.last().clone());
        let it = &*self.counters;
        let get = |counter: &AtomicU64| counter.load(Relaxed);
        let path = note.out.as_ref().map(|out| out.stats().path);
        PeerTraffic {
            node: self.node,
            link: note.link,
            address: last.address,
            last_error: last.error,
            rtt_us: path.map(|p| u64::try_from(p.rtt.as_micros()).unwrap_or(u64::MAX)),
            packets_sent: path.map_or(0, |p| p.sent_packets),
            packets_lost: path.map_or(0, |p| p.lost_packets),
            bytes_sent: get(&it.bytes_sent),
            bytes_received: get(&it.bytes_received),
            batches_sent: get(&it.batches_sent),
            batches_received: get(&it.batches_received),
            backs_sent: get(&it.backs_sent),
            backs_received: get(&it.backs_received),
            swallowed: get(&it.swallowed),
            links: get(&it.links),
            replaced: get(&it.replaced),
            dials_failed: get(&self.dialled.failures),
            refused: get(&it.refused),
            heartbeats_sent: get(&it.beats_sent),
            heartbeats_failed: get(&it.beats_failed),
            heartbeats_received: get(&it.beats_received),
            heartbeats_old: get(&it.beats_old),
            heartbeats_forged: get(&it.beats_forged),
            paths: it.path_health(&note.heartbeats, own, now),
        }
    }
}

impl ExchangeShared {
    pub(crate) fn new(
        shared: Arc<MemberShared>,
        config: ExchangeConfig,
        links: Arc<dyn LinkObserver>,
        told: Vec<SocketAddr>,
        sockets: Vec<SocketAddr>,
    ) -> Self {
        ExchangeShared {
            shared,
            config,
            links,
            advertised_heartbeats: told,
            sockets,
            keys: KeyRing::default(),
            heart: HeartCounters::default(),
            connections_refused: AtomicU64::new(0),
            stop: watch::Sender::new(false),
            link: AtomicU64::new(0),
            peers: Mutex::default(),
        }
    }

    pub(crate) fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<ExchangePeer>>> {
        self.peers.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn peer(&self, id: NodeId) -> Option<Arc<ExchangePeer>> {
        self.peers().get(&id).cloned()
    }

    pub(crate) fn next_link(&self) -> u64 {
        self.link.fetch_add(1, Relaxed) + 1
    }

    /// Returns the current time on the node's clock.
    pub(crate) fn now(&self) -> Now {
        self.config.started.reading()
    }

    /// Returns this node's greeting.
    pub(crate) fn greeting(&self) -> Greeting {
        Greeting {
            boot: self.config.boot,
            streams: self.config.streams,
            uptime_ms: self.now().0,
            heartbeats: self.advertised_heartbeats.clone(),
        }
    }

    /// Spawns a task that is cancelled when the exchange stops.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.subscribe();
        self.shared.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Returns a member's role. An unknown member is treated as a firewall node.
    pub(crate) fn role(&self, id: NodeId) -> Role {
        self.shared.known_members().get(&id).map_or(Role::Node, |member| member.role)
    }

    /// Returns the members that this node should have links to, or none if this node was removed or fenced.
    /// From cluster format [`WITNESSES_BEAT`] on, firewall nodes also link to witnesses. Witnesses never link
    /// to each other. Members whose ID does not fit in 16 bits are omitted.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Member> {
        let hears_witnesses =
            self.shared.state.borrow().format >= WITNESSES_BEAT && self.shared.role == Role::Node;
        let mut members = match self.shared.takes_part() {
            true => self.shared.known_members(),
            false => BTreeMap::new(),
        };
        members.retain(|id, member| {
            let counts = member.role == Role::Node || hears_witnesses;
            *id != self.shared.id && counts && u16::try_from(id.0).is_ok()
        });
        members
    }

    /// Returns a snapshot of the statistics for all peers.
    pub(crate) fn health(&self) -> ExchangeHealth {
        let peers: Vec<Arc<ExchangePeer>> = self.peers().values().cloned().collect();
        let now = self.now();
        ExchangeHealth {
            heartbeats: self.advertised_heartbeats.clone(),
            peers: peers.iter().map(|peer| peer.health(&self.advertised_heartbeats, now)).collect(),
            heartbeats_malformed: self.heart.malformed.load(Relaxed),
            heartbeats_unknown_key: self.heart.unknown_key.load(Relaxed),
            connections_refused: self.connections_refused.load(Relaxed),
        }
    }
}

impl PeerConnection {
    pub(crate) fn close(&self, why: Close) {
        self.connection.close(why.code(), b"");
    }
}
