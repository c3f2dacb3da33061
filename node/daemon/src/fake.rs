//! A test node that runs real engines and sessions on plain threads, without network interfaces or kernel
//! state.

use crate::control::answer::handler;
use crate::node::Node;
use crate::parts::accepted::Accepted;
use crate::parts::ageing::{self, Ageing};
use crate::parts::cluster::{MemberStarter, follow};
use crate::parts::core::NodeCore;
use crate::parts::delivery::Delivery;
use crate::parts::drill::running::Drills;
use crate::parts::faults::Faults;
use crate::parts::flowlog::{self, EventSender, Logs, WallClock, Watchers};
use crate::parts::gateway::Gateway;
use crate::parts::groups::{self, Redundancy};
use crate::parts::journal::{self, Journal};
use crate::parts::list_store::ListStore;
use crate::parts::lists::ListEditor;
use crate::parts::load::LoadBook;
use crate::parts::policy::PolicyStore;
use crate::parts::replicate::{Origin, Replication};
use crate::parts::rule_use::RuleBook;
use crate::parts::trial::Trial;
use crate::parts::worker_events::WorkerEvents;
use arc_swap::ArcSwap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::Duration;
use tidegate_config::DRILL_WORDS;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::engine::{BATCH_MAX, Engine, EngineConfig, FrameBuffer};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, Snapshot, SnapshotBuilder};
use tidegate_dataplane::time::Started;
use tidegate_netlink::{KernelMirror, Resolver, Update};
use tidegate_sync::cluster::{Command, Outcome, Role, StoreId};
use tidegate_sync_net::clock::since_boot;
use tidegate_sync_net::cluster::{Cluster, Options};
use tidegate_workers::dataplane::NoDataplane;
use tidegate_workers::engine_with_sync::EngineWithSync;
use tidegate_workers::numbers::{EngineNumbers, WorkerNumbers};
use tidegate_workers::{CommandRefused, CommandSink, NodeWorkers, WorkerCommand};
use tidegate_xdp::pipeline::Pipeline;
use tidegate_xdp::stats::WorkerStats;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A user and its authentication group, to append to a policy.
pub(crate) const USER: &str = r#"
[[auth_group]]
name = "staff"
pool = "100.64.0.0/16"
full_tunnel = true
[[user]]
name = "ann"
password = "$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0IGhlcmU$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8"
group = "staff"
"#;

/// A policy that permits all traffic from outside to inside.
pub(crate) const POLICY: &str = r#"
[[zone]]
name = "outside"
[[zone]]
name = "inside"
[[rule]]
name = "in"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["any"]
action = "permit"
"#;

const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

/// Workers that run on plain threads, without packet I/O.
pub(crate) struct FakeWorkers {
    senders: Vec<mpsc::SyncSender<WorkerCommand>>,
    boards: Vec<Arc<ArcSwap<WorkerNumbers>>>,
}

/// Interval at which an idle worker publishes its statistics.
const PASS: Duration = Duration::from_millis(5);

impl FakeWorkers {
    /// Starts workers with `capacity` session slots each. The workers listed in `hung` run no command for 60
    /// s.
    pub(crate) fn start(workers: u16, capacity: u32, hung: &[u16]) -> FakeWorkers {
        FakeWorkers::start_with(workers, capacity, hung, Started::now(since_boot), flowlog::rings(workers).0)
    }

    /// Like `start`, but with an explicit engine clock and one event sender per worker.
    pub(crate) fn start_with(
        workers: u16,
        capacity: u32,
        hung: &[u16],
        start: Started,
        event_senders: Vec<EventSender>,
    ) -> FakeWorkers {
        let mut event_senders = event_senders.into_iter();
        let boards: Vec<Arc<ArcSwap<WorkerNumbers>>> = (0..workers).map(|_| Arc::default()).collect();
        let senders = (0..workers)
            .map(|shard| {
                let (sender, receiver) = mpsc::sync_channel::<WorkerCommand>(8);
                let hung = hung.contains(&shard);
                let (hash_key, boot) = ([1, 2], 1);
                let config = EngineConfig {
                    shard,
                    shards: workers,
                    capacity,
                    hash_key,
                    node_id: 1,
                    boot,
                    icmp_errors_per_s: 100,
                    fragments: FragmentConfig { datagrams: 64, ..FragmentConfig::default() },
                };
                let mut with_sync = EngineWithSync::from(Engine::new(config, Arc::new(snapshot())).unwrap());
                let mut event_sender = event_senders.next().unwrap();
                let board = boards[usize::from(shard)].clone();
                std::thread::spawn(move || {
                    if hung {
                        // Keep the command queue open without reading it.
                        std::thread::sleep(Duration::from_secs(60));
                    }
                    loop {
                        match receiver.recv_timeout(PASS) {
                            Ok(command) => command(&mut with_sync, start.reading()),
                            Err(mpsc::RecvTimeoutError::Timeout) => {}
                            Err(mpsc::RecvTimeoutError::Disconnected) => return,
                        }
                        with_sync.engine.book.take_events(|event| {
                            event_sender.push(event);
                        });
                        publish(&board, shard, with_sync.figures());
                    }
                });
                sender
            })
            .collect();
        FakeWorkers { senders, boards }
    }
}

