//! Node-wide replication control. The coordinator computes the cluster view, decides whether this node is in
//! sync, makes the shards relay the last updates of a dead peer, and schedules resyncs.
//!
//! [`Coordinator`] is a state machine without I/O. The caller passes in events together with `now`, and after
//! each batch of calls drains the resulting commands with [`Coordinator::poll_order`]. The caller must also
//! call [`Coordinator::tick`] several times per heartbeat interval, because a long gap between calls is
//! treated as a process stall.
//!
//! Each node decides for itself whether it is **in sync** and advertises the same state to all peers, so that
//! their views agree. A node becomes in sync:
//!
//! - immediately, if it is the only full member (a member that is not a witness);
//! - when every live in-sync peer has completed a resync to the node's current incarnation;
//! - after a timeout, if no live peer is in sync. The timeout gives unreachable members time to appear.
//!
//! A node is out of sync:
//!
//! - after a stall, until every live in-sync peer has either received the node's heartbeats without
//!   interruption or completed a resync;
//! - after a partition, if its side had fewer in-sync nodes than the other side and its replication links
//!   broke;
//! - while its session table has no capacity for the sessions that live peers own;
//! - while any of its workers is not running.
//!
//! A broken replication link changes nothing by itself while heartbeats continue: no node is dead, and having
//! one in-sync node fewer would gain nothing.

mod links;
mod order;
mod policy_in_force;
mod status;
mod sync_state;
#[cfg(test)]
mod tests;

pub use order::{AskWhy, CoordinatorEvent, CoordinatorOrder};
pub use status::{CoordinatorStatus, PeerReport};
pub use sync_state::{SyncState, Waiting};

use super::detect::{DetectConfig, Detector};
use super::heartbeat::Heartbeat;
use crate::groups::{GroupAdvert, GroupSight};
use crate::life::NodeLife;
use arrayvec::ArrayVec;
use policy_in_force::PolicySight;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tidegate_dataplane::session::owner::{Boot, ClusterView, NODES_MAX};
use tidegate_dataplane::time::Now;

/// Maximum number of queued commands. The oldest is dropped if the caller never polls. View changes and peer
/// deaths cannot fill the queue between two polls.
const ORDERS_MAX: usize = 1_024;
/// Minimum interval between the starts of two resyncs to the same peer.
const RESYNC_PAUSE_MS: u64 = 1_000;
/// Assumed maximum transit time of a peer's resync request. A resync that started within this time before the
/// request arrived is taken to satisfy it.
const WISH_MS: u64 = 300;
/// Maximum time that a resync waits for the peer's view to match the local view. With different views the
/// peer cannot sweep stale sessions, and the resync has to be repeated.
const VIEWS_MS: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoordinatorConfig {
    /// Failure detection timers.
    pub detect: DetectConfig,
    /// Number of local shards (one per worker). A resync is complete when all of them have applied it.
    pub shards: u16,
}

/// Link and resync state of a full member (not a witness). Heartbeat state is in the [`Detector`].
#[derive(Clone, Default, Debug)]
struct MemberFacts {
    /// The peer's incarnation and the link number, while a replication link is up.
    link: Option<(u32, u64)>,
    /// The peer incarnation that completed a resync to this node. Cleared when the peer restarts, or when
    /// this node finds that it missed updates during a stall or partition.
    caught_up: Option<u32>,
    /// Number of the replication link that carried the resync recorded in `caught_up`.
    by_link: u64,
    /// A partly applied resync from the peer: link number, resync number and the shards that have applied it.
    applying: Option<(u64, u64, BTreeSet<u16>)>,
    /// When this node last requested a resync from the peer.
    asked: Option<Now>,
    /// When the last resync to the peer started. `wanted` is the time since which another one has been
    /// pending.
    started: Option<Now>,
    wanted: Option<Now>,
    /// The peer reported that it has no capacity for this node's sessions.
    is_full: bool,
    /// Local shards that have no capacity for the peer's sessions.
    no_room: BTreeSet<u16>,
}

