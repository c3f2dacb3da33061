//! Redundancy groups on this node: what it goes by, which of them it holds, and who hears of that.
//!
//! | file | holds |
//! |---|---|
//! | `terms` | what this node is to each group: from policy, ports and neighbours |
//! | `follow` | keeps that true to the facts, and tells engines and ports of virtual addresses |
//! | `standalone` | who holds what, for a node in no cluster |
//! | `keeper` | who holds what, on the thread of the heartbeats |
//! | `notify` | the command that is run when a group comes or goes |
//! | `rivals` | others that answer for an address that this node holds |
//! | `drain` | whether an operator took this node out, kept over restarts |
//! | `report` | what is shown |
//!
//! Who holds a group is decided by `tidegate_sync::groups`. A node in no cluster has nobody to ask, and holds all.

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

/// What the keeper decided, as it was a moment ago.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DecidedGroups {
    /// Whether this node may answer for groups.
    pub(crate) right: Right,
    /// Nodes that were together with this one, and are not heard.
    pub(crate) missing: Vec<u16>,
    /// Every group.
    pub(crate) groups: Vec<GroupStatus>,
    /// What the others say of them.
    pub(crate) adverts: Vec<(u16, Vec<GroupAdvert>)>,
    /// Who is heard, also through others.
    heard: Vec<u16>,
    /// Groups whose addresses another node has answered for on their segments lately.
    answered_elsewhere: Vec<GroupId>,
}

impl DecidedGroups {
    /// A group, if there is one of that number.
    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.group == id)
    }

    /// Who answers for a group's addresses, as far as node `me` can tell: not merely who was to do so.
    pub(crate) fn holder(&self, id: GroupId, me: u16) -> Option<u16> {
        let group = self.group(id)?;
        if group.turn != 0 {
            return Some(me);
        }
        let holder = group.claim.holder.map(|it| it.node).filter(|node| *node != me)?;
        (self.heard.contains(&holder) || self.answered_elsewhere.contains(&id)).then_some(holder)
    }

    /// Whether any node answers for them, also one that this node does not know.
    pub(crate) fn is_answered(&self, id: GroupId, me: u16) -> bool {
        self.holder(id, me).is_some() || self.answered_elsewhere.contains(&id)
    }

    /// Whether a node that is not heard answers for addresses that this one does not have: it has sessions, too.
    pub(crate) fn is_served_unheard(&self) -> bool {
        let is_heard = |node: u16| self.heard.contains(&node);
        let is_elsewhere = |group: &GroupId| {
            let holder = |group: &GroupStatus| group.claim.holder.is_some_and(|it| is_heard(it.node));
            self.group(*group).is_none_or(|group| group.turn == 0 && !holder(group))
        };
        let asks = self.heard.is_empty() || self.right != Right::Yes;
        asks && self.answered_elsewhere.iter().any(is_elsewhere)
    }

    /// Whether this node answers for addresses though it hears too few others who could say that it should.
    pub(crate) fn holds_unheard(&self) -> bool {
        self.right == Right::No && self.groups.iter().any(|group| group.turn != 0)
    }

    /// What a node says of a group.
    pub(crate) fn advert(&self, node: u16, id: GroupId) -> Option<&GroupAdvert> {
        let (_, adverts) = self.adverts.iter().find(|(from, _)| *from == node)?;
        adverts.iter().find(|advert| advert.group == id)
    }
}

/// This node beside the others, as [`crate::readiness`] has found it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Compared {
    /// What it lacks whatever the group.
    pub(crate) lacks: Vec<Lack>,
    /// Differences that an operator has accepted.
    pub(crate) accepted: Vec<Lack>,
    /// What other nodes tell of themselves, also those that have died since.
    pub(crate) others: BTreeMap<u16, NodeReadiness>,
    /// It was compared with all that are there.
    pub(crate) is_done: bool,
}

/// Redundancy groups on this node, shared by the tasks, the thread of the heartbeats, and the engines.
pub(crate) struct Redundancy {
    /// Read by the engines.
    holding: Arc<Holding>,
    /// What this node is to each group.
    own: watch::Sender<Arc<Own>>,
    compared: watch::Sender<Arc<Compared>>,
    shown: watch::Sender<Arc<DecidedGroups>>,
    drained: Drained,
    rivals: Rivals,
    notifier: Notifier,
}

impl Redundancy {
    /// Holds nothing.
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

    /// What engines answer by.
    pub(crate) fn holding(&self) -> Arc<Holding> {
        self.holding.clone()
    }

    /// Who holds what, and a way to wait for a change.
    pub(crate) fn shown(&self) -> watch::Receiver<Arc<DecidedGroups>> {
        self.shown.subscribe()
    }

    fn own(&self) -> Arc<Own> {
        self.own.borrow().clone()
    }

    /// This node beside the others.
    pub(crate) fn compared(&self) -> Arc<Compared> {
        self.compared.borrow().clone()
    }

    /// It was compared anew.
    pub(crate) fn compare(&self, now: Compared) {
        self.compared.send_if_modified(|before| {
            let changed = **before != now;
            if changed {
                *before = Arc::new(now);
            }
            changed
        });
    }

    /// All that this node lacks for each group.
    pub(crate) fn lacks(&self) -> BTreeMap<GroupId, Vec<Lack>> {
        self.own.borrow().all_lacks.clone()
    }

    /// What this node is to a group.
    pub(crate) fn terms(&self, id: GroupId) -> Option<Terms> {
        self.own.borrow().terms.iter().find(|terms| terms.group == id).copied()
    }

    /// Takes this node out, or in again.
    ///
    /// # Errors
    /// That cannot be kept over a restart; nothing has changed then.
    pub(crate) fn drain(&self, drained: bool) -> std::io::Result<()> {
        self.drained.set(drained)
    }

    /// Whether an operator has taken it out.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained.watch().borrow().drained
    }

    /// Whether the policy in force is another one than was agreed on: members that enforce it are to hold the groups.
    pub(crate) fn set_behind(&self, is_behind: bool) {
        self.drained.set_behind(is_behind);
    }

    /// Whether it is so.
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

    /// Whether this node answers for any group.
    pub(crate) fn holds_any(&self) -> bool {
        self.shown.borrow().groups.iter().any(|group| group.turn != 0)
    }
}
