//! Election of the active node of each redundancy group.
//!
//! [`Groups`] is a state machine without I/O. It runs alongside the
//! [`Coordinator`](crate::replication::coordinator::Coordinator) and uses the same heartbeats. In every
//! heartbeat, each node advertises the winning [`Claim`] that it knows for each group. Unless an operator
//! forces a takeover, only two nodes may issue a new claim: the active node, to hand the group over, and the
//! best remaining candidate, when there is no reachable active node. A switchover is therefore a single new
//! claim, and conflicts after a partition are resolved in favour of the higher claim number.
//!
//! | Module | Contents |
//! |---|---|
//! | `claim` | Claims and their encoding in heartbeats |
//! | `quorum` | The decision whether this side of a partition may have active nodes |
//! | `ask` | ARP and neighbour discovery probes, for when heartbeats are inconclusive |
//! | `hold` | The per-group state machine: takeover, handover and preemption |

mod ask;
mod claim;
mod hold;
mod quorum;

pub(crate) use claim::ADVERT_BYTES;
pub use claim::{Claim, GroupAdvert, HolderChange, trouble};
pub use quorum::Right;

use arrayvec::ArrayVec;
use hold::HeldGroup;
use quorum::LastQuorum;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::group::{GROUPS_MAX, GroupId};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

use crate::life::NodeLife;

/// Maximum number of queued events. Further events are dropped until the caller drains the queue.
const NEWS_MAX: usize = 256;

/// This node's election inputs for one group: the policy settings and the local health.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Terms {
    pub group: GroupId,
    /// This node's priority. A node with priority 0 is not eligible to become active.
    pub priority: u8,
    /// True if a node with a higher priority preempts the active node.
    pub preempt: bool,
    /// Time for which a node must continuously be the better candidate before it preempts, in ms.
    pub hold_ms: u64,
    /// This node's health penalty. See [`GroupAdvert::trouble`].
    pub trouble: u8,
    /// The health penalty that this node would have if it were not drained.
    pub trouble_undrained: u8,
    /// True if the daemon is shutting down. The group then moves to any eligible node, even a less healthy
    /// one.
    pub ends: bool,
}

/// Probe replies and announcements observed on the network segments of a group's virtual addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentSight {
    pub group: GroupId,
    /// True if a standby's probe was answered in the last few minutes, so that a missing reply is meaningful.
    pub is_proven: bool,
    /// Last time that an ARP or neighbour discovery message showed another node using one of the addresses.
    pub claimed: Option<Now>,
    /// Last time that another node sent an unsolicited announcement, which indicates that it has just taken
    /// over.
    pub announced: Option<Now>,
}

impl SegmentSight {
    /// Returns the value for a group with no observed replies or announcements.
    pub fn silent(group: GroupId) -> SegmentSight {
        SegmentSight { group, is_proven: false, claimed: None, announced: None }
    }
}

/// This node's current view of the cluster, as input to the group election.
#[derive(Clone, Copy)]
pub struct GroupSight<'a> {
    /// IDs of all members except witnesses. Includes this node if it is such a member.
    pub members: &'a BTreeSet<u16>,
    pub witnesses: &'a BTreeSet<u16>,
    /// The peers that are alive, including witnesses.
    pub reach: &'a [NodeLife],
    /// True if `reach` is not empty, and this node or a third member has received a heartbeat from every peer
    /// in it within the last half of the detection time.
    pub is_fresh: bool,
    /// Nodes that report that their workers are not running, because they are hung or shutting down.
    pub resigned: &'a [u16],
    /// Group advertisements from directly reachable peers, by node ID.
    pub adverts: &'a [(u16, &'a [GroupAdvert])],
    /// Probe observations per group. A missing entry means that nothing was observed.
    pub segments: &'a [SegmentSight],
    /// Pairs of group and node where the node, by its own report, would serve the group worse than this node.
    /// A drain or preemption avoids these nodes unless their health penalty is lower than this node's.
    pub worse: &'a [(GroupId, u16)],
    /// True if this node is in sync.
    pub in_sync: bool,
    /// Time at which this process last detected that it had resumed from a pause.
    pub woke: Option<Now>,
    /// Time without heartbeats after which a peer is declared dead, in ms.
    pub detection_ms: u64,
    /// Time to wait for members that are unreachable or not yet in sync before taking over without them, in
    /// ms.
    pub patience_ms: u64,
}

