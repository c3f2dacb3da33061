//! The daemon's startup and shutdown sequence.

use super::last_stop;
use crate::cluster::{MemberStarter, run_policy_activation};
use crate::control::{self, ControlSocket, control_router, metrics_router};
use crate::core::journal;
use crate::core::journal::event;
use crate::core::schedule_clock::ScheduleClock;
use crate::faults::FaultInjector;
use crate::node::Node;
use crate::policy::trial_record::TrialRecord;
use crate::policy::{PolicyLoadError, PolicyStore, StartupPolicy};
use crate::process::assemble::{NodeAssemblyInputs, assemble_node};
use crate::process::caps;
use crate::process::logging;
use crate::process::ready_file;
use crate::process::saved_sessions;
use crate::process::supervise;
use crate::process::systemd;
use crate::replication;
use crate::report::metrics::MetricsRenderer;
use crate::services;
use crate::telemetry::log_queue;
use axum::Router;
use futures::FutureExt;
use futures::future::OptionFuture;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::serve::{ApiListener, serve};
use tidegate_api::{GuardStatus, ReadOnlyUnixGroup};
use tidegate_config::startup::StartupPrediction;
use tidegate_config::{Config, Role};
use tidegate_health::condition::Condition;
use tidegate_policy::secrets::redact_lines;
use tidegate_sync_net::cluster::{LocalClusterMember, MemberOptions};
use tidegate_sync_net::identity::IdentityDirectory;
use tidegate_sync_net::impair::SharedImpairment;
use tidegate_workers::dataplane::XdpWorkers;
use tidegate_xdp::keep_awake::KeepAwakeThreads;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Control plane threads. They are mostly idle, and leave the cores to the workers.
const CONTROL_THREADS: usize = 2;
/// Threads that pass updates to the workers. They run no commands, which could delay the edge of a schedule. With two, one
/// can compare large address lists while the other delivers.
const DELIVERY_THREADS: usize = 2;
/// Threads for cluster traffic. Each incoming message passes through several tasks, and a single thread
/// avoids cross-thread wakeups.
const CLUSTER_NETWORK_THREADS: usize = 1;
/// VPN encryption threads per worker.
const GATEWAY_THREADS_PER_WORKER: usize = 1;
/// Timeout for each of these shutdown steps: closing the cluster connections, stopping the workers, and
/// stopping each tokio runtime.
const SHUTDOWN_STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Nice value of the control, delivery, network and gateway threads (see nice(2)). On a machine with few CPUs, listing
/// many sessions must not starve the workers.
const NON_WORKER_THREAD_NICE: i32 = 10;

/// The reason reported for an abnormal exit.
const TASK_EXITED_REASON: &str = "an internal task exited unexpectedly";

/// Maximum wait for the clock to pass an incarnation number that could not be saved. The limit covers a clock
/// that was set back. `INCARNATION_CLOCK_POLL_INTERVAL` is the polling interval.
const INCARNATION_CLOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const INCARNATION_CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before retrying to bind the metrics address.
const METRICS_BIND_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The runtimes other than that of the control threads.
struct RuntimeHandles {
    network: Handle,
    gateway: Handle,
    delivery: Handle,
}

/// Builds the router of the control socket.
type ControlRouterFn = fn(Arc<Node>, Arc<MetricsRenderer>) -> Router;

/// Runs the node until SIGTERM or SIGINT. Returns an error if startup fails, an internal task exits, or the
/// workers do not stop in time.
pub fn run(config_path: &Path) -> Result<(), CommandFailure> {
    run_and_flush_logs(config_path, control_router)
}

/// Like [`run`], but also serves routes that damage the session table. Only test programs may call this.
pub fn run_with_test_routes(config_path: &Path) -> Result<(), CommandFailure> {
    run_and_flush_logs(config_path, |node, metrics| {
        control_router(node.clone(), metrics).merge(control::test_router(node))
    })
}

