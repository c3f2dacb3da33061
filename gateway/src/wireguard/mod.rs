//! WireGuard, so that its tunnels outlive the node that has them.
//!
//! Keys of tunnels never leave a node. Other nodes hear where each peer is, and the one that takes over calls them all with
//! initiations. Sections are those of the protocol's paper, "WireGuard: Next Generation Kernel Network Tunnel".
//!
//! | file | holds |
//! |---|---|
//! | `device/` | all peers: their packets, handshakes, and what other nodes hear of them |
//! | `peer`, `call` | one of them with its timers; the initiations that it is sent |
//! | `message`, `macs` | the four messages; `mac1`, `mac2` and cookies |
//! | `noise` | the handshake, which is `snow`'s |
//! | `keys`, `replay` | what a handshake yields; counters that were seen |
//! | `load` | who gets a handshake when there are too many |
//! | `record` | what nodes tell each other |

mod call;
mod device;
mod keys;
mod load;
mod macs;
mod message;
mod noise;
mod peer;
mod record;
mod replay;
#[cfg(test)]
mod tests;

pub use device::{Device, Entropy, HandshakeCounts, PeerEvent, Wires};
pub use noise::public_key;
pub use peer::PeerStatus;
pub use record::{Ends, PeerNews};
