//! The commands that are stored in the Raft log.

use super::ids::{NodeId, RequestId, StoreId, TokenId};
use super::lists::ListChange;
use super::member::Role;
use crate::format::Format;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The payload of a Raft log entry: a command, its requester and its request ID.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proposal {
    /// Idempotency key. A retried proposal has the same ID, and has no further effect while the cluster state
    /// still holds its outcome.
    pub id: RequestId,
    /// The requester: a user such as `uid 0 (root)`, or the cluster itself.
    pub requested_by: String,
    /// The node that received the request.
    pub via_node: NodeId,
    /// Time of the request by that node's clock, as Unix time in milliseconds.
    pub at_unix_ms: u64,
    pub command: Command,
}

/// A change to the replicated cluster state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Creates a single-use join token.
    CreateToken {
        /// The public part of the token.
        token: TokenId,
        /// SHA-256 of the token's secret.
        secret_sha256: [u8; 32],
        /// The role of the member that joins with this token.
        role: Role,
        /// Expiry as Unix time in milliseconds.
        expires_unix_ms: u64,
    },
    /// Revokes a join token.
    RevokeToken {
        /// The public part of the token.
        token: TokenId,
    },
    /// Admits a node as a Raft learner. Stored in the log as the context of the Raft membership change.
    RedeemToken {
        /// The token that the node presented. Its secret is checked by the proposer and again when the entry
        /// is applied.
        token: TokenId,
        /// SHA-256 of the secret that the node presented.
        secret_sha256: [u8; 32],
        /// SHA-256 of the public key in the node's certificate request. A retry with the same key gets the
        /// same outcome.
        key_sha256: [u8; 32],
        /// The ID to assign, which must be the next free ID.
        node: NodeId,
        /// The node's name, which must be unique in the cluster.
        name: String,
        /// The addresses at which peers reach the node.
        addresses: Vec<SocketAddr>,
        /// ID of the node's Raft store.
        store: StoreId,
    },
    /// Removes a member permanently. Stored in the log as the context of the Raft membership change.
    RemoveMember { node: NodeId },
    /// Replaces the set of voters. Stored in the log as the context of the Raft membership change.
    SetVoters { voters: BTreeSet<NodeId> },
    /// Replaces the addresses at which peers reach a member.
    SetMemberAddresses { node: NodeId, addresses: Vec<SocketAddr> },
    /// Records a member's new certificate.
    RecordCertificate {
        node: NodeId,
        /// SHA-256 of the certificate's public key.
        key_sha256: [u8; 32],
        /// Expiry of the certificate as Unix time in seconds.
        certificate_not_after_unix_s: u64,
    },
    /// Creates a new policy revision, unless the text equals that of the active revision.
    ApplyPolicy {
        /// The revision that was active when the operator made the request, or 0 if there was none.
        base_revision: u32,
        /// The contents of the policy file.
        text: Arc<str>,
        /// If set, the revision is rolled back unless it is confirmed within this time.
        confirm_timeout: Option<ConfirmTimeout>,
    },
    /// Confirms the newest revision, which cancels its automatic rollback.
    ConfirmPolicy { revision: u32 },
    /// Creates a new revision with the text of an earlier one, unless that text is already active.
    RollbackPolicy {
        /// The revision that was active when the operator made the request.
        base_revision: u32,
        /// The revision whose text is restored.
        target_revision: u32,
        /// If set, the new revision is rolled back unless it is confirmed within this time.
        confirm_timeout: Option<ConfirmTimeout>,
    },
    /// Rolls back a revision that was not confirmed in time. The Raft leader proposes this when its
    /// commit-confirm timer expires.
    ExpirePolicy { revision: u32 },
    /// Switches aggressive ageing on or off ([`crate::ageing::epoch`]).
    SetAgeing {
        /// Number of the new epoch, which must be the current number plus one.
        epoch: u64,
        is_aggressive: bool,
        reason: String,
    },
    /// Raises the cluster format, which members then use to store and exchange data.
    RaiseFormat {
        format: Format,
        /// The newest format that each member reported to support.
        newest_format_by_member: BTreeMap<NodeId, Format>,
    },
    /// Records the remaining commit-confirm time, so that a member that restarts resumes the timer from
    /// there.
    RecordConfirmTimeLeft { revision: u32, left_ms: u64 },
    /// Reports that a node has stopped allocating from the NAT port blocks reserved for other nodes, and
    /// transfers those blocks.
    ReleasePortBlocks {
        /// The node that releases the blocks.
        node: NodeId,
    },
    /// Switches to a new CA, which every member must already have, and revokes all join tokens.
    ChangeCa {
        /// SHA-256 of the new CA's certificate.
        ca_sha256: [u8; 32],
        /// The members that have the new CA. The command is refused unless this includes all members.
        members_with_ca: BTreeSet<NodeId>,
    },
    /// Records that these members have certificates from the new CA, or that their time to obtain one has run
    /// out.
    MarkCaRotationDone { nodes: BTreeSet<NodeId> },
    /// Changes address lists and blocked addresses atomically.
    ChangeLists {
        /// The changes, applied in order.
        changes: Vec<ListChange>,
    },
    /// Like `ApplyPolicy`, with the operator's comment for the history.
    ApplyCommentedPolicy {
        base_revision: u32,
        text: Arc<str>,
        confirm_timeout: Option<ConfirmTimeout>,
        comment: String,
    },
}

