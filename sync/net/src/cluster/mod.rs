//! A cluster member: the handle through which a node reads, changes and watches the replicated cluster state.

mod addresses;
pub(crate) mod admit;
mod backdate;
mod bootstrap;
mod ca_rotation;
mod certificate;
mod commit_confirm;
mod fan_out;
mod handle;
mod inbound;
mod join;
mod lost_changes;
mod outbound;
mod propose;
mod raft_thread;
mod recover;
mod relay;
mod renew;
mod rpc;
mod rpc_handler;
#[cfg(test)]
mod snapshots;
mod start;

pub use crate::member::error::{
    CertificateRenewalError, ChangeCaError, LinearizableReadError, MemberOpenError, MembershipState,
    ProposeError, RecoverError,
};
pub use crate::member::format_lag::FormatLag;
pub use crate::member::health::{
    ConnectionCounters, EnforcedPolicy, EnforcementResult, MemberHealth, NodeReport, PeerHealth,
};
pub use crate::member::options::MemberOptions;
pub use crate::member::request::{NodeRequest, NodeRequestHandler, NodeResponse};
pub use crate::pki::SecretSealer;
use crate::pki::derive_syn_cookie_key;
pub use crate::quic::VersionRange;
use crate::quic::endpoint;
use crate::replicate::{
    ReplicationStartError, ReplicationTransport, ReplicationTransportConfig, TransportCallbacks,
};
pub use relay::IncomingResponse;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterId, ClusterState, Command, JoinToken, NodeId, Outcome, Role, TokenId};
use tidegate_sync::format::Format;
pub use tidegate_sync::raft::RaftRole;
use tokio::sync::watch;

/// A running cluster member. Clones are cheap and refer to the same member.
///
/// 1. Start it with [`Self::create`], [`Self::join`] or [`Self::open`].
/// 2. Watch [`Self::subscribe_policy`], and report each activated revision with [`Self::report_policy_enforced`].
/// 3. On a firewall node, start session replication and heartbeats with [`Self::start_replication`].
/// 4. Change the cluster state with [`Self::propose`], and read it with [`Self::linearizable_read`] or
///    [`Self::subscribe_state`].
/// 5. Stop it with [`Self::shutdown`]. If the last clone is dropped instead, the member stops abruptly,
///    like a killed process.
#[derive(Clone)]
pub struct LocalClusterMember {
    member_handle: Arc<handle::MemberHandle>,
}

/// Parameters for creating a cluster.
#[derive(Clone, Debug)]
pub struct CreateOptions {
    /// The cluster's name.
    pub name: String,
    /// The first node's name.
    pub node_name: String,
    /// The addresses at which peers will reach the node. Port 0 selects a free port.
    pub addresses: Vec<SocketAddr>,
    /// The initial policy, which becomes revision 1.
    pub policy: Option<Arc<str>>,
    /// Encrypts the secrets in the policy that witnesses must not read.
    pub seal_secrets: fn(&SecretSealer, &Arc<str>) -> Arc<str>,
    /// The user who creates the cluster, such as `uid 0 (root)`.
    pub requesting_user: String,
}

/// Parameters for joining a cluster.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    pub token: JoinToken,
    /// The node's name.
    pub node_name: String,
    /// The addresses at which peers will reach the node. Port 0 selects a free port.
    pub addresses: Vec<SocketAddr>,
    /// The node's configured role, which must match the token's role.
    pub role: Role,
    /// How long to keep trying. 60 s is ample.
    pub timeout: Duration,
}

impl LocalClusterMember {
    /// Returns true if `directory` belongs to a member, even if it is incomplete or unusable.
    pub fn is_member_directory(directory: &Path) -> bool {
        bootstrap::is_member_directory(directory)
    }

    /// Creates a cluster and starts its first member. This creates the CA, the first certificate, the
    /// identity, and a store with the initial state.
    ///
    /// # Errors
    ///
    /// Fails if the directory already has an identity or is not writable, or if the addresses cannot be
    /// bound.
    pub async fn create(
        directory: &Path,
        create_options: CreateOptions,
        options: MemberOptions,
    ) -> Result<LocalClusterMember, MemberOpenError> {
        bootstrap::create_cluster(directory, create_options, options).await
    }

