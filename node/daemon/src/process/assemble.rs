//! Creates the components of a node and connects them.

use crate::node::Node;
use crate::parts::accepted::Accepted;
use crate::parts::ageing::{self, Ageing};
use crate::parts::cluster::MemberStarter;
use crate::parts::core::NodeCore;
use crate::parts::delivery::Delivery;
use crate::parts::drill::running::Drills;
use crate::parts::faults::Faults;
use crate::parts::flowlog::{self, EventSender, Logs, WallClock, Watchers};
use crate::parts::gateway::{self, Gateway};
use crate::parts::groups::{self, Redundancy};
use crate::parts::journal::{Happening, Journal};
use crate::parts::list_store::ListStore;
use crate::parts::lists::{self, ListEditor};
use crate::parts::load::{self, LoadBook};
use crate::parts::neighbours;
use crate::parts::policy::{PolicyInForce, PolicyStore};
use crate::parts::ports::{PortKeeper, PortRuntimes};
use crate::parts::replicate::{Origin, Replication};
use crate::parts::rule_use::{self, RuleBook};
use crate::parts::services::{self, Services};
use crate::parts::trial::Trial;
use crate::parts::troubles::Troubles;
use crate::parts::worker_events::WorkerEvents;
use crate::process::express::ExpressLane;
use crate::process::supervise;
use crate::readiness;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tidegate_api::Walls;
use tidegate_api::exit::VerbFailure;
use tidegate_config::{Config, FRAMES_TOTAL_MAX, FRAMES_UNWRITTEN_MAX, PortConfig, Role, Select};
use tidegate_dataplane::engine::{Engine, EngineConfig, Event, SharedHelpers, Sources};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::group::Holding;
use tidegate_dataplane::nat::ReplyIndex;
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_dataplane::route::Snapshot;
use tidegate_dataplane::time::Started;
use tidegate_netlink::{KernelMirror, Resolver};
use tidegate_rules::ListedAddresses;
use tidegate_sync_net::clock::since_boot;
use tidegate_workers::dataplane::{self, XdpWorkers, workers_and_ports};
use tidegate_workers::engine_with_sync::EngineWithSync;
use tidegate_xdp::Idle;
use tidegate_xdp::area::AreaConfig;
use tidegate_xdp::port::PortSelector;
use tidegate_xdp::ports::{PortSettings, sockets_per_worker};
use tidegate_xdp::socket::{RingSizes, SocketMode};
use tidegate_xdp::workers::WorkerThreadsConfig;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Rate limit for ICMP errors and TCP resets, across all workers.
const ICMP_ERRORS_PER_S: u32 = 1_000;
/// Capacity of the event queue from the workers to the control plane. Excess events are dropped and counted.
const EVENTS_MAX: usize = 4_096;

