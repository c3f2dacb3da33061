//! The state machine for one redundancy group on one node: takeover, handover and preemption.

use super::ask::{Inquiry, QUICK, Round, SLOW};
use super::claim::{Claim, HolderChange, trouble};
use super::{GroupSight, Right, Terms};
use std::cmp::Reverse;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

/// Minimum time after a claim before the active node hands the group over because of its health, a drain or a
/// priority of 0. Dampens link flapping.
const MOVES_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeldGroup {
    pub(super) claim: Claim,
    /// The previous active node.
    pub(super) before: Option<Boot>,
    /// Time at which the current claim was adopted.
    since: Option<Now>,
    /// Time since which the group has had no reachable active node.
    vacant: Option<Now>,
    /// Time that the group had been without a reachable active node when the active node last changed, in ms.
    pub(super) vacant_ms: u64,
    /// True during a handover. This node keeps answering for the addresses until the target advertises the
    /// new claim.
    giving: bool,
    /// The preemption candidate: an eligible node with a higher priority, and the time since which it has
    /// qualified.
    rival: Option<(u16, Now)>,
    /// True while this node has the winning claim but another node still advertises itself as active.
    contested: bool,
    /// True if the addresses must be announced again.
    pub(super) announce: bool,
    /// The claim at the time this node last started or stopped answering for the addresses, or `None` if that
    /// claim did not name this node.
    pub(super) held_by: Option<Claim>,
    /// Announcement sequence number. Nonzero while this node answers for the addresses.
    pub(super) turn: u32,
    /// True if quorum and probe results currently allow this node to be active.
    pub(super) may_hold: bool,
    pub(super) inquiry: Inquiry,
    /// True if probes were known to work before this node had to start relying on them.
    is_proven: bool,
    /// Time since which this node has relied on probes, because heartbeats cannot determine the active node.
    asking_since: Option<Now>,
    /// True if this node took over while relying on probes, or just before, or has yielded to another node
    /// since. Such a node stops answering for the addresses as soon as another node answers one probe.
    taken_by_asking: bool,
    /// Time at which this node stopped relying on probes. An active node that is still unreachable gets a
    /// grace period from this time, because it may reappear shortly.
    back: Option<Now>,
}

/// A node that is considered as the group's active node.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    it: Boot,
    in_sync: bool,
    priority: u8,
    trouble: u8,
}

impl Candidate {
    fn can(&self) -> bool {
        self.priority > 0 && self.trouble < trouble::DRAINED
    }

    /// Returns the election sort key. The lowest key is the best candidate.
    fn rank(&self) -> (u8, Reverse<u8>, u16) {
        (self.trouble, Reverse(self.priority), self.it.node)
    }
}

impl HeldGroup {
    /// Returns true if the claim names this node, or if this node is still handing the group over. Does not
    /// check `may_hold`.
    pub(super) fn is_mine(&self, me: Boot) -> bool {
        self.claim.holder == Some(me) || self.giving
    }

    /// Adopts `claim` as the current claim, and resets the state that depended on the previous one.
    pub(super) fn take(&mut self, claim: Claim, now: Now) {
        if claim.holder != self.claim.holder {
            self.before = self.claim.holder;
            self.vacant_ms = self.vacant.map_or(0, |since| now.since(since));
        }
        (self.claim, self.since) = (claim, Some(now));
        (self.vacant, self.rival, self.giving, self.back) = (None, None, false, None);
        // Probes are not yet known to reach the new active node.
        self.inquiry.begin_anew();
    }

    /// Starts a handover to node `to`, unless that node is unreachable or already active. This node keeps
    /// answering for the addresses until the target has taken over.
    pub(super) fn give(&mut self, to: u16, why: HolderChange, sight: &GroupSight<'_>, now: Now) {
        let Some(to) = sight.reach.iter().map(|life| life.it).find(|it| it.node == to) else { return };
        if self.claim.holder != Some(to) {
            let manual = why == HolderChange::Operator;
            self.take(Claim { manual, ..self.claim.next(Some(to), why) }, now);
            self.giving = true;
        }
    }

    /// Runs one step of the state machine. `met_all` is true if every other node has been reachable at least
    /// once since this node started.
    pub(super) fn look(
        &mut self,
        me: Boot,
        terms: &Terms,
        (right, met_all): (Right, bool),
        sight: &GroupSight<'_>,
        now: Now,
    ) {
        self.learn(me, terms.group, sight, now);
        self.may_hold = self.may_hold(me, terms.group, right, sight, now);
        let Terms { priority, trouble, .. } = *terms;
        let own = Candidate { it: me, in_sync: sight.in_sync, priority, trouble };
        let may = self.may_hold && !sight.is_dazed(now);
        if self.giving {
            self.await_taker(me, terms.group, sight, now);
        } else if self.claim.holder == Some(me) {
            if may {
                self.keep(&own, terms, sight, now);
            }
        } else if self.claim.holder.is_some_and(|it| sight.is_alive(it)) {
            (self.vacant, self.back) = (None, None);
        } else {
            let since = *self.vacant.get_or_insert(now);
            // Probe before taking over if heartbeats are inconclusive. A node that has never been reachable
            // may have been active all along. If other peers time out together with the active node, the
            // cause is a partition and the active node is probably still running.
            let may_come_back = self.back.is_some_and(|at| now.since(at) < sight.patience_ms);
            let is_its_own_silence = sight.is_fresh || 2 * now.since(since) >= sight.detection_ms;
            let asks = self.asking_since.is_some();
            let is_free = met_all && is_its_own_silence && !may_come_back
                || asks
                || self.inquiry.is_silent(SLOW, &sight.segment(terms.group), now);
            if may && own.can() && is_free {
                self.fill(&own, terms.group, now.since(since), sight, now);
                self.taken_by_asking |= asks && self.claim.holder == Some(me);
            }
        }
    }

