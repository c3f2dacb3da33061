//! Faults that this node does to itself when a drill asks for them.
//!
//! | file | holds |
//! |---|---|
//! | `fill` | dummy sessions in the session table |
//! | `freeze` | standing still, and the process that ends it |
//!
//! The configuration says what may be asked (`drill.allow`). One at a time, a minute at most, and each has its end in this
//! node: whoever asked may be gone by then.

mod fill;
mod freeze;

pub use freeze::hold_parent;

use crate::parts::core::NodeCore;
use crate::parts::journal::{Happening, Journal};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_api::lock;
use tidegate_api::{CutWay, FaultNow, FaultRequest, NodeFault};
use tidegate_sync_net::impair::{Impairment, Impairments};
use tokio::task::JoinHandle;

/// Longest fault.
pub(crate) const LASTS_MS_MAX: u64 = 60_000;
/// How long packets between members may be delayed.
const DELAY_MS_MAX: u32 = 5_000;
/// The answer to who asked leaves before the daemon dies, or is cut off.
const LAST_WORDS: Duration = Duration::from_millis(50);

/// Describes a fault for operators, given its name in `drill.allow`.
pub(crate) fn fault_description(name: &str) -> &'static str {
    match name {
        "exit" => "daemon crash",
        "freeze" => "daemon pause",
        "cut" => "blocked cluster traffic",
        "loss" => "packet loss between members",
        "delay" => "delayed cluster traffic",
        "step-down" => "change of Raft leader",
        "fill" => "session table flood",
        _ => "unknown fault",
    }
}

/// Why a node does not do a fault to itself.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum FaultRefused {
    /// The configuration does not allow it.
    #[error(
        "node {node} does not allow the fault `{fault}` ({description}) in drills\n  \
         help: add this line under [drill] in that node's node.toml, then restart its daemon:\n    allow = \
         [{allow}]",
        description = fault_description(.fault)
    )]
    NotAllowed { node: String, fault: &'static str, allow: String },
    /// One at a time.
    #[error(
        "the drill fault `{fault}` ({description}) is already active on {node}, and ends in \
         {remaining_ms} ms",
        description = fault_description(.fault)
    )]
    Busy { node: String, fault: &'static str, remaining_ms: u64 },
    /// It makes no sense, or is beyond a limit.
    #[error("{0}")]
    Invalid(String),
    /// It cannot be done here and now.
    #[error("{0}")]
    Impossible(String),
}

/// What goes on.
struct Going {
    fault: NodeFault,
    until: Instant,
    /// What ends with it.
    task: Option<JoinHandle<()>>,
}

/// The faults of one node.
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

    /// Whether `drill.allow` names it.
    pub(crate) fn allows(&self, word: &str) -> bool {
        self.allowed.contains(&word)
    }

    /// What may be asked, and what goes on.
    pub(crate) fn show(&self, node: String) -> tidegate_api::FaultsShow {
        let going = self.now();
        let now = going.as_ref().and_then(|it| Some((it, remaining_ms(it.until)?)));
        tidegate_api::FaultsShow {
            node,
            allowed: self.allowed.iter().map(ToString::to_string).collect(),
            now: now.map(|(it, remaining_ms)| FaultNow { fault: it.fault.clone(), remaining_ms }),
        }
    }

    /// The refusal of what `drill.allow` does not name.
    pub(crate) fn check(&self, core: &NodeCore, word: &'static str) -> Result<(), FaultRefused> {
        if self.allows(word) {
            return Ok(());
        }
        let allow: Vec<String> = self.allowed.iter().chain([&word]).map(|it| format!("\"{it}\"")).collect();
        Err(FaultRefused::NotAllowed { node: core.name(), fault: word, allow: allow.join(", ") })
    }

    /// Begins a fault; it ends by itself. `by`: who asked.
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
            // It was ended in the same moment.
            (Ok(task), None) => task.iter().for_each(JoinHandle::abort),
            (Err(refused), _) => {
                *now = None;
                return Err(refused);
            }
        }
        Ok(())
    }

    /// Does it, and notes it before it can hinder that. Returns the task that ends with it, if there is one.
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

    /// One at a time, also of those that are asked for in the same moment.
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

    /// Ends what goes on, before its time.
    pub(crate) async fn end(&self, core: &Arc<NodeCore>) {
        let going = self.now().take();
        self.impairments.set(None);
        let Some(Going { fault, until, task }) = going else { return };
        if let Some(task) = task {
            task.abort();
            // Ended, or aborted: both are over.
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

/// Milliseconds that are left; `None`: it is over.
fn remaining_ms(until: Instant) -> Option<u64> {
    let left = until.saturating_duration_since(Instant::now());
    (!left.is_zero()).then_some(left.as_millis() as u64)
}

/// How long a fault lasts, within its limits.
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

/// Nothing yet.
fn impairment(peers: Vec<IpAddr>, until: Instant) -> Impairment {
    let (stops_in, stops_out, loss_percent, delay) = (false, false, 0, Duration::ZERO);
    let from = Instant::now() + LAST_WORDS;
    Impairment { peers, stops_in, stops_out, loss_percent, delay, from, until }
}

/// Where members are; none: all.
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

/// Dies as by kill -9, when the answer has left and the journal is on disk.
async fn exit(journal: &Journal) {
    tokio::time::sleep(LAST_WORDS).await;
    journal.finish();
    let me = rustix::process::getpid();
    let killed = rustix::process::kill_process(me, rustix::process::Signal::KILL);
    // The first process of a container does not hear its own signals: `init: true` puts another one there.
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
