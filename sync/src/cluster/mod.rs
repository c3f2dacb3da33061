//! The cluster state that Raft replicates: members, join tokens, policy revisions, ageing epochs, address
//! lists, NAT port assignments and the current CA.
//!
//! [`ClusterState`] is a deterministic function of the log, so all members that have applied the same entries
//! hold byte-identical state. It never reads a clock. Its timestamps come from the proposals, where the
//! proposing node set them.

mod apply;
mod command;
mod confirm_timer;
mod display_text;
mod history;
mod ids;
pub mod lists;
mod member;
mod nat_ports;
mod outcome;
mod outcome_map;
mod policy;
pub mod retired_addresses;
#[cfg(test)]
mod snapshots;
mod state;
mod token;

pub use command::{Command, ConfirmTimeout, Proposal};
pub use confirm_timer::ConfirmTimer;
pub use display_text::stored_text_for_display;
pub use history::PagedQueue;
pub use ids::{ClusterId, NodeId, RequestId, StoreId, TokenId};
pub use member::{Member, Role};
pub use nat_ports::NatPortAssignments;
pub use outcome::{Outcome, ProposalRefusal};
pub use policy::{PolicyLog, Revision, RevisionSource, RevisionState};
pub use state::{
    AgeingHistoryEntry, AuditEntry, BootstrapParams, CaRotation, ClusterState, CurrentAgeingEpoch,
    StateDecodeError, TokenRecord,
};
pub use token::{JoinToken, TokenError};

#[cfg(test)]
mod tests;
