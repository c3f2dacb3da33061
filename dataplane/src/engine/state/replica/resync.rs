//! Table scans for resync: finding the sessions and deletions to send, removing sessions that a peer no
//! longer has, and handling the loss of a peer.

use crate::engine::ShardState;
use crate::engine::replication::{PeerIndex, ResyncAction};
use crate::engine::state::borrowers::Ending;
use crate::engine::state::borrowers::ReplicaReader;
use crate::nat::port_blocks::PortBlocks;
use crate::session::EndReason;
use crate::session::owner::NodeIncarnation;
use crate::session::replica::DeletionRecord;
use crate::table::SlotId;
use crate::time::Now;

impl ShardState {
    /// Counts the unreplicated sessions whose translated source port is in `ports`, in up to `scan_max` slots
    /// from `cursor`. If `end_sessions` is set, closes those sessions instead and counts 0. Returns the count
    /// and the next cursor.
    pub fn count_or_close_unreplicated_nat(
        &mut self,
        ports: PortBlocks,
        cursor: u32,
        scan_max: u32,
        end_sessions: bool,
        now: Now,
    ) -> (u32, Option<u32>) {
        if !self.nat.may_have_nat_sessions() {
            return (0, None);
        }
        self.clock = now;
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        let mut count = 0;
        for slot in (cursor..end).map(SlotId) {
            let is_unreplicated =
                self.sessions.hot(slot).in_use() && !self.replication.is_replicable(&self.sessions, slot);
            if !is_unreplicated
                || !self
                    .nat
                    .nat_tuple(&self.sessions, slot)
                    .is_some_and(|nat_tuple| ports.contains_port(nat_tuple.src_port))
            {
                continue;
            }
            match end_sessions {
                true => self.ending().end_session(slot, EndReason::Denied),
                false => count += 1,
            }
        }
        (count, next)
    }

    /// Records the log head at the start of a resync from the peer. `generation` is the mark-and-sweep
    /// generation of that resync. Mark-and-sweep spares sessions logged after this point, since the resync
    /// cannot have included them.
    pub fn note_resync_start(&mut self, peer: PeerIndex, generation: u32) {
        self.replication.note_resync_start(peer, generation);
    }

    /// Runs mark-and-sweep after a resync from `peer`, over the sessions that the peer owns in up to
    /// `scan_max` slots from `cursor`. `first_generation` is the first mark-and-sweep generation of the
    /// peer's current incarnation, and `resync_generation` is the generation of this resync. Returns the next
    /// cursor, or `None` at the end of the table.
    ///
    /// - A session that the peer sent in its current incarnation, but not since this resync began, no longer
    ///   exists there. It is removed without a tombstone.
    /// - If this node has forwarded such a session, has refused its deletion, or knows its latest packet from
    ///   another node, the session is instead sent to the peer, which replies with its own state.
    /// - A session that the peer's current incarnation never sent is also sent to the peer.
    /// - A session that this node logged since the resync began is left alone.
    #[expect(clippy::too_many_arguments)]
    pub fn sweep_sessions_missing_from_resync(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        first_generation: u32,
        resync_generation: u32,
        cursor: u32,
        scan_max: u32,
        now: Now,
    ) -> Option<u32> {
        self.clock = now;
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            if !self.replication.is_replicable(&self.sessions, slot) {
                continue;
            }
            let id = self.sessions.cold_lines(slot).id();
            if self.cluster_view.as_ref().is_none_or(|v| v.local_node == sender || v.owner(id) != sender) {
                continue;
            }
            self.ending().sweep_slot_if_unmarked(slot, peer, first_generation, resync_generation);
        }
        next
    }

    /// Marks a peer's incarnation as dead and starts relaying its recent records, which may not have reached
    /// every node. The records are logged as local changes, a few on each call of the sweep.
    pub fn handle_peer_death(&mut self, peer: PeerIndex, incarnation: NodeIncarnation, now: Now) {
        if !self.replication.is_enabled() {
            return;
        }
        self.replication.mark_peer_dead(peer, incarnation);
        self.clock = now;
        self.replication.start_dead_peer_relay(
            &self.sessions,
            self.cluster_view.as_deref(),
            &mut self.counters.replication,
            peer,
            now,
        );
    }

    /// Handles the loss of the connection to a peer's incarnation. If that incarnation is neither alive in
    /// the view nor marked dead, no death will be reported for it, so its recent records are relayed now.
    pub fn handle_peer_disconnect(&mut self, peer: PeerIndex, incarnation: NodeIncarnation, now: Now) {
        let is_alive = self.cluster_view.as_ref().is_none_or(|view| view.is_alive(incarnation));
        let is_dead = !self.replication.is_enabled() || self.replication.is_peer_dead(peer, incarnation);
        if !is_alive && !is_dead {
            self.clock = now;
            self.replication.start_dead_peer_relay(
                &self.sessions,
                self.cluster_view.as_deref(),
                &mut self.counters.replication,
                peer,
                now,
            );
        }
    }

    /// Calls `visit` for every peer with which a resync is needed, and clears the list. Such a peer sent
    /// sessions that were rejected because their origin (the node that created them) seemed alive. The origin
    /// has since died, so this node is missing those sessions.
    pub fn take_resync_requests(&mut self, visit: impl FnMut(PeerIndex)) {
        self.replication.take_resync_requests(visit);
    }
}

