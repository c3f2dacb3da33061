//! State shared by all tasks of a member.

use super::checks;
use super::digest::StateDigestCache;
use super::error::MembershipState;
use super::health::EnforcedPolicy;
use super::health::{MemberHealth, NodeReport};
use super::input::RaftInput;
use super::options::MemberOptions;
use super::pending_handshakes::HandshakeSlot;
use super::request::NodeRequestHandler;
use super::tls::{self, TlsConfigs};
use crate::identity::IdentityDirectory;
use crate::member::counters::{AtomicConnectionCounters, increment};
use crate::member::peers::PeerTable;
use crate::quic::VersionRange;
use crate::quic::endpoint::QuicEndpoints;
use crate::quic::hello::Hello;
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use quinn::Connection;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Instant;
use tidegate_sync::cluster::{ClusterId, ClusterState, Member, NodeId, Role, StoreId};
use tidegate_sync::raft::{RaftRole, RaftStatus};
use tidegate_util::log_rate_limit::LogRateLimiter;
use tokio::sync::watch;

/// A handler for inbound session replication connections.
pub(crate) trait ReplicationServer: Send + Sync {
    /// Serves a connection whose certificate identifies member `id`. The handler must hold the pending
    /// handshake slot `slot` until the hello is accepted.
    fn serve(
        self: Arc<Self>,
        id: NodeId,
        connection: Connection,
        slot: HandshakeSlot,
    ) -> BoxFuture<'static, ()>;
}

pub(crate) struct SharedMemberState {
    pub(crate) options: MemberOptions,
    pub(crate) identity_directory: IdentityDirectory,
    pub(crate) cluster_id: ClusterId,
    pub(crate) cluster_name: String,
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) recovery_generation: u32,
    pub(crate) store_id: StoreId,
    /// A random ID for this process, which lets peers detect a restart.
    pub(crate) process_instance_id: [u8; 16],
    pub(crate) advertised_addresses: Vec<SocketAddr>,
    pub(crate) protocol_versions: VersionRange,
    pub(crate) started_at: Instant,
    /// The runtime in which the member was opened. All of its tasks run there, regardless of which thread
    /// spawns them.
    pub(crate) runtime: tokio::runtime::Handle,
    /// The bounded input queue of the Raft thread. When it is full, peers' Raft messages are dropped,
    /// proposals from peers get a `Busy` response, and local proposals and reads are retried.
    pub(crate) raft_input: SyncSender<RaftInput>,
    /// Set to make the Raft thread exit at its next loop iteration.
    pub(crate) stop_raft: AtomicBool,
    pub(crate) cluster_state: watch::Sender<Arc<ClusterState>>,
    pub(crate) raft_status: watch::Sender<RaftStatus>,
    pub(crate) membership_state: watch::Sender<MembershipState>,
    pub(crate) active_policy: watch::Sender<Option<Arc<EnforcedPolicy>>>,
    pub(crate) enforced_revision_and_sha256: watch::Sender<Option<(u32, [u8; 32])>>,
    pub(crate) stop_signal: watch::Sender<bool>,
    pub(crate) peers: PeerTable,
    pub(crate) tls: ArcSwap<TlsConfigs>,
    pub(crate) tls_membership: Arc<ArcSwap<crate::pki::TlsAllowedNodes>>,
    pub(crate) endpoints: OnceLock<QuicEndpoints>,
    pub(crate) counters: AtomicConnectionCounters,
    pub(crate) log_limiter: LogRateLimiter,
    pub(crate) state_digest_cache: StateDigestCache,
    /// The peers whose cluster state has contradicted this member's, and has not matched it since.
    pub(crate) peers_with_different_state: Mutex<BTreeSet<NodeId>>,
    /// The last answers of the peers that take no part in Raft.
    pub(crate) raft_fault_by_peer: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) certificate_renewal_error: Mutex<Option<String>>,
    /// Serialises certificate renewals.
    pub(crate) certificate_renewal_lock: tokio::sync::Mutex<()>,
    /// Held while this node changes the CA. A concurrent change on this node is refused, because each member
    /// can stage only one new CA.
    pub(crate) ca_change_lock: tokio::sync::Mutex<()>,
    /// Keeps a reload that read older files from replacing the result of a newer one.
    pub(crate) tls_reload_lock: Mutex<()>,
    /// Members that a firewall node has reported but that are not in this node's Raft log yet.
    pub(crate) peer_reported_members: Mutex<BTreeMap<NodeId, Member>>,
    /// The handler for inbound replication connections. `None` while replication is not running.
    pub(crate) replication_server: Mutex<Option<Arc<dyn ReplicationServer>>>,
    /// Notified when a peer reports members that this node did not know, so that this node connects to them.
    pub(crate) new_members_notify: tokio::sync::Notify,
    /// The handler for requests from other daemons, once it is registered.
    pub(crate) request_handler: OnceLock<NodeRequestHandler>,
}

impl SharedMemberState {
    /// Returns the latest applied cluster state.
    pub(crate) fn cluster_state(&self) -> Arc<ClusterState> {
        self.cluster_state.borrow().clone()
    }