/// Builds the node and starts its workers, kernel mirror, ports and supervision tasks. A witness runs none of
/// these.
pub(crate) fn assemble(
    config: Config,
    boot: u32,
    policy: Arc<PolicyStore>,
    in_force: Option<&Arc<PolicyInForce>>,
    walls: Walls,
    (member_starter, faults, gateway): (MemberStarter, Faults, Handle),
    tasks: &mut JoinSet<()>,
) -> Result<(Arc<Node>, Option<Arc<XdpWorkers>>), VerbFailure> {
    let forwards = config.role == Role::Node;
    let started = Started::now(since_boot);
    let (mirror, mirror_handle) = KernelMirror::new(NodeCore::bindings(&config, in_force.map(Arc::as_ref)));
    let mirror = mirror.with_multicast(config.multicast.clone());
    let (resolver, resolving) = Resolver::new(mirror_handle.updates());
    let redundancy = Redundancy::new(&config);
    let events = Arc::new(WorkerEvents::new(resolver.clone(), mirror_handle.clone(), redundancy.clone()));
    let (event_senders, event_receiver) = flowlog::rings(if forwards { config.workers.count } else { 0 });
    let origin = Origin { boot, hash_key: [rand::random(), rand::random()], started };
    let express = ExpressLane::open(&config, origin.hash_key);
    let shards = config.workers.count;
    let replies = Arc::new(ReplyIndex::new(shards, config.capacity.div_ceil(u32::from(shards).max(1))));
    let list_store = ListStore::open(&config.cluster.directory).map_err(VerbFailure::usage)?;
    let (list_editor, list_edits) = ListEditor::new();
    let port_settings: PortSettings = port_settings(&config);
    let xdp = match forwards {
        true => {
            let rules = (in_force, list_store.addresses().borrow().clone());
            let engines = engines(&config, rules, &origin, (redundancy.holding(), &replies), &express)?;
            let started = origin.started;
            let area: AreaConfig = packet_memory(&config, &port_settings);
            Some(start_workers(&config, (engines, area), started, &express, &events, event_senders, tasks)?)
        }
        false => None,
    };
    let (workers, ports) = workers_and_ports(xdp.as_ref(), port_settings, express.0);
    let hub = Watchers::new(workers.clone(), config.exports_all_sessions());
    let logs = Arc::new(Logs::start(&config, &mirror_handle, tasks));
    let delivery = Delivery::start(
        &workers,
        (in_force.map(|p| p.policy.clone()), list_store.addresses()),
        mirror_handle.updates(),
        tasks,
    );
    let port_table = PortRuntimes::default();
    let journal = Journal::open(&config.cluster.directory);
    let drills = Drills::new(&config.cluster.directory);
    let rule_book = Arc::new(RuleBook::open(&config.cluster.directory));
    journal.begin();
    if let Some(in_force) = in_force {
        journal.note(Happening::policy_read(in_force.policy.revision(), &in_force.source));
    }
    let core = Arc::new(NodeCore {
        config,
        started,
        workers: workers.clone(),
        policy: policy.clone(),
        lists: list_store,
        delivery,
        mirror: mirror_handle.clone(),
        resolver,
        ports: ports.clone(),
        membership: Arc::default(),
        reloading: tokio::sync::Mutex::default(),
        journal: journal.clone(),
    });
    let replication = Replication::new(origin, workers.clone(), policy.clone(), redundancy.clone(), journal);
    let ageing = Ageing::new(core.clone(), replication.clone(), hub.clone());
    let gateway = Gateway::new(started, workers.count(), gateway, logs.clone());
    let services = Arc::<Services>::default();
    let troubles = Arc::<Troubles>::default();
    let node = Arc::new(Node {
        core: core.clone(),
        alive: (0..workers.count()).map(|_| AtomicBool::new(true)).collect(),
        events,
        hub: hub.clone(),
        logs: logs.clone(),
        port_table: port_table.clone(),
        walls: Mutex::new(walls),
        member_starter,
        replication: replication.clone(),
        redundancy: redundancy.clone(),
        gateway: gateway.clone(),
        ageing: ageing.clone(),
        faults,
        drills,
        rule_book: rule_book.clone(),
        load: LoadBook::open(&core.config.cluster.directory),
        accepted: Accepted::read(&core.config.cluster.directory),
        troubles: troubles.clone(),
        trial: Trial::default(),
        services: services.clone(),
        list_editor: list_editor.clone(),
    });
    if forwards {
        tasks.spawn(event_receiver.run(hub, logs, policy, WallClock { start: started }));
        tasks.spawn(mirror.run());
        tasks.spawn(resolving);
        let policies = core.delivery.policies();
        let keeper = PortKeeper::new((ports, replies), mirror_handle, port_table.clone(), policies, troubles);
        tasks.spawn(keeper.run());
        tasks.spawn(supervise::workers(node.clone()));
        tasks.spawn(supervise::walls(node.clone()));
        tasks.spawn(readiness::follow(node.clone()));
        tasks.spawn(services::follow(core.clone(), services));
        tasks.spawn(ageing::follow(ageing.clone()));
        tasks.spawn(ageing::decide(ageing));
        tasks.spawn(groups::follow(core.clone(), redundancy.clone(), port_table));
        tasks.spawn(load::keep(core.clone(), node.services.clone(), node.load.clone()));
        tasks.spawn(rule_use::keep(core.clone(), rule_book));
        tasks.spawn(neighbours::follow(core.clone(), redundancy.clone(), replication.clone()));
        tasks.spawn(lists::follow(core.clone(), replication.clone(), list_editor, list_edits));
        tasks.spawn(gateway::follow(core, gateway, redundancy, replication));
    }
    Ok((node, xdp))
}

