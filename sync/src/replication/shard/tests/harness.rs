//! Test harness: nodes with engines and replication shards, connected by in-memory links that can delay,
//! break and fill up. Time is simulated.

use super::super::*;
use crate::replication::frame::{FrameKind, parse_frame};
use crate::replication::message::ReceiverFeedback;
use crate::replication::{BatchReader, BatchReaderConfig, PeerNameTable, RejectReason};
use arrayvec::ArrayVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use tidegate_dataplane::addr::{Addr, Mac, Tuple};
use tidegate_dataplane::engine::{
    BATCH_MAX, Engine, EngineConfig, FrameBuffer, ReplicationConfig, SessionFilter, SessionSnapshot, Verdict,
    shard_for_flow_hash,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, RouteSnapshot, SnapshotBuilder};
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::table::TupleHasher;

/// Idle timeout of every session, in ms.
pub(super) const IDLE_TIMEOUT_MS: u64 = 60_000;
/// The failure detection time used in the cluster views.
pub(super) const DETECTION_MS: u32 = 100;

pub(super) const POLICY: &str = r#"
[[zone]]
name = "outside"
[[zone]]
name = "inside"
[[rule]]
name = "out"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["game"]
action = "permit"
[[application]]
name = "game"
protocol = "udp"
destination_port = 5000
inactivity_timeout = 60
"#;

/// An in-memory replacement for a worker's replication I/O.
#[derive(Default)]
pub(super) struct MemoryChannel {
    pub(super) inbox: VecDeque<ShardMessage>,
    sent_frames: Vec<(PeerIndex, u64, Vec<u8>)>,
    /// Peers whose ring is full.
    full_rings: BTreeSet<PeerIndex>,
    events: Vec<ShardEvent>,
}

impl ShardChannel for MemoryChannel {
    fn next_message(&mut self) -> Option<ShardMessage> {
        self.inbox.pop_front()
    }

    fn send_frame(&mut self, peer: PeerIndex, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        if self.full_rings.contains(&peer) {
            return Err(frame);
        }
        self.sent_frames.push((peer, link, frame));
        Ok(())
    }

    fn emit_event(&mut self, event: ShardEvent) {
        self.events.push(event);
    }
}

pub(super) struct TestWorker {
    pub(super) engine: Engine,
    pub(super) replicator: ShardReplicator,
    pub(super) channel: MemoryChannel,
}

pub(super) struct TestNode {
    pub(super) incarnation: NodeIncarnation,
    pub(super) workers: Vec<TestWorker>,
    pub(super) names: NameRegistry,
    learned_names: u32,
    hasher: TupleHasher,
    /// The offset of this node's clock from the simulation clock.
    clock_offset_ms: i64,
    pub(super) stopped: bool,
    /// The batch readers, keyed by peer and stream.
    readers: BTreeMap<(PeerIndex, u16), BatchReader>,
    /// The number of unapplied parts of each batch, keyed by peer and stream, then by batch number.
    unapplied_parts: BTreeMap<(PeerIndex, u16), BTreeMap<u64, usize>>,
    last_resync_number: u64,
    resync_started_at: BTreeMap<PeerIndex, u64>,
    pub(super) events: Vec<ShardEvent>,
    pub(super) rejected: [u64; RejectReason::ALL.len()],
    /// The number of received batches that their sender marked as awaited.
    pub(super) urgent_batches: u64,
    pub(super) closed_links: u64,
}

/// One direction of the link between two nodes.
#[derive(Default)]
struct OneWayLink {
    /// The link number, or 0 while the link is down.
    number: u64,
    delay_ms: u64,
    /// Frames in flight as (arrival time, frame), keyed by stream. `None` is the back channel.
    queues: BTreeMap<Option<u16>, VecDeque<(u64, Vec<u8>)>>,
}

#[derive(Default)]
pub(super) struct TestCluster {
    pub(super) nodes: Vec<TestNode>,
    pub(super) now_ms: u64,
    last_link_number: u64,
    links: BTreeMap<(usize, usize), OneWayLink>,
}

