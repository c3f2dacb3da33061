//! Implements `cluster init`, `join` and `recover`, which make this node a cluster member.

use super::MemberStarter;
use super::secrets::encrypt_policy_secrets_with_key;
use crate::core::NodeCore;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tidegate_policy::peer_records::with_founding_records;
use tidegate_sync::cluster::PolicyLog;
use tidegate_sync::cluster::{JoinToken, Role, TokenError};
use tidegate_sync_net::cluster::{
    CreateOptions, JoinOptions, LocalClusterMember, MemberOpenError, RecoverError,
};

/// Total timeout for joining, across all addresses in the token.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the stopped member's listen addresses to become free. `MEMBER_REOPEN_RETRY_INTERVAL` is the retry
/// interval.
const MEMBER_REOPEN_TIMEOUT: Duration = Duration::from_secs(10);
const MEMBER_REOPEN_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Parameters for creating or joining a cluster.
#[derive(Clone, Debug)]
pub(crate) struct CreateOrJoinParams {
    pub node_name: String,
    /// Addresses at which other members reach this node.
    pub advertised_addresses: Vec<SocketAddr>,
    /// The operator who made the request.
    pub requested_by: String,
}

/// Error text for a policy that uses an interface's own address for NAT.
pub(crate) const INTERFACE_ADDRESS_NAT_ERROR: &str = "the policy uses an interface's own address for NAT, but that \
    address cannot fail over in a cluster";

/// An error from creating, joining or recovering a cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterSetupError {
    #[error(
        "this node is a member of cluster {0}, and the token belongs to another cluster, even if that has \
         the same name, or is older than the current CA\n  help: if the machine that made the token was \
         reinstalled, stop its daemon, rename its `cluster.directory`, and follow \"Replace a node\" in \
         docs/operating/cluster.md. To move this node instead, see \"Rejoin a member\" there"
    )]
    TokenOfOtherCluster(String),
    #[error(
        "this node is already a member of cluster {cluster}, as node {node}\n  help: to leave the cluster, \
         run `tidegate cluster remove {node}`, stop the daemon, and rename the directory {directory}. Copy its \
         `services*` files into a new one, so that the node stays closed"
    )]
    AlreadyMember {
        cluster: String,
        node: String,
        /// The directory that contains the member's identity.
        directory: String,
    },
    #[error(
        "this node is not in a cluster\n  help: create one with `tidegate cluster init`, or join one with \
         `tidegate cluster join TOKEN`"
    )]
    NotMember,
    /// A witness cannot create a cluster.
    #[error(
        "a witness cannot create a cluster: it holds no policy and no CA key\n  help: run `tidegate cluster \
         init` on a forwarding node, then join this witness to that cluster"
    )]
    WitnessCannotCreate,
    /// The active policy uses an interface's own address for NAT, which clusters do not support.
    #[error(
        "{INTERFACE_ADDRESS_NAT_ERROR}\n  \
         help: make the address a virtual address of a [[group]]. In source NAT, change `address = \
         \"interface\"` to `address = \"group\"`. In destination NAT, set `destination` to the virtual \
         address"
    )]
    InterfaceNatUnsupported,
    /// The join token is for a different role than the configured one.
    #[error(
        "the join token is for a {token_role}, but this daemon is configured as a {configured_role}\n  help: create a token \
         with `tidegate cluster token create --role {configured_role}`, or change `role` under [node]"
    )]
    RoleMismatch {
        /// The role in the token.
        token_role: &'static str,
        /// The role in the configuration.
        configured_role: &'static str,
    },
    /// Contains a description of the lists and blocks.
    #[error(
        "joining would discard this node's {0}; nothing was changed, and the token is still valid\n  help: if \
         the cluster is new, create it on this node instead with `tidegate cluster init`, and join the other nodes to \
         it. Otherwise, make sure that the cluster has these entries, and pass `--yes` (`discard_lists` in the API)"
    )]
    WouldDiscardLists(String),
    #[error("cannot keep a copy of this node's lists and blocks, so it has not joined: {0}")]
    ListsNotCopied(String),
    /// The join token cannot be parsed.
    #[error("{0}")]
    InvalidToken(#[from] TokenError),
    /// The member could not be created or started.
    #[error("{0}")]
    OpenFailed(#[from] MemberOpenError),
    /// Recovery was refused because the cluster has quorum. Contains the names of the other members.
    #[error(
        "recovery was refused, because the cluster still has a quorum. Recovery would remove all other \
         members ({0})\n  \
         help: remove individual members with `tidegate cluster remove`; use recovery only when the other \
         members are permanently lost"
    )]
    HasQuorum(String),
    #[error("{0}")]
    RecoveryFailed(#[from] RecoverError),
}