fn run_and_flush_logs(config_path: &Path, build_router: ControlRouterFn) -> Result<(), CommandFailure> {
    tidegate_xdp::map_large_allocations_separately();
    let result = run_node(config_path, build_router);
    log_queue::flush();
    result
}

fn run_node(config_path: &Path, build_router: ControlRouterFn) -> Result<(), CommandFailure> {
    let mut config =
        tidegate_config::load(config_path).map_err(|e| CommandFailure::usage_error(e.to_string()))?;
    // Under systemd, a witness's directory is a symlink. Messages that ask the operator to move the directory
    // must show the real path.
    if let Ok(directory) = config.cluster.state_directory.canonicalize() {
        config.cluster.state_directory = directory;
    }
    logging::init(config.log_level, config.log_format);
    let is_first_start: bool = is_first_start(&config.cluster.state_directory);
    // A witness does not forward, so it needs no capabilities and leaves kernel forwarding alone.
    let guards = match config.role {
        Role::Node => {
            caps::check_capabilities().map_err(|e| CommandFailure::error(e.to_string()))?;
            supervise::enforce_kernel_forwarding_off(&[], &[], 0)
        }
        Role::Witness => GuardStatus::default(),
    };
    let read_group = find_read_only_group(&config)?;
    let socket = ControlSocket::bind(&config.control_socket, read_group.is_some())
        .map_err(|e| CommandFailure::error(e.to_string()))?;
    if config.role == Role::Witness {
        services::saved::delete_saved_rules(&config);
    }
    let (control, network) =
        (build_runtime("control", CONTROL_THREADS)?, build_runtime("network", CLUSTER_NETWORK_THREADS)?);
    let gateway = build_runtime(
        "gateway",
        GATEWAY_THREADS_PER_WORKER * usize::from(config.workers.worker_count.max(1)),
    )?;
    let delivery = build_runtime("delivery", DELIVERY_THREADS)?;
    let runtimes = RuntimeHandles {
        network: network.handle().clone(),
        gateway: gateway.handle().clone(),
        delivery: delivery.handle().clone(),
    };
    let result = control.block_on(run_daemon(config, is_first_start, guards, socket, build_router, runtimes));
    logging::silence_library_logs();
    for runtime in [control, delivery, network, gateway] {
        runtime.shutdown_timeout(SHUTDOWN_STEP_TIMEOUT);
    }
    result
}

/// Predicts a start with this valid configuration on this machine. Changes nothing, and works while a daemon runs.
pub fn predict_startup(config: &Config) -> StartupPrediction {
    let mut warnings: Vec<String> = Vec::new();
    let directory: &Path = &config.cluster.state_directory;
    let role_or_policy: Result<(), CommandFailure> = if LocalClusterMember::is_member_directory(directory) {
        IdentityDirectory::open(directory)
            .and_then(|opened| opened.map_or(Ok(None), |opened| opened.identity()))
            .map_err(|e| CommandFailure::error(format!("cannot start as a cluster member: {e}")))
            .and_then(|identity| identity.map_or(Ok(()), |identity| check_member_role(config, identity.role)))
    } else if config.policy.is_some() {
        let policy_store: PolicyStore = PolicyStore::open(config, is_first_start(directory));
        // A user who may not enter the state directory cannot tell a member from a former one.
        let is_hidden: bool =
            std::fs::read_dir(directory).is_err_and(|it| it.kind() == std::io::ErrorKind::PermissionDenied);
        warnings.extend(policy_store.former_member_error().filter(|_| !is_hidden).map(|it| it.to_string()));
        let loaded = policy_store.load_at_start(&TrialRecord::in_directory(directory));
        loaded.map(|it| warnings.extend(it.and_then(|it| it.rollback_notice))).map_err(policy_load_failure)
    } else {
        Ok(())
    };
    let failures: [Option<CommandFailure>; 2] = [find_read_only_group(config).err(), role_or_policy.err()];
    StartupPrediction {
        errors: failures.into_iter().flatten().map(|failure| failure.message).collect(),
        warnings,
    }
}

