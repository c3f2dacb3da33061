//! A WireGuard implementation whose tunnels survive the loss of a node.
//!
//! Session keys never leave a node. Instead, each peer's endpoint is replicated, and the node that takes over
//! sends a handshake initiation to every peer. [`Device`] is the entry point. Section numbers refer to the
//! paper "WireGuard: Next Generation Kernel Network Tunnel".
//!
//! | File | Contents |
//! |---|---|
//! | `device/` | The set of peers: data path, handshakes and replication |
//! | `peer`, `handshake_attempt` | Per-peer state and timers; retransmission of initiations |
//! | `message`, `macs` | The four message types; `mac1`, `mac2` and cookies |
//! | `noise` | The Noise handshake, implemented by `snow` |
//! | `handshake_job` | The expensive steps of a handshake, which run without the device |
//! | `ecn` | ECN propagation between the inner and the outer header |
//! | `keys`, `replay` | Session keys; the anti-replay window |
//! | `load` | Admission control for handshakes under load |
//! | `record` | The peer state that is replicated between nodes |

mod device;
mod ecn;
mod handshake_attempt;
mod handshake_job;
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

pub use device::{Device, DeviceOutput, EntropySource, HandshakeCounts, PeerEvent, UnknownInitiator};
pub use handshake_job::{FinishedHandshakeJob, HandshakeJob};
pub use message::is_initiation;
pub use noise::public_key;
pub use peer::PeerStatus;
pub use record::{PeerUpdate, UdpEndpoints};
