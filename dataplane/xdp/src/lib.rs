//! AF_XDP sockets, the XDP program and the worker threads: the parts of the dataplane that interact with the
//! kernel or with memory that it shares. This is the only crate that uses `unsafe`.
//!
//! 1. Call [`sysctl::enforce`] to disable kernel forwarding, and repeat the call periodically.
//! 2. Start the workers with [`workers::Workers::spawn`], giving each a [`pipeline::Pipeline`].
//! 3. Create a [`ports::OpenPorts`], with [`express::ExpressMaps`] to enable the XDP fast path.
//! 4. Open each interface with [`ports::OpenPorts::open`], and call [`ports::OpenPorts::look_after`] about
//!    once a second.
//!
//! | Module | Contents |
//! |---|---|
//! | [`workers`], [`pipeline`] | Worker threads, commands, statistics and the frame audit |
//! | [`ports`], [`port`] | Opening and closing interfaces at run time; selecting an interface |
//! | [`process_port`], [`queue`] | In-process virtual interfaces, and a queue type that covers both kinds of interface |
//! | [`program`] | The XDP program, which outlives the process: the second fail-closed guard |
//! | [`express`], `cards` | The shared maps and egress interfaces of the XDP fast path; known NIC driver behaviour |
//! | `multiplier` | XDP batch transmit, a cheaper way to send batches of small frames |
//! | [`awake`] | Keeping CPUs that receive packets from going idle |
//! | [`sysctl`] | Keeping kernel forwarding disabled: the first fail-closed guard |
//! | [`area`], [`socket`], [`io`], [`fake`] | Packet memory, AF_XDP sockets, and an in-memory fake for tests |
//! | [`stats`], [`published`], [`error`] | Counters, their publication, and error types |
//!
//! Only `area`, `express`, `multiplier`, `socket`, `sys` and `ethtool` contain `unsafe`, and each block
//! documents what it relies on.
#![deny(unsafe_code)]
// This crate is an I/O layer, so it may read the clock and block.
#![allow(clippy::disallowed_methods)]

#[allow(unsafe_code)]
pub mod area;
pub mod awake;
mod cards;
mod cutter;
pub mod error;
#[allow(unsafe_code)]
mod ethtool;
#[allow(unsafe_code)]
pub mod express;
pub mod fake;
mod frame_audit;
pub mod io;
mod ledger;
mod losses;
mod multiplier;
mod netdev;
mod netlink;
pub mod pipeline;
pub mod port;
pub mod ports;
pub mod process_port;
pub mod program;
pub mod published;
pub mod queue;
#[allow(unsafe_code)]
pub mod socket;
pub mod stats;
#[allow(unsafe_code)]
mod sys;
pub mod sysctl;
mod worker;
pub mod workers;

pub use netlink::XdpMode;
pub use sys::unacknowledged_bytes;
pub use worker::{EventSink, Idle};
