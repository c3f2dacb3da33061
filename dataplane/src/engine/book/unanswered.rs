//! Flows that were let through, got no answer and aged out, for whoever asks why a connection fails.

use super::Book;
use crate::addr::{Addr, Tuple};
use crate::table::SlotId;
use crate::time::Now;

/// Flows that are remembered.
const PLACES: usize = 256;

/// A flow that nothing came back of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnansweredFlow {
    /// As it came.
    pub tuple: Tuple,
    /// Packets that were sent on.
    pub packets: u64,
    /// When its session ended.
    pub at: Now,
}

/// The last ones. All flows from one host to one service of another have one place.
pub(in crate::engine) struct UnansweredFlows(Box<[Option<UnansweredFlow>]>);

impl Default for UnansweredFlows {
    fn default() -> Self {
        UnansweredFlows(vec![None; PLACES].into())
    }
}

/// Where flows like this one have their place.
fn place(flow: &Tuple) -> usize {
    // A multiplication carries every bit up to the highest ones, which count. An odd number, without a pattern.
    const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let service = flow.dst.0 ^ (u128::from(flow.dst_port) << 64) ^ (u128::from(flow.protocol) << 96);
    let mixed = (flow.src.0.wrapping_mul(MIX).rotate_left(64) ^ service).wrapping_mul(MIX);
    (mixed >> 64) as usize % PLACES
}

impl Book {
    /// Notes a session that ages out, if nobody has answered.
    pub(super) fn note_unanswered(&mut self, slot: SlotId) {
        let sent = self.sessions.cold(slot).packets;
        if sent[1] != 0 || sent[0] == 0 || self.others(slot).0[1] != 0 {
            return;
        }
        let flow =
            UnansweredFlow { tuple: self.sessions.first_tuple(slot), packets: sent[0], at: self.clock };
        self.unanswered.0[place(&flow.tuple)] = Some(flow);
    }

    /// The last flow like this one, whatever its source port, that got no answer and aged out, as far as it is remembered.
    pub fn unanswered(&self, like: &Tuple) -> Option<UnansweredFlow> {
        let is_alike = |it: &UnansweredFlow| Tuple { src_port: like.src_port, ..it.tuple } == *like;
        self.unanswered.0[place(like)].filter(is_alike)
    }

    /// All such flows from or to one host.
    pub fn unanswered_of(&self, host: Addr) -> Vec<UnansweredFlow> {
        let is_its = |it: &&UnansweredFlow| it.tuple.src == host || it.tuple.dst == host;
        self.unanswered.0.iter().flatten().filter(is_its).copied().collect()
    }
}
