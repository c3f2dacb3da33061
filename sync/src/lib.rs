//! The protocol logic of a Tidegate cluster, as state machines without I/O.
//!
//! This crate uses no sockets, clocks, files or randomness. The time (`now`) and random seeds are arguments,
//! so an entire cluster can run in one deterministic simulation. The caller feeds in received messages and
//! timer ticks, then collects the output and sends it.
//!
//! - [`raft`] runs consensus over the state in [`cluster`]. Start with [`raft::RaftMember`].
//! - [`replication`] replicates sessions and detects failed peers. Start with
//!   [`replication::coordinator::ReplicationCoordinator`].
//! - [`groups`] elects the active node of each redundancy group, using the coordinator's view of the peers.
//! - [`ageing`] decides on aggressive ageing from the occupancy of the session tables.
//! - [`agreed_time`] decides the time by which scheduled rules are judged.
//! - [`codec`] and [`mod@format`] define the encoding of cluster data and its versions.
#![forbid(unsafe_code)]

pub mod ageing;
pub mod agreed_time;
pub mod cluster;
pub mod codec;
pub mod format;
pub mod forwarding_advert;
pub mod groups;
pub mod live_peer;
pub mod raft;
pub mod replication;
