//! Route lookup for forwarded packets.

use crate::addr::Tuple;
use crate::drops::DropReason;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Verdict};
use crate::route::{Egress, EgressId, Resolution, RouteKey};
use crate::session::record::mark;
use crate::table::SlotId;

/// The reason why a packet cannot be forwarded now.
pub(in crate::engine) enum NoWay {
    /// The next hop's MAC address is not resolved yet.
    Await(Verdict),
    /// There is no usable route.
    Drop(DropReason),
}

impl Book {
    /// Returns the route lookup key for a packet of the session. With NAT, the key has the real addresses of
    /// the hosts.
    pub(in crate::engine) fn route_key_of(&self, slot: SlotId, wing: usize, w: &Work) -> RouteKey {
        if self.sessions.cold(slot).marks & mark::TRANSLATED == 0 {
            return w.route_key();
        }
        let real = self.real_tuple(slot);
        let Tuple { src, dst, .. } = if wing == 0 { real } else { real.reversed() };
        RouteKey { src, dst, input: Some(w.port) }
    }

    /// Looks up the egress for `key` and marks its next hop as in use.
    pub(in crate::engine) fn resolve(&self, key: &RouteKey, hash: u64) -> Result<(EgressId, Egress), NoWay> {
        match self.routes.resolve(key, hash) {
            Resolution::Way { egress: Some(id), .. } => {
                self.routes.note_use(id);
                self.routes.egress(id).map(|egress| (id, egress)).ok_or(NoWay::Drop(DropReason::PortDown))
            }
            Resolution::Way { port, next_hop, egress: None } => {
                Err(NoWay::Await(Verdict::AwaitNeighbour { port, next_hop }))
            }
            Resolution::No(reason) => Err(NoWay::Drop(reason)),
        }
    }
}
