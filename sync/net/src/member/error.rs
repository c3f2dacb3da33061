//! Errors returned by the cluster handle, and this node's membership state.

use super::format_lag::FormatLag;
use std::path::PathBuf;
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, ProposalRefusal, RequestId, TokenError};

/// An error from creating, joining or opening a cluster.
#[derive(Debug, thiserror::Error)]
pub enum MemberOpenError {
    /// The directory already contains a member identity.
    #[error(
        "{} already holds a member identity (node {node_name} of cluster {cluster_name}). To create or join another \
         cluster, first remove this node from cluster {cluster_name} and move that directory aside", path.display()
    )]
    AlreadyMember {
        path: PathBuf,
        /// The cluster's name.
        cluster_name: String,
        /// The node's name.
        node_name: String,
    },
    /// The directory contains no member identity.
    #[error(
        "{} holds no member identity: run `tidegate cluster init` or `tidegate cluster join` first",
        .0.display()
    )]
    NoIdentity(PathBuf),
    /// The identity, a key or a certificate cannot be used.
    #[error("{0}")]
    Identity(String),
    /// The Raft store cannot be opened or is damaged.
    #[error("{0}")]
    Store(String),
    /// The Raft store is not the one that this member joined with.
    #[error(
        "the Raft store in {} is not the one this node joined with (it was wiped or replaced). Remove this \
         node by running `tidegate cluster remove` on another node. Then move that directory aside, copy any \
         `services*` files into a new one, and join again", .0.display()
    )]
    WipedStore(PathBuf),
    /// A socket cannot be bound to the address.
    #[error("cannot listen on {address}: {message}")]
    Listen {
        address: std::net::SocketAddr,
        /// The error from the operating system.
        message: String,
    },
    /// A name or address is invalid, or the member's role does not match the join token.
    #[error("{0}")]
    Invalid(String),
    /// The join token is malformed.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The cluster refused the node.
    #[error("{}", tidegate_sync::cluster::stored_text_for_display(&.0.to_string()))]
    Refused(ProposalRefusal),
    /// The contacted member refused the join request because it is invalid or the versions are incompatible.
    #[error("{address} refused the join request: {message}")]
    JoinRefused {
        /// The address of the contacted member.
        address: std::net::SocketAddr,
        message: String,
    },
    /// No member admitted the node.
    #[error(
        "could not join the cluster{}:{}",
        .waited.map(|w| format!(" within {} s", w.as_secs())).unwrap_or_default(),
        format_errors(.last_errors)
    )]
    JoinFailed {
        /// How long the node kept trying, or `None` if it gave up early because retrying would not help.
        waited: Option<Duration>,
        /// Each address that was tried, with its last error.
        last_errors: Vec<(std::net::SocketAddr, String)>,
    },
}

fn format_errors(last_errors: &[(std::net::SocketAddr, String)]) -> String {
    last_errors.iter().map(|(address, reason)| format!("\n  {address}: {reason}")).collect()
}

/// An error that prevented a proposal from returning an outcome.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// No leader accepted the proposal, so it will not take effect.
    #[error("{0}. Nothing was changed, and forwarding continues with the last agreed policy")]
    NoQuorum(String),
    /// The proposal may or may not take effect.
    #[error(
        "the outcome is unknown: the cluster did not acknowledge the change (request {id}) within {} s. \
         Check whether the change took effect before you try again", .waited.as_secs()
    )]
    OutcomeUnknown {
        /// The request ID under which the cluster records the outcome.
        id: RequestId,
        /// How long this node waited for the outcome.
        waited: Duration,
    },
    /// The proposal was rejected as invalid, or the cluster refused to create a join token.
    #[error("{0}")]
    Invalid(String),
    /// This node is a witness, which may only propose changes to its own certificate and addresses.
    #[error(
        "this node is a witness, which only votes and cannot make changes\n  help: run the command on {firewall_nodes}"
    )]
    Witness {
        /// The names of the nodes that can propose changes.
        firewall_nodes: String,
    },
    /// This node no longer takes part in Raft.
    #[error("{0}")]
    NotParticipating(MembershipState),
    #[error(
        "a change needs cluster format version {}, but the cluster still uses version {}; nothing was changed\n  {}\n  help: {}",
        .0.needed, .0.current, .0.cause(), .0.remedy()
    )]
    FormatTooOld(FormatLag),
}

impl ProposeError {
    /// Returns the message without "Nothing was changed", for callers that have already changed something.
    pub(crate) fn reason(&self) -> String {
        match self {
            ProposeError::NoQuorum(reason) => reason.clone(),
            other => other.to_string(),
        }
    }
}

