//! Connects a simulated node's replication shards to its peer links, and tracks the state of the peers. Plain
//! queues replace the daemon's threads and rings.

use super::plan::SessionSimPlan;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{PeerIndex, shard_for_flow_hash};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::splitmix::finalize as mix;
use tidegate_dataplane::table::TupleHasher;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::coordinator::{
    CoordinatorCommand, CoordinatorConfig, CoordinatorEvent, Departure, ReplicationCoordinator,
};
use tidegate_sync::replication::failure_detector::DetectorConfig;
use tidegate_sync::replication::frame::{FRAME_HEADER_BYTES, FrameKind, parse_header};
use tidegate_sync::replication::heartbeat::{
    AUTH_TAG_BYTES, Heartbeat, HeartbeatHeader, MAX_HEARTBEAT_PATHS, MAX_SENT_HEARTBEAT_BYTES, ReplayFilter,
};
use tidegate_sync::replication::{
    BatchReader, BatchReaderConfig, PeerNameTable, ReceiverFeedback, ShardChannel, ShardEvent, ShardMessage,
    ShardReplicator,
};

/// The stream number of the back channel, which carries acknowledgements.
pub(super) const FEEDBACK_STREAM: u16 = u16::MAX;
/// The capacity of a worker's inbox. Reading from peers pauses while any inbox is full.
pub(super) const INBOX_CAPACITY: usize = 64;

/// A worker's end of the replication rings.
pub(super) struct WorkerRings<'a> {
    pub(super) inbox: &'a mut VecDeque<ShardMessage>,
    pub(super) outbox: &'a mut VecDeque<(u64, Vec<u8>)>,
    pub(super) events: &'a mut Vec<ShardEvent>,
    pub(super) outbox_capacity: usize,
}

impl ShardChannel for WorkerRings<'_> {
    fn next_message(&mut self) -> Option<ShardMessage> {
        self.inbox.pop_front()
    }

    fn send_frame(&mut self, _peer: PeerIndex, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        if self.outbox.len() >= self.outbox_capacity {
            return Err(frame);
        }
        self.outbox.push_back((link, frame));
        Ok(())
    }

    fn emit_event(&mut self, event: ShardEvent) {
        self.events.push(event);
    }
}

/// A worker's replication shard and its queues.
pub(super) struct ShardQueues {
    pub(super) shard: ShardReplicator,
    pub(super) inbox: VecDeque<ShardMessage>,
    pub(super) outbox: VecDeque<(u64, Vec<u8>)>,
    pub(super) events: Vec<ShardEvent>,
}

/// The local state of a link to a peer.
pub(super) struct PeerLink {
    pub(super) link: u64,
    readers: Vec<BatchReader>,
    /// For each incomplete batch, by stream and number: the count of shards that have not yet applied it.
    unapplied_batches: BTreeMap<(u16, u64), usize>,
    /// Received frames that have not been decoded yet, each with its stream number.
    undecoded_frames: VecDeque<(u16, Vec<u8>)>,
    /// The shards that have no capacity for the peer's sessions.
    full_shards: BTreeSet<usize>,
}

/// The layer between a node's shards and its peers: the coordinator, the links and the heartbeats.
pub(super) struct PeerLinks {
    local: NodeIncarnation,
    pub(super) coordinator: ReplicationCoordinator,
    /// Takes the place of the coordinator once the node has announced its shutdown.
    pub(super) departure: Option<Departure>,
    pub(super) links: BTreeMap<u16, PeerLink>,
    /// Each peer's incarnation as of its latest link. It determines the key that authenticates heartbeats.
    pub(super) peer_incarnations: BTreeMap<u16, NodeIncarnation>,
    replay_filters: BTreeMap<NodeIncarnation, ReplayFilter>,
    heartbeat_seq: u64,
    learned_name_count: u32,
    hasher: TupleHasher,
    shards: u16,
    /// Frames waiting to be sent on the back channel, each with its link.
    pub(super) pending_feedback: Vec<(u64, Vec<u8>)>,
    /// Pending log lines about the resyncs that shards have requested.
    log_lines: Vec<String>,
    /// Set when ageing resumes after a pause. The reader clears it.
    pub(super) ageing_resumed: bool,
    pub(super) was_in_sync: bool,
    /// True if the node became in sync without reaching all members. It may then allocate NAT ports that its
    /// previous incarnation used.
    pub(super) synced_without_all_members: bool,
    /// The number of received records that were rejected, by reason.
    pub(super) rejected_records: BTreeMap<&'static str, u64>,
    /// Heartbeats that were malformed, failed authentication or were replays.
    pub(super) heartbeats_rejected: u64,
}

