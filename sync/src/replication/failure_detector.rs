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
//! | state | MutualHeartbeat | OneWayHeartbeat | WorkersHung | Timeout | Restarted |
//! |---|---|---|---|---|---|
//! | Unknown | Alive | OneWay | Hung | Unknown | Unknown |
//! | OneWay | Alive | OneWay | Hung | Silent | Unknown |
//! | Hung | Alive | OneWay | Hung | Silent | Unknown |
//! | Alive | Alive | OneWay | Hung | Silent | Unknown |
//! | Silent | Alive | OneWay | Hung | Silent | Unknown |

use super::heartbeat::{Heartbeat, HeartbeatTimers, SeenPeer};
use crate::forwarding_advert::ForwardingAdvert;
use crate::groups::GroupAdvert;
use crate::live_peer::LivePeer;
use arrayvec::ArrayVec;
use std::collections::BTreeMap;
use tidegate_dataplane::group::GROUPS_MAX;
use tidegate_dataplane::session::owner::{NODES_MAX, NodeIncarnation};
use tidegate_dataplane::time::Now;

/// Upper bound on the detection time accepted from a peer. It is far above what a policy allows.
const MAX_DETECTION_MS: u32 = 600_000;

/// Failure detection timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DetectorConfig {
    /// Interval between heartbeats.
    pub interval_ms: u32,
    /// Number of consecutive missed heartbeats after which a peer is declared dead.
    pub max_missed_heartbeats: u32,
}

impl Default for DetectorConfig {
    fn default() -> Self {
        DetectorConfig { interval_ms: 20, max_missed_heartbeats: 5 }
    }
}

impl DetectorConfig {
    /// Returns the time without heartbeats after which a peer is declared dead.
    pub fn detection_ms(self) -> u32 {
        self.interval_ms.saturating_mul(self.max_missed_heartbeats).max(1)
    }

    /// Returns the timers in the form that heartbeats advertise.
    pub fn timers(self) -> HeartbeatTimers {
        HeartbeatTimers { interval_ms: self.interval_ms, detection_ms: self.detection_ms() }
    }
}

/// A peer's state, derived only from its own heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum PeerHeartbeatState {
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
    MutualHeartbeat,
    /// A heartbeat reports that the peer does not receive this node's heartbeats.
    OneWayHeartbeat,
    /// A heartbeat reports that the peer's workers are not running.
    WorkersHung,
    /// No heartbeat has arrived for the detection time.
    Timeout,
    /// The peer has a new incarnation.
    Restarted,
}

/// Returns the next state, according to the table in the module documentation.
pub fn next_state(state: PeerHeartbeatState, input: DetectorInput) -> PeerHeartbeatState {
    match (state, input) {
        (_, DetectorInput::Restarted) | (PeerHeartbeatState::Unknown, DetectorInput::Timeout) => {
            PeerHeartbeatState::Unknown
        }
        (_, DetectorInput::Timeout) => PeerHeartbeatState::Silent,
        (_, DetectorInput::MutualHeartbeat) => PeerHeartbeatState::Alive,
        (_, DetectorInput::OneWayHeartbeat) => PeerHeartbeatState::OneWay,
        (_, DetectorInput::WorkersHung) => PeerHeartbeatState::Hung,
    }
}

/// The state that a peer advertised in its latest heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PeerAdvertisedState {
    pub in_sync: bool,
    /// Number of sessions that the peer owns.
    pub owned_sessions: u32,
    /// Used slots in the peer's session table.
    pub used_slots: u32,
    /// Total slots in the peer's session table.
    pub session_capacity: u32,
    /// Digest of the peer's cluster view.
    pub view_digest: u64,
    /// Newest policy revision that the peer knows to be committed.
    pub policy_revision: u32,
}