fn ip(s: &str) -> Addr {
    s.parse::<IpAddr>().unwrap().into()
}

fn port_mac(port: PortId) -> Mac {
    Mac([2, 0xf, 0, 0, 0, port.0])
}

/// Returns the tuple of flow `n`: UDP from 10.1.0.2, with source port 1024 + `n`.
pub(super) fn flow_tuple(n: u16) -> Tuple {
    Tuple { src: ip("10.1.0.2"), dst: ip("10.2.0.2"), src_port: 1024 + n, dst_port: 5000, protocol: 17 }
}

fn udp_frame(t: Tuple, forward: bool) -> Vec<u8> {
    let t = if forward { t } else { t.reversed() };
    let mut ip_header = vec![0x45, 0, 0, 32, 0, 1, 0x40, 0, 64, 17, 0, 0];
    ip_header.extend(t.src.to_v4().unwrap());
    ip_header.extend(t.dst.to_v4().unwrap());
    let sum = tidegate_test_support::checksum::checksum(&ip_header);
    ip_header[10..12].copy_from_slice(&sum.to_be_bytes());
    let port = PortId(u8::from(!forward));
    let mut frame = [&port_mac(port).0[..], &[2, 0xc, 0, 0, 0, port.0], &[8, 0], &ip_header].concat();
    for field in [t.src_port, t.dst_port, 12, 0, 0x5a5a, 0x5a5a] {
        frame.extend(field.to_be_bytes());
    }
    frame
}