/// Returns the peer index for a node ID.
pub(super) fn peer_index(node: u16) -> PeerIndex {
    PeerIndex((node - 1) as u8)
}

impl PeerLinks {
    pub(super) fn new(
        local: NodeIncarnation,
        nodes: u16,
        failure_detector_config: DetectorConfig,
        hash_key: [u64; 2],
        shard_count: u16,
        now: Now,
    ) -> Self {
        let mut coordinator = ReplicationCoordinator::new(
            local,
            CoordinatorConfig { failure_detector_config, shard_count },
            now,
        );
        coordinator.set_members(&(1..=nodes).collect::<Vec<_>>(), now);
        PeerLinks {
            local,
            coordinator,
            departure: None,
            links: BTreeMap::new(),
            peer_incarnations: BTreeMap::new(),
            replay_filters: BTreeMap::new(),
            heartbeat_seq: 0,
            learned_name_count: 0,
            hasher: TupleHasher::new(hash_key),
            shards: shard_count,
            pending_feedback: Vec::new(),
            log_lines: Vec::new(),
            ageing_resumed: false,
            was_in_sync: false,
            synced_without_all_members: false,
            rejected_records: BTreeMap::new(),
            heartbeats_rejected: 0,
        }
    }

    /// Registers a new link, and notifies the shards and the coordinator.
    pub(super) fn on_link_up(
        &mut self,
        link_and_peer: (u64, NodeIncarnation),
        streams: u16,
        sender_uptime_ms: u64,
        shard_queues: &mut [ShardQueues],
        now: Now,
    ) {
        let (link, incarnation) = link_and_peer;
        let reader = |stream_index| {
            let (local_incarnation, local_shard_count) = (self.local, self.shards);
            let max_records_per_s = BatchReaderConfig::MAX_RECORDS_PER_S;
            BatchReader::new(BatchReaderConfig {
                sender: incarnation,
                local_incarnation,
                stream_index,
                local_shard_count,
                sender_uptime_ms,
                link_up_at: now,
                max_records_per_s,
            })
        };
        let peer_link = PeerLink {
            link,
            readers: (0..streams).map(reader).collect(),
            unapplied_batches: BTreeMap::new(),
            undecoded_frames: VecDeque::new(),
            full_shards: BTreeSet::new(),
        };
        self.links.insert(incarnation.node, peer_link);
        self.peer_incarnations.insert(incarnation.node, incarnation);
        let peer = peer_index(incarnation.node);
        for queues in shard_queues {
            queues.inbox.push_back(ShardMessage::LinkUp {
                peer,
                incarnation,
                link,
                streams,
                uptime_ms: sender_uptime_ms,
            });
        }
        self.coordinator.on_link_up(incarnation, link, now);
        self.coordinator.on_peer_uptime(incarnation, sender_uptime_ms, now);
    }

    /// Removes a link, and notifies the shards and the coordinator. Does nothing unless `link` is the current
    /// link to `node`.
    pub(super) fn on_link_down(&mut self, node: u16, link: u64, shard_queues: &mut [ShardQueues], now: Now) {
        if self.links.get(&node).is_none_or(|c| c.link != link) {
            return;
        }
        self.links.remove(&node);
        for queues in shard_queues {
            queues.inbox.push_back(ShardMessage::LinkDown { peer: peer_index(node), link });
        }
        self.coordinator.on_link_down(node, link, now);
    }

    /// Queues a frame received on `link` until the shards have capacity for it.
    pub(super) fn queue_frame(&mut self, link: u64, stream: u16, bytes: Vec<u8>) {
        if let Some(peer_link) = self.links.values_mut().find(|c| c.link == link) {
            peer_link.undecoded_frames.push_back((stream, bytes));
        }
    }

    /// Decodes queued frames while all shards have capacity. Appends the link, stream and byte count of each
    /// frame to `consumed`.
    ///
    /// # Errors
    /// Returns the peer's node ID and a description if the peer violated the protocol.
    pub(super) fn decode_queued_frames(
        &mut self,
        shard_queues: &mut [ShardQueues],
        names: &mut NameRegistry,
        now: Now,
        consumed: &mut Vec<(u64, u16, usize)>,
    ) -> Result<(), (u16, String)> {
        for node in self.links.keys().copied().collect::<Vec<_>>() {
            while shard_queues.iter().all(|p| p.inbox.len() < INBOX_CAPACITY) {
                let Some(peer_link) = self.links.get_mut(&node) else { break };
                let Some((stream, bytes)) = peer_link.undecoded_frames.pop_front() else { break };
                consumed.push((peer_link.link, stream, bytes.len()));
                self.decode_frame(node, stream, &bytes, shard_queues, names, now)
                    .map_err(|reason| (node, reason))?;
            }
        }
        Ok(())
    }

