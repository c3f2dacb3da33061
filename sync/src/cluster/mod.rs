//! The cluster state that Raft replicates: members, join tokens, policy revisions, ageing epochs, address
//! lists, NAT port assignments and the current CA.
//!
//! [`ClusterState`] is a deterministic function of the log, so all members that have applied the same entries
//! hold byte-identical state. It never reads a clock. Its timestamps come from the proposals, where the
//! proposing node set them.

mod answers;
mod apply;
mod command;
mod display_text;
mod history;
mod ids;
pub mod lists;
mod member;
mod nat_ports;
mod outcome;
mod policy;
#[cfg(test)]
mod snapshots;
mod state;
mod token;
mod trial;

pub use command::{Command, Lease, Proposal};
pub use display_text::display_text;
pub use history::History;
pub use ids::{ClusterId, NodeId, RequestId, StoreId, TokenId};
pub use member::{Member, Role};
pub use nat_ports::NatPorts;
pub use outcome::{Outcome, ProposalRefusal};
pub use policy::{PolicyLog, Revision, RevisionSource, RevisionState};
pub use state::{Ageing, AgeingTurn, AuditEntry, CaChange, ClusterState, Founding, StateError, Token};
pub use token::{JoinToken, TokenError};
pub use trial::TrialCount;

#[cfg(test)]
mod tests;
