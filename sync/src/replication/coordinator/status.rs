//! Status reporting for the coordinator.

use super::{Coordinator, SyncState, Waiting};
use crate::replication::detect::{HeartbeatFacts, HeartbeatState};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

/// A snapshot of the coordinator's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoordinatorStatus {
    /// This node's current incarnation.
    pub me: Boot,
    /// Whether this node advertises that it is in sync.
    pub in_sync: bool,
    /// The reason why this node is waiting to become in sync, or `None` if it is not waiting.
    pub waiting: Option<Waiting>,
    /// Live in-sync peers that have not yet completed a resync to this node, by node number.
    pub missing: Vec<u16>,
    /// Whether the session table has no capacity for some sessions that live peers own.
    pub no_room: bool,
    /// Whether all local workers are running.
    pub workers_ok: bool,
    /// Number of process or worker stalls longer than the failure detection time.
    pub pauses: u64,
    /// Number of heartbeats ignored because they came from an old incarnation.
    pub outdated: u64,
    /// All other full members, sorted by node number.
    pub peers: Vec<PeerReport>,
}

/// This node's view of one other full member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerReport {
    pub node: u16,
    /// The peer's incarnation, if known.
    pub boot: Option<u32>,
    /// State derived from the peer's own heartbeats.
    pub state: HeartbeatState,
    /// Whether the peer is alive, according to its own heartbeats or those of a third node.
    pub alive: bool,
    /// Whether the peer is reachable only from a third node.
    pub indirect: bool,
    /// Whether the peer is alive, advertises that it is in sync, and has capacity for this node's sessions.
    pub in_sync: bool,
    /// Whether the peer reported that it has no capacity for this node's sessions.
    pub is_full: bool,
    /// Number of the replication link, or `None` while the link is down.
    pub link: Option<u64>,
    /// Whether the peer's current incarnation has completed a resync to this node.
    pub caught_up: bool,
    /// The state that the peer advertises. `None` unless heartbeats flow in both directions and the peer's
    /// workers are running.
    pub facts: Option<HeartbeatFacts>,
    /// Time since the peer's latest heartbeat arrived.
    pub last_heartbeat_age_ms: Option<u64>,
}

impl Coordinator {
    pub fn status(&self, now: Now) -> CoordinatorStatus {
        let waiting = match self.standing {
            SyncState::InSync => None,
            SyncState::Waiting { why, .. } => Some(why),
        };
        CoordinatorStatus {
            me: self.me,
            in_sync: self.is_in_sync(),
            waiting,
            missing: self.missing(),
            no_room: self.lacks_room(),
            workers_ok: self.workers_ok,
            pauses: self.pauses,
            outdated: self.detector.outdated(),
            peers: self.members.keys().map(|node| self.report(*node, now)).collect(),
        }
    }

    fn report(&self, node: u16, now: Now) -> PeerReport {
        let known = self.detector.of(node, now);
        let life = self.alive.iter().find(|l| l.it.node == node);
        let member = self.members.get(&node);
        let boot = life.map(|l| l.it.boot).or(known.map(|(it, ..)| it.boot));
        let is_full = member.is_some_and(|m| m.is_full);
        PeerReport {
            node,
            boot,
            state: known.map_or(HeartbeatState::Unknown, |(_, state, _)| state),
            alive: life.is_some(),
            indirect: life.is_some_and(|l| !l.direct),
            in_sync: life.is_some_and(|l| l.in_sync) && !is_full,
            is_full,
            link: member.and_then(|m| m.link).map(|(_, link)| link),
            caught_up: member.is_some_and(|m| m.caught_up.is_some() && m.caught_up == boot),
            facts: self.detector.facts(node),
            last_heartbeat_age_ms: known.and_then(|(_, _, age)| age),
        }
    }
}