    fn decode_frame(
        &mut self,
        node: u16,
        stream: u16,
        bytes: &[u8],
        shard_queues: &mut [ShardQueues],
        names: &mut NameRegistry,
        now: Now,
    ) -> Result<(), String> {
        let (header, body) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>().ok_or("a short frame")?;
        let (kind, length) = parse_header(header).map_err(|e| e.to_string())?;
        if length != body.len() {
            return Err("a frame of another length".to_owned());
        }
        match kind {
            FrameKind::Feedback if stream == FEEDBACK_STREAM => {
                self.decode_feedback(node, body, shard_queues, now)
            }
            FrameKind::Batch => self.decode_batch(node, stream, body, shard_queues, names, now),
            FrameKind::Feedback => Err("an acknowledgement on a worker's stream".to_owned()),
        }
    }

    fn decode_batch(
        &mut self,
        node: u16,
        stream: u16,
        body: &[u8],
        shard_queues: &mut [ShardQueues],
        names: &mut NameRegistry,
        now: Now,
    ) -> Result<(), String> {
        let PeerLinks { links, hasher, shards, learned_name_count, rejected_records, .. } = self;
        let Some(peer_link) = links.get_mut(&node) else { return Ok(()) };
        let reader = peer_link.readers.get_mut(usize::from(stream)).ok_or("no such stream")?;
        let shard_index =
            |tuple: &Tuple| shard_for_flow_hash(hasher.hash(&tuple.key_and_forward_flag().0), *shards);
        let mut table = PeerNameTable { names, learned_name_count };
        let decoded = reader.decode_batch(body, now, &mut table, &shard_index).map_err(|e| e.to_string())?;
        for (reason, count) in
            tidegate_sync::replication::RejectReason::ALL.iter().zip(decoded.rejected_by_reason)
        {
            if count > 0 {
                *rejected_records.entry(reason.into_str()).or_default() += count;
            }
        }
        if decoded.has_new_names {
            let names = Arc::new(names.clone());
            shard_queues.iter_mut().for_each(|p| p.inbox.push_back(ShardMessage::SetNames(names.clone())));
        }
        let (link, number, peer) = (peer_link.link, decoded.batch_number, peer_index(node));
        let sent_at = decoded.sent_at;
        peer_link.unapplied_batches.insert((stream, number), shard_queues.len());
        for (queues, items) in shard_queues.iter_mut().zip(decoded.items_by_shard) {
            queues.inbox.push_back(ShardMessage::Items { peer, link, stream, number, sent_at, items });
        }
        Ok(())
    }

    fn decode_feedback(
        &mut self,
        node: u16,
        body: &[u8],
        shard_queues: &mut [ShardQueues],
        now: Now,
    ) -> Result<(), String> {
        let Some(link) = self.links.get(&node).map(|c| c.link) else { return Ok(()) };
        let peer = peer_index(node);
        match ReceiverFeedback::decode(body).map_err(|e| e.to_string())? {
            ReceiverFeedback::Ack { stream, number } => {
                let queues =
                    shard_queues.get_mut(usize::from(stream)).ok_or("an acknowledgement of no stream")?;
                queues.inbox.push_back(ShardMessage::Acked { peer, link, number, received_at: now });
            }
            feedback @ (ReceiverFeedback::TableFull | ReceiverFeedback::CapacityRestored) => {
                let is_full = feedback == ReceiverFeedback::TableFull;
                shard_queues
                    .iter_mut()
                    .for_each(|p| p.inbox.push_back(ShardMessage::PeerTableFull { peer, link, is_full }));
                self.coordinator.set_peer_has_capacity(node, !is_full);
            }
            ReceiverFeedback::ResyncRequest { reason } => {
                self.coordinator.on_resync_request(node, reason, now)
            }
        }
        Ok(())
    }

    fn send_feedback(&mut self, node: u16, feedback: ReceiverFeedback) {
        if let Some(peer_link) = self.links.get(&node) {
            self.pending_feedback.push((peer_link.link, feedback.to_frame()));
        }
    }

