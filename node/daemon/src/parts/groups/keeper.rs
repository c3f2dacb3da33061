//! Who holds what, on the thread of the heartbeats: engines answer for an address by what is written here, many times a
//! second.

use super::terms::Own;
use super::{DecidedGroups, Redundancy};
use crate::parts::journal::{Happening, Journal};
use arrayvec::ArrayVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_api::{Lack, cause_text};
use tidegate_dataplane::group::{GROUPS_MAX, GroupId, Holding, SegmentSigns};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{
    GroupNews, GroupSight, Groups, HolderChange, OperatorWish, OwnChange, Right, SegmentSight,
};
use tidegate_sync::replication::coordinator::Coordinator;
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_workers::NodeWorkers;

/// For how long an answered question shows that questions and answers pass, in ms: a standby asks once a minute.
const PROVEN_MS: u64 = 300_000;

/// For how long an answer on the segments shows that another node has a group's addresses, in ms: who hears nobody asks
/// every second.
const CLAIM_MS: u64 = 3_000;

/// The groups of a member.
pub(crate) struct GroupKeeper {
    redundancy: Arc<Redundancy>,
    journal: Arc<Journal>,
    workers: NodeWorkers,
    me: Boot,
    groups: Groups,
    /// What the command of `group.notify` was told last.
    turns: BTreeMap<GroupId, u32>,
}

impl GroupKeeper {
    pub(crate) fn new(
        redundancy: Arc<Redundancy>,
        journal: Arc<Journal>,
        workers: NodeWorkers,
        me: Boot,
    ) -> GroupKeeper {
        GroupKeeper { redundancy, journal, workers, me, groups: Groups::new(me), turns: BTreeMap::new() }
    }

    /// Draws all conclusions from what is known now. `show`: others look at it anew, also if nothing changed.
    pub(crate) fn look(&mut self, coordinator: &Coordinator, show: bool, now: Now) {
        let news = coordinator.sight(|sight| self.judge(sight, show, now));
        news.into_iter().for_each(|news| self.tell(&news, coordinator));
    }

    fn judge(&mut self, sight: &GroupSight<'_>, show: bool, now: Now) -> Vec<GroupNews> {
        let own = self.redundancy.own();
        let holding = &self.redundancy.holding;
        holding.hear_others(!sight.reach.is_empty());
        let segments: ArrayVec<SegmentSight, GROUPS_MAX> =
            own.terms.iter().take(GROUPS_MAX).map(|terms| own.segment(holding, terms.group, now)).collect();
        self.groups.look(&own.terms, &GroupSight { segments: &segments, worse: &own.worse, ..*sight }, now);
        holding.be_sure(self.groups.right() == Right::Yes);
        let news = self.groups.take_news();
        // Before the turns: a lease that ran out belongs to the turns of then.
        holding.renew(Now(now.0 + sight.detection_ms));
        for group in self.groups.status() {
            if holding.ask(group.group, group.question) {
                self.workers.wake(0);
            }
            match (group.turn, group.claim) {
                (0, claim) if claim.holder.is_none() && claim.why == HolderChange::Unable => {
                    holding.retire(group.group)
                }
                (0, _) => holding.let_go(group.group),
                (turn, _) => holding.hold(group.group, turn),
            }
            // Also when it is only announced again: another node may have had it for a moment.
            if self.turns.insert(group.group, group.turn).unwrap_or_default() != group.turn {
                self.redundancy.notifier.tell(group.group, group.turn != 0, group.claim.why);
            }
        }
        news.iter().filter(|news| !news.holds).for_each(|news| holding.let_go(news.group));
        if !news.is_empty() {
            // The first worker announces what was taken.
            self.workers.wake(0);
        }
        if show || !news.is_empty() {
            self.show(sight, &segments, now);
        }
        news
    }

