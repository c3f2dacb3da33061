//! The outcomes of proposals.

use super::ids::{NodeId, TokenId};
use super::lists::ListLimitError;
use serde::{Deserialize, Serialize};

/// The result of applying a proposal. It is identical on every member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    /// The node was admitted, or had already been admitted with the same token and key.
    Admitted {
        node: NodeId,
    },
    /// A policy command succeeded.
    ActiveRevision {
        /// The active revision after the command.
        number: u32,
        /// True if the policy was already in the requested state, so nothing changed.
        unchanged: bool,
    },
    /// The proposal was refused, and the requested change was not made.
    Refused(ProposalRefusal),
}

/// The reason why a proposal was refused.
///
/// These texts are stored in the replicated audit log and must not change; see `super::display_text`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ProposalRefusal {
    /// The token does not exist or was revoked.
    #[error(
        "the join token is not known to this cluster: create a new one with `tidegate cluster token create`"
    )]
    UnknownToken,
    #[error(
        "the join token's secret is wrong: copy the token whole, or create a new one with `tidegate cluster token create`"
    )]
    WrongSecret,
    #[error("the join token has expired: create a new one with `tidegate cluster token create`")]
    TokenExpired,
    /// Another node has already used the token.
    #[error(
        "the join token was used already, by node {by} ({name}): create a new one with `tidegate cluster token create`"
    )]
    TokenUsed { by: NodeId, name: String },
    #[error("a join token {0} exists already")]
    TokenExists(TokenId),
    /// Another member already has the requested name.
    #[error("node {by} is called {name} already: choose another name, or remove that node first")]
    NameTaken { name: String, by: NodeId },
    /// The membership changed after the proposal was made. For a join, the proposed ID is no longer the next
    /// free one. A CA change or a format upgrade is also refused with this variant if a member is not known
    /// to be ready for it.
    #[error("another node joined at the same moment; try again")]
    MembershipChanged {
        /// The next free node ID.
        next_free_node_id: NodeId,
    },
    #[error("no member is called or numbered {0}: see `tidegate cluster members`")]
    UnknownNode(String),
    /// The last voter cannot be removed.
    #[error("node {0} is the last that may vote; a cluster ends by stopping it, not by removing it")]
    LastVoter(NodeId),
    /// The new set of voters is empty or includes a non-member.
    #[error("only members can vote, and at least one must")]
    InvalidVoterSet,
    /// Another policy change was committed first.
    #[error(
        "the policy's revision moved from {base_revision} to {active_revision} meanwhile: look at `tidegate policy diff`, then apply again"
    )]
    RevisionConflict {
        /// The revision that the request was based on.
        base_revision: u32,
        /// The active revision.
        active_revision: u32,
    },
    /// The revision does not exist, or its text is no longer stored.
    #[error("there is no text of revision {0}: see `tidegate policy history`")]
    NoSuchRevision(u32),
    /// The revision is not awaiting confirmation.
    #[error("revision {0} does not wait for a confirmation")]
    NotAwaitingConfirmation(u32),
    /// The commit-confirm timeout has already expired.
    #[error("revision {0} was not confirmed in time and has been rolled back: apply it again")]
    ConfirmTimeoutExpired(u32),
    /// The proposed ageing epoch is not the successor of the current one.
    #[error("ageing epoch {proposed_epoch} does not follow {current_epoch}")]
    AgeingEpochConflict {
        /// The proposed epoch.
        proposed_epoch: u64,
        /// The current epoch.
        current_epoch: u64,
    },
    /// The policy text exceeds the size limit.
    #[error(
        "the policy has {bytes} bytes; a cluster takes at most {limit}\n  help: leave comments and descriptions out, and write addresses that stand in several rules as an [[address_set]]"
    )]
    PolicyTooLarge { bytes: usize, limit: usize },
    /// The last firewall node cannot be removed. Witnesses forward no traffic, and cannot admit members
    /// because they have no CA key.
    #[error("node {0} is the last that forwards and can admit others; let another node join first")]
    LastNode(NodeId),
    /// The cluster already has the maximum number of firewall nodes. Each node needs a peer slot in the
    /// dataplane of every other node.
    #[error("the cluster has {0} nodes already, which is the most: remove one first")]
    TooManyNodes(u64),
    /// An address list change would exceed a limit.
    #[error(transparent)]
    AddressListsFull(ListLimitError),
}
