//! Test support: members that run the replication exchange, and record the received data and their
//! coordinators' views.

use super::*;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::mpsc;
use tidegate_dataplane::session::owner::{Boot, ClusterView};
use tidegate_dataplane::time::{Now, Started};
use tidegate_sync::replication::coordinator::{Coordinator, CoordinatorConfig, CoordinatorOrder};
use tidegate_sync::replication::detect::DetectConfig;
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_sync_net::clock::since_boot;
use tidegate_sync_net::replicate::{
    Exchange, ExchangeConfig, ExchangeHealth, HeartbeatHandler, Intake, Intakes, LinkObserver, PeerLink,
    PeerTraffic, Wiring,
};

/// The observations recorded for one node.
#[derive(Default)]
pub struct SeenOfNode {
    /// Link events in order, as (`up` or `down`, node, link number).
    pub events: Vec<(&'static str, u16, u64)>,
    /// The current link to each peer.
    pub links: BTreeMap<u16, Arc<PeerLink>>,
    /// The received batches in order, keyed by node and stream.
    pub batches: BTreeMap<(u16, u16), Vec<Bytes>>,
    /// The messages received on the back channel, keyed by node.
    pub backs: BTreeMap<u16, Vec<Bytes>>,
    /// The nodes whose batches are currently not read.
    pub shut: Vec<u16>,
    pub view: Option<Arc<ClusterView>>,
    pub died: Vec<Boot>,
    pub heard: Vec<Heartbeat>,
    /// How often the node detected that it had been paused.
    pub pauses: u64,
}

pub type ShownNode = Arc<Mutex<SeenOfNode>>;

enum LinkNews {
    Up(Boot, u64),
    Down(u16, u64),
}

struct TestHub {
    shown: ShownNode,
    news: mpsc::Sender<LinkNews>,
}

impl LinkObserver for TestHub {
    fn up(&self, link: PeerLink) -> Option<Intakes> {
        let (node, number) = (link.it.node, link.number);
        let streams = (0..link.streams).map(|stream| -> Box<dyn Intake> {
            Box::new(BatchSink { shown: self.shown.clone(), node, stream: Some(stream) })
        });
        let streams = streams.collect();
        let back = Box::new(BatchSink { shown: self.shown.clone(), node, stream: None });
        let _ = self.news.send(LinkNews::Up(link.it, number));
        let mut seen = self.shown.lock().unwrap();
        seen.events.push(("up", node, number));
        seen.links.insert(node, Arc::new(link));
        Some(Intakes { streams, back })
    }

    fn down(&self, node: u16, link: u64) {
        let _ = self.news.send(LinkNews::Down(node, link));
        let mut seen = self.shown.lock().unwrap();
        seen.events.push(("down", node, link));
        seen.links.remove(&node);
    }
}

struct BatchSink {
    shown: ShownNode,
    node: u16,
    stream: Option<u16>,
}

impl Intake for BatchSink {
    fn take(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if &batch[..] == b"nonsense" {
                return Err("a batch of nonsense".to_owned());
            }
            while self.stream.is_some() && self.shown.lock().unwrap().shut.contains(&self.node) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let mut seen = self.shown.lock().unwrap();
            match self.stream {
                Some(stream) => seen.batches.entry((self.node, stream)).or_default().push(batch),
                None => seen.backs.entry(self.node).or_default().push(batch),
            }
            Ok(())
        })
    }
}

struct Ticker {
    coordinator: Coordinator,
    news: mpsc::Receiver<LinkNews>,
    shown: ShownNode,
}

impl HeartbeatHandler for Ticker {
    fn heard(&mut self, it: &Heartbeat, now: Now) {
        self.coordinator.heard(it, now);
        let mut seen = self.shown.lock().unwrap();
        if seen.heard.len() < 1_000 {
            seen.heard.push(it.clone());
        }
    }

    fn tick(&mut self, now: Now) {
        while let Ok(news) = self.news.try_recv() {
            match news {
                LinkNews::Up(it, link) => self.coordinator.link_up(it, link, now),
                LinkNews::Down(node, link) => self.coordinator.link_down(node, link, now),
            }
        }
        self.coordinator.tick(now);
        let mut seen = self.shown.lock().unwrap();
        seen.pauses = self.coordinator.status(now).pauses;
        while let Some(order) = self.coordinator.poll_order() {
            match order {
                CoordinatorOrder::View(view) => seen.view = Some(view),
                CoordinatorOrder::Died { it } => seen.died.push(it),
                _ => {}
            }
        }
    }

