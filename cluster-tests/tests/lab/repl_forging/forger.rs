//! A malicious cluster member for tests. Its certificate, Raft state, links and heartbeats come from the
//! production code, but the test controls its replication records.
#![allow(unreachable_pub, reason = "a part of one test")]
#![allow(clippy::disallowed_methods, reason = "a node lives in real time")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::{Now, Started};
use tidegate_lab::lab::LabMember;
use tidegate_sync::replication::batch_writer::BatchWriter;
use tidegate_sync::replication::coordinator::{Coordinator, CoordinatorConfig};
use tidegate_sync::replication::detect::DetectConfig;
use tidegate_sync::replication::frame::open;
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_sync::replication::{Back, FrameKind};
use tidegate_sync_net::clock::since_boot;
use tidegate_sync_net::cluster::{Cluster, Options};
use tidegate_sync_net::identity::Directory;
use tidegate_sync_net::replicate::{
    Exchange, ExchangeConfig, HeartbeatHandler, Intake, Intakes, LinkObserver, PeerLink, Wiring,
};
use tokio::runtime::{Builder, Runtime};

use crate::common::{eventually, pause, until};

/// The uptime that the forger claims. Sessions from its earlier incarnations must be older than this.
pub const UPTIME: Duration = Duration::from_secs(3_600);
/// Nominal batch size in bytes. A batch may grow larger.
const ROOM: usize = 16 << 10;

/// Impersonates a stopped node until dropped.
pub struct ReplicationForger {
    me: Boot,
    started: Started,
    seen: Arc<SeenLinks>,
    exchange: Option<Exchange>,
    cluster: Option<Cluster>,
    runtime: Option<Runtime>,
}

/// The established replication links, keyed by node number.
#[derive(Default)]
struct SeenLinks(Mutex<BTreeMap<u32, ForgedLink>>);

/// One replication link and its send state.
struct ForgedLink {
    link: Arc<PeerLink>,
    writer: BatchWriter,
    /// Number of the latest batch that the peer has acknowledged.
    acked: u64,
}

impl SeenLinks {
    fn lines(&self) -> MutexGuard<'_, BTreeMap<u32, ForgedLink>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn link(&self, node: u32) -> Option<Arc<PeerLink>> {
        self.lines().get(&node).map(|line| line.link.clone())
    }
}

impl ReplicationForger {
    /// Impersonates the stopped node `member` in a cluster of nodes 1 to `nodes`. Returns once links to all
    /// other nodes are up.
    pub fn instead_of(member: LabMember<'_>, nodes: u16) -> ReplicationForger {
        let directory = member.plan().cluster_dir.clone();
        let seen = Arc::new(SeenLinks::default());
        let here = seen.clone();
        // Sockets and threads created here stay in the member's namespace.
        let made = member.netns().run(move || {
            let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
            let cluster = runtime.block_on(Cluster::open(&directory, Options::default())).unwrap();
            let clock_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as u32;
            let boot = Directory::open(&directory).unwrap().unwrap().next_boot(clock_s).unwrap().number;
            let me = Boot { node: u16::try_from(cluster.id().0).unwrap(), boot };
            let started = Started::ago(since_boot, UPTIME);
            let config = ExchangeConfig { boot, streams: 1, started, thread: "forger".to_owned() };
            let heart = Box::new(Liar::new(me, nodes, started.reading()));
            let wiring = Wiring { links: Arc::new(ForgedLinks(here)), heart };
            let exchange = runtime.block_on(async { cluster.exchange(config, wiring) }).unwrap();
            (me, started, exchange, cluster, runtime)
        });
        let (me, started, exchange, cluster, runtime) = made.unwrap();
        let (exchange, cluster, runtime) = (Some(exchange), Some(cluster), Some(runtime));
        let forger = ReplicationForger { me, started, seen, exchange, cluster, runtime };
        let others = (1..=u32::from(nodes)).filter(|node| *node != u32::from(me.node));
        others.for_each(|node| drop(forger.linked(node)));
        forger
    }

    /// Returns the node ID and incarnation that the forger claims.
    pub fn me(&self) -> Boot {
        self.me
    }

    /// Waits for the link to `node` and returns it.
    fn linked(&self, node: u32) -> Arc<PeerLink> {
        eventually(&format!("a link to node{node}"), || self.seen.link(node))
    }

    /// Sends one batch, written by `say`, and waits until `node` has processed it.
    pub fn tell(&self, node: u32, say: impl FnOnce(&mut BatchWriter)) {
        let number = self.hand_over(node, say);
        until(&format!("node{node} has read batch {number}"), || {
            let lines = self.seen.lines();
            let line = lines.get(&node).unwrap_or_else(|| panic!("the link to node{node} is down"));
            line.acked >= number
        });
    }

