//! Implements `cluster init`, `join` and `recover`, which make this node a cluster member.

use super::MemberStarter;
use super::secrets::sealed_by;
use crate::parts::core::NodeCore;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{JoinToken, Role, TokenError};
use tidegate_sync_net::cluster::{Cluster, FoundingOptions, Join, MemberOpenError, RecoverError};

/// Total timeout for joining, across all addresses in the token.
const JOIN_MAX: Duration = Duration::from_secs(60);
/// Maximum wait for the stopped member's listen addresses to become free. `REOPEN_PAUSE` is the retry
/// interval.
const REOPEN_MAX: Duration = Duration::from_secs(10);
const REOPEN_PAUSE: Duration = Duration::from_millis(50);

/// Parameters for creating or joining a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Forming {
    pub node: String,
    /// Addresses at which other members reach this node.
    pub addresses: Vec<SocketAddr>,
    /// The operator who made the request.
    pub by: String,
}

/// Error text for a policy that uses an interface's own address for NAT.
pub(crate) const NOT_IN_A_CLUSTER: &str = "the policy uses an interface's own address for NAT, but that \
    address cannot fail over in a cluster";

/// An error from creating, joining or recovering a cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormError {
    #[error(
        "this node is already a member of cluster {cluster}, as node {node}\n  help: to leave the cluster, \
         run `tidegate cluster remove {node}`, stop the daemon, and rename the directory {directory}"
    )]
    Member {
        cluster: String,
        node: String,
        /// The directory that contains the member's identity.
        directory: String,
    },
    #[error(
        "this node is not in a cluster\n  help: create one with `tidegate cluster init`, or join one with \
         `tidegate cluster join TOKEN`"
    )]
    NoMember,
    /// A witness cannot create a cluster.
    #[error(
        "a witness cannot create a cluster: it holds no policy and no CA key\n  help: run `tidegate cluster \
         init` on a forwarding node, then join this witness to that cluster"
    )]
    WitnessFounds,
    /// The active policy uses an interface's own address for NAT, which clusters do not support.
    #[error(
        "{NOT_IN_A_CLUSTER}\n  \
         help: make the address a virtual address of a [[group]]. In source NAT, change `address = \
         \"interface\"` to `address = \"group\"`. In destination NAT, set `destination` to the virtual \
         address"
    )]
    SharesInterfaces,
    /// The join token is for a different role than the configured one.
    #[error(
        "the join token is for a {token}, but this daemon is configured as a {own}\n  help: create a token \
         with `tidegate cluster token create --role {own}`, or change `role` under [node]"
    )]
    Role {
        /// The role in the token.
        token: &'static str,
        /// The role in the configuration.
        own: &'static str,
    },
    /// The join token cannot be parsed.
    #[error("{0}")]
    Token(#[from] TokenError),
    /// The member could not be created or started.
    #[error("{0}")]
    Open(#[from] MemberOpenError),
    /// Recovery was refused because the cluster has quorum. Contains the names of the other members.
    #[error(
        "recovery was refused, because the cluster still has a quorum. Recovery would remove all other \
         members ({0})\n  \
         help: remove individual members with `tidegate cluster remove`; use recovery only when the other \
         members are permanently lost"
    )]
    HasQuorum(String),
    #[error("{0}")]
    Recover(#[from] RecoverError),
}

impl MemberStarter {
    /// Creates a cluster with this node as its only member. The active policy becomes revision 1.
    pub(crate) async fn init(
        &self,
        core: &NodeCore,
        name: String,
        forming: Forming,
    ) -> Result<Cluster, FormError> {
        // The policy must not change between checking it and creating the cluster.
        let _one_at_a_time = core.reloading.lock().await;
        Self::must_be_none(core)?;
        if core.config.role == Role::Witness {
            return Err(FormError::WitnessFounds);
        }
        let in_force = core.policy.current();
        let nat = in_force.as_ref().and_then(|p| p.policy.nat());
        if nat.is_some_and(|nat| nat.shares_interfaces()) {
            return Err(FormError::SharesInterfaces);
        }
        let policy = in_force.map(|p| p.policy.source_text().clone());
        let Forming { node, addresses, by } = forming;
        let found = FoundingOptions { name, node, addresses, policy, seal: sealed_by, by };
        let cluster = self.found(&core.config.cluster.directory, found).await?;
        core.membership.take(Some(cluster.clone()));
        Ok(cluster)
    }