    /// Returns true if this node may be active, and updates the probe state.
    ///
    /// The quorum decision `right` applies while another node is active and reachable, or while this node has
    /// quorum and is not isolated. A node that is already answering may then continue even without quorum.
    /// Otherwise, probes decide where their result is reliable: an active node stays active until it detects
    /// another one, and a standby may take over if no node answers.
    fn may_hold(&mut self, me: Boot, group: GroupId, right: Right, sight: &GroupSight<'_>, now: Now) -> bool {
        let segment = sight.segment(group);
        let hears_holder = self.claim.holder.is_some_and(|it| it != me && sight.is_alive(it));
        if hears_holder || right == Right::Yes && !sight.is_alone() {
            if self.asking_since.take().is_some() {
                self.inquiry.begin_anew();
                self.back = self.claim.holder.filter(|it| *it != me).map(|_| now);
                // Hosts may have learned another node's MAC address in the meantime.
                self.announce = true;
            }
            (self.is_proven, self.taken_by_asking) = (segment.is_proven, false);
            if hears_holder {
                self.inquiry.prove(self.is_proven, now);
            }
            return right != Right::No || self.turn != 0;
        }
        // True if a reachable node has just handed the group to this node. That node keeps answering until it
        // sees this node advertise the claim.
        let is_given = self.claim.holder == Some(me)
            && self.held_by != Some(self.claim)
            && self.before.is_some_and(|it| sight.is_alive(it));
        if self.asking_since.is_none() {
            self.inquiry.begin_anew();
            // In a partition, peers time out one by one. If the claim is recent, the group may have been
            // taken from the first of them, which may still be active.
            let is_new = self.since.is_some_and(|at| now.since(at) <= 2 * sight.detection_ms);
            self.taken_by_asking = is_new && !is_given;
        }
        let since = *self.asking_since.get_or_insert(now);
        // A forced takeover overrides the probe results, but not a loss of quorum.
        if self.claim.holder == Some(me) && self.claim.why == HolderChange::Forced {
            return right != Right::No;
        }
        if right == Right::No && !self.is_proven {
            return false;
        }
        if self.turn != 0 || is_given {
            // Look for an announcement by another active node. Start one detection time before probing began,
            // because that node may have detected the partition earlier. Ignore the first detection time
            // after the claim, when the node that handed the group over may still have announced it.
            let given = self.since.map_or(0, |at| at.0 + sight.detection_ms);
            let from = Now(since.0.saturating_sub(sight.detection_ms).max(given));
            let is_taken = !self.taken_by_asking && segment.announced.is_some_and(|at| at >= from);
            if !is_taken && !self.inquiry.is_contested(self.taken_by_asking, &segment, now) {
                return true;
            }
            self.inquiry.begin_anew();
            self.taken_by_asking = true;
            return false;
        }
        let has_just_died = right != Right::No
            && self.claim.holder.is_some()
            && !self.taken_by_asking
            && !self.inquiry.was_answered;
        // Several nodes may be probing. Nodes with higher IDs probe for longer, so that only one takes over.
        let before = sight.members.range(..me.node).count().min(16) as u8;
        let round = match has_just_died {
            true => QUICK,
            false => Round { questions: SLOW.questions + 2 * before, ..SLOW },
        };
        self.inquiry.is_silent(round, &segment, now)
    }

    /// Adopts any winning claim from the peers' advertisements, and tracks whether another node also
    /// considers itself active.
    fn learn(&mut self, me: Boot, group: GroupId, sight: &GroupSight<'_>, now: Now) {
        for (_, advert) in sight.of(group) {
            if advert.claim.beats(&self.claim) {
                self.take(advert.claim, now);
            }
        }
        let is_its = |node: u16, claim: &Claim| claim.holder.is_some_and(|it| it.node == node && it != me);
        let contested = sight.of(group).any(|(node, advert)| {
            is_its(node, &advert.claim) && self.claim.beats(&advert.claim) && self.claim.holder == Some(me)
        });
        // Once the other node has released the group, announce again to correct the hosts that learned its
        // MAC address.
        self.announce |= self.contested && !contested;
        self.contested = contested;
    }

