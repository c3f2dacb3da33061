//! A simulated node, with its own clock and with one engine and one replication shard per worker.

use super::exchange::{Post, Rings, SimExchange};
use super::plan::SessionSimPlan;
use super::policies;
use crate::rng::{Rng, mix};
use arrayvec::ArrayVec;
use std::collections::VecDeque;
use std::sync::Arc;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{
    BATCH_MAX, Engine, EngineConfig, Event, FrameBuffer, OutboxFate, ReplicationConfig, Returned,
    SessionEvent, Verdict,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::group::Holding;
use tidegate_dataplane::names::Names;
use tidegate_dataplane::nat::ReplyIndex;
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::{Shard, ShardConfig, ToShard};

/// The capacity of a worker's receive ring, in frames.
const RING: usize = 512;

/// A worker's engine and receive ring.
pub(super) struct SimWorker {
    pub(super) engine: Engine,
    pub(super) frames: VecDeque<FrameBuffer>,
}

impl SimWorker {
    /// Moves the engine's session events to `events`, and discards its other events.
    pub(super) fn take_events(&mut self, events: &mut Vec<SessionEvent>) {
        self.engine.book.take_events(|event| {
            if let Event::Session(event) = event {
                events.push(event);
            }
        });
    }
}

/// The outcome of processing a frame.
#[derive(Clone, Debug)]
pub(super) enum FrameFate {
    /// The frame was transmitted. Contains the rewritten frame.
    Left(Vec<u8>),
    Dropped(DropReason, Vec<u8>),
}

/// One incarnation of a node.
pub(super) struct SessionSimNode {
    pub(super) me: Boot,
    pub(super) workers: Vec<SimWorker>,
    pub(super) posts: Vec<Post>,
    pub(super) exchange: SimExchange,
    pub(super) names: Names,
    /// The active policy revision.
    pub(super) revision: u32,
    /// The simulation time at which the node started. `pace` is its clock rate, in local microseconds per
    /// simulated second.
    born: u64,
    pace: u64,
    /// The time at which the node was paused, or `None` if it is not paused.
    pub(super) frozen: Option<u64>,
    /// The capacity of the ring from a worker to the links, in batches.
    ring: usize,
    translates: bool,
    /// Tracks whether this node is active for the redundancy group of the source NAT address.
    holding: Arc<Holding>,
    /// The time of the next poll, or `u64::MAX` if none is scheduled.
    pub(super) next_pass: u64,
}

impl SessionSimNode {
    pub(super) fn start(me: Boot, now: u64, plan: &SessionSimPlan, rng: &mut Rng) -> Result<Self, String> {
        let mut names = Names::default();
        let shards = plan.workers(me.node);
        let hash_key = [rng.next(), rng.next()];
        let pace = 1_000_000 + rng.range(0, 2_000) - 1_000;
        policies::compile(0, false, plan.translates, &mut names)?;
        let exchange = SimExchange::new(me, plan.nodes as u16, plan.detect(), hash_key, shards, begun(me));
        let mut node = SessionSimNode {
            me,
            workers: Vec::new(),
            posts: Vec::new(),
            exchange,
            names,
            revision: 0,
            born: now,
            pace,
            frozen: None,
            ring: plan.ring,
            translates: plan.translates,
            holding: Arc::default(),
            next_pass: u64::MAX,
        };
        let routes = policies::routes(&node.names)?;
        let replies = Arc::new(ReplyIndex::new(shards, plan.capacity(me.node) / u32::from(shards)));
        for shard in 0..shards {
            let config = EngineConfig {
                shard,
                shards,
                capacity: plan.capacity(me.node) / u32::from(shards),
                hash_key,
                node_id: me.node,
                boot: me.boot,
                icmp_errors_per_s: 100,
                fragments: FragmentConfig { datagrams: 1, timeout_ms: 1_000 },
            };
            let mut engine = Engine::new(config, routes.clone()).map_err(|e| e.to_string())?;
            engine.book.set_watched(true);
            engine.book.share_reply_index(replies.clone());
            engine.book.set_allocatable_ports(PortBlocks::NONE);
            if plan.holds {
                node.holding.renew(Now(u64::MAX));
                engine.forwarder.share_holding(node.holding.clone());
                engine.forwarder.set_virtual_addresses(&mut engine.book, policies::shared_address());
            }
            let (log_entries, tombstones) = (plan.log_entries, plan.tombstones);
            engine
                .enable_replication(ReplicationConfig { log_entries, tombstones, quiet_ms: 0 })
                .map_err(|e| e.to_string())?;
            node.workers.push(SimWorker { engine, frames: VecDeque::new() });
            let shard = Shard::new(ShardConfig { unacked_max: plan.unacked_max, ..ShardConfig::default() });
            let (inbox, out, news) = (VecDeque::new(), VecDeque::new(), Vec::new());
            node.posts.push(Post { shard, inbox, out, news });
        }
        Ok(node)
    }

    /// Converts simulation time in microseconds to the node's own clock in milliseconds.
    pub(super) fn clock(&self, now: u64) -> Now {
        Now(begun(self.me).0 + now.saturating_sub(self.born) * self.pace / 1_000_000 / 1_000)
    }

    /// Returns the values that the node announces on a new link: its incarnation, its number of streams and
    /// its uptime in milliseconds.
    pub(super) fn greeting(&self, now: u64) -> (Boot, u16, u64) {
        (self.me, self.workers.len() as u16, self.clock(now).since(begun(self.me)))
    }

    pub(super) fn set_policy(&mut self, revision: u32, denies: bool) -> Result<(), String> {
        let policy = policies::compile(revision, denies, self.translates, &mut self.names)?;
        self.revision = revision;
        let names = Arc::new(self.names.clone());
        for (worker, post) in self.workers.iter_mut().zip(&mut self.posts) {
            post.inbox.push_back(ToShard::Names(names.clone()));
            worker.engine.set_policy(policy.clone());
        }
        Ok(())
    }

    /// Queues a frame for a random worker. Returns false if that worker's ring is full.
    pub(super) fn receive(&mut self, frame: FrameBuffer, rng: &mut Rng) -> bool {
        let worker = rng.range(0, self.workers.len() as u64) as usize;
        match self.workers.get_mut(worker) {
            Some(worker) if worker.frames.len() < RING => {
                worker.frames.push_back(frame);
                true
            }
            _ => false,
        }
    }

    /// Lets every worker process one batch of frames and its messages from peers. Appends the outcomes of the
    /// frames to `fates` and the session events to `events`.
    pub(super) fn pass(&mut self, now: Now, fates: &mut Vec<FrameFate>, events: &mut Vec<SessionEvent>) {
        match self.exchange.is_first() {
            true => self.holding.hold(policies::GROUP, 1),
            false => self.holding.let_go(policies::GROUP),
        }
        for index in 0..self.workers.len() {
            let mut handed = Vec::new();
            let (worker, post) = (&mut self.workers[index], &mut self.posts[index]);
            let Post { shard, inbox, out, news } = post;
            let mut rings = Rings { inbox, out, news, room: self.ring };
            shard.watch(&mut worker.engine.book, now, &mut rings);
            let many = worker.frames.len().min(BATCH_MAX);
            let mut batch: Vec<FrameBuffer> = worker.frames.drain(..many).collect();
            let mut verdicts: ArrayVec<Verdict, BATCH_MAX> = ArrayVec::new();
            worker.engine.process(&mut batch, &mut verdicts, now);
            for (frame, verdict) in batch.into_iter().zip(verdicts) {
                match verdict {
                    Verdict::Transmit(_) => fates.push(FrameFate::Left(frame.bytes)),
                    Verdict::Drop(reason) => fates.push(FrameFate::Dropped(reason, frame.bytes)),
                    Verdict::Handover(to) => handed.push((usize::from(to), frame)),
                    _ => {}
                }
            }
            worker.engine.sweep(now);
            shard.run(&mut worker.engine.book, now, &mut rings);
            worker.engine.go_on(now);
            for (fate, bytes) in worker.engine.forwarder.outbox().packets() {
                match fate {
                    OutboxFate::Leaves(_) => fates.push(FrameFate::Left(bytes.to_vec())),
                    OutboxFate::Returns(Returned { came_by, note, verdict: Verdict::Handover(to) }) => {
                        handed.push((
                            usize::from(to),
                            FrameBuffer { port: came_by, bytes: bytes.to_vec(), note },
                        ));
                    }
                    OutboxFate::Returns(_) => {}
                }
            }
            worker.engine.forwarder.outbox().clear();
            worker.take_events(events);
            for (to, frame) in handed {
                self.workers[to].frames.push_back(frame);
            }
        }
        self.exchange.news(&mut self.posts, now);
    }

    /// Describes each worker's pending resyncs and capacity shortages per peer, for failure messages.
    pub(super) fn wants(&self) -> Vec<String> {
        let of = |(worker, post): (&SimWorker, &Post)| {
            let status = post.shard.status(&worker.engine.book);
            let peers =
                status.peers.iter().filter(|p| p.wants.is_some() || p.resync_in.is_some() || p.no_room);
            peers
                .map(|p| format!("{:?} {:?} {:?} {}", p.peer, p.wants, p.resync_in, p.no_room))
                .collect::<Vec<_>>()
        };
        self.workers.iter().zip(&self.posts).flat_map(of).collect()
    }

    /// Returns true if any worker has queued frames, messages or outgoing batches.
    pub(super) fn has_mail(&self) -> bool {
        let waits = |p: &Post| !p.inbox.is_empty() || !p.out.is_empty();
        self.workers.iter().any(|w| !w.frames.is_empty()) || self.posts.iter().any(waits)
    }

    /// Returns the number of owned sessions (always reported as 0), used slots and total slots.
    pub(super) fn occupancy(&self) -> (u32, u32, u32) {
        let sums = self.workers.iter().map(|w| w.engine.book.summary());
        sums.fold((0, 0, 0), |(owned, used, all), s| (owned, used + s.in_use as u32, all + s.maximum as u32))
    }
}

/// Returns the initial value of a node's clock: less than 50 ms, derived from the incarnation.
fn begun(me: Boot) -> Now {
    Now(mix(u64::from(me.boot)) % 50)
}
