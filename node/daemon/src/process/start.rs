//! The daemon's startup and shutdown sequence.

use crate::control::{self, ControlSocket, control_router, metrics_router};
use crate::node::Node;
use crate::parts::cluster::{MemberStarter, follow};
use crate::parts::faults::Faults;
use crate::parts::journal::{self, Happening};
use crate::parts::log_queue;
use crate::parts::policy::{LoadError, PolicyInForce, PolicyStore};
use crate::parts::replicate;
use crate::process::assemble::assemble;
use crate::process::caps;
use crate::process::logging;
use crate::process::ready_file;
use crate::process::supervise;
use crate::process::systemd;
use crate::report::metrics::MetricsRenderer;
use futures::future::OptionFuture;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tidegate_api::exit::{Exit, VerbFailure};
use tidegate_api::serve::{Listener, serve};
use tidegate_api::{Readers, Walls};
use tidegate_config::{Config, Role};
use tidegate_policy::hidden::hide_in_lines;
use tidegate_sync_net::cluster::{Cluster, Options};
use tidegate_sync_net::identity::Directory;
use tidegate_sync_net::impair::Impairments;
use tidegate_xdp::awake::KeepAwake;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Control plane threads. They are mostly idle, and leave the cores to the workers.
const CONTROL_THREADS: usize = 2;
/// Threads for cluster traffic. Each incoming message passes through several tasks, and a single thread
/// avoids cross-thread wakeups.
const NETWORK_THREADS: usize = 1;
/// VPN encryption threads per worker.
const GATEWAY_THREADS: usize = 1;
/// Timeout for each of these shutdown steps: closing the cluster connections, stopping the workers, and
/// stopping each tokio runtime.
const END_MAX: Duration = Duration::from_secs(5);

/// Nice value of the control, network and gateway threads (see nice(2)). On a machine with few CPUs, listing
/// many sessions must not starve the workers.
const CONTROL_NICE: i32 = 10;

/// The reason reported for an abnormal exit.
const TASK_ENDED: &str = "an internal task exited unexpectedly";

/// Maximum wait for the clock to pass an incarnation number that could not be saved. The limit covers a clock
/// that was set back. `CLOCK_LOOK` is the polling interval.
const UNKEPT_MAX: Duration = Duration::from_secs(3);
const CLOCK_LOOK: Duration = Duration::from_millis(50);
/// Delay before retrying to bind the metrics address.
const LISTEN_AGAIN: Duration = Duration::from_secs(2);

/// Runs the node until SIGTERM or SIGINT. Returns an error if startup fails, an internal task exits, or the
/// workers do not stop in time.
pub fn run(config: &Path) -> Result<(), VerbFailure> {
    let ended = run_node(config);
    log_queue::finish();
    ended
}

fn run_node(config: &Path) -> Result<(), VerbFailure> {
    let mut config = tidegate_config::load(config).map_err(|e| VerbFailure::usage(e.to_string()))?;
    // Under systemd, a witness's directory is a symlink. Messages that ask the operator to move the directory
    // must show the real path.
    if let Ok(directory) = config.cluster.directory.canonicalize() {
        config.cluster.directory = directory;
    }
    logging::start(config.log_level, config.log_format);
    // A witness does not forward, so it needs no capabilities and leaves kernel forwarding alone.
    let walls = match config.role {
        Role::Node => {
            caps::check().map_err(|e| VerbFailure::error(e.to_string()))?;
            supervise::first_wall(&[], 0)
        }
        Role::Witness => Walls::default(),
    };
    let readers = readers(&config)?;
    let socket = ControlSocket::bind(&config.control_socket, readers.is_some())
        .map_err(|e| VerbFailure::error(e.to_string()))?;
    let (control, network) = (runtime("control", CONTROL_THREADS)?, runtime("network", NETWORK_THREADS)?);
    let gateway = runtime("gateway", GATEWAY_THREADS * usize::from(config.workers.count.max(1)))?;
    let handles = [network.handle().clone(), gateway.handle().clone()];
    let result = control.block_on(daemon(config, walls, socket, handles));
    logging::end();
    for runtime in [control, network, gateway] {
        runtime.shutdown_timeout(END_MAX);
    }
    result
}

/// Looks up the group that has read-only access to the control socket.
fn readers(config: &Config) -> Result<Option<Readers>, VerbFailure> {
    let Some(name) = &config.read_group else { return Ok(None) };
    Readers::find(name).map(Some).ok_or_else(|| {
        VerbFailure::usage(format!(
            "`control.read_group` is \"{name}\", but this machine has no such group\n  help: run `groupadd \
             --system {name}`, or remove the key"
        ))
    })
}

fn runtime(name: &str, threads: usize) -> Result<Runtime, VerbFailure> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(name)
        // Workers are spawned from the main thread, so they do not inherit this nice value. If the call
        // fails, the thread keeps its priority.
        .on_thread_start(|| rustix::process::setpriority_process(None, CONTROL_NICE).unwrap_or_default())
        .enable_all()
        .build()
        .map_err(|e| VerbFailure::error(format!("cannot start the {name} threads: {e}")))
}