    /// Joins a cluster with a token and starts the member. The CA's fingerprint is verified before the
    /// token's secret is sent. The join is retried across all addresses and leader changes. Retries from the
    /// same directory use the same key, so a lost response is harmless.
    ///
    /// # Errors
    ///
    /// Fails if the token has expired, was already used or belongs to another cluster, if the name is taken,
    /// or if no member responds in time.
    pub async fn join(
        directory: &Path,
        join_options: JoinOptions,
        options: MemberOptions,
    ) -> Result<LocalClusterMember, MemberOpenError> {
        bootstrap::join_cluster(directory, &join_options, options).await
    }

    /// Starts the existing member whose identity is in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if the identity, the permissions of the key files, the certificates or the store are invalid.
    /// Each error explains the fix.
    pub async fn open(
        directory: &Path,
        options: MemberOptions,
    ) -> Result<LocalClusterMember, MemberOpenError> {
        bootstrap::open_existing_member(directory, options).await
    }

    /// Starts a new generation of the cluster from this stopped member's state, with no other members. The
    /// former members are fenced when they contact it. Returns the new generation.
    ///
    /// # Errors
    ///
    /// Fails without changing anything if this member is a witness, is not a member according to its own
    /// committed state, cannot read its store, or cannot bind the `listen` addresses.
    pub fn recover_as_sole_member(
        directory: &Path,
        listen: &[SocketAddr],
        requester: &str,
    ) -> Result<u32, RecoverError> {
        recover::recover_as_sole_member(directory, listen, requester)
    }

    pub fn local_node_id(&self) -> NodeId {
        self.member_handle.shared.id
    }

    pub fn local_node_name(&self) -> &str {
        &self.member_handle.shared.name
    }

    pub fn role(&self) -> Role {
        self.member_handle.shared.role
    }

    pub fn cluster_id_and_name(&self) -> (ClusterId, &str) {
        (self.member_handle.shared.cluster_id, &self.member_handle.shared.cluster_name)
    }

    /// Returns the addresses at which peers reach this node, with port 0 resolved to the bound port.
    pub fn advertised_addresses(&self) -> &[SocketAddr] {
        &self.member_handle.shared.advertised_addresses
    }

    /// Returns the listen addresses that are not currently configured on this machine.
    pub fn non_local_listen_addresses(&self) -> Vec<SocketAddr> {
        let shared = &self.member_handle.shared;
        let listen = &shared.options.listen_addresses;
        let configured = if listen.is_empty() { &shared.advertised_addresses } else { listen };
        configured.iter().filter(|address| !endpoint::is_local_address(address)).copied().collect()
    }

    /// Proposes a change through the current Raft leader and waits until it is applied. Retries across leader
    /// changes use the same request ID, so the change takes effect at most once.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoQuorum`] only if no leader can have accepted the proposal. If one may have,
    /// returns [`ProposeError::OutcomeUnknown`].
    pub async fn propose(
        &self,
        command: Command,
        requester: &str,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        propose::propose(&self.member_handle.shared, command, requester, timeout).await
    }

    /// Performs a linearizable read of the cluster state. The result includes every change that was
    /// acknowledged before the call. Fails without quorum.
    pub async fn linearizable_read(
        &self,
        timeout: Duration,
    ) -> Result<Arc<ClusterState>, LinearizableReadError> {
        propose::linearizable_read(&self.member_handle.shared, timeout).await
    }