impl GroupSight<'_> {
    fn hears(&self, node: u16) -> bool {
        self.reach.iter().any(|life| life.it.node == node)
    }

    /// Returns true if no other node or witness is reachable.
    fn is_alone(&self) -> bool {
        self.reach.is_empty()
    }

    fn segment(&self, group: GroupId) -> SegmentSight {
        let found = self.segments.iter().find(|segment| segment.group == group);
        found.copied().unwrap_or(SegmentSight::silent(group))
    }

    fn is_alive(&self, it: Boot) -> bool {
        self.reach.iter().any(|life| life.it == it)
    }

    fn advert(&self, node: u16, group: GroupId) -> Option<&GroupAdvert> {
        let (_, adverts) = self.adverts.iter().find(|(from, _)| *from == node)?;
        adverts.iter().find(|advert| advert.group == group)
    }

    /// Returns the peers' advertisements for `group`, each with the sender's node ID.
    fn of(&self, group: GroupId) -> impl Iterator<Item = (u16, &GroupAdvert)> {
        self.adverts.iter().filter_map(move |(node, _)| Some((*node, self.advert(*node, group)?)))
    }

    /// Returns true for 1.25 detection times after this process resumes from a pause.
    ///
    /// Another node may have taken over during the pause, and its heartbeats may still be queued. The
    /// interval is long enough for unreachable peers to time out.
    fn is_dazed(&self, now: Now) -> bool {
        self.woke.is_some_and(|at| now.since(at) <= self.detection_ms + self.detection_ms / 4)
    }
}

/// An operator command for a redundancy group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperatorWish {
    /// Hand the group over to the given node. Has an effect only on the active node.
    Move(GroupId, u16),
    /// Force this node to take over, regardless of the current active node.
    Take(GroupId),
    /// Clear the `manual` flag so that priorities apply again. Has an effect only on the active node.
    Reset(GroupId),
}

/// An event reporting that this node became, or ceased to be, active for a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupNews {
    pub group: GroupId,
    /// True if this node is now active.
    pub holds: bool,
    /// The claim at the time of the event.
    pub claim: Claim,
    /// The previous active node, if known.
    pub before: Option<Boot>,
    /// Time that the group had been without a reachable active node before the takeover, as seen by this
    /// node, in ms.
    pub vacant_ms: u64,
    /// The local reason for the event, if the claim did not change.
    pub own: Option<OwnChange>,
}

/// The reason that a node starts or stops answering for a group while the claim is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OwnChange {
    /// The process was paused.
    Paused,
    /// Too few peers are reachable, or none, and the probes do not allow this node to stay active.
    Unheard,
    /// The node is answering again after a pause or a loss of connectivity.
    Resumed,
}

impl OwnChange {
    /// Returns the name used in JSON.
    pub fn name(self) -> &'static str {
        match self {
            OwnChange::Paused => "paused",
            OwnChange::Unheard => "unheard",
            OwnChange::Resumed => "resumed",
        }
    }
}

/// The current state of a redundancy group on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    pub group: GroupId,
    /// The current claim, which names the active node.
    pub claim: Claim,
    /// Nonzero while this node answers for the addresses. The caller announces them once for each new value.
    pub turn: u32,
    /// Probe counter. The caller probes for the addresses whenever this value increases.
    pub question: u32,
}

/// The election state of all redundancy groups on one node.
///
/// Call [`Groups::look`] to advance the election. Then apply [`Groups::status`] to the dataplane, drain the
/// events with [`Groups::take_news`], and put the result of [`Groups::say`] into outgoing heartbeats.
#[derive(Debug)]
pub struct Groups {
    me: Boot,
    side: LastQuorum,
    right: Right,
    groups: BTreeMap<GroupId, HeldGroup>,
    turns: u32,
    news: Vec<GroupNews>,
    /// The last seen incarnation of every node that has ever been reachable, by node ID.
    met: BTreeMap<u16, u32>,
}

impl Groups {
    /// Creates an instance with no groups and no known claims.
    pub fn new(me: Boot) -> Groups {
        let (side, right) = (LastQuorum::default(), Right::No);
        Groups { me, side, right, groups: BTreeMap::new(), turns: 0, news: Vec::new(), met: BTreeMap::new() }
    }

    /// Re-evaluates quorum and all groups, and removes groups that are no longer in `terms`. Call this after
    /// each received heartbeat, and several times per heartbeat interval.
    pub fn look(&mut self, terms: &[Terms], sight: &GroupSight<'_>, now: Now) {
        self.right = self.side.judge(self.me.node, sight, now);
        let gone: Vec<GroupId> =
            self.groups.keys().filter(|id| terms.iter().all(|t| t.group != **id)).copied().collect();
        for id in gone {
            if let Some(group) = self.groups.remove(&id).filter(|group| group.turn != 0) {
                self.tell(id, &group, false, None);
            }
        }
        let announce = self.meet(sight);
        let met_all = sight.members.iter().all(|node| *node == self.me.node || self.met.contains_key(node));
        for terms in terms {
            let mut group = self.groups.remove(&terms.group).unwrap_or_default();
            group.announce |= announce;
            group.look(self.me, terms, (self.right, met_all), sight, now);
            self.settle(terms.group, &mut group, sight, now);
            self.groups.insert(terms.group, group);
        }
    }