/// Detector state for one peer.
#[derive(Clone, Debug)]
struct MonitoredPeer {
    incarnation: u32,
    state: PeerHeartbeatState,
    /// Arrival time of the latest heartbeat.
    last_heartbeat_at: Now,
    advertised_state: PeerAdvertisedState,
    seen_peers: ArrayVec<SeenPeer, NODES_MAX>,
    group_adverts: ArrayVec<GroupAdvert, GROUPS_MAX>,
    advertised_timers: Option<HeartbeatTimers>,
    forwarding_adverts: ArrayVec<(u16, ForwardingAdvert), NODES_MAX>,
}

/// Tracks the liveness of all peers.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    local_incarnation: NodeIncarnation,
    config: DetectorConfig,
    peers: BTreeMap<u16, MonitoredPeer>,
    /// End of the grace period that follows a local stall. This node sent no heartbeats during the stall, so
    /// until this time a live peer stays alive even if its heartbeats do not list this node.
    stall_grace_until: Now,
    /// Number of heartbeats ignored because they came from an old incarnation.
    old_incarnation_heartbeats_ignored: u64,
}

impl FailureDetector {
    pub fn new(local_incarnation: NodeIncarnation, config: DetectorConfig) -> Self {
        FailureDetector {
            local_incarnation,
            config,
            peers: BTreeMap::new(),
            stall_grace_until: Now(0),
            old_incarnation_heartbeats_ignored: 0,
        }
    }

    pub fn configure(&mut self, config: DetectorConfig) {
        self.config = config;
    }

    /// Returns the timers of the local active policy.
    pub fn config(&self) -> DetectorConfig {
        self.config
    }

    /// Returns the effective timers: the shortest interval and the longest detection time among this node and
    /// the peers whose heartbeats arrive. The timers differ while a new policy is being activated on one node
    /// after another.
    pub fn timers(&self) -> HeartbeatTimers {
        let reachable = self
            .peers
            .values()
            .filter(|p| !matches!(p.state, PeerHeartbeatState::Unknown | PeerHeartbeatState::Silent));
        reachable.filter_map(|peer| peer.advertised_timers).fold(
            self.config.timers(),
            |combined, peer_timers| HeartbeatTimers {
                interval_ms: combined.interval_ms.min(peer_timers.interval_ms),
                detection_ms: combined.detection_ms.max(peer_timers.detection_ms.min(MAX_DETECTION_MS)),
            },
        )
    }

    fn detection_ms(&self) -> u64 {
        u64::from(self.timers().detection_ms)
    }

    /// Forgets the peers for which `is_member` returns false.
    pub fn retain_members(&mut self, is_member: impl Fn(u16) -> bool) {
        self.peers.retain(|node, _| is_member(*node));
    }

    /// Records that a handshake proved `incarnation` to be the node's current incarnation. Resets the peer's
    /// state if the incarnation has changed.
    pub fn set_incarnation(&mut self, incarnation: NodeIncarnation) {
        let unknown = MonitoredPeer {
            incarnation: incarnation.incarnation,
            state: PeerHeartbeatState::Unknown,
            last_heartbeat_at: Now(0),
            advertised_state: PeerAdvertisedState::default(),
            seen_peers: ArrayVec::new(),
            group_adverts: ArrayVec::new(),
            advertised_timers: None,
            forwarding_adverts: ArrayVec::new(),
        };
        let peer = self.peers.entry(incarnation.node).or_insert_with(|| unknown.clone());
        if peer.incarnation != incarnation.incarnation {
            *peer = MonitoredPeer { state: next_state(peer.state, DetectorInput::Restarted), ..unknown };
        }
    }