    fn show(&self, sight: &GroupSight<'_>, segments: &[SegmentSight], now: Now) {
        let shown = DecidedGroups {
            right: self.groups.right(),
            missing: self.groups.missing(sight),
            groups: self.groups.status().collect(),
            adverts: sight.adverts.iter().map(|(node, adverts)| (*node, adverts.to_vec())).collect(),
            heard: sight.reach.iter().map(|life| life.it.node).collect(),
            answered_elsewhere: segments
                .iter()
                .filter(|segment| segment.claimed.is_some_and(|at| now.since(at) < CLAIM_MS))
                .map(|segment| segment.group)
                .collect(),
        };
        self.redundancy.show(shown);
    }

    fn tell(&self, news: &GroupNews, coordinator: &Coordinator) {
        let GroupNews { group, holds, claim, before, vacant_ms, own } = *news;
        let node = |it: Option<Boot>| it.map(|it| it.node);
        let cause = own.map_or(claim.why.name(), OwnChange::name);
        let reason: &str = cause_text(cause);
        if holds {
            tracing::info!(
                group = group.0,
                cause,
                "this node is now active for redundancy group {}. Cause: {reason}",
                group.0
            );
        } else {
            tracing::info!(
                group = group.0,
                cause,
                holder = node(claim.holder),
                "this node is no longer active for redundancy group {}. Cause: {reason}{}",
                group.0,
                node(claim.holder)
                    .filter(|id| *id != self.me.node)
                    .map(|id| format!(". The node with ID {id} now holds the virtual addresses"))
                    .unwrap_or_default()
            );
        }
        let took_ms = Some(vacant_ms).filter(|ms| *ms > 0);
        let (group, me, cause) = (group.0, Some(self.me.node), cause.to_owned());
        self.journal.note(match holds {
            true => {
                let from = node(before).filter(|node| Some(*node) != me && own.is_none());
                // In a planned move they stay with their owner.
                let dead = from.filter(|_| claim.why == HolderChange::HolderDown);
                let sessions = dead.and_then(|node| coordinator.last_owned(node)).map(u64::from);
                Happening::GroupTaken { group, from, to: me, cause, took_ms, sessions }
            }
            false => Happening::GroupLetGo { group, from: me, to: node(claim.holder), cause, took_ms },
        });
    }

    pub(crate) fn wish(&mut self, wish: OperatorWish, sight: &GroupSight<'_>, now: Now) {
        self.groups.wish(wish, sight, now);
    }

    /// What this node says of groups.
    pub(crate) fn say(&self, into: &mut Heartbeat) {
        into.groups = self.groups.say(&self.redundancy.own().terms);
        into.latest_ms = self.journal.latest_ms();
    }

    /// Another node's events are no later than those that are noted here from now on.
    pub(crate) fn heard(&self, it: &Heartbeat) {
        self.journal.heard_ms(it.latest_ms);
    }
}

impl Own {
    /// The same, but a segment is not proven while a port has heard nothing: questions go on there.
    fn segment(&self, holding: &Holding, group: GroupId, now: Now) -> SegmentSight {
        let lacks = self.all_lacks.get(&group).into_iter().flatten();
        let is_quiet = lacks.into_iter().any(|lack| matches!(lack, Lack::NothingHeard { .. }));
        let sight = segment(holding, group, now);
        SegmentSight { is_proven: sight.is_proven && !is_quiet, ..sight }
    }
}

/// What is heard on a group's segments.
pub(super) fn segment(holding: &Holding, group: GroupId, now: Now) -> SegmentSight {
    let SegmentSigns { claimed, announced, answered } = holding.signs(group);
    let is_proven = answered.is_some_and(|at| now.since(at) < PROVEN_MS);
    SegmentSight { group, is_proven, claimed, announced }
}

/// No member any more, or the daemon ends: others hold the groups.
impl Drop for GroupKeeper {
    fn drop(&mut self) {
        self.groups.status().for_each(|group| self.redundancy.holding.let_go(group.group));
        self.redundancy.show(DecidedGroups::default());
    }
}
