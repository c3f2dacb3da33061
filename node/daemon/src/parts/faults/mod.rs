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

pub use freeze::hold_parent;

use crate::parts::core::NodeCore;
use crate::parts::journal::{Happening, Journal};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_api::lock;
use tidegate_api::{CutWay, FaultNow, FaultRequest, NodeFault, fault_description};
use tidegate_sync_net::impair::{Impairment, Impairments};
use tokio::task::JoinHandle;

/// Maximum duration of a fault.
pub(crate) const LASTS_MS_MAX: u64 = 60_000;
/// Maximum injected delay for packets between members.
const DELAY_MS_MAX: u32 = 5_000;
/// Grace period for the response to reach the requester before the daemon is killed, paused or isolated.
const LAST_WORDS: Duration = Duration::from_millis(50);

/// The reason why a node refuses to inject a fault.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum FaultRefused {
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
struct Going {
    fault: NodeFault,
    until: Instant,
    /// A task to abort when the fault is ended.
    task: Option<JoinHandle<()>>,
}

/// This node's fault injector.
pub(crate) struct Faults {
    allowed: Vec<&'static str>,
    impairments: Arc<Impairments>,
    now: Mutex<Option<Going>>,
}

impl Faults {
    pub(crate) fn new(allowed: Vec<&'static str>, impairments: Arc<Impairments>) -> Faults {
        Faults { allowed, impairments, now: Mutex::default() }
    }

