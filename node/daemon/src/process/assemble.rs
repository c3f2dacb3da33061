//! Creates the components of a node and connects them.

use crate::ageing;
use crate::ageing::AgeingManager;
use crate::cluster::MemberStarter;
use crate::core::NodeCore;
use crate::core::delivery::UpdateDelivery;
use crate::core::journal::{EventJournal, event};
use crate::core::list_store::AddressListStore;
use crate::core::schedule_clock::ScheduleClock;
use crate::drill_state::DrillCoordinatorState;
use crate::faults::FaultInjector;
use crate::gateway;
use crate::gateway::Gateway;
use crate::health;
use crate::lists;
use crate::lists::{EditQueue, ListEditor};
use crate::neighbours;
use crate::node::Node;
use crate::policy::commit_confirm::CommitConfirm;
use crate::policy::{ActivePolicy, PolicyStore};
use crate::ports::{PortReconciler, PortRuntimeMap};
use crate::process::fastpath::FastPathSetup;
use crate::process::saved_sessions;
use crate::process::supervise;
use crate::readiness;
use crate::redundancy;
use crate::redundancy::RedundancyState;
use crate::redundancy::accepted_differences::AcceptedReadinessDifferences;
use crate::replication::{NodeReplicationState, SharedEngineParams};
use crate::services;
use crate::syn_cookie;
use crate::telemetry::flowlog;
use crate::telemetry::flowlog::{EventReceiver, EventRingSender, FlowLogs, WatcherRegistry};
use crate::telemetry::limits::LimitReporter;
use crate::telemetry::load_history;
use crate::telemetry::load_history::LoadHistory;
use crate::telemetry::rule_usage;
use crate::telemetry::rule_usage::RuleUsageStore;
use crate::telemetry::worker_events::WorkerEventHandler;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tidegate_api::GuardStatus;
use tidegate_api::exit::CommandFailure;
use tidegate_config::{
    AUTO_FRAMES_PER_WORKER_MAX, Config, FRAMES_TOTAL_MAX, HookConfig, InterfaceSelector, PortConfig, Role,
};
use tidegate_dataplane::engine::{Engine, EngineConfig, EngineEvent, SharedAlgState, SharedLimitState};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::group::ActiveGroups;
use tidegate_dataplane::nat::index::ReplyIndex;
use tidegate_dataplane::nat::port_blocks::PortBlocks;
use tidegate_dataplane::route::RouteSnapshot;
use tidegate_dataplane::route::{PortId, PortSet};
use tidegate_dataplane::time::UptimeClock;
use tidegate_netlink::{KernelMirror, MirrorHandle, NeighbourResolver};
use tidegate_rules::{AddressListSnapshot, Policy, ScheduleTime};
use tidegate_sync::replication::saved_sessions::SavedSessions;
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_workers::NodeWorkers;
use tidegate_workers::dataplane::{self, PortControl, XdpWorkers, worker_and_port_handles};
use tidegate_workers::replicated_engine::ReplicatedEngine;
use tidegate_xdp::IdleConfig;
use tidegate_xdp::area::UmemConfig;
use tidegate_xdp::port::PortSelector;
use tidegate_xdp::ports::{PortSettings, max_sockets_per_worker};
use tidegate_xdp::socket::{RingSizes, SocketMode};
use tidegate_xdp::workers::WorkerThreadsConfig;
use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Rate limit for "too big", for other ICMP errors and for TCP resets, each across all workers.
const ERROR_REPLIES_PER_S: u32 = 1_000;
/// Capacity of the event queue from the workers to the control plane. Excess events are dropped and counted.
const EVENT_QUEUE_CAPACITY: usize = 4_096;

/// The results of the earlier startup steps, from which [`assemble_node`] builds the node.
pub(crate) struct NodeAssemblyInputs {
    pub config: Config,
    /// The number that distinguishes this run of the daemon from earlier ones.
    pub incarnation: u32,
    /// True if the state directory was empty and writable.
    pub is_first_start: bool,
    pub policy_store: Arc<PolicyStore>,
    /// The policy from the local file. A cluster member has none yet, because it gets the cluster's later.
    pub active_policy: Option<Arc<ActivePolicy>>,
    pub schedule_clock: Arc<ScheduleClock>,
    /// The result of the first check that kernel forwarding is off.
    pub fail_closed_guard_status: GuardStatus,
    pub member_starter: MemberStarter,
    pub fault_injector: FaultInjector,
    pub saved_sessions: Option<SavedSessions>,
    /// The runtime for VPN encryption.
    pub gateway_runtime: Handle,
    /// The runtime for the tasks of [`UpdateDelivery`].
    pub delivery_runtime: Handle,
}

