//! Records permitted flows that expired without a reply, to help diagnose failing connections.

use super::Book;
use crate::addr::{Addr, Tuple};
use crate::table::SlotId;
use crate::time::Now;

/// Maximum number of flows recorded.
const PLACES: usize = 256;

/// A flow that received no reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnansweredFlow {
    /// The tuple as received, before NAT.
    pub tuple: Tuple,
    /// Packets forwarded.
    pub packets: u64,
    /// Time at which the session ended.
    pub at: Now,
}

/// A direct-mapped cache of recent unanswered flows. Flows that differ only in source port share an entry.
pub(in crate::engine) struct UnansweredFlows(Box<[Option<UnansweredFlow>]>);

impl Default for UnansweredFlows {
    fn default() -> Self {
        UnansweredFlows(vec![None; PLACES].into())
    }
}

/// Returns the flow's cache index. The source port is ignored.
fn place(flow: &Tuple) -> usize {
    // Multiplicative hashing with an odd, irregular constant. Every input bit affects the high bits, which
    // select the index.
    const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let service = flow.dst.0 ^ (u128::from(flow.dst_port) << 64) ^ (u128::from(flow.protocol) << 96);
    let mixed = (flow.src.0.wrapping_mul(MIX).rotate_left(64) ^ service).wrapping_mul(MIX);
    (mixed >> 64) as usize % PLACES
}

impl Book {
    /// Records an expiring session if this node forwarded packets in its original direction and no node has
    /// reported a reply.
    pub(super) fn note_unanswered(&mut self, slot: SlotId) {
        let sent = self.sessions.cold(slot).packets;
        if sent[1] != 0 || sent[0] == 0 || self.others(slot).0[1] != 0 {
            return;
        }
        let flow =
            UnansweredFlow { tuple: self.sessions.first_tuple(slot), packets: sent[0], at: self.clock };
        self.unanswered.0[place(&flow.tuple)] = Some(flow);
    }

    /// Returns the most recent unanswered flow that matches `like` in everything but the source port, if it
    /// is still cached.
    pub fn unanswered(&self, like: &Tuple) -> Option<UnansweredFlow> {
        let is_alike = |it: &UnansweredFlow| Tuple { src_port: like.src_port, ..it.tuple } == *like;
        self.unanswered.0[place(like)].filter(is_alike)
    }

    /// Returns all cached unanswered flows from or to `host`.
    pub fn unanswered_of(&self, host: Addr) -> Vec<UnansweredFlow> {
        let is_its = |it: &&UnansweredFlow| it.tuple.src == host || it.tuple.dst == host;
        self.unanswered.0.iter().flatten().filter(is_its).copied().collect()
    }
}
