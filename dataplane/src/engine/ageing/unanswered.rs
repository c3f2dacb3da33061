//! Records permitted flows that expired without a reply, to help diagnose failing connections.

use crate::addr::{Addr, Tuple};
use crate::engine::sessions::Sessions;
use crate::session::Direction;
use crate::table::SlotId;
use crate::time::Now;

/// Maximum number of flows recorded.
const MAX_UNANSWERED_FLOWS: usize = 256;

/// A flow that received no reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnansweredFlow {
    /// The tuple as received, before NAT.
    pub tuple: Tuple,
    /// Packets forwarded.
    pub packets: u64,
    /// Time at which the session ended.
    pub ended_at: Now,
}

/// A direct-mapped cache of recent unanswered flows. Flows that differ only in source port share an entry.
pub(in crate::engine) struct UnansweredFlows(Box<[Option<UnansweredFlow>]>);

impl Default for UnansweredFlows {
    fn default() -> Self {
        UnansweredFlows(vec![None; MAX_UNANSWERED_FLOWS].into())
    }
}

/// Returns the flow's cache index. The source port is ignored.
fn cache_index(flow: &Tuple) -> usize {
    // Multiplicative hashing with an odd, irregular constant. Every input bit affects the high bits, which
    // select the index.
    const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let service = flow.dst.0 ^ (u128::from(flow.dst_port) << 64) ^ (u128::from(flow.protocol) << 96);
    let mixed =
        (flow.src.0.wrapping_mul(HASH_MULTIPLIER).rotate_left(64) ^ service).wrapping_mul(HASH_MULTIPLIER);
    (mixed >> 64) as usize % MAX_UNANSWERED_FLOWS
}

impl UnansweredFlows {
    /// Records an expiring session if this node forwarded packets in its original direction and no node has
    /// reported a reply. `peer_replies` is the number of replies that peers have reported.
    pub(in crate::engine) fn record_if_unanswered(
        &mut self,
        sessions: &Sessions,
        slot: SlotId,
        peer_replies: u64,
        now: Now,
    ) {
        let packets = sessions.cold_lines(slot).packets_by_direction;
        // A reply that a bandwidth limit has dropped is tracked, but not counted.
        let has_reply: bool = packets[Direction::Reply] != 0
            || sessions.cold_lines(slot).tracking_by_direction[Direction::Reply].tcp_tracking_flags != 0;
        if has_reply || packets[Direction::Original] == 0 || peer_replies != 0 {
            return;
        }
        let flow = UnansweredFlow {
            tuple: sessions.original_tuple(slot),
            packets: packets[Direction::Original],
            ended_at: now,
        };
        self.0[cache_index(&flow.tuple)] = Some(flow);
    }

    /// Returns the most recent unanswered flow that matches `tuple` in everything but the source port, if it
    /// is still cached.
    pub(in crate::engine) fn find_unanswered(&self, tuple: &Tuple) -> Option<UnansweredFlow> {
        let is_match = |it: &UnansweredFlow| Tuple { src_port: tuple.src_port, ..it.tuple } == *tuple;
        self.0[cache_index(tuple)].filter(is_match)
    }

    /// Returns all cached unanswered flows from or to `host`.
    pub(in crate::engine) fn unanswered_for_host(&self, host: Addr) -> Vec<UnansweredFlow> {
        let involves_host = |it: &&UnansweredFlow| it.tuple.src == host || it.tuple.dst == host;
        self.0.iter().flatten().filter(involves_host).copied().collect()
    }
}
