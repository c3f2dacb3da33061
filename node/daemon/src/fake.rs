//! A test node that runs real engines and sessions on plain threads, without network interfaces or kernel
//! state.

use crate::ageing;
use crate::ageing::AgeingManager;
use crate::cluster::{MemberStarter, run_policy_activation};
use crate::control::member_routes::member_request_handler;
use crate::core::NodeCore;
use crate::core::delivery::UpdateDelivery;
use crate::core::journal;
use crate::core::journal::EventJournal;
use crate::core::list_store::AddressListStore;
use crate::drill_state::DrillCoordinatorState;
use crate::faults::FaultInjector;
use crate::gateway::Gateway;
use crate::lists::ListEditor;
use crate::node::Node;
use crate::policy::PolicyStore;
use crate::policy::commit_confirm::CommitConfirm;
use crate::redundancy;
use crate::redundancy::RedundancyState;
use crate::redundancy::accepted_differences::AcceptedReadinessDifferences;
use crate::replication::{NodeReplicationState, SharedEngineParams};
use crate::telemetry::flowlog;
use crate::telemetry::flowlog::{EventRingSender, FlowLogs, WatcherRegistry};
use crate::telemetry::limits::LimitReporter;
use crate::telemetry::load_history::LoadHistory;
use crate::telemetry::rule_usage::RuleUsageStore;
use crate::telemetry::worker_events::WorkerEventHandler;
use arc_swap::ArcSwap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::Duration;
use tempfile::TempDir;
use tidegate_config::DRILL_ACTIONS;
use tidegate_dataplane::addr::{Addr, Mac, Tuple, proto};
use tidegate_dataplane::engine::{BATCH_MAX, Engine, EngineConfig, FrameBuffer, LimitHit, LimitKind};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, RouteSnapshot, SnapshotBuilder};
use tidegate_dataplane::time::UptimeClock;
use tidegate_netlink::{KernelMirror, MirrorUpdate, NeighbourResolver};
use tidegate_rules::Policy;
use tidegate_sync::cluster::{Command, Outcome, Role, StoreId};
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_sync_net::cluster::{LocalClusterMember, MemberOptions};
use tidegate_test_support::checksum::checksum;
use tidegate_workers::dataplane::NoDataplane;
use tidegate_workers::metrics::{EngineMetrics, WorkerMetrics};
use tidegate_workers::replicated_engine::ReplicatedEngine;
use tidegate_workers::{CommandSink, NodeWorkers, SubmitError, WorkerCommand};
use tidegate_xdp::pipeline::PacketPipeline;
use tidegate_xdp::stats::WorkerStats;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A user and its authentication group, to append to a policy.
pub(crate) const USER_TOML: &str = r#"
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
pub(crate) const PERMIT_POLICY: &str = r#"
[[zone]]
name = "outside"
services = ["any"]
[[zone]]
name = "inside"
services = ["any"]
[[rule]]
name = "in"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["any"]
action = "permit"
"#;

/// Compiles [`PERMIT_POLICY`] with the limit `public` on its rule.
pub(crate) fn policy_with_named_limit() -> Policy {
    let text = format!(
        "{PERMIT_POLICY}limit = \"public\"\n[[limit]]\nname = \"public\"\nnew_per_source = \"50/s\"\nsyn_flood = 1\n"
    );
    let report = tidegate_policy::check(&text, "p");
    let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
    tidegate_rules::compile(&file, 1, &mut NameRegistry::default()).unwrap()
}

/// Returns a hit with a count of 201 and a threshold of 200, for TCP from zone `outside` to 10.1.0.2:22.
pub(crate) fn limit_hit(kind: LimitKind, source: &str) -> LimitHit {
    let ip = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
    LimitHit {
        kind,
        from_zone: ZoneId(0),
        tuple: Tuple {
            src: ip(source),
            dst: ip("10.1.0.2"),
            src_port: 50_000,
            dst_port: 22,
            protocol: proto::TCP,
        },
        ipv6_prefix_len: 128,
        displacement_obstacle: None,
        count: 201,
        threshold: 200,
        named_limit: None,
        is_log_only: false,
    }
}

const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

/// Workers that run on plain threads, without packet I/O.
pub(crate) struct FakeWorkers {
    senders: Vec<mpsc::SyncSender<WorkerCommand>>,
    metrics_cells: Vec<Arc<ArcSwap<WorkerMetrics>>>,
}