    /// Processes the pending notifications from all shards.
    pub(super) fn process_shard_events(&mut self, shard_queues: &mut [ShardQueues], now: Now) {
        for (shard, queues) in shard_queues.iter_mut().enumerate() {
            for event in std::mem::take(&mut queues.events) {
                self.on_shard_event(shard, event, now);
            }
        }
    }

    fn on_shard_event(&mut self, shard: usize, event: ShardEvent, now: Now) {
        let linked_node = |peer_links: &Self, peer: PeerIndex, link: u64| {
            let node = u16::from(peer.0) + 1;
            peer_links.links.get(&node).filter(|c| c.link == link).map(|_| node)
        };
        match event {
            ShardEvent::BatchApplied { peer, link, stream, number } => {
                let Some(node) = linked_node(self, peer, link) else { return };
                let Some(peer_link) = self.links.get_mut(&node) else { return };
                if let Some(remaining) = peer_link.unapplied_batches.get_mut(&(stream, number)) {
                    *remaining -= 1;
                    if *remaining == 0 {
                        peer_link.unapplied_batches.remove(&(stream, number));
                        self.send_feedback(node, ReceiverFeedback::Ack { stream, number });
                    }
                }
            }
            ShardEvent::ResyncApplied { peer, link, number, .. } => {
                if let Some(node) = linked_node(self, peer, link) {
                    self.coordinator.on_resync_applied(shard as u16, node, link, number, now);
                }
            }
            ShardEvent::ResyncProgress { peer, link, sessions } => {
                if let Some(node) = linked_node(self, peer, link) {
                    self.coordinator.on_resync_progress(shard as u16, node, sessions, now);
                }
            }
            ShardEvent::ResyncAcked { peer, link, number } => {
                if let Some(node) = linked_node(self, peer, link) {
                    self.coordinator.on_resync_acked(node, number);
                }
            }
            ShardEvent::ResyncNeeded { peer, link, reason, last_resync_number } => {
                let Some(node) = linked_node(self, peer, link) else { return };
                self.log_lines.push(format!("worker {shard} wants a resync with node {node}: {reason:?}"));
                match reason.requires_request_to_peer() {
                    true => self.send_feedback(node, ReceiverFeedback::ResyncRequest { reason }),
                    false => self.coordinator.schedule_resync(node, last_resync_number, now),
                }
            }
            ShardEvent::TableFull { peer, link } => self.set_shard_capacity(shard, peer, link, false, now),
            ShardEvent::CapacityRestored { peer, link } => {
                self.set_shard_capacity(shard, peer, link, true, now)
            }
            ShardEvent::Stalled { .. } => self.coordinator.on_worker_stall(now),
        }
    }

    fn set_shard_capacity(&mut self, shard: usize, peer: PeerIndex, link: u64, has_capacity: bool, now: Now) {
        let node = u16::from(peer.0) + 1;
        let Some(peer_link) = self.links.get_mut(&node).filter(|c| c.link == link) else { return };
        let was_empty = peer_link.full_shards.is_empty();
        if has_capacity {
            peer_link.full_shards.remove(&shard);
        } else {
            peer_link.full_shards.insert(shard);
        }
        let is_empty = peer_link.full_shards.is_empty();
        self.coordinator.set_shard_capacity_for_node(shard as u16, node, has_capacity, now);
        if was_empty != is_empty {
            self.send_feedback(
                node,
                if is_empty { ReceiverFeedback::CapacityRestored } else { ReceiverFeedback::TableFull },
            );
        }
    }

    /// Returns true if this node is the active node, which in this simulation is the first in-sync node in
    /// its view.
    pub(super) fn is_active_node(&self) -> bool {
        self.coordinator.cluster_view().in_sync_nodes().first() == Some(&self.local)
    }