/// The workers, and the state that must exist before they start.
struct Dataplane {
    engine_params: SharedEngineParams,
    mirror_handle: MirrorHandle,
    neighbour_resolver: NeighbourResolver,
    redundancy: Arc<RedundancyState>,
    worker_events: Arc<WorkerEventHandler>,
    list_store: AddressListStore,
    /// The worker threads, or `None` on a witness.
    xdp_workers: Option<Arc<XdpWorkers>>,
    workers: NodeWorkers,
    port_control: Arc<dyn PortControl>,
    task_inputs: DataplaneTaskInputs,
}

/// The inputs of the dataplane's background tasks, which start only after the node is complete.
struct DataplaneTaskInputs {
    event_receiver: EventReceiver,
    kernel_mirror: KernelMirror,
    resolver_task: BoxFuture<'static, ()>,
    reply_index: Arc<ReplyIndex>,
}

/// Builds the node and starts its workers, kernel mirror, ports and supervision tasks. A witness runs none of
/// these.
pub(crate) fn assemble_node(
    params: NodeAssemblyInputs,
    tasks: &mut JoinSet<()>,
) -> Result<(Arc<Node>, Option<Arc<XdpWorkers>>), CommandFailure> {
    let config: Config = params.config;
    let active_policy: Option<&ActivePolicy> = params.active_policy.as_deref();
    let journal: Arc<EventJournal> = EventJournal::open(&config.cluster.state_directory);
    let limit_reporter: LimitReporter = LimitReporter::new(params.policy_store.clone(), journal.clone());
    let restore_sessions = |engines: &mut [ReplicatedEngine]| {
        if let Some(saved) = params.saved_sessions {
            saved_sessions::restore(saved, &params.policy_store.name_registry(), &config, engines);
        }
    };
    let dataplane: Dataplane = start_dataplane(
        &config,
        params.incarnation,
        active_policy,
        params.schedule_clock.now(),
        restore_sessions,
        limit_reporter,
        tasks,
    )?;
    let session_watchers: Arc<WatcherRegistry> =
        WatcherRegistry::new(dataplane.workers.clone(), config.exports_all_sessions());
    let flow_logs: Arc<FlowLogs> =
        Arc::new(FlowLogs::start(&config, &dataplane.mirror_handle, dataplane.engine_params.clock, tasks));
    let on_delivery_threads: EnterGuard<'_> = params.delivery_runtime.enter();
    let update_delivery: UpdateDelivery = UpdateDelivery::start(
        &dataplane.workers,
        active_policy.map(|p| p.policy.clone()),
        dataplane.list_store.subscribe_addresses(),
        &params.schedule_clock,
        dataplane.mirror_handle.subscribe_updates(),
        tasks,
    );
    drop(on_delivery_threads);
    let drills: DrillCoordinatorState = DrillCoordinatorState::new(&config.cluster.state_directory);
    let rule_usage: Arc<RuleUsageStore> = Arc::new(RuleUsageStore::open(&config.cluster.state_directory));
    record_startup_events(&journal, active_policy);

    let core: Arc<NodeCore> = Arc::new(NodeCore {
        config,
        clock: dataplane.engine_params.clock,
        workers: dataplane.workers,
        policy: params.policy_store,
        address_lists: dataplane.list_store,
        schedule_clock: params.schedule_clock,
        update_delivery,
        kernel_mirror: dataplane.mirror_handle,
        neighbour_resolver: dataplane.neighbour_resolver,
        port_control: dataplane.port_control,
        membership: Arc::default(),
        uplinks: arc_swap::ArcSwap::default(),
        probe_results: arc_swap::ArcSwap::default(),
        followers: Default::default(),
        policy_reload_lock: tokio::sync::Mutex::default(),
        journal,
    });
    let replication: Arc<NodeReplicationState> = NodeReplicationState::new(
        dataplane.engine_params,
        core.workers.clone(),
        core.policy.clone(),
        dataplane.redundancy.clone(),
        core.journal.clone(),
    );
    let ageing: Arc<AgeingManager> = AgeingManager::new(
        core.clone(),
        replication.clone(),
        dataplane.redundancy.clone(),
        session_watchers.clone(),
    );
    let gateway: Arc<Gateway> =
        Gateway::new(core.clock, core.workers.worker_count(), params.gateway_runtime, flow_logs.clone());
    let (list_editor, list_edits): (ListEditor, EditQueue) = ListEditor::new();
    let node: Arc<Node> = Arc::new(Node {
        core: core.clone(),
        workers_alive: (0..core.workers.worker_count()).map(|_| AtomicBool::new(true)).collect(),
        worker_saturation_note: Mutex::default(),
        reported_incarnations: Mutex::default(),
        worker_event_handler: dataplane.worker_events,
        session_watchers,
        flow_logs,
        port_runtimes: PortRuntimeMap::default(),
        fail_closed_guard_status: Mutex::new(params.fail_closed_guard_status),
        member_starter: params.member_starter,
        replication,
        redundancy: dataplane.redundancy,
        gateway,
        ageing,
        fault_injector: params.fault_injector,
        drills,
        rule_usage,
        load_history: LoadHistory::open(&core.config.cluster.state_directory),
        accepted_peer_differences: AcceptedReadinessDifferences::load(&core.config.cluster.state_directory),
        problems: Arc::default(),
        unreplicated_peers: Mutex::default(),
        port_probes: Mutex::default(),
        is_stopping: AtomicBool::default(),
        config_file_at_start: health::read_config_file(&core.config),
        commit_confirm: CommitConfirm::default(),
        zone_services_status: Arc::new(services::ZoneServicesStatus::load(
            &core.config,
            params.is_first_start,
        )),
        list_editor,
        host_names: Arc::default(),
        list_freshness: Arc::new(lists::ListFreshness::open(&core.config.cluster.state_directory)),
    });

    if core.config.role == Role::Node {
        spawn_dataplane_tasks(&node, dataplane.task_inputs, tasks);
        spawn_component_tasks(&node, list_edits, tasks);
    }
    Ok((node, dataplane.xdp_workers))
}

