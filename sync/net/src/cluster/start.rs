//! Assembles the components of a cluster member and starts its tasks and the Raft thread.

use super::handle::MemberHandle;
use super::lease::LeaseClock;
use super::thread::{QUEUE, RaftThread};
use super::{Cluster, MemberOpenError, MembershipState, Options, addresses, new_ca, renew, serve};
use crate::clock::since_boot;
use crate::identity::{Directory, Identity};
use crate::member::counters::{Counting, LogGate};
use crate::member::digest::LastDigest;
use crate::member::input::ThreadInput;
use crate::member::lobby::Lobby;
use crate::member::peers::Peers;
use crate::member::shared::MemberShared;
use crate::member::standing;
use crate::member::tls::{self, Tls};
use crate::quic::endpoint::{self, Endpoints};
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{ClusterState, NodeId};
use tidegate_sync::raft::{RaftMember, RaftStatus, ReplicaConfig, Store};
use tokio::sync::watch;
use tokio::time::sleep;

/// Minimum interval between rate-limited log messages on the same subject.
const LOG_EVERY: Duration = Duration::from_secs(30);

/// Polling interval for the commit-confirm deadline while a revision awaits confirmation.
const LEASE_LOOK: Duration = Duration::from_secs(1);

/// The arguments of [`start()`].
pub(crate) struct Start<S> {
    pub(crate) directory: Directory,
    pub(crate) identity: Identity,
    pub(crate) store: S,
    /// The initial state of a new cluster, or a placeholder with the member list that the node received when
    /// it joined. It is used until the Raft log provides a state.
    pub(crate) seed: Arc<ClusterState>,
    pub(crate) sockets: Vec<UdpSocket>,
    pub(crate) options: Options,
}

/// Binds a socket to each address in `listen`, or to each in `addresses` if `listen` is empty. In the second
/// case, port 0 in `addresses` is replaced with the assigned port.
///
/// With `early`, binding succeeds even if the host does not have an address yet, so that an existing member
/// can start without waiting for the address.
pub(crate) fn bind(
    addresses: &mut [SocketAddr],
    listen: &[SocketAddr],
    early: bool,
) -> Result<Vec<UdpSocket>, MemberOpenError> {
    let bind = |address: SocketAddr| {
        let error = |e: std::io::Error| MemberOpenError::Listen { address, message: e.to_string() };
        let bound = if early { endpoint::bind_early(address) } else { endpoint::bind(address) };
        bound.map_err(error)
    };
    if !listen.is_empty() {
        return listen.iter().map(|address| Ok(bind(*address)?.0)).collect();
    }
    let mut sockets = Vec::new();
    for address in addresses {
        let (socket, real) = bind(*address)?;
        *address = real;
        sockets.push(socket);
    }
    Ok(sockets)
}

/// Starts the member's tasks and Raft thread. Must be called within a tokio runtime.
pub(crate) fn start<S: Store + Send + 'static>(start: Start<S>) -> Result<Cluster, MemberOpenError> {
    let Start { directory, identity, store, seed, sockets, options } = start;
    let replica = open_replica(identity.node, store, &options)?;
    let state = replica.state().cloned().unwrap_or(seed);
    let (raft, input) = mpsc::sync_channel(QUEUE);
    let shared = Arc::new(share(directory, identity, options, state, replica.status(), raft)?);
    let mut clock = LeaseClock::new(since_boot(), shared.options.leader_patience);
    publish(&shared, &mut clock);
    listen(&shared, sockets)?;
    shared.spawn(follow_policy(shared.clone(), clock));
    shared.spawn(follow_members(shared.clone()));
    shared.spawn(renew::keep(shared.clone()));
    shared.spawn(new_ca::follow(shared.clone()));
    shared.spawn(addresses::advertise(shared.clone()));
    let thread = RaftThread::spawn(replica, shared.clone(), input)
        .map_err(|e| MemberOpenError::Store(format!("cannot start the Raft thread: {e}")))?;
    let handle = MemberHandle { shared, thread: Mutex::new(Some(thread)) };
    Ok(Cluster { handle: Arc::new(handle) })
}

fn open_replica<S: Store>(
    node: NodeId,
    store: S,
    options: &Options,
) -> Result<RaftMember<S>, MemberOpenError> {
    let config = ReplicaConfig {
        election_ticks: options.election_ticks,
        heartbeat_ticks: options.heartbeat_ticks,
        ..ReplicaConfig::new(node, rand::random())
    };
    let mut replica = RaftMember::open(config, store).map_err(|e| MemberOpenError::Store(e.to_string()))?;
    // Apply the entries known to be committed, so that the first published policy is the last committed one.
    replica.drive().map_err(|e| MemberOpenError::Store(e.to_string()))?;
    Ok(replica)
}