impl ReplicaReader<'_> {
    /// Calls `visit` for every replicated session that this node owns, in up to `scan_max` slots from
    /// `cursor`. Returns the next cursor, or `None` at the end of the table.
    pub fn scan_owned_sessions(
        &self,
        cursor: u32,
        scan_max: u32,
        visit: &mut dyn FnMut(SlotId),
    ) -> Option<u32> {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            if self.replication.is_replicable(self.sessions, slot) && self.ownership().is_local_owner(slot) {
                visit(slot);
            }
        }
        next
    }

    /// Like [`Self::scan_owned_sessions`], but also includes other nodes' sessions that this node logged at
    /// sequence number `since_seq` or later. The peer being resynced may have missed those updates, and the
    /// owner may not have had them yet when it sent the session.
    pub fn scan_for_resync(
        &self,
        cursor: u32,
        scan_max: u32,
        since_seq: u64,
        visit: &mut dyn FnMut(SlotId),
    ) -> Option<u32> {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);

        for slot in (cursor..end).map(SlotId) {
            if self.replication.is_replicable(self.sessions, slot)
                && (self.ownership().is_local_owner(slot)
                    || self.ownership().is_being_handed_over(slot)
                    || self.replication.was_in_change_log_since(slot, since_seq))
            {
                visit(slot);
            }
        }
        next
    }

    /// Calls `visit` for every deletion logged at sequence number `since_seq` or later, in up to `scan_max`
    /// tombstones from `cursor`. Returns the next cursor, or `None` at the end.
    ///
    /// The log may have dropped these entries before the peer being resynced read them. Possibly no other
    /// node sends them, because a view change also changes the owner of a deleted session.
    pub fn scan_deletions(
        &self,
        cursor: u32,
        scan_max: u32,
        since_seq: u64,
        now: Now,
        visit: &mut dyn FnMut(DeletionRecord),
    ) -> Option<u32> {
        self.replication.scan_deletions(cursor, scan_max, since_seq, now, visit)
    }

    /// Returns the number of sessions that `peer` has sent. A session counts once in each mark-and-sweep generation.
    pub fn sessions_marked_by(&self, peer: PeerIndex) -> u64 {
        self.replication.sessions_marked_by(peer)
    }
}

impl Ending<'_> {
    fn sweep_slot_if_unmarked(
        &mut self,
        slot: SlotId,
        peer: PeerIndex,
        first_generation: u32,
        resync_generation: u32,
    ) {
        match self.replication.resync_action(self.sessions, slot, peer, first_generation, resync_generation) {
            ResyncAction::Keep => {}
            ResyncAction::SendToOwner if self.ownership().is_being_handed_over(slot) => {}
            ResyncAction::Remove => {
                self.counters.replication.swept += 1;
                self.remove_local(slot);
            }
            ResyncAction::SendToOwner => {
                if self.replication.log_session(
                    self.sessions,
                    &mut self.counters.replication,
                    slot,
                    self.clock,
                ) {
                    self.counters.replication.returned += 1;
                }
            }
        }
    }
}
