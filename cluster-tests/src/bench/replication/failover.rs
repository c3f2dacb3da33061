//! `ha_failover`: how long a flow stalls when the active node of its gateway addresses dies. This includes
//! failure detection, the takeover of the virtual addresses, and the time until the hosts send to the new
//! active node.
//!
//! For Tidegate, the daemon is killed. A kernel cannot be killed on its own, so for the baseline all the
//! node's links are disconnected, starting with the client side.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::super::bed::load_rules;
use super::super::new_flows::flush_conntrack;
use super::super::report::{BenchRun, Better, Method};
use super::super::{BenchResult, Scale, in_turn};
use super::conntrackd::Conntrackd;
use super::keepalived::Keepalived;
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabSpec, Routing, VIRTUAL_GROUP};
use crate::sys::Stop;
use crate::traffic::Pulse;

pub const NAME: &str = "ha_failover";
/// The maximum ratio of Tidegate's outage to the baseline's.
const GATE: f64 = 0.4;
/// The redundancy group in the lab's policy.
const GROUP: u32 = 1;
/// The timeout for every wait. It only guards against hangs.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long to keep observing a flow after it resumes, in case it stalls again.
const AFTERMATH: Duration = Duration::from_secs(1);
/// The settling time for a recovered pair before the next kill.
const CALM: Duration = Duration::from_secs(2);
const SEGMENTS: [&str; 3] = ["outside", "inside", "sync"];

const PEER: &str = "keepalived + conntrackd";
const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "one UDP flow, a datagram every millisecond each way; client and server know one gateway address each",
    sink: "the sockets of client and server: the longest time without an arrival at either",
    cpu_placement: "as the kernel runs it",
};

/// A firewall pair with virtual addresses, and the test flow through it.
struct Stand {
    pulse: Pulse,
    /// The baseline's daemons, or `None` for Tidegate.
    daemons: Option<(Keepalived, Conntrackd)>,
    // Dropped last, after everything that runs in its namespaces.
    lab: Lab,
}

/// Repeatedly kills the active node of each pair and measures the outage.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    Keepalived::require()?;
    Conntrackd::require()?;
    progress(&format!("{NAME}: making the pairs"));
    let mut stands = [Stand::ours(stop)?, Stand::theirs(stop)?];
    let kills = if scale.gated { 20 } else { 3 };
    let mut runs = Vec::new();
    for round in 0..kills {
        let [ours, theirs] = in_turn(round, |which| stands[which].outage(stop))?;
        let run = BenchRun::new(ours.as_secs_f64() * 1e3, theirs.as_secs_f64() * 1e3);
        progress(&format!(
            "{NAME}: kill {}: tidegate {:.0}, {PEER} {:.0} ms",
            round + 1,
            run.ours,
            run.theirs
        ));
        runs.push(run);
    }
    Ok(vec![METHOD.row("holder killed", PEER, "ms", Better::Lower, scale.gate(GATE), runs)])
}

impl Stand {
    fn ours(stop: &Stop) -> Result<Stand, LabError> {
        let spec = LabSpec { policy: Some(policy()), ..spec("t", Forwarder::Tidegate) };
        let lab = Lab::up(spec, stop, |_| ())?;
        Ok(Stand { pulse: pulse(&lab)?, daemons: None, lab })
    }

    fn theirs(stop: &Stop) -> Result<Stand, LabError> {
        let lab = Lab::up(spec("k", Forwarder::Kernel), stop, |_| ())?;
        lab.members().try_for_each(|member| load_rules(&member.netns()))?;
        let conntrackd = Conntrackd::start(&lab, stop)?;
        let keepalived = Keepalived::start(&lab)?;
        Ok(Stand { pulse: pulse(&lab)?, daemons: Some((keepalived, conntrackd)), lab })
    }

    /// Kills the active node and returns how long the flow stalled. Restores the node before returning.
    fn outage(&mut self, stop: &Stop) -> Result<Duration, LabError> {
        let holder = self.holder(stop)?;
        stop.sleep(CALM)?;
        self.pulse.forget();
        self.kill(holder)?;
        self.pulse.go_on(PATIENCE)?;
        stop.sleep(AFTERMATH)?;
        let outage = self.pulse.longest_gaps().into_iter().max().unwrap_or_default();
        self.revive(holder, stop)?;
        Ok(outage)
    }

    /// Waits until a node is active for the virtual addresses, and returns its number.
    fn holder(&self, stop: &Stop) -> Result<u32, LabError> {
        wait("a node holds the virtual addresses", stop, || match &self.daemons {
            None => Ok(self.lab.at(1).held_group(GROUP)?.holder),
            Some((keepalived, _)) => keepalived.holder(),
        })
    }

    fn kill(&mut self, number: u32) -> Result<(), LabError> {
        let member = self.lab.at(number);
        let Some((keepalived, conntrackd)) = &mut self.daemons else { return member.kill() };
        SEGMENTS.into_iter().try_for_each(|segment| self.lab.unplug(member, segment))?;
        keepalived.end_one(number);
        conntrackd.kill_one(number);
        member.netns().run(flush_conntrack)?
    }

    fn revive(&mut self, number: u32, stop: &Stop) -> Result<(), LabError> {
        let member = self.lab.at(number);
        if let Some((keepalived, conntrackd)) = &mut self.daemons {
            SEGMENTS.into_iter().try_for_each(|segment| self.lab.plug(member, segment))?;
            conntrackd.start_one(number, stop)?;
            return keepalived.start_one(number);
        }
        member.start(stop)?;
        wait(&format!("{} is in sync", member.name()), stop, || {
            Ok((member.json(&["status"])?["sync"]["in_sync"] == true).then_some(()))
        })
    }
}

fn spec(short: &str, forwarder: Forwarder) -> LabSpec {
    let name = format!("b{}-{short}ha", std::process::id());
    LabSpec { nodes: 2, routing: Routing::Virtual, forwarder, ..LabSpec::new(name) }
}

fn pulse(lab: &Lab) -> Result<Pulse, LabError> {
    let server = &lab.plan().server.ipv4;
    let address: IpAddr = server.parse().map_err(|error| LabError::Check(format!("{server}: {error}")))?;
    Pulse::start(&lab.client(), &lab.server(), SocketAddr::new(address, 4000), Duration::from_millis(1))
}

/// Returns the lab's policy with the product's default heartbeat settings, because the result includes the
/// failure detection time.
fn policy() -> String {
    let kept = DEFAULT_POLICY.lines().filter(|line| !line.starts_with("heartbeat_"));
    kept.map(|line| format!("{line}\n")).collect::<String>() + VIRTUAL_GROUP
}

fn wait<T>(
    what: &str,
    stop: &Stop,
    mut look: impl FnMut() -> Result<Option<T>, LabError>,
) -> Result<T, LabError> {
    let start = Instant::now();
    loop {
        if let Some(found) = look()? {
            return Ok(found);
        }
        if start.elapsed() > PATIENCE {
            return Err(LabError::Check(format!("{what}: not within {PATIENCE:?}")));
        }
        stop.sleep(Duration::from_millis(20))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the benchmark uses the lab's slow heartbeats instead of the product's defaults.
    #[test]
    fn the_policy_leaves_heartbeats_as_they_are() {
        assert!(DEFAULT_POLICY.contains("\nheartbeat_interval_ms = "), "nothing to leave out");
        assert!(!policy().contains("heartbeat_") && policy().contains("[[group]]"));
    }
}
