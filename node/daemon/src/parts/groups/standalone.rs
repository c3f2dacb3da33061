//! Redundancy groups on a standalone node. The node activates every group that it can, unless another node
//! answers for the addresses. That can happen if a node is about to join a cluster and its own policy has the
//! same addresses.

use super::keeper::segment;
use super::{DecidedGroups, Redundancy};
use crate::parts::core::NodeCore;
use crate::parts::journal::Happening;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{GroupNews, GroupSight, Groups, Right, SegmentSight, Terms, trouble};

/// Failure detection time, and time to wait for missing members. The election needs both, although a
/// standalone node has no peers.
const PATIENCE_MS: u64 = 100;

/// Runs the election while the node is standalone. Releases all groups when dropped.
pub(super) struct LoneHolder {
    redundancy: Arc<Redundancy>,
    me: Boot,
    groups: Groups,
    /// True if this node could serve a group but is not active for it.
    is_waiting: bool,
}

impl LoneHolder {
    pub(super) fn new(core: &NodeCore, redundancy: &Arc<Redundancy>) -> LoneHolder {
        let me = Boot { node: core.id(), boot: 0 };
        LoneHolder { redundancy: redundancy.clone(), me, groups: Groups::new(me), is_waiting: true }
    }

    pub(super) fn look(&mut self, core: &NodeCore) {
        let (own, now) = (self.redundancy.own(), core.started.reading());
        let holding = &self.redundancy.holding;
        // There is no healthier node, so ignore every penalty except `UNABLE`.
        let terms: Vec<Terms> = own
            .terms
            .iter()
            .map(|terms| Terms {
                trouble: if terms.trouble == trouble::UNABLE { trouble::UNABLE } else { 0 },
                ..*terms
            })
            .collect();
        let segments: Vec<SegmentSight> =
            terms.iter().map(|terms| segment(holding, terms.group, now)).collect();
        let (members, witnesses) = (BTreeSet::from([self.me.node]), BTreeSet::new());
        let sight = GroupSight {
            members: &members,
            witnesses: &witnesses,
            reach: &[],
            is_fresh: false,
            resigned: &[],
            adverts: &[],
            segments: &segments,
            worse: &[],
            in_sync: true,
            woke: None,
            detection_ms: PATIENCE_MS,
            patience_ms: PATIENCE_MS,
        };
        self.groups.look(&terms, &sight, now);
        holding.be_sure(true);
        // The engines' lease on the virtual addresses never expires, because no other node can take over
        // during a stall.
        holding.renew(Now(u64::MAX));
        self.is_waiting = false;
        for group in self.groups.status() {
            let is_able =
                terms.iter().any(|it| it.group == group.group && it.priority > 0 && it.trouble == 0);
            match group.turn {
                0 if is_able => {
                    self.is_waiting = true;
                    holding.let_go(group.group);
                }
                0 => holding.retire(group.group),
                turn => holding.hold(group.group, turn),
            }
            if holding.ask(group.group, group.question) {
                core.workers.wake(0);
            }
        }
        for news in self.groups.take_news() {
            if !news.holds && terms.iter().all(|terms| terms.group != news.group) {
                holding.let_go(news.group);
            }
            self.tell(core, &news);
            core.workers.wake(0);
        }
        let groups = self.groups.status().collect();
        self.redundancy.show(DecidedGroups { right: Right::Yes, groups, ..DecidedGroups::default() });
    }

    /// Returns true if this node could serve a group but is not active for it, because it is still probing
    /// for the virtual addresses or another node answers for them.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    fn tell(&self, core: &NodeCore, news: &GroupNews) {
        let (group, cause) = (news.group.0, news.claim.why.name().to_owned());
        let me = Some(self.me.node);
        core.journal.note(match news.holds {
            true => Happening::GroupTaken { group, from: None, to: me, cause, took_ms: None, sessions: None },
            false => Happening::GroupLetGo { group, from: me, to: None, cause, took_ms: None },
        });
        self.redundancy.notifier.tell(news.group, news.holds, news.claim.why);
    }
}

impl Drop for LoneHolder {
    fn drop(&mut self) {
        let holding = &self.redundancy.holding;
        self.groups.status().for_each(|group| holding.let_go(group.group));
        holding.be_sure(false);
        holding.renew(Now(0));
        self.redundancy.show(DecidedGroups::default());
    }
}