/// Creates the state that the workers depend on and, on a forwarding node, starts the workers.
fn start_dataplane(
    config: &Config,
    incarnation: u32,
    active_policy: Option<&ActivePolicy>,
    time: ScheduleTime,
    restore_sessions: impl FnOnce(&mut [ReplicatedEngine]),
    limit_reporter: LimitReporter,
    tasks: &mut JoinSet<()>,
) -> Result<Dataplane, CommandFailure> {
    let is_forwarding_node: bool = config.role == Role::Node;
    let clock: UptimeClock = UptimeClock::start(time_since_system_boot);
    let (mirror, mirror_handle): (KernelMirror, MirrorHandle) =
        KernelMirror::new(NodeCore::port_bindings(config, active_policy.map(|it| &*it.policy)));
    let kernel_mirror: KernelMirror = mirror.with_static_multicast_routes(config.multicast.clone());
    let (neighbour_resolver, resolver_task): (NeighbourResolver, _) =
        NeighbourResolver::new(mirror_handle.subscribe_updates());
    let redundancy: Arc<RedundancyState> = RedundancyState::new(config);
    let worker_events: Arc<WorkerEventHandler> = Arc::new(WorkerEventHandler::new(
        neighbour_resolver.clone(),
        mirror_handle.clone(),
        redundancy.clone(),
        limit_reporter,
    ));
    let has_log_backlog: bool = !config.syslog.is_empty() || !config.ipfix.is_empty();
    let (event_senders, event_receiver): (Vec<EventRingSender>, EventReceiver) = flowlog::create_event_rings(
        if is_forwarding_node { config.workers.worker_count } else { 0 },
        has_log_backlog,
    );
    let engine_params: SharedEngineParams =
        SharedEngineParams { incarnation, hash_key: [rand::random(), rand::random()], clock };
    let fastpath: FastPathSetup = FastPathSetup::open(config, engine_params.hash_key);
    let shards: u16 = config.workers.worker_count;
    let largest_shard: u32 = config.session_table_capacity.div_ceil(u32::from(shards).max(1));
    let reply_index: Arc<ReplyIndex> = Arc::new(ReplyIndex::new(
        shards,
        largest_shard + EngineConfig::extra_replica_slots_for(largest_shard),
    ));
    let list_store: AddressListStore =
        AddressListStore::open(&config.cluster.state_directory).map_err(CommandFailure::usage_error)?;
    let port_settings: PortSettings = build_port_settings(config);
    let xdp_workers: Option<Arc<XdpWorkers>> = if is_forwarding_node {
        let address_lists: Arc<AddressListSnapshot> = list_store.subscribe_addresses().borrow().clone();
        let mut engines: Vec<ReplicatedEngine> = build_engines(
            config,
            active_policy.map(|it| Arc::new(it.policy.at_time(time))),
            address_lists,
            &engine_params,
            redundancy.active_groups(),
            &reply_index,
            &fastpath,
        )?;
        restore_sessions(&mut engines);
        let threads: WorkerThreadsConfig = worker_threads_config(config, &port_settings, clock, &fastpath);
        Some(start_workers(&threads, engines, &worker_events, event_senders, tasks)?)
    } else {
        None
    };
    let (workers, port_control): (NodeWorkers, Arc<dyn PortControl>) =
        worker_and_port_handles(xdp_workers.as_ref(), port_settings, fastpath.into_maps());
    Ok(Dataplane {
        engine_params,
        mirror_handle,
        neighbour_resolver,
        redundancy,
        worker_events,
        list_store,
        xdp_workers,
        workers,
        port_control,
        task_inputs: DataplaneTaskInputs {
            event_receiver,
            kernel_mirror,
            resolver_task: Box::pin(resolver_task),
            reply_index,
        },
    })
}

