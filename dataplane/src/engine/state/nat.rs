//! NAT operations that also involve the FTP ALG, the policy or the end of a session.

use crate::engine::ShardState;
use crate::engine::packet_context::PacketContext;
use crate::nat::ReplyIndex;
use crate::port_blocks::PortBlocks;
use crate::table::SlotId;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::{Action, Policy, PolicyDecision, TranslatedDestination};

impl ShardState {
    /// Sets the reply index shared with the node's other workers. Call this before installing the first
    /// policy.
    pub fn set_shared_reply_index(&mut self, reply_index: Arc<ReplyIndex>) {
        self.nat.set_shared_reply_index(reply_index);
    }

    /// Sets the source NAT ports that this node may allocate. An empty set also invalidates the node's
    /// existing mappings: it has joined a cluster in which those ports belong to other nodes.
    pub fn set_snat_port_blocks(&mut self, ports: PortBlocks) {
        self.nat.set_allocatable_ports(ports, self.clock);
    }

    /// Returns the destination of a new flow after destination NAT, or `None` if it is not translated.
    pub(in crate::engine) fn new_flow_dnat_destination(
        &self,
        ctx: &PacketContext,
        now: Now,
    ) -> Option<TranslatedDestination> {
        self.nat.nat_rules().filter(|_| ctx.packet.is_v4 && !ctx.is_nat_undone)?;
        self.alg
            .pinhole_dnat_destination(&self.sessions, &self.nat, &self.routes, ctx, now)
            .or_else(|| self.nat.dnat_destination(&self.routes, ctx.zone, &ctx.tuple))
    }

    /// Ends sessions that lost their NAT tuple to a newer session from another node. This happens when two
    /// nodes allocate the same tuple while they cannot reach each other.
    #[inline]
    pub(in crate::engine) fn end_displaced_nat_sessions(&mut self) {
        for slot in self.nat.take_nat_conflict_slots() {
            if self.nat.has_lost_nat_tuple_conflict(&self.sessions, slot) {
                self.yield_nat_tuple(slot);
            }
        }
    }
}

impl ShardState {
    /// Changes a permit decision to reject if the session's NAT mapping is no longer valid under the active
    /// policy. The session then ends, and both endpoints of a TCP connection are notified.
    pub(in crate::engine) fn reject_if_nat_invalid(
        &self,
        slot: SlotId,
        decision: PolicyDecision,
    ) -> PolicyDecision {
        let is_nat_invalid = || {
            self.nat.was_translated_before_cluster_join(&self.sessions, slot)
                || self.nat.is_nat_mapping_changed(
                    &self.sessions,
                    &self.routes,
                    slot,
                    self.alg.parent_of(slot),
                    self.nat.nat_rules().map(|nat| &**nat),
                    None,
                )
        };
        match decision.action {
            Action::Permit if is_nat_invalid() => PolicyDecision { action: Action::Reject, ..decision },
            _ => decision,
        }
    }

    /// Returns true if the session's NAT mapping would be invalid under the `candidate` policy.
    pub(in crate::engine) fn would_invalidate_nat(&self, slot: SlotId, candidate: &Policy) -> bool {
        self.nat.is_nat_mapping_changed(
            &self.sessions,
            &self.routes,
            slot,
            self.alg.parent_of(slot),
            candidate.nat_rules().map(|nat| &**nat),
            None,
        )
    }
}
