//! Which node decides about a session (`docs/internals/replication.md#who-decides`).

use crate::addr::proto;
use crate::engine::replication::ReceivedRecord;
use crate::engine::state::borrowers::Ownership;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};
use crate::session::record::{ColdLines, SessionId};
use crate::session::replica::DeletionClaim;
use crate::session::{Direction, State};
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Time after the loss of a peer in which its busy connections reach the remaining nodes.
const TAKEOVER_SETTLE_MS: u64 = 3_000;

pub(super) fn is_open_connection(state: State) -> bool {
    matches!(state, State::Established | State::HalfClosed)
}

impl Ownership<'_> {
    /// Returns true if this node owns the session according to the cluster view, or if there is no view.
    pub(in crate::engine) fn is_local_owner(&self, slot: SlotId) -> bool {
        self.owns_id(self.sessions.cold_lines(slot).id())
    }

    pub(super) fn owns_id(&self, id: SessionId) -> bool {
        self.cluster_view.as_ref().is_none_or(|view| view.is_owned_locally(id))
    }

    pub(super) fn is_sent_by_owner(&self, received: &ReceivedRecord<'_>) -> bool {
        self.cluster_view
            .as_ref()
            .is_some_and(|view| view.owner(received.record.origin.id) == received.sender)
    }

    /// Returns true if this node is standalone, or in sync with its peers.
    pub(in crate::engine) fn is_in_sync(&self) -> bool {
        self.cluster_view.as_ref().is_none_or(|v| v.in_sync_nodes().contains(&v.local_node))
    }

    /// Returns true if the current incarnation of this node created the session.
    pub(super) fn is_created_here(&self, id: SessionId) -> bool {
        let me = self.cluster_view.as_ref().map_or(self.config.node_id, |v| v.local_node.node);
        id.incarnation == self.config.incarnation && id.origin_node == me
    }

    /// Returns true if it falls to this node to end the session when it is cleared or denied: this node owns the
    /// session, or the owner may have dropped its copy.
    pub(in crate::engine) fn may_revoke(&self, slot: SlotId) -> bool {
        !self.replication.is_enabled()
            || self.is_local_owner(slot)
            || self.replication.has_refused_claim(slot)
    }

    /// Returns true if a peer owns the session, but its deletion could not arrive. Other members then keep it alive.
    pub(in crate::engine) fn has_unlinked_owner(&self, slot: SlotId) -> bool {
        self.cluster_view.as_ref().is_some_and(|view| {
            let owner: NodeIncarnation = view.owner(self.sessions.cold_lines(slot).id());
            owner != view.local_node && !self.replication.is_linked_to(owner.node)
        })
    }

    /// Returns true if this node may end the session or send an idle query as soon as the timeout elapses,
    /// without waiting for the staleness bound. This node must own the session. If the session is shared, no
    /// query may be pending, and every node that may have seen newer packets must be alive.
    pub(super) fn may_expire_without_grace(&self, slot: SlotId) -> bool {
        if !self.sessions.hot(slot).in_use() || !self.is_local_owner(slot) {
            return false;
        }
        let Some(view) = self.cluster_view.as_ref().filter(|_| self.replication.is_enabled()) else {
            return true;
        };
        if !self.sessions.is_shared_with_peer(slot) {
            return true;
        }
        !self.replication.is_idle_query_pending(slot) && !self.involves_lost_peer(view, slot)
    }

    pub(super) fn involves_lost_peer(&self, view: &ClusterLivenessView, slot: SlotId) -> bool {
        let id: SessionId = self.sessions.cold_lines(slot).id();
        let origin = NodeIncarnation { node: id.origin_node, incarnation: id.incarnation };
        let is_origin_alive = self.is_created_here(id) || view.is_alive(origin);
        !is_origin_alive || !self.replication.are_reporting_peers_alive(slot)
    }

    /// Returns true if the session has timed out since the loss of a peer, and remains only because that peer may
    /// have seen a later packet (`docs/internals/overload.md#orphaned-sessions`).
    #[inline]
    pub(super) fn is_orphan(&self, slot: SlotId, hot: &HotLine, now: Now) -> bool {
        let (Some(view), Some(lost_at)) = (self.cluster_view, self.replication.peer_lost_at) else {
            return false;
        };
        let [timeout_ms, _] = self.sessions.expiry_times().local_and_shared_expiry_ms(hot.timeout_class);
        let overdue_ms: u32 = hot.idle_ms(now.wrapping_ms_u32()).saturating_sub(timeout_ms);
        // A session that already looked expired while the peer was alive was in use, or its owner would have ended it.
        let was_in_use: bool =
            u64::from(overdue_ms) > now.ms_since(lost_at) + u64::from(view.failure_detection_ms);
        hot.in_use()
            && overdue_ms > 0
            && (!was_in_use || now.ms_since(lost_at) > u64::from(timeout_ms))
            && self.sessions.is_shared_with_peer(slot)
            && self.involves_lost_peer(view, slot)
    }

    /// Returns true for an orphan that has had time to show a packet, and that no other live node has forwarded.
    #[inline]
    pub(super) fn is_abandoned(&self, slot: SlotId, hot: &HotLine, now: Now) -> bool {
        self.replication.peer_lost_at.is_some_and(|at| now.ms_since(at) >= TAKEOVER_SETTLE_MS)
            && self.is_orphan(slot, hot, now)
            && self.is_in_sync()
            && self
                .cluster_view
                .as_ref()
                .is_some_and(|view| !self.replication.is_forwarded_by_live_peer(view, slot))
    }

    /// Returns true if this node owns the session, and no live peer has forwarded it.
    pub(in crate::engine) fn is_sole_forwarder(&self, slot: SlotId) -> bool {
        self.is_local_owner(slot)
            && (self.replication.peer_packets_and_bytes(slot).0 == [0; 2]
                || !self.replication.is_reported_by_live_peer(slot))
    }

    pub(super) fn packets_on_all_nodes(&self, slot: SlotId, cold: &ColdLines) -> [u64; 2] {
        let (peer_packets, _) = self.replication.peer_packets_and_bytes(slot);
        Direction::BOTH.map(|it| cold.packets_by_direction[it].saturating_add(peer_packets[it]))
    }

    /// Returns true for a UDP flow with at most one packet in each direction.
    pub(super) fn is_single_exchange(&self, slot: SlotId) -> bool {
        self.sessions.hot(slot).protocol == proto::UDP
            && self.packets_on_all_nodes(slot, self.sessions.cold_lines(slot)).iter().all(|count| *count <= 1)
    }

    /// Returns true if peers may displace the session until they learn of its next packet.
    pub(super) fn may_be_displaced_by_peers(&self, slot: SlotId) -> bool {
        self.replication.is_enabled() && self.is_single_exchange(slot)
    }

    /// Returns the claim for a session that has lost its uplink. Only an isolated node can be wrong about
    /// carrying the session.
    pub(in crate::engine) fn uplink_loss_claim(&self, slot: SlotId) -> Option<DeletionClaim> {
        let is_isolated: bool = self.cluster_view.as_ref()?.alive_nodes().len() == 1;
        (is_isolated && self.replication.is_known_to_absent_peer(self.sessions, slot))
            .then_some(DeletionClaim::UplinkLoss)
    }

    /// Returns the claim for an expired session. There is none for a non-TCP flow that this node forwarded
    /// last, because its next packet creates a new session, which the old one must not displace.
    pub(in crate::engine) fn expiry_claim(&self, slot: SlotId) -> Option<DeletionClaim> {
        let may_continue_elsewhere = || match State::from_u8(self.sessions.hot(slot).connection_state) {
            State::OneWay | State::Replied => !self.replication.was_last_packet_local(self.sessions, slot),
            state => is_open_connection(state),
        };
        (self.replication.is_known_to_absent_peer(self.sessions, slot) && may_continue_elsewhere())
            .then_some(DeletionClaim::UnconfirmedExpiry)
    }
}
