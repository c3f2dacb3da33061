//! Passes a session's totals on to a node that has started since (`docs/internals/replication.md#counters`).

use super::meta::PeerSessionReport;
use super::{EnabledReplication, ReceivedRecord, Replication};
use crate::engine::sessions::Sessions;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};
use crate::session::record::local_flag;
use crate::session::replica::{InheritedCounts, TrafficCounts};
use crate::table::{SlotId, ZeroedArray};

const NO_TRAFFIC: TrafficCounts = [0; 4];

fn add(a: TrafficCounts, b: TrafficCounts) -> TrafficCounts {
    std::array::from_fn(|at| a[at].saturating_add(b[at]))
}

fn subtract(a: TrafficCounts, b: TrafficCounts) -> TrafficCounts {
    std::array::from_fn(|at| a[at].saturating_sub(b[at]))
}

fn smaller(a: TrafficCounts, b: TrafficCounts) -> TrafficCounts {
    std::array::from_fn(|at| a[at].min(b[at]))
}

impl EnabledReplication {
    /// Sums what the peers' latest incarnations have reported, for those that `is_included` accepts.
    fn reported_by(&self, slot: SlotId, is_included: impl Fn(NodeIncarnation) -> bool) -> TrafficCounts {
        let peers = self.session_meta.peer_incarnations().filter(|(_, it)| is_included(*it));
        let reports = peers.filter_map(|(peer, _)| {
            let first_generation: u32 = self.session_meta.peer_state(peer)?.first_resync_generation;
            self.session_meta.peer_report(slot, peer).filter(|it| it.resync_generation >= first_generation)
        });
        reports.map(PeerSessionReport::counts).fold(NO_TRAFFIC, add)
    }

    fn provisional_counts(&self, sessions: &Sessions, slot: SlotId) -> TrafficCounts {
        self.provisional_counts
            .as_ref()
            .filter(|_| sessions.cold_lines(slot).has_local_flag(local_flag::HAS_PROVISIONAL_COUNTS))
            .map_or(NO_TRAFFIC, |counts| counts.as_slice()[slot.0 as usize])
    }

    /// Removes from the totals what a peer's first report is about to add again.
    #[cold]
    pub(super) fn settle_provisional_counts(&mut self, slot: SlotId, received: &ReceivedRecord<'_>) {
        if let Some(counts) = &mut self.provisional_counts
            && self.session_meta.peer_report(slot, received.peer).is_none()
        {
            let ([p0, p1], [b0, b1]) = (received.record.forwarded_packets, received.record.forwarded_bytes);
            let provisional: &mut TrafficCounts = &mut counts.as_mut_slice()[slot.0 as usize];
            let (repeated, meta) = (smaller(*provisional, [p0, p1, b0, b1]), self.session_meta.get_mut(slot));
            *provisional = subtract(*provisional, repeated);
            meta.set_peer_counts(subtract(meta.peer_counts(), repeated));
        }
    }
}

impl Replication {
    /// Returns what `receiver` cannot learn from the session's record, if there is anything.
    pub(in crate::engine) fn counts_to_pass_on(
        &self,
        sessions: &Sessions,
        view: &ClusterLivenessView,
        slot: SlotId,
        receiver: NodeIncarnation,
    ) -> Option<InheritedCounts> {
        let r = self.active.as_ref()?;
        let all: TrafficCounts =
            Some(r.session_meta.get(slot).peer_counts()).filter(|it| *it != NO_TRAFFIC)?;
        // A node that seems dead may be behind a partition. Only its successor proves that it reports no more.
        let may_report = |it: NodeIncarnation| {
            it.node != receiver.node
                && !view.alive_nodes().iter().any(|live| live.node == it.node && *live != it)
        };
        let (of_receiver, of_others) =
            (r.reported_by(slot, |it| it == receiver), r.reported_by(slot, may_report));
        let may_have_wrapped: bool = smaller(all, PeerSessionReport::COUNTS_MAX) != all;
        if may_have_wrapped && add(of_receiver, of_others) != NO_TRAFFIC {
            return (of_receiver == NO_TRAFFIC).then_some(InheritedCounts { total: all, provisional: all });
        }
        let total: TrafficCounts = subtract(all, of_receiver);
        let provisional: TrafficCounts = smaller(total, add(of_others, r.provisional_counts(sessions, slot)));
        (total != NO_TRAFFIC).then_some(InheritedCounts { total, provisional })
    }

    /// Adds the counts that this node cannot have counted already.
    pub(in crate::engine) fn inherit_counts(
        &mut self,
        sessions: &mut Sessions,
        view: &ClusterLivenessView,
        slot: SlotId,
        sender: NodeIncarnation,
        counts: &InheritedCounts,
    ) {
        let Some(r) = &mut self.active else { return };
        let known: TrafficCounts = r.session_meta.get(slot).peer_counts();
        let of_others: TrafficCounts = r.reported_by(slot, |it| it != sender && view.is_alive(it));
        if known != add(of_others, r.reported_by(slot, |it| it == sender)) {
            return;
        }
        let mut added: TrafficCounts = subtract(counts.total, counts.provisional);
        let is_only_reporter: bool = r.session_meta.get(slot).reporting_peers_mask.count_ones() == 1;
        if counts.provisional != NO_TRAFFIC && is_only_reporter {
            if r.provisional_counts.is_none() {
                r.provisional_counts = ZeroedArray::zeroed(sessions.capacity() as usize).ok();
            }
            if let Some(provisional) = &mut r.provisional_counts {
                provisional.as_mut_slice()[slot.0 as usize] = counts.provisional;
                sessions
                    .cold_mut_keep_offloaded(slot)
                    .set_local_flag(local_flag::HAS_PROVISIONAL_COUNTS, true);
                added = counts.total;
            }
        }
        r.session_meta.get_mut(slot).set_peer_counts(add(known, added));
    }
}