fn record_startup_events(journal: &EventJournal, active_policy: Option<&ActivePolicy>) {
    journal.record_daemon_start();
    if let Some(active_policy) = active_policy {
        journal
            .record(event::policy_file_loaded(active_policy.policy.revision(), &active_policy.loaded_from));
    }
}

/// Starts the tasks that drain the workers' event rings, mirror the kernel's tables, resolve neighbours and
/// open the interfaces.
fn spawn_dataplane_tasks(node: &Node, pending: DataplaneTaskInputs, tasks: &mut JoinSet<()>) {
    let core: &NodeCore = &node.core;
    tasks.spawn(
        pending
            .event_receiver
            .run_drain_loop(node.session_watchers.clone(), node.flow_logs.clone(), core.policy.clone())
            .boxed(),
    );
    tasks.spawn(pending.kernel_mirror.run().boxed());
    tasks.spawn(pending.resolver_task.boxed());
    let port_reconciler: PortReconciler = PortReconciler::new(
        core.port_control.clone(),
        pending.reply_index,
        core.kernel_mirror.clone(),
        node.port_runtimes.clone(),
        core.update_delivery.subscribe_policy(),
        node.redundancy.relayed_groups.subscribe(),
        node.problems.clone(),
    );
    tasks.spawn(port_reconciler.run().boxed());
}

