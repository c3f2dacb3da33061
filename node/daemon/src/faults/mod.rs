//! Injects faults into this node at the request of a drill.
//!
//! | Module | Contents |
//! |---|---|
//! | `fill` | Floods the session table with dummy sessions |
//! | `freeze` | Pauses and resumes the daemon from a child process |
//!
//! `drill.allow` in the configuration lists the permitted faults. Only one fault is active at a time, for at
//! most a minute. This node ends each fault itself, because the requester may no longer be reachable.

mod fill;
mod freeze;

pub use freeze::pause_parent;

use crate::core::NodeCore;
use crate::core::journal::{EventJournal, event};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_api::EventInfo;
use tidegate_api::{ActiveFault, FaultRequest, NodeFault, PartitionDirection, fault_description};
use tidegate_sync_net::impair::{Impairment, SharedImpairment};
use tidegate_util::lock;
use tokio::task::JoinHandle;

/// Maximum duration of a fault.
pub(crate) const FAULT_DURATION_MS_MAX: u64 = 60_000;
/// Maximum injected delay for packets between members.
const INJECTED_DELAY_MS_MAX: u32 = 5_000;
/// Grace period for the response to reach the requester before the daemon is killed, paused or isolated.
const FAULT_DELAY_FOR_RESPONSE_DELIVERY: Duration = Duration::from_millis(50);

/// The reason why a node refuses to inject a fault.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum FaultError {
    /// `drill.allow` does not list the fault.
    #[error(
        "node {node} does not allow the fault `{fault}` ({description}) in drills\n  \
         help: add this line under [drill] in that node's node.toml, then restart its daemon:\n    allow = \
         [{allow}]",
        description = fault_description(.fault)
    )]
    NotAllowed { node: String, fault: &'static str, allow: String },
    /// Another fault is still active.
    #[error(
        "the drill fault `{fault}` ({description}) is already active on {node}, and ends in \
         {remaining_ms} ms",
        description = fault_description(.fault)
    )]
    Busy { node: String, fault: &'static str, remaining_ms: u64 },
    /// The request is invalid or exceeds a limit.
    #[error("{0}")]
    Invalid(String),
    /// The fault cannot be injected on this node in its current state.
    #[error("{0}")]
    Impossible(String),
}

/// The active fault.
struct RunningFault {
    fault: NodeFault,
    ends_at: Instant,
    /// A task to abort when the fault is ended.
    task: Option<JoinHandle<()>>,
}

/// This node's fault injector.
pub(crate) struct FaultInjector {
    allowed_faults: Vec<&'static str>,
    impairments: Arc<SharedImpairment>,
    active_fault: Mutex<Option<RunningFault>>,
}

impl FaultInjector {
    pub(crate) fn new(
        allowed_faults: Vec<&'static str>,
        impairments: Arc<SharedImpairment>,
    ) -> FaultInjector {
        FaultInjector { allowed_faults, impairments, active_fault: Mutex::default() }
    }

