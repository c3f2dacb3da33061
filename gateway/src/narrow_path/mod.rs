//! Carries WireGuard datagrams over paths whose MTU is too small for them. A kernel socket would do this
//! work, but the gateway exchanges complete IP packets with the workers.
//!
//! IPv4 routers fragment the gateway's datagrams themselves, so only IPv6 needs a path MTU.

mod fragments;
mod path_mtu;
mod reassembly;
#[cfg(test)]
mod tests;

pub use fragments::{DatagramFragment, send_ipv6_fragments};
pub use path_mtu::{PacketTooBig, PathMtuCache};
pub use reassembly::Reassembler;