/// Returns true if the state directory is empty and writable, or is missing and can be created. Changes nothing.
fn is_first_start(state_directory: &Path) -> bool {
    let is_empty: bool = match std::fs::read_dir(state_directory) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    let existing: &Path = state_directory.ancestors().find(|it| it.exists()).unwrap_or(Path::new("."));
    is_empty && accessat(CWD, existing, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS).is_ok()
}

/// Checks that the configured role is the one with which this member joined its cluster.
fn check_member_role(config: &Config, member_role: Role) -> Result<(), CommandFailure> {
    if member_role == config.role {
        return Ok(());
    }
    Err(CommandFailure::usage_error(format!(
        "role mismatch: the cluster directory {0} was created with the role \"{1}\", but the configuration \
         has role = \"{2}\"\n  help: set `role` under [node] to \"{1}\", or use a different \
         `cluster.directory`",
        config.cluster.state_directory.display(),
        member_role.into_str(),
        config.role.into_str()
    )))
}

/// Looks up the group that has read-only access to the control socket.
fn find_read_only_group(config: &Config) -> Result<Option<ReadOnlyUnixGroup>, CommandFailure> {
    let Some(name) = &config.read_group else { return Ok(None) };
    ReadOnlyUnixGroup::find_in_etc_group(name).map(Some).ok_or_else(|| {
        CommandFailure::usage_error(format!(
            "`control.read_group` is \"{name}\", but this machine has no such group\n  help: run `groupadd \
             --system {name}`, or remove the key"
        ))
    })
}

fn build_runtime(name: &str, threads: usize) -> Result<Runtime, CommandFailure> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(name)
        // Workers are spawned from the main thread, so they do not inherit this nice value. If the call
        // fails, the thread keeps its priority.
        .on_thread_start(|| {
            rustix::process::setpriority_process(None, NON_WORKER_THREAD_NICE).unwrap_or_default()
        })
        .enable_all()
        .build()
        .map_err(|e| CommandFailure::error(format!("cannot start the {name} threads: {e}")))
}

fn policy_load_failure(error: PolicyLoadError) -> CommandFailure {
    let mut message = String::new();
    if let PolicyLoadError::Invalid { source_name, text, diagnostics } = &error {
        message = tidegate_policy::diagnostic::render(diagnostics, Some(&redact_lines(text)));
        message.push_str(&format!(
            "cannot start: the policy ({source_name}) has errors; no traffic is forwarded"
        ));
    } else {
        message.push_str(&error.to_string());
    }
    if matches!(error, PolicyLoadError::ReadFailed { .. }) {
        message.push_str(
            "\n  help: set `policy` in the configuration; see deploy/examples/policy.toml for an example",
        );
    }
    CommandFailure::new(Exit::Usage, message)
}

/// Opens the cluster membership if the node has one. Otherwise loads the local policy, if the node has one
/// and has never been a member.
async fn open_cluster_or_load_policy(
    config: &mut Config,
    member_starter: &MemberStarter,
    policy_store: &PolicyStore,
) -> Result<(Option<LocalClusterMember>, Option<StartupPolicy>), CommandFailure> {
    let directory = &config.cluster.state_directory;
    let opened = member_starter.start_stored_member(directory).await;
    if let Some(cluster) =
        opened.map_err(|e| CommandFailure::error(format!("cannot start as a cluster member: {e}")))?
    {
        check_member_role(config, cluster.role())?;
        if config.policy.is_some() {
            tracing::info!("ignoring the configured policy file: this node uses the cluster's policy");
        }
        config.name = cluster.local_node_name().to_owned();
        return Ok((Some(cluster), None));
    }
    if let Some(reason) = policy_store.former_member_error() {
        tracing::warn!("{reason}");
    }
    let record: TrialRecord = TrialRecord::in_directory(directory);
    let Some(loaded) = policy_store.load_at_start(&record).map_err(policy_load_failure)? else {
        return Ok((None, None));
    };
    if loaded.rollback_notice.is_none() {
        record.discard();
    }
    for warning in &loaded.active_policy.warnings {
        tracing::warn!("{}", warning.render(None).trim_end());
    }
    Ok((None, Some(loaded)))
}

