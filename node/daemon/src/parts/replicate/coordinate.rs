//! Runs the replication coordinator on the heartbeat thread: feeds it messages and executes its orders.

use super::{Replication, lock};
use crate::parts::groups::GroupKeeper;
use std::sync::Arc;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::OperatorWish;
use tidegate_sync::replication::coordinator::{AskWhy, Coordinator, CoordinatorEvent, CoordinatorOrder};
use tidegate_sync::replication::detect::DetectConfig;
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_sync::replication::{Back, ResyncWhy, ShardNews, ToShard};
use tidegate_sync_net::replicate::HeartbeatHandler;

/// A worker, and with it the node, counts as hung when its loop stalls for this many times the failure
/// detection time. `HANG_MS_MIN` is the lower bound, because a command can legitimately block a worker for a
/// while.
const HANG_DETECTIONS: u64 = 2;
const HANG_MS_MIN: u64 = 200;
/// Maximum age of the published coordinator status.
const SHOW_MS: u64 = 50;

/// A message to the coordinator.
pub(super) enum ToCoordinator {
    /// An event from the shard of the given worker.
    News(u16, ShardNews),
    /// A link to a peer came up: the peer's incarnation and the link number.
    Up(Boot, u64),
    /// A link went down: the node id and the link number.
    Down(u16, u64),
    /// A peer reports whether it has capacity for this node's sessions.
    PeerRoom(u16, bool),
    /// A peer or an operator requests a resync to the given node.
    Resync(u16),
    /// An operator requests a resync from the given node.
    Ask(u16),
    /// The ids of the forwarding nodes, and the ids of the witnesses that exchange heartbeats.
    Members(Vec<u16>, Vec<u16>),
    /// The failure detection settings of the active policy.
    Detect(DetectConfig),
    /// The latest committed policy revision, and the revision that all workers enforce. 0 means none.
    Policy { agreed: u32, enforced: u32 },
    /// An operator command for a redundancy group.
    Wish(OperatorWish),
}

/// A worker's loop counter and the time at which it last changed.
#[derive(Clone, Copy, Default)]
struct Beat {
    count: u64,
    since: Now,
}

/// The state of the heartbeat thread on a node.
pub(super) struct CoordinatorThread {
    replication: Arc<Replication>,
    coordinator: Coordinator,
    keeper: GroupKeeper,
    beats: Vec<Beat>,
    /// Resync requests and capacity reports that have not been sent on a link's back channel yet, with their
    /// destination node.
    unsaid: Vec<(u16, Back)>,
    shown: Option<Now>,
}

impl CoordinatorThread {
    pub(super) fn new(
        replication: Arc<Replication>,
        coordinator: Coordinator,
        now: Now,
    ) -> CoordinatorThread {
        let beats = vec![Beat { count: 0, since: now }; usize::from(replication.workers.count())];
        let Replication { redundancy, journal, workers, .. } = &*replication;
        let me = coordinator.me();
        let keeper = GroupKeeper::new(redundancy.clone(), journal.clone(), workers.clone(), me);
        let mut core =
            CoordinatorThread { replication, coordinator, keeper, beats, unsaid: Vec::new(), shown: None };
        core.obey(now);
        core
    }

    fn take(&mut self, what: ToCoordinator, now: Now) {
        let c = &mut self.coordinator;
        match what {
            ToCoordinator::Up(it, link) => c.link_up(it, link, now),
            ToCoordinator::Down(node, link) => c.link_down(node, link, now),
            ToCoordinator::PeerRoom(node, room) => c.peer_room(node, room),
            ToCoordinator::Resync(node) => c.peer_wants(node, now),
            ToCoordinator::Ask(node) => self.unsaid.push((node, Back::Wants { why: ResyncWhy::Operator })),
            ToCoordinator::Members(nodes, witnesses) => {
                c.set_members(&nodes, now);
                c.set_witnesses(&witnesses, now);
            }
            ToCoordinator::Wish(wish) => c.sight(|sight| self.keeper.wish(wish, sight, now)),
            ToCoordinator::Detect(detect) => c.configure(detect, now),
            ToCoordinator::Policy { agreed, enforced } => c.set_policy(agreed, enforced, now),
            ToCoordinator::News(shard, news) => self.news(shard, news, now),
        }
    }

