//! Child sessions: FTP data connections admitted through a gate (pinhole), and their links to the parent
//! control sessions.

use super::gates::{Gate, GatePlace};
use super::parents::{LOOK_MAX, SeenChild};
use crate::addr::{Addr, Tuple};
use crate::engine::packet_context::Work;
use crate::engine::packet_context::opens;
use crate::engine::{Book, shard_of};
use crate::names::ZoneId;
use crate::session::copy::Parent;
use crate::session::record::mark;
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Action, Judgement, RealDestination, SetupAck};

/// The open gate (pinhole) that matches the first packet of an FTP data connection.
pub(in crate::engine) struct Passage {
    place: GatePlace,
    gate: Gate,
    /// The policy decision for the parent control session.
    pub(in crate::engine) judgement: Judgement,
}

impl Passage {
    /// For active FTP, returns the address from which the client expects the server to connect. Returns
    /// `None` for passive FTP.
    pub(in crate::engine) fn source(&self) -> Option<Addr> {
        self.gate.parent.reversed.then_some(self.gate.control.dst)
    }
}

impl Book {
    /// Returns the open gate (pinhole) that matches the first packet of a flow into zone `to`. The packet
    /// must be a SYN between the gate's zones, and the policy must still permit the parent session and apply
    /// the FTP ALG to it.
    #[inline]
    pub(in crate::engine) fn find_gate(&self, w: &Work, to: ZoneId, now: Now) -> Option<Box<Passage>> {
        if self.helper.shared.gates.is_empty() { None } else { self.look_for_gate(w, to, now) }
    }

    #[cold]
    fn look_for_gate(&self, w: &Work, to: ZoneId, now: Now) -> Option<Box<Passage>> {
        // Only a SYN may use a gate, even if `tcp.syn_check` is off.
        if !opens(w) {
            return None;
        }
        let place = GatePlace::of(&w.packet.tuple);
        let hash = self.hosts_hash(place.from, place.to, place.port);
        let gate = self.helper.shared.gates.find(&place, hash, now)?;
        if gate.zones != [w.zone, to] {
            return None;
        }
        let [from, to] = gate.parent.zones(gate.zones);
        let real = self.real_flow(from, gate.control);
        let judgement = self.policy.as_ref()?.evaluate_dnat(from, to, &real, real != gate.control);
        if judgement.action != Action::Permit || !judgement.ftp {
            return None;
        }
        let setup_ack = if self.peers_read_format_1 { judgement.setup_ack } else { SetupAck::None };
        let judgement = Judgement { ftp: false, setup_ack, ..judgement };
        Some(Box::new(Passage { place, gate, judgement }))
    }

    /// Returns the real server for an announced data connection whose control session uses destination NAT.
    /// The data connection goes to the same server as the control session.
    #[inline]
    pub(in crate::engine) fn announced_destination(&self, w: &Work, now: Now) -> Option<RealDestination> {
        if self.helper.shared.gates.is_empty() || !opens(w) {
            return None;
        }
        let place = GatePlace::of(&w.tuple);
        let hash = self.hosts_hash(place.from, place.to, place.port);
        let gate = self.helper.shared.gates.find(&place, hash, now)?;
        self.real_child(self.nat()?, &gate.parent, w.zone, &w.tuple)
    }

    /// Returns the original-direction tuple of the child's control session, as the client sent it.
    pub(in crate::engine) fn control_of(&self, slot: SlotId, parent: &Parent) -> Tuple {
        let first = self.sessions.first_tuple(slot);
        // In active FTP, the server address that the client knows is the child's source address after NAT.
        let seen = if parent.reversed { self.outside_ends(slot).unwrap_or(first) } else { first };
        parent.tuple(&seen)
    }