/// Interval at which an idle worker publishes its statistics.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl FakeWorkers {
    /// Starts workers with `capacity` session slots each. The workers listed in `hung` run no command for 60
    /// s.
    pub(crate) fn start(workers: u16, capacity: u32, hung: &[u16]) -> FakeWorkers {
        FakeWorkers::start_with_events(
            workers,
            capacity,
            hung,
            UptimeClock::start(time_since_system_boot),
            flowlog::create_event_rings(workers, false).0,
        )
    }

    /// Like `clock`, but with an explicit engine clock and one event sender per worker.
    pub(crate) fn start_with_events(
        workers: u16,
        session_capacity: u32,
        hung: &[u16],
        clock: UptimeClock,
        event_senders: Vec<EventRingSender>,
    ) -> FakeWorkers {
        let mut event_senders = event_senders.into_iter();
        let metrics_cells: Vec<Arc<ArcSwap<WorkerMetrics>>> = (0..workers).map(|_| Arc::default()).collect();
        let senders = (0..workers)
            .map(|shard_index| {
                let (sender, receiver) = mpsc::sync_channel::<WorkerCommand>(8);
                let hung = hung.contains(&shard_index);
                let (hash_key, incarnation) = ([1, 2], 1);
                let config = EngineConfig {
                    shard_index,
                    shard_count: workers,
                    session_capacity,
                    hash_key,
                    node_id: 1,
                    incarnation,
                    extra_replica_slots: 0,
                    icmp_errors_per_s: 100,
                    fragment_config: FragmentConfig { max_datagrams: 64, ..FragmentConfig::default() },
                };
                let mut replicated_engine =
                    ReplicatedEngine::from(Engine::new(config, Arc::new(route_snapshot())).unwrap());
                let mut event_sender = event_senders.next().unwrap();
                let metrics_cell = metrics_cells[usize::from(shard_index)].clone();
                std::thread::spawn(move || {
                    if hung {
                        // Keep the command queue open without reading it.
                        std::thread::sleep(Duration::from_secs(60));
                    }
                    loop {
                        match receiver.recv_timeout(POLL_INTERVAL) {
                            Ok(command) => command(&mut replicated_engine, clock.now()),
                            Err(mpsc::RecvTimeoutError::Timeout) => {}
                            Err(mpsc::RecvTimeoutError::Disconnected) => return,
                        }
                        replicated_engine.engine.shard_state.take_events(|event| {
                            event_sender.push(event);
                        });
                        publish_metrics(&metrics_cell, shard_index, replicated_engine.stats());
                    }
                });
                sender
            })
            .collect();
        FakeWorkers { senders, metrics_cells }
    }
}

fn publish_metrics(metrics_cell: &ArcSwap<WorkerMetrics>, worker_index: u16, engine_metrics: EngineMetrics) {
    let stats = WorkerStats { worker_index, ..WorkerStats::default() };
    let publish_count = metrics_cell.load().publish_count + 1;
    metrics_cell.store(Arc::new(WorkerMetrics {
        publish_count,
        stats,
        pipeline_stats: engine_metrics,
        ..WorkerMetrics::default()
    }));
}

impl CommandSink for FakeWorkers {
    fn worker_count(&self) -> u16 {
        self.senders.len() as u16
    }

    fn published_metrics(&self) -> Vec<Arc<WorkerMetrics>> {
        self.metrics_cells.iter().map(|metrics_cell| metrics_cell.load_full()).collect()
    }

    fn submit(&self, worker: u16, command: WorkerCommand) -> Result<(), SubmitError> {
        self.senders[usize::from(worker)].try_send(command).map_err(|e| match e {
            mpsc::TrySendError::Full(_) => SubmitError::Busy,
            mpsc::TrySendError::Disconnected(_) => SubmitError::Stopped,
        })
    }
}

/// Creates an empty temporary directory for a test. Dropping the result removes it.
pub(crate) fn create_temp_dir(name: &str) -> TempDir {
    TempDir::with_prefix(format!("tidegate-{name}-")).unwrap()
}

/// Returns cluster options with faster elections than in production.
pub(crate) fn member_options() -> MemberOptions {
    let (tick_interval, leader_wait_timeout) = (Duration::from_millis(20), Duration::from_secs(2));
    MemberOptions { tick_interval, leader_wait_timeout, ..MemberOptions::default() }
}