/// Starts the health checks and the background tasks of a forwarding node's components.
fn spawn_component_tasks(node: &Arc<Node>, list_edits: EditQueue, tasks: &mut JoinSet<()>) {
    let core: &Arc<NodeCore> = &node.core;
    tasks.spawn(supervise::monitor_workers(node.clone()).boxed());
    tasks.spawn(supervise::monitor_worker_load(node.clone()).boxed());
    tasks.spawn(supervise::monitor_fail_closed_guards(node.clone()).boxed());
    tasks.spawn(health::ipsec::monitor_drops(core.clone(), node.problems.clone()).boxed());
    tasks.spawn(crate::uplinks::maintain_uplinks(node.clone()).boxed());
    tasks.spawn(readiness::monitor_readiness(node.clone()).boxed());
    tasks.spawn(health::min_age::monitor_replies(node.clone()).boxed());
    tasks.spawn(health::advertise_health(node.clone()).boxed());
    let reloading_node: Arc<Node> = node.clone();
    let has_unconfirmed_reload =
        move || reloading_node.commit_confirm.awaiting_confirmation_notice().is_some();
    let status: &Arc<services::ZoneServicesStatus> = &node.zone_services_status;
    tasks.spawn(
        services::enforce_zone_services(core.clone(), status.clone(), has_unconfirmed_reload.clone()).boxed(),
    );
    tasks.spawn(status.clone().watch_foreign_rules().boxed());
    tasks.spawn(
        services::saved::save_rules_for_boot(
            core.clone(),
            status.clone(),
            node.problems.clone(),
            has_unconfirmed_reload,
        )
        .boxed(),
    );
    tasks.spawn(ageing::sample_occupancy(node.ageing.clone()).boxed());
    tasks.spawn(ageing::run_ageing_controller(node.ageing.clone()).boxed());
    tasks.spawn(syn_cookie::maintain_secret(core.clone()).boxed());
    tasks.spawn(
        redundancy::run_groups(core.clone(), node.redundancy.clone(), node.port_runtimes.clone()).boxed(),
    );
    tasks.spawn(
        load_history::record_load_samples(
            core.clone(),
            node.zone_services_status.clone(),
            node.load_history.clone(),
        )
        .boxed(),
    );
    tasks.spawn(rule_usage::save_periodically(core.clone(), node.rule_usage.clone()).boxed());
    tasks.spawn(
        neighbours::sync_neighbours_from_active_nodes(
            core.clone(),
            node.redundancy.clone(),
            node.replication.clone(),
        )
        .boxed(),
    );
    tasks.spawn(
        lists::run_list_tasks(
            core.clone(),
            node.replication.clone(),
            node.list_editor.clone(),
            list_edits,
            node.host_names.clone(),
        )
        .boxed(),
    );
    tasks.spawn(node.list_freshness.clone().follow_members(core.clone(), node.replication.clone()).boxed());
    tasks.spawn(
        crate::schedules::run_schedules(core.clone(), node.replication.clone(), node.problems.clone())
            .boxed(),
    );
    tasks.spawn(lists::save_periodically(core.clone(), node.problems.clone()).boxed());
    tasks.spawn(
        gateway::run_gateway(
            core.clone(),
            node.gateway.clone(),
            node.redundancy.clone(),
            node.replication.clone(),
            node.zone_services_status.clone(),
        )
        .boxed(),
    );
}

/// Builds one engine per worker, each with its share of the session table.
fn build_engines(
    config: &Config,
    policy: Option<Arc<Policy>>,
    address_lists: Arc<AddressListSnapshot>,
    engine_params: &SharedEngineParams,
    active_groups: Arc<ActiveGroups>,
    reply_index: &Arc<ReplyIndex>,
    fastpath: &FastPathSetup,
) -> Result<Vec<ReplicatedEngine>, CommandFailure> {
    let count = config.workers.worker_count;
    let shards = u32::from(count);
    let SharedEngineParams { incarnation, hash_key, .. } = *engine_params;
    let (routes, alg_state) = (Arc::new(RouteSnapshot::empty()), Arc::<SharedAlgState>::default());
    let limit_state: Arc<SharedLimitState> =
        Arc::new(SharedLimitState::new(hash_key, config.session_table_capacity));
    let engines = (0..count).map(|shard_index| {
        // The first shards take the remainder, so that the sum is the configured capacity.
        let session_capacity: u32 = config.session_table_capacity / shards
            + u32::from(u32::from(shard_index) < config.session_table_capacity % shards);
        let engine_config = EngineConfig {
            shard_index,
            shard_count: count,
            session_capacity,
            extra_replica_slots: EngineConfig::extra_replica_slots_for(session_capacity),
            hash_key,
            node_id: config.node_id,
            incarnation,
            icmp_errors_per_s: (ERROR_REPLIES_PER_S / shards).max(1),
            fragment_config: FragmentConfig {
                max_datagrams: config.fragments.max_datagrams / shards,
                ..config.fragments
            },
        };
        let mut engine =
            Engine::new(engine_config, routes.clone()).map_err(|e| CommandFailure::error(e.to_string()))?;
        engine.shard_state.set_shared_alg_state(alg_state.clone());
        engine.forwarder.set_shared_active_groups(active_groups.clone());
        engine.forwarder.set_probe_mark(*crate::uplinks::PROBE_MARK);
        engine.shard_state.prefault_session_table().map_err(|e| {
            CommandFailure::error(format!(
                "cannot allocate the session table: {e}\n  help: lower `table.capacity`"
            ))
        })?;
        engine.shard_state.set_has_session_watcher(config.exports_all_sessions());
        engine.shard_state.set_shared_limit_state(limit_state.clone());
        engine.shard_state.set_shared_reply_index(reply_index.clone());
        // Without this table no port opens, and the ports report the cause.
        if let Some(table) = tidegate_xdp::program::nat_ping_table() {
            engine.shard_state.set_nat_ping_table(table);
        }
        if let Some(memory) = fastpath.memory() {
            engine.shard_state.attach_fastpath(memory);
        }
        engine.shard_state.set_address_lists(address_lists.clone());
        match &policy {
            Some(policy) => _ = engine.set_policy(policy.clone()),
            // A node that starts without a policy may allocate no NAT ports yet. A cluster member gets them
            // from the cluster later.
            None => engine.shard_state.set_snat_port_blocks(PortBlocks::NONE),
        }
        Ok(engine.into())
    });
    engines.collect()
}

