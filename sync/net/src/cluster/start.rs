//! Assembles the components of a cluster member and starts its tasks and the Raft thread.

use super::commit_confirm::CommitConfirmTracker;
use super::handle::MemberHandle;
use super::raft_thread::{INPUT_QUEUE_CAPACITY, RaftThread, open_raft_member};
use super::{
    LocalClusterMember, MemberOpenError, MemberOptions, MembershipState, addresses, ca_rotation, inbound,
    renew,
};
use crate::clock::time_since_system_boot;
use crate::identity::{IdentityDirectory, MemberIdentity};
use crate::member::counters::AtomicConnectionCounters;
use crate::member::digest::StateDigestCache;
use crate::member::exclusion_marker;
use crate::member::input::RaftInput;
use crate::member::peers::PeerTable;
use crate::member::pending_handshakes::PendingHandshakes;
use crate::member::shared::SharedMemberState;
use crate::member::tls::{self, TlsConfigs};
use crate::quic::endpoint::{self, QuicEndpoints};
use crate::store::RaftStore;
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::ClusterState;
use tidegate_sync::raft::RaftStatus;
use tidegate_util::log_rate_limit::LogRateLimiter;
use tokio::sync::watch;
use tokio::time::sleep;

/// Minimum interval between rate-limited log messages on the same subject.
const LOG_RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(30);
/// The limit for all subjects together, because unauthenticated peers can generate any number of them.
const LOG_LINES_PER_INTERVAL_MAX: u32 = 100;

/// Polling interval for the commit-confirm deadline while a revision awaits confirmation.
const COMMIT_CONFIRM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The arguments of [`start_member`].
pub(crate) struct MemberStartParams {
    pub(crate) identity_directory: IdentityDirectory,
    pub(crate) identity: MemberIdentity,
    pub(crate) store: RaftStore,
    /// The initial state of a new cluster, or a placeholder with the member list that the node received when
    /// it joined. It is used until the Raft log provides a state.
    pub(crate) initial_state: Arc<ClusterState>,
    pub(crate) sockets: Vec<UdpSocket>,
    pub(crate) options: MemberOptions,
}

/// Binds a socket to each address in `listen`, or to each in `addresses` if `listen` is empty. In the second
/// case, port 0 in `addresses` is replaced with the assigned port.
///
/// With `allow_freebind`, binding succeeds even if the host does not have an address yet, so that an existing
/// member can start without waiting for the address.
pub(crate) fn bind_sockets(
    addresses: &mut [SocketAddr],
    listen: &[SocketAddr],
    allow_freebind: bool,
) -> Result<Vec<UdpSocket>, MemberOpenError> {
    let bind_one = |address: SocketAddr| {
        let error = |e: std::io::Error| {
            let message: String = match address {
                SocketAddr::V6(it) if it.ip().is_unicast_link_local() && it.scope_id() == 0 => {
                    "link-local addresses are not supported; use a unique local (fd00::/8) or global address"
                        .to_owned()
                }
                _ => e.to_string(),
            };
            MemberOpenError::Listen { address, message }
        };
        let bound =
            if allow_freebind { endpoint::bind_with_freebind(address) } else { endpoint::bind(address) };
        bound.map_err(error)
    };
    if !listen.is_empty() {
        return listen.iter().map(|address| Ok(bind_one(*address)?.0)).collect();
    }
    let mut sockets = Vec::new();
    for address in addresses {
        let (socket, bound_address) = bind_one(*address)?;
        *address = bound_address;
        sockets.push(socket);
    }
    Ok(sockets)
}

/// Starts the member's tasks and Raft thread. Must be called within a tokio runtime.
pub(crate) fn start_member(params: MemberStartParams) -> Result<LocalClusterMember, MemberOpenError> {
    let MemberStartParams { identity_directory, identity, store, initial_state, sockets, options } = params;
    let member = open_raft_member(identity.node_id, store, &identity_directory, &options)
        .map_err(|e| MemberOpenError::Store(e.to_string()))?;
    let state = member.applied_cluster_state().cloned().unwrap_or(initial_state);
    let (raft_input, input) = mpsc::sync_channel(INPUT_QUEUE_CAPACITY);
    let shared = Arc::new(build_shared_state(
        identity_directory,
        identity,
        options,
        state,
        member.status(),
        raft_input,
    )?);
    let mut tracker = CommitConfirmTracker::new(time_since_system_boot(), shared.options.leader_wait_timeout);
    publish_active_policy(&shared, &mut tracker);
    start_listening(&shared, sockets)?;
    shared.spawn(keep_active_policy_published(shared.clone(), tracker));
    shared.spawn(track_members(shared.clone()));
    shared.spawn(renew::maintain_certificate(shared.clone()));
    shared.spawn(ca_rotation::track_ca_changes(shared.clone()));
    shared.spawn(addresses::propose_address_changes(shared.clone()));
    shared.spawn(super::fan_out::compare_states_periodically(shared.clone()));
    let thread = RaftThread::spawn(member, shared.clone(), input)
        .map_err(|e| MemberOpenError::Store(format!("cannot start the Raft thread: {e}")))?;
    let handle = MemberHandle { shared, raft_thread: Mutex::new(Some(thread)) };
    Ok(LocalClusterMember { member_handle: Arc::new(handle) })
}

