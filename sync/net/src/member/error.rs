//! Why a call of the cluster handle failed.

use std::path::PathBuf;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterId, NodeId, ProposalRefusal, RequestId, TokenError};

/// Why a cluster could not be founded, joined or opened.
#[derive(Debug, thiserror::Error)]
pub enum MemberOpenError {
    /// There is an identity already.
    #[error(
        "{} already holds a member identity (node {node} of cluster {cluster}). To create or join another \
         cluster, first remove this node from cluster {cluster} and move that directory aside", path.display()
    )]
    Member {
        /// The directory.
        path: PathBuf,
        /// The cluster's name.
        cluster: String,
        /// The node's name.
        node: String,
    },
    /// There is no identity.
    #[error(
        "{} holds no member identity: run `tidegate cluster init` or `tidegate cluster join` first",
        .0.display()
    )]
    NoMember(PathBuf),
    /// The identity, a key or a certificate cannot be used.
    #[error("{0}")]
    Identity(String),
    /// The Raft store cannot be opened or is damaged.
    #[error("{0}")]
    Store(String),
    /// The Raft store is not the one that this member joined with.
    #[error(
        "the Raft store in {} is not the one this node joined with (it was wiped or replaced). Remove this \
         node by running `tidegate cluster remove` on another node. Then move that directory aside and join \
         again", .0.display()
    )]
    WipedStore(PathBuf),
    /// No socket on that address.
    #[error("cannot listen on {address}: {message}")]
    Listen {
        /// The address.
        address: std::net::SocketAddr,
        /// What the system said.
        message: String,
    },
    /// A name or address that a member cannot have.
    #[error("{0}")]
    Invalid(String),
    /// The token is none.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The cluster refused the node.
    #[error("{}", tidegate_sync::cluster::display_text(&.0.to_string()))]
    Refused(ProposalRefusal),
    /// The member that was asked refused before anything was committed.
    #[error("{address} refused the join request: {message}")]
    JoinRefused {
        /// The address of that member.
        address: std::net::SocketAddr,
        /// Why.
        message: String,
    },
    /// Nobody let the node in; each address with what became of it.
    #[error(
        "could not join the cluster{}:{}",
        .within.map(|w| format!(" within {} s", w.as_secs())).unwrap_or_default(),
        lines(.tried)
    )]
    Join {
        /// How long it was tried; `None`: it was given up, because waiting does not help.
        within: Option<Duration>,
        /// Addresses, and the last error of each.
        tried: Vec<(std::net::SocketAddr, String)>,
    },
}

fn lines(tried: &[(std::net::SocketAddr, String)]) -> String {
    tried.iter().map(|(address, why)| format!("\n  {address}: {why}")).collect()
}

/// Why a proposal was not answered.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// No leader took it; it will not take effect.
    #[error("{0}. Nothing was changed, and forwarding continues with the last agreed policy")]
    NoQuorum(String),
    /// The proposal may or may not take effect.
    #[error(
        "the outcome is unknown: the cluster did not acknowledge the change (request {id}) within {} s. \
         Check whether the change took effect before you try again", .within.as_secs()
    )]
    OutcomeUnknown {
        /// The proposal's id, under which its answer is kept.
        id: RequestId,
        /// How long an answer was waited for.
        within: Duration,
    },
    /// The leader cannot take it as it is.
    #[error("{0}")]
    Invalid(String),
    /// A witness changes nothing.
    #[error(
        "this node is a witness, which only votes and cannot make changes\n  help: run the command on {ask}"
    )]
    Witness {
        /// Names of the nodes that can.
        ask: String,
    },
    /// This node takes no part any more.
    #[error("{0}")]
    Standing(MembershipState),
}

impl ProposeError {
    /// Returns the message without "Nothing was changed", for callers that have already changed something.
    pub(crate) fn reason(&self) -> String {
        match self {
            ProposeError::NoQuorum(why) => why.clone(),
            other => other.to_string(),
        }
    }
}

