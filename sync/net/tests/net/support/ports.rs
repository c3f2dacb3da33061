//! Allocates listening ports that a stopped node can bind again.
//!
//! The kernel may give a free ephemeral port to any socket that binds to port 0, including the outbound sockets
//! of another node. Test nodes therefore listen below the ephemeral range, as real nodes do.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST_PORT: u32 = 10_000;
/// Each process starts in one of these blocks, so that concurrent test processes rarely want the same ports.
const BLOCK_COUNT: u32 = 20;
const PORTS_PER_BLOCK: u32 = 1_000;

static ALLOCATED_PORT_COUNT: AtomicU32 = AtomicU32::new(0);

/// Returns one loopback address whose port this process has not allocated before. The next higher port is left
/// for the node's heartbeats.
pub fn loopback_addresses() -> Vec<SocketAddr> {
    let block_start = FIRST_PORT + std::process::id() % BLOCK_COUNT * PORTS_PER_BLOCK;
    for _ in 0..PORTS_PER_BLOCK {
        let port = block_start + ALLOCATED_PORT_COUNT.fetch_add(2, Ordering::Relaxed);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, u16::try_from(port).unwrap()));
        if UdpSocket::bind(address).is_ok() {
            return vec![address];
        }
    }
    panic!("no UDP port from {block_start} upwards is free");
}