/// Returns the hashes of the policy revisions whose text this member has stored, oldest first.
fn stored_revision_hashes(cluster: &LocalClusterMember) -> Vec<[u8; 32]> {
    let state = cluster.subscribe_state().borrow().clone();
    let enforced: Option<[u8; 32]> = cluster.subscribe_policy().borrow().as_ref().map(|it| it.text_sha256);
    state.policy.iter().filter(|it| it.text.is_some()).map(|it| it.sha256).chain(enforced).collect()
}

/// Returns the incarnation number for this start, which lets peers detect a restart. A member's number never
/// repeats. A standalone node has no peers and simply uses the clock.
async fn next_incarnation(config: &Config, is_member: bool) -> Result<u32, CommandFailure> {
    let clock_s =
        || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs() as u32);
    if !is_member {
        return Ok(clock_s());
    }
    let directory = IdentityDirectory::create(&config.cluster.state_directory);
    let incarnation = directory.and_then(|directory| directory.allocate_incarnation(clock_s()));
    let incarnation =
        incarnation.map_err(|e| CommandFailure::error(format!("cannot update the boot counter: {e}")))?;
    // If the number could not be saved (disk full), the next start relies on the clock alone. Wait for the
    // clock to advance, or peers could mistake the next incarnation for this one and send it no sessions.
    let started = Instant::now();
    while !incarnation.is_saved_to_disk
        && clock_s() <= incarnation.number
        && started.elapsed() < INCARNATION_CLOCK_WAIT_TIMEOUT
    {
        tokio::time::sleep(INCARNATION_CLOCK_POLL_INTERVAL).await;
    }
    Ok(incarnation.number)
}

async fn run_daemon(
    config: Config,
    is_first_start: bool,
    fail_closed_guard_status: GuardStatus,
    mut socket: ControlSocket,
    build_router: ControlRouterFn,
    runtimes: RuntimeHandles,
) -> Result<(), CommandFailure> {
    let mut signals = SignalHandlers::new()?;
    let mut tasks = JoinSet::new();
    let (node, xdp, incarnation) =
        start_node(config, is_first_start, fail_closed_guard_status, runtimes, &mut tasks).await?;
    let (stop, stopping) = watch::channel(false);
    let mut servers: JoinSet<()> = start_servers(&node, &mut socket, build_router, stopping)?;
    let (withdraw_tx, withdraw_rx) = watch::channel(false);
    let ready_config = node.core.config.ready_file.clone();
    let ready_file_task = ready_config.map(|ready_config| {
        tokio::spawn(ready_file::maintain_ready_file(node.clone(), ready_config, withdraw_rx))
    });
    log_startup(&node);
    let _awake = keep_cpus_awake(&node);
    tasks.spawn(systemd::run_notifier(node.clone()).boxed());
    // Replication starts on the main thread, which is not niced, because the heartbeat thread inherits its
    // priority.
    let stop_reason = tokio::select! {
        stop_reason = async {
            let stop_reason = signals.wait_for_shutdown(&node, &mut tasks).await;
            // Let routers move traffic away while this node still forwards and replicates.
            withdraw_tx.send_replace(true);
            // A node with a failed task must not keep its groups for the sake of the log.
            let flush = (stop_reason != TASK_EXITED_REASON).then(|| node.flow_logs.flush_before_stop());
            futures::future::join(OptionFuture::from(ready_file_task), OptionFuture::from(flush)).await;
            stop_reason
        } => stop_reason,
        () = replication::run_replication(node.core.clone(), node.replication.clone()) => TASK_EXITED_REASON,
    };
    withdraw_tx.send_replace(true);
    tracing::info!(why = stop_reason, "stopping");
    systemd::notify_stopping();
    node.core.journal.record(event::stopping(stop_reason));
    stop.send_replace(true);
    while servers.join_next().await.is_some() {}
    leave_and_save(&node, incarnation, stop_reason != TASK_EXITED_REASON, &mut tasks).await;
    // Dropping the last references closes the sockets and stops the threads. The XDP programs stay attached.
    let stopped = tokio::task::spawn_blocking(move || drop((node, xdp)));
    if tokio::time::timeout(SHUTDOWN_STEP_TIMEOUT, stopped).await.is_err() {
        return Err(CommandFailure::error("the workers did not stop in time; the daemon is exiting anyway"));
    }
    drop(socket);
    tracing::info!("stopped");
    if stop_reason == TASK_EXITED_REASON { Err(CommandFailure::error(stop_reason)) } else { Ok(()) }
}