fn engines(
    config: &Config,
    (in_force, listed): (Option<&Arc<PolicyInForce>>, Arc<ListedAddresses>),
    origin: &Origin,
    (holding, replies): (Arc<Holding>, &Arc<ReplyIndex>),
    express: &ExpressLane,
) -> Result<Vec<EngineWithSync>, VerbFailure> {
    let count = config.workers.count;
    let shards = u32::from(count);
    let Origin { boot, hash_key, .. } = *origin;
    let (routes, helpers) = (Arc::new(Snapshot::empty()), Arc::<SharedHelpers>::default());
    let sources = Arc::new(Sources::new(hash_key));
    let engines = (0..count).map(|shard| {
        let engine = EngineConfig {
            shard,
            shards: count,
            // The first shards take the remainder, so that the sum is the configured capacity.
            capacity: config.capacity / shards + u32::from(u32::from(shard) < config.capacity % shards),
            hash_key,
            node_id: config.node_id,
            boot,
            icmp_errors_per_s: (ICMP_ERRORS_PER_S / shards).max(1),
            fragments: FragmentConfig { datagrams: config.fragments.datagrams / shards, ..config.fragments },
        };
        let mut engine =
            Engine::new(engine, routes.clone()).map_err(|e| VerbFailure::error(e.to_string()))?;
        engine.book.share_helpers(helpers.clone());
        engine.forwarder.share_holding(holding.clone());
        engine.book.make_resident().map_err(|e| {
            VerbFailure::error(format!(
                "cannot allocate the session table: {e}\n  help: lower `table.capacity`"
            ))
        })?;
        engine.book.set_watched(config.exports_all_sessions());
        engine.book.share_sources(sources.clone());
        engine.book.share_reply_index(replies.clone());
        if let Some(memory) = express.memory() {
            engine.book.open_express(memory);
        }
        engine.book.set_lists(listed.clone());
        match in_force {
            Some(in_force) => _ = engine.set_policy(in_force.policy.clone()),
            // A node that starts without a policy may allocate no NAT ports yet. A cluster member gets them
            // from the cluster later.
            None => engine.book.set_allocatable_ports(PortBlocks::NONE),
        }
        Ok(engine.into())
    });
    engines.collect()
}

fn start_workers(
    config: &Config,
    (engines, area): (Vec<EngineWithSync>, AreaConfig),
    start: Started,
    express: &ExpressLane,
    events: &Arc<WorkerEvents>,
    event_senders: Vec<EventSender>,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<XdpWorkers>, VerbFailure> {
    let settings = WorkerThreadsConfig {
        area,
        cpus: config.workers.cpus.iter().flatten().map(|c| usize::from(*c)).collect(),
        idle: Idle { spin_us: config.workers.spin_us, ..Idle::default() },
        start,
        express: express.memory(),
    };
    let (sender, receiver) = mpsc::channel::<Event>(EVENTS_MAX);
    tasks.spawn(handle_events(receiver, events.clone()));
    let mut event_senders = event_senders.into_iter();
    dataplane::spawn(&settings, engines, &mut |_| {
        let (sender, mut event_sender) = (sender.clone(), event_senders.next());
        Box::new(move |event| match (event, &mut event_sender) {
            (Event::Session(_) | Event::Refused(_) | Event::LeftOut(_), Some(event_sender)) => {
                event_sender.push(event)
            }
            (event, _) => sender.try_send(event).is_ok(),
        })
    })
    .map_err(|e| VerbFailure::error(e.to_string()))
}

/// Returns the AF_XDP socket settings. The number of sockets per worker is derived from the NIC queues of all
/// configured interfaces, before the first interface is opened.
fn port_settings(config: &Config) -> PortSettings {
    let selector = |port: &PortConfig| match &port.select {
        Select::Interface(name) => PortSelector::Name(name.clone()),
        Select::Address(address) => PortSelector::Address(*address),
        Select::Prefix(prefix) => PortSelector::Prefix(*prefix),
    };
    let ports: Vec<PortSelector> = config.ports.iter().map(selector).collect();
    PortSettings {
        rings: RingSizes::default(),
        socket_mode: if config.frames.zero_copy { SocketMode::ZeroCopy } else { SocketMode::Copy },
        sockets_per_worker: sockets_per_worker(&ports, config.workers.count),
    }
}

/// Returns the layout of the packet memory. Unless the configuration says otherwise, each worker gets as many buffers as its
/// sockets can use.
fn packet_memory(config: &Config, ports: &PortSettings) -> AreaConfig {
    let most: u32 = FRAMES_UNWRITTEN_MAX.min(FRAMES_TOTAL_MAX / u32::from(config.workers.count));
    let usable: u32 = ports.rings.frames_per_worker(ports.sockets_per_worker).min(most);
    AreaConfig {
        workers: config.workers.count,
        frames_per_worker: config.frames.per_worker.unwrap_or(usable),
        frame_bytes: config.frames.size_bytes,
    }
}

async fn handle_events(mut receiver: mpsc::Receiver<Event>, events: Arc<WorkerEvents>) {
    while let Some(event) = receiver.recv().await {
        events.handle(event);
    }
}