    fn now(&self) -> MutexGuard<'_, Option<Going>> {
        lock(&self.now)
    }

    /// Returns true if `drill.allow` lists the fault.
    pub(crate) fn allows(&self, word: &str) -> bool {
        self.allowed.contains(&word)
    }

    /// Returns the permitted faults and the active one.
    pub(crate) fn show(&self, node: String) -> tidegate_api::FaultsShow {
        let going = self.now();
        let now = going.as_ref().and_then(|it| Some((it, remaining_ms(it.until)?)));
        tidegate_api::FaultsShow {
            node,
            allowed: self.allowed.iter().map(ToString::to_string).collect(),
            now: now.map(|(it, remaining_ms)| FaultNow { fault: it.fault.clone(), remaining_ms }),
        }
    }

    /// Returns an error if `drill.allow` does not list the fault.
    pub(crate) fn check(&self, core: &NodeCore, word: &'static str) -> Result<(), FaultRefused> {
        if self.allows(word) {
            return Ok(());
        }
        let allow: Vec<String> = self.allowed.iter().chain([&word]).map(|it| format!("\"{it}\"")).collect();
        Err(FaultRefused::NotAllowed { node: core.name(), fault: word, allow: allow.join(", ") })
    }

    /// Starts a fault, which ends automatically. `by` identifies the requester.
    pub(crate) async fn begin(
        &self,
        core: &Arc<NodeCore>,
        request: FaultRequest,
        by: &str,
    ) -> Result<(), FaultRefused> {
        let FaultRequest { fault, lasts_ms, drill, by: _ } = request;
        self.check(core, fault.name())?;
        let lasts = lasts(&fault, lasts_ms)?;
        let until = Instant::now() + lasts;
        self.take_turn(core, &fault, until)?;
        let is_drill: bool = drill.is_some();
        let cause = drill.map_or_else(|| by.to_owned(), |drill| format!("drill {drill}, requested by {by}"));
        tracing::warn!(fault = fault.name(), lasts_ms, cause, "injecting a fault on this node");
        let happening = Happening::Fault { fault: fault.clone(), lasts_ms, cause };
        let begun = self.inflict(core, &fault, lasts, until, is_drill, happening).await;
        let mut now = self.now();
        match (begun, now.as_mut()) {
            (Ok(task), Some(going)) => going.task = task,
            // A concurrent call has already ended the fault.
            (Ok(task), None) => task.iter().for_each(JoinHandle::abort),
            (Err(refused), _) => {
                *now = None;
                return Err(refused);
            }
        }
        Ok(())
    }

    /// Records the fault in the journal and then injects it. The order matters because the fault could
    /// prevent the recording. Returns the fault's background task, if any.
    async fn inflict(
        &self,
        core: &Arc<NodeCore>,
        fault: &NodeFault,
        lasts: Duration,
        until: Instant,
        is_drill: bool,
        happening: Happening,
    ) -> Result<Option<JoinHandle<()>>, FaultRefused> {
        let impossible = |why: String| Err(FaultRefused::Impossible(why));
        let cluster = core.membership.cluster();
        let impairment = match fault {
            NodeFault::Cut { peers, way } => Some(Impairment {
                stops_in: *way != CutWay::Out,
                stops_out: *way != CutWay::In,
                ..impairment(addresses(core, peers)?, until)
            }),
            NodeFault::Loss { peers, percent } => {
                Some(Impairment { loss_percent: *percent, ..impairment(addresses(core, peers)?, until) })
            }
            NodeFault::Delay { peers, delay_ms } => {
                let delay = Duration::from_millis((*delay_ms).into());
                Some(Impairment { delay, ..impairment(addresses(core, peers)?, until) })
            }
            NodeFault::StepDown if cluster.is_none() => {
                return impossible("this node is not a member of a cluster".to_owned());
            }
            NodeFault::Fill { .. } if core.is_witness() => {
                return impossible("a witness has no session table to fill".to_owned());
            }
            _ => None,
        };
        core.journal.note(happening);
        if impairment.is_some() {
            self.impairments.set(impairment);
        }
        match fault {
            NodeFault::Exit => {
                let journal = core.journal.clone();
                Ok(Some(tokio::spawn(async move { exit(&journal).await })))
            }
            NodeFault::Freeze => freeze::freeze(lasts).map(|()| None),
            NodeFault::StepDown => {
                let why: &str = if cluster.as_ref().is_some_and(|it| it.health().leader == Some(it.id())) {
                    "no other member took over as Raft leader"
                } else {
                    "it is not the Raft leader"
                };
                if let Some(cluster) = cluster
                    && !cluster.step_down().await
                {
                    return impossible(format!("node {} did not step down, because {why}", core.name()));
                }
                Ok(None)
            }
            NodeFault::Fill { percent } => {
                Ok(Some(tokio::spawn(fill::fill(core.workers.clone(), *percent, is_drill, until))))
            }
            NodeFault::Cut { .. } | NodeFault::Loss { .. } | NodeFault::Delay { .. } => Ok(None),
        }
    }

    /// Atomically registers the fault as the active one. Fails if another fault is still active.
    fn take_turn(&self, core: &NodeCore, fault: &NodeFault, until: Instant) -> Result<(), FaultRefused> {
        let mut now = self.now();
        if let Some(going) = now.as_ref()
            && let Some(remaining_ms) = remaining_ms(going.until)
        {
            return Err(FaultRefused::Busy { node: core.name(), fault: going.fault.name(), remaining_ms });
        }
        *now = Some(Going { fault: fault.clone(), until, task: None });
        Ok(())
    }

    /// Ends the active fault early.
    pub(crate) async fn end(&self, core: &Arc<NodeCore>) {
        let going = self.now().take();
        self.impairments.set(None);
        let Some(Going { fault, until, task }) = going else { return };
        if let Some(task) = task {
            task.abort();
            // It does not matter whether the task finished or was aborted.
            let _ = task.await;
        }
        if matches!(fault, NodeFault::Fill { .. }) {
            fill::empty(&core.workers).await;
        }
        if remaining_ms(until).is_some() {
            tracing::info!(
                fault = fault.name(),
                "the drill's fault ({}) was ended early",
                fault_description(fault.name())
            );
        }
    }
}

/// Returns the milliseconds left until `until`, or `None` if that time has passed.
fn remaining_ms(until: Instant) -> Option<u64> {
    let left = until.saturating_duration_since(Instant::now());
    (!left.is_zero()).then_some(left.as_millis() as u64)
}