/// Why a read was not answered.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed that the copy is the newest.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// This node takes no part any more.
    #[error("{0}")]
    Standing(MembershipState),
}

/// Why a certificate was not renewed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RotateError {
    /// No full member signed it.
    #[error("no new certificate could be issued: {0}")]
    NotSigned(String),
    /// It is good from later on, and nobody changed that.
    #[error("{0}")]
    NotYetGood(String),
    /// The certificate could not be written.
    #[error("{0}")]
    Identity(String),
    /// This node can no longer make changes, for example because it was removed.
    #[error("the certificate was not renewed: {0}")]
    NotAMember(ProposeError),
    /// It is in use here, but the cluster did not take note of it.
    #[error(
        "this node has a new certificate, but the cluster did not confirm that it registered the \
         certificate ({}). Run `tidegate cluster rotate` again",
        .0.reason()
    )]
    NotRecorded(ProposeError),
}

/// Why the cluster's CA was not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeCaError {
    /// The new one could not be made or kept here.
    #[error("cannot change the cluster's CA: {0}")]
    Identity(String),
    /// A member does not hold the new one.
    #[error("cannot change the cluster's CA, because node {member} could not store the new CA: {why}")]
    NotHeld {
        /// The member's name.
        member: String,
        /// Why not.
        why: String,
    },
    /// It was not agreed on.
    #[error("cannot change the cluster's CA: {0}")]
    NotAgreed(#[from] ProposeError),
    /// This node is at it already.
    #[error(
        "this node is already changing the cluster's CA: wait up to two minutes for that change to finish"
    )]
    UnderWay,
    /// It is in use, and the old one is as well.
    #[error(
        "the new CA is in use, but the old CA is still trusted, probably because the cluster has lost \
         quorum. The old CA will be retired automatically once the cluster has quorum"
    )]
    OldStays,
}

/// What this node is to the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipState {
    /// A member.
    Member,
    /// The node was removed for good.
    Removed {
        /// Who said so; `None`: its own copy of the log.
        told_by: Option<NodeId>,
    },
    /// The cluster was recovered without it.
    Fenced {
        /// The generation that it belongs to.
        own: u32,
        /// The cluster's generation now.
        now: u32,
    },
    /// Its store failed; it forwards on, but takes no part in decisions.
    StoreFailed {
        /// What failed, and what to do.
        message: String,
    },
}

impl MembershipState {
    /// Whether it takes part in the cluster at all: a failed store does not end that.
    pub(crate) fn takes_part(&self) -> bool {
        matches!(self, MembershipState::Member | MembershipState::StoreFailed { .. })
    }
}

impl std::fmt::Display for MembershipState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MembershipState::Member => f.write_str("member"),
            MembershipState::Removed { .. } => f.write_str(
                "this node was removed from the cluster and denies all traffic. Move its cluster directory \
                 aside and join again with a new token",
            ),
            MembershipState::Fenced { own, now } => write!(
                f,
                "this node is fenced (excluded) and denies all traffic, because `tidegate cluster recover` \
                 rebuilt the cluster without it (recovery generation {now}; this node has {own}). Move \
                 this node's cluster directory aside and join again with a new token"
            ),
            MembershipState::StoreFailed { message } => write!(f, "Raft has stopped on this node: {message}"),
        }
    }
}

/// Why a recovery was refused.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A witness cannot carry a cluster.
    #[error(
        "cannot recover the cluster from a witness, which has no CA key: run the command on a firewall node"
    )]
    Witness,
    /// This node is no member.
    #[error(
        "cannot recover the cluster from this node: the node is not listed as a member in its own copy of \
         the cluster state"
    )]
    NotMember,
    /// The directory or the store cannot be used.
    #[error(transparent)]
    Open(#[from] MemberOpenError),
    /// The cluster is another one.
    #[error("cluster {0} was expected")]
    Cluster(ClusterId),
}
