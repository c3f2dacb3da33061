//! The XDP fast path, in which the XDP program itself forwards the packets of established sessions
//! (`docs/internals/fast-path.md`).
//!
//! The engines share memory with the XDP program. Each of the first slots of a shard's session table has a
//! fast-path entry there. The entry holds everything that the program needs to forward a packet as the engine
//! would, and the program's counters. A hash index maps flows to entries. A control block per shard
//! determines whether the shard's entries are valid, so a single store sends all packets back to the engine.
//!
//! | Module | Contents |
//! |---|---|
//! | `memory` | The shared memory layout, as declared in `dataplane/xdp/bpf/fastpath_memory.h` |
//! | `flow` | How an entry stores the tuples of its session |
//! | `marks` | Dirty marks for entries whose connection has opened or closed since the engine last checked |
//! | `shard` | One engine's entries: the offloaded sessions and their counters |

mod flow;
mod marks;
mod memory;
mod shard;

pub use flow::TRANSLATION_WORDS;
pub use marks::{DIRTY_MARK_PAGE_WORDS, mark_page_count};
pub use memory::{BUCKET_SIZES_PER_WORD, BUCKET_WORDS, CONTROL_BLOCK_WORDS, ENTRY_WORDS, FastPathMemory};
pub(crate) use memory::{FastPathDirState, OffloadParams, OffloadedPath};
pub(crate) use shard::{FastPathSessionUpdate, FastPathShard};

/// Packet and byte counters of one interface. Bytes are counted as IP length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortTraffic {
    pub rx_packets: u64,
    pub rx_bytes: u64,
    pub tx_packets: u64,
    pub tx_bytes: u64,
}

impl PortTraffic {
    /// Adds the counters of another engine.
    pub fn add(&mut self, other: &PortTraffic) {
        let PortTraffic { rx_packets, rx_bytes, tx_packets, tx_bytes } = other;
        self.rx_packets += rx_packets;
        self.rx_bytes += rx_bytes;
        self.tx_packets += tx_packets;
        self.tx_bytes += tx_bytes;
    }
}