    /// Processes a heartbeat. The caller must have authenticated it and checked that it is newer than all
    /// earlier heartbeats of that incarnation.
    pub fn on_heartbeat(&mut self, heartbeat: &Heartbeat, now: Now) {
        if heartbeat.sender.node == self.local_incarnation.node {
            return;
        }
        if self
            .peers
            .get(&heartbeat.sender.node)
            .is_some_and(|p| p.incarnation > heartbeat.sender.incarnation)
        {
            self.old_incarnation_heartbeats_ignored += 1;
            return;
        }
        self.set_incarnation(heartbeat.sender);
        let Some(peer) = self.peers.get_mut(&heartbeat.sender.node) else { return };
        let sees_local_node = heartbeat.lists_peer(self.local_incarnation)
            || (peer.state == PeerHeartbeatState::Alive && now < self.stall_grace_until);
        let input = match (heartbeat.workers_ok, sees_local_node) {
            (false, _) => DetectorInput::WorkersHung,
            (true, true) => DetectorInput::MutualHeartbeat,
            (true, false) => DetectorInput::OneWayHeartbeat,
        };
        peer.state = next_state(peer.state, input);
        peer.last_heartbeat_at = now;
        let Heartbeat {
            in_sync,
            owned_sessions,
            used_slots,
            session_capacity,
            view_digest,
            policy_revision,
            ..
        } = *heartbeat;
        peer.advertised_state = PeerAdvertisedState {
            in_sync,
            owned_sessions,
            used_slots,
            session_capacity,
            view_digest,
            policy_revision,
        };
        peer.seen_peers.clone_from(&heartbeat.seen_peers);
        peer.group_adverts.clone_from(&heartbeat.group_adverts);
        peer.advertised_timers = heartbeat.timers;
        peer.forwarding_adverts.clone_from(&heartbeat.forwarding_adverts);
    }

    /// Marks peers as silent if no heartbeat has arrived from them for the detection time.
    pub fn mark_timed_out_peers_silent(&mut self, now: Now) {
        let detection_ms = self.detection_ms();
        for peer in self.peers.values_mut().filter(|p| now.ms_since(p.last_heartbeat_at) >= detection_ms) {
            peer.state = next_state(peer.state, DetectorInput::Timeout);
        }
    }

    /// Starts the grace period after a local stall. Each peer that was alive gets one detection time for its
    /// heartbeats to arrive, and a second one for them to list this node as received again.
    pub fn start_stall_grace_period(&mut self, now: Now) {
        let detection_ms = self.detection_ms();
        self.stall_grace_until = Now(now.0 + 2 * detection_ms);
        for peer in self.peers.values_mut().filter(|p| p.state == PeerHeartbeatState::Alive) {
            peer.last_heartbeat_at = now;
        }
    }

    /// Returns the node's incarnation, its state and the age of its latest heartbeat in ms. Indirect reports
    /// are not considered.
    pub fn peer_state_and_heartbeat_age(
        &self,
        node: u16,
        now: Now,
    ) -> Option<(NodeIncarnation, PeerHeartbeatState, Option<u64>)> {
        let peer = self.peers.get(&node)?;
        let age_ms =
            (peer.state != PeerHeartbeatState::Unknown).then(|| now.ms_since(peer.last_heartbeat_at));
        Some((NodeIncarnation { node, incarnation: peer.incarnation }, peer.state, age_ms))
    }

    /// Returns the state that the node advertises, or `None` unless it is mutually reachable.
    pub fn advertised_state(&self, node: u16) -> Option<PeerAdvertisedState> {
        self.peers.get(&node).filter(|p| p.state == PeerHeartbeatState::Alive).map(|p| p.advertised_state)
    }

    /// Returns the peers to which `node` owes restored sessions, according to its last heartbeat.
    pub fn peers_owed_restored_sessions_by(&self, node: u16) -> impl Iterator<Item = NodeIncarnation> {
        let sender = self.peers.get(&node).filter(|it| it.state == PeerHeartbeatState::Alive);
        sender
            .into_iter()
            .flat_map(|it| &it.seen_peers)
            .filter(|it| it.is_owed_restored_sessions)
            .map(|it| it.incarnation)
    }

    /// Returns the number of sessions that `node` owned according to its last heartbeat, even if the node has
    /// since died.
    pub fn last_advertised_owned_sessions(&self, node: u16) -> Option<u32> {
        self.peers.get(&node).map(|p| p.advertised_state.owned_sessions)
    }

    /// Returns the redundancy group advertisements of all mutually reachable peers.
    pub fn group_adverts(&self) -> impl Iterator<Item = (u16, &[GroupAdvert])> {
        let alive = self.peers.iter().filter(|(_, p)| p.state == PeerHeartbeatState::Alive);
        alive.map(|(node, peer)| (*node, peer.group_adverts.as_slice()))
    }