/// Opens the saved state, and starts the workers and the node's tasks. Also returns the incarnation of this run.
async fn start_node(
    mut config: Config,
    is_first_start: bool,
    fail_closed_guard_status: GuardStatus,
    runtimes: RuntimeHandles,
    tasks: &mut JoinSet<()>,
) -> Result<(Arc<Node>, Option<Arc<XdpWorkers>>, u32), CommandFailure> {
    let policy_store = Arc::new(PolicyStore::open(&config, is_first_start));
    let impairments = Arc::<SharedImpairment>::default();
    let listen_addresses = config.cluster.listen_addresses.clone();
    let member_starter = MemberStarter::new(
        runtimes.network,
        MemberOptions { listen_addresses, impairments: impairments.clone(), ..MemberOptions::default() },
    );
    let (member_cluster, local_policy) =
        open_cluster_or_load_policy(&mut config, &member_starter, &policy_store).await?;
    let (active_policy, rollback_notice) =
        local_policy.map(|it| (it.active_policy, it.rollback_notice)).unzip();
    let stored_revisions: Vec<[u8; 32]> = member_cluster.iter().flat_map(stored_revision_hashes).collect();
    policy_store.finish_start(&config.cluster.state_directory, &stored_revisions);
    let incarnation = next_incarnation(&config, member_cluster.is_some()).await?;
    // A standalone node restores its sessions before the workers start. A member must first hear from its peers.
    let (saved_sessions, member_sessions) = match member_cluster.is_some() && config.role == Role::Node {
        true => (None, saved_sessions::read(&config)),
        false => (saved_sessions::take(&config).filter(|_| active_policy.is_some()), None),
    };
    let incarnation: u32 =
        saved_sessions.as_ref().map_or(incarnation, |it| incarnation.max(it.incarnation.saturating_add(1)));
    let faults = FaultInjector::new(config.allowed_drill_actions.clone(), impairments);
    // A witness never trusts its own clock, because a restarted node would follow it.
    let needs_members_for_time: bool = member_cluster.is_some() || config.role == Role::Witness;
    let params: NodeAssemblyInputs = NodeAssemblyInputs {
        config,
        incarnation,
        is_first_start,
        policy_store,
        active_policy,
        schedule_clock: Arc::new(ScheduleClock::new(needs_members_for_time)),
        fail_closed_guard_status,
        member_starter: member_starter.with_incarnation(incarnation),
        fault_injector: faults,
        saved_sessions,
        gateway_runtime: runtimes.gateway,
        delivery_runtime: runtimes.delivery,
    };
    let (node, xdp) = assemble_node(params, tasks)?;
    if last_stop::take_sessions_on_peer(&node.core.config.cluster.state_directory) {
        node.replication.await_saved_sessions_of_peers();
    }
    if let Some(notice) = rollback_notice.flatten() {
        node.problems.report(Condition::PolicyRolledBack, notice);
    }
    if member_cluster.is_some() {
        node.retire_policy_file();
    }
    node.core.membership.set_cluster(member_cluster);
    if let Some(saved) = member_sessions {
        saved_sessions::spawn_member_restore(node.core.clone(), node.replication.clone(), saved, tasks);
    }
    let request_handler = control::member_routes::member_request_handler(&node);
    tasks.spawn(
        run_policy_activation(
            node.core.clone(),
            node.replication.clone(),
            node.redundancy.clone(),
            request_handler,
        )
        .boxed(),
    );
    tasks.spawn(
        journal::run_membership_recorder(node.core.membership.clone(), node.core.journal.clone()).boxed(),
    );
    Ok((node, xdp, incarnation))
}

