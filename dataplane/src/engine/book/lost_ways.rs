//! Finds the routes that this node would be missing if it had to take over the sessions of other nodes.

use crate::addr::Addr;
use crate::drops::DropReason;
use crate::engine::Book;
use crate::names::ZoneId;
use crate::route::{Resolution, RouteKey};
use crate::table::SlotId;
use crate::time::Now;

/// A zone into which this node cannot route some sessions that other nodes own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostWay {
    pub zone: ZoneId,
    /// Number of affected sessions.
    pub sessions: u64,
    /// An example of an unreachable host in the zone.
    pub host: Addr,
}

impl Book {
    /// Checks the routes for the replicas in up to `scan_max` slots from `cursor`. Returns the zones with
    /// missing routes and the next cursor, which is `None` at the end of the table. Checks nothing if routing
    /// depends on the ingress interface.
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

    /// Returns true if the route to `dst` is missing or does not lead into `zone`. Ignores an interface that
    /// is down, which is a separate fault, and a zone without interfaces, which may be a tunnel zone.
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
