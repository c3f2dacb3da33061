//! Child sessions: FTP data connections admitted through a pinhole, and their links to the parent control
//! sessions.

use super::counters::AlgCounters;
use super::parents::{ALG_SCAN_ENTRIES_MAX, ChildActivity};
use super::pinholes::{Pinhole, PinholeKey};
use super::{AlgState, address_pair_hash};
use crate::addr::{Addr, Tuple};
use crate::engine::nat::NatState;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::sessions::Sessions;
use crate::engine::shard_for_flow_hash;
use crate::names::ZoneId;
use crate::route::RouteSnapshot;
use crate::session::State;
use crate::session::record::cold_flag;
use crate::session::replica::ParentSession;
use crate::session::uplink::SessionUplink;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{PolicyDecision, TranslatedDestination};

/// An open pinhole that matches a packet, before the policy has been checked.
pub(in crate::engine) struct OpenPinhole {
    key: PinholeKey,
    pinhole: Pinhole,
}

impl OpenPinhole {
    /// Returns the source and destination zone of the control session.
    pub(in crate::engine) fn control_zones(&self) -> [ZoneId; 2] {
        self.pinhole.parent.orient_zones_for_child(self.pinhole.zones)
    }

    /// Returns the original-direction tuple of the control session, as the client sent it.
    pub(in crate::engine) fn control_tuple(&self) -> Tuple {
        self.pinhole.control_tuple
    }

    /// Attaches the policy decision that permits the control session.
    pub(in crate::engine) fn with_control_decision(self, decision: PolicyDecision) -> PinholeMatch {
        PinholeMatch { key: self.key, pinhole: self.pinhole, decision }
    }
}

/// An open pinhole that matches the first packet of an FTP data connection, and whose control session the
/// policy still permits.
pub(in crate::engine) struct PinholeMatch {
    key: PinholeKey,
    pinhole: Pinhole,
    /// The policy decision for the parent control session.
    pub(in crate::engine) decision: PolicyDecision,
}

impl PinholeMatch {
    /// For active FTP, returns the address from which the client expects the server to connect. Returns
    /// `None` for passive FTP.
    pub(in crate::engine) fn active_ftp_source(&self) -> Option<Addr> {
        self.pinhole.parent.server_connects_to_client.then_some(self.pinhole.control_tuple.dst)
    }
}

impl AlgState {
    /// Returns the real server for an announced data connection whose control session uses destination NAT.
    /// The data connection goes to the same server as the control session.
    #[inline]
    pub(in crate::engine) fn pinhole_dnat_destination(
        &self,
        sessions: &Sessions,
        nat: &NatState,
        routes: &RouteSnapshot,
        ctx: &PacketContext,
        now: Now,
    ) -> Option<TranslatedDestination> {
        if self.shared.pinholes.is_empty() || !is_opening_packet(ctx) {
            return None;
        }
        let key = PinholeKey::from_tuple(&ctx.tuple);
        let hash = address_pair_hash(sessions, key.src, key.dst, key.dst_port);
        let pinhole = self.shared.pinholes.find(&key, hash, now)?;
        nat.child_dnat_destination(routes, nat.nat_rules()?, &pinhole.parent, ctx.zone, &ctx.tuple)
    }

    /// Registers a child session replicated from a peer, and marks its pinhole as used.
    pub(in crate::engine) fn register_child_replica(
        &mut self,
        sessions: &mut Sessions,
        nat: &NatState,
        slot: SlotId,
        parent: ParentSession,
    ) {
        self.shared.pinholes.mark_used(&PinholeKey::from_tuple(&sessions.original_tuple(slot)), parent.id);
        self.register_child(sessions, nat, slot, parent);
    }

    fn register_child(
        &mut self,
        sessions: &mut Sessions,
        nat: &NatState,
        slot: SlotId,
        parent: ParentSession,
    ) {
        sessions.cold_mut(slot).flags |= cold_flag::ALG_CHILD;
        self.parent_by_child_slot.insert(slot, parent);
        let tuple = control_tuple(sessions, nat, slot, &parent);
        let shard = shard_for_flow_hash(sessions.hash(&tuple.key_and_forward_flag().0), self.shard_count);
        self.shared.parent_sessions.add_child(parent.id, tuple, shard);
    }

    pub(super) fn unregister_child(&mut self, slot: SlotId) {
        if let Some(parent) = self.parent_by_child_slot.remove(&slot) {
            self.shared.parent_sessions.remove_child(parent.id);
        }
    }

    /// Returns the session's parent, or `None` if the session is not a child.
    #[inline]
    pub(in crate::engine) fn parent_of(&self, slot: SlotId) -> Option<ParentSession> {
        self.parent_by_child_slot.get(&slot).copied()
    }

    /// Records that an operator cleared an FTP control session, so that every shard ends its data
    /// connections.
    pub(in crate::engine) fn mark_parent_cleared(&self, sessions: &Sessions, parent: SlotId) {
        if !self.shared.parent_sessions.is_empty() {
            self.shared.parent_sessions.mark_cleared_by_operator(sessions.cold_lines(parent).id());
        }
    }