/// Tracks peer liveness, the cluster view and this node's sync state.
///
/// Configure the membership with `set_members` and `set_witnesses`. Then pass in heartbeats (`heard`), link
/// changes (`link_up`, `link_down`), shard events (`resync_applied`, `room`, `resync_to`) and the time
/// (`tick`). After each batch of calls, drain `poll_order`. Use `say` to fill in outgoing heartbeats.
#[derive(Debug)]
pub struct Coordinator {
    me: Boot,
    shards: u16,
    detector: Detector,
    /// All other full members, which excludes witnesses. Empty until the membership is known.
    members: BTreeMap<u16, MemberFacts>,
    /// Nodes that have a link but are not known to be full members. The membership change may arrive later.
    strangers: BTreeMap<u16, MemberFacts>,
    /// Members that only vote. Their heartbeats report which other nodes are alive.
    witnesses: BTreeSet<u16>,
    /// Node numbers of all full members, including this node if it is one.
    nodes: BTreeSet<u16>,
    is_member: bool,
    standing: SyncState,
    workers_ok: bool,
    occupancy: (u32, u32, u32),
    /// Time of the latest input to the coordinator. A long gap until the next one indicates a process stall.
    last: Now,
    pauses: u64,
    /// When the last stall ended.
    woke: Option<Now>,
    /// All live members, including witnesses. `alive` holds only the full members.
    reach: ArrayVec<NodeLife, NODES_MAX>,
    alive: ArrayVec<NodeLife, NODES_MAX>,
    view: Arc<ClusterView>,
    /// Inputs of the current view: live peers, local in-sync state, detection time in ms, and whether any
    /// member is down.
    basis: Option<(ArrayVec<NodeLife, NODES_MAX>, bool, u32, bool)>,
    resyncs: u64,
    orders: VecDeque<CoordinatorOrder>,
    policy: PolicySight,
}

impl Coordinator {
    /// Creates a coordinator that has no peers and is not in sync. The initial view is queued as the first
    /// command.
    pub fn new(me: Boot, config: CoordinatorConfig, now: Now) -> Self {
        let view = Arc::new(ClusterView::new(me, [], [], config.detect.detection_ms()));
        Coordinator {
            me,
            shards: config.shards.max(1),
            detector: Detector::new(me, config.detect),
            members: BTreeMap::new(),
            strangers: BTreeMap::new(),
            witnesses: BTreeSet::new(),
            nodes: BTreeSet::new(),
            is_member: false,
            standing: SyncState::Waiting { since: now, why: Waiting::Start },
            workers_ok: true,
            occupancy: (0, 0, 0),
            last: now,
            pauses: 0,
            woke: None,
            reach: ArrayVec::new(),
            alive: ArrayVec::new(),
            orders: VecDeque::from([CoordinatorOrder::View(view.clone())]),
            view,
            basis: None,
            resyncs: 0,
            policy: PolicySight::default(),
        }
    }

    /// Applies the heartbeat interval and miss count of a new policy.
    pub fn configure(&mut self, detect: DetectConfig, now: Now) {
        self.pass(now);
        self.detector.configure(detect);
        self.judge(now);
    }

    /// Sets the full members of the cluster, which excludes witnesses. `nodes` includes this node if it is a
    /// member.
    pub fn set_members(&mut self, nodes: &[u16], now: Now) {
        self.pass(now);
        self.is_member = nodes.contains(&self.me.node);
        self.nodes = nodes.iter().copied().collect();
        let others = |node: &u16| nodes.contains(node) && *node != self.me.node;
        self.members.retain(|node, _| others(node));
        let Coordinator { detector, members, strangers, witnesses, .. } = self;
        detector.retain(|node| members.contains_key(&node) || witnesses.contains(&node));
        for node in nodes.iter().copied().filter(others) {
            let stranger = strangers.remove(&node);
            // Take the incarnation from the link only for a new member. For an existing member, heartbeats
            // may already have reported a newer one.
            if let Some((boot, _)) = stranger.as_ref().and_then(|s| s.link) {
                detector.is_present(Boot { node, boot });
            }
            members.entry(node).or_insert_with(|| stranger.unwrap_or_default());
        }
        self.judge(now);
    }

    /// Sets the members that only vote.
    pub fn set_witnesses(&mut self, nodes: &[u16], now: Now) {
        self.pass(now);
        self.witnesses = nodes.iter().copied().collect();
        let Coordinator { detector, members, witnesses, .. } = self;
        detector.retain(|node| members.contains_key(&node) || witnesses.contains(&node));
        self.judge(now);
    }

    /// Processes a heartbeat. The caller must have authenticated it and checked that it is newer than all
    /// earlier heartbeats of that incarnation.
    pub fn heard(&mut self, it: &Heartbeat, now: Now) {
        self.pass(now);
        if self.members.contains_key(&it.from.node) {
            let known = self.detector.of(it.from.node, now).map(|(boot, ..)| boot);
            self.detector.heard(it, now);
            self.note_heartbeat(it, known);
            self.judge(now);
        } else if self.witnesses.contains(&it.from.node) {
            self.detector.heard(it, now);
            self.judge(now);
        }
    }