    /// Returns the forwarding advertisements for an outgoing heartbeat: `own`, and those of the mutually reachable
    /// peers.
    pub fn outgoing_forwarding_adverts(
        &self,
        own: Option<ForwardingAdvert>,
    ) -> ArrayVec<(u16, ForwardingAdvert), NODES_MAX> {
        let alive = self.peers.iter().filter(|(_, p)| p.state == PeerHeartbeatState::Alive);
        let relayed = alive.filter_map(|(node, _)| Some((*node, self.forwarding_advert(*node)?)));
        own.map(|advert| (self.local_incarnation.node, advert))
            .into_iter()
            .chain(relayed)
            .take(NODES_MAX)
            .collect()
    }

    /// Returns the forwarding advertisements of all running peers. These include a peer that has restarted behind a
    /// failed link, which [`Self::alive_peers`] omits although that peer counts this node as alive.
    pub fn forwarding_adverts(&self) -> BTreeMap<u16, ForwardingAdvert> {
        let named = self.peers.values().flat_map(|peer| &peer.forwarding_adverts).map(|(node, _)| *node);
        let others = named.filter(|node| *node != self.local_incarnation.node);
        others.filter_map(|node| Some((node, self.forwarding_advert(node)?))).collect()
    }

    /// Returns a peer's forwarding advertisement. A third member's copy counts only if the peer itself is unreachable.
    pub fn forwarding_advert(&self, node: u16) -> Option<ForwardingAdvert> {
        let is_alive = |peer: &&MonitoredPeer| peer.state == PeerHeartbeatState::Alive;
        let find = |sender: &MonitoredPeer| {
            sender.forwarding_adverts.iter().find(|(id, _)| *id == node).map(|(_, advert)| *advert)
        };
        match self.peers.get(&node).filter(is_alive) {
            Some(peer) => find(peer),
            None => self.peers.values().filter(is_alive).find_map(find),
        }
    }

    /// Returns the newest committed policy revision advertised by an `Alive` or `OneWay` peer, or 0 if there
    /// is none.
    pub fn newest_policy_revision(&self) -> u32 {
        let reachable = self
            .peers
            .values()
            .filter(|p| matches!(p.state, PeerHeartbeatState::Alive | PeerHeartbeatState::OneWay));
        reachable.map(|peer| peer.advertised_state.policy_revision).max().unwrap_or(0)
    }

    /// Returns the nodes that report that their workers are not running, because of a hang or a graceful
    /// shutdown.
    pub fn nodes_with_workers_down(&self) -> impl Iterator<Item = u16> {
        self.peers.iter().filter(|(_, p)| p.state == PeerHeartbeatState::Hung).map(|(node, _)| *node)
    }

    /// Returns true if there are live peers and a heartbeat of each has reached this node or a third node
    /// within the last half detection time. If false, a peer that still counts as alive may be about to time
    /// out.
    pub fn has_fresh_heartbeats(&self, now: Now) -> bool {
        let half_ms = self.detection_ms() / 2;
        let direct = || self.peers.iter().filter(|(_, p)| p.state == PeerHeartbeatState::Alive);
        let is_seen_directly = |incarnation: NodeIncarnation| {
            direct()
                .any(|(node, p)| *node == incarnation.node && now.ms_since(p.last_heartbeat_at) <= half_ms)
        };
        let is_seen_indirectly = |incarnation: NodeIncarnation| {
            let reports = direct().flat_map(|(_, p)| {
                p.seen_peers.iter().map(|report| (now.ms_since(p.last_heartbeat_at), report))
            });
            reports
                .filter(|(_, report)| report.incarnation == incarnation && report.mutually_reachable)
                .any(|(ms, report)| ms + u64::from(report.last_heartbeat_age_ms) <= half_ms)
        };
        let alive = self.alive_peers(now);
        !alive.is_empty() && alive.iter().all(|peer| is_seen_directly(peer.id) || is_seen_indirectly(peer.id))
    }

