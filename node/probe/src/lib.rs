//! `tidegate probe` sends test traffic between two hosts, and detects every gap, loss, reset and corrupted
//! byte.
//!
//! It needs no daemon and no privileges. On one host, call [`server::Server::start`]. On the other, call
//! [`client::ProbeClient::start`], then `begin` to open the flows and `end` for the final report.
//!
//! `client/` and `server/` own the sockets. The measurement logic does no I/O and takes the time as an
//! argument:
//!
//! | File | Responsibility |
//! |---|---|
//! | `chunk` | The wire format and the verification of replies |
//! | `longest` | The longest gap since any given time, in bounded memory |
//! | `datagrams` | Loss accounting for UDP |
//! | `flow`, `book` | Statistics of one flow and of all flows |
//! | `watch` | Short summaries of recent events |
//! | `arrivals` | The server's count of traffic that should have been denied |
#![forbid(unsafe_code)]
// This crate is part of the I/O layer, so it may read the clock.
#![allow(clippy::disallowed_methods)]

mod arrivals;
mod book;
mod chunk;
pub mod client;
mod datagrams;
mod flow;
mod longest;
pub mod server;
#[cfg(test)]
mod tests;
mod watch;

pub use watch::BookWatch;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tidegate_api::exit::VerbFailure;
use tokio::net::UdpSocket;

/// The server's default port.
pub const PORT: u16 = 7600;
/// Maximum number of flows per protocol.
pub const FLOWS_MAX: u16 = 1_000;
/// Maximum chunks per second on one flow, limited by the timer resolution.
pub const RATE_MAX: u16 = 1_000;
/// Maximum chunks per second on all flows together. A request and its reply cost 10 to 30 us of CPU on a
/// single thread, so at higher rates the probe would mostly measure itself.
pub const TOTAL_PER_S_MAX: u32 = 50_000;
/// Maximum number of denied ports.
pub const DENIED_MAX: usize = 16;

/// Raises the soft limit on open files to at least `wanted`.
fn allow_files(wanted: u64) -> Result<(), VerbFailure> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    let new = Rlimit { current: Some(wanted), maximum: limit.maximum };
    setrlimit(Resource::Nofile, new).map_err(|_| {
        let maximum = limit.maximum.unwrap_or(u64::MAX);
        VerbFailure::error(format!(
            "the probe needs {wanted} open files, but the limit is {maximum}\n  \
             help: use fewer flows, or raise the limit (`ulimit -Hn`)"
        ))
    })
}

/// Returns the wildcard address with port 0, in the same family as `other`.
fn any_like(other: SocketAddr) -> SocketAddr {
    let any: IpAddr =
        if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, 0)
}

fn udp_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}
