//! Connects a simulated node's replication shards to its peer links, and tracks the state of the peers. Plain
//! queues replace the daemon's threads and rings.

use super::plan::SessionSimPlan;
use crate::rng::mix;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{Peer, shard_of};
use tidegate_dataplane::names::Names;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::table::TupleHasher;
use tidegate_dataplane::time::Now;
use tidegate_sync::format::Format;
use tidegate_sync::replication::coordinator::{
    Coordinator, CoordinatorConfig, CoordinatorEvent, CoordinatorOrder,
};
use tidegate_sync::replication::detect::DetectConfig;
use tidegate_sync::replication::frame::{ENVELOPE_BYTES, FrameKind, read_envelope};
use tidegate_sync::replication::heartbeat::{
    HEARTBEAT_BYTES_MAX, Heartbeat, HeartbeatCover, Newest, PATHS_MAX, SEAL_BYTES,
};
use tidegate_sync::replication::{
    Back, BatchReader, BatchReaderConfig, PeerNames, ResyncWhy, Shard, ShardNews, ShardWire, ToShard,
};

/// The stream number of the back channel, which carries acknowledgements.
pub(super) const BACK: u16 = u16::MAX;
/// The capacity of a worker's inbox. Reading from peers pauses while any inbox is full.
pub(super) const INBOX: usize = 64;

/// A worker's end of the replication rings.
pub(super) struct Rings<'a> {
    pub(super) inbox: &'a mut VecDeque<ToShard>,
    pub(super) out: &'a mut VecDeque<(u64, Vec<u8>)>,
    pub(super) news: &'a mut Vec<ShardNews>,
    pub(super) room: usize,
}

impl ShardWire for Rings<'_> {
    fn next(&mut self) -> Option<ToShard> {
        self.inbox.pop_front()
    }

    fn send(&mut self, _peer: Peer, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        if self.out.len() >= self.room {
            return Err(frame);
        }
        self.out.push_back((link, frame));
        Ok(())
    }

    fn tell(&mut self, news: ShardNews) {
        self.news.push(news);
    }
}

/// A worker's replication shard and its queues.
pub(super) struct Post {
    pub(super) shard: Shard,
    pub(super) inbox: VecDeque<ToShard>,
    pub(super) out: VecDeque<(u64, Vec<u8>)>,
    pub(super) news: Vec<ShardNews>,
}

/// The local state of a link to a peer.
pub(super) struct Connected {
    pub(super) link: u64,
    readers: Vec<BatchReader>,
    /// For each incomplete batch, by stream and number: the count of shards that have not yet applied it.
    open: BTreeMap<(u16, u64), usize>,
    /// Received frames that have not been decoded yet, each with its stream number.
    unread: VecDeque<(u16, Vec<u8>)>,
    /// The shards that have no capacity for the peer's sessions.
    no_room: BTreeSet<usize>,
}

/// The layer between a node's shards and its peers: the coordinator, the links and the heartbeats.
pub(super) struct SimExchange {
    me: Boot,
    pub(super) coordinator: Coordinator,
    pub(super) links: BTreeMap<u16, Connected>,
    /// Each peer's incarnation as of its latest link. It determines the key that authenticates heartbeats.
    pub(super) known: BTreeMap<u16, Boot>,
    newest: BTreeMap<Boot, Newest>,
    sequence: u64,
    learned: u32,
    hasher: TupleHasher,
    shards: u16,
    /// Frames waiting to be sent on the back channel, each with its link.
    pub(super) back: Vec<(u64, Vec<u8>)>,
    /// Pending log lines about the resyncs that shards have requested.
    said: Vec<String>,
    /// Set when ageing resumes after a pause. The reader clears it.
    pub(super) resumed: bool,
    /// True if the node became in sync without reaching all members. It may then allocate NAT ports that its
    /// previous incarnation used.
    pub(super) is_blind: bool,
    /// The number of received records that were rejected, by reason.
    pub(super) doubts: BTreeMap<&'static str, u64>,
    /// Heartbeats that were malformed, failed authentication or were replays.
    pub(super) heartbeats_refused: u64,
}

/// Returns the peer index for a node ID.
pub(super) fn peer_of(node: u16) -> Peer {
    Peer((node - 1) as u8)
}

