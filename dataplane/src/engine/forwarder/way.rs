//! Egress lookup, and handling of packets that have no route or an unresolved next hop.

use crate::addr::Tuple;
use crate::drops::DropReason;
use crate::engine::book::way::NoWay;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Event, Forwarder, Verdict};
use crate::packet::build::ErrorKind;
use crate::route::{Egress, EgressId, PortId, Route, RouteKey};
use crate::table::SlotId;
use crate::time::Now;

impl Forwarder {
    /// Returns the egress for direction `wing` of a session. The result is cached in the session until the
    /// route snapshot changes. The cache is bypassed if any route depends on the ingress interface.
    #[inline]
    pub(in crate::engine) fn way(
        &mut self,
        book: &mut Book,
        slot: SlotId,
        wing: usize,
        w: &Work,
    ) -> Result<Egress, NoWay> {
        let generation = book.routes.generation();
        let hot = book.sessions.hot(slot);
        if hot.egress_generation == generation
            && !book.routes.depends_on_input()
            && let Some(egress) = book.routes.egress(EgressId(hot.egress[wing]))
        {
            return Ok(egress);
        }
        let (id, egress) = book.resolve(&book.route_key_of(slot, wing, w), w.hash)?;
        let hot = book.sessions.hot_mut(slot);
        if hot.egress_generation != generation {
            hot.egress = [EgressId::NONE.0; 2];
            hot.egress_generation = generation;
        }
        hot.egress[wing] = id.0;
        Ok(egress)
    }

    /// Returns the egress for a locally generated packet, routed as if it had arrived on `input`. If the next
    /// hop is unresolved, requests resolution and returns `Err` with the verdict to wait for it. `Err(None)`
    /// means that there is no usable route.
    pub(in crate::engine) fn way_on(
        &mut self,
        book: &mut Book,
        tuple: &Tuple,
        input: Option<PortId>,
        hash: u64,
    ) -> Result<Egress, Option<Verdict>> {
        match book.resolve(&RouteKey { src: tuple.src, dst: tuple.dst, input }, hash) {
            Ok((_, egress)) => Ok(egress),
            Err(NoWay::Await(verdict)) => {
                self.ask_for_neighbour(book, verdict);
                Err(Some(verdict))
            }
            Err(NoWay::Drop(_)) => Err(None),
        }
    }

    /// Handles a failed egress lookup: waits for neighbour resolution, or drops the packet and sends an ICMP
    /// error where appropriate.
    pub(in crate::engine) fn no_way(
        &mut self,
        book: &mut Book,
        data: &[u8],
        w: &Work,
        (key, no): (&RouteKey, NoWay),
        now: Now,
    ) -> Verdict {
        let reason = match no {
            NoWay::Await(verdict) => {
                self.ask_for_neighbour(book, verdict);
                return verdict;
            }
            NoWay::Drop(reason) => reason,
        };
        let is_open = book.routes.port(w.port).is_some_and(|port| port.up);
        let kind = match (reason, book.routes.route(key)) {
            // The ingress interface is down too, so the interfaces are still coming up. Send no error, so
            // that the sender retries.
            (DropReason::PortDown, _) if !is_open => None,
            // Likewise, send no error if there are virtual addresses, because another node is expected to
            // take over.
            (DropReason::PortDown, _) if self.has_virtual_addresses() => None,
            (DropReason::RouteRefused, Some(Route::Blackhole)) => None,
            (DropReason::RouteRefused, Some(Route::Prohibit)) => Some(ErrorKind::AdminProhibited),
            (DropReason::RouteRefused, Some(Route::Unreachable)) if w.packet.v4 => {
                Some(ErrorKind::HostUnreachable)
            }
            _ => Some(ErrorKind::NetUnreachable),
        };
        if let Some(kind) = kind {
            self.send_icmp(book, data, &w.packet, w.port, kind, now);
        }
        Verdict::Drop(reason)
    }

    pub(in crate::engine) fn ask_for_neighbour(&mut self, book: &mut Book, verdict: Verdict) {
        if let Verdict::AwaitNeighbour { port, next_hop } = verdict {
            book.push_event(Event::NeighbourMissing { port, next_hop });
        }
    }
}
