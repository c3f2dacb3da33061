//! Heartbeat failure detector: one state machine per peer, plus indirect reports from third nodes.
//!
//! A received heartbeat proves little, because the reverse path may be down. Two nodes are **mutually
//! reachable** if each receives the other's heartbeats and the workers of both are running. A heartbeat lists
//! the nodes that its sender receives heartbeats from, so both sides reach the same conclusion within one
//! detection time plus one heartbeat.
//!
//! A peer is alive if it is mutually reachable with this node, or if such a peer reports that it is mutually
//! reachable with it. Among three nodes, a failure between one pair therefore changes no view. Indirect
//! reports cover only heartbeats that the third node received itself and carry their age, so they expire
//! within one detection time.
//!
//! State transitions (rows are states, columns are inputs):
//!
//! | state | Good | NotHeard | Hung | Silence | Reborn |
//! |---|---|---|---|---|---|
//! | Unknown | Alive | OneWay | Hung | Unknown | Unknown |
//! | OneWay | Alive | OneWay | Hung | Silent | Unknown |
//! | Hung | Alive | OneWay | Hung | Silent | Unknown |
//! | Alive | Alive | OneWay | Hung | Silent | Unknown |
//! | Silent | Alive | OneWay | Hung | Silent | Unknown |

use super::heartbeat::{HeardNode, Heartbeat, Pace};
use crate::groups::GroupAdvert;
use crate::life::NodeLife;
use arrayvec::ArrayVec;
use std::collections::BTreeMap;
use tidegate_dataplane::group::GROUPS_MAX;
use tidegate_dataplane::session::owner::{Boot, NODES_MAX};
use tidegate_dataplane::time::Now;

/// Upper bound on the detection time accepted from a peer. It is far above what a policy allows.
const DETECTION_MS_MAX: u32 = 600_000;

/// Failure detection timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DetectConfig {
    /// Interval between heartbeats.
    pub interval_ms: u32,
    /// Number of consecutive missed heartbeats after which a peer is declared dead.
    pub misses: u32,
}

impl Default for DetectConfig {
    fn default() -> Self {
        DetectConfig { interval_ms: 20, misses: 5 }
    }
}

impl DetectConfig {
    /// Returns the time without heartbeats after which a peer is declared dead.
    pub fn detection_ms(self) -> u32 {
        self.interval_ms.saturating_mul(self.misses).max(1)
    }

    /// Returns the timers in the form that heartbeats advertise.
    pub fn pace(self) -> Pace {
        Pace { interval_ms: self.interval_ms, detection_ms: self.detection_ms() }
    }
}

/// A peer's state, derived only from its own heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum HeartbeatState {
    /// No heartbeat has arrived from this incarnation yet.
    Unknown,
    /// The peer's heartbeats arrive, but the peer does not receive this node's.
    OneWay,
    /// The peer's heartbeats arrive, but its workers are not running.
    Hung,
    /// Heartbeats flow in both directions, and the peer's workers are running.
    Alive,
    /// The peer's heartbeats have stopped.
    Silent,
}

/// An input to the per-peer state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DetectorInput {
    /// A heartbeat reports that the peer receives this node's heartbeats and that its workers are running.
    Good,
    /// A heartbeat reports that the peer does not receive this node's heartbeats.
    NotHeard,
    /// A heartbeat reports that the peer's workers are not running.
    Hung,
    /// No heartbeat has arrived for the detection time.
    Silence,
    /// The peer has a new incarnation.
    Reborn,
}

/// Returns the next state, according to the table in the module documentation.
pub fn next(state: HeartbeatState, input: DetectorInput) -> HeartbeatState {
    match (state, input) {
        (_, DetectorInput::Reborn) | (HeartbeatState::Unknown, DetectorInput::Silence) => {
            HeartbeatState::Unknown
        }
        (_, DetectorInput::Silence) => HeartbeatState::Silent,
        (_, DetectorInput::Good) => HeartbeatState::Alive,
        (_, DetectorInput::NotHeard) => HeartbeatState::OneWay,
        (_, DetectorInput::Hung) => HeartbeatState::Hung,
    }
}

