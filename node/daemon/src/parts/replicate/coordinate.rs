//! The coordinator, on the thread of the heartbeats: what it is told, and what it orders.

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

/// A worker whose loop stands still for so many detection times hangs, and so does the node; never less than this
/// many milliseconds, because a command may take some.
const HANG_DETECTIONS: u64 = 2;
const HANG_MS_MIN: u64 = 200;
/// How old what is shown of the coordinator may be, in milliseconds.
const SHOW_MS: u64 = 50;

/// What the coordinator is told.
pub(super) enum ToCoordinator {
    /// A worker's shard has news.
    News(u16, ShardNews),
    /// A link is up.
    Up(Boot, u64),
    /// A link is down.
    Down(u16, u64),
    /// A peer has (no) room for what this node owns.
    PeerRoom(u16, bool),
    /// A peer, or an operator, wants it to be sent everything.
    Resync(u16),
    /// An operator wants a peer to send everything.
    Ask(u16),
    /// The full members, and the witnesses that take part in heartbeats.
    Members(Vec<u16>, Vec<u16>),
    /// Another policy is in force.
    Detect(DetectConfig),
    /// The newest revision that is agreed on, and the one that all workers go by; 0: none.
    Policy { agreed: u32, enforced: u32 },
    /// An operator wants something of a redundancy group.
    Wish(OperatorWish),
}

/// One worker's loop, as seen from here.
#[derive(Clone, Copy, Default)]
struct Beat {
    count: u64,
    since: Now,
}

/// The coordinator and what it needs.
pub(super) struct CoordinatorThread {
    replication: Arc<Replication>,
    coordinator: Coordinator,
    keeper: GroupKeeper,
    beats: Vec<Beat>,
    /// What could not be said to a peer yet.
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
            // Said by acknowledgements, and shown from the shards.
            ShardNews::ResyncSent { .. } | ShardNews::Applied { .. } => {}
        }
    }

    /// Whether all workers' loops turn.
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

    /// Does what the coordinator wants.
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

    /// Says to peers what could not be said before; to one without a link it need not be.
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
        // The numbers of a table fit: it has at most 50 million slots.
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
