//! Builds and applies the supplements of session records.

use crate::addr::Tuple;
use crate::engine::ShardState;
use crate::engine::state::borrowers::ReplicaReader;
use crate::session::owner::NodeIncarnation;
use crate::session::record::SessionId;
use crate::session::replica::SessionSupplement;
use crate::table::SlotId;

impl ShardState {
    /// Returns the supplement for the record of a session that has changed.
    #[inline]
    pub fn supplement_for_change(&self, slot: SlotId) -> Option<SessionSupplement> {
        self.shared_reconnecting_syn(slot).map(SessionSupplement::ReconnectingSyn)
    }

    /// Applies a supplement after its record. Does nothing if this node has not accepted the session.
    pub fn apply_supplement(
        &mut self,
        sender: NodeIncarnation,
        id: SessionId,
        tuple: &Tuple,
        supplement: &SessionSupplement,
    ) {
        let (Some(slot), Some(view)) = (self.sessions.find_by_id(id, tuple), &self.cluster_view) else {
            return;
        };
        match supplement {
            SessionSupplement::ReconnectingSyn(syn) => self.remember_syn_of_peer(slot, *syn),
            SessionSupplement::InheritedCounts(counts) => {
                self.replication.inherit_counts(&mut self.sessions, view, slot, sender, counts)
            }
        }
    }
}

impl ReplicaReader<'_> {
    /// Returns the supplement for a record in a resync of `receiver`.
    pub fn supplement_for_resync(
        &self,
        slot: SlotId,
        receiver: NodeIncarnation,
    ) -> Option<SessionSupplement> {
        let view = self.cluster_view.as_deref()?;
        self.replication
            .counts_to_pass_on(self.sessions, view, slot, receiver)
            .map(SessionSupplement::InheritedCounts)
    }
}