impl SimExchange {
    pub(super) fn new(
        me: Boot,
        nodes: u16,
        detect: DetectConfig,
        hash_key: [u64; 2],
        shards: u16,
        now: Now,
    ) -> Self {
        let mut coordinator = Coordinator::new(me, CoordinatorConfig { detect, shards }, now);
        coordinator.set_members(&(1..=nodes).collect::<Vec<_>>(), now);
        SimExchange {
            me,
            coordinator,
            links: BTreeMap::new(),
            known: BTreeMap::new(),
            newest: BTreeMap::new(),
            sequence: 0,
            learned: 0,
            hasher: TupleHasher::new(hash_key),
            shards,
            back: Vec::new(),
            said: Vec::new(),
            resumed: false,
            is_blind: false,
            doubts: BTreeMap::new(),
            heartbeats_refused: 0,
        }
    }

    /// Registers a new link, and notifies the shards and the coordinator.
    pub(super) fn up(
        &mut self,
        connected: (u64, Boot),
        streams: u16,
        uptime_ms: u64,
        posts: &mut [Post],
        now: Now,
    ) {
        let (link, it) = connected;
        let reader = |stream| {
            let (me, shards) = (self.me, self.shards);
            let records_per_s_max = BatchReaderConfig::RECORDS_PER_S_MAX;
            BatchReader::new(BatchReaderConfig {
                sender: it,
                me,
                stream,
                shards,
                uptime_ms,
                up_at: now,
                records_per_s_max,
            })
        };
        let connected = Connected {
            link,
            readers: (0..streams).map(reader).collect(),
            open: BTreeMap::new(),
            unread: VecDeque::new(),
            no_room: BTreeSet::new(),
        };
        self.links.insert(it.node, connected);
        self.known.insert(it.node, it);
        let peer = peer_of(it.node);
        for post in posts {
            post.inbox.push_back(ToShard::Up { peer, it, link, streams, uptime_ms });
        }
        self.coordinator.link_up(it, link, now);
    }

    /// Removes a link, and notifies the shards and the coordinator. Does nothing unless `link` is the current
    /// link to `node`.
    pub(super) fn down(&mut self, node: u16, link: u64, posts: &mut [Post], now: Now) {
        if self.links.get(&node).is_none_or(|c| c.link != link) {
            return;
        }
        self.links.remove(&node);
        for post in posts {
            post.inbox.push_back(ToShard::Down { peer: peer_of(node), link });
        }
        self.coordinator.link_down(node, link, now);
    }

    /// Queues a frame received on `link` until the shards have capacity for it.
    pub(super) fn came(&mut self, link: u64, stream: u16, bytes: Vec<u8>) {
        if let Some(connected) = self.links.values_mut().find(|c| c.link == link) {
            connected.unread.push_back((stream, bytes));
        }
    }

    /// Decodes queued frames while all shards have capacity. Appends the link, stream and byte count of each
    /// frame to `done`.
    ///
    /// # Errors
    /// Returns the peer's node ID and a description if the peer violated the protocol.
    pub(super) fn read(
        &mut self,
        posts: &mut [Post],
        names: &mut Names,
        now: Now,
        done: &mut Vec<(u64, u16, usize)>,
    ) -> Result<(), (u16, String)> {
        for node in self.links.keys().copied().collect::<Vec<_>>() {
            while posts.iter().all(|p| p.inbox.len() < INBOX) {
                let Some(connected) = self.links.get_mut(&node) else { break };
                let Some((stream, bytes)) = connected.unread.pop_front() else { break };
                done.push((connected.link, stream, bytes.len()));
                self.read_one(node, stream, &bytes, posts, names, now).map_err(|why| (node, why))?;
            }
        }
        Ok(())
    }

    fn read_one(
        &mut self,
        node: u16,
        stream: u16,
        bytes: &[u8],
        posts: &mut [Post],
        names: &mut Names,
        now: Now,
    ) -> Result<(), String> {
        let (envelope, body) = bytes.split_first_chunk::<ENVELOPE_BYTES>().ok_or("a short frame")?;
        let (kind, length) = read_envelope(envelope).map_err(|e| e.to_string())?;
        if length != body.len() {
            return Err("a frame of another length".to_owned());
        }
        match kind {
            FrameKind::Back if stream == BACK => self.read_back(node, body, posts, now),
            FrameKind::Batch => self.read_batch(node, stream, body, posts, names, now),
            FrameKind::Back => Err("an acknowledgement on a worker's stream".to_owned()),
        }
    }