/// The state that a peer advertised in its latest heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HeartbeatFacts {
    pub in_sync: bool,
    /// Number of sessions that the peer owns.
    pub owned: u32,
    /// Used slots in the peer's session table.
    pub used: u32,
    /// Total slots in the peer's session table.
    pub capacity: u32,
    /// Digest of the peer's cluster view.
    pub view: u64,
    /// Newest policy revision that the peer knows to be committed.
    pub policy: u32,
}

/// Detector state for one peer.
#[derive(Clone, Debug)]
struct WatchedPeer {
    boot: u32,
    state: HeartbeatState,
    /// Arrival time of the latest heartbeat.
    at: Now,
    facts: HeartbeatFacts,
    heard: ArrayVec<HeardNode, NODES_MAX>,
    groups: ArrayVec<GroupAdvert, GROUPS_MAX>,
    pace: Option<Pace>,
}

/// Tracks the liveness of all peers.
#[derive(Clone, Debug)]
pub struct Detector {
    me: Boot,
    config: DetectConfig,
    peers: BTreeMap<u16, WatchedPeer>,
    /// End of the grace period that follows a local stall. This node sent no heartbeats during the stall, so
    /// until this time a live peer stays alive even if its heartbeats do not list this node.
    forgiving: Now,
    /// Number of heartbeats ignored because they came from an old incarnation.
    outdated: u64,
}

impl Detector {
    pub fn new(me: Boot, config: DetectConfig) -> Self {
        Detector { me, config, peers: BTreeMap::new(), forgiving: Now(0), outdated: 0 }
    }

    pub fn configure(&mut self, config: DetectConfig) {
        self.config = config;
    }

    /// Returns the timers of the local active policy.
    pub fn config(&self) -> DetectConfig {
        self.config
    }

    /// Returns the effective timers: the shortest interval and the longest detection time among this node and
    /// the peers whose heartbeats arrive. The timers differ while a new policy is being activated on one node
    /// after another.
    pub fn pace(&self) -> Pace {
        let heard = self
            .peers
            .values()
            .filter(|p| !matches!(p.state, HeartbeatState::Unknown | HeartbeatState::Silent));
        heard.filter_map(|peer| peer.pace).fold(self.config.pace(), |all, of_peer| Pace {
            interval_ms: all.interval_ms.min(of_peer.interval_ms),
            detection_ms: all.detection_ms.max(of_peer.detection_ms.min(DETECTION_MS_MAX)),
        })
    }

    fn detection_ms(&self) -> u64 {
        u64::from(self.pace().detection_ms)
    }

    /// Forgets the peers for which `member` returns false.
    pub fn retain(&mut self, member: impl Fn(u16) -> bool) {
        self.peers.retain(|node, _| member(*node));
    }

    /// Records that a handshake proved `it` to be the node's current incarnation. Resets the peer's state if
    /// the incarnation has changed.
    pub fn is_present(&mut self, it: Boot) {
        let unknown = WatchedPeer {
            boot: it.boot,
            state: HeartbeatState::Unknown,
            at: Now(0),
            facts: HeartbeatFacts::default(),
            heard: ArrayVec::new(),
            groups: ArrayVec::new(),
            pace: None,
        };
        let peer = self.peers.entry(it.node).or_insert_with(|| unknown.clone());
        if peer.boot != it.boot {
            *peer = WatchedPeer { state: next(peer.state, DetectorInput::Reborn), ..unknown };
        }
    }