    /// Subscribes to the locally applied cluster state, which may be stale without quorum. Until a newly
    /// joined node receives the log, the state is only a placeholder.
    pub fn subscribe_state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.member_handle.shared.cluster_state.subscribe()
    }

    /// Subscribes to the policy that this node must enforce. `None` means deny everything, because there is
    /// no policy yet or the node was removed or fenced.
    pub fn subscribe_policy(&self) -> watch::Receiver<Option<Arc<EnforcedPolicy>>> {
        self.member_handle.shared.active_policy.subscribe()
    }

    /// Subscribes to this node's membership state.
    pub fn subscribe_membership_state(&self) -> watch::Receiver<MembershipState> {
        self.member_handle.shared.membership_state.subscribe()
    }

    /// Returns a snapshot of the health of this member and its peers.
    pub fn health(&self) -> MemberHealth {
        self.member_handle.shared.health()
    }

    /// Reports that all of this node's engines enforce `revision` and have re-evaluated their existing
    /// sessions.
    pub fn report_policy_enforced(&self, revision: u32, sha256: [u8; 32]) {
        self.member_handle.shared.enforced_revision_and_sha256.send_replace(Some((revision, sha256)));
    }

    /// Waits concurrently for each firewall node, including this one, to confirm that it enforces `revision`
    /// or a newer one. Witnesses are skipped. The results are sorted by node ID.
    pub async fn wait_policy_enforced(&self, revision: u32, timeout: Duration) -> Vec<EnforcementResult> {
        fan_out::wait_policy_enforced(&self.member_handle.shared, revision, timeout).await
    }

    /// Collects a status report from every member, including this one. The results are sorted by node ID.
    pub async fn collect_status_reports(
        &self,
        timeout: Duration,
    ) -> Vec<(NodeId, String, Result<NodeReport, String>)> {
        fan_out::collect_status_reports(&self.member_handle.shared, timeout).await
    }

    /// Returns the names of the members whose cluster state contradicts this member's.
    pub fn members_with_different_state(&self) -> Vec<String> {
        let shared = &self.member_handle.shared;
        let (state, differing) =
            (shared.cluster_state(), tidegate_util::lock(&shared.peers_with_different_state));
        differing.iter().filter_map(|id| Some(state.members.get(id)?.name.clone())).collect()
    }

    /// Returns true from when a peer has shown that this member has lost committed changes, until it is repaired.
    pub fn has_lost_changes(&self) -> bool {
        let state = self.member_handle.shared.membership_state.borrow();
        matches!(*state, MembershipState::StoreFailed { has_lost_changes: true, .. })
    }

    /// Returns the index of each member's last applied log entry, sorted by node ID.
    pub async fn collect_applied_indices(
        &self,
        timeout: Duration,
    ) -> Vec<(NodeId, String, Result<u64, String>)> {
        fan_out::collect_applied_indices(&self.member_handle.shared, timeout).await
    }

    /// Creates a join token and returns it once it is committed. Fails like [`Self::propose`], or with
    /// [`ProposeError::Invalid`] if the cluster refuses the token.
    pub async fn create_join_token(
        &self,
        role: Role,
        ttl: Duration,
        requester: &str,
        timeout: Duration,
    ) -> Result<JoinToken, ProposeError> {
        let secret: [u8; 16] = rand::random();
        let (token, now_unix_ms) = (TokenId(rand::random()), tidegate_util::unix_ms());
        let shared = &self.member_handle.shared;
        let mut join_token =
            JoinToken { ca_sha256: shared.tls.load().ca_sha256, token, secret, role, addresses: Vec::new() };
        let expires_unix_ms = now_unix_ms.saturating_add(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        let secret_sha256 = join_token.secret_sha256();
        let command = Command::CreateToken { token, secret_sha256, role, expires_unix_ms };
        if let Outcome::Refused(refusal) = self.propose(command, requester, timeout).await? {
            return Err(ProposeError::Invalid(tidegate_sync::cluster::stored_text_for_display(
                &refusal.to_string(),
            )));
        }
        join_token.addresses = shared.join_token_addresses();
        Ok(join_token)
    }

    /// Revokes a join token. Fails like [`Self::propose`].
    pub async fn revoke_join_token(
        &self,
        token: TokenId,
        requester: &str,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        self.propose(Command::RevokeToken { token }, requester, timeout).await
    }

    /// Permanently removes a member. Each node closes its connections to that member as soon as it applies
    /// the removal. Fails like [`Self::propose`].
    pub async fn remove_member(
        &self,
        node: NodeId,
        requester: &str,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        self.propose(Command::RemoveMember { node }, requester, timeout).await
    }

    /// Replaces the cluster's CA, and returns once certificates from the old CA are no longer trusted. This
    /// invalidates outstanding join tokens. All members must be connected.
    ///
    /// # Errors
    ///
    /// Fails on a witness, if this node is already changing the CA, if a member cannot store the new CA, or
    /// if there is no quorum. After [`ChangeCaError::OldCaNotRetired`], the new CA is active but the old one
    /// is still trusted.
    pub async fn change_ca(&self, requester: &str) -> Result<(), ChangeCaError> {
        ca_rotation::change_ca(&self.member_handle.shared, requester).await
    }

    /// Makes all members concurrently replace their keys and certificates, without dropping connections.
    /// Returns each member's ID, name and new expiry as Unix time in seconds, sorted by node ID.
    ///
    /// # Errors
    ///
    /// Fails on a witness, which may not make this request. No certificate is renewed in that case, not even
    /// the witness's own.
    pub async fn rotate_all_certificates(
        &self,
        requester: &str,
        timeout: Duration,
    ) -> Result<Vec<(NodeId, String, Result<u64, String>)>, ProposeError> {
        self.check_may_propose()?;
        Ok(fan_out::rotate_all_certificates(&self.member_handle.shared, requester, timeout).await)
    }

    /// Checks that this member may change the cluster state.
    ///
    /// # Errors
    ///
    /// On a witness, returns [`ProposeError::Witness`] with the names of the nodes to use instead.
    pub fn check_may_propose(&self) -> Result<(), ProposeError> {
        propose::check_may_propose(&self.member_handle.shared)
    }

    /// Returns the reason why the cluster has not reached the format `needed`, or `None` if it has.
    pub fn format_lag(&self, needed: Format) -> Option<FormatLag> {
        propose::format_lag(&self.member_handle.shared, needed)
    }

    /// Checks that the cluster's format permits changes, for a caller that acts before it proposes one.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::FormatTooOld`] below the format of the previous release.
    pub async fn check_format_permits_changes(&self) -> Result<(), ProposeError> {
        propose::require_format(&self.member_handle.shared, Format::PREVIOUS).await
    }

    /// Returns the sealer with which firewall nodes encrypt secrets that witnesses must not read. Returns
    /// `None` on a witness.
    pub fn secret_sealer(&self) -> Option<SecretSealer> {
        self.member_handle
            .shared
            .identity_directory
            .sealing_keys_pem()
            .ok()
            .and_then(|keys| SecretSealer::new(&keys).ok())
    }

    /// Returns the fingerprint of the active CA, without reading the disk. During a CA change, the new key is
    /// stored before the fingerprint changes.
    pub fn ca_sha256(&self) -> [u8; 32] {
        self.member_handle.shared.tls.load().ca_sha256
    }

    /// Reads the key of the active CA from disk, and derives the key for the cookies of SYN challenges, which
    /// is the same on all firewall nodes. Fails on a witness. The error is a message for the operator.
    pub fn syn_cookie_key(&self) -> Result<[u64; 2], String> {
        let ca_keys_pem: String =
            self.member_handle.shared.identity_directory.ca_keys_pem().map_err(|e| e.to_string())?;
        derive_syn_cookie_key(&ca_keys_pem).map_err(|e| e.to_string())
    }

    /// Installs the handler for requests from other members' daemons. Only the first call has an effect.
    pub fn set_request_handler(&self, handler: NodeRequestHandler) {
        let _ = self.member_handle.shared.request_handler.set(handler);
    }

    /// Sends a request to another member's daemon. The response must start before `timeout` elapses. Its body
    /// may then take any time, and is aborted if the connection breaks. The error is a message for the
    /// operator.
    pub async fn send_request(
        &self,
        node: NodeId,
        request: &NodeRequest,
        timeout: Duration,
    ) -> Result<IncomingResponse, String> {
        relay::send_request(&self.member_handle.shared, node, request, timeout).await
    }

    /// Starts session replication and heartbeats with the other members. A witness exchanges only heartbeats.
    /// Call this from a thread that is not niced, because the heartbeat thread inherits its priority.
    ///
    /// # Errors
    ///
    /// Fails if replication is already running, if the number of streams is invalid for this member's role,
    /// if the node ID exceeds 16 bits, or if a heartbeat socket or the heartbeat thread cannot be created.
    pub fn start_replication(
        &self,
        config: ReplicationTransportConfig,
        callbacks: TransportCallbacks,
    ) -> Result<ReplicationTransport, ReplicationStartError> {
        ReplicationTransport::start(&self.member_handle.shared, config, callbacks)
    }

    /// Transfers Raft leadership and continues as a follower. Returns true if this node was the leader and
    /// another member has taken over.
    pub async fn step_down(&self) -> bool {
        self.member_handle.transfer_leadership().await
    }

    /// Transfers Raft leadership if this node has it, and stops the member. On return, the store is released,
    /// unless the Raft thread has failed to exit within 10 s.
    pub async fn shutdown(self) {
        self.member_handle.shutdown().await;
    }
}