    fn say(&mut self, into: &mut Heartbeat, now: Now) {
        self.coordinator.set_local(true, 1, 2, 3);
        self.coordinator.say(into, now);
    }

    fn interval_ms(&self) -> u32 {
        self.coordinator.interval_ms()
    }
}

/// A test's handle to a node's exchange.
pub struct Exchanging {
    pub exchange: Option<Exchange>,
    pub shown: ShownNode,
}

/// The number of replication streams per firewall node. A witness has none.
pub const STREAMS: u16 = 2;

/// Starts a node's exchange as incarnation `boot`, in a cluster of the nodes 1 to `nodes`.
pub fn exchanging(node: &TestNode, boot: u32, nodes: u16) -> Exchanging {
    exchanging_by(since_boot, node, boot, nodes)
}

/// Like `exchanging`, but with the given clock.
pub fn exchanging_by(clock: fn() -> Duration, node: &TestNode, boot: u32, nodes: u16) -> Exchanging {
    let (shown, (news, heard)) = (ShownNode::default(), mpsc::channel());
    let me = Boot { node: u16::try_from(node.id().0).unwrap(), boot };
    // Use a detection time of one second, so that a slow machine does not cause false deaths.
    let detect = DetectConfig { interval_ms: 50, misses: 20 };
    let mut coordinator = Coordinator::new(me, CoordinatorConfig { detect, shards: 1 }, Now(0));
    coordinator.set_members(&(1..=nodes).collect::<Vec<_>>(), Now(0));
    let heart = Box::new(Ticker { coordinator, news: heard, shown: shown.clone() });
    let links = Arc::new(TestHub { shown: shown.clone(), news });
    let streams = if node.cluster().role() == Role::Witness { 0 } else { STREAMS };
    let config = ExchangeConfig { boot, streams, started: Started::now(clock), thread: "heart".to_owned() };
    let exchange = node.run(async { node.cluster().exchange(config, Wiring { links, heart }) }).unwrap();
    Exchanging { exchange: Some(exchange), shown }
}

impl Exchanging {
    pub fn look<T>(&self, look: impl FnOnce(&mut SeenOfNode) -> T) -> T {
        look(&mut self.shown.lock().unwrap())
    }

    /// Waits for a link to `node`, and returns the link number.
    pub fn linked(&self, node: u16) -> u64 {
        until(&format!("a link to node {node}"), || self.look(|s| s.links.contains_key(&node)));
        self.look(|s| s.links[&node].number)
    }

    /// Queues the batches for sending, and gives up when the queue stays full for longer than `patience`.
    /// Returns the number of batches queued.
    pub fn offer(&self, node: u16, stream: u16, batches: &[Vec<u8>], patience: Duration) -> usize {
        let link = self.look(|s| s.links[&node].clone());
        let mut last = Instant::now();
        for (at, batch) in batches.iter().enumerate() {
            let mut batch = batch.clone();
            while let Err(back) = link.senders[usize::from(stream)].send(batch) {
                if last.elapsed() > patience {
                    return at;
                }
                batch = back;
                std::thread::sleep(Duration::from_millis(1));
            }
            last = Instant::now();
        }
        batches.len()
    }

    pub fn received(&self, node: u16, stream: u16) -> usize {
        self.look(|s| s.batches.get(&(node, stream)).map_or(0, Vec::len))
    }

    pub fn health(&self) -> ExchangeHealth {
        self.exchange.as_ref().expect("it runs").health()
    }

    pub fn peer(&self, node: u16) -> PeerTraffic {
        let health = self.health();
        health.peers.into_iter().find(|p| p.node == node).expect("a known peer")
    }

    /// Returns the (node, incarnation) pairs that are alive in this node's view.
    pub fn alive(&self) -> Vec<(u16, u32)> {
        self.look(|s| {
            s.view.as_ref().map_or(Vec::new(), |v| v.alive().iter().map(|b| (b.node, b.boot)).collect())
        })
    }

    pub fn see(&self, boots: &[(u16, u32)]) {
        until(&format!("a view with {boots:?}"), || self.alive() == boots);
    }
}

/// Returns `count` batches of `length` bytes, each of which starts with its number.
pub fn batches(count: usize, length: usize) -> Vec<Vec<u8>> {
    let one = |number: usize| {
        let mut batch = vec![7; length.max(8)];
        batch[..8].copy_from_slice(&(number as u64).to_le_bytes());
        batch
    };
    (0..count).map(one).collect()
}

/// Returns the number at the start of each batch.
pub fn numbers(batches: &[Bytes]) -> Vec<u64> {
    batches.iter().map(|b| u64::from_le_bytes(b[..8].try_into().unwrap())).collect()
}