    /// Processes a heartbeat. The caller must have authenticated it and checked that it is newer than all
    /// earlier heartbeats of that incarnation.
    pub fn heard(&mut self, it: &Heartbeat, now: Now) {
        if it.from.node == self.me.node {
            return;
        }
        if self.peers.get(&it.from.node).is_some_and(|p| p.boot > it.from.boot) {
            self.outdated += 1;
            return;
        }
        self.is_present(it.from);
        let Some(peer) = self.peers.get_mut(&it.from.node) else { return };
        let hears = it.hears(self.me) || (peer.state == HeartbeatState::Alive && now < self.forgiving);
        let input = match (it.workers_ok, hears) {
            (false, _) => DetectorInput::Hung,
            (true, true) => DetectorInput::Good,
            (true, false) => DetectorInput::NotHeard,
        };
        peer.state = next(peer.state, input);
        peer.at = now;
        let Heartbeat { in_sync, owned, used, capacity, view, policy, .. } = *it;
        peer.facts = HeartbeatFacts { in_sync, owned, used, capacity, view, policy };
        peer.heard.clone_from(&it.heard);
        peer.groups.clone_from(&it.groups);
        peer.pace = it.pace;
    }

    /// Marks peers as silent if no heartbeat has arrived from them for the detection time.
    pub fn tick(&mut self, now: Now) {
        let detection = self.detection_ms();
        for peer in self.peers.values_mut().filter(|p| now.since(p.at) >= detection) {
            peer.state = next(peer.state, DetectorInput::Silence);
        }
    }

    /// Starts the grace period after a local stall. Each peer that was alive gets one detection time for its
    /// heartbeats to arrive, and a second one for them to list this node as received again.
    pub fn forgive(&mut self, now: Now) {
        let detection = self.detection_ms();
        self.forgiving = Now(now.0 + 2 * detection);
        for peer in self.peers.values_mut().filter(|p| p.state == HeartbeatState::Alive) {
            peer.at = now;
        }
    }

    /// Returns the node's incarnation, its state and the age of its latest heartbeat in ms. Indirect reports
    /// are not considered.
    pub fn of(&self, node: u16, now: Now) -> Option<(Boot, HeartbeatState, Option<u64>)> {
        let peer = self.peers.get(&node)?;
        let age = (peer.state != HeartbeatState::Unknown).then(|| now.since(peer.at));
        Some((Boot { node, boot: peer.boot }, peer.state, age))
    }

    /// Returns the state that the node advertises, or `None` unless it is mutually reachable.
    pub fn facts(&self, node: u16) -> Option<HeartbeatFacts> {
        self.peers.get(&node).filter(|p| p.state == HeartbeatState::Alive).map(|p| p.facts)
    }

    /// Returns the number of sessions that `node` owned according to its last heartbeat, even if the node has
    /// since died.
    pub fn last_owned(&self, node: u16) -> Option<u32> {
        self.peers.get(&node).map(|p| p.facts.owned)
    }

    /// Returns the redundancy group advertisements of all mutually reachable peers.
    pub fn groups(&self) -> impl Iterator<Item = (u16, &[GroupAdvert])> {
        let alive = self.peers.iter().filter(|(_, p)| p.state == HeartbeatState::Alive);
        alive.map(|(node, peer)| (*node, peer.groups.as_slice()))
    }

    /// Returns the newest committed policy revision advertised by an `Alive` or `OneWay` peer, or 0 if there
    /// is none.
    pub fn newest_policy(&self) -> u32 {
        let heard =
            self.peers.values().filter(|p| matches!(p.state, HeartbeatState::Alive | HeartbeatState::OneWay));
        heard.map(|peer| peer.facts.policy).max().unwrap_or(0)
    }

    /// Returns the nodes that report that their workers are not running, because of a hang or a graceful
    /// shutdown.
    pub fn resigned(&self) -> impl Iterator<Item = u16> {
        self.peers.iter().filter(|(_, p)| p.state == HeartbeatState::Hung).map(|(node, _)| *node)
    }