    pub(crate) fn membership_state(&self) -> MembershipState {
        self.membership_state.borrow().clone()
    }

    pub(crate) fn is_member(&self) -> bool {
        self.membership_state.borrow().is_member()
    }

    /// Queues an input for the Raft thread. Returns false if the queue is full or the thread has exited.
    pub(crate) fn send_to_raft(&self, input: RaftInput) -> bool {
        match self.raft_input.try_send(input) {
            Ok(()) => true,
            Err(TrySendError::Full(_)) => {
                increment(&self.counters.messages_dropped);
                false
            }
            Err(TrySendError::Disconnected(_)) => false,
        }
    }

    /// Spawns a task that is cancelled when the member stops.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(self: &Arc<Self>, task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>) {
        let mut stop = self.stop_signal.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Locks and returns the handler for inbound replication connections.
    pub(crate) fn replication_server(&self) -> MutexGuard<'_, Option<Arc<dyn ReplicationServer>>> {
        self.replication_server.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Returns this node's hello message.
    pub(crate) fn build_hello(&self) -> Hello {
        Hello {
            cluster: self.cluster_id,
            node: self.id,
            cluster_generation: self.recovery_generation,
            store: self.store_id,
            process_id: self.process_instance_id,
            build: self.options.build_string.clone(),
        }
    }

    /// Returns true if `node` is a firewall node, and not a witness.
    ///
    /// Only a firewall node is trusted to report that this node was removed or fenced, because it has the CA
    /// key and full control anyway. Trusting a witness would let the witness shut down the entire cluster.
    pub(crate) fn is_firewall_node(&self, node: NodeId) -> bool {
        self.cluster_state.borrow().members.get(&node).is_some_and(|m| m.role == Role::Node)
    }

    /// Handles a peer's report that this node was removed. Reports from witnesses are ignored.
    pub(crate) fn on_own_removal_reported(&self, reporter: NodeId) {
        if self.is_firewall_node(reporter) {
            self.mark_removed_or_fenced(MembershipState::Removed { reported_by: Some(reporter) });
        }
    }

    /// Handles a peer's report of the cluster's generation. Fences this node if the generation is newer and
    /// the peer is a firewall node.
    pub(crate) fn on_recovery_generation_reported(&self, reporter: NodeId, generation: u32) {
        if generation > self.recovery_generation && self.is_firewall_node(reporter) {
            self.mark_removed_or_fenced(MembershipState::Fenced {
                own_generation: self.recovery_generation,
                cluster_generation: generation,
            });
        }
    }

    /// Completes when this node has been removed or fenced.
    pub(crate) async fn wait_until_removed_or_fenced(&self) {
        let _ = self
            .membership_state
            .subscribe()
            .wait_for(|membership_state| !membership_state.is_member())
            .await;
    }

    /// Permanently marks this node as removed or fenced: saves the state to disk, stops the Raft thread and
    /// closes the peer table's connections. Does nothing if the node is already removed or fenced.
    pub(crate) fn mark_removed_or_fenced(&self, membership_state: MembershipState) {
        let changed = self.membership_state.send_if_modified(|current| match current {
            MembershipState::Removed { .. } | MembershipState::Fenced { .. } => false,
            _ => {
                *current = membership_state.clone();
                true
            }
        });
        if changed {
            tracing::error!("{membership_state}");
            self.stop_raft.store(true, Ordering::Release);
            self.peers.close_all(
                crate::quic::endpoint::CloseCode::Shutdown,
                &format!("node {} is no longer a member of the cluster", self.id),
            );
            super::exclusion_marker::write_marker_if_excluded(&self.identity_directory, &membership_state);
        }
    }

    /// Updates the membership that TLS handshakes check against, and forgets the peer-reported members
    /// (`peer_reported_members`) that `state` now lists as members or as removed.
    pub(crate) fn update_tls_membership(&self, state: &ClusterState) {
        let mut reported_members = self.peer_reported_members();
        reported_members
            .retain(|id, _| !state.members.contains_key(id) && !state.removed_members.contains_key(id));
        let membership = tls::build_tls_membership(state, &reported_members);
        drop(reported_members);
        if **self.tls_membership.load() != membership {
            self.tls_membership.store(Arc::new(membership));
        }
    }

    fn peer_reported_members(&self) -> MutexGuard<'_, BTreeMap<NodeId, Member>> {
        self.peer_reported_members.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Records members that a peer knows and this node does not, because they joined while this node was
    /// offline. Reports from witnesses are ignored.
    pub(crate) fn add_peer_reported_members(&self, from: NodeId, members: BTreeMap<NodeId, Member>) {
        /// Maximum number of peer-reported members that are kept in addition to those in the Raft log.
        const MAX_PEER_REPORTED_MEMBERS: usize = 64;
        if !self.is_firewall_node(from) {
            return;
        }
        let state = self.cluster_state();
        let mut reported_members = self.peer_reported_members();
        let before = reported_members.len();
        for (id, member) in members {
            let known =
                state.members.contains_key(&id) || state.removed_members.contains_key(&id) || id == self.id;
            let validation = checks::check_name(&member.name).and(checks::check_addresses(&member.addresses));
            if !known && validation.is_ok() && reported_members.len() < MAX_PEER_REPORTED_MEMBERS {
                reported_members.entry(id).or_insert(member);
            }
        }
        let changed = reported_members.len() != before;
        drop(reported_members);
        if changed {
            self.update_tls_membership(&state);
            self.new_members_notify.notify_one();
        }
    }

