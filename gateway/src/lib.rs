//! The tunnel gateway's logic: who may come in, who may come back without credentials, which address an app has, and
//! what other nodes know when the gateway's node dies.
//!
//! No socket, clock, file or randomness: time (`now`) and seeds are arguments.
//!
//! | module | holds |
//! |---|---|
//! | [`federations`] | all federations: admission, deadlines, copies on other nodes |
//! | [`federation`], [`stage`] | one of them, and its life as a table (B4 to B6) |
//! | [`token`] | reconnect seeds, and the tokens that apps derive from them (B7) |
//! | [`record`] | what nodes tell each other of a federation, and how copies merge (B8) |
//! | [`capsule`], [`datagram`] | what the two ends of a tunnel tell each other beside its packets; UDP datagrams with their IP headers |
//! | [`radius`] | questions to servers that know users |
//! | [`login`] | what somebody logged in by, and whether policy still lets that in |
//! | [`wireguard`] | peers with stock WireGuard |
//! | [`too_big`], [`drops`] | packets that do not go into a tunnel; why one is dropped |
//! | `pool`, [`tally`] | addresses for clients; numbers |
#![forbid(unsafe_code)]

pub mod capsule;
pub mod datagram;
pub mod drops;
pub mod federation;
pub mod federations;
pub mod login;
mod pool;
pub mod radius;
pub mod record;
#[cfg(test)]
mod snapshots;
pub mod stage;
pub mod tally;
pub mod token;
pub mod too_big;
pub mod wireguard;
