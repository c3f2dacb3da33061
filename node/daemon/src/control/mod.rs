//! The control API: HTTP/JSON on a Unix socket, and the metrics listener.

pub(crate) mod answer;
mod apply;
mod candidate;
mod capture;
mod clear;
mod cluster;
mod dispatch;
pub(crate) mod drills;
mod dropped;
mod effect;
mod error;
mod events;
mod everywhere;
mod explain;
mod faults;
mod gateway;
mod groups;
mod hosts;
mod impact;
mod lines;
mod lists;
mod occupancy;
mod page;
mod policy;
pub(crate) mod query;
mod readiness;
mod relay;
mod routes;
mod session_verbs;
mod sessions;
#[cfg(test)]
mod snapshots;
mod socket;
mod sort;
mod stolen;
mod sync;
mod taps;
mod targets;
mod units;
mod usage;
mod verify;
mod watch;
mod whose;

pub(crate) use routes::{control_router, metrics_router};
pub(crate) use socket::ControlSocket;

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod quic_tests;
#[cfg(test)]
mod tests;
