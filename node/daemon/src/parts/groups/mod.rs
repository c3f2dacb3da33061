//! Redundancy groups on this node: the election's inputs, its results, and the notifications that follow.
//!
//! | Module | Contents |
//! |---|---|
//! | `terms` | Computes this node's priority and health for each group from the policy, interfaces and neighbours |
//! | `follow` | Keeps those inputs current, and sends the virtual addresses to the engines and interfaces |
//! | `standalone` | Activates groups on a standalone node |
//! | `keeper` | Runs the election on the heartbeat thread |
//! | `notify` | Runs a command when this node becomes active or standby |
//! | `rivals` | Detects address conflicts on the active virtual addresses |
//! | `drain` | The drain state, which persists across restarts |
//! | `report` | Status output |
//!
//! The election logic is in `tidegate_sync::groups`. A standalone node has no peers, so it activates every
//! group that it can.

mod drain;
mod follow;
mod keeper;
mod notify;
pub(crate) mod report;
mod rivals;
mod standalone;
mod terms;

pub(crate) use follow::follow;
pub(crate) use keeper::GroupKeeper;

use drain::Drained;
use notify::Notifier;
use rivals::Rivals;
use std::collections::BTreeMap;
use std::sync::Arc;
use terms::Own;
use tidegate_api::{Lack, NodeReadiness};
use tidegate_config::Config;
use tidegate_dataplane::group::{GroupId, Holding};
use tidegate_sync::groups::{GroupAdvert, GroupStatus, Right, Terms};
use tokio::sync::watch;

/// A recent snapshot of the election results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DecidedGroups {
    /// Whether this node may be active for groups.
    pub(crate) right: Right,
    /// Nodes of the last quorum that are now unreachable.
    pub(crate) missing: Vec<u16>,
    pub(crate) groups: Vec<GroupStatus>,
    /// The group advertisements of the other nodes, by node number.
    pub(crate) adverts: Vec<(u16, Vec<GroupAdvert>)>,
    /// Nodes that are reachable, directly or through other members.
    heard: Vec<u16>,
    /// Groups whose addresses another node has recently claimed on the network.
    answered_elsewhere: Vec<GroupId>,
}

impl DecidedGroups {
    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.group == id)
    }

    /// Returns the group's active node as seen from node `me`. An elected peer counts only if it is reachable
    /// or has been seen answering for the addresses.
    pub(crate) fn holder(&self, id: GroupId, me: u16) -> Option<u16> {
        let group = self.group(id)?;
        if group.turn != 0 {
            return Some(me);
        }
        let holder = group.claim.holder.map(|it| it.node).filter(|node| *node != me)?;
        (self.heard.contains(&holder) || self.answered_elsewhere.contains(&id)).then_some(holder)
    }

    /// Returns true if any node answers for the group's addresses, even an unknown one.
    pub(crate) fn is_answered(&self, id: GroupId, me: u16) -> bool {
        self.holder(id, me).is_some() || self.answered_elsewhere.contains(&id)
    }

    /// Returns true if an unreachable node answers for a group for which this node is not active. That node
    /// then has sessions too. Always returns false while this node has quorum and can reach a peer.
    pub(crate) fn is_served_unheard(&self) -> bool {
        let is_heard = |node: u16| self.heard.contains(&node);
        let is_elsewhere = |group: &GroupId| {
            let holder = |group: &GroupStatus| group.claim.holder.is_some_and(|it| is_heard(it.node));
            self.group(*group).is_none_or(|group| group.turn == 0 && !holder(group))
        };
        let asks = self.heard.is_empty() || self.right != Right::Yes;
        asks && self.answered_elsewhere.iter().any(is_elsewhere)
    }

    /// Returns true if this node is active for a group although it has no quorum.
    pub(crate) fn holds_unheard(&self) -> bool {
        self.right == Right::No && self.groups.iter().any(|group| group.turn != 0)
    }

    /// Returns a node's advertisement for a group.
    pub(crate) fn advert(&self, node: u16, id: GroupId) -> Option<&GroupAdvert> {
        let (_, adverts) = self.adverts.iter().find(|(from, _)| *from == node)?;
        adverts.iter().find(|advert| advert.group == id)
    }
}

