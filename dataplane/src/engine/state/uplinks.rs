//! Stores and replicates the uplink of each session, and records when an uplink is lost.

use crate::engine::ShardState;
use crate::engine::uplinks::{PinStatus, SessionRouter};
use crate::injected_bug::{InjectedBug, is_injected};
use crate::route::{EgressId, PortId, RouteResolution};
use crate::session::Direction;
use crate::session::record::cold_flag;
use crate::session::uplink::{SessionUplink, UplinkEntry};
use crate::table::SlotId;
use crate::time::Now;

/// How long a session's uplink must be absent before the session is ended. A routing daemon that reconverges
/// within this time ends nothing.
pub const UPLINK_LOSS_GRACE_MS: u64 = 3_000;

/// The latest change of routes, routing rules, interfaces or their addresses.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct RoutingChange {
    /// The time of the change. `None` until the engine next learns the time.
    at: Option<Now>,
    /// True once a scan for lost uplinks has been scheduled for the change.
    pub(in crate::engine) is_scan_scheduled: bool,
}

impl RoutingChange {
    /// Returns the time since the change.
    pub(in crate::engine) fn age_ms(&mut self, now: Now) -> u64 {
        now.ms_since(*self.at.get_or_insert(now))
    }
}

impl ShardState {
    #[inline]
    pub(in crate::engine) fn session_router(&self) -> SessionRouter<'_> {
        SessionRouter { routes: &self.routes, nat: &self.nat, virtual_addresses: &self.virtual_addresses }
    }

    /// Routes a packet of a session. If the session has to move to another uplink, pins it there and
    /// replicates the move.
    pub(in crate::engine) fn route_session_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ingress_port: PortId,
    ) -> RouteResolution {
        let route = self.session_router().route(&self.sessions, slot, direction, Some(ingress_port));
        match route.pin {
            PinStatus::Unused => {}
            PinStatus::Followed => self.sessions.uplink_entry_mut(slot).mark_offered(),
            PinStatus::Moved(uplink) => self.move_to_uplink(slot, uplink),
        }
        if self.sessions.uplink_entry(slot).is_marked_lost() {
            self.update_uplink_loss(slot);
        }
        route.resolution
    }

    #[cold]
    fn move_to_uplink(&mut self, slot: SlotId, uplink: SessionUplink) {
        *self.sessions.uplink_entry_mut(slot) = UplinkEntry::new(uplink, true);
        // Two nodes with different next hops that both forward the session would move it back and forth. The
        // count of moves saturates, and that ends the exchange.
        if !matches!(uplink, SessionUplink::Outbound { moves: u8::MAX, .. }) {
            self.replication.log_urgent_change(
                &self.sessions,
                &mut self.counters.replication,
                slot,
                self.clock,
            );
        }
    }

    /// Stores the uplink of a session that was just created, or that a peer reported.
    #[inline]
    pub(in crate::engine) fn pin_session(&mut self, slot: SlotId, uplink: SessionUplink, was_offered: bool) {
        *self.sessions.uplink_entry_mut(slot) = UplinkEntry::new(uplink, was_offered);
        if matches!(uplink, SessionUplink::Inbound { .. })
            && self.session_router().current_route(&self.sessions, slot, Direction::Reply).pin
                == PinStatus::Followed
        {
            self.sessions.uplink_entry_mut(slot).mark_offered();
        }
    }

    /// Adopts the uplink from a peer's record if it replaces the stored one. Returns true if it did.
    #[inline]
    pub(super) fn merge_uplink(
        &mut self,
        slot: SlotId,
        reported: SessionUplink,
        has_later_packet: bool,
    ) -> bool {
        let is_adopted: bool =
            self.sessions.uplink_entry(slot).uplink().yields_to(reported, has_later_packet)
                && !is_injected(InjectedBug::UplinkNotReplicated);
        if is_adopted {
            self.pin_session(slot, reported, false);
            self.sessions.hot_mut(slot).egress_ids = [EgressId::UNRESOLVED.0; 2];
        }
        is_adopted
    }

    /// Checks whether the session has lost its uplink, and records or clears the time of the loss. Returns the
    /// time since the loss.
    pub(in crate::engine) fn update_uplink_loss(&mut self, slot: SlotId) -> Option<u64> {
        if self.session_router().is_uplink_lost(&self.sessions, slot) {
            // The uplink was lost in the latest routing change, or in an earlier one.
            let ago_ms: u64 = self.routing_change.age_ms(self.clock).min(UPLINK_LOSS_GRACE_MS);
            return Some(self.sessions.uplink_entry_mut(slot).mark_lost(self.clock.0, ago_ms));
        }
        if self.sessions.uplink_entry(slot).is_marked_lost() {
            self.sessions.uplink_entry_mut(slot).clear_lost();
            self.sessions.cold_mut(slot).flags &= !cold_flag::REJECT_AWAITING_NEIGHBOUR;
        }
        None
    }
}