    /// Joins the cluster that issued `token`.
    pub(crate) async fn join_by_token(
        &self,
        core: &NodeCore,
        token: &str,
        forming: Forming,
    ) -> Result<Cluster, FormError> {
        let _one_at_a_time = core.reloading.lock().await;
        Self::must_be_none(core)?;
        let token = JoinToken::parse(token)?;
        let own = core.config.role;
        if token.role != own {
            return Err(FormError::Role { token: token.role.name(), own: own.name() });
        }
        // `by` is not needed, because the node that issued the token recorded the operator then.
        let Forming { node, addresses, by: _ } = forming;
        let join = Join { token, node, addresses, role: own, timeout: JOIN_MAX };
        let cluster = self.join(&core.config.cluster.directory, join).await?;
        core.membership.take(Some(cluster.clone()));
        Ok(cluster)
    }

    /// Returns the cluster if recovery is allowed, which requires a forwarding node without quorum.
    pub(crate) fn may_recover(core: &NodeCore) -> Result<Cluster, FormError> {
        let cluster = core.membership.cluster().ok_or(FormError::NoMember)?;
        let health = cluster.health();
        if health.role == Role::Witness {
            return Err(FormError::Recover(RecoverError::Witness));
        }
        if health.quorum {
            let others: Vec<_> = health.peers.iter().map(|p| p.name.clone()).collect();
            let others = if others.is_empty() { "currently none".to_owned() } else { others.join(", ") };
            return Err(FormError::HasQuorum(others));
        }
        Ok(cluster)
    }

    /// Starts a new generation of the cluster with this node as its only member. Forwarding continues in the
    /// meantime. Returns the reopened cluster and the new generation number.
    pub(crate) async fn recover(&self, core: &NodeCore, by: &str) -> Result<(Cluster, u32), FormError> {
        let _one_at_a_time = core.reloading.lock().await;
        let old = Self::may_recover(core)?;
        old.shutdown().await;
        let recovered = Self::start_generation(core, by).await;
        // Restart the stopped member even if recovery failed, in which case it runs unchanged. Until then,
        // the node keeps its old membership and the engines keep their policy.
        let cluster = self.open_again(core).await?;
        core.membership.take(Some(cluster.clone()));
        Ok((cluster, recovered?))
    }

    async fn start_generation(core: &NodeCore, by: &str) -> Result<u32, RecoverError> {
        let end = Instant::now() + REOPEN_MAX;
        loop {
            let (directory, by) = (core.config.cluster.directory.clone(), by.to_owned());
            let listen = core.config.cluster.listen.clone();
            let recover = move || Cluster::recover(&directory, &listen, &by);
            let recovered = tokio::task::spawn_blocking(recover).await;
            match recovered.unwrap_or_else(|e| Err(MemberOpenError::Store(e.to_string()).into())) {
                Err(RecoverError::Open(MemberOpenError::Listen { .. })) if Instant::now() < end => {
                    tokio::time::sleep(REOPEN_PAUSE).await
                }
                recovered => return recovered,
            }
        }
    }

    async fn open_again(&self, core: &NodeCore) -> Result<Cluster, FormError> {
        let end = Instant::now() + REOPEN_MAX;
        loop {
            match self.open(&core.config.cluster.directory).await {
                Err(MemberOpenError::Listen { .. }) if Instant::now() < end => {
                    tokio::time::sleep(REOPEN_PAUSE).await
                }
                opened => return opened?.ok_or(FormError::NoMember),
            }
        }
    }

    fn must_be_none(core: &NodeCore) -> Result<(), FormError> {
        match core.membership.cluster() {
            None => Ok(()),
            Some(cluster) => Err(FormError::Member {
                cluster: cluster.cluster().1.to_owned(),
                node: cluster.name().to_owned(),
                directory: core.config.cluster.directory.display().to_string(),
            }),
        }
    }
}
