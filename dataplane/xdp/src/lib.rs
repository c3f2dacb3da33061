//! AF_XDP ports, the XDP program and the worker threads: everything of the dataplane that touches the
//! kernel or memory that the kernel shares. The only crate with `unsafe`.
//!
//! | module | holds |
//! |---|---|
//! | [`workers`], [`pipeline`] | starting workers for engines, commands, numbers, the frame audit |
//! | [`ports`], [`port`] | opening and closing ports at run time; which interface a port is |
//! | [`process_port`], [`queue`] | ports whose far end is in this process, and queues of either kind |
//! | [`program`] | the XDP program that outlives the process: the second wall of fail closed |
//! | [`express`], `cards` | the express lane: maps that programs, engines and workers share, ports that take part; what is known about NIC drivers |
//! | `multiplier` | a cheaper way out for batches of small frames |
//! | [`awake`] | CPUs that have just received packets do not halt |
//! | [`sysctl`] | the first wall: the kernel's own forwarding is off, and stays off |
//! | [`area`], [`socket`], [`io`], [`fake`] | packet memory, AF_XDP sockets, and a fake of them in memory |
//! | [`stats`], [`published`], [`error`] | every number, how it is read, every error |
//!
//! Only `area`, `express`, `multiplier`, `socket`, `sys` and `ethtool` hold `unsafe`; each block says what it relies on.
#![deny(unsafe_code)]
// This is a shell: it reads the clock, and waits.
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