    /// Executes the coordinator's pending orders and returns the resulting log lines.
    pub(super) fn execute_commands(&mut self, shard_queues: &mut [ShardQueues]) -> Vec<String> {
        let mut log_lines = std::mem::take(&mut self.log_lines);
        while let Some(command) = self.coordinator.poll_command() {
            let mut broadcast = |message: &dyn Fn() -> ShardMessage| {
                shard_queues.iter_mut().for_each(|p| p.inbox.push_back(message()));
            };
            match command {
                CoordinatorCommand::SetView(view) => {
                    log_lines.push(format!(
                        "sees {:?} in sync, {:?} alive",
                        view.in_sync_nodes(),
                        view.alive_nodes()
                    ));
                    broadcast(&|| ShardMessage::SetView(view.clone()));
                    // Only the message that follows the first view has an effect. Repeats are idempotent.
                    broadcast(&|| {
                        ShardMessage::SetNatPorts(SessionSimPlan::nat_port_blocks(view.local_node.node))
                    });
                }
                CoordinatorCommand::PeerDied { incarnation } => {
                    broadcast(&|| ShardMessage::PeerDied { peer: peer_index(incarnation.node), incarnation })
                }
                CoordinatorCommand::StartResync { node, number } => {
                    log_lines.push(format!("sends all to node {node}, resync {number}"));
                    broadcast(&|| ShardMessage::StartResync { peer: peer_index(node), number });
                }
                CoordinatorCommand::RequestResync { node, reason } => {
                    log_lines.push(format!("asks node {node} for all, {reason:?}"));
                    self.send_feedback(node, ReceiverFeedback::ResyncRequest { reason });
                }
                CoordinatorCommand::ResumeAgeing => {
                    self.ageing_resumed = true;
                    log_lines.push("lets sessions age".to_owned());
                    broadcast(&|| ShardMessage::ResumeAgeing);
                }
                CoordinatorCommand::ConfirmPolicy { confirmed_at } => {
                    broadcast(&|| ShardMessage::ConfirmPolicy(confirmed_at))
                }
                CoordinatorCommand::LogEvent(event) => {
                    let is_in_sync = event == CoordinatorEvent::InSync;
                    self.was_in_sync |= is_in_sync;
                    self.synced_without_all_members |=
                        is_in_sync && self.coordinator.cluster_view().has_unreachable_members;
                    log_lines.push(event.to_string());
                }
            }
        }
        log_lines
    }

    /// Builds a heartbeat for the peer `to`, authenticated with their shared key.
    pub(super) fn build_heartbeat(&mut self, to: NodeIncarnation, now: Now) -> Vec<u8> {
        self.heartbeat_seq += 1;
        let mut heartbeat = Heartbeat { workers_ok: true, ..Heartbeat::new(self.local) };
        self.coordinator.fill_heartbeat(&mut heartbeat, now);
        if self.departure.is_some() {
            (heartbeat.workers_ok, heartbeat.in_sync) = (false, false);
        }
        let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
        let path_index = (self.heartbeat_seq % MAX_HEARTBEAT_PATHS as u64 % 2) as u8;
        let length = heartbeat
            .encode(HeartbeatHeader { path_index, key_id: 0, sequence: self.heartbeat_seq }, &mut bytes);
        let mut bytes = bytes[..length].to_vec();
        let tag = auth_tag(self.local, to, &bytes[..length - AUTH_TAG_BYTES]);
        bytes[length - AUTH_TAG_BYTES..].copy_from_slice(&tag);
        bytes
    }

    /// Processes a received heartbeat. Ignores it if it fails authentication or is a replay.
    pub(super) fn on_heartbeat(&mut self, bytes: &[u8], now: Now) {
        self.heartbeats_rejected += 1;
        let Ok((node, header)) = Heartbeat::parse_header(bytes) else { return };
        let Some(incarnation) = self.peer_incarnations.get(&node).copied() else { return };
        let (content, received_tag) = bytes.split_at(bytes.len() - AUTH_TAG_BYTES);
        let Ok(heartbeat) = Heartbeat::decode(bytes) else { return };
        if heartbeat.sender != incarnation || received_tag != auth_tag(incarnation, self.local, content) {
            return;
        }
        if self.replay_filters.entry(incarnation).or_default().accept_and_count_skipped(header).is_some() {
            self.heartbeats_rejected -= 1;
            match &mut self.departure {
                Some(departure) => departure.on_heartbeat(&heartbeat),
                None => self.coordinator.on_heartbeat(&heartbeat, now),
            }
        }
    }
}

/// Computes a simulated message authentication code over `content`, keyed by both incarnations.
fn auth_tag(from: NodeIncarnation, to: NodeIncarnation, content: &[u8]) -> [u8; AUTH_TAG_BYTES] {
    let key = |b: NodeIncarnation| u64::from(b.node) << 32 | u64::from(b.incarnation);
    let sum = content.iter().fold(mix(key(from)) ^ mix(!key(to)), |sum, byte| mix(sum ^ u64::from(*byte)));
    let mut tag = [0; AUTH_TAG_BYTES];
    tag[..8].copy_from_slice(&sum.to_le_bytes());
    tag[8..].copy_from_slice(&mix(sum).to_le_bytes());
    tag
}