    fn news(&mut self, shard: u16, news: ShardNews, now: Now) {
        let c = &mut self.coordinator;
        let node = |peer| self.replication.node_at(peer);
        match news {
            ShardNews::ResyncApplied { peer, link, number, .. } => {
                if let Some(node) = node(peer) {
                    c.resync_applied(shard, node, link, number, now);
                }
            }
            ShardNews::WantsResync { peer, why, since, .. } => match node(peer) {
                Some(node) if why.asks_peer() => self.unsaid.push((node, Back::Wants { why })),
                Some(node) => c.resync_to(node, since, now),
                None => {}
            },
            ShardNews::NoRoom { peer, .. } | ShardNews::Room { peer, .. } => {
                let has_room = matches!(news, ShardNews::Room { .. });
                if let Some(node) = node(peer) {
                    c.room(shard, node, has_room, now);
                    self.unsaid.push((node, if has_room { Back::Room } else { Back::NoRoom }));
                }
            }
            ShardNews::Paused { ms } => {
                tracing::warn!(
                    worker = shard,
                    ms,
                    "a worker stalled for {ms} ms and may have missed session updates from peers. Its idle \
                     sessions will not expire until it has caught up"
                );
                c.worker_paused(now);
            }
            // The coordinator does not need these events. Acknowledgements and the shards' own status cover
            // them.
            ShardNews::ResyncSent { .. } | ShardNews::Applied { .. } => {}
        }
    }

    /// Samples the workers' loop counters, and returns true if no worker is hung.
    fn workers_turn(&mut self, now: Now) -> bool {
        let detection = u64::from(self.coordinator.view().detection_ms);
        let hang_ms = (HANG_DETECTIONS * detection).max(HANG_MS_MIN);
        let counts = self.replication.workers.heartbeats();
        self.beats.iter_mut().zip(counts).fold(true, |all, (beat, count)| {
            if count != beat.count {
                *beat = Beat { count, since: now };
            }
            all && now.since(beat.since) < hang_ms
        })
    }

    /// Executes the coordinator's pending orders, updates the redundancy groups and publishes the status.
    fn obey(&mut self, now: Now) {
        let replication = self.replication.clone();
        let mut ordered = false;
        while let Some(order) = self.coordinator.poll_order() {
            ordered = true;
            match order {
                CoordinatorOrder::View(view) => {
                    replication.view.store(Some(view.clone()));
                    replication.broadcast(|| ToShard::View(view.clone()));
                }
                CoordinatorOrder::Died { it } => {
                    if let Some(peer) = replication.place(it.node) {
                        replication.broadcast(|| ToShard::Died { peer, it });
                    }
                }
                CoordinatorOrder::Resync { node, number } => {
                    if let Some(peer) = replication.place(node) {
                        replication.broadcast(|| ToShard::Resync { peer, number });
                    }
                }
                CoordinatorOrder::AskResync { node, why } => {
                    let why = match why {
                        AskWhy::Paused => ResyncWhy::Paused,
                        AskWhy::CutOff => ResyncWhy::CutOff,
                    };
                    self.unsaid.push((node, Back::Wants { why }));
                }
                CoordinatorOrder::Resume => replication.broadcast(|| ToShard::Resume),
                CoordinatorOrder::PolicyInForce { at } => {
                    replication.broadcast(|| ToShard::PolicyInForce(at));
                }
                CoordinatorOrder::Event(event) => {
                    replication.journal.note_heard(&event);
                    log(event);
                }
            }
        }
        self.say_back();
        let show = ordered || self.shown.is_none_or(|at| now.since(at) >= SHOW_MS);
        self.keeper.look(&self.coordinator, show, now);
        if show {
            self.shown = Some(now);
            replication.status.store(Some(Arc::new(self.coordinator.status(now))));
        }
    }

    /// Sends the queued back-channel messages. Keeps those that cannot be sent yet, and discards those for
    /// peers without a link.
    fn say_back(&mut self) {
        if self.unsaid.is_empty() {
            return;
        }
        let links = lock(&self.replication.links);
        self.unsaid
            .retain(|(node, back)| links.get(node).is_some_and(|link| link.back.send(back.frame()).is_err()));
    }
}

fn log(event: CoordinatorEvent) {
    match event {
        CoordinatorEvent::Down { .. } | CoordinatorEvent::CutOff | CoordinatorEvent::Paused { .. } => {
            tracing::warn!("{event}")
        }
        CoordinatorEvent::Alive { .. } | CoordinatorEvent::InSync => tracing::info!("{event}"),
    }
}

impl HeartbeatHandler for CoordinatorThread {
    fn heard(&mut self, it: &Heartbeat, now: Now) {
        self.keeper.heard(it);
        self.coordinator.heard(it, now);
        self.obey(now);
    }

    fn tick(&mut self, now: Now) {
        loop {
            let next = lock(&self.replication.for_coordinator).try_recv();
            match next {
                Ok(what) => self.take(what, now),
                Err(_) => break,
            }
        }
        let turn = self.workers_turn(now);
        // The casts cannot truncate: a table has at most 50 million slots.
        let table = self.replication.workers.table(0);
        let [owned, used, capacity] = [table.owned, table.used, table.capacity].map(|n| n as u32);
        self.coordinator.set_local(turn, owned, used, capacity);
        self.coordinator.tick(now);
        self.obey(now);
    }

    fn say(&mut self, into: &mut Heartbeat, now: Now) {
        self.coordinator.say(into, now);
        self.keeper.say(into);
    }

    fn interval_ms(&self) -> u32 {
        self.coordinator.interval_ms()
    }
}