fn share(
    directory: Directory,
    identity: Identity,
    options: Options,
    state: Arc<ClusterState>,
    status: RaftStatus,
    raft: mpsc::SyncSender<ThreadInput>,
) -> Result<MemberShared, MemberOpenError> {
    let standing = standing::read(&directory, identity.node, &state);
    if standing != MembershipState::Member {
        tracing::error!("{standing}");
    }
    let membership = Arc::new(ArcSwap::from_pointee(tls::membership(&state, &BTreeMap::new())));
    let tls = Tls::load(&directory, &membership, &options.clock)?;
    Ok(MemberShared {
        cluster: identity.cluster,
        cluster_name: identity.cluster_name,
        id: identity.node,
        name: identity.node_name,
        role: identity.role,
        // The store's generation is authoritative, because a recovery updates the store before the identity
        // file.
        generation: state.generation,
        store: identity.store,
        boot: rand::random(),
        addresses: identity.addresses,
        versions: options.versions,
        started: Instant::now(),
        runtime: tokio::runtime::Handle::current(),
        raft,
        halt: AtomicBool::new(standing != MembershipState::Member),
        status: watch::Sender::new(status),
        standing: watch::Sender::new(standing),
        in_force: watch::Sender::new(None),
        enforced: watch::Sender::new(None),
        stop: watch::Sender::new(false),
        peers: Peers::default(),
        tls: ArcSwap::from_pointee(tls),
        membership,
        endpoints: OnceLock::new(),
        counting: Counting::default(),
        gate: LogGate::new(LOG_EVERY),
        digest: LastDigest::default(),
        renewal_error: Mutex::new(None),
        renewing: tokio::sync::Mutex::new(()),
        changing_ca: tokio::sync::Mutex::default(),
        newer: Mutex::default(),
        records: Mutex::default(),
        told: tokio::sync::Notify::new(),
        handler: OnceLock::new(),
        state: watch::Sender::new(state),
        directory,
        options,
    })
}

/// Creates the QUIC endpoints and starts accepting connections. Outbound connections are possible from then
/// on.
fn listen(shared: &Arc<MemberShared>, sockets: Vec<UdpSocket>) -> Result<(), MemberOpenError> {
    let tls = shared.tls.load();
    let endpoints = Endpoints::new(sockets, &tls.server, &tls.reset_key, &shared.options.impairments);
    let endpoints = endpoints.map_err(|e| {
        let any = (std::net::Ipv4Addr::UNSPECIFIED, 0).into();
        let address = shared.addresses.first().copied().unwrap_or(any);
        MemberOpenError::Listen { address, message: e.to_string() }
    })?;
    let lobby = Arc::new(Lobby::default());
    for listener in shared.endpoints.get_or_init(|| endpoints).listeners() {
        shared.spawn(serve::listen(shared.clone(), listener.clone(), lobby.clone()));
    }
    Ok(())
}

/// Tracks the membership: connects to members that join and disconnects from members that are removed.
async fn follow_members(shared: Arc<MemberShared>) {
    let mut state = shared.state.subscribe();
    loop {
        state.borrow_and_update();
        super::send::follow(&shared, &shared.known_members());
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            () = shared.told.notified() => {}
        }
    }
}

/// Publishes the active policy whenever the cluster state or this node's membership changes. While a revision
/// awaits confirmation, also polls the deadline, because the cluster may have no quorum to commit the
/// rollback.
async fn follow_policy(shared: Arc<MemberShared>, mut clock: LeaseClock) {
    let (mut state, mut standing) = (shared.state.subscribe(), shared.standing.subscribe());
    loop {
        publish(&shared, &mut clock);
        let on_trial = state.borrow().policy.pending().is_some();
        let look = async {
            match on_trial {
                true => sleep(LEASE_LOOK).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            changed = standing.changed() => if changed.is_err() { return },
            () = look => {}
        }
    }
}

fn publish(shared: &MemberShared, clock: &mut LeaseClock) {
    let has_quorum = shared.status.borrow().has_quorum;
    let found = match shared.takes_part() {
        true => clock.in_force(&shared.state.borrow().policy, since_boot(), has_quorum),
        false => None,
    };
    shared.in_force.send_if_modified(|now| {
        let key = |p: &crate::member::health::EnforcedPolicy| {
            (p.revision, p.fell_back_from, p.confirm_until.is_some())
        };
        if now.as_deref().map(key) == found.as_ref().map(key) {
            return false;
        }
        if let Some(fallen) = found.as_ref().and_then(|p| p.fell_back_from) {
            let back = found.as_ref().map_or(0, |p| p.revision);
            tracing::warn!(
                "policy revision {fallen} was not confirmed in time: rolled back to revision {back}"
            );
        }
        *now = found.map(Arc::new);
        true
    });
}
