//! Connects the node to its cluster: sends committed policies to the engines and reports which one they
//! enforce.
//!
//! Consensus itself is in `tidegate-sync-net`. This module covers policy activation ([`activation`]),
//! creating, joining and recovering a cluster ([`setup`], [`member_starter`]), the reaction to a policy that
//! cannot be enforced ([`outdated_policy`]), status for operators ([`report`]), the members that missed a
//! change ([`confirmation`]), and encryption of the policy secrets that witnesses must not read
//! ([`secrets`]).

mod activation;
pub(crate) mod confirmation;
mod member_starter;
mod outdated_policy;
pub(crate) mod report;
pub(crate) mod secrets;
mod setup;
#[cfg(test)]
mod tests;

pub(crate) use crate::core::membership::{ClusterMembership, PolicyEnforcement};
pub(crate) use activation::run_policy_activation;
pub(crate) use member_starter::MemberStarter;
pub(crate) use setup::{ClusterSetupError, CreateOrJoinParams, INTERFACE_ADDRESS_NAT_ERROR};