    fn read_batch(
        &mut self,
        node: u16,
        stream: u16,
        body: &[u8],
        posts: &mut [Post],
        names: &mut Names,
        now: Now,
    ) -> Result<(), String> {
        let SimExchange { links, hasher, shards, learned, doubts, .. } = self;
        let Some(connected) = links.get_mut(&node) else { return Ok(()) };
        let reader = connected.readers.get_mut(usize::from(stream)).ok_or("no such stream")?;
        let shard = |tuple: &Tuple| shard_of(hasher.hash(&tuple.canonical().0), *shards);
        let mut table = PeerNames { names, learned };
        let decoded = reader.read(body, now, &mut table, &shard).map_err(|e| e.to_string())?;
        for (doubt, count) in tidegate_sync::replication::Doubt::ALL.iter().zip(decoded.refused) {
            if count > 0 {
                *doubts.entry(doubt.name()).or_default() += count;
            }
        }
        if decoded.learned {
            let names = Arc::new(names.clone());
            posts.iter_mut().for_each(|p| p.inbox.push_back(ToShard::Names(names.clone())));
        }
        let (link, number, peer) = (connected.link, decoded.number, peer_of(node));
        let sent_at = decoded.sent_at;
        connected.open.insert((stream, number), posts.len());
        for (post, items) in posts.iter_mut().zip(decoded.shards) {
            post.inbox.push_back(ToShard::Items { peer, link, stream, number, sent_at, items });
        }
        Ok(())
    }

    fn read_back(&mut self, node: u16, body: &[u8], posts: &mut [Post], now: Now) -> Result<(), String> {
        let Some(link) = self.links.get(&node).map(|c| c.link) else { return Ok(()) };
        let peer = peer_of(node);
        match Back::read(body).map_err(|e| e.to_string())? {
            Back::Ack { stream, number } => {
                let post = posts.get_mut(usize::from(stream)).ok_or("an acknowledgement of no stream")?;
                post.inbox.push_back(ToShard::Acked { peer, link, number, at: now });
            }
            back @ (Back::NoRoom | Back::Room) => {
                let full = back == Back::NoRoom;
                posts.iter_mut().for_each(|p| p.inbox.push_back(ToShard::Full { peer, link, full }));
                self.coordinator.peer_room(node, !full);
            }
            Back::Wants { .. } => self.coordinator.peer_wants(node, now),
        }
        Ok(())
    }

    fn send_back(&mut self, node: u16, back: Back) {
        if let Some(connected) = self.links.get(&node) {
            self.back.push((connected.link, back.frame()));
        }
    }

    /// Processes the pending notifications from all shards.
    pub(super) fn news(&mut self, posts: &mut [Post], now: Now) {
        for (shard, post) in posts.iter_mut().enumerate() {
            for news in std::mem::take(&mut post.news) {
                self.one_news(shard, news, now);
            }
        }
    }

    fn one_news(&mut self, shard: usize, news: ShardNews, now: Now) {
        let present = |exchange: &Self, peer: Peer, link: u64| {
            let node = u16::from(peer.0) + 1;
            exchange.links.get(&node).filter(|c| c.link == link).map(|_| node)
        };
        match news {
            ShardNews::Applied { peer, link, stream, number } => {
                let Some(node) = present(self, peer, link) else { return };
                let Some(connected) = self.links.get_mut(&node) else { return };
                if let Some(left) = connected.open.get_mut(&(stream, number)) {
                    *left -= 1;
                    if *left == 0 {
                        connected.open.remove(&(stream, number));
                        self.send_back(node, Back::Ack { stream, number });
                    }
                }
            }
            ShardNews::ResyncApplied { peer, link, number, .. } => {
                if let Some(node) = present(self, peer, link) {
                    self.coordinator.resync_applied(shard as u16, node, link, number, now);
                }
            }
            ShardNews::ResyncSent { .. } => {}
            ShardNews::WantsResync { peer, link, why, since } => {
                let Some(node) = present(self, peer, link) else { return };
                self.said.push(format!("worker {shard} wants a resync with node {node}: {why:?}"));
                match why.asks_peer() {
                    true => self.send_back(node, Back::Wants { why }),
                    false => self.coordinator.resync_to(node, since, now),
                }
            }
            ShardNews::NoRoom { peer, link } => self.room(shard, peer, link, false, now),
            ShardNews::Room { peer, link } => self.room(shard, peer, link, true, now),
            ShardNews::Paused { .. } => self.coordinator.worker_paused(now),
        }
    }

    fn room(&mut self, shard: usize, peer: Peer, link: u64, room: bool, now: Now) {
        let node = u16::from(peer.0) + 1;
        let Some(connected) = self.links.get_mut(&node).filter(|c| c.link == link) else { return };
        let was_empty = connected.no_room.is_empty();
        if room {
            connected.no_room.remove(&shard);
        } else {
            connected.no_room.insert(shard);
        }
        let is_empty = connected.no_room.is_empty();
        self.coordinator.room(shard as u16, node, room, now);
        if was_empty != is_empty {
            self.send_back(node, if is_empty { Back::Room } else { Back::NoRoom });
        }
    }

