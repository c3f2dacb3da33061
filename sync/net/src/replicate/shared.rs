//! State shared by the replication tasks, including the peer table that tracks the membership.

use super::counters::{HeartbeatSocketCounters, PeerCounters, PeerTransportStats, TransportStats};
use super::greeting::Greeting;
use super::interfaces::{LinkObserver, ReplicationTransportConfig};
use super::keys::KeyRing;
use crate::member::peer::PeerDialState;
use crate::member::shared::SharedMemberState;
use crate::quic::endpoint::CloseCode;
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use tidegate_dataplane::time::Now;
use tidegate_sync::cluster::{Member, NodeId, Role};
use tokio::sync::{mpsc, watch};

pub(crate) struct SharedTransportState {
    pub(crate) local_member: Arc<SharedMemberState>,
    pub(crate) config: ReplicationTransportConfig,
    pub(crate) link_observer: Arc<dyn LinkObserver>,
    /// The heartbeat addresses advertised to peers. `bound_heartbeat_addresses` holds the locally bound addresses.
    pub(crate) advertised_heartbeat_addresses: Vec<SocketAddr>,
    pub(crate) bound_heartbeat_addresses: Vec<SocketAddr>,
    pub(crate) heartbeat_keys: KeyRing,
    pub(crate) socket_counters: HeartbeatSocketCounters,
    pub(crate) connections_refused: AtomicU64,
    pub(crate) stop_signal: watch::Sender<bool>,
    /// The most recently assigned link number.
    last_link_number: AtomicU64,
    peers: Mutex<BTreeMap<NodeId, Arc<ReplicationPeer>>>,
}

/// Replication state for one peer.
pub(crate) struct ReplicationPeer {
    pub(crate) dial_state: PeerDialState,
    pub(crate) node: u16,
    /// True if this node or the peer is a witness, so that they exchange heartbeats but no sessions.
    pub(crate) heartbeats_only: bool,
    pub(crate) counters: Arc<PeerCounters>,
    /// Passes the peer's inbound connections to its link task.
    pub(crate) inbound_connection_sender: mpsc::Sender<PeerConnection>,
    pub(crate) status: Mutex<PeerLinkStatus>,
}

/// The current link number, outbound connection and heartbeat addresses of a peer, for status reports.
#[derive(Default)]
pub(crate) struct PeerLinkStatus {
    pub(crate) link_number: Option<u64>,
    pub(crate) outbound_connection: Option<Connection>,
    pub(crate) heartbeat_addresses: Vec<SocketAddr>,
    pub(crate) lossy_local_addresses: Vec<IpAddr>,
}

/// One of the two connections of a link, after the hello and greeting.
pub(crate) struct PeerConnection {
    pub(crate) connection: Connection,
    pub(crate) greeting: Greeting,
    /// A random value from the peer's hello that identifies the peer's daemon process.
    pub(crate) process_instance_id: [u8; 16],
}

impl ReplicationPeer {
    pub(crate) fn status(&self) -> MutexGuard<'_, PeerLinkStatus> {
        self.status.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn stats(&self, local_addresses: &[SocketAddr]) -> PeerTransportStats {
        let (status, last_dial) = (self.status(), self.dial_state.last_dial().clone());
        let counters = &*self.counters;
        let get = |counter: &AtomicU64| counter.load(Relaxed);
        let path = status.outbound_connection.as_ref().map(|outbound| outbound.stats().path);
        PeerTransportStats {
            node: self.node,
            link_number: status.link_number,
            address: last_dial.address,
            last_error: last_dial.error,
            rtt_us: path.map(|p| u64::try_from(p.rtt.as_micros()).unwrap_or(u64::MAX)),
            bytes_sent: get(&counters.bytes_sent),
            bytes_received: get(&counters.bytes_received),
            messages_discarded: get(&counters.messages_discarded),
            links_established: get(&counters.links_established),
            protocol_violations: get(&counters.protocol_violations),
            heartbeats_received: get(&counters.heartbeats_received),
            heartbeats_stale: get(&counters.heartbeats_stale),
            heartbeats_forged: get(&counters.heartbeats_forged),
            silent_local_addresses: local_addresses
                .iter()
                .enumerate()
                .filter(|(index, _)| {
                    counters.silence.is_silent(*index)
                        && status.heartbeat_addresses.len() >= local_addresses.len()
                })
                .map(|(_, address)| address.ip())
                .collect(),
            lossy_local_addresses: status.lossy_local_addresses.clone(),
        }
    }
}