    /// Returns the number of heartbeats ignored because they came from an old incarnation.
    pub fn old_incarnation_heartbeats_ignored(&self) -> u64 {
        self.old_incarnation_heartbeats_ignored
    }

    /// Returns the peers whose heartbeats currently arrive and whose workers are running, to be listed in
    /// this node's own heartbeats.
    pub fn seen_peers(&self, now: Now) -> ArrayVec<SeenPeer, NODES_MAX> {
        let detection_ms = self.detection_ms();
        let reachable = self.peers.iter().filter(|(_, p)| {
            matches!(p.state, PeerHeartbeatState::OneWay | PeerHeartbeatState::Alive)
                && now.ms_since(p.last_heartbeat_at) < detection_ms
        });
        reachable
            .take(NODES_MAX)
            .map(|(node, p)| SeenPeer {
                incarnation: NodeIncarnation { node: *node, incarnation: p.incarnation },
                last_heartbeat_age_ms: u16::try_from(now.ms_since(p.last_heartbeat_at)).unwrap_or(u16::MAX),
                in_sync: p.advertised_state.in_sync,
                mutually_reachable: p.state == PeerHeartbeatState::Alive,
                is_owed_restored_sessions: false,
            })
            .collect()
    }

    /// Returns the peers that are alive, directly or indirectly, sorted by node number. Excludes this node.
    pub fn alive_peers(&self, now: Now) -> ArrayVec<LivePeer, NODES_MAX> {
        let mut alive = ArrayVec::<LivePeer, NODES_MAX>::new();
        for (node, peer) in
            self.peers.iter().filter(|(_, p)| p.state == PeerHeartbeatState::Alive).take(NODES_MAX)
        {
            let incarnation = NodeIncarnation { node: *node, incarnation: peer.incarnation };
            alive.push(LivePeer {
                id: incarnation,
                in_sync: peer.advertised_state.in_sync,
                is_directly_reachable: true,
            });
        }
        let detection_ms = self.detection_ms();
        let reporters = self.peers.values().filter(|p| p.state == PeerHeartbeatState::Alive);
        for (reporter, report) in reporters.flat_map(|p| p.seen_peers.iter().map(move |report| (p, report))) {
            let age_ms = now
                .ms_since(reporter.last_heartbeat_at)
                .saturating_add(u64::from(report.last_heartbeat_age_ms));
            if report.mutually_reachable
                && age_ms < detection_ms
                && self.accepts_indirect_liveness_report(report.incarnation)
            {
                add_indirect_peer(&mut alive, report);
            }
        }
        alive.sort_unstable_by_key(|peer| peer.id);
        alive
    }

    /// Returns true if an indirect report may mark this incarnation as alive. The peer's own heartbeats take
    /// precedence: a third node can neither override the `Hung` state nor introduce another incarnation of a
    /// known node.
    fn accepts_indirect_liveness_report(&self, incarnation: NodeIncarnation) -> bool {
        incarnation.node != self.local_incarnation.node
            && match self.peers.get(&incarnation.node) {
                Some(peer) => {
                    peer.incarnation == incarnation.incarnation
                        && !matches!(peer.state, PeerHeartbeatState::Alive | PeerHeartbeatState::Hung)
                }
                None => true,
            }
    }
}

/// Adds an indirectly reported node to `alive`. If reports disagree, the node is in sync when any report
/// shows that, because a node advertises the same state to all peers.
fn add_indirect_peer(alive: &mut ArrayVec<LivePeer, NODES_MAX>, report: &SeenPeer) {
    match alive.iter_mut().find(|peer| peer.id.node == report.incarnation.node) {
        Some(peer) if peer.id == report.incarnation => peer.in_sync |= report.in_sync,
        Some(_) => {}
        None => {
            let _ = alive.try_push(LivePeer {
                id: report.incarnation,
                in_sync: report.in_sync,
                is_directly_reachable: false,
            });
        }
    }
}

#[cfg(test)]
#[path = "failure_detector_tests.rs"]
mod tests;
