//! What a cluster agrees on: members, join tokens, policy revisions, ageing epochs, who draws which ports, and
//! which CA signs.
//!
//! [`ClusterState`] is a function of the log: every node that applied the same entries holds the same
//! bytes. It reads no clock; times in it were put into the commands by the node that proposed them.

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
