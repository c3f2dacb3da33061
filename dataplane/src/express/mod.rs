//! The express lane: packets of answered sessions that the XDP program forwards by itself
//! (`docs/internals/express-lane.md`).
//!
//! Engines and program share memory. Each session in the first slots of a shard's table has a lane there, with all that
//! the program needs to forward a packet as the engine would, and with what it counts meanwhile. An index leads from a
//! flow to its lane. A line for each shard says whether its lanes count at all: one store there sends every packet to the
//! engine again.
//!
//! | file | holds |
//! |---|---|
//! | `memory` | the words that both sides read and write, as `dataplane/xdp/bpf/express_memory.h` declares them |
//! | `marks` | the lanes in which a connection has opened or closed since the engine last looked |
//! | `shard` | the lanes of one engine: who is in, and what was counted |

mod marks;
mod memory;
mod shard;

pub use marks::{MARK_PAGE_WORDS, mark_pages};
pub(crate) use memory::LanePosition;
pub use memory::{BUCKET_WORDS, ExpressMemory, LANE_WORDS, SHARD_WORDS};
pub(crate) use shard::{ExpressShard, LaneAdmission, LaneNews};

/// Packets and bytes (IP length) that came in and went out by a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortTraffic {
    /// Packets that came in.
    pub rx_packets: u64,
    /// Their bytes.
    pub rx_bytes: u64,
    /// Packets that went out.
    pub tx_packets: u64,
    /// Their bytes.
    pub tx_bytes: u64,
}

impl PortTraffic {
    /// Adds another engine's counts.
    pub fn add(&mut self, other: &PortTraffic) {
        let PortTraffic { rx_packets, rx_bytes, tx_packets, tx_bytes } = other;
        self.rx_packets += rx_packets;
        self.rx_bytes += rx_bytes;
        self.tx_packets += tx_packets;
        self.tx_bytes += tx_bytes;
    }
}
