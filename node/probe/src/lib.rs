//! `tidegate probe`: traffic between any two hosts that notices every gap, loss, break and wrong byte.
//!
//! It needs no daemon and no privileges. What is measured is decided in files without I/O, whose times are arguments:
//!
//! | file | holds |
//! |---|---|
//! | `chunk` | what travels, and how an answer is compared with it |
//! | `longest` | the longest gap since any moment, in little memory |
//! | `datagrams` | which datagrams came back, and which are lost |
//! | `flow`, `book` | what is known of one flow, and of all |
//! | `watch` | what has just happened, in a few lines |
//! | `arrivals` | the server's side of traffic that should not arrive |
//!
//! `client/` and `server/` have the sockets.
#![forbid(unsafe_code)]
// This is the shell that reads the clock.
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

/// Where a server listens.
pub const PORT: u16 = 7600;
/// Flows of one protocol.
pub const FLOWS_MAX: u16 = 1_000;
/// Chunks or datagrams of a flow in a second. Timers are no finer.
pub const RATE_MAX: u16 = 1_000;
/// Chunks and datagrams of all flows in a second. One and its answer take 10 to 30 us of this host's CPU, and there is one
/// thread: above that it would mostly measure itself.
pub const TOTAL_PER_S_MAX: u32 = 50_000;
/// Ports that the policy must deny.
pub const DENIED_MAX: usize = 16;

/// Sees to it that so many files can be open.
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

/// Any port of this host, in the family of another address.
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