    fn lock_active_fault(&self) -> MutexGuard<'_, Option<RunningFault>> {
        lock(&self.active_fault)
    }

    /// Returns true if `drill.allow` lists the fault.
    pub(crate) fn is_allowed(&self, fault_name: &str) -> bool {
        self.allowed_faults.contains(&fault_name)
    }

    /// Returns the permitted faults and the active one.
    pub(crate) fn status(&self, node: String) -> tidegate_api::FaultStatus {
        let running = self.lock_active_fault();
        let active = running.as_ref().and_then(|it| Some((it, remaining_ms(it.ends_at)?)));
        tidegate_api::FaultStatus {
            node,
            allowed_faults: self.allowed_faults.iter().map(ToString::to_string).collect(),
            active: active.map(|(it, remaining_ms)| ActiveFault { fault: it.fault.clone(), remaining_ms }),
        }
    }

    /// Returns an error if `drill.allow` does not list the fault.
    pub(crate) fn check_allowed(&self, core: &NodeCore, fault_name: &'static str) -> Result<(), FaultError> {
        if self.is_allowed(fault_name) {
            return Ok(());
        }
        let allow: Vec<String> =
            self.allowed_faults.iter().chain([&fault_name]).map(|it| format!("\"{it}\"")).collect();
        Err(FaultError::NotAllowed { node: core.name(), fault: fault_name, allow: allow.join(", ") })
    }

    /// Starts a fault, which ends automatically. `requester` is recorded in the log and the journal.
    pub(crate) async fn start(
        &self,
        core: &Arc<NodeCore>,
        request: FaultRequest,
        requester: &str,
    ) -> Result<(), FaultError> {
        let FaultRequest { fault, duration_ms, drill, requested_by: _ } = request;
        self.check_allowed(core, fault.name())?;
        let duration = validate_duration(&fault, duration_ms)?;
        let ends_at = Instant::now() + duration;
        self.register_active_fault(core, &fault, ends_at)?;
        let is_drill: bool = drill.is_some();
        let cause = drill
            .map_or_else(|| requester.to_owned(), |drill| format!("drill {drill}, requested by {requester}"));
        tracing::warn!(fault = fault.name(), lasts_ms = duration_ms, cause, "injecting a fault on this node");
        let event = event::fault_injected(&fault, duration_ms, &cause);
        let inject_result = self.record_and_inject(core, &fault, duration, ends_at, is_drill, event).await;
        let mut active = self.lock_active_fault();
        match (inject_result, active.as_mut()) {
            (Ok(task), Some(running)) => running.task = task,
            // A concurrent call has already ended the fault.
            (Ok(task), None) => task.iter().for_each(JoinHandle::abort),
            (Err(error), _) => {
                *active = None;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records the fault in the journal and then injects it. The order matters because the fault could
    /// prevent the recording. Returns the fault's background task, if any.
    async fn record_and_inject(
        &self,
        core: &Arc<NodeCore>,
        fault: &NodeFault,
        duration: Duration,
        ends_at: Instant,
        is_drill: bool,
        event: EventInfo,
    ) -> Result<Option<JoinHandle<()>>, FaultError> {
        let impossible = |reason: String| Err(FaultError::Impossible(reason));
        let cluster = core.membership.cluster();
        let impairment = match fault {
            NodeFault::Partition { peers, direction } => Some(Impairment {
                drop_inbound: *direction != PartitionDirection::Out,
                drop_outbound: *direction != PartitionDirection::In,
                ..no_op_impairment(peer_addresses(core, peers)?, ends_at)
            }),
            NodeFault::Loss { peers, percent } => Some(Impairment {
                loss_percent: *percent,
                ..no_op_impairment(peer_addresses(core, peers)?, ends_at)
            }),
            NodeFault::Delay { peers, delay_ms } => {
                let delay = Duration::from_millis((*delay_ms).into());
                Some(Impairment { delay, ..no_op_impairment(peer_addresses(core, peers)?, ends_at) })
            }
            NodeFault::ResignRaftLeadership if cluster.is_none() => {
                return impossible("this node is not a member of a cluster".to_owned());
            }
            NodeFault::FillTable { .. } if core.is_witness() => {
                return impossible("a witness has no session table to fill".to_owned());
            }
            _ => None,
        };
        core.journal.record(event);
        if impairment.is_some() {
            self.impairments.set(impairment);
        }
        match fault {
            NodeFault::Exit => {
                let journal = core.journal.clone();
                Ok(Some(tokio::spawn(async move { kill_daemon(&journal).await })))
            }
            NodeFault::Freeze => freeze::freeze_daemon(duration).map(|()| None),
            NodeFault::ResignRaftLeadership => {
                let reason: &str =
                    if cluster.as_ref().is_some_and(|it| it.health().leader == Some(it.local_node_id())) {
                        "no other member took over as Raft leader"
                    } else {
                        "it is not the Raft leader"
                    };
                if let Some(cluster) = cluster
                    && !cluster.step_down().await
                {
                    return impossible(format!("node {} did not step down, because {reason}", core.name()));
                }
                Ok(None)
            }
            NodeFault::FillTable { percent } => {
                Ok(Some(tokio::spawn(fill::fill_tables(core.workers.clone(), *percent, is_drill, ends_at))))
            }
            NodeFault::Partition { .. } | NodeFault::Loss { .. } | NodeFault::Delay { .. } => Ok(None),
        }
    }

    /// Atomically registers the fault as the active one. Fails if another fault is still active.
    fn register_active_fault(
        &self,
        core: &NodeCore,
        fault: &NodeFault,
        ends_at: Instant,
    ) -> Result<(), FaultError> {
        let mut active = self.lock_active_fault();
        if let Some(running) = active.as_ref()
            && let Some(remaining_ms) = remaining_ms(running.ends_at)
        {
            return Err(FaultError::Busy { node: core.name(), fault: running.fault.name(), remaining_ms });
        }
        *active = Some(RunningFault { fault: fault.clone(), ends_at, task: None });
        Ok(())
    }

    /// Ends the active fault early.
    pub(crate) async fn end_active_fault(&self, core: &Arc<NodeCore>) {
        let running = self.lock_active_fault().take();
        self.impairments.set(None);
        let Some(RunningFault { fault, ends_at, task }) = running else { return };
        if let Some(task) = task {
            task.abort();
            // It does not matter whether the task finished or was aborted.
            let _ = task.await;
        }
        if matches!(fault, NodeFault::FillTable { .. }) {
            fill::remove_dummy_sessions(&core.workers).await;
        }
        if remaining_ms(ends_at).is_some() {
            tracing::info!(
                fault = fault.name(),
                "the drill's fault ({}) was ended early",
                fault_description(fault.name())
            );
        }
    }
}

/// Returns the milliseconds left until `ends_at`, or `None` if that time has passed.
fn remaining_ms(ends_at: Instant) -> Option<u64> {
    let remaining = ends_at.saturating_duration_since(Instant::now());
    (!remaining.is_zero()).then_some(remaining.as_millis() as u64)
}

/// Validates the fault's parameters and returns its duration.
fn validate_duration(fault: &NodeFault, duration_ms: u64) -> Result<Duration, FaultError> {
    let invalid = |reason: String| {
        let name: &str = fault.name();
        let description: &str = fault_description(name);
        Err(FaultError::Invalid(format!("cannot inject the fault `{name}` ({description}): {reason}")))
    };
    match fault {
        NodeFault::Exit | NodeFault::ResignRaftLeadership => return Ok(Duration::ZERO),
        NodeFault::Loss { percent, .. } if !(1..=100).contains(percent) => {
            return invalid(format!("the packet loss must be between 1 and 100 %, not {percent} %"));
        }
        NodeFault::FillTable { percent } if !(1..=95).contains(percent) => {
            return invalid(format!(
                "the session table's fill level must be between 1 and 95 %, not {percent} %"
            ));
        }
        NodeFault::Delay { delay_ms, .. } if !(1..=INJECTED_DELAY_MS_MAX).contains(delay_ms) => {
            return invalid(format!(
                "the delay must be between 1 and {INJECTED_DELAY_MS_MAX} ms, not {delay_ms} ms"
            ));
        }
        _ => {}
    }
    if !(1..=FAULT_DURATION_MS_MAX).contains(&duration_ms) {
        return invalid(format!(
            "the duration must be between 1 and {FAULT_DURATION_MS_MAX} ms, not {duration_ms} ms"
        ));
    }
    Ok(Duration::from_millis(duration_ms))
}

/// Returns an impairment with no effect, for the caller to fill in. It starts after `FAULT_DELAY_FOR_RESPONSE_DELIVERY`.
fn no_op_impairment(affected_member_addresses: Vec<IpAddr>, ends_at: Instant) -> Impairment {
    let starts_at = Instant::now() + FAULT_DELAY_FOR_RESPONSE_DELIVERY;
    Impairment {
        affected_member_addresses,
        drop_inbound: false,
        drop_outbound: false,
        loss_percent: 0,
        delay: Duration::ZERO,
        starts_at,
        expires_at: ends_at,
    }
}

/// Returns the IP addresses of the named peers. No names give an empty list, which means all peers.
fn peer_addresses(core: &NodeCore, names: &[String]) -> Result<Vec<IpAddr>, FaultError> {
    let Some(cluster) = core.membership.cluster() else {
        return Err(FaultError::Impossible(
            "this node is not a member of a cluster, so it has no cluster traffic to disrupt".to_owned(),
        ));
    };
    let state = cluster.subscribe_state().borrow().clone();
    let mut addresses = Vec::new();
    for name in names {
        let member =
            state.members.iter().find(|(id, it)| it.name == *name && **id != cluster.local_node_id());
        let Some((_, member)) = member else {
            return Err(FaultError::Invalid(format!("this node has no cluster peer named {name}")));
        };
        addresses.extend(member.addresses.iter().map(|address| address.ip().to_canonical()));
    }
    Ok(addresses)
}

/// Kills the daemon with SIGKILL. First waits `FAULT_DELAY_FOR_RESPONSE_DELIVERY` for the response to reach the requester, and
/// flushes the journal.
async fn kill_daemon(journal: &EventJournal) {
    tokio::time::sleep(FAULT_DELAY_FOR_RESPONSE_DELIVERY).await;
    journal.flush();
    let own_pid = rustix::process::getpid();
    let killed = rustix::process::kill_process(own_pid, rustix::process::Signal::KILL);
    // PID 1 in a container does not receive its own SIGKILL. Docker Compose's `init: true` makes another
    // process PID 1.
    tracing::error!(
        error = killed.err().map(tracing::field::display),
        "a drill asked the daemon to crash, but SIGKILL had no effect. The daemon is aborting instead"
    );
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_fault_parameters_are_rejected() {
        let partition = NodeFault::Partition { peers: Vec::new(), direction: PartitionDirection::Both };
        assert_eq!(validate_duration(&partition, 60_000), Ok(Duration::from_secs(60)));
        assert_eq!(validate_duration(&NodeFault::Exit, 0), Ok(Duration::ZERO));
        for (fault, duration_ms) in [
            (partition.clone(), 60_001),
            (partition, 0),
            (NodeFault::Loss { peers: Vec::new(), percent: 101 }, 1),
            (NodeFault::FillTable { percent: 96 }, 1),
            (NodeFault::Delay { peers: Vec::new(), delay_ms: 0 }, 1),
        ] {
            let error = validate_duration(&fault, duration_ms).unwrap_err();
            assert!(error.to_string().contains(fault.name()), "{error}");
        }
    }
}
