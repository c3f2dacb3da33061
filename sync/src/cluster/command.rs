//! What goes into the log.

use super::ids::{NodeId, RequestId, StoreId, TokenId};
use super::lists::ListChange;
use super::member::Role;
use crate::format::Format;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// One log entry of ours: a command, who asked for it, and the id by which it is answered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proposal {
    /// The same proposal sent again has the same id and takes effect once.
    pub id: RequestId,
    /// Who asked: `uid 0 (root)`, or the cluster itself.
    pub by: String,
    /// The node that was asked.
    pub via: NodeId,
    /// When, by that node's clock: Unix time in milliseconds.
    pub at_unix_ms: u64,
    /// What is to be done.
    pub command: Command,
}

/// A change of the cluster's state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// A new single-use join token.
    CreateToken {
        /// Its public part.
        token: TokenId,
        /// SHA-256 of its secret part.
        secret_sha256: [u8; 32],
        /// What may join with it.
        role: Role,
        /// Until when: Unix time in milliseconds.
        expires_unix_ms: u64,
    },
    /// Takes a token back.
    RevokeToken {
        /// Its public part.
        token: TokenId,
    },
    /// Admits a node as a learner. Goes into the log as the context of the Raft membership change.
    Redeem {
        /// The token that it brought; its secret was checked by the proposer, and again here.
        token: TokenId,
        /// SHA-256 of the secret that it showed.
        secret_sha256: [u8; 32],
        /// SHA-256 of the public key of its certificate request: asked twice, answered alike.
        key_sha256: [u8; 32],
        /// The id it gets; must be the next free one.
        node: NodeId,
        /// Its name, unique in the cluster.
        name: String,
        /// Where peers reach it.
        addresses: Vec<SocketAddr>,
        /// Its Raft store.
        store: StoreId,
    },
    /// Removes a node for good. Goes into the log as the context of the Raft membership change.
    Remove {
        /// Which.
        node: NodeId,
    },
    /// Who votes from now on. Goes into the log as the context of the Raft membership change.
    SetVoters {
        /// All voters.
        voters: BTreeSet<NodeId>,
    },
    /// Where a member is reached, and its new certificate's key.
    Advertise {
        /// Which.
        node: NodeId,
        /// Where peers reach it.
        addresses: Vec<SocketAddr>,
    },
    /// A member has a new certificate.
    Certify {
        /// Which member.
        node: NodeId,
        /// SHA-256 of the certificate's public key.
        key_sha256: [u8; 32],
        /// When the certificate ends: Unix time in seconds.
        not_after_unix_s: u64,
    },
    /// A new policy revision.
    ApplyPolicy {
        /// The revision that the operator saw in force; 0 for none.
        base: u32,
        /// The policy file.
        text: Arc<str>,
        /// Confirm until then, or fall back.
        lease: Option<Lease>,
    },
    /// Keeps the newest revision for good.
    ConfirmPolicy {
        /// Which revision is meant.
        revision: u32,
    },
    /// A new revision with the text of an old one.
    RollbackPolicy {
        /// The revision that the operator saw in force.
        base: u32,
        /// Whose text.
        to: u32,
        /// Confirm until then, or fall back.
        lease: Option<Lease>,
    },
    /// A trial is over, unconfirmed: proposed by the leader when its count is.
    ExpirePolicy {
        /// Which revision.
        revision: u32,
    },
    /// Aggressive ageing begins or ends ([`crate::ageing::epoch`]).
    SetAgeing {
        /// The epoch's number, one above the last.
        epoch: u64,
        /// Whether it is on.
        on: bool,
        /// Why.
        reason: String,
    },
    /// From now on this format is written and spoken.
    RaiseFormat {
        /// Which.
        format: Format,
        /// The newest that each member said that it speaks.
        spoken: BTreeMap<NodeId, Format>,
    },
    /// How much is left of a trial, so that whoever restarts counts on from there. Since format 1.
    CountTrial {
        /// Which revision.
        revision: u32,
        /// Milliseconds.
        left_ms: u64,
    },
    /// A node draws no more from the ports that are promised to others, and they get them. Since format 3.
    LetPortsGo {
        /// Which.
        node: NodeId,
    },
    /// Another CA signs from now on: every member holds it already. Open join tokens end. Since format 5.
    ChangeCa {
        /// SHA-256 of its certificate.
        ca_sha256: [u8; 32],
        /// Who holds it. All members do, or nothing changes.
        holders: BTreeSet<NodeId>,
    },
    /// These members have certificates of the new CA, or had their time for it. Since format 5.
    LeaveOldCa {
        /// Which.
        nodes: BTreeSet<NodeId>,
    },
    /// Address lists and blocks change: all of it, or nothing. Since format 6.
    ChangeLists {
        /// In this order.
        changes: Vec<ListChange>,
    },
}

impl Command {
    /// Whether it is about what a member says of itself. That is all that a witness may ask for: it votes, and changes nothing.
    pub fn is_about(&self, member: NodeId) -> bool {
        match self {
            Command::Certify { node, .. } | Command::Advertise { node, .. } => *node == member,
            Command::LeaveOldCa { nodes } => nodes.iter().eq([&member]),
            _ => false,
        }
    }

    /// The oldest format that knows it: before the cluster agreed on that one it must not be in the log. The one that
    /// raises the format is what comes first in it.
    pub fn format(&self) -> Format {
        match self {
            Command::RaiseFormat { format, .. } => *format,
            Command::CountTrial { .. } => Format(1),
            Command::LetPortsGo { .. } => Format(3),
            Command::ChangeCa { .. } | Command::LeaveOldCa { .. } => Format(5),
            Command::ChangeLists { .. } => Format(6),
            Command::CreateToken { .. }
            | Command::RevokeToken { .. }
            | Command::Redeem { .. }
            | Command::Remove { .. }
            | Command::SetVoters { .. }
            | Command::Advertise { .. }
            | Command::Certify { .. }
            | Command::ApplyPolicy { .. }
            | Command::ConfirmPolicy { .. }
            | Command::RollbackPolicy { .. }
            | Command::ExpirePolicy { .. }
            | Command::SetAgeing { .. } => Format::FIRST,
        }
    }
}

/// A policy's trial: the time until it must be confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// How much is left, in milliseconds.
    pub within_ms: u64,
    /// For members of release 0.1.0 alone, which end a trial at this time by their own wall clock (Unix time in
    /// milliseconds), or after [`Lease::within_ms`] if that is sooner.
    pub deadline_unix_ms: u64,
}

impl Lease {
    /// A trial of that length, whatever any clock says.
    pub fn of(within_ms: u64) -> Lease {
        Lease { within_ms, deadline_unix_ms: u64::MAX }
    }
}