/// Validates the fault's parameters and returns its duration.
fn lasts(fault: &NodeFault, lasts_ms: u64) -> Result<Duration, FaultRefused> {
    let invalid = |why: String| {
        let name: &str = fault.name();
        let description: &str = fault_description(name);
        Err(FaultRefused::Invalid(format!("cannot inject the fault `{name}` ({description}): {why}")))
    };
    match fault {
        NodeFault::Exit | NodeFault::StepDown => return Ok(Duration::ZERO),
        NodeFault::Loss { percent, .. } if !(1..=100).contains(percent) => {
            return invalid(format!("the packet loss must be between 1 and 100 %, not {percent} %"));
        }
        NodeFault::Fill { percent } if !(1..=95).contains(percent) => {
            return invalid(format!(
                "the session table's fill level must be between 1 and 95 %, not {percent} %"
            ));
        }
        NodeFault::Delay { delay_ms, .. } if !(1..=DELAY_MS_MAX).contains(delay_ms) => {
            return invalid(format!("the delay must be between 1 and {DELAY_MS_MAX} ms, not {delay_ms} ms"));
        }
        _ => {}
    }
    if !(1..=LASTS_MS_MAX).contains(&lasts_ms) {
        return invalid(format!("the duration must be between 1 and {LASTS_MS_MAX} ms, not {lasts_ms} ms"));
    }
    Ok(Duration::from_millis(lasts_ms))
}

/// Returns an impairment with no effect, for the caller to fill in. It starts after `LAST_WORDS`.
fn impairment(peers: Vec<IpAddr>, until: Instant) -> Impairment {
    let (stops_in, stops_out, loss_percent, delay) = (false, false, 0, Duration::ZERO);
    let from = Instant::now() + LAST_WORDS;
    Impairment { peers, stops_in, stops_out, loss_percent, delay, from, until }
}

/// Returns the IP addresses of the named peers. No names give an empty list, which means all peers.
fn addresses(core: &NodeCore, names: &[String]) -> Result<Vec<IpAddr>, FaultRefused> {
    let Some(cluster) = core.membership.cluster() else {
        return Err(FaultRefused::Impossible(
            "this node is not a member of a cluster, so it has no cluster traffic to disrupt".to_owned(),
        ));
    };
    let state = cluster.state().borrow().clone();
    let mut all = Vec::new();
    for name in names {
        let member = state.members.iter().find(|(id, it)| it.name == *name && **id != cluster.id());
        let Some((_, member)) = member else {
            return Err(FaultRefused::Invalid(format!("this node has no cluster peer named {name}")));
        };
        all.extend(member.addresses.iter().map(|address| address.ip().to_canonical()));
    }
    Ok(all)
}

/// Kills the daemon with SIGKILL. First waits `LAST_WORDS` for the response to reach the requester, and
/// flushes the journal.
async fn exit(journal: &Journal) {
    tokio::time::sleep(LAST_WORDS).await;
    journal.finish();
    let me = rustix::process::getpid();
    let killed = rustix::process::kill_process(me, rustix::process::Signal::KILL);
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
    fn a_fault_has_its_limits() {
        let cut = NodeFault::Cut { peers: Vec::new(), way: CutWay::Both };
        assert_eq!(lasts(&cut, 60_000), Ok(Duration::from_secs(60)));
        assert_eq!(lasts(&NodeFault::Exit, 0), Ok(Duration::ZERO));
        for (fault, lasts_ms) in [
            (cut.clone(), 60_001),
            (cut, 0),
            (NodeFault::Loss { peers: Vec::new(), percent: 101 }, 1),
            (NodeFault::Fill { percent: 96 }, 1),
            (NodeFault::Delay { peers: Vec::new(), delay_ms: 0 }, 1),
        ] {
            let refused = lasts(&fault, lasts_ms).unwrap_err();
            assert!(refused.to_string().contains(fault.name()), "{refused}");
        }
    }
}