fn policy_failure(error: LoadError) -> VerbFailure {
    let mut message = String::new();
    if let LoadError::Invalid { from, text, findings } = &error {
        message = tidegate_policy::diagnostic::render(findings, Some(&hide_in_lines(text)));
        message.push_str(&format!("cannot start: the policy ({from}) has errors; no traffic is forwarded"));
    } else {
        message.push_str(&error.to_string());
    }
    if matches!(error, LoadError::Read { .. }) {
        message.push_str(
            "\n  help: set `policy` in the configuration; see deploy/examples/policy.toml for an example",
        );
    }
    VerbFailure::new(Exit::Usage, message)
}

/// Opens the cluster membership if the node has one. Otherwise loads the local policy file, if one is
/// configured.
async fn member_or_policy(
    config: &mut Config,
    member_starter: &MemberStarter,
    policy: &PolicyStore,
) -> Result<(Option<Cluster>, Option<Arc<PolicyInForce>>), VerbFailure> {
    let directory = &config.cluster.directory;
    let opened = member_starter.open(directory).await;
    if let Some(cluster) =
        opened.map_err(|e| VerbFailure::error(format!("cannot start as a cluster member: {e}")))?
    {
        if cluster.role() != config.role {
            return Err(VerbFailure::usage(format!(
                "role mismatch: the cluster directory {0} was created with the role \"{1}\", but the \
                 configuration has role = \"{2}\"\n  help: set `role` under [node] to \"{1}\", or use a \
                 different `cluster.directory`",
                directory.display(),
                cluster.role().name(),
                config.role.name()
            )));
        }
        if config.policy.is_some() {
            tracing::info!("ignoring the configured policy file: this node uses the cluster's policy");
        }
        config.name = cluster.name().to_owned();
        return Ok((Some(cluster), None));
    }
    if policy.path().is_none() {
        return Ok((None, None));
    }
    let in_force = policy.load(|_, _| Ok(())).map_err(policy_failure)?;
    for warning in &in_force.warnings {
        tracing::warn!("{}", warning.render(None).trim_end());
    }
    Ok((None, Some(in_force)))
}

/// Returns the incarnation number for this start. A member's number never repeats. A standalone node has no
/// peers and simply uses the clock.
async fn boot_number(config: &Config, member: bool) -> Result<u32, VerbFailure> {
    let clock_s =
        || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs() as u32);
    if !member {
        return Ok(clock_s());
    }
    let directory = Directory::create(&config.cluster.directory);
    let boot = directory.and_then(|directory| directory.next_boot(clock_s()));
    let boot = boot.map_err(|e| VerbFailure::error(format!("cannot update the boot counter: {e}")))?;
    // If the number could not be saved (disk full), the next start relies on the clock alone. Wait for the
    // clock to advance, or peers could mistake the next incarnation for this one and send it no sessions.
    let began = Instant::now();
    while !boot.is_kept && clock_s() <= boot.number && began.elapsed() < UNKEPT_MAX {
        tokio::time::sleep(CLOCK_LOOK).await;
    }
    Ok(boot.number)
}