    /// Sends one batch without waiting for an acknowledgement, and returns the batch number.
    pub fn hand_over(&self, node: u32, say: impl FnOnce(&mut BatchWriter)) -> u64 {
        let link = self.linked(node);
        let (number, mut frame) = {
            let mut lines = self.seen.lines();
            let line = lines.get_mut(&node).expect("a link that is up");
            say(&mut line.writer);
            let now = self.started.reading();
            line.writer.finish(now).expect("something was said")
        };
        while let Err(full) = link.senders[0].send(frame) {
            frame = full;
            pause(Duration::from_millis(1));
        }
        number
    }

    /// Sends raw bytes instead of a batch, and waits until `node` has closed the link and accepted a new one.
    pub fn break_by_batch(&self, node: u32, bytes: Vec<u8>) {
        self.broken(node, |link| drop(link.senders[0].send(bytes)));
    }

    /// Like `break_by_batch`, but on the return channel that carries acknowledgements.
    pub fn break_by_back(&self, node: u32, bytes: Vec<u8>) {
        self.broken(node, |link| drop(link.back.send(bytes)));
    }

    /// Sends a message on the return channel.
    pub fn say_back(&self, node: u32, what: Back) {
        drop(self.linked(node).back.send(what.frame()));
    }

    fn broken(&self, node: u32, by: impl FnOnce(&PeerLink)) {
        let link = self.linked(node);
        by(&link);
        eventually(&format!("node{node} closes the link and takes a new one"), || {
            self.seen.link(node).filter(|new| new.number > link.number)
        });
    }
}

impl Drop for ReplicationForger {
    fn drop(&mut self) {
        let (Some(runtime), Some(cluster)) = (self.runtime.take(), self.cluster.take()) else { return };
        if let Some(exchange) = self.exchange.take() {
            runtime.block_on(exchange.stop());
        }
        self.seen.lines().clear();
        runtime.block_on(cluster.shutdown());
        runtime.shutdown_timeout(Duration::from_secs(5));
    }
}

/// Records links as they go up and down.
struct ForgedLinks(Arc<SeenLinks>);

impl LinkObserver for ForgedLinks {
    fn up(&self, link: PeerLink) -> Option<Intakes> {
        let (node, link) = (u32::from(link.it.node), Arc::new(link));
        let stream =
            |number: u16| -> Box<dyn Intake> { Box::new(ForgedReader { link: link.clone(), number }) };
        let streams = (0..link.streams).map(stream).collect();
        let back = Box::new(ForgedAcks { seen: self.0.clone(), node, link: link.number });
        self.0.lines().insert(node, ForgedLink { link, writer: BatchWriter::new(ROOM), acked: 0 });
        Some(Intakes { streams, back })
    }

    fn down(&self, node: u16, link: u64) {
        let (mut lines, node) = (self.0.lines(), u32::from(node));
        if lines.get(&node).is_some_and(|line| line.link.number == link) {
            lines.remove(&node);
        }
    }
}

/// Acknowledges every incoming batch without applying it.
struct ForgedReader {
    link: Arc<PeerLink>,
    number: u16,
}

impl Intake for ForgedReader {
    fn take(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>> {
        let number = open(&batch).ok().and_then(|(_, body)| body.first_chunk()).copied();
        if let Some(number) = number.map(u64::from_le_bytes) {
            drop(self.link.back.send(Back::Ack { stream: self.number, number }.frame()));
        }
        async { Ok(()) }.boxed()
    }
}

/// Records the peer's acknowledgements.
struct ForgedAcks {
    seen: Arc<SeenLinks>,
    node: u32,
    link: u64,
}

impl Intake for ForgedAcks {
    fn take(&mut self, message: Bytes) -> BoxFuture<'_, Result<(), String>> {
        if let Ok((FrameKind::Back, body)) = open(&message)
            && let Ok(Back::Ack { number, .. }) = Back::read(body)
            && let Some(line) = self.seen.lines().get_mut(&self.node)
            && line.link.number == self.link
        {
            line.acked = number;
        }
        async { Ok(()) }.boxed()
    }
}

/// A heartbeat handler that always claims to be in sync.
struct Liar {
    coordinator: Coordinator,
}

impl Liar {
    fn new(me: Boot, nodes: u16, now: Now) -> Liar {
        let detect = DetectConfig { interval_ms: 100, misses: 5 };
        let mut coordinator = Coordinator::new(me, CoordinatorConfig { detect, shards: 1 }, now);
        coordinator.set_members(&(1..=nodes).collect::<Vec<_>>(), now);
        Liar { coordinator }
    }
}

impl HeartbeatHandler for Liar {
    fn heard(&mut self, it: &Heartbeat, now: Now) {
        self.coordinator.heard(it, now);
    }

    fn tick(&mut self, now: Now) {
        self.coordinator.tick(now);
        while self.coordinator.poll_order().is_some() {}
    }

    fn say(&mut self, into: &mut Heartbeat, now: Now) {
        self.coordinator.set_local(true, 1, 2, 10_000);
        self.coordinator.say(into, now);
        into.in_sync = true;
    }

    fn interval_ms(&self) -> u32 {
        self.coordinator.interval_ms()
    }
}