/// Hands the node's work to its peers, stops its tasks, and saves what the next run needs. `is_clean` is false after a
/// task has failed.
async fn leave_and_save(node: &Node, incarnation: u32, is_clean: bool, tasks: &mut JoinSet<()>) {
    // A file that has not been restored yet stays for the next start.
    let may_save: bool = is_clean && !node.replication.cancel_restore().await;
    node.redundancy.hand_over_groups().await;
    if let Some(cluster) = node.core.membership.cluster() {
        replication::release_nat_ports_at_shutdown(&cluster).await;
    }
    // Announce the departure before forwarding stops, so that peers need not wait for a heartbeat timeout.
    let departure = node.replication.flush_and_stop().await;
    // Transfer Raft leadership while this node still forwards.
    if let Some(cluster) = node.core.membership.cluster()
        && tokio::time::timeout(SHUTDOWN_STEP_TIMEOUT, cluster.shutdown()).await.is_err()
    {
        tracing::warn!("timed out closing the cluster connections; the daemon is stopping anyway");
    }
    tasks.shutdown().await;
    node.flow_logs.report_unsent_records();
    if let Err(error) = node.core.address_lists.save(SHUTDOWN_STEP_TIMEOUT).await {
        tracing::warn!("a restart may lose the latest changes to the blocks: {error}");
    }
    let (directory, is_member) =
        (&node.core.config.cluster.state_directory, node.core.membership.cluster().is_some());
    let is_clean_member_stop = is_member && !node.is_witness() && is_clean;
    if is_clean_member_stop && departure.as_ref().is_none_or(|it| it.awaits_saved_sessions) {
        last_stop::mark_sessions_on_peer(directory);
    }
    if may_save && departure.as_ref().map_or(!is_member, |it| it.must_save) {
        saved_sessions::save(&node.core, incarnation).await;
        departure.into_iter().for_each(|it| last_stop::save_peers(directory, incarnation, it.peers));
        crate::gateway::saved_peers::save(&node.gateway, directory);
    }
    node.load_history.save_at_shutdown().await;
    node.core.journal.flush();
}

/// Starts the control server and, if configured, the metrics server. Both run until `stopping` becomes true.
fn start_servers(
    node: &Arc<Node>,
    socket: &mut ControlSocket,
    build_router: ControlRouterFn,
    stopping: watch::Receiver<bool>,
) -> Result<JoinSet<()>, CommandFailure> {
    let mut servers: JoinSet<()> = JoinSet::new();
    let metrics: Arc<MetricsRenderer> = Arc::new(MetricsRenderer::default());
    if let Some(listener) = socket.take_listener() {
        let listener = tokio::net::UnixListener::from_std(listener)
            .map_err(|e| CommandFailure::error(format!("cannot use the control socket: {e}")))?;
        let router = build_router(node.clone(), metrics.clone());
        servers.spawn(
            serve(
                ApiListener::Control(listener, find_read_only_group(&node.core.config)?),
                router,
                stopping.clone(),
            )
            .boxed(),
        );
    }
    if let Some(address) = node.core.config.metrics_listen {
        servers.spawn(serve_metrics(node.clone(), address, metrics, stopping).boxed());
    }
    Ok(servers)
}