/// A generous timeout that only guards against hangs.
const TEST_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the member has quorum.
pub(crate) async fn wait_for_quorum(cluster: &LocalClusterMember) {
    while !cluster.health().has_quorum {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Admits a member that never answers. Its address is a socket that nothing reads.
pub(crate) async fn admit_unresponsive_member(cluster: &LocalClusterMember, name: &str, role: Role) {
    static UNREAD_SOCKET: LazyLock<UdpSocket> = LazyLock::new(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    let token = cluster.create_join_token(role, TEST_WAIT_TIMEOUT, "test", TEST_WAIT_TIMEOUT).await.unwrap();
    let node = cluster.linearizable_read(TEST_WAIT_TIMEOUT).await.unwrap().next_free_node_id;
    let redeem = Command::RedeemToken {
        token: token.token,
        secret_sha256: token.secret_sha256(),
        key_sha256: rand::random(),
        node,
        name: name.to_owned(),
        addresses: vec![UNREAD_SOCKET.local_addr().unwrap()],
        store: StoreId(rand::random()),
    };
    assert_eq!(cluster.propose(redeem, "test", TEST_WAIT_TIMEOUT).await, Ok(Outcome::Admitted { node }));
}

/// Makes all members voters and waits until quorum is lost. Most members must be unresponsive ones from
/// `admit_unresponsive_member`.
pub(crate) async fn lose_quorum(cluster: &LocalClusterMember) {
    let voters =
        cluster.linearizable_read(TEST_WAIT_TIMEOUT).await.unwrap().members.keys().copied().collect();
    assert_eq!(
        cluster.propose(Command::SetVoters { voters }, "test", TEST_WAIT_TIMEOUT).await,
        Ok(Outcome::Done)
    );
    while cluster.health().has_quorum {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Builds a node with two interfaces and the policy [`PERMIT_POLICY`]. Its files and cluster directory are under
/// `dir`.
pub(crate) fn build_node(dir: &Path, workers: u16, capacity: u32, hung: &[u16]) -> (Arc<Node>, JoinSet<()>) {
    std::fs::write(dir.join("policy.toml"), PERMIT_POLICY).unwrap();
    let text = "policy = \"policy.toml\"\n[node]\nname = \"n1\"\n[[port]]\nname = \"outside\"\nzone = \"outside\"\n\
                interface = \"tg-none0\"\n[[port]]\nname = \"inside\"\nzone = \"inside\"\ninterface = \"tg-none1\"\n";
    let text = format!("{text}[cluster]\ndirectory = \"{}\"\n", dir.join("cluster").display());
    let config = tidegate_config::parse(&dir.join("node.toml"), text).unwrap();
    let policy = Arc::new(PolicyStore::new(config.policy.clone()));
    let active_policy = policy.load_and_activate(|_, _| Ok(())).unwrap();
    let (kernel, kernel_mirror) =
        KernelMirror::new(NodeCore::port_bindings(&config, Some(&active_policy.policy)));
    let (neighbour_resolver, _) = NeighbourResolver::new(kernel_mirror.subscribe_updates());
    let clock = UptimeClock::start(time_since_system_boot);
    let (event_senders, event_receiver) = flowlog::create_event_rings(workers, false);
    let fake = FakeWorkers::start_with_events(workers, capacity, hung, clock, event_senders);
    let workers = NodeWorkers::new(Arc::new(fake));
    let mut tasks = JoinSet::new();
    // Keep the kernel mirror alive without running it.
    tasks.spawn(async move {
        let _kernel = kernel;
        std::future::pending().await
    });
    let initial_update = MirrorUpdate {
        forwarding_state: Arc::default(),
        snapshot: Arc::new(route_snapshot()),
        stale_neighbours: Default::default(),
    };
    let (update_sender, update_receiver) = watch::channel(initial_update);
    let address_lists = AddressListStore::open(&config.cluster.state_directory).unwrap();
    let schedule_clock = Arc::new(crate::core::schedule_clock::ScheduleClock::new(false));
    let update_delivery = UpdateDelivery::start(
        &workers,
        None,
        address_lists.subscribe_addresses(),
        &schedule_clock,
        update_receiver,
        &mut tasks,
    );
    tasks.spawn(async move { update_sender.closed().await });
    let session_watchers = WatcherRegistry::new(workers.clone(), false);
    let logs = Arc::new(FlowLogs::start(&config, &kernel_mirror, clock, &mut tasks));
    tasks.spawn(event_receiver.run_drain_loop(session_watchers.clone(), logs.clone(), policy.clone()));
    let engine_params = SharedEngineParams { incarnation: 1, hash_key: [1, 2], clock };
    let journal = EventJournal::open(&config.cluster.state_directory);
    let drills = DrillCoordinatorState::new(&config.cluster.state_directory);
    let rule_usage = Arc::new(RuleUsageStore::open(&config.cluster.state_directory));
    let redundancy = RedundancyState::new(&config);
    let replication = NodeReplicationState::new(
        engine_params,
        workers.clone(),
        policy.clone(),
        redundancy.clone(),
        journal.clone(),
    );
    let workers_alive = (0..workers.worker_count()).map(|w| AtomicBool::new(!hung.contains(&w))).collect();
    let worker_event_handler = Arc::new(WorkerEventHandler::new(
        neighbour_resolver.clone(),
        kernel_mirror.clone(),
        redundancy.clone(),
        LimitReporter::new(policy.clone(), journal.clone()),
    ));
    let core = Arc::new(NodeCore {
        config,
        clock,
        workers,
        policy,
        address_lists,
        schedule_clock,
        update_delivery,
        kernel_mirror,
        neighbour_resolver,
        port_control: Arc::new(NoDataplane),
        membership: Arc::default(),
        uplinks: arc_swap::ArcSwap::default(),
        probe_results: arc_swap::ArcSwap::default(),
        followers: Default::default(),
        policy_reload_lock: tokio::sync::Mutex::default(),
        journal,
    });
    let node = Arc::new(Node {
        core: core.clone(),
        workers_alive,
        worker_saturation_note: Mutex::default(),
        reported_incarnations: Mutex::default(),
        unreplicated_peers: Mutex::default(),
        port_probes: Mutex::default(),
        is_stopping: AtomicBool::default(),
        config_file_at_start: None,
        worker_event_handler,
        ageing: AgeingManager::new(
            core.clone(),
            replication.clone(),
            redundancy.clone(),
            session_watchers.clone(),
        ),
        session_watchers,
        flow_logs: logs.clone(),
        port_runtimes: Arc::default(),
        fail_closed_guard_status: Mutex::default(),
        member_starter: MemberStarter::new(Handle::current(), member_options()),
        replication: replication.clone(),
        redundancy: redundancy.clone(),
        gateway: Gateway::new(clock, 0, Handle::current(), logs),
        fault_injector: FaultInjector::new(DRILL_ACTIONS.to_vec(), Arc::default()),
        drills,
        rule_usage,
        load_history: LoadHistory::open(&core.config.cluster.state_directory),
        accepted_peer_differences: AcceptedReadinessDifferences::load(&core.config.cluster.state_directory),
        problems: Arc::default(),
        commit_confirm: CommitConfirm::default(),
        zone_services_status: Arc::default(),
        list_editor: ListEditor::new().0,
        host_names: Arc::default(),
        list_freshness: Arc::new(crate::lists::ListFreshness::open(&core.config.cluster.state_directory)),
    });
    tasks.spawn(ageing::sample_occupancy(node.ageing.clone()));
    tasks.spawn(redundancy::run_groups(core.clone(), redundancy.clone(), node.port_runtimes.clone()));
    tasks.spawn(run_policy_activation(core.clone(), replication, redundancy, member_request_handler(&node)));
    tasks.spawn(journal::run_membership_recorder(core.membership.clone(), core.journal.clone()));
    (node, tasks)
}

/// Creates `flows` UDP sessions, 10.0.a.b:1024+n -> 10.1.0.2:53, each on the worker that owns its shard.
pub(crate) async fn create_udp_sessions(node: &Node, flows: u32) {
    // A single command for a large table could time out.
    for first in (0..flows.max(1)).step_by(4_096) {
        create_numbered_udp_sessions(node, first, flows.min(first + 4_096)).await;
    }
}

async fn create_numbered_udp_sessions(node: &Node, first: u32, end: u32) {
    let policy = node.core.policy.active_policy().unwrap().policy.clone();
    let (_, unresponsive) = node
        .core
        .workers
        .run_on_all(move |engine, now| {
            if first == 0 {
                engine.shard_state.set_routes(Arc::new(route_snapshot()));
                engine.set_policy(policy);
            }
            let flow_numbers: Vec<u32> = (first..end).collect();
            for batch in flow_numbers.chunks(BATCH_MAX) {
                let mut frames: Vec<FrameBuffer> =
                    batch.iter().map(|n| FrameBuffer::new(PortId(0), udp_frame(*n))).collect();
                engine.process_batch(&mut frames, &mut arrayvec::ArrayVec::new(), now);
            }
        })
        .await;
    assert!(unresponsive.is_empty() || end == 0);
}

/// Creates one TCP session by sending its SYN: 10.0.1.9:50000 -> 10.1.0.2:22.
pub(crate) async fn send_ssh_syn(node: &Node) {
    let (_, unresponsive) = node
        .core
        .workers
        .run_on_all(|engine, now| {
            let mut frames = [FrameBuffer::new(PortId(0), tcp_syn_frame(50_000))];
            engine.process_batch(&mut frames, &mut arrayvec::ArrayVec::new(), now);
        })
        .await;
    assert!(unresponsive.is_empty());
}

/// Sends the same 32 SYNs to each worker, and returns the cookies of the challenges that answer them.
pub(crate) async fn challenge_cookies_by_worker(node: &Node) -> Vec<Vec<[u8; 4]>> {
    /// Offset of the acknowledgement number in an Ethernet frame with IPv4 and TCP.
    const ACK_OFFSET: usize = 14 + 20 + 8;
    let (cookies, unresponsive) = node
        .core
        .workers
        .run_on_all(|engine, now| {
            let mut frames: Vec<FrameBuffer> =
                (50_000..50_032).map(|port| FrameBuffer::new(PortId(0), tcp_syn_frame(port))).collect();
            engine.forwarder.outbox().clear();
            engine.process_batch(&mut frames, &mut arrayvec::ArrayVec::new(), now);
            let challenges = engine.forwarder.outbox().packets_to_transmit();
            challenges.map(|(_, frame)| *frame[ACK_OFFSET..].first_chunk::<4>().unwrap()).collect::<Vec<_>>()
        })
        .await;
    assert!(unresponsive.is_empty());
    cookies.into_iter().map(|(_, cookies)| cookies).collect()
}

fn route_snapshot() -> RouteSnapshot {
    let mut b = SnapshotBuilder::new(7);
    for id in [0, 1] {
        b.port(PortInfo {
            id: PortId(id),
            name: "p".into(),
            mac: MAC,
            mtu: 1500,
            up: true,
            zone: Some(ZoneId(u16::from(id))),
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
    }
    let server: Addr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 2)).into();
    let via =
        |port| Route::Via(vec![NextHop { port: Some(PortId(port)), gateway: None, weight: 1, mtu: None }]);
    b.add_route("10.1.0.0/16".parse().unwrap(), via(1));
    b.add_route("10.0.0.0/16".parse().unwrap(), via(0));
    b.add_neighbour(PortId(1), server, Mac([2, 0, 0, 0, 0, 9]));
    b.build()
}

/// Builds an empty UDP packet for flow `n`. The checksum is 0, which IPv4 allows (RFC 768).
fn udp_frame(n: u32) -> Vec<u8> {
    let mut l4 = [0; 8];
    l4[..2].copy_from_slice(&(1024 + (n & 0x3fff) as u16).to_be_bytes());
    l4[2..4].copy_from_slice(&53u16.to_be_bytes());
    l4[4..6].copy_from_slice(&8u16.to_be_bytes());
    ipv4_frame(17, [10, 0, 1 + (n >> 22) as u8, 2 + (n >> 14 & 0x7f) as u8], &l4)
}

fn tcp_syn_frame(source_port: u16) -> Vec<u8> {
    let (source, destination) = ([10, 0, 1, 9], [10, 1, 0, 2]);
    let mut l4 = [0; 20];
    l4[..2].copy_from_slice(&source_port.to_be_bytes());
    l4[2..4].copy_from_slice(&22u16.to_be_bytes());
    l4[12] = 0x50;
    l4[13] = 0x02;
    l4[14..16].copy_from_slice(&1024u16.to_be_bytes());
    let mut pseudo = [source, destination, [0, 6, 0, 20]].concat();
    pseudo.extend(l4);
    l4[16..18].copy_from_slice(&checksum(&pseudo).to_be_bytes());
    ipv4_frame(6, source, &l4)
}

fn ipv4_frame(protocol: u8, source: [u8; 4], l4: &[u8]) -> Vec<u8> {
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

mod tests {
    use super::*;
    use tidegate_workers::WorkerUnresponsive;

    #[tokio::test]
    async fn timeout_error_identifies_hung_worker() {
        // The call to the hung worker must time out, and the error must identify that worker.
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(3, 1000, &[1])));
        let calls = (0..3).map(|w| {
            let workers = workers.clone();
            async move { workers.run_on_worker(w, |e, _| e.shard_state.config().shard_index).await }
        });
        let results = futures::future::join_all(calls).await;
        assert_eq!(results, [Ok(0), Err(WorkerUnresponsive(1)), Ok(2)]);
    }
}