fn publish(board: &ArcSwap<WorkerNumbers>, worker: u16, pipeline: EngineNumbers) {
    let stats = WorkerStats { worker, ..WorkerStats::default() };
    let times = board.load().times + 1;
    board.store(Arc::new(WorkerNumbers { times, stats, pipeline, ..WorkerNumbers::default() }));
}

impl CommandSink for FakeWorkers {
    fn count(&self) -> u16 {
        self.senders.len() as u16
    }

    fn published(&self) -> Vec<Arc<WorkerNumbers>> {
        self.boards.iter().map(|board| board.load_full()).collect()
    }

    fn submit(&self, worker: u16, command: WorkerCommand) -> Result<(), CommandRefused> {
        self.senders[usize::from(worker)].try_send(command).map_err(|e| match e {
            mpsc::TrySendError::Full(_) => CommandRefused::Busy,
            mpsc::TrySendError::Disconnected(_) => CommandRefused::Stopped,
        })
    }
}

/// Creates an empty temporary directory for a test.
pub(crate) fn folder(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("tidegate-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// Returns cluster options with faster elections than in production.
pub(crate) fn member_options() -> Options {
    let (tick, leader_patience) = (Duration::from_millis(20), Duration::from_secs(2));
    Options { tick, leader_patience, ..Options::default() }
}

/// A generous timeout that only guards against hangs.
const LONG: Duration = Duration::from_secs(60);

/// Waits until the member has quorum.
pub(crate) async fn leads(cluster: &Cluster) {
    while !cluster.health().quorum {
        tokio::time::sleep(PASS).await;
    }
}

/// Admits a member that never answers. Its address is a socket that nothing reads.
pub(crate) async fn admit(cluster: &Cluster, name: &str, role: Role) {
    static SILENT: LazyLock<UdpSocket> = LazyLock::new(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    let token = cluster.create_token(role, LONG, "test", LONG).await.unwrap();
    let node = cluster.read(LONG).await.unwrap().next_node;
    let redeem = Command::Redeem {
        token: token.token,
        secret_sha256: token.secret_sha256(),
        key_sha256: rand::random(),
        node,
        name: name.to_owned(),
        addresses: vec![SILENT.local_addr().unwrap()],
        store: StoreId(rand::random()),
    };
    assert_eq!(cluster.propose(redeem, "test", LONG).await, Ok(Outcome::Admitted { node }));
}

/// Makes all members voters and waits until quorum is lost. Most members must be unresponsive ones from
/// `admit`.
pub(crate) async fn lose_quorum(cluster: &Cluster) {
    let voters = cluster.read(LONG).await.unwrap().members.keys().copied().collect();
    assert_eq!(cluster.propose(Command::SetVoters { voters }, "test", LONG).await, Ok(Outcome::Done));
    while cluster.health().quorum {
        tokio::time::sleep(PASS).await;
    }
}

/// Builds a node with two interfaces and the policy [`POLICY`]. Its files and cluster directory are under
/// `dir`.
pub(crate) fn node(dir: &Path, workers: u16, capacity: u32, hung: &[u16]) -> (Arc<Node>, JoinSet<()>) {
    std::fs::write(dir.join("policy.toml"), POLICY).unwrap();
    let text = "policy = \"policy.toml\"\n[node]\nname = \"n1\"\n[[port]]\nname = \"outside\"\nzone = \"outside\"\n\
                interface = \"tg-none0\"\n[[port]]\nname = \"inside\"\nzone = \"inside\"\ninterface = \"tg-none1\"\n";
    let text = format!("{text}[cluster]\ndirectory = \"{}\"\n", dir.join("cluster").display());
    let config = tidegate_config::parse(&dir.join("node.toml"), text).unwrap();
    let policy = Arc::new(PolicyStore::new(config.policy.clone()));
    let in_force = policy.load(|_, _| Ok(())).unwrap();
    let (kernel, mirror) = KernelMirror::new(NodeCore::bindings(&config, Some(&in_force)));
    let (resolver, _) = Resolver::new(mirror.updates());
    let started = Started::now(since_boot);
    let (event_senders, event_receiver) = flowlog::rings(workers);
    let fake = FakeWorkers::start_with(workers, capacity, hung, started, event_senders);
    let workers = NodeWorkers::new(Arc::new(fake));
    let mut tasks = JoinSet::new();
    // Keep the kernel mirror alive without running it.
    tasks.spawn(async move {
        let _kernel = kernel;
        std::future::pending().await
    });
    let first = Update { derived: Arc::default(), snapshot: Arc::new(snapshot()), stale: Arc::default() };
    let (updates, told) = watch::channel(first);
    let lists = ListStore::open(&config.cluster.directory).unwrap();
    let delivery = Delivery::start(&workers, (None, lists.addresses()), told, &mut tasks);
    tasks.spawn(async move { updates.closed().await });
    let hub = Watchers::new(workers.clone(), false);
    let logs = Arc::new(Logs::start(&config, &mirror, &mut tasks));
    tasks.spawn(event_receiver.run(hub.clone(), logs.clone(), policy.clone(), WallClock { start: started }));
    let origin = Origin { boot: 1, hash_key: [1, 2], started };
    let journal = Journal::open(&config.cluster.directory);
    let drills = Drills::new(&config.cluster.directory);
    let rule_book = Arc::new(RuleBook::open(&config.cluster.directory));
    let redundancy = Redundancy::new(&config);
    let replication =
        Replication::new(origin, workers.clone(), policy.clone(), redundancy.clone(), journal.clone());
    let alive = (0..workers.count()).map(|w| AtomicBool::new(!hung.contains(&w))).collect();
    let events = Arc::new(WorkerEvents::new(resolver.clone(), mirror.clone(), redundancy.clone()));
    let core = Arc::new(NodeCore {
        config,
        started,
        workers,
        policy,
        lists,
        delivery,
        mirror,
        resolver,
        ports: Arc::new(NoDataplane),
        membership: Arc::default(),
        reloading: tokio::sync::Mutex::default(),
        journal,
    });
    let node = Arc::new(Node {
        core: core.clone(),
        alive,
        events,
        ageing: Ageing::new(core.clone(), replication.clone(), hub.clone()),
        hub,
        logs: logs.clone(),
        port_table: Arc::default(),
        walls: Mutex::default(),
        member_starter: MemberStarter::new(Handle::current(), member_options()),
        replication: replication.clone(),
        redundancy: redundancy.clone(),
        gateway: Gateway::new(started, 0, Handle::current(), logs),
        faults: Faults::new(DRILL_WORDS.to_vec(), Arc::default()),
        drills,
        rule_book,
        load: LoadBook::open(&core.config.cluster.directory),
        accepted: Accepted::read(&core.config.cluster.directory),
        troubles: Arc::default(),
        trial: Trial::default(),
        services: Arc::default(),
        list_editor: ListEditor::new().0,
    });
    tasks.spawn(ageing::follow(node.ageing.clone()));
    tasks.spawn(groups::follow(core.clone(), redundancy.clone(), node.port_table.clone()));
    tasks.spawn(follow(core.clone(), replication, redundancy, handler(&node)));
    tasks.spawn(journal::follow(core.membership.clone(), core.journal.clone()));
    (node, tasks)
}

/// Creates `flows` UDP sessions, 10.0.a.b:1024+n -> 10.1.0.2:53, each on the worker that owns its shard.
pub(crate) async fn fill(node: &Node, flows: u32) {
    let policy = node.core.policy.current().unwrap().policy.clone();
    let (_, silent) = node
        .core
        .workers
        .all(move |engine, now| {
            engine.book.set_routes(Arc::new(snapshot()));
            engine.set_policy(policy);
            let numbers: Vec<u32> = (0..flows).collect();
            for batch in numbers.chunks(BATCH_MAX) {
                let mut frames: Vec<FrameBuffer> =
                    batch.iter().map(|n| FrameBuffer::new(PortId(0), udp(*n))).collect();
                engine.process(&mut frames, &mut arrayvec::ArrayVec::new(), now);
            }
        })
        .await;
    assert!(silent.is_empty() || flows == 0);
}

/// Creates one TCP session by sending its SYN: 10.0.1.9:50000 -> 10.1.0.2:22.
pub(crate) async fn ssh(node: &Node) {
    let (_, silent) = node
        .core
        .workers
        .all(|engine, now| {
            let mut frames = [FrameBuffer::new(PortId(0), tcp_syn())];
            engine.process(&mut frames, &mut arrayvec::ArrayVec::new(), now);
        })
        .await;
    assert!(silent.is_empty());
}

fn snapshot() -> Snapshot {
    let mut b = SnapshotBuilder::new(7);
    for id in [0, 1] {
        b.port(PortInfo {
            id: PortId(id),
            name: "p".into(),
            mac: MAC,
            mtu: 1500,
            up: true,
            zone: Some(ZoneId(u16::from(id))),
            ipv4: None,
            ipv6: None,
            partial_checksums: false,
        });
    }
    let server: Addr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 2)).into();
    let via =
        |port| Route::Via(vec![NextHop { port: Some(PortId(port)), gateway: None, weight: 1, mtu: None }]);
    b.route("10.1.0.0/16".parse().unwrap(), via(1));
    b.route("10.0.0.0/16".parse().unwrap(), via(0));
    b.neighbour(PortId(1), server, Mac([2, 0, 0, 0, 0, 9]));
    b.build()
}

/// Builds an empty UDP packet for flow `n`. The checksum is 0, which IPv4 allows (RFC 768).
fn udp(n: u32) -> Vec<u8> {
    let mut l4 = [0; 8];
    l4[..2].copy_from_slice(&(1024 + (n & 0x3fff) as u16).to_be_bytes());
    l4[2..4].copy_from_slice(&53u16.to_be_bytes());
    l4[4..6].copy_from_slice(&8u16.to_be_bytes());
    frame(17, [10, 0, 1 + (n >> 22) as u8, 2 + (n >> 14 & 0x7f) as u8], &l4)
}

fn tcp_syn() -> Vec<u8> {
    let (source, destination) = ([10, 0, 1, 9], [10, 1, 0, 2]);
    let mut l4 = [0; 20];
    l4[..2].copy_from_slice(&50_000u16.to_be_bytes());
    l4[2..4].copy_from_slice(&22u16.to_be_bytes());
    l4[12] = 0x50;
    l4[13] = 0x02;
    l4[14..16].copy_from_slice(&1024u16.to_be_bytes());
    let mut pseudo = [source, destination, [0, 6, 0, 20]].concat();
    pseudo.extend(l4);
    l4[16..18].copy_from_slice(&checksum(&pseudo).to_be_bytes());
    frame(6, source, &l4)
}

fn frame(protocol: u8, source: [u8; 4], l4: &[u8]) -> Vec<u8> {
    let mut ip = [0; 20];
    ip[0] = 0x45;
    ip[2..4].copy_from_slice(&(20 + l4.len() as u16).to_be_bytes());
    ip[8] = 64;
    ip[9] = protocol;
    ip[12..16].copy_from_slice(&source);
    ip[16..20].copy_from_slice(&[10, 1, 0, 2]);
    let sum = checksum(&ip);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    [&MAC.0[..], &[2, 0, 0, 0, 0, 8, 8, 0], &ip, l4].concat()
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let sum: u32 = bytes.chunks(2).map(|w| u32::from(u16::from_be_bytes([w[0], w[1]]))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded & 0xffff) + (folded >> 16)) as u16
}

mod tests {
    use super::*;
    use tidegate_workers::NoWorkerAnswer;

    #[tokio::test]
    async fn a_hung_worker_is_named_and_the_others_answer() {
        // The call to the hung worker must time out, and the error must identify that worker.
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(3, 1000, &[1])));
        let calls = (0..3).map(|w| {
            let workers = workers.clone();
            async move { workers.call(w, |e, _| e.book.config().shard).await }
        });
        let answers = futures::future::join_all(calls).await;
        assert_eq!(answers, [Ok(0), Err(NoWorkerAnswer(1)), Ok(2)]);
    }
}
