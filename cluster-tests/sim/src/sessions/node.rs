//! A simulated node, with its own clock and with one engine and one replication shard per worker.

use super::peer_links::{PeerLinks, ShardQueues, WorkerRings};
use super::plan::SessionSimPlan;
use super::policies;
use arrayvec::ArrayVec;
use std::collections::VecDeque;
use std::sync::Arc;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{
    BATCH_MAX, Engine, EngineConfig, EngineEvent, FrameBuffer, OutboxDisposition, PacketReturnedToWorker,
    ReplicationConfig, SessionEvent, SharedLimitState, Verdict,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::group::ActiveGroups;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::nat::index::ReplyIndex;
use tidegate_dataplane::nat::port_blocks::PortBlocks;
use tidegate_dataplane::route::RouteSnapshot;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::splitmix::finalize as mix;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::{
    PeerReplicationStatus, ShardMessage, ShardReplicator, ShardReplicatorConfig,
};
use tidegate_test_support::SeededRng;

/// The capacity of a worker's receive ring, in frames.
const RX_RING_FRAMES: usize = 512;

/// A worker's engine and receive ring.
pub(super) struct SimWorker {
    pub(super) engine: Engine,
    pub(super) rx_ring: VecDeque<FrameBuffer>,
}

impl SimWorker {
    /// Moves the engine's session events to `events`, and discards its other events.
    pub(super) fn take_events(&mut self, events: &mut Vec<SessionEvent>) {
        self.engine.shard_state.take_events(|event| {
            if let EngineEvent::Session(event) = event {
                events.push(event);
            }
        });
    }
}

/// The outcome of processing a frame.
#[derive(Clone, Debug)]
pub(super) enum FrameOutcome {
    /// The frame was transmitted. Contains the rewritten frame.
    Transmitted(Vec<u8>),
    Dropped(DropReason, Vec<u8>),
}

/// One incarnation of a node.
pub(super) struct SessionSimNode {
    pub(super) local: NodeIncarnation,
    pub(super) workers: Vec<SimWorker>,
    pub(super) shard_queues: Vec<ShardQueues>,
    pub(super) peer_links: PeerLinks,
    pub(super) names: NameRegistry,
    /// The active policy revision, or 0.
    pub(super) revision: u32,
    /// The simulation time at which the node started. `clock_rate` is its clock rate, in local microseconds per
    /// simulated second.
    started_at: u64,
    clock_rate: u64,
    /// The time at which the node was paused, or `None` if it is not paused.
    pub(super) paused_at: Option<u64>,
    plan: SessionSimPlan,
    /// The uplink for which the node has no route.
    pub(super) withdrawn_uplink: Option<usize>,
    /// The simulation time at which the node received its current routes.
    pub(super) routes_changed_at: u64,
    route_generation: u32,
    /// Tracks whether this node is active for the redundancy group of the source NAT address.
    active_groups: Arc<ActiveGroups>,
    /// The time of the next poll, or `u64::MAX` if none is scheduled.
    pub(super) next_poll_at: u64,
}

impl SessionSimNode {
    pub(super) fn start(
        local: NodeIncarnation,
        now: u64,
        plan: &SessionSimPlan,
        rng: &mut SeededRng,
    ) -> Result<Self, String> {
        let mut names = NameRegistry::default();
        let shard_count = plan.workers(local.node);
        let hash_key = [rng.next_u64(), rng.next_u64()];
        let clock_rate = 1_000_000 + rng.range(0, 2_000) - 1_000;
        policies::compile(0, false, plan, &mut names)?;
        let peer_links = PeerLinks::new(
            local,
            plan.nodes as u16,
            plan.detector_config(),
            hash_key,
            shard_count,
            initial_clock(local),
        );
        let mut node = SessionSimNode {
            local,
            workers: Vec::new(),
            shard_queues: Vec::new(),
            peer_links,
            names,
            revision: 0,
            started_at: now,
            clock_rate,
            paused_at: None,
            plan: *plan,
            withdrawn_uplink: None,
            routes_changed_at: now,
            route_generation: 1,
            active_groups: Arc::default(),
            next_poll_at: u64::MAX,
        };
        let routes = policies::build_routes(&node.names, plan.uplinks, None, node.route_generation)?;
        let reply_index =
            Arc::new(ReplyIndex::new(shard_count, plan.capacity(local.node) / u32::from(shard_count)));
        let limit_state: Arc<SharedLimitState> =
            Arc::new(SharedLimitState::new(hash_key, plan.capacity(local.node)));
        for shard_index in 0..shard_count {
            let config = EngineConfig {
                shard_index,
                shard_count,
                session_capacity: plan.capacity(local.node) / u32::from(shard_count),
                hash_key,
                node_id: local.node,
                incarnation: local.incarnation,
                extra_replica_slots: 0,
                icmp_errors_per_s: 100,
                fragment_config: FragmentConfig { max_datagrams: 1, timeout_ms: 1_000 },
            };
            let mut engine = Engine::new(config, routes.clone()).map_err(|e| e.to_string())?;
            engine.shard_state.set_has_session_watcher(true);
            engine.shard_state.set_shared_reply_index(reply_index.clone());
            engine.shard_state.set_shared_limit_state(limit_state.clone());
            engine.shard_state.set_snat_port_blocks(PortBlocks::NONE);
            if plan.has_virtual_nat_address {
                node.active_groups.renew_lease(Now(u64::MAX));
                engine.forwarder.set_shared_active_groups(node.active_groups.clone());
                engine
                    .forwarder
                    .set_virtual_addresses(&mut engine.shard_state, policies::virtual_nat_addresses(plan));
            }
            let (change_log_capacity, tombstone_capacity) = (plan.log_entries, plan.tombstone_capacity);
            engine
                .enable_replication(ReplicationConfig {
                    change_log_capacity,
                    tombstone_capacity,
                    send_update_after_idle_ms: 0,
                })
                .map_err(|e| e.to_string())?;
            node.workers.push(SimWorker { engine, rx_ring: VecDeque::new() });
            let shard = ShardReplicator::new(ShardReplicatorConfig {
                max_unacked_batches: plan.max_unacked_batches,
                comparison_interval_ms: plan.comparison_interval_ms,
                ..ShardReplicatorConfig::default()
            });
            let inbox = VecDeque::from([ShardMessage::SetFormat(plan.format)]);
            node.shard_queues.push(ShardQueues { shard, inbox, outbox: VecDeque::new(), events: Vec::new() });
        }
        Ok(node)
    }

    /// Converts simulation time in microseconds to the node's own clock in milliseconds.
    pub(super) fn clock(&self, now: u64) -> Now {
        Now(initial_clock(self.local).0
            + now.saturating_sub(self.started_at) * self.clock_rate / 1_000_000 / 1_000)
    }

    /// Returns the values that the node announces on a new link: its incarnation, its number of streams and
    /// its uptime in milliseconds.
    pub(super) fn link_hello(&self, now: u64) -> (NodeIncarnation, u16, u64) {
        (self.local, self.workers.len() as u16, self.clock(now).ms_since(initial_clock(self.local)))
    }

    pub(super) fn set_policy(&mut self, revision: u32, denies: bool) -> Result<(), String> {
        let policy = policies::compile(revision, denies, &self.plan, &mut self.names)?;
        self.revision = revision;
        let names = Arc::new(self.names.clone());
        for (worker, queues) in self.workers.iter_mut().zip(&mut self.shard_queues) {
            queues.inbox.push_back(ShardMessage::SetNames(names.clone()));
            worker.engine.set_policy(policy.clone());
        }
        Ok(())
    }

    /// Gives the workers new routes if `uplink` differs from the uplink that is currently withdrawn.
    pub(super) fn set_withdrawn_uplink(&mut self, uplink: Option<usize>, now: u64) -> Result<(), String> {
        if uplink == self.withdrawn_uplink {
            return Ok(());
        }
        self.withdrawn_uplink = uplink;
        self.routes_changed_at = now;
        self.route_generation += 1;
        let routes: Arc<RouteSnapshot> =
            policies::build_routes(&self.names, self.plan.uplinks, uplink, self.route_generation)?;
        for worker in &mut self.workers {
            worker.engine.shard_state.set_routes(routes.clone());
        }
        Ok(())
    }

    /// Queues a frame for a random worker. Returns false if that worker's ring is full.
    pub(super) fn receive(&mut self, frame: FrameBuffer, rng: &mut SeededRng) -> bool {
        let worker = rng.range(0, self.workers.len() as u64) as usize;
        match self.workers.get_mut(worker) {
            Some(worker) if worker.rx_ring.len() < RX_RING_FRAMES => {
                worker.rx_ring.push_back(frame);
                true
            }
            _ => false,
        }
    }

    /// Lets every worker process one batch of frames and its messages from peers. Appends the outcomes of the
    /// frames to `outcomes` and the session events to `events`.
    pub(super) fn poll(
        &mut self,
        now: Now,
        outcomes: &mut Vec<FrameOutcome>,
        events: &mut Vec<SessionEvent>,
    ) {
        match self.peer_links.is_active_node() {
            true => self.active_groups.activate(policies::GROUP, 1),
            false => self.active_groups.deactivate(policies::GROUP),
        }
        for index in 0..self.workers.len() {
            let mut handovers = Vec::new();
            let (worker, queues) = (&mut self.workers[index], &mut self.shard_queues[index]);
            let ShardQueues { shard, inbox, outbox, events: shard_events } = queues;
            let mut rings = WorkerRings {
                inbox,
                outbox,
                events: shard_events,
                outbox_capacity: self.plan.outbox_capacity,
            };
            shard.detect_stall(&mut worker.engine.shard_state, now, &mut rings);
            let batch_len = worker.rx_ring.len().min(BATCH_MAX);
            let mut batch: Vec<FrameBuffer> = worker.rx_ring.drain(..batch_len).collect();
            let mut verdicts: ArrayVec<Verdict, BATCH_MAX> = ArrayVec::new();
            worker.engine.process_batch(&mut batch, &mut verdicts, now);
            for (frame, verdict) in batch.into_iter().zip(verdicts) {
                match verdict {
                    Verdict::Transmit(_) => outcomes.push(FrameOutcome::Transmitted(frame.bytes)),
                    Verdict::Drop(reason) => outcomes.push(FrameOutcome::Dropped(reason, frame.bytes)),
                    Verdict::Handover(to) => handovers.push((usize::from(to), frame)),
                    _ => {}
                }
            }
            worker.engine.sweep_expired(now);
            shard.exchange_records(&mut worker.engine.shard_state, now, &mut rings);
            worker.engine.release_queued_packets(now);
            for (disposition, bytes) in worker.engine.forwarder.outbox().packets_with_disposition() {
                match disposition {
                    OutboxDisposition::Transmit(_) => {
                        outcomes.push(FrameOutcome::Transmitted(bytes.to_vec()))
                    }
                    OutboxDisposition::ReturnToWorker(PacketReturnedToWorker {
                        ingress,
                        fragment_ports,
                        verdict: Verdict::Handover(to),
                    }) => {
                        handovers.push((
                            usize::from(to),
                            FrameBuffer { port: ingress, bytes: bytes.to_vec(), fragment_ports },
                        ));
                    }
                    OutboxDisposition::ReturnToWorker(_) => {}
                }
            }
            worker.engine.forwarder.outbox().clear();
            worker.take_events(events);
            for (to, frame) in handovers {
                self.workers[to].rx_ring.push_back(frame);
            }
        }
        self.peer_links.process_shard_events(&mut self.shard_queues, now);
    }

    /// Describes each worker's pending resyncs and capacity shortages per peer, for failure messages.
    pub(super) fn describe_peers(&self) -> Vec<String> {
        let describe = |(worker, queues): (&SimWorker, &ShardQueues)| {
            let status = queues.shard.status(&worker.engine.shard_state);
            let peers = status.peers.iter().filter(|p| {
                p.pending_resync_reason.is_some() || p.incoming_resync_progress.is_some() || p.is_table_full
            });
            peers
                .map(|p| {
                    format!(
                        "{:?} {:?} {:?} {}",
                        p.peer, p.pending_resync_reason, p.incoming_resync_progress, p.is_table_full
                    )
                })
                .collect::<Vec<_>>()
        };
        self.workers.iter().zip(&self.shard_queues).flat_map(describe).collect()
    }

    /// Returns the status of each peer on each worker.
    pub(super) fn peer_statuses(&self) -> impl Iterator<Item = PeerReplicationStatus> {
        let shards = self.workers.iter().zip(&self.shard_queues);
        shards.flat_map(|(worker, queues)| queues.shard.status(&worker.engine.shard_state).peers)
    }

    /// Returns the number of sessions that the background comparison has repaired.
    pub(super) fn repaired_sessions(&self) -> u64 {
        self.peer_statuses().map(|peer| peer.repaired_sessions).sum()
    }

    /// Returns true if any worker has queued frames, messages or outgoing batches.
    pub(super) fn has_queued_work(&self) -> bool {
        let has_messages = |p: &ShardQueues| !p.inbox.is_empty() || !p.outbox.is_empty();
        self.workers.iter().any(|w| !w.rx_ring.is_empty()) || self.shard_queues.iter().any(has_messages)
    }

    /// Returns the number of owned sessions (always reported as 0), used slots and total slots.
    pub(super) fn occupancy(&self) -> (u32, u32, u32) {
        let summaries = self.workers.iter().map(|w| w.engine.shard_state.inspector().table_summary());
        summaries.fold((0, 0, 0), |(owned, used, capacity), s| {
            (owned, used + s.in_use as u32, capacity + s.capacity as u32)
        })
    }
}

/// Returns the initial value of a node's clock: less than 50 ms, derived from the incarnation.
fn initial_clock(local: NodeIncarnation) -> Now {
    Now(mix(u64::from(local.incarnation)) % 50)
}
