//! Integration tests with cluster members on loopback, using real QUIC and real stores.
#![allow(clippy::disallowed_methods)]

mod support;

mod ca_rotation;
mod certificates;
mod clocks;
mod formation;
mod hostile;
mod leader_kills;
mod malicious_peer;
mod pair;
mod refusals;
mod relay;
mod releases;
mod replication;
mod stop;
mod store;
mod tokens;
mod unauthenticated;
