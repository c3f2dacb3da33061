//! State shared by all tasks of a member.

use super::checks;
use super::digest::LastDigest;
use super::error::MembershipState;
use super::health::EnforcedPolicy;
use super::health::{Health, NodeReport};
use super::input::ThreadInput;
use super::lobby::LobbyPlace;
use super::options::Options;
use super::request::NodeHandler;
use super::tls::{self, Tls};
use crate::identity::Directory;
use crate::member::counters::{Counting, LogGate, count};
use crate::member::peers::Peers;
use crate::quic::Versions;
use crate::quic::endpoint::Endpoints;
use crate::quic::hello::Hello;
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use quinn::Connection;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tidegate_sync::cluster::{ClusterId, ClusterState, Member, NodeId, Role, StoreId};
use tidegate_sync::raft::{RaftRole, RaftStatus};
use tokio::sync::watch;

/// A handler for inbound session replication connections.
pub(crate) trait RecordsServer: Send + Sync {
    /// Serves a connection whose certificate identifies member `id`. The handler must hold the pending
    /// handshake slot `place` until the hello is accepted.
    fn serve(
        self: Arc<Self>,
        id: NodeId,
        connection: Connection,
        place: LobbyPlace,
    ) -> BoxFuture<'static, ()>;
}

pub(crate) struct MemberShared {
    pub(crate) options: Options,
    pub(crate) directory: Directory,
    pub(crate) cluster: ClusterId,
    pub(crate) cluster_name: String,
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) generation: u32,
    pub(crate) store: StoreId,
    /// A random ID for this process, which lets peers detect a restart.
    pub(crate) boot: [u8; 16],
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) versions: Versions,
    pub(crate) started: Instant,
    /// The runtime in which the member was opened. All of its tasks run there, regardless of which thread
    /// spawns them.
    pub(crate) runtime: tokio::runtime::Handle,
    /// The bounded input queue of the Raft thread. When it is full, peers' Raft messages are dropped,
    /// proposals from peers get a `Busy` response, and local proposals and reads are retried.
    pub(crate) raft: SyncSender<ThreadInput>,
    /// Set to make the Raft thread exit at its next loop iteration.
    pub(crate) halt: AtomicBool,
    pub(crate) state: watch::Sender<Arc<ClusterState>>,
    pub(crate) status: watch::Sender<RaftStatus>,
    pub(crate) standing: watch::Sender<MembershipState>,
    pub(crate) in_force: watch::Sender<Option<Arc<EnforcedPolicy>>>,
    pub(crate) enforced: watch::Sender<Option<(u32, [u8; 32])>>,
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) peers: Peers,
    pub(crate) tls: ArcSwap<Tls>,
    pub(crate) membership: Arc<ArcSwap<crate::pki::Membership>>,
    pub(crate) endpoints: OnceLock<Endpoints>,
    pub(crate) counting: Counting,
    pub(crate) gate: LogGate,
    pub(crate) digest: LastDigest,
    pub(crate) renewal_error: Mutex<Option<String>>,
    /// Serialises certificate renewals.
    pub(crate) renewing: tokio::sync::Mutex<()>,
    /// Held while this node changes the CA. A concurrent change on this node is refused, because each member
    /// can stage only one new CA.
    pub(crate) changing_ca: tokio::sync::Mutex<()>,
    /// Members that a firewall node has reported but that are not in this node's Raft log yet.
    pub(crate) newer: Mutex<BTreeMap<NodeId, Member>>,
    /// The handler for inbound replication connections. `None` while replication is not running.
    pub(crate) records: Mutex<Option<Arc<dyn RecordsServer>>>,
    /// Notified when a peer reports members that this node did not know, so that this node connects to them.
    pub(crate) told: tokio::sync::Notify,
    /// The handler for requests from other daemons, once it is registered.
    pub(crate) handler: OnceLock<NodeHandler>,
}