async fn daemon(
    mut config: Config,
    walls: Walls,
    mut socket: ControlSocket,
    [network, gateway]: [Handle; 2],
) -> Result<(), VerbFailure> {
    let mut ends = EndCauses::new()?;
    let mut tasks = JoinSet::new();
    let policy = Arc::new(PolicyStore::new(config.policy.clone()));
    let impairments = Arc::<Impairments>::default();
    let listen = config.cluster.listen.clone();
    let member_starter = MemberStarter::new(
        network,
        Options { listen, impairments: impairments.clone(), ..Options::default() },
    );
    let (member, in_force) = member_or_policy(&mut config, &member_starter, &policy).await?;
    let boot = boot_number(&config, member.is_some()).await?;
    let faults = Faults::new(config.drill_allow.clone(), impairments);
    let (node, xdp) = assemble(
        config,
        boot,
        policy,
        in_force.as_ref(),
        walls,
        (member_starter.with_boot(boot), faults, gateway),
        &mut tasks,
    )?;
    node.core.membership.take(member);
    let answers = control::answer::handler(&node);
    tasks.spawn(follow(node.core.clone(), node.replication.clone(), node.redundancy.clone(), answers));
    tasks.spawn(journal::follow(node.core.membership.clone(), node.core.journal.clone()));
    let (stop, stopping) = watch::channel(false);
    let mut serving = JoinSet::new();
    let metrics = Arc::new(MetricsRenderer::default());
    if let Some(listener) = socket.take_listener() {
        let listener = tokio::net::UnixListener::from_std(listener)
            .map_err(|e| VerbFailure::error(format!("cannot use the control socket: {e}")))?;
        let router = control_router(node.clone(), metrics.clone());
        serving.spawn(serve(
            Listener::Control(listener, readers(&node.core.config)?),
            router,
            stopping.clone(),
        ));
    }
    if let Some(address) = node.core.config.metrics_listen {
        serving.spawn(serve_metrics(node.clone(), address, metrics, stopping));
    }
    let (leave, leaving) = watch::channel(false);
    let ready = node.core.config.ready.clone();
    let routers = ready.map(|ready| tokio::spawn(ready_file::keep(node.clone(), ready, leaving)));
    announce(&node);
    let _awake = keep_awake(&node);
    tasks.spawn(systemd::follow(node.clone()));
    // Replication starts on the main thread, which is not niced, because the heartbeat thread inherits its
    // priority.
    let why = tokio::select! {
        why = async {
            let why = ends.wait(&node, &mut tasks).await;
            // Let routers move traffic away while this node still forwards and replicates.
            leave.send_replace(true);
            OptionFuture::from(routers).await;
            why
        } => why,
        () = replicate::follow(node.core.clone(), node.replication.clone()) => TASK_ENDED,
    };
    leave.send_replace(true);
    tracing::info!(why, "stopping");
    systemd::ending();
    node.core.journal.note(Happening::Ending { cause: why.to_owned() });
    stop.send_replace(true);
    while serving.join_next().await.is_some() {}
    node.redundancy.hand_over().await;
    if let Some(cluster) = node.core.membership.cluster() {
        replicate::let_go_at_end(&cluster).await;
    }
    // Announce the departure before forwarding stops, so that peers need not wait for a heartbeat timeout.
    node.replication.leave().await;
    // Transfer Raft leadership while this node still forwards.
    if let Some(cluster) = node.core.membership.cluster()
        && tokio::time::timeout(END_MAX, cluster.shutdown()).await.is_err()
    {
        tracing::warn!("timed out closing the cluster connections; the daemon is stopping anyway");
    }
    tasks.shutdown().await;
    node.load.finish().await;
    node.core.journal.finish();
    // Dropping the last references closes the sockets and stops the threads. The XDP programs stay attached.
    let stopped = tokio::task::spawn_blocking(move || drop((node, xdp)));
    if tokio::time::timeout(END_MAX, stopped).await.is_err() {
        return Err(VerbFailure::error("the workers did not stop in time; the daemon is exiting anyway"));
    }
    drop(socket);
    tracing::info!("stopped");
    if why == TASK_ENDED { Err(VerbFailure::error(why)) } else { Ok(()) }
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
            Err(why) => {
                let why =
                    format!("metrics are unavailable: cannot listen on {address} (`metrics.listen`): {why}");
                node.troubles.note("metrics", why);
            }
        }
        if tokio::time::timeout(LISTEN_AGAIN, stopping.wait_for(|stops| *stops)).await.is_ok() {
            return;
        }
    };
    node.troubles.end("metrics");
    serve(Listener::Metrics(listener), metrics_router(node, metrics), stopping).await;
}

/// Keeps CPUs out of sleep states if `workers.keep_awake` is set.
fn keep_awake(node: &Node) -> Option<KeepAwake> {
    if !node.core.config.workers.keep_awake || node.is_witness() {
        return None;
    }
    KeepAwake::start()
        .inspect_err(|error| {
            tracing::warn!(
                %error,
                "cannot keep the CPUs out of sleep states (`workers.keep_awake`); latency may be higher"
            )
        })
        .ok()
}

fn announce(node: &Node) {
    tracing::info!(
        node = node.name(),
        role = node.core.config.role.name(),
        cluster = node.core.membership.cluster().map(|c| c.cluster().1.to_owned()),
        control = %node.core.config.control_socket.display(),
        policy_revision = node.core.policy.current().map(|p| p.policy.revision()),
        workers = node.core.workers.count(),
        capacity = node.core.config.capacity,
        "tidegate {} started",
        env!("CARGO_PKG_VERSION")
    );
}

/// The signal handlers that stop or reload the daemon.
struct EndCauses {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    hangup: tokio::signal::unix::Signal,
}

impl EndCauses {
    fn new() -> Result<EndCauses, VerbFailure> {
        let listen =
            |kind| signal(kind).map_err(|e| VerbFailure::error(format!("cannot listen for signals: {e}")));
        Ok(EndCauses {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for a termination signal or for a permanent task to exit, and returns the reason. A task exit is
    /// a bug after which the daemon cannot safely continue. SIGHUP reloads the policy, like `policy reload`.
    async fn wait(&mut self, node: &Arc<Node>, tasks: &mut JoinSet<()>) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                _ = self.hangup.recv() => reload(node).await,
                ended = tasks.join_next() => {
                    tracing::error!(?ended, "an internal task exited unexpectedly");
                    return TASK_ENDED;
                }
            }
        }
    }
}

async fn reload(node: &Node) {
    if let Err(error) = node.reload(false, None).await {
        if let LoadError::Invalid { findings, .. } = &error {
            for finding in findings {
                tracing::error!("{}", finding.render(None).trim_end());
            }
        }
        tracing::error!("{error}");
    }
}