impl SharedTransportState {
    pub(crate) fn new(
        local_member: Arc<SharedMemberState>,
        config: ReplicationTransportConfig,
        link_observer: Arc<dyn LinkObserver>,
        advertised: Vec<SocketAddr>,
        bound_heartbeat_addresses: Vec<SocketAddr>,
    ) -> Self {
        SharedTransportState {
            local_member,
            config,
            link_observer,
            advertised_heartbeat_addresses: advertised,
            bound_heartbeat_addresses,
            heartbeat_keys: KeyRing::default(),
            socket_counters: HeartbeatSocketCounters::default(),
            connections_refused: AtomicU64::new(0),
            stop_signal: watch::Sender::new(false),
            last_link_number: AtomicU64::new(0),
            peers: Mutex::default(),
        }
    }

    pub(crate) fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<ReplicationPeer>>> {
        self.peers.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn peer(&self, id: NodeId) -> Option<Arc<ReplicationPeer>> {
        self.peers().get(&id).cloned()
    }

    pub(crate) fn next_link_number(&self) -> u64 {
        self.last_link_number.fetch_add(1, Relaxed) + 1
    }

    /// Returns the current time on the node's clock.
    pub(crate) fn now(&self) -> Now {
        self.config.clock.now()
    }

    pub(crate) fn greeting(&self) -> Greeting {
        Greeting {
            incarnation: self.config.incarnation,
            stream_count: self.config.stream_count,
            uptime_ms: self.now().0,
            heartbeat_addresses: self.advertised_heartbeat_addresses.clone(),
        }
    }

    /// Spawns a task that is cancelled when replication stops.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop_signal.subscribe();
        self.local_member.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Returns a member's role. An unknown member is treated as a firewall node.
    pub(crate) fn member_role(&self, id: NodeId) -> Role {
        self.local_member.known_members().get(&id).map_or(Role::Node, |member| member.role)
    }

    /// Returns the members that this node should have links to, or none if this node was removed or fenced.
    /// Witnesses never link to each other. Members whose ID does not fit in 16 bits are omitted.
    pub(crate) fn members_to_link(&self) -> BTreeMap<NodeId, Member> {
        let mut linked_members = match self.local_member.is_member() {
            true => self.local_member.known_members(),
            false => BTreeMap::new(),
        };
        linked_members.retain(|id, member| {
            let needs_link = member.role == Role::Node || self.local_member.role == Role::Node;
            *id != self.local_member.id && needs_link && u16::try_from(id.0).is_ok()
        });
        linked_members
    }

    /// Returns a snapshot of the statistics for all peers.
    pub(crate) fn stats(&self) -> TransportStats {
        let peers: Vec<Arc<ReplicationPeer>> = self.peers().values().cloned().collect();
        TransportStats {
            heartbeat_addresses: self.advertised_heartbeat_addresses.clone(),
            peers: peers.iter().map(|peer| peer.stats(&self.advertised_heartbeat_addresses)).collect(),
            heartbeats_malformed: self.socket_counters.malformed.load(Relaxed),
            heartbeats_unknown_key: self.socket_counters.unknown_key.load(Relaxed),
            connections_refused: self.connections_refused.load(Relaxed),
        }
    }
}

impl PeerConnection {
    pub(crate) fn close(&self, close_code: CloseCode) {
        self.connection.close(close_code.code(), b"");
    }
}