impl MemberStarter {
    /// Creates a cluster with this node as its only member. The active policy becomes revision 1.
    pub(crate) async fn init_cluster(
        &self,
        core: &NodeCore,
        name: String,
        params: CreateOrJoinParams,
    ) -> Result<LocalClusterMember, ClusterSetupError> {
        // The policy must not change between checking it and creating the cluster.
        let _reload_guard = core.policy_reload_lock.lock().await;
        Self::ensure_standalone(core)?;
        if core.config.role == Role::Witness {
            return Err(ClusterSetupError::WitnessCannotCreate);
        }
        let active_policy = core.policy.active_policy();
        let nat = active_policy.as_ref().and_then(|p| p.policy.nat_rules());
        if nat.is_some_and(|nat| nat.uses_interface_addresses()) {
            return Err(ClusterSetupError::InterfaceNatUnsupported);
        }
        let policy = active_policy.map(|p| {
            let text = p.policy.source_text();
            // Without records, the peers count as added by commands, so no deployment deletes them unasked.
            let recorded = with_founding_records(text).filter(|it| it.len() <= PolicyLog::POLICY_BYTES_MAX);
            recorded.map_or_else(|| text.clone(), Into::into)
        });
        let CreateOrJoinParams { node_name, advertised_addresses, requested_by } = params;
        let options = CreateOptions {
            name,
            node_name,
            addresses: advertised_addresses,
            policy,
            seal_secrets: encrypt_policy_secrets_with_key,
            requesting_user: requested_by,
        };
        let cluster = self.create_cluster(&core.config.cluster.state_directory, options).await?;
        core.membership.set_cluster(Some(cluster.clone()));
        Ok(cluster)
    }

    /// Joins the cluster that issued `token`. A node that has list entries or permanent blocks needs
    /// `may_discard_lists`. Also returns the file that holds what was discarded.
    pub(crate) async fn join_by_token(
        &self,
        core: &NodeCore,
        token: &str,
        params: CreateOrJoinParams,
        may_discard_lists: bool,
    ) -> Result<(LocalClusterMember, Option<PathBuf>), ClusterSetupError> {
        let _reload_guard = core.policy_reload_lock.lock().await;
        if let (Some(cluster), Ok(token)) = (core.membership.cluster(), JoinToken::parse(token))
            && token.ca_sha256 != cluster.ca_sha256()
        {
            return Err(ClusterSetupError::TokenOfOtherCluster(cluster.cluster_id_and_name().1.to_owned()));
        }
        Self::ensure_standalone(core)?;
        let token = JoinToken::parse(token)?;
        let configured_role = core.config.role;
        if token.role != configured_role {
            return Err(ClusterSetupError::RoleMismatch {
                token_role: token.role.into_str(),
                configured_role: configured_role.into_str(),
            });
        }
        if let Some(entries) = core.address_lists.describe_lasting_entries().filter(|_| !may_discard_lists) {
            return Err(ClusterSetupError::WouldDiscardLists(entries));
        }
        // The copy must exist first, because a member discards its local lists when it starts after a crash.
        let copy = core.address_lists.save_copy_before_join().map_err(ClusterSetupError::ListsNotCopied)?;
        // `requested_by` is not needed, because the node that issued the token recorded the operator then.
        let CreateOrJoinParams { node_name, advertised_addresses, requested_by: _ } = params;
        let join = JoinOptions {
            token,
            node_name,
            addresses: advertised_addresses,
            role: configured_role,
            timeout: JOIN_TIMEOUT,
        };
        let cluster = self.join(&core.config.cluster.state_directory, join).await?;
        // Entries may have been added during the join.
        let copy: Option<PathBuf> = core.address_lists.save_copy_before_join().ok().flatten().or(copy);
        for prefix in core.address_lists.discard_standalone_blocks() {
            tracing::warn!(
                "the block of {prefix} was discarded when this node joined the cluster; run `tidegate block` \
                 again to block it on all nodes"
            );
        }
        // After a restart, saved blocks would become the cluster's. A failed save is repeated and reported.
        drop(core.address_lists.save(JOIN_TIMEOUT).await);
        core.membership.set_cluster(Some(cluster.clone()));
        Ok((cluster, copy))
    }