/// An error from a linearizable read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LinearizableReadError {
    /// No leader confirmed that the local state is up to date.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// This node no longer takes part in Raft.
    #[error("{0}")]
    NotParticipating(MembershipState),
}

/// An error from renewing this node's certificate.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CertificateRenewalError {
    /// No firewall node signed the certificate request.
    #[error("no new certificate could be issued: {0}")]
    NotSigned(String),
    /// This node's current certificate is not valid yet, and could not be reissued with an earlier start
    /// time.
    #[error("{0}")]
    NotYetValid(String),
    /// A key could not be generated, or the credentials could not be read or written.
    #[error("{0}")]
    Identity(String),
    /// This node can no longer make changes, for example because it was removed.
    #[error("the certificate was not renewed: {0}")]
    NotAMember(ProposeError),
    /// This node uses the new certificate, but the cluster did not confirm that it recorded the certificate.
    #[error(
        "this node has a new certificate, but the cluster did not confirm that it registered the \
         certificate ({}). Run `tidegate cluster rotate` again",
        .0.reason()
    )]
    NotRecorded(ProposeError),
}

/// An error from changing the cluster's CA.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeCaError {
    /// The new CA could not be created or stored on this node, the member list could not be read with quorum,
    /// or the cluster refused the change.
    #[error("cannot change the cluster's CA: {0}")]
    Identity(String),
    /// A member did not store the new CA.
    #[error("cannot change the cluster's CA, because node {member} could not store the new CA: {reason}")]
    NotStaged {
        /// The member's name.
        member: String,
        reason: String,
    },
    /// The proposal to change the CA failed.
    #[error("cannot change the cluster's CA: {0}")]
    ProposalFailed(#[from] ProposeError),
    /// This node is already changing the CA.
    #[error(
        "this node is already changing the cluster's CA: wait up to two minutes for that change to finish"
    )]
    InProgress,
    /// The new CA is active, but the old CA is still trusted.
    #[error(
        "the new CA is in use, but the old CA is still trusted, probably because the cluster has lost \
         quorum. The old CA will be retired automatically once the cluster has quorum"
    )]
    OldCaNotRetired,
}

/// This node's membership state in the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipState {
    Member,
    /// The node was permanently removed.
    Removed {
        /// The peer that reported the removal, or `None` if the node learned of it from its own Raft log.
        reported_by: Option<NodeId>,
    },
    /// The cluster was recovered without this node.
    Fenced {
        /// The generation that this node belongs to.
        own_generation: u32,
        /// The cluster's current generation.
        cluster_generation: u32,
    },
    /// The Raft store failed. The node keeps forwarding, but no longer takes part in Raft.
    StoreFailed {
        /// A description of the failure and how to fix it.
        message: String,
        /// True if the store works, but lacks changes that it once had.
        has_lost_changes: bool,
    },
}

impl MembershipState {
    /// Returns true unless the node was removed or fenced. A node whose store failed is still a member.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self, MembershipState::Member | MembershipState::StoreFailed { .. })
    }
}

impl std::fmt::Display for MembershipState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MembershipState::Member => f.write_str("member"),
            MembershipState::Removed { .. } => f.write_str(
                "this node was removed from the cluster and denies all traffic. Move its cluster directory \
                 aside, copy any `services*` files into a new one, and join again with a new token",
            ),
            MembershipState::Fenced { own_generation, cluster_generation } => write!(
                f,
                "this node is fenced (excluded) and denies all traffic, because `tidegate cluster recover` \
                 rebuilt the cluster without it (recovery generation {cluster_generation}; this node has {own_generation}). Move \
                 this node's cluster directory aside, copy any `services*` files into a new one, and join again \
                 with a new token"
            ),
            MembershipState::StoreFailed { message, .. } => {
                write!(f, "Raft has stopped on this node: {message}")
            }
        }
    }
}

/// An error from a forced cluster recovery.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A witness has no CA key, so it cannot recover the cluster.
    #[error(
        "cannot recover the cluster from a witness, which has no CA key: run the command on a firewall node"
    )]
    Witness,
    /// This node is not listed as a member in its own cluster state.
    #[error(
        "cannot recover the cluster from this node: the node is not listed as a member in its own copy of \
         the cluster state"
    )]
    NotMember,
    /// The directory or the store cannot be used.
    #[error(transparent)]
    Open(#[from] MemberOpenError),
}
