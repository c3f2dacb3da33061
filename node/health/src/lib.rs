//! The model of a node's health (`docs/internals/health.md`). The daemon and the group simulation supply the
//! observations, and this crate decides what follows from them.
//!
//! | Module | Contents |
//! |---|---|
//! | [`condition`] | Everything that can be wrong with a node, with its code, severity, effect, message and remedy |
//! | [`issue`] | Readiness issues: the conditions that nodes exchange and that affect elections |
//! | [`verdict`] | `status`, `/readyz` and the ready file, as functions of the conditions |
//! | [`group`] | The election's inputs, as a function of the readiness issues |
//! | [`report`] | The readiness report that nodes exchange |
//! | [`comparison`], [`routes`] | What this node is missing compared with its peers |
//! | [`peers`] | The conditions that depend on which node is healthier |
//! | [`port_probes`] | The ports on which a standby cannot reach the active node |
//! | [`drained`] | Which drained peers no longer receive traffic |
//! | [`replication`] | Whether replication with each peer makes progress |
//! | [`service`] | For how long the failure of a service counts against a node |
//! | [`uplink`] | When an uplink is up, and which uplinks carry new flows |
//! | [`route_failover`] | When a group moves because of a missing route |
#![forbid(unsafe_code)]

pub mod comparison;
pub mod condition;
mod differences;
pub mod drained;
pub mod group;
pub mod issue;
pub mod peers;
pub mod port_probes;
pub mod replication;
pub mod report;
mod role_fault;
pub mod route_failover;
pub mod routes;
pub mod service;
pub mod severity;
#[cfg(test)]
mod snapshots;
pub mod uplink;
pub mod verdict;
