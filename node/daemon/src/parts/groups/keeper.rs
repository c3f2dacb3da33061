//! Runs the active node election on the heartbeat thread. It publishes the result many times per second, and
//! the engines answer for virtual addresses accordingly.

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

/// Time for which an answered ARP or neighbour discovery probe for the virtual addresses proves that probes
/// and replies get through. A standby probes once per minute.
const PROVEN_MS: u64 = 300_000;

/// Time for which a probe reply shows that another node is using a group's addresses. A node that receives no
/// heartbeats probes every second.
const CLAIM_MS: u64 = 3_000;

/// The redundancy group state machine of a cluster member.
pub(crate) struct GroupKeeper {
    redundancy: Arc<Redundancy>,
    journal: Arc<Journal>,
    workers: NodeWorkers,
    me: Boot,
    groups: Groups,
    /// The last activation number (`turn`) of each group that was passed to `group.notify`.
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

    /// Advances the election with the current cluster state. If `show` is set, publishes the status even if
    /// no group changed.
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
        // Renew the lease that lets the engines answer for virtual addresses before updating the groups, so
        // that an expired lease affects only earlier activations.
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
            // Notify on a re-announcement too, because another node may have been active briefly.
            if self.turns.insert(group.group, group.turn).unwrap_or_default() != group.turn {
                self.redundancy.notifier.tell(group.group, group.turn != 0, group.claim.why);
            }
        }
        news.iter().filter(|news| !news.holds).for_each(|news| holding.let_go(news.group));
        if !news.is_empty() {
            // Worker 0 sends the announcements for newly activated groups.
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
                // Count sessions as taken over only if the previous active node died. In a switchover,
                // sessions keep their owner.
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

    /// Adds this node's group advertisements and latest event time to an outgoing heartbeat.
    pub(crate) fn say(&self, into: &mut Heartbeat) {
        into.groups = self.groups.say(&self.redundancy.own().terms);
        into.latest_ms = self.journal.latest_ms();
    }

    /// Advances the journal clock from a peer's heartbeat, so that later local events sort after the peer's.
    pub(crate) fn heard(&self, it: &Heartbeat) {
        self.journal.heard_ms(it.latest_ms);
    }
}

impl Own {
    /// Like the free function `segment`, but clears `is_proven` while one of the group's interfaces has
    /// received no packet since link-up, so that probing continues.
    fn segment(&self, holding: &Holding, group: GroupId, now: Now) -> SegmentSight {
        let lacks = self.all_lacks.get(&group).into_iter().flatten();
        let is_quiet = lacks.into_iter().any(|lack| matches!(lack, Lack::NothingHeard { .. }));
        let sight = segment(holding, group, now);
        SegmentSight { is_proven: sight.is_proven && !is_quiet, ..sight }
    }
}

/// Returns the probe replies and announcements seen on a group's network segments.
pub(super) fn segment(holding: &Holding, group: GroupId, now: Now) -> SegmentSight {
    let SegmentSigns { claimed, announced, answered } = holding.signs(group);
    let is_proven = answered.is_some_and(|at| now.since(at) < PROVEN_MS);
    SegmentSight { group, is_proven, claimed, announced }
}

/// Releases all groups when the node leaves the cluster or the daemon stops.
impl Drop for GroupKeeper {
    fn drop(&mut self) {
        self.groups.status().for_each(|group| self.redundancy.holding.let_go(group.group));
        self.redundancy.show(DecidedGroups::default());
    }
}