impl MemberShared {
    /// Returns the latest applied cluster state.
    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.state.borrow().clone()
    }

    pub(crate) fn standing(&self) -> MembershipState {
        self.standing.borrow().clone()
    }

    pub(crate) fn takes_part(&self) -> bool {
        self.standing.borrow().takes_part()
    }

    /// Queues an input for the Raft thread. Returns false if the queue is full or the thread has exited.
    pub(crate) fn input(&self, input: ThreadInput) -> bool {
        match self.raft.try_send(input) {
            Ok(()) => true,
            Err(TrySendError::Full(_)) => {
                count(&self.counting.messages_dropped);
                false
            }
            Err(TrySendError::Disconnected(_)) => false,
        }
    }

    /// Spawns a task that is cancelled when the member stops.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Locks and returns the handler for inbound replication connections.
    pub(crate) fn records(&self) -> MutexGuard<'_, Option<Arc<dyn RecordsServer>>> {
        self.records.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Returns this node's hello message.
    pub(crate) fn hello(&self) -> Hello {
        Hello {
            cluster: self.cluster,
            node: self.id,
            generation: self.generation,
            store: self.store,
            boot: self.boot,
            build: self.options.build.clone(),
        }
    }

    /// Returns true if `node` is a firewall node, and not a witness.
    ///
    /// Only a firewall node is trusted to report that this node was removed or fenced, because it has the CA
    /// key and full control anyway. Trusting a witness would let the witness shut down the entire cluster.
    pub(crate) fn is_full_member(&self, node: NodeId) -> bool {
        self.state.borrow().members.get(&node).is_some_and(|m| m.role == Role::Node)
    }

    /// Handles a peer's report that this node was removed. Reports from witnesses are ignored.
    pub(crate) fn learn_removal(&self, by: NodeId) {
        if self.is_full_member(by) {
            self.is_out(MembershipState::Removed { told_by: Some(by) });
        }
    }

    /// Handles a peer's report of the cluster's generation. Fences this node if the generation is newer and
    /// the peer is a firewall node.
    pub(crate) fn learn_generation(&self, by: NodeId, now: u32) {
        if now > self.generation && self.is_full_member(by) {
            self.is_out(MembershipState::Fenced { own: self.generation, now });
        }
    }

    /// Completes when this node has been removed or fenced.
    pub(crate) async fn out(&self) {
        let _ = self.standing.subscribe().wait_for(|standing| !standing.takes_part()).await;
    }

    /// Permanently marks this node as removed or fenced: saves the state to disk, stops the Raft thread and
    /// closes the peer table's connections. Does nothing if the node is already removed or fenced.
    pub(crate) fn is_out(&self, standing: MembershipState) {
        let changed = self.standing.send_if_modified(|now| match now {
            MembershipState::Removed { .. } | MembershipState::Fenced { .. } => false,
            _ => {
                *now = standing.clone();
                true
            }
        });
        if changed {
            tracing::error!("{standing}");
            super::standing::keep(&self.directory, &standing);
            self.halt.store(true, Ordering::Release);
            self.peers.close_all(
                crate::quic::endpoint::Close::Shutdown,
                &format!("node {} is no longer a member of the cluster", self.id),
            );
        }
    }

    /// Updates the membership that TLS handshakes check against, and forgets the peer-reported members
    /// (`newer`) that `state` now lists as members or as removed.
    pub(crate) fn follow_membership(&self, state: &ClusterState) {
        let mut newer = self.newer();
        newer.retain(|id, _| !state.members.contains_key(id) && !state.removed.contains_key(id));
        let now = tls::membership(state, &newer);
        drop(newer);
        if **self.membership.load() != now {
            self.membership.store(Arc::new(now));
        }
    }

    fn newer(&self) -> MutexGuard<'_, BTreeMap<NodeId, Member>> {
        self.newer.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Records members that a peer knows and this node does not, because they joined while this node was
    /// offline. Reports from witnesses are ignored.
    pub(crate) fn learn_members(&self, from: NodeId, members: BTreeMap<NodeId, Member>) {
        /// Maximum number of peer-reported members that are kept in addition to those in the Raft log.
        const MOST: usize = 64;
        if !self.is_full_member(from) {
            return;
        }
        let state = self.state();
        let mut newer = self.newer();
        let before = newer.len();
        for (id, member) in members {
            let known = state.members.contains_key(&id) || state.removed.contains_key(&id) || id == self.id;
            let usable = checks::check_name(&member.name).and(checks::check_addresses(&member.addresses));
            if !known && usable.is_ok() && newer.len() < MOST {
                newer.entry(id).or_insert(member);
            }
        }
        let changed = newer.len() != before;
        drop(newer);
        if changed {
            self.follow_membership(&state);
            self.told.notify_one();
        }
    }

    /// Returns the members in this node's Raft log, plus those that peers have reported.
    pub(crate) fn known_members(&self) -> BTreeMap<NodeId, Member> {
        let mut members = self.state().members.clone();
        for (id, member) in self.newer().iter() {
            members.entry(*id).or_insert_with(|| member.clone());
        }
        members
    }

    /// Returns the addresses for a join token: those of the firewall nodes, with this node's first.
    pub(crate) fn join_addresses(&self) -> Vec<SocketAddr> {
        /// Limits the addresses so that the token stays short enough to copy by hand.
        const MOST: usize = 8;
        let state = self.state.borrow();
        let full = |(id, m): &(&NodeId, &Member)| m.role == Role::Node && **id != self.id;
        let others = state.members.iter().filter(full).flat_map(|(_, m)| &m.addresses);
        let own = self.addresses.iter().filter(|_| self.role == Role::Node);
        own.chain(others).copied().take(MOST).collect()
    }

    pub(crate) fn health(&self) -> Health {
        let (state, status) = (self.state(), self.status.borrow().clone());
        Health {
            cluster: self.cluster,
            cluster_name: self.cluster_name.clone(),
            node: self.id,
            node_name: self.name.clone(),
            role: self.role,
            generation: self.generation,
            standing: self.standing(),
            raft: status.role,
            leader: status.leader,
            term: status.term,
            quorum: status.has_quorum,
            commit: status.commit,
            applied: status.applied,
            peers: self.peers.health(self.id, &state),
            certificate_not_after_unix_s: self.tls.load().not_after_unix_s,
            renewal_error: self.renewal_error.lock().unwrap_or_else(|e| e.into_inner()).clone(),
            counters: self.counting.read(),
        }
    }

    /// Logs and records a fatal failure of the Raft thread. The node takes no part in Raft until it is
    /// restarted.
    pub(crate) fn store_failed(&self, message: String) {
        tracing::error!("{message}");
        self.standing.send_if_modified(|now| {
            let member = *now == MembershipState::Member;
            if member {
                *now = MembershipState::StoreFailed { message };
            }
            member
        });
    }

    /// Clears the leader, quorum and peers in the published Raft status. Called when the Raft thread exits.
    pub(crate) fn no_part(&self) {
        self.status.send_modify(|status| {
            (status.leader, status.has_quorum) = (None, false);
            status.peers.clear();
            if status.role == RaftRole::Leader {
                status.role = RaftRole::Follower;
            }
        });
    }

    /// Builds this node's status report.
    pub(crate) async fn report(&self) -> NodeReport {
        let state = self.state();
        let state_sha256 = self.digest.of(&state).await;
        NodeReport {
            build: self.options.build.clone(),
            enforced: *self.enforced.borrow(),
            certificate_not_after_unix_s: self.tls.load().not_after_unix_s,
            applied: state.applied,
            state_sha256,
            uptime_s: self.started.elapsed().as_secs(),
        }
    }

    /// Applies the log rate limit for `subject`. Returns `None` if the message should be suppressed.
    /// Otherwise returns a suffix for the message that counts the suppressed ones, and is empty if there were
    /// none.
    pub(crate) fn may_log(&self, subject: &str) -> Option<String> {
        let held = self.gate.pass(subject, Instant::now())?;
        Some(if held == 0 { String::new() } else { format!(" ({held} similar messages suppressed)") })
    }
}

/// Returns the current Unix time in milliseconds.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
