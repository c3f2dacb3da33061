//! `tidegate probe` sends test traffic between two hosts, and detects every gap, loss, reset and corrupted
//! byte.
//!
//! It needs no daemon and no privileges. On one host, call [`server::Server::start`]. On the other, call
//! [`client::ProbeClient::start`], then `start_flows` to open the flows and `finish` for the final report.
//!
//! `client/` and `server/` own the sockets. The measurement logic does no I/O and takes the time as an
//! argument:
//!
//! | File | Responsibility |
//! |---|---|
//! | `chunk` | The wire format and the verification of replies |
//! | `longest_span` | The longest gap since any given time, in bounded memory |
//! | `datagrams` | Loss accounting for UDP |
//! | `flow`, `stats` | Statistics of one flow and of all flows |
//! | `outages` | The periods in which new connections fail |
//! | `watch` | Short summaries of recent events |
//! | `arrivals` | The server's count of traffic that should have been denied |
#![forbid(unsafe_code)]
// This crate is part of the I/O layer, so it may read the clock.
#![allow(clippy::disallowed_methods)]

mod arrivals;
mod chunk;
pub mod client;
mod datagrams;
mod flow;
mod longest_span;
mod outages;
pub mod server;
mod stats;
#[cfg(test)]
mod tests;
mod watch;

pub use watch::FlowWatcher;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tidegate_api::exit::CommandFailure;
use tokio::net::UdpSocket;

/// The server's default port.
pub const DEFAULT_PORT: u16 = 7600;
/// Maximum number of flows per protocol.
pub const MAX_FLOWS_PER_PROTOCOL: u16 = 1_000;
/// Maximum chunks per second on one flow, limited by the timer resolution.
pub const MAX_FLOW_CHUNKS_PER_S: u16 = 1_000;
/// Maximum chunks per second on all flows together. A request and its reply cost 10 to 30 us of CPU on a
/// single thread, so at higher rates the probe would mostly measure itself.
pub const MAX_TOTAL_CHUNKS_PER_S: u32 = 50_000;
/// Maximum rate of short connections. Each occupies a port of the client for a minute.
pub const MAX_NEW_CONNECTIONS_PER_S: u16 = 100;
/// Maximum number of denied ports.
pub const MAX_DENIED_PORTS: usize = 16;

/// Raises the soft limit on open files to at least `required`.
fn raise_open_file_limit(required: u64) -> Result<(), CommandFailure> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= required) {
        return Ok(());
    }
    let new_limit = Rlimit { current: Some(required), maximum: limit.maximum };
    setrlimit(Resource::Nofile, new_limit).map_err(|_| {
        let maximum = limit.maximum.unwrap_or(u64::MAX);
        CommandFailure::error(format!(
            "the probe needs {required} open files, but the limit is {maximum}\n  \
             help: use fewer flows, or raise the limit (`ulimit -Hn`)"
        ))
    })
}

/// Returns the wildcard address with port 0, in the same family as `other`.
fn wildcard_address_for(other: SocketAddr) -> SocketAddr {
    let unspecified: IpAddr =
        if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(unspecified, 0)
}

fn bind_udp_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}