    /// Returns true if there are live peers and a heartbeat of each has reached this node or a third node
    /// within the last half detection time. If false, a peer that still counts as alive may be about to time
    /// out.
    pub fn is_fresh(&self, now: Now) -> bool {
        let half_ms = self.detection_ms() / 2;
        let direct = || self.peers.iter().filter(|(_, p)| p.state == HeartbeatState::Alive);
        let is_heard = |it: Boot| direct().any(|(node, p)| *node == it.node && now.since(p.at) <= half_ms);
        let is_told = |it: Boot| {
            let told = direct().flat_map(|(_, p)| p.heard.iter().map(|told| (now.since(p.at), told)));
            told.filter(|(_, told)| told.it == it && told.mutual)
                .any(|(ms, told)| ms + u64::from(told.age_ms) <= half_ms)
        };
        let alive = self.alive(now);
        !alive.is_empty() && alive.iter().all(|life| is_heard(life.it) || is_told(life.it))
    }

    /// Returns the number of heartbeats ignored because they came from an old incarnation.
    pub fn outdated(&self) -> u64 {
        self.outdated
    }

    /// Returns the peers whose heartbeats currently arrive and whose workers are running, to be listed in
    /// this node's own heartbeats.
    pub fn hearing(&self, now: Now) -> ArrayVec<HeardNode, NODES_MAX> {
        let detection = self.detection_ms();
        let heard = self.peers.iter().filter(|(_, p)| {
            matches!(p.state, HeartbeatState::OneWay | HeartbeatState::Alive) && now.since(p.at) < detection
        });
        heard
            .take(NODES_MAX)
            .map(|(node, p)| HeardNode {
                it: Boot { node: *node, boot: p.boot },
                age_ms: u16::try_from(now.since(p.at)).unwrap_or(u16::MAX),
                in_sync: p.facts.in_sync,
                mutual: p.state == HeartbeatState::Alive,
            })
            .collect()
    }

    /// Returns the peers that are alive, directly or indirectly, sorted by node number. Excludes this node.
    pub fn alive(&self, now: Now) -> ArrayVec<NodeLife, NODES_MAX> {
        let mut alive = ArrayVec::<NodeLife, NODES_MAX>::new();
        for (node, peer) in
            self.peers.iter().filter(|(_, p)| p.state == HeartbeatState::Alive).take(NODES_MAX)
        {
            let it = Boot { node: *node, boot: peer.boot };
            alive.push(NodeLife { it, in_sync: peer.facts.in_sync, direct: true });
        }
        let detection = self.detection_ms();
        let witnesses = self.peers.values().filter(|p| p.state == HeartbeatState::Alive);
        for (witness, told) in witnesses.flat_map(|p| p.heard.iter().map(move |h| (p, h))) {
            let age = now.since(witness.at).saturating_add(u64::from(told.age_ms));
            if told.mutual && age < detection && self.may_vouch(told.it) {
                put(&mut alive, told);
            }
        }
        alive.sort_unstable_by_key(|life| life.it);
        alive
    }

    /// Returns true if an indirect report may mark this incarnation as alive. The peer's own heartbeats take
    /// precedence: a third node can neither override the `Hung` state nor introduce another incarnation of a
    /// known node.
    fn may_vouch(&self, it: Boot) -> bool {
        it.node != self.me.node
            && match self.peers.get(&it.node) {
                Some(peer) => {
                    peer.boot == it.boot
                        && !matches!(peer.state, HeartbeatState::Alive | HeartbeatState::Hung)
                }
                None => true,
            }
    }
}

/// Adds an indirectly reported node to `alive`. If reports disagree, the node is in sync when any report
/// shows that, because a node advertises the same state to all peers.
fn put(alive: &mut ArrayVec<NodeLife, NODES_MAX>, told: &HeardNode) {
    match alive.iter_mut().find(|life| life.it.node == told.it.node) {
        Some(life) if life.it == told.it => life.in_sync |= told.in_sync,
        Some(_) => {}
        None => {
            let _ = alive.try_push(NodeLife { it: told.it, in_sync: told.in_sync, direct: false });
        }
    }
}

#[cfg(test)]
#[path = "detect_tests.rs"]
mod tests;
