//! Connects the node to its cluster: sends committed policies to the engines and reports which one they
//! enforce.
//!
//! Consensus itself is in `tidegate-sync-net`. This module covers policy activation ([`follow`]), the node's
//! membership ([`ClusterMembership`]), the reaction to a policy that cannot be enforced ([`behind`]), status
//! for operators ([`report`]), and encryption of the policy secrets that witnesses must not read
//! ([`secrets`]).

mod behind;
mod follow;
mod forming;
mod member_starter;
pub(crate) mod report;
pub(crate) mod secrets;
#[cfg(test)]
mod tests;

pub(crate) use crate::parts::membership::{ClusterMembership, EnforcedView};
pub(crate) use follow::follow;
pub(crate) use forming::{FormError, Forming, NOT_IN_A_CLUSTER};
pub(crate) use member_starter::MemberStarter;
