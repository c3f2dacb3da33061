//! AF_XDP sockets, the XDP program and the worker threads: the parts of the dataplane that interact with the
//! kernel or with memory that it shares. This is the only crate that uses `unsafe`.
//!
//! 1. Call [`sysctl::enforce_sysctls`] to disable kernel forwarding, and repeat the call periodically.
//! 2. Start the workers with [`workers::Workers::spawn`], giving each a [`pipeline::PacketPipeline`].
//! 3. Create a [`ports::PortManager`], with [`fastpath::FastPathMaps`] to enable the XDP fast path.
//! 4. Open each interface with [`ports::PortManager::open`], and call [`ports::PortManager::check_and_repair`] about
//!    once a second.
//!
//! | Module | Contents |
//! |---|---|
//! | [`workers`], [`pipeline`] | Worker threads, commands, statistics and the frame audit |
//! | [`ports`], [`port`] | Opening and closing interfaces at run time; selecting an interface |
//! | [`process_port`], [`queue`] | In-process virtual interfaces, and a queue type that covers both kinds of interface |
//! | [`program`] | The XDP program, which outlives the process: the second fail-closed guard |
//! | [`fastpath`], `nic_quirks` | The shared maps and egress interfaces of the XDP fast path; known NIC driver behaviour |
//! | `bond` | The mode and members of a bond |
//! | `frame_limits` | The kind of program and sockets that an MTU needs |
//! | `tc`, `internal_pair` | The filters of an interface in TC mode, and the veth pair that has its sockets |
//! | `batch_tx` | XDP batch transmit, a cheaper way to send batches of small frames |
//! | [`keep_awake`] | Keeping CPUs that receive packets from going idle |
//! | [`sysctl`] | Keeping kernel forwarding disabled: the first fail-closed guard |
//! | [`area`], [`socket`], [`io`], [`fake`] | Packet memory, AF_XDP sockets, and an in-memory fake for tests |
//! | [`stats`], [`published`], [`error`] | Counters, their publication, and error types |
//!
//! Only `area`, `fastpath`, `batch_tx`, `socket`, `sys` and `ethtool` contain `unsafe`, and each block
//! documents what it relies on.
#![deny(unsafe_code)]
// This crate is an I/O layer, so it may read the clock and block.
#![allow(clippy::disallowed_methods)]

#[allow(unsafe_code)]
pub mod area;
mod batch_tx;
mod bond;
pub mod error;
#[allow(unsafe_code)]
mod ethtool;
pub mod fake;
#[allow(unsafe_code)]
pub mod fastpath;
mod frame_audit;
mod frame_limits;
mod internal_pair;
pub mod io;
pub mod keep_awake;
mod ledger;
mod netdev;
mod netlink;
mod nic_quirks;
pub mod pipeline;
pub mod port;
pub mod ports;
pub mod process_port;
pub mod program;
pub mod published;
pub mod queue;
mod redirect_drops;
#[allow(unsafe_code)]
pub mod socket;
pub mod stats;
#[allow(unsafe_code)]
mod sys;
pub mod sysctl;
mod tc;
mod worker;
pub mod workers;

pub use program::Hook;
pub use sys::{map_large_allocations_separately, unacknowledged_bytes};
pub use worker::{EventSink, IdleConfig};