    /// Refreshes the idle timers of control sessions from the activity of their children, because a control
    /// connection is idle during a transfer. A closing control session is not refreshed: it expires while the
    /// transfer continues.
    pub(in crate::engine) fn refresh_parent_idle_timers(&mut self, sessions: &mut Sessions) {
        let mut last = self.last_scanned_parent;
        let parents =
            self.shared.parent_sessions.scan_parents_with_child_activity(self.shard_index, &mut last);
        self.last_scanned_parent = last;
        for (id, tuple, seen_ms) in parents {
            let Some(slot) = sessions.find_by_id(id, &tuple) else { continue };
            let hot = sessions.hot_mut(slot);
            let is_more_recent = seen_ms.wrapping_sub(hot.last_seen_ms) as i32 > 0;
            if is_more_recent && !State::from_u8(hot.connection_state).is_closing() {
                hot.last_seen_ms = seen_ms;
            }
        }
    }

    #[inline]
    pub(in crate::engine) fn has_pinholes(&self) -> bool {
        !self.shared.pinholes.is_empty()
    }

    /// Returns the open pinhole for the first packet of a flow into zone `to`. The caller must check that the
    /// policy still permits the control session.
    pub(in crate::engine) fn match_pinhole(
        &self,
        sessions: &Sessions,
        ctx: &PacketContext,
        to: ZoneId,
        now: Now,
    ) -> Option<OpenPinhole> {
        self.pinhole_for_syn(sessions, ctx, now).filter(|open| open.pinhole.zones[1] == to)
    }

    /// Returns the uplink of the control session that announced the packet's connection, and the address at
    /// which the client knows the server. Returns `None` unless the connection must leave by that uplink.
    #[cold]
    pub(in crate::engine) fn announced_uplink(
        &self,
        sessions: &Sessions,
        ctx: &PacketContext,
        now: Now,
    ) -> Option<(SessionUplink, Addr)> {
        let pinhole: Pinhole = self.pinhole_for_syn(sessions, ctx, now)?.pinhole;
        let is_control_inbound: bool = matches!(pinhole.control_uplink, SessionUplink::Inbound { .. });
        (is_control_inbound == pinhole.parent.server_connects_to_client)
            .then_some((pinhole.control_uplink, pinhole.control_tuple.dst))
    }

    /// Returns the open pinhole that the packet matches, whatever zone the packet is routed to.
    fn pinhole_for_syn(&self, sessions: &Sessions, ctx: &PacketContext, now: Now) -> Option<OpenPinhole> {
        // Only a SYN may use a pinhole, even if `tcp.syn_check` is off.
        if !is_opening_packet(ctx) {
            return None;
        }
        let key = PinholeKey::from_tuple(&ctx.packet.tuple);
        let hash = address_pair_hash(sessions, key.src, key.dst, key.dst_port);
        let pinhole = self.shared.pinholes.find(&key, hash, now)?;
        if pinhole.zones[0] != ctx.zone {
            return None;
        }
        Some(OpenPinhole { key, pinhole })
    }

    /// Marks the pinhole as used and registers the session as a child. Returns false if another connection
    /// used the pinhole first.
    pub(in crate::engine) fn claim_pinhole(
        &mut self,
        sessions: &mut Sessions,
        nat: &NatState,
        counters: &mut AlgCounters,
        slot: SlotId,
        pinhole_match: &PinholeMatch,
    ) -> bool {
        let parent = pinhole_match.pinhole.parent;
        if !self.shared.pinholes.mark_used(&pinhole_match.key, parent.id) {
            return false;
        }
        counters.pinholes_used += 1;
        self.register_child(sessions, nat, slot, parent);
        true
    }

    /// Publishes the last-seen times of the next batch of children, and returns those whose parent was
    /// cleared. `local_seen_ms` returns the time of a session's last packet if it passed through this node.
    pub(in crate::engine) fn publish_activity_and_find_orphans(
        &mut self,
        local_seen_ms: impl Fn(SlotId) -> Option<u32>,
    ) -> ArrayVec<SlotId, ALG_SCAN_ENTRIES_MAX> {
        let from = SlotId(self.next_child_scan_slot);
        let child_activity = |(slot, parent): (&SlotId, &ParentSession)| -> ChildActivity {
            (*slot, parent.id, local_seen_ms(*slot))
        };
        let children: ArrayVec<ChildActivity, ALG_SCAN_ENTRIES_MAX> =
            self.parent_by_child_slot.range(from..).take(ALG_SCAN_ENTRIES_MAX).map(child_activity).collect();
        let last = children.last().filter(|_| children.is_full());
        self.next_child_scan_slot = last.map_or(0, |(slot, ..)| slot.0 + 1);
        if children.is_empty() {
            ArrayVec::new()
        } else {
            self.shared.parent_sessions.record_activity_and_find_orphans(&children)
        }
    }
}

/// Returns the original-direction tuple of the child's control session, as the client sent it.
pub(in crate::engine) fn control_tuple(
    sessions: &Sessions,
    nat: &NatState,
    slot: SlotId,
    parent: &ParentSession,
) -> Tuple {
    let original = sessions.original_tuple(slot);
    // In active FTP, the server address that the client knows is the child's source address after NAT.
    let client_view = if parent.server_connects_to_client {
        nat.nat_tuple(sessions, slot).unwrap_or(original)
    } else {
        original
    };
    parent.tuple(&client_view)
}