fn build_shared_state(
    identity_directory: IdentityDirectory,
    identity: MemberIdentity,
    options: MemberOptions,
    state: Arc<ClusterState>,
    status: RaftStatus,
    raft_input: mpsc::SyncSender<RaftInput>,
) -> Result<SharedMemberState, MemberOpenError> {
    let membership_state =
        exclusion_marker::load_membership_state(&identity_directory, identity.node_id, &state);
    if membership_state != MembershipState::Member {
        tracing::error!("{membership_state}");
    }
    let tls_membership = Arc::new(ArcSwap::from_pointee(tls::build_tls_membership(&state, &BTreeMap::new())));
    let tls = TlsConfigs::load(&identity_directory, &tls_membership, &options.clock)?;
    Ok(SharedMemberState {
        cluster_id: identity.cluster_id,
        cluster_name: identity.cluster_name,
        id: identity.node_id,
        name: identity.node_name,
        role: identity.role,
        // The store's generation is authoritative, because a recovery updates the store before the identity
        // file.
        recovery_generation: state.generation,
        store_id: identity.store_id,
        process_instance_id: rand::random(),
        advertised_addresses: identity.addresses,
        protocol_versions: options.protocol_versions,
        started_at: Instant::now(),
        runtime: tokio::runtime::Handle::current(),
        raft_input,
        stop_raft: AtomicBool::new(membership_state != MembershipState::Member),
        raft_status: watch::Sender::new(status),
        membership_state: watch::Sender::new(membership_state),
        active_policy: watch::Sender::new(None),
        enforced_revision_and_sha256: watch::Sender::new(None),
        stop_signal: watch::Sender::new(false),
        peers: PeerTable::default(),
        tls: ArcSwap::from_pointee(tls),
        tls_membership,
        endpoints: OnceLock::new(),
        counters: AtomicConnectionCounters::default(),
        log_limiter: LogRateLimiter::with_total(LOG_RATE_LIMIT_INTERVAL, LOG_LINES_PER_INTERVAL_MAX),
        state_digest_cache: StateDigestCache::default(),
        peers_with_different_state: Mutex::default(),
        raft_fault_by_peer: Mutex::default(),
        certificate_renewal_error: Mutex::new(None),
        certificate_renewal_lock: tokio::sync::Mutex::new(()),
        ca_change_lock: tokio::sync::Mutex::default(),
        tls_reload_lock: Mutex::default(),
        peer_reported_members: Mutex::default(),
        replication_server: Mutex::default(),
        new_members_notify: tokio::sync::Notify::new(),
        request_handler: OnceLock::new(),
        cluster_state: watch::Sender::new(state),
        identity_directory,
        options,
    })
}

/// Creates the QUIC endpoints and starts accepting connections. Outbound connections are possible from then
/// on.
fn start_listening(shared: &Arc<SharedMemberState>, sockets: Vec<UdpSocket>) -> Result<(), MemberOpenError> {
    let tls = shared.tls.load();
    let endpoints =
        QuicEndpoints::new(sockets, &tls.server, &tls.stateless_reset_key, &shared.options.impairments);
    let endpoints = endpoints.map_err(|e| {
        let any = (std::net::Ipv4Addr::UNSPECIFIED, 0).into();
        let address = shared.advertised_addresses.first().copied().unwrap_or(any);
        MemberOpenError::Listen { address, message: e.to_string() }
    })?;
    let pending_handshakes = Arc::new(PendingHandshakes::default());
    for listener in shared.endpoints.get_or_init(|| endpoints).listening_endpoints() {
        shared.spawn(inbound::accept_connections(
            shared.clone(),
            listener.clone(),
            pending_handshakes.clone(),
        ));
    }
    Ok(())
}

/// Tracks the membership: connects to members that join and disconnects from members that are removed.
async fn track_members(shared: Arc<SharedMemberState>) {
    let mut state = shared.cluster_state.subscribe();
    loop {
        state.borrow_and_update();
        super::outbound::reconcile_peers(&shared, &shared.known_members());
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            () = shared.new_members_notify.notified() => {}
        }
    }
}

/// Publishes the active policy whenever the cluster state or this node's membership changes. While a revision
/// awaits confirmation, also polls the deadline, because the cluster may have no quorum to commit the
/// rollback.
async fn keep_active_policy_published(shared: Arc<SharedMemberState>, mut tracker: CommitConfirmTracker) {
    let (mut state, mut membership_state) =
        (shared.cluster_state.subscribe(), shared.membership_state.subscribe());
    loop {
        publish_active_policy(&shared, &mut tracker);
        let is_unconfirmed = state.borrow().policy.awaiting_confirmation().is_some();
        let poll_timer = async {
            match is_unconfirmed {
                true => sleep(COMMIT_CONFIRM_POLL_INTERVAL).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            changed = membership_state.changed() => if changed.is_err() { return },
            () = poll_timer => {}
        }
    }
}

fn publish_active_policy(shared: &SharedMemberState, tracker: &mut CommitConfirmTracker) {
    let has_quorum = shared.raft_status.borrow().has_quorum;
    let active = match shared.is_member() {
        true => tracker.poll_active_policy(
            &shared.cluster_state.borrow().policy,
            time_since_system_boot(),
            has_quorum,
        ),
        false => None,
    };
    shared.active_policy.send_if_modified(|published| {
        let key = |p: &crate::member::health::EnforcedPolicy| {
            (p.revision, p.locally_rolled_back_revision, p.rolled_back_revision, p.confirm_deadline.is_some())
        };
        if published.as_deref().map(key) == active.as_ref().map(key) {
            return false;
        }
        if let Some(unconfirmed) = active.as_ref().and_then(|p| p.locally_rolled_back_revision) {
            let fallback = active.as_ref().map_or(0, |p| p.revision);
            tracing::warn!(
                "policy revision {unconfirmed} was not confirmed in time: rolled back to revision {fallback}"
            );
        }
        *published = active.map(Arc::new);
        true
    });
}
