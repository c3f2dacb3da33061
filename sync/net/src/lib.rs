//! The I/O layer for `tidegate-sync`: QUIC between members, certificates and join tokens, and the durable
//! Raft store.
//!
//! Start with [`cluster::LocalClusterMember`]:
//!
//! 1. Call `create` to create a cluster, `join` to join one with a token, or `open` to restart an existing
//!    member from its [`identity`] directory.
//! 2. Watch `policy` for the revision to enforce, and report it with `report_policy_enforced`. Use `propose` to
//!    change the cluster state and `read` to query it.
//! 3. Call `start_replication` to start session replication and heartbeats (see [`replicate`]).
//! 4. Call `shutdown` to stop the member.
#![forbid(unsafe_code)]
// This crate reads the clocks and passes the time to the sans-I/O crates as an argument.
#![allow(clippy::disallowed_methods)]

pub mod blocking;
pub mod clock;
pub mod cluster;
pub(crate) mod files;
pub mod identity;
pub mod impair;
pub(crate) mod member;
pub mod pki;
pub mod quic;
pub mod replicate;
pub mod store;