    /// Marks the gate as used and makes the new session a child of the control session. If another connection
    /// used the gate first, removes the session and returns false.
    pub(in crate::engine) fn pass_gate(&mut self, slot: SlotId, passage: &Passage) -> bool {
        let parent = passage.gate.parent;
        if !self.helper.shared.gates.pass(&passage.place, parent.id) {
            self.counters.created -= 1;
            self.free(slot);
            return false;
        }
        self.counters.helper.used += 1;
        self.adopt(slot, parent);
        self.set_synced(slot, passage.judgement.sync);
        true
    }

    /// Registers a child session replicated from a peer, and marks its gate as used.
    pub(in crate::engine) fn adopt_copy(&mut self, slot: SlotId, parent: Parent) {
        self.helper.shared.gates.pass(&GatePlace::of(&self.sessions.first_tuple(slot)), parent.id);
        self.adopt(slot, parent);
    }

    fn adopt(&mut self, slot: SlotId, parent: Parent) {
        self.sessions.cold_mut(slot).marks |= mark::CHILD;
        self.helper.children.insert(slot, parent);
        let tuple = self.control_of(slot, &parent);
        let shard = shard_of(self.sessions.hash(&tuple.canonical().0), self.config.shards);
        self.helper.shared.parents.join(parent.id, tuple, shard);
    }

    pub(super) fn forget_child(&mut self, slot: SlotId) {
        if let Some(parent) = self.helper.children.remove(&slot) {
            self.helper.shared.parents.leave(parent.id);
        }
    }

    /// Returns the session's parent, or `None` if the session is not a child.
    #[inline]
    pub(in crate::engine) fn parent_of(&self, slot: SlotId) -> Option<Parent> {
        self.helper.children.get(&slot).copied()
    }

    /// Returns false if the session is a child and some nodes do not support cluster format 1. Such a session
    /// must not be replicated, because those nodes would treat it as an ordinary session and deny it.
    #[inline]
    pub(in crate::engine) fn may_send_child(&self, slot: SlotId) -> bool {
        self.peers_read_format_1 || self.parent_of(slot).is_none()
    }

    /// Records that an operator cleared an FTP control session, so that every shard ends its data
    /// connections.
    pub(in crate::engine) fn clear_children(&self, parent: SlotId) {
        if !self.helper.shared.parents.is_empty() {
            self.helper.shared.parents.clear(self.sessions.cold(parent).id());
        }
    }

    /// Publishes the last-seen times of the next batch of children, and ends children whose parent was
    /// cleared.
    pub(super) fn tend_children(&mut self) {
        let from = SlotId(self.helper.next_child);
        let seen = |(slot, parent): (&SlotId, &Parent)| -> SeenChild {
            let here = self.saw_last_packet(*slot).then(|| self.sessions.hot(*slot).last_seen_ms);
            (*slot, parent.id, here)
        };
        let children: ArrayVec<SeenChild, LOOK_MAX> =
            self.helper.children.range(from..).take(LOOK_MAX).map(seen).collect();
        let last = children.last().filter(|_| children.is_full());
        self.helper.next_child = last.map_or(0, |(slot, ..)| slot.0 + 1);
        if !children.is_empty() {
            for slot in self.helper.shared.parents.note(&children) {
                self.end(slot, EndReason::Cleared);
            }
        }
    }

    /// Refreshes the idle timers of control sessions from the activity of their children, because a control
    /// connection is idle during a transfer. A closing control session is not refreshed: it expires while the
    /// transfer continues.
    pub(super) fn tend_parents(&mut self) {
        let mut last = self.helper.last_parent;
        let parents = self.helper.shared.parents.parents(self.config.shard, &mut last);
        self.helper.last_parent = last;
        for (id, tuple, seen_ms) in parents {
            let Some(slot) = self.sessions.find_id(id, &tuple) else { continue };
            let hot = self.sessions.hot_mut(slot);
            let is_younger = seen_ms.wrapping_sub(hot.last_seen_ms) as i32 > 0;
            if is_younger && !State::from_u8(hot.state).is_closing() {
                hot.last_seen_ms = seen_ms;
            }
        }
    }
}