    /// Records that a local shard has applied a complete resync from `node`.
    pub fn resync_applied(&mut self, shard: u16, node: u16, link: u64, number: u64, now: Now) {
        self.pass(now);
        let shards = usize::from(self.shards);
        let in_range = shard < self.shards;
        let Some(member) = self.linked(node) else { return };
        let Some((boot, up)) = member.link.filter(|_| in_range) else { return };
        if up != link {
            return;
        }
        let same = member.applying.as_ref().is_some_and(|(l, n, _)| (*l, *n) == (link, number));
        let newer = member.applying.as_ref().is_none_or(|(_, n, _)| number > *n);
        if !same && newer {
            member.applying = Some((link, number, BTreeSet::new()));
        }
        if let Some((_, _, applied)) = member.applying.as_mut().filter(|_| same || newer) {
            applied.insert(shard);
            if applied.len() == shards {
                (member.caught_up, member.by_link) = (Some(boot), link);
                (member.applying, member.asked) = (None, None);
            }
        }
        self.judge(now);
    }

    /// Records whether a local shard has capacity for the sessions that `node` owns.
    pub fn room(&mut self, shard: u16, node: u16, room: bool, now: Now) {
        self.pass(now);
        let in_range = shard < self.shards;
        if let Some(member) = self.linked(node).filter(|_| in_range) {
            match room {
                true => member.no_room.remove(&shard),
                false => member.no_room.insert(shard),
            };
        }
        self.judge(now);
    }

    /// Records a peer's report of whether it has capacity for the sessions that this node owns.
    pub fn peer_room(&mut self, node: u16, room: bool) {
        if let Some(member) = self.linked(node) {
            member.is_full = !room;
        }
    }

    /// Schedules a resync to `node` at the request of that peer or of an operator.
    pub fn peer_wants(&mut self, node: u16, now: Now) {
        self.resync_to(node, Now(now.0.saturating_sub(WISH_MS)), now);
    }

    /// Schedules a resync to `node`, which has been missing records since `since`. The request is ignored if
    /// a resync started after `since` and within the last `RESYNC_PAUSE_MS`, because that resync should
    /// deliver the records. If it does not, the shard repeats the request.
    pub fn resync_to(&mut self, node: u16, since: Now, now: Now) {
        self.pass(now);
        if let Some(member) = self.linked(node)
            && member.started.is_none_or(|at| at <= since || now.since(at) >= RESYNC_PAUSE_MS)
        {
            member.wanted.get_or_insert(now);
        }
        self.judge(now);
    }

    /// Records that a worker stalled for longer than the failure detection time. Takes this node out of sync,
    /// and starts the confirmation that the worker's policy is still current.
    pub fn worker_paused(&mut self, now: Now) {
        self.pass(now);
        self.paused(0, now);
        self.doubt_policy(false, now);
        self.judge(now);
    }

    /// Sets the local state that heartbeats advertise: whether all workers are running, the number of
    /// sessions that this node owns, and the used and total slots of the session table.
    pub fn set_local(&mut self, workers_ok: bool, owned: u32, used: u32, capacity: u32) {
        let used = used.min(capacity);
        self.occupancy = (owned.min(used), used, capacity);
        self.workers_ok = workers_ok;
    }

    /// Runs the timers.
    pub fn tick(&mut self, now: Now) {
        self.pass(now);
        self.judge(now);
    }

    /// Removes and returns the oldest queued command.
    pub fn poll_order(&mut self) -> Option<CoordinatorOrder> {
        self.orders.pop_front()
    }

    /// Fills in this node's current state in an outgoing heartbeat.
    pub fn say(&self, into: &mut Heartbeat, now: Now) {
        into.from = self.me;
        into.in_sync = self.is_in_sync();
        into.workers_ok = self.workers_ok;
        (into.owned, into.used, into.capacity) = self.occupancy;
        into.view = self.view.digest();
        into.heard = self.detector.hearing(now);
        into.pace = Some(self.detector.config().pace());
        into.policy = self.agreed_policy();
    }

    /// Returns true if this node has all the sessions that it would need after a failover and all its workers
    /// are running.
    pub fn is_in_sync(&self) -> bool {
        self.standing == SyncState::InSync && self.workers_ok && !self.lacks_room()
    }

    /// Returns true if a local shard has no capacity for the sessions of a live peer. Dead peers do not
    /// count, because their sessions have new owners.
    fn lacks_room(&self) -> bool {
        let lacks = |life: &NodeLife| self.members.get(&life.it.node).is_some_and(|m| !m.no_room.is_empty());
        self.alive.iter().any(lacks)
    }

    /// Returns this node's current incarnation.
    pub fn me(&self) -> Boot {
        self.me
    }

    /// Returns the number of sessions that `node` owned according to its last heartbeat, even if the node has
    /// since died.
    pub fn last_owned(&self, node: u16) -> Option<u32> {
        self.detector.last_owned(node)
    }

