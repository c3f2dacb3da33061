//! The core of Tidegate's dataplane: packet parsing, sessions, policy enforcement, and the engine that
//! combines them.
//!
//! This crate does not open sockets, generate random numbers or start threads, and has no clock of its own.
//! The time (`now`) and keys are passed as arguments. An entire cluster can therefore run in one seeded
//! simulation. Ordinary forwarding is free of locks, allocations and system calls, although full-cone NAT and
//! the FTP ALG take short locks.
//!
//! Each worker owns one [`engine::Engine`]. Create it with [`new`](engine::Engine::new) and a
//! [`route::RouteSnapshot`], and install a policy with [`set_policy`](engine::Engine::set_policy). Then call
//! [`process_batch`](engine::Engine::process_batch) for each batch of frames, followed by
//! [`sweep_expired`](engine::Engine::sweep_expired) to expire sessions.
//!
//! | Module | Contents |
//! |---|---|
//! | [`addr`], [`time`], [`names`], [`drops`], [`mod@counters`] | Basic types that all modules share |
//! | [`packet`] | Parsing, checksums, and the packets that the firewall generates |
//! | [`route`] | The snapshot of interfaces, routes and neighbours used for forwarding |
//! | [`session`] | Per-session state, the derived TCP state, and timeouts |
//! | [`table`] | The session table: index, slab and expiry sweep |
//! | [`fastpath`] | Sessions offloaded to the XDP fast path |
//! | [`fragment`] | Consistency checks across the fragments of a datagram |
//! | [`ftp`] | The FTP control channel parser |
//! | [`group`] | Virtual addresses, and the groups for which this node is active |
//! | [`nat`] | The tables of NAT that the workers or the nodes share |
//! | [`engine`] | One shard: takes a batch of frames and returns verdicts |
//! | [`splitmix`] | The SplitMix64 mixer, for hashes that must be the same on every node |
//! | [`injected_bug`] | Injected bugs that the simulations must detect; absent from release builds |
#![forbid(unsafe_code)]

pub mod counters;
pub mod drops;
pub mod engine;
pub mod fastpath;
pub mod fragment;
pub mod ftp;
pub mod group;
pub mod injected_bug;
pub mod nat;
pub mod packet;
pub mod route;
pub mod session;
pub mod splitmix;
pub mod table;
pub mod time;

pub use tidegate_rules::{addr, names};