    /// Completes a handover when the target advertises the new claim. Takes the group back if the target
    /// becomes unreachable or does not respond within the detection time.
    fn await_taker(&mut self, me: Boot, group: GroupId, sight: &GroupSight<'_>, now: Now) {
        let Some(to) = self.claim.holder else { return };
        let says_so = sight.advert(to.node, group).is_some_and(|advert| advert.claim == self.claim);
        let is_late = self.since.is_none_or(|at| now.since(at) >= sight.detection_ms);
        if says_so {
            self.giving = false;
        } else if is_late || !sight.is_alive(to) {
            self.take(self.claim.next(Some(me), HolderChange::Returned), now);
        }
    }

    /// Runs on the active node, and hands the group over if health, a drain or preemption requires it.
    ///
    /// Only nodes that are in sync are eligible, but the active node does not give up the group merely
    /// because it is out of sync itself. A drain or preemption never moves the group to a node that would
    /// serve it worse, unless the daemon is shutting down.
    fn keep(&mut self, own: &Candidate, terms: &Terms, sight: &GroupSight<'_>, now: Now) {
        let others = || others(terms.group, own.it, sight).filter(|c| c.in_sync && c.can());
        let mine = terms.trouble_undrained;
        let is_as_good = |c: &Candidate| {
            let is_worse = sight.worse.contains(&(terms.group, c.it.node));
            c.trouble < mine || c.trouble <= mine.max(trouble::LATELY) && !is_worse
        };
        let is_planned = own.trouble == trouble::DRAINED && !terms.ends;
        let best = others().filter(|c| !is_planned || is_as_good(c)).min_by_key(Candidate::rank);
        let rested = self.since.is_none_or(|at| now.since(at) >= MOVES_MS);
        let why = match own.trouble {
            trouble::UNABLE => Some(HolderChange::Unable),
            trouble::DRAINED => Some(HolderChange::Drained),
            _ if own.priority == 0 => Some(HolderChange::Priority),
            mine if mine > trouble::LATELY && best.is_some_and(|b| b.trouble < mine) => {
                Some(HolderChange::Monitors)
            }
            _ => None,
        };
        match (why, best) {
            (Some(why), Some(best)) if rested => return self.give(best.it.node, why, sight, now),
            // This node cannot serve the addresses, and no target is eligible. Release the group, so that any
            // node that later becomes eligible can take over.
            (Some(HolderChange::Unable), None) => {
                return self.take(self.claim.next(None, HolderChange::Unable), now);
            }
            _ => {}
        }
        let counts = terms.preempt && !self.claim.manual && why.is_none();
        let is_better =
            |c: &Candidate| counts && c.priority > own.priority && c.trouble <= own.trouble && is_as_good(c);
        self.rival = others().filter(is_better).min_by_key(Candidate::rank).map(|c| {
            let known = self.rival.filter(|(node, _)| *node == c.it.node);
            known.unwrap_or((c.it.node, now))
        });
        if let Some((node, since)) = self.rival
            && now.since(since) >= terms.hold_ms
        {
            self.give(node, HolderChange::Priority, sight, now);
        }
    }

    /// Takes over a group without a reachable active node once the group has been vacant for long enough. The
    /// delay increases with rank, so the next best candidate takes over if the best does not. A node that is
    /// not in sync does not take over while an eligible node is in sync.
    fn fill(&mut self, own: &Candidate, group: GroupId, vacant_ms: u64, sight: &GroupSight<'_>, now: Now) {
        let ahead = || others(group, own.it, sight).filter(|c| c.can() && c.rank() < own.rank());
        let others_in_sync = others(group, own.it, sight).any(|c| c.can() && c.in_sync);
        let is_heard = |node: u16| node == own.it.node || sight.advert(node, group).is_some();
        let patience_ms = sight.patience_ms;
        let turn_ms = 2 * sight.detection_ms;
        let wait_ms = match own.in_sync {
            // Wait longer in a cluster that has just started. The first node to get in sync may not be the
            // best candidate, and a node that has just started may not have received an existing claim yet.
            true if self.claim.number == 0 && ahead().any(|c| !c.in_sync) => 2 * patience_ms,
            true if self.claim.number == 0 && sight.members.iter().any(|m| !is_heard(*m)) => patience_ms,
            true => turn_ms * ahead().filter(|c| c.in_sync).count() as u64,
            false if others_in_sync => return,
            false => patience_ms + turn_ms * ahead().count() as u64,
        };
        if vacant_ms >= wait_ms {
            let why =
                if self.claim.holder.is_some() { HolderChange::HolderDown } else { HolderChange::Vacant };
            self.take(self.claim.next(Some(own.it), why), now);
        }
    }
}

/// Returns the other nodes that are directly reachable and advertise `group`. Excludes witnesses.
fn others<'a>(group: GroupId, me: Boot, sight: &'a GroupSight<'_>) -> impl Iterator<Item = Candidate> + 'a {
    let full = sight.reach.iter().filter(move |life| life.it != me && sight.members.contains(&life.it.node));
    full.filter_map(move |life| {
        let advert = sight.advert(life.it.node, group)?;
        let (priority, trouble) = (advert.priority, advert.trouble);
        Some(Candidate { it: life.it, in_sync: life.in_sync, priority, trouble })
    })
}
