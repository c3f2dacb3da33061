//! What hosts and nodes have seen, as the rules are checked against it.

use super::frame::FlowEnds;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::SessionId;

/// What is a little late is not wrong: clocks differ, and count milliseconds.
pub(super) const SLACK: u64 = 100_000;

/// A rule that was broken, and by which flow it shows.
#[derive(Clone, Debug)]
pub(super) struct BrokenSessionRule {
    pub(super) what: String,
    pub(super) flow: Option<usize>,
}

impl From<String> for BrokenSessionRule {
    fn from(what: String) -> Self {
        BrokenSessionRule { what, flow: None }
    }
}

/// What is known of one session.
#[derive(Default)]
pub(super) struct SessionLife {
    pub(super) flow: Option<usize>,
    /// The index of the node that created the session.
    creator: usize,
    /// The nodes from which the creator was partitioned at that moment.
    partitioned_from: BTreeSet<usize>,
    /// Which boots have ended it, why, and when.
    pub(super) ends: BTreeMap<Boot, (EndReason, u64)>,
}

/// Remembers what was seen.
#[derive(Default)]
pub(super) struct Oracle {
    pub(super) sessions: BTreeMap<SessionId, SessionLife>,
    /// When a node last forwarded a packet of a flow.
    pub(super) last: BTreeMap<(usize, usize), u64>,
    /// When a flow's first session of its present life was set up.
    pub(super) begun: BTreeMap<usize, u64>,
    /// Flows whose session every node held when the calm began.
    pub(super) solid: BTreeSet<usize>,
    /// Flows that went on after a pause longer than their timeout, and when.
    pub(super) revived: BTreeMap<usize, u64>,
    /// Sessions that nobody has felt responsible for, and since when.
    pub(super) orphans: BTreeMap<SessionId, u64>,
    /// What each boot owned when it was looked at last, with the time of the last packet.
    pub(super) owned: BTreeMap<(usize, Boot), BTreeMap<SessionId, u64>>,
    /// What of it was over then, likewise.
    pub(super) over: BTreeMap<(usize, Boot), BTreeMap<SessionId, u64>>,
    /// What each node held when its story was told last.
    pub(super) held: BTreeMap<usize, BTreeMap<SessionId, Tuple>>,
    /// Outside ends that several live sessions have, since when, and which.
    pub(super) shared: BTreeMap<FlowEnds, (u64, BTreeSet<FlowEnds>)>,
    /// A node began to translate that did not hear what others hold.
    pub(super) was_blind: bool,
    /// When a session of a flow last ended for good, anywhere.
    pub(super) finals: BTreeMap<usize, u64>,
    /// When both hosts of a flow had closed their connection; the nodes that saw it still run.
    pub(super) closed: BTreeMap<usize, u64>,
    /// Sessions of such flows that stood when the nodes were looked at last.
    pub(super) lingering: BTreeSet<SessionId>,
}

impl Oracle {
    /// A node forwarded a packet of a flow whose sessions have that timeout.
    pub(super) fn forwarded(&mut self, flow: usize, place: usize, timeout: u64, now: u64) {
        // A replica forwards for some time longer than the timeout: whether that revives it is chance.
        if self.last_of(flow).is_none_or(|at| at + timeout < now + SLACK) {
            self.revived.insert(flow, now);
        }
        self.last.insert((flow, place), now);
    }

    /// Records that node `creator` has created a session.
    pub(super) fn created(
        &mut self,
        id: SessionId,
        flow: Option<usize>,
        creator: usize,
        partitioned_from: BTreeSet<usize>,
    ) {
        let life: &mut SessionLife = self.sessions.entry(id).or_default();
        (life.flow, life.creator, life.partitioned_from) = (flow, creator, partitioned_from);
    }

    /// Returns true if a node on the other side of a partition created another session for the same flow.
    pub(super) fn was_duplicated_by_partition(&self, id: SessionId) -> bool {
        let Some(own) = self.sessions.get(&id) else { return false };
        self.sessions.values().filter(|other| other.flow == own.flow).any(|other: &SessionLife| {
            own.partitioned_from.contains(&other.creator) || other.partitioned_from.contains(&own.creator)
        })
    }

    /// A flow begins anew.
    pub(super) fn reopened(&mut self, flow: usize) {
        self.last.retain(|(f, _), _| *f != flow);
        self.closed.remove(&flow);
        self.begun.remove(&flow);
        self.solid.remove(&flow);
    }

    /// A node lost its memory.
    pub(super) fn crashed(&mut self, place: usize, boot: Boot) {
        self.last.retain(|(_, p), _| *p != place);
        self.closed.clear();
        for life in self.sessions.values_mut() {
            life.ends.remove(&boot);
        }
    }

    /// When any node last forwarded a packet of a flow.
    pub(super) fn last_of(&self, flow: usize) -> Option<u64> {
        self.last.range((flow, 0)..(flow + 1, 0)).map(|(_, at)| *at).max()
    }

    /// Whether a boot that still runs has ended a session.
    pub(super) fn has_ended(&self, it: Boot, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|life| life.ends.contains_key(&it))
    }

    /// A boot no longer relies on what was over for it.
    pub(super) fn forget_over(&mut self, place: usize, it: Boot) {
        self.over.remove(&(place, it));
        self.owned.remove(&(place, it));
    }

    /// Sessions of which somebody has said that they are over, though others may know better.
    pub(super) fn claimed(&self) -> BTreeSet<SessionId> {
        let is_claim = |reason: EndReason| !reason.is_final() || reason == EndReason::Superseded;
        let is_claimed = |life: &SessionLife| life.ends.values().any(|(reason, _)| is_claim(*reason));
        self.sessions.iter().filter(|(_, life)| is_claimed(life)).map(|(id, _)| *id).collect()
    }

    /// Whether a boot that still runs, and so must have told it, has ended a session for good.
    pub(super) fn final_end(&self, id: SessionId) -> Option<(Boot, EndReason)> {
        let ends = &self.sessions.get(&id)?.ends;
        // What is superseded may be found to live on by others, and come back.
        let is_final = |reason: EndReason| reason.is_final() && reason != EndReason::Superseded;
        ends.iter().find(|(_, (reason, _))| is_final(*reason)).map(|(boot, (reason, _))| (*boot, *reason))
    }
}