/// The result of comparing this node with its peers in [`crate::readiness`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Compared {
    /// This node's readiness issues that are not specific to a group.
    pub(crate) lacks: Vec<Lack>,
    /// Differences between this node and its peers that an operator has accepted.
    pub(crate) accepted: Vec<Lack>,
    /// The readiness that other nodes last reported, including nodes that have since failed.
    pub(crate) others: BTreeMap<u16, NodeReadiness>,
    /// True once the first comparison with the reachable peers has finished.
    pub(crate) is_done: bool,
}

/// This node's redundancy group state, shared by the async tasks, the heartbeat thread and the engines.
pub(crate) struct Redundancy {
    /// The groups for which this node is active, and the time until which the engines may answer for them.
    /// The engines read both.
    holding: Arc<Holding>,
    /// This node's priority and health for each group.
    own: watch::Sender<Arc<Own>>,
    compared: watch::Sender<Arc<Compared>>,
    shown: watch::Sender<Arc<DecidedGroups>>,
    drained: Drained,
    rivals: Rivals,
    notifier: Notifier,
}

impl Redundancy {
    /// Creates the state with no active groups.
    pub(crate) fn new(config: &Config) -> Arc<Redundancy> {
        Arc::new(Redundancy {
            holding: Arc::default(),
            own: watch::Sender::default(),
            compared: watch::Sender::default(),
            shown: watch::Sender::default(),
            drained: Drained::read(&config.cluster.directory),
            rivals: Rivals::default(),
            notifier: Notifier::new(config),
        })
    }

    /// Returns the shared state that tells the engines which groups are active.
    pub(crate) fn holding(&self) -> Arc<Holding> {
        self.holding.clone()
    }

    /// Subscribes to the election results.
    pub(crate) fn shown(&self) -> watch::Receiver<Arc<DecidedGroups>> {
        self.shown.subscribe()
    }

    fn own(&self) -> Arc<Own> {
        self.own.borrow().clone()
    }

    /// Returns the latest readiness comparison with the peers.
    pub(crate) fn compared(&self) -> Arc<Compared> {
        self.compared.borrow().clone()
    }

    /// Publishes a new readiness comparison if it differs from the last one.
    pub(crate) fn compare(&self, now: Compared) {
        self.compared.send_if_modified(|before| {
            let changed = **before != now;
            if changed {
                *before = Arc::new(now);
            }
            changed
        });
    }

    /// Returns all of this node's readiness issues, by group.
    pub(crate) fn lacks(&self) -> BTreeMap<GroupId, Vec<Lack>> {
        self.own.borrow().all_lacks.clone()
    }

    /// Returns this node's priority and health for a group.
    pub(crate) fn terms(&self, id: GroupId) -> Option<Terms> {
        self.own.borrow().terms.iter().find(|terms| terms.group == id).copied()
    }

    /// Drains or undrains this node. Fails without changing anything if the state cannot be saved.
    pub(crate) fn drain(&self, drained: bool) -> std::io::Result<()> {
        self.drained.set(drained)
    }

    /// Returns true if an operator has drained this node.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained.watch().borrow().drained
    }

    /// Sets whether the active policy differs from the committed one. If so, members that enforce the
    /// committed policy should take over the groups.
    pub(crate) fn set_behind(&self, is_behind: bool) {
        self.drained.set_behind(is_behind);
    }

    #[cfg(test)]
    pub(crate) fn is_behind(&self) -> bool {
        self.drained.watch().borrow().is_behind
    }

    fn show(&self, shown: DecidedGroups) {
        self.shown.send_if_modified(|before| {
            let changed = **before != shown;
            if changed {
                *before = Arc::new(shown);
            }
            changed
        });
    }

    /// Returns true if this node is active for any group.
    pub(crate) fn holds_any(&self) -> bool {
        self.shown.borrow().groups.iter().any(|group| group.turn != 0)
    }
}
