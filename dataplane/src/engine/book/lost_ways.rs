//! Whether the routes of this node lead where sessions of other nodes go: what it would lack if it had to take them over.

use crate::addr::Addr;
use crate::drops::DropReason;
use crate::engine::Book;
use crate::names::ZoneId;
use crate::route::{Resolution, RouteKey};
use crate::table::SlotId;
use crate::time::Now;

/// Sessions of other nodes for which no route leads into a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostWay {
    /// The zone.
    pub zone: ZoneId,
    /// How many.
    pub sessions: u64,
    /// A host there.
    pub host: Addr,
}

impl Book {
    /// Looks at the next `scan_max` slots from `cursor`. Returns what is missing, and where to go on; `None`: at the end.
    pub fn scan_ways(&self, cursor: u32, scan_max: u32, now: Now) -> (Vec<LostWay>, Option<u32>) {
        let mut lost: Vec<LostWay> = Vec::new();
        if self.routes.depends_on_input() {
            return (lost, None);
        }
        let (behind, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..behind).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use() || self.is_mine(slot) || self.sessions.is_expired(slot, now) {
                continue;
            }
            let real = self.real_tuple(slot);
            for (zone, tuple) in [(hot.zone[1], real), (hot.zone[0], real.reversed())] {
                if !tuple.dst.is_multicast() && self.has_lost(zone, tuple.src, tuple.dst) {
                    match lost.iter_mut().find(|known| known.zone == zone) {
                        Some(known) => known.sessions += 1,
                        None => lost.push(LostWay { zone, sessions: 1, host: tuple.dst }),
                    }
                }
            }
        }
        (lost, next)
    }

    /// A port that is down is a matter of its own, and a zone without a port may be that of tunnels.
    fn has_lost(&self, zone: ZoneId, src: Addr, dst: Addr) -> bool {
        if !self.routes.ports().any(|port| port.zone == Some(zone)) {
            return false;
        }
        match self.routes.resolve(&RouteKey { src, dst, input: None }, 0) {
            Resolution::Way { port, egress, .. } => {
                let of_port = self.routes.zone_behind(port, dst);
                let there =
                    egress.and_then(|id| self.routes.egress(id)).map_or(of_port, |egress| egress.zone);
                there != Some(zone)
            }
            Resolution::No(reason) => reason != DropReason::PortDown,
        }
    }
}