    /// Returns the cluster if recovery is allowed, which requires a forwarding node without quorum.
    pub(crate) fn check_recovery_allowed(core: &NodeCore) -> Result<LocalClusterMember, ClusterSetupError> {
        let cluster = core.membership.cluster().ok_or(ClusterSetupError::NotMember)?;
        let health = cluster.health();
        if health.role == Role::Witness {
            return Err(ClusterSetupError::RecoveryFailed(RecoverError::Witness));
        }
        if health.has_quorum {
            let others: Vec<_> = health.peers.iter().map(|p| p.name.clone()).collect();
            let others = if others.is_empty() { "currently none".to_owned() } else { others.join(", ") };
            return Err(ClusterSetupError::HasQuorum(others));
        }
        Ok(cluster)
    }

    /// Starts a new generation of the cluster with this node as its only member. Forwarding continues in the
    /// meantime. Returns the reopened cluster and the new generation number.
    pub(crate) async fn recover_as_sole_member(
        &self,
        core: &NodeCore,
        requested_by: &str,
    ) -> Result<(LocalClusterMember, u32), ClusterSetupError> {
        let _reload_guard = core.policy_reload_lock.lock().await;
        let old = Self::check_recovery_allowed(core)?;
        old.shutdown().await;
        let recovered = Self::start_new_cluster_generation(core, requested_by).await;
        // Restart the stopped member even if recovery failed, in which case it runs unchanged. Until then,
        // the node keeps its old membership and the engines keep their policy.
        let cluster = self.reopen_member(core).await?;
        core.membership.set_cluster(Some(cluster.clone()));
        Ok((cluster, recovered?))
    }

    async fn start_new_cluster_generation(core: &NodeCore, requested_by: &str) -> Result<u32, RecoverError> {
        let deadline = Instant::now() + MEMBER_REOPEN_TIMEOUT;
        loop {
            let (directory, requested_by) =
                (core.config.cluster.state_directory.clone(), requested_by.to_owned());
            let listen = core.config.cluster.listen_addresses.clone();
            let recover =
                move || LocalClusterMember::recover_as_sole_member(&directory, &listen, &requested_by);
            let recovered = tokio::task::spawn_blocking(recover).await;
            match recovered.unwrap_or_else(|e| Err(MemberOpenError::Store(e.to_string()).into())) {
                Err(RecoverError::Open(MemberOpenError::Listen { .. })) if Instant::now() < deadline => {
                    tokio::time::sleep(MEMBER_REOPEN_RETRY_INTERVAL).await
                }
                recovered => return recovered,
            }
        }
    }

    async fn reopen_member(&self, core: &NodeCore) -> Result<LocalClusterMember, ClusterSetupError> {
        let deadline = Instant::now() + MEMBER_REOPEN_TIMEOUT;
        loop {
            match self.start_stored_member(&core.config.cluster.state_directory).await {
                Err(MemberOpenError::Listen { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(MEMBER_REOPEN_RETRY_INTERVAL).await
                }
                opened => return opened?.ok_or(ClusterSetupError::NotMember),
            }
        }
    }

    fn ensure_standalone(core: &NodeCore) -> Result<(), ClusterSetupError> {
        match core.membership.cluster() {
            None => Ok(()),
            Some(cluster) => Err(ClusterSetupError::AlreadyMember {
                cluster: cluster.cluster_id_and_name().1.to_owned(),
                node: cluster.local_node_name().to_owned(),
                directory: core.config.cluster.state_directory.display().to_string(),
            }),
        }
    }
}