    /// Records the incarnations of the reachable nodes, and returns true if any is new. Such a node may have
    /// been active in isolation, so the addresses must be announced again.
    fn meet(&mut self, sight: &GroupSight<'_>) -> bool {
        let others = sight.reach.iter().map(|life| life.it).filter(|it| sight.members.contains(&it.node));
        others.filter(|it| self.met.insert(it.node, it.boot) != Some(it.boot)).count() > 0
    }

    /// Starts or stops answering for the group according to its claim, and queues an event for the change.
    /// Also triggers any pending re-announcement.
    fn settle(&mut self, id: GroupId, group: &mut HeldGroup, sight: &GroupSight<'_>, now: Now) {
        let holds = group.is_mine(self.me) && group.may_hold && !sight.is_dazed(now);
        let announces_again = std::mem::take(&mut group.announce);
        let turned = holds != (group.turn != 0);
        if !(turned || holds && announces_again) {
            return;
        }
        self.turns += 1;
        group.turn = if holds { self.turns } else { 0 };
        if turned {
            let is_same = group.held_by == Some(group.claim);
            let own = match (is_same, holds) {
                (false, _) => None,
                (true, true) => Some(OwnChange::Resumed),
                (true, false) if sight.is_dazed(now) => Some(OwnChange::Paused),
                (true, false) => Some(OwnChange::Unheard),
            };
            group.held_by = Some(group.claim).filter(|claim| claim.holder == Some(self.me));
            self.tell(id, group, holds, own);
        }
    }

    fn tell(&mut self, id: GroupId, group: &HeldGroup, holds: bool, own: Option<OwnChange>) {
        if self.news.len() < NEWS_MAX {
            let HeldGroup { claim, before, vacant_ms, .. } = *group;
            self.news.push(GroupNews { group: id, holds, claim, before, vacant_ms, own });
        }
    }

    /// Executes an operator command. Ignores the command if it does not apply to this node.
    pub fn wish(&mut self, wish: OperatorWish, sight: &GroupSight<'_>, now: Now) {
        let (OperatorWish::Move(id, _) | OperatorWish::Take(id) | OperatorWish::Reset(id)) = wish;
        let me = self.me;
        let Some(group) = self.groups.get_mut(&id) else { return };
        match wish {
            OperatorWish::Move(_, to) if group.is_mine(me) => {
                group.give(to, HolderChange::Operator, sight, now)
            }
            OperatorWish::Reset(_) if group.claim.holder == Some(me) => {
                group.take(group.claim.next(Some(me), HolderChange::Reset), now);
            }
            OperatorWish::Take(_) => {
                let claim = Claim { manual: true, ..group.claim.next(Some(me), HolderChange::Forced) };
                group.take(claim, now);
                self.side.force(me.node, sight);
            }
            OperatorWish::Move(..) | OperatorWish::Reset(_) => {}
        }
    }

    /// Returns the advertisements for this node's heartbeats.
    pub fn say(&self, terms: &[Terms]) -> ArrayVec<GroupAdvert, GROUPS_MAX> {
        let advert = |terms: &Terms| {
            let claim = self.groups.get(&terms.group).map(|group| group.claim).unwrap_or_default();
            GroupAdvert { group: terms.group, claim, priority: terms.priority, trouble: terms.trouble }
        };
        terms.iter().take(GROUPS_MAX).map(advert).collect()
    }

    /// Removes and returns all queued events, oldest first.
    pub fn take_news(&mut self) -> Vec<GroupNews> {
        std::mem::take(&mut self.news)
    }

    /// Returns the latest quorum decision: whether this node may be active for groups.
    pub fn right(&self) -> Right {
        self.right
    }

    /// Returns the nodes of the last quorum that are now unreachable.
    pub fn missing(&self, sight: &GroupSight<'_>) -> Vec<u16> {
        self.side.missing(self.me.node, sight)
    }

    /// Returns the status of every group.
    pub fn status(&self) -> impl Iterator<Item = GroupStatus> {
        let status = |(group, it): (&GroupId, &HeldGroup)| GroupStatus {
            group: *group,
            claim: it.claim,
            turn: it.turn,
            question: it.inquiry.number,
        };
        self.groups.iter().map(status)
    }
}

/// Returns the advertisements for a witness's heartbeats: the winning claim in `adverts` for each group. A
/// witness only relays claims and never issues any.
pub fn relay<'a>(adverts: impl Iterator<Item = &'a GroupAdvert>) -> ArrayVec<GroupAdvert, GROUPS_MAX> {
    let mut said = ArrayVec::<GroupAdvert, GROUPS_MAX>::new();
    for advert in adverts {
        let advert = GroupAdvert { priority: 0, trouble: trouble::UNABLE, ..*advert };
        match said.iter_mut().find(|known| known.group == advert.group) {
            Some(known) if advert.claim.beats(&known.claim) => *known = advert,
            Some(_) => {}
            None => drop(said.try_push(advert)),
        }
    }
    said
}