    /// Returns the members in this node's Raft log, plus those that peers have reported.
    pub(crate) fn known_members(&self) -> BTreeMap<NodeId, Member> {
        let mut members = self.cluster_state().members.clone();
        for (id, member) in self.peer_reported_members().iter() {
            members.entry(*id).or_insert_with(|| member.clone());
        }
        members
    }

    /// Returns the addresses for a join token: those of the firewall nodes, with this node's first.
    pub(crate) fn join_token_addresses(&self) -> Vec<SocketAddr> {
        /// Limits the addresses so that the token stays short enough to copy by hand.
        const MAX_ADDRESSES_PER_JOIN_TOKEN: usize = 8;
        let state = self.cluster_state.borrow();
        let is_other_firewall_node = |(id, m): &(&NodeId, &Member)| m.role == Role::Node && **id != self.id;
        let others = state.members.iter().filter(is_other_firewall_node).flat_map(|(_, m)| &m.addresses);
        let own = self.advertised_addresses.iter().filter(|_| self.role == Role::Node);
        own.chain(others).copied().take(MAX_ADDRESSES_PER_JOIN_TOKEN).collect()
    }

    pub(crate) fn health(&self) -> MemberHealth {
        let (state, status) = (self.cluster_state(), self.raft_status.borrow().clone());
        MemberHealth {
            cluster: self.cluster_id,
            cluster_name: self.cluster_name.clone(),
            node: self.id,
            node_name: self.name.clone(),
            role: self.role,
            recovery_generation: self.recovery_generation,
            membership_state: self.membership_state(),
            raft_role: status.role,
            leader: status.leader,
            term: status.term,
            has_quorum: status.has_quorum,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            peers: self.peers.health(self.id, &state),
            raft_fault_by_peer: tidegate_util::lock(&self.raft_fault_by_peer).clone(),
            certificate_not_after_unix_s: self.tls.load().not_after_unix_s,
            renewal_error: self.certificate_renewal_error.lock().unwrap_or_else(|e| e.into_inner()).clone(),
            counters: self.counters.snapshot(),
        }
    }

    /// Logs and records a failure that keeps the node out of Raft.
    pub(crate) fn mark_store_failed(&self, message: String, has_lost_changes: bool) {
        tracing::error!("{message}");
        self.set_state_unless_excluded(MembershipState::StoreFailed { message, has_lost_changes });
    }

    pub(crate) fn mark_recovered(&self, reason: &str) {
        tracing::info!("{reason}, and takes part in Raft again");
        self.set_state_unless_excluded(MembershipState::Member);
    }

    fn set_state_unless_excluded(&self, state: MembershipState) {
        self.membership_state.send_if_modified(|current| {
            let is_member: bool = current.is_member();
            if is_member {
                *current = state;
            }
            is_member
        });
    }

    /// Clears the leader, quorum and peers in the published Raft status. Called when Raft stops on this node.
    pub(crate) fn clear_raft_status(&self) {
        self.raft_status.send_modify(|status| {
            (status.leader, status.has_quorum) = (None, false);
            status.peers.clear();
            if status.role == RaftRole::Leader {
                status.role = RaftRole::Follower;
            }
        });
    }

    /// Returns the reason why this member takes no part in Raft, without the advice.
    pub(crate) fn raft_fault(&self) -> Option<String> {
        match self.membership_state() {
            MembershipState::StoreFailed { message, .. } => message.split(". ").next().map(str::to_owned),
            _ => tidegate_util::pending_writes::is_disk_stalled()
                .then(|| "its disk does not respond".to_owned()),
        }
    }

    /// Builds this node's status report.
    pub(crate) async fn build_node_report(&self) -> NodeReport {
        let state = self.cluster_state();
        let state_sha256 = self.state_digest_cache.get(&state).await;
        NodeReport {
            build: self.options.build_string.clone(),
            enforced_policy: *self.enforced_revision_and_sha256.borrow(),
            certificate_not_after_unix_s: self.tls.load().not_after_unix_s,
            applied_index: state.applied_index,
            state_sha256,
            uptime_s: self.started_at.elapsed().as_secs(),
        }
    }

    /// Applies the log rate limit for `subject`. Returns `None` if the message should be suppressed.
    /// Otherwise returns a suffix for the message that counts the suppressed ones, and is empty if there were
    /// none.
    pub(crate) fn try_acquire_log_suffix(&self, subject: &str) -> Option<String> {
        let suppressed = self.log_limiter.try_acquire(subject, Instant::now())?;
        Some(if suppressed == 0 {
            String::new()
        } else {
            format!(" ({suppressed} similar messages suppressed)")
        })
    }
}