/// Serves metrics once the address can be bound, retrying without delaying the firewall's startup.
async fn serve_metrics(
    node: Arc<Node>,
    address: SocketAddr,
    metrics: Arc<MetricsRenderer>,
    mut stopping: watch::Receiver<bool>,
) {
    let listener = loop {
        match tokio::net::TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                let message = format!(
                    "metrics are unavailable: cannot listen on {address} (`metrics.listen`): {error}"
                );
                node.problems.report(Condition::MetricsUnavailable, message);
            }
        }
        if tokio::time::timeout(METRICS_BIND_RETRY_DELAY, stopping.wait_for(|is_stopping| *is_stopping))
            .await
            .is_ok()
        {
            return;
        }
    };
    node.problems.mark_resolved(Condition::MetricsUnavailable);
    serve(ApiListener::Metrics(listener), metrics_router(node, metrics), stopping).await;
}

/// Keeps CPUs out of sleep states if `workers.keep_awake` is set.
fn keep_cpus_awake(node: &Node) -> Option<KeepAwakeThreads> {
    if !node.core.config.workers.keep_awake || node.is_witness() {
        return None;
    }
    KeepAwakeThreads::start()
        .inspect_err(|error| {
            tracing::warn!(
                %error,
                "cannot keep the CPUs out of sleep states (`workers.keep_awake`); latency may be higher"
            )
        })
        .ok()
}

fn log_startup(node: &Node) {
    tracing::info!(
        node = node.name(),
        role = node.core.config.role.into_str(),
        cluster = node.core.membership.cluster().map(|c| c.cluster_id_and_name().1.to_owned()),
        control = %node.core.config.control_socket.display(),
        policy_revision = node.core.policy.active_policy().map(|p| p.policy.revision()),
        workers = node.core.workers.worker_count(),
        capacity = node.core.config.session_table_capacity,
        "tidegate {} started",
        env!("CARGO_PKG_VERSION")
    );
}

/// The signal handlers that stop or reload the daemon.
struct SignalHandlers {
    sigterm: tokio::signal::unix::Signal,
    sigint: tokio::signal::unix::Signal,
    hangup: tokio::signal::unix::Signal,
}

impl SignalHandlers {
    fn new() -> Result<SignalHandlers, CommandFailure> {
        let listen =
            |kind| signal(kind).map_err(|e| CommandFailure::error(format!("cannot listen for signals: {e}")));
        Ok(SignalHandlers {
            sigterm: listen(SignalKind::terminate())?,
            sigint: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for a termination signal or for a permanent task to exit, and returns the reason. A task exit is
    /// a bug after which the daemon cannot safely continue. SIGHUP reloads the policy, like `policy reload`.
    async fn wait_for_shutdown(&mut self, node: &Arc<Node>, tasks: &mut JoinSet<()>) -> &'static str {
        loop {
            tokio::select! {
                _ = self.sigterm.recv() => return "SIGTERM",
                _ = self.sigint.recv() => return "SIGINT",
                _ = self.hangup.recv() => reload_policy(node).await,
                exited = tasks.join_next() => {
                    tracing::error!(ended = ?exited, "an internal task exited unexpectedly");
                    return TASK_EXITED_REASON;
                }
            }
        }
    }
}

async fn reload_policy(node: &Node) {
    if let Err(error) = node.reload_policy(false, None).await {
        if let PolicyLoadError::Invalid { diagnostics, .. } = &error {
            for finding in diagnostics {
                tracing::error!("{}", finding.render(None).trim_end());
            }
        }
        tracing::error!("{error}");
    }
}

#[cfg(test)]
mod tests {
    use super::is_first_start;

    /// Fails if a node with state counts as new, or if a new file system or a missing directory counts as state.
    #[test]
    fn first_start_needs_empty_state_directory() {
        let directory = tempfile::tempdir().unwrap();
        let (path, missing) = (directory.path(), directory.path().join("a/b"));
        assert!(is_first_start(&missing) && !path.join("a").exists());
        std::fs::create_dir(path.join("lost+found")).unwrap();
        assert!(is_first_start(path));
        std::fs::write(path.join("journal"), "").unwrap();
        assert!(!is_first_start(path) && !is_first_start(&path.join("journal/state")));
    }
}