    /// Calls `look` with the membership and liveness state that redundancy group elections use.
    pub fn sight<T>(&self, look: impl FnOnce(&GroupSight<'_>) -> T) -> T {
        let adverts: ArrayVec<(u16, &[GroupAdvert]), NODES_MAX> =
            self.detector.groups().take(NODES_MAX).collect();
        let resigned: ArrayVec<u16, NODES_MAX> = self.detector.resigned().take(NODES_MAX).collect();
        look(&GroupSight {
            members: &self.nodes,
            witnesses: &self.witnesses,
            reach: &self.reach,
            is_fresh: self.detector.is_fresh(self.last),
            resigned: &resigned,
            adverts: &adverts,
            segments: &[],
            worse: &[],
            in_sync: self.is_in_sync(),
            woke: self.woke,
            detection_ms: u64::from(self.detector.pace().detection_ms),
            patience_ms: self.patience_ms(),
        })
    }

    pub fn view(&self) -> &Arc<ClusterView> {
        &self.view
    }

    /// Returns the effective heartbeat interval.
    pub fn interval_ms(&self) -> u32 {
        self.detector.pace().interval_ms
    }

    /// Advances the clock and detects a process stall. Must run before any other input is processed.
    fn pass(&mut self, now: Now) {
        let gap = now.since(self.last);
        self.last = self.last.max(now);
        if gap > u64::from(self.detector.pace().detection_ms) {
            self.order(CoordinatorOrder::Event(CoordinatorEvent::Paused { ms: gap }));
            self.paused(gap, now);
            self.doubt_policy(true, now);
        }
    }

    fn order(&mut self, order: CoordinatorOrder) {
        if self.orders.len() == ORDERS_MAX {
            self.orders.pop_front();
        }
        self.orders.push_back(order);
    }

    /// Recomputes liveness, sync state and the view, and queues the resulting commands.
    fn judge(&mut self, now: Now) {
        self.detector.tick(now);
        self.reach = self.detector.alive(now);
        let mut alive = self.reach.clone();
        alive.retain(|life| self.members.contains_key(&life.it.node));
        let before = std::mem::replace(&mut self.alive, alive);
        self.note_returned(&before, now);
        self.stand(now);
        self.confirm_policy(now);
        let (dead, born) = (without(&before, &self.alive), without(&self.alive, &before));
        for life in &dead {
            self.order(CoordinatorOrder::Event(CoordinatorEvent::Down { it: life.it }));
        }
        for life in &born {
            self.order(CoordinatorOrder::Event(CoordinatorEvent::Alive { it: life.it }));
        }
        self.see();
        // `Died` must follow the view that excludes the dead peers, whose updates this node now has to relay.
        for life in &dead {
            self.order(CoordinatorOrder::Died { it: life.it });
        }
        self.start_resyncs(now);
    }

    /// Rebuilds the view and publishes it if it has changed.
    fn see(&mut self) {
        let lacks_members = self.members.len() > self.alive.len();
        let basis = (self.alive.clone(), self.is_in_sync(), self.detector.pace().detection_ms, lacks_members);
        if self.basis.as_ref() == Some(&basis) {
            return;
        }
        self.basis = Some(basis);
        let in_sync = self.alive.iter().filter(|l| l.in_sync).map(|l| l.it);
        let me = self.is_in_sync().then_some(self.me);
        let detection_ms = self.detector.pace().detection_ms;
        let alive = self.alive.iter().map(|l| l.it);
        let mut view = ClusterView::new(self.me, alive, in_sync.chain(me), detection_ms);
        view.lacks_members = lacks_members;
        if view != *self.view {
            self.view = Arc::new(view);
            self.order(CoordinatorOrder::View(self.view.clone()));
        }
    }

    /// Starts the pending resyncs to connected peers, at most one per peer every `RESYNC_PAUSE_MS`. A resync
    /// first waits up to `VIEWS_MS` for the peer's view to match the local view.
    fn start_resyncs(&mut self, now: Now) {
        let digest = self.view.digest();
        let agrees = |node: u16| self.detector.facts(node).is_some_and(|facts| facts.view == digest);
        let due = |(node, m): &(&u16, &MemberFacts)| {
            let rested = m.started.is_none_or(|at| now.since(at) >= RESYNC_PAUSE_MS);
            let wanted = m.wanted.is_some_and(|at| agrees(**node) || now.since(at) >= VIEWS_MS);
            m.link.is_some() && rested && wanted
        };
        let due: ArrayVec<u16, NODES_MAX> =
            self.members.iter().filter(due).map(|(node, _)| *node).take(NODES_MAX).collect();
        for node in due {
            self.resyncs += 1;
            if let Some(member) = self.members.get_mut(&node) {
                (member.wanted, member.started) = (None, Some(now));
            }
            self.order(CoordinatorOrder::Resync { node, number: self.resyncs });
        }
    }
}

/// Returns the incarnations that are in `these` but not in `those`.
fn without(these: &[NodeLife], those: &[NodeLife]) -> ArrayVec<NodeLife, NODES_MAX> {
    these.iter().filter(|a| those.iter().all(|b| a.it != b.it)).copied().take(NODES_MAX).collect()
}