impl Command {
    /// Returns true if the command only updates the data of `member` itself. A witness may propose only such
    /// commands, because it votes but must not change the configuration.
    pub fn affects_only_member(&self, member: NodeId) -> bool {
        match self {
            Command::RecordCertificate { node, .. } | Command::SetMemberAddresses { node, .. } => {
                *node == member
            }
            Command::MarkCaRotationDone { nodes } => nodes.iter().eq([&member]),
            _ => false,
        }
    }

    /// Returns the format that the cluster must have reached before a member proposes this command.
    ///
    /// A change needs at least [`Format::PREVIOUS`], because an older member might not understand it. Membership and
    /// upkeep need no format: they are the way out of an old one, and only concern state that the cluster already has.
    pub fn min_format(&self) -> Format {
        let is_upkeep = |change: &ListChange| {
            matches!(change, ListChange::SetResolvedAddresses { .. } | ListChange::ForgetRetiredAddresses(_))
        };
        match self {
            Command::ChangeLists { changes } if changes.iter().all(is_upkeep) => Format::FIRST,
            Command::ApplyPolicy { .. }
            | Command::ApplyCommentedPolicy { .. }
            | Command::RollbackPolicy { .. }
            | Command::RecordConfirmTimeLeft { .. }
            | Command::ChangeLists { .. }
            | Command::ChangeCa { .. } => Format::PREVIOUS,
            Command::CreateToken { .. }
            | Command::RevokeToken { .. }
            | Command::RedeemToken { .. }
            | Command::RemoveMember { .. }
            | Command::SetVoters { .. }
            | Command::SetMemberAddresses { .. }
            | Command::RecordCertificate { .. }
            | Command::MarkCaRotationDone { .. }
            | Command::ConfirmPolicy { .. }
            | Command::ExpirePolicy { .. }
            | Command::SetAgeing { .. }
            | Command::ReleasePortBlocks { .. }
            | Command::RaiseFormat { .. } => Format::FIRST,
        }
    }
}

/// The commit-confirm timeout of a policy revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfirmTimeout {
    /// Remaining time, in milliseconds.
    pub remaining_ms: u64,
    /// Unused, but part of the stored encoding.
    pub deadline_unix_ms: u64,
}

impl ConfirmTimeout {
    /// Creates a timeout of `remaining_ms` without a wall-clock deadline.
    pub fn from_ms(remaining_ms: u64) -> ConfirmTimeout {
        ConfirmTimeout { remaining_ms, deadline_unix_ms: u64::MAX }
    }
}