fn routes(names: &NameRegistry, has_gateways: bool) -> RouteSnapshot {
    let mut b = SnapshotBuilder::new(1);
    for (id, zone, addr) in [(PortId(0), "outside", "10.1.0.1"), (PortId(1), "inside", "10.2.0.1")] {
        b.port(PortInfo {
            id,
            name: zone.into(),
            mac: port_mac(id),
            mtu: 1500,
            up: true,
            zone: names.find_zone(zone),
            icmp_source_v4: Some(ip(addr)),
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
    }
    for (prefix, port, host) in
        [("10.1.0.0/24", PortId(0), "10.1.0.2"), ("10.2.0.0/24", PortId(1), "10.2.0.2")]
    {
        let gateway = has_gateways.then(|| ip("192.0.2.254"));
        let hop = NextHop { port: Some(port), gateway, weight: 1, mtu: None };
        b.add_route(prefix.parse().unwrap(), Route::Via(vec![hop]));
        b.add_neighbour(port, gateway.unwrap_or(ip(host)), Mac([2, 0xc, 0, 0, 0, port.0]));
    }
    b.build()
}

/// The configuration of a simulated node.
#[derive(Clone, Copy)]
pub(super) struct NodeConfig {
    pub(super) workers: u16,
    pub(super) capacity: u32,
    pub(super) replication: ReplicationConfig,
    pub(super) shard: ShardReplicatorConfig,
    /// True if the routes use gateways, so that new sessions are pinned to an uplink.
    pub(super) has_gateways: bool,
    /// The cluster format, or `None` if the node has yet to learn it.
    pub(super) format: Option<Format>,
}

impl Default for NodeConfig {
    fn default() -> Self {
        NodeConfig {
            workers: 1,
            capacity: 4096,
            replication: ReplicationConfig::default(),
            shard: ShardReplicatorConfig::default(),
            has_gateways: false,
            format: Some(Format::NEWEST),
        }
    }
}

impl TestNode {
    fn new(incarnation: NodeIncarnation, node_config: NodeConfig, clock_offset_ms: i64) -> TestNode {
        let (mut names, hash_key) = (NameRegistry::default(), [u64::from(incarnation.node), 7]);
        // Make the name IDs differ between nodes.
        (0..incarnation.node).for_each(|n| assert!(names.intern_zone(&format!("unused-{n}")).is_ok()));
        let file = tidegate_policy::check_committed_policy(POLICY, "test.toml").parsed_policy.unwrap();
        let compiled = Arc::new(tidegate_rules::compile(&file, 1, &mut names).unwrap());
        let routes = Arc::new(routes(&names, node_config.has_gateways));
        let workers = (0..node_config.workers).map(|shard_index| {
            let config = EngineConfig {
                shard_index,
                shard_count: node_config.workers,
                session_capacity: node_config.capacity,
                hash_key,
                node_id: incarnation.node,
                incarnation: incarnation.incarnation,
                extra_replica_slots: 0,
                icmp_errors_per_s: 10,
                fragment_config: FragmentConfig { max_datagrams: 8, timeout_ms: 1000 },
            };
            let mut engine = Engine::new(config, routes.clone()).unwrap();
            engine.set_policy(compiled.clone());
            engine.enable_replication(node_config.replication).unwrap();
            let mut channel = MemoryChannel::default();
            if let Some(format) = node_config.format {
                channel.inbox.push_back(ShardMessage::SetFormat(format));
            }
            channel.inbox.push_back(ShardMessage::SetNames(Arc::new(names.clone())));
            channel
                .inbox
                .push_back(ShardMessage::SetView(Arc::new(ClusterLivenessView::standalone(incarnation))));
            TestWorker { engine, replicator: ShardReplicator::new(node_config.shard), channel }
        });
        TestNode {
            incarnation,
            workers: workers.collect(),
            names,
            learned_names: 0,
            hasher: TupleHasher::new(hash_key),
            clock_offset_ms,
            stopped: false,
            readers: BTreeMap::new(),
            unapplied_parts: BTreeMap::new(),
            last_resync_number: 0,
            resync_started_at: BTreeMap::new(),
            events: Vec::new(),
            rejected: Default::default(),
            urgent_batches: 0,
            closed_links: 0,
        }
    }

    fn shard_of(&self, tuple: &Tuple) -> u16 {
        shard_for_flow_hash(self.hasher.hash(&tuple.key_and_forward_flag().0), self.workers.len() as u16)
    }

    pub(super) fn send_to_all_shards(&mut self, message: impl Fn() -> ShardMessage) {
        self.workers.iter_mut().for_each(|w| w.channel.inbox.push_back(message()));
    }

    /// Orders a resync as the coordinator would: requests within 20 ms are merged into one order.
    fn start_resync(&mut self, peer: PeerIndex, ms: u64) {
        if self.resync_started_at.get(&peer).is_some_and(|started_at| ms < started_at + 20) {
            return;
        }
        self.resync_started_at.insert(peer, ms);
        self.last_resync_number += 1;
        let number = self.last_resync_number;
        self.send_to_all_shards(|| ShardMessage::StartResync { peer, number });
    }

    /// Returns how often a resync was requested because the views differed.
    pub(super) fn view_mismatch_count(&self) -> usize {
        let is_view_mismatch = |n: &&ShardEvent| {
            matches!(n, ShardEvent::ResyncNeeded { reason: ResyncReason::InSyncViewsDiffered, .. })
        };
        self.events.iter().filter(is_view_mismatch).count()
    }

    pub(super) fn now(&self, ms: u64) -> Now {
        Now(ms.checked_add_signed(self.clock_offset_ms).unwrap())
    }

    fn sessions(&self, ms: u64) -> Vec<SessionSnapshot> {
        let mut out = Vec::new();
        for worker in &self.workers {
            let mut cursor = Some(0);
            while let Some(slot) = cursor {
                cursor = worker.engine.shard_state.inspector().list_sessions(
                    slot,
                    64,
                    &SessionFilter::default(),
                    self.now(ms),
                    &mut out,
                );
            }
        }
        out
    }
}

impl TestCluster {
    /// Creates unconnected nodes with IDs 1, 2 and so on, one for each configuration.
    pub(super) fn new(configs: &[NodeConfig]) -> TestCluster {
        let node = |(n, node_config): (usize, &NodeConfig)| {
            TestNode::new(
                NodeIncarnation { node: n as u16 + 1, incarnation: 7 },
                *node_config,
                1_000_000 * n as i64,
            )
        };
        TestCluster {
            nodes: configs.iter().enumerate().map(node).collect(),
            now_ms: 1_000_000,
            ..TestCluster::default()
        }
    }

    /// Creates a cluster in which all nodes are connected and in sync.
    pub(super) fn connected(configs: &[NodeConfig]) -> TestCluster {
        let mut cluster = TestCluster::new(configs);
        let all: Vec<usize> = (0..configs.len()).collect();
        all.iter().for_each(|n| cluster.set_view(*n, &all));
        for a in 0..configs.len() {
            (a + 1..configs.len()).for_each(|b| cluster.connect(a, b));
        }
        cluster.run_for_ms(300);
        cluster
    }

    /// Sets the view of node `node_index`, in which the nodes in `in_sync` are alive and in sync.
    pub(super) fn set_view(&mut self, node_index: usize, in_sync: &[usize]) {
        let incarnations: Vec<NodeIncarnation> = in_sync.iter().map(|n| self.nodes[*n].incarnation).collect();
        let view = Arc::new(ClusterLivenessView::new(
            self.nodes[node_index].incarnation,
            [],
            incarnations,
            DETECTION_MS,
        ));
        self.nodes[node_index].send_to_all_shards(|| ShardMessage::SetView(view.clone()));
    }

    /// Restarts the node with an empty session table and the next incarnation number.
    pub(super) fn reboot(&mut self, node_index: usize) {
        let old = &self.nodes[node_index];
        let node_config = NodeConfig { workers: old.workers.len() as u16, ..NodeConfig::default() };
        let incarnation = NodeIncarnation { incarnation: old.incarnation.incarnation + 1, ..old.incarnation };
        // The node's clock also restarts at 0.
        self.nodes[node_index] = TestNode::new(incarnation, node_config, -(self.now_ms as i64));
    }

    /// Brings up a new link between two nodes.
    pub(super) fn connect(&mut self, a: usize, b: usize) {
        self.last_link_number += 1;
        for (from, to) in [(a, b), (b, a)] {
            let one_way = self.links.entry((from, to)).or_default();
            one_way.number = self.last_link_number;
            one_way.queues.clear();
            self.notify_link_up(from, to);
        }
    }

    /// Notifies node `to` that its link to `from` is up.
    fn notify_link_up(&mut self, from: usize, to: usize) {
        let (ms, link, peer) = (self.now_ms, self.last_link_number, PeerIndex(from as u8));
        let (incarnation, streams) =
            (self.nodes[from].incarnation, self.nodes[from].workers.len().max(1) as u16);
        let sender_uptime_ms = self.nodes[from].now(ms).0;
        let node = &mut self.nodes[to];
        for stream_index in 0..streams {
            let config = BatchReaderConfig {
                sender: incarnation,
                local_incarnation: node.incarnation,
                stream_index,
                local_shard_count: node.workers.len() as u16,
                sender_uptime_ms,
                link_up_at: node.now(ms),
                max_records_per_s: 100_000,
            };
            node.readers.insert((peer, stream_index), BatchReader::new(config));
            node.unapplied_parts.insert((peer, stream_index), BTreeMap::new());
        }
        node.send_to_all_shards(|| ShardMessage::LinkUp {
            peer,
            incarnation,
            link,
            streams,
            uptime_ms: sender_uptime_ms,
        });
    }

    /// Takes down the link between two nodes. Frames in flight are lost.
    pub(super) fn disconnect(&mut self, a: usize, b: usize) {
        for (from, to) in [(a, b), (b, a)] {
            let Some(one_way) = self.links.get_mut(&(from, to)).filter(|one_way| one_way.number != 0) else {
                continue;
            };
            let (link, peer) = (std::mem::take(&mut one_way.number), PeerIndex(to as u8));
            one_way.queues.clear();
            self.nodes[from].send_to_all_shards(|| ShardMessage::LinkDown { peer, link });
        }
    }

    pub(super) fn set_delay(&mut self, from: usize, to: usize, ms: u64) {
        self.links.entry((from, to)).or_default().delay_ms = ms;
    }

    /// Sets whether the send rings from node `from` to node `to` are full.
    pub(super) fn set_rings_full(&mut self, from: usize, to: usize, is_full: bool) {
        for worker in &mut self.nodes[from].workers {
            if is_full {
                worker.channel.full_rings.insert(PeerIndex(to as u8));
            } else {
                worker.channel.full_rings.remove(&PeerIndex(to as u8));
            }
        }
    }

    /// Sends a packet of flow `n` through node `node_index`, in the original direction if `forward` is set
    /// and as a reply otherwise. Returns true if the packet is forwarded.
    pub(super) fn send_packet(&mut self, node_index: usize, n: u16, forward: bool) -> bool {
        let ms = self.now_ms;
        let node = &mut self.nodes[node_index];
        let (now, shard) = (node.now(ms), node.shard_of(&flow_tuple(n)));
        let mut frames = [FrameBuffer::new(PortId(u8::from(!forward)), udp_frame(flow_tuple(n), forward))];
        let mut verdicts: ArrayVec<Verdict, BATCH_MAX> = ArrayVec::new();
        node.workers[usize::from(shard)].engine.process_batch(&mut frames, &mut verdicts, now);
        matches!(verdicts[0], Verdict::Transmit(_))
    }

    /// Clears the session of flow `n` on node `node_index`.
    pub(super) fn clear_session(&mut self, node_index: usize, n: u16) {
        let ms = self.now_ms;
        let node = &mut self.nodes[node_index];
        let (now, shard) = (node.now(ms), node.shard_of(&flow_tuple(n)));
        let port = flow_tuple(n).src_port;
        let filter = SessionFilter {
            source_port: Some(tidegate_dataplane::engine::PortFilter { first_port: port, last_port: port }),
            ..Default::default()
        };
        node.workers[usize::from(shard)].engine.shard_state.clear_sessions_without_resets(
            0,
            u32::MAX,
            &filter,
            now,
        );
    }

    /// Advances time in steps of one millisecond.
    pub(super) fn run_for_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            self.run_workers();
            self.deliver_frames();
        }
    }

    /// Runs one pass of every worker.
    pub(super) fn run_workers(&mut self) {
        for node_index in 0..self.nodes.len() {
            let (now, node) = (self.nodes[node_index].now(self.now_ms), &mut self.nodes[node_index]);
            if node.stopped {
                continue;
            }
            let mut events = Vec::new();
            for TestWorker { engine, replicator, channel } in &mut node.workers {
                replicator.detect_stall(&mut engine.shard_state, now, channel);
                engine.sweep_expired(now);
                engine.shard_state.take_events(|_| {});
                replicator.exchange_records(&mut engine.shard_state, now, channel);
                engine.release_queued_packets(now);
                events.append(&mut channel.events);
                for (peer, link, frame) in channel.sent_frames.drain(..) {
                    let one_way = self.links.entry((node_index, usize::from(peer.0))).or_default();
                    if one_way.number == link {
                        let due = self.now_ms + one_way.delay_ms;
                        let stream = Some(engine.shard_state.config().shard_index);
                        one_way.queues.entry(stream).or_default().push_back((due, frame));
                    }
                }
            }
            events.into_iter().for_each(|event| self.handle_event(node_index, event));
        }
    }

    fn handle_event(&mut self, node_index: usize, event: ShardEvent) {
        let node = &mut self.nodes[node_index];
        node.events.push(event);
        match event {
            ShardEvent::BatchApplied { peer, link, stream, number } => {
                let pending = node.unapplied_parts.entry((peer, stream)).or_default();
                if let Some(parts) = pending
                    .get_mut(&number)
                    .filter(|_| self.links[&(node_index, usize::from(peer.0))].number == link)
                {
                    *parts -= 1;
                }
                self.acknowledge(node_index, peer, stream);
            }
            ShardEvent::ResyncNeeded { peer, reason, .. } if reason.requires_request_to_peer() => {
                self.send_feedback(node_index, peer, ReceiverFeedback::ResyncRequest { reason })
            }
            ShardEvent::ResyncNeeded { peer, .. } => node.start_resync(peer, self.now_ms),
            ShardEvent::TableFull { peer, .. } => {
                self.send_feedback(node_index, peer, ReceiverFeedback::TableFull)
            }
            ShardEvent::CapacityRestored { peer, .. } => {
                self.send_feedback(node_index, peer, ReceiverFeedback::CapacityRestored)
            }
            ShardEvent::Stalled { .. }
            | ShardEvent::ResyncProgress { .. }
            | ShardEvent::ResyncApplied { .. }
            | ShardEvent::ResyncAcked { .. } => {}
        }
    }

    /// Acknowledges all batches before the first one that is not fully applied.
    fn acknowledge(&mut self, node_index: usize, peer: PeerIndex, stream: u16) {
        let pending = self.nodes[node_index].unapplied_parts.entry((peer, stream)).or_default();
        let mut last_applied = None;
        while let Some(first) = pending.first_entry().filter(|first| *first.get() == 0) {
            last_applied = Some(*first.key());
            first.remove();
        }
        if let Some(number) = last_applied {
            self.send_feedback(node_index, peer, ReceiverFeedback::Ack { stream, number });
        }
    }

    fn send_feedback(&mut self, node_index: usize, peer: PeerIndex, feedback: ReceiverFeedback) {
        let one_way = self.links.entry((node_index, usize::from(peer.0))).or_default();
        if one_way.number != 0 {
            let due = self.now_ms + one_way.delay_ms;
            one_way.queues.entry(None).or_default().push_back((due, feedback.to_frame()));
        }
    }

    fn deliver_frames(&mut self) {
        let pairs: Vec<(usize, usize)> = self.links.keys().copied().collect();
        for (from, to) in pairs {
            if self.nodes[to].stopped {
                continue;
            }
            let (ms, one_way) = (self.now_ms, self.links.get_mut(&(from, to)).unwrap());
            let link = one_way.number;
            let mut arrived = Vec::new();
            for (stream, queue) in &mut one_way.queues {
                while let Some((_, frame)) = queue.pop_front_if(|(due, _)| *due <= ms) {
                    arrived.push((*stream, frame));
                }
            }
            for (stream, frame) in arrived {
                self.receive_frame(from, to, link, stream, &frame);
            }
        }
    }

    fn receive_frame(&mut self, from: usize, to: usize, link: u64, stream: Option<u16>, frame: &[u8]) {
        let (ms, peer, node) = (self.now_ms, PeerIndex(from as u8), &mut self.nodes[to]);
        let (kind, body) = parse_frame(frame).expect("shards make whole frames");
        let Some(stream) = stream else {
            assert_eq!(kind, FrameKind::Feedback);
            match ReceiverFeedback::decode(body).expect("they are written above") {
                ReceiverFeedback::Ack { stream, number } => {
                    let received_at = node.now(ms);
                    let inbox = &mut node.workers[usize::from(stream)].channel.inbox;
                    inbox.push_back(ShardMessage::Acked { peer, link, number, received_at });
                }
                ReceiverFeedback::TableFull => {
                    node.send_to_all_shards(|| ShardMessage::PeerTableFull { peer, link, is_full: true })
                }
                ReceiverFeedback::CapacityRestored => {
                    node.send_to_all_shards(|| ShardMessage::PeerTableFull { peer, link, is_full: false })
                }
                ReceiverFeedback::ResyncRequest { .. } => node.start_resync(peer, ms),
            }
            return;
        };
        assert_eq!(kind, FrameKind::Batch);
        let (now, hasher, shards) = (node.now(ms), node.hasher, node.workers.len() as u16);
        let mut names = PeerNameTable { names: &mut node.names, learned_name_count: &mut node.learned_names };
        let shard_for =
            |tuple: &Tuple| shard_for_flow_hash(hasher.hash(&tuple.key_and_forward_flag().0), shards);
        let Some(reader) = node.readers.get_mut(&(peer, stream)) else { return };
        let Ok(decoded) = reader.decode_batch(body, now, &mut names, &shard_for) else {
            node.closed_links += 1;
            return self.disconnect(from, to);
        };
        if decoded.has_new_names {
            let names = Arc::new(node.names.clone());
            node.send_to_all_shards(|| ShardMessage::SetNames(names.clone()));
        }
        node.rejected.iter_mut().zip(decoded.rejected_by_reason).for_each(|(sum, n)| *sum += n);
        node.urgent_batches += u64::from(decoded.is_urgent);
        let (number, sent_at) = (decoded.batch_number, decoded.sent_at);
        let mut parts = 0;
        for (worker, items) in
            node.workers.iter_mut().zip(decoded.items_by_shard).filter(|(_, items)| !items.is_empty())
        {
            parts += 1;
            worker.channel.inbox.push_back(ShardMessage::Items {
                peer,
                link,
                stream,
                number,
                sent_at,
                items,
            });
        }
        node.unapplied_parts.entry((peer, stream)).or_default().insert(number, parts);
        self.acknowledge(to, peer, stream);
    }

    /// Injects a forged frame on stream 0.
    pub(super) fn inject_frame(&mut self, from: usize, to: usize, frame: Vec<u8>) {
        let ms = self.now_ms;
        let one_way = self.links.get_mut(&(from, to)).unwrap();
        one_way.queues.entry(Some(0)).or_default().push_back((ms, frame));
    }

    /// Returns the numbers of the flows for which a node has a session.
    pub(super) fn flows(&self, node_index: usize) -> BTreeSet<u16> {
        self.sessions(node_index).iter().map(|s| s.directions[0].tuple.src_port - 1024).collect()
    }

    pub(super) fn sessions(&self, node_index: usize) -> Vec<SessionSnapshot> {
        self.nodes[node_index].sessions(self.now_ms)
    }

    /// Returns the session ID of flow `n` on node `node_index`.
    pub(super) fn session_id(&self, node_index: usize, n: u16) -> Option<SessionId> {
        self.sessions(node_index).iter().find(|s| s.directions[0].tuple == flow_tuple(n)).map(|s| s.id)
    }

    /// Returns the status of peer `peer_index`, as reported by the first worker of node `node_index`.
    pub(super) fn peer_status(&self, node_index: usize, peer_index: usize) -> PeerReplicationStatus {
        let worker = &self.nodes[node_index].workers[0];
        let status = worker.replicator.status(&worker.engine.shard_state);
        status.peers.into_iter().find(|p| p.peer == PeerIndex(peer_index as u8)).expect("it was connected")
    }

    /// Runs until the condition is true. Panics after half the session timeout, which is far longer than any
    /// operation takes.
    pub(super) fn run_until(&mut self, description: &str, condition: impl Fn(&TestCluster) -> bool) {
        for _ in 0..600 {
            if condition(self) {
                return;
            }
            self.run_for_ms(50);
        }
        let flows: Vec<usize> = (0..self.nodes.len()).map(|n| self.flows(n).len()).collect();
        for a in 0..self.nodes.len() {
            let (own_sessions, next_node_sessions) =
                (self.sessions(a), self.sessions((a + 1) % self.nodes.len()));
            let differing = own_sessions
                .iter()
                .filter(|s| !next_node_sessions.iter().any(|t| t.id == s.id && t.state == s.state));
            println!(
                "only at node {}: {:?}",
                a + 1,
                differing.map(|s| (s.id, s.state, s.owner)).collect::<Vec<_>>()
            );
        }
        panic!("never: {description}; flows {flows:?}");
    }
}

/// Applies the policy with these `[replication]` settings on all nodes.
pub(super) fn apply_replication_settings(cluster: &mut TestCluster, settings: &str) {
    for node in &mut cluster.nodes {
        let text = format!("{POLICY}[replication]\n{settings}\n");
        let file = tidegate_policy::check_committed_policy(&text, "test.toml").parsed_policy.unwrap();
        let compiled = Arc::new(tidegate_rules::compile(&file, 2, &mut node.names).unwrap());
        for worker in &mut node.workers {
            worker.engine.set_policy(compiled.clone());
        }
    }
}