fn worker_threads_config(
    config: &Config,
    ports: &PortSettings,
    clock: UptimeClock,
    fastpath: &FastPathSetup,
) -> WorkerThreadsConfig {
    WorkerThreadsConfig {
        umem: packet_memory_config(config, ports),
        cpu_by_worker: config.workers.cpus.iter().flatten().map(|c| usize::from(*c)).collect(),
        idle_config: IdleConfig { spin_us: config.workers.spin_us, ..IdleConfig::default() },
        uptime_clock: clock,
        fastpath_memory: fastpath.memory(),
    }
}

/// Starts the worker threads. Each sends its flow events to its own ring in `event_senders`, and all other
/// events to `events`.
fn start_workers(
    settings: &WorkerThreadsConfig,
    engines: Vec<ReplicatedEngine>,
    events: &Arc<WorkerEventHandler>,
    event_senders: Vec<EventRingSender>,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<XdpWorkers>, CommandFailure> {
    let (sender, receiver) = mpsc::channel::<EngineEvent>(EVENT_QUEUE_CAPACITY);
    tasks.spawn(handle_worker_events(receiver, events.clone()).boxed());
    let mut event_senders = event_senders.into_iter();
    dataplane::spawn_workers(settings, engines, &mut |_| {
        let (sender, mut event_sender) = (sender.clone(), event_senders.next());
        Box::new(move |event| match (event, &mut event_sender) {
            (
                EngineEvent::Session(_) | EngineEvent::Refused(_) | EngineEvent::EventsDropped(_),
                Some(event_sender),
            ) => event_sender.push(event),
            (event, _) => sender.try_send(event).is_ok(),
        })
    })
    .map_err(|e| CommandFailure::error(e.to_string()))
}

/// Returns the hook and socket settings. The number of sockets per worker is derived from the NIC queues of all
/// configured interfaces, before the first interface is opened.
fn build_port_settings(config: &Config) -> PortSettings {
    let selector = |port: &PortConfig| match &port.selector {
        InterfaceSelector::Interface(name) => PortSelector::Name(name.clone()),
        InterfaceSelector::Address(address) => PortSelector::Address(*address),
        InterfaceSelector::Prefix(prefix) => PortSelector::Prefix(*prefix),
    };
    let ports: Vec<PortSelector> = config.ports.iter().map(selector).collect();
    let ports_with = |hook: HookConfig| -> PortSet {
        config.ports.iter().zip(0..).filter(|(port, _)| port.hook == hook).map(|(_, id)| PortId(id)).collect()
    };
    PortSettings {
        forced_xdp_ports: ports_with(HookConfig::Xdp),
        forced_tc_ports: ports_with(HookConfig::Tc),
        rings: RingSizes::default(),
        socket_mode: if config.frames.zero_copy { SocketMode::ZeroCopy } else { SocketMode::Copy },
        sockets_per_worker: max_sockets_per_worker(&ports, config.workers.worker_count),
    }
}

/// Returns the layout of the packet memory. Unless the configuration says otherwise, each worker gets as many
/// buffers as its sockets can use.
fn packet_memory_config(config: &Config, ports: &PortSettings) -> UmemConfig {
    let max_frames: u32 =
        AUTO_FRAMES_PER_WORKER_MAX.min(FRAMES_TOTAL_MAX / u32::from(config.workers.worker_count));
    let usable_frames: u32 = ports.rings.frames_per_worker(ports.sockets_per_worker).min(max_frames);
    UmemConfig {
        worker_count: config.workers.worker_count,
        frames_per_worker: config.frames.per_worker.unwrap_or(usable_frames),
        frame_bytes: config.frames.size_bytes,
    }
}

async fn handle_worker_events(mut receiver: mpsc::Receiver<EngineEvent>, events: Arc<WorkerEventHandler>) {
    while let Some(event) = receiver.recv().await {
        events.handle_event(event);
    }
}