    /// Returns true if this node is the active node, which in this simulation is the first in-sync node in
    /// its view.
    pub(super) fn is_first(&self) -> bool {
        self.coordinator.view().in_sync().first() == Some(&self.me)
    }

    /// Executes the coordinator's pending orders and returns the resulting log lines.
    pub(super) fn orders(&mut self, posts: &mut [Post]) -> Vec<String> {
        let mut said = std::mem::take(&mut self.said);
        while let Some(order) = self.coordinator.poll_order() {
            let mut all = |message: &dyn Fn() -> ToShard| {
                posts.iter_mut().for_each(|p| p.inbox.push_back(message()));
            };
            match order {
                CoordinatorOrder::View(view) => {
                    said.push(format!("sees {:?} in sync, {:?} alive", view.in_sync(), view.alive()));
                    all(&|| ToShard::View(view.clone()));
                    // Only the message that follows the first view has an effect. Repeats are idempotent.
                    all(&|| ToShard::NatPorts(SessionSimPlan::ports(view.me.node)));
                }
                CoordinatorOrder::Died { it } => all(&|| ToShard::Died { peer: peer_of(it.node), it }),
                CoordinatorOrder::Resync { node, number } => {
                    said.push(format!("sends all to node {node}, resync {number}"));
                    all(&|| ToShard::Resync { peer: peer_of(node), number });
                }
                CoordinatorOrder::AskResync { node, why } => {
                    said.push(format!("asks node {node} for all, {why:?}"));
                    self.send_back(node, Back::Wants { why: ResyncWhy::Operator });
                }
                CoordinatorOrder::Resume => {
                    self.resumed = true;
                    said.push("lets sessions age".to_owned());
                    all(&|| ToShard::Resume);
                }
                CoordinatorOrder::PolicyInForce { at } => all(&|| ToShard::PolicyInForce(at)),
                CoordinatorOrder::Event(event) => {
                    let is_in_sync = event == CoordinatorEvent::InSync;
                    self.is_blind |= is_in_sync && self.coordinator.view().lacks_members;
                    said.push(event.to_string());
                }
            }
        }
        said
    }

    /// Builds a heartbeat for the peer `to`, authenticated with their shared key.
    pub(super) fn heartbeat(&mut self, to: Boot, now: Now) -> Vec<u8> {
        self.sequence += 1;
        let mut beat = Heartbeat { workers_ok: true, ..Heartbeat::of(self.me) };
        self.coordinator.say(&mut beat, now);
        let mut bytes = [0; HEARTBEAT_BYTES_MAX];
        let path = (self.sequence % PATHS_MAX as u64 % 2) as u8;
        let length =
            beat.write(HeartbeatCover { path, key: 0, sequence: self.sequence }, Format::NEWEST, &mut bytes);
        let mut bytes = bytes[..length].to_vec();
        let seal = seal(self.me, to, &bytes[..length - SEAL_BYTES]);
        bytes[length - SEAL_BYTES..].copy_from_slice(&seal);
        bytes
    }

    /// Processes a received heartbeat. Ignores it if it fails authentication or is a replay.
    pub(super) fn heard(&mut self, bytes: &[u8], now: Now) {
        self.heartbeats_refused += 1;
        let Ok((node, cover)) = Heartbeat::cover(bytes) else { return };
        let Some(it) = self.known.get(&node).copied() else { return };
        let (content, theirs) = bytes.split_at(bytes.len() - SEAL_BYTES);
        let Ok(beat) = Heartbeat::read(bytes) else { return };
        if beat.from != it || theirs != seal(it, self.me, content) {
            return;
        }
        if self.newest.entry(it).or_default().admit(cover).is_some() {
            self.heartbeats_refused -= 1;
            self.coordinator.heard(&beat, now);
        }
    }
}

/// Computes a simulated message authentication code over `content`, keyed by both incarnations.
fn seal(from: Boot, to: Boot, content: &[u8]) -> [u8; SEAL_BYTES] {
    let key = |b: Boot| u64::from(b.node) << 32 | u64::from(b.boot);
    let sum = content.iter().fold(mix(key(from)) ^ mix(!key(to)), |sum, byte| mix(sum ^ u64::from(*byte)));
    let mut out = [0; SEAL_BYTES];
    out[..8].copy_from_slice(&sum.to_le_bytes());
    out[8..].copy_from_slice(&mix(sum).to_le_bytes());
    out
}
