//! `ha_failover`: how long a flow stalls when the active node of its gateway addresses dies. This includes
//! failure detection, the takeover of the virtual addresses, and the time until the hosts send to the new
//! active node.
//!
//! For Tidegate, the daemon is killed. A kernel cannot be killed on its own, so for the baseline all the
//! node's links are disconnected, starting with the client side.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::super::netfilter::flush_conntrack;
use super::super::report::{BenchMethod, BenchRun, BetterWhen};
use super::super::testbed::load_nft_rules;
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::conntrackd::Conntrackd;
use super::keepalived::Keepalived;
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabSpec, Routing, VIRTUAL_GROUP_TOML};
use crate::sys::StopFlag;
use crate::traffic::DuplexUdpFlow;

pub const NAME: &str = "ha_failover";
/// The maximum ratio of Tidegate's outage to the baseline's.
const MAX_OUTAGE_RATIO: f64 = 0.4;
/// The redundancy group in the lab's policy.
const GROUP_ID: u32 = 1;
/// The timeout for every wait. It only guards against hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep observing a flow after it resumes, in case it stalls again.
const POST_RECOVERY_WINDOW: Duration = Duration::from_secs(1);
/// The settling time for a recovered pair before the next kill.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const SEGMENTS: [&str; 3] = ["outside", "inside", "sync"];

const BASELINE_NAME: &str = "keepalived + conntrackd";
const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "one UDP flow, a datagram every millisecond each way; client and server know one gateway address each",
    sink: "the sockets of client and server: the longest time without an arrival at either",
    cpu_placement: "as the kernel runs it",
};

/// A firewall pair with virtual addresses, and the test flow through it.
struct FailoverTestbed {
    udp_flow: DuplexUdpFlow,
    /// The baseline's daemons, or `None` for Tidegate.
    baseline_daemons: Option<(Keepalived, Conntrackd)>,
    // Dropped last, after everything that runs in its namespaces.
    lab: Lab,
}

/// Repeatedly kills the active node of each pair and measures the outage.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    Keepalived::require_installed()?;
    Conntrackd::require_installed()?;
    progress(&format!("{NAME}: making the pairs"));
    let mut testbeds = [FailoverTestbed::start_tidegate(stop)?, FailoverTestbed::start_baseline(stop)?];
    let kills = if scale.is_full_run { 20 } else { 3 };
    let mut runs = Vec::new();
    for round in 0..kills {
        let [ours, theirs] = measure_alternating(round, |index| testbeds[index].measure_outage(stop))?;
        let run = BenchRun::new(ours.as_secs_f64() * 1e3, theirs.as_secs_f64() * 1e3);
        progress(&format!(
            "{NAME}: kill {}: tidegate {:.0}, {BASELINE_NAME} {:.0} ms",
            round + 1,
            run.ours,
            run.theirs
        ));
        runs.push(run);
    }
    Ok(vec![METHOD.build_row(
        "holder killed",
        BASELINE_NAME,
        "ms",
        BetterWhen::Lower,
        scale.threshold(MAX_OUTAGE_RATIO),
        runs,
    )])
}

impl FailoverTestbed {
    fn start_tidegate(stop: &StopFlag) -> Result<FailoverTestbed, LabError> {
        let spec =
            LabSpec { policy: Some(policy_with_default_heartbeats()), ..lab_spec("t", Forwarder::Tidegate) };
        let lab = Lab::up(spec, stop, |_| ())?;
        Ok(FailoverTestbed { udp_flow: start_udp_flow(&lab)?, baseline_daemons: None, lab })
    }

    fn start_baseline(stop: &StopFlag) -> Result<FailoverTestbed, LabError> {
        let lab = Lab::up(lab_spec("k", Forwarder::Kernel), stop, |_| ())?;
        lab.members().try_for_each(|member| load_nft_rules(&member.netns()))?;
        let conntrackd = Conntrackd::start(&lab, stop)?;
        let keepalived = Keepalived::start(&lab)?;
        Ok(FailoverTestbed {
            udp_flow: start_udp_flow(&lab)?,
            baseline_daemons: Some((keepalived, conntrackd)),
            lab,
        })
    }

    /// Kills the active node and returns how long the flow stalled. Restores the node before returning.
    fn measure_outage(&mut self, stop: &StopFlag) -> Result<Duration, LabError> {
        let active_node = self.wait_active_node(stop)?;
        stop.sleep(SETTLE_TIME)?;
        self.udp_flow.reset_stats();
        self.kill_node(active_node)?;
        self.udp_flow.wait_for_progress(WAIT_TIMEOUT)?;
        stop.sleep(POST_RECOVERY_WINDOW)?;
        let outage = self.udp_flow.longest_gaps().into_iter().max().unwrap_or_default();
        self.restore_node(active_node, stop)?;
        Ok(outage)
    }

    /// Waits until a node is active for the virtual addresses, and returns its number.
    fn wait_active_node(&self, stop: &StopFlag) -> Result<u32, LabError> {
        wait_for("a node holds the virtual addresses", stop, || match &self.baseline_daemons {
            None => Ok(self.lab.member(1).group_view(GROUP_ID)?.active_node),
            Some((keepalived, _)) => keepalived.active_node(),
        })
    }

    fn kill_node(&mut self, number: u32) -> Result<(), LabError> {
        let member = self.lab.member(number);
        let Some((keepalived, conntrackd)) = &mut self.baseline_daemons else { return member.kill() };
        SEGMENTS.into_iter().try_for_each(|segment| self.lab.unplug(member, segment))?;
        keepalived.stop_node(number);
        conntrackd.kill_node(number);
        member.netns().run(flush_conntrack)?
    }

    fn restore_node(&mut self, number: u32, stop: &StopFlag) -> Result<(), LabError> {
        let member = self.lab.member(number);
        if let Some((keepalived, conntrackd)) = &mut self.baseline_daemons {
            SEGMENTS.into_iter().try_for_each(|segment| self.lab.plug(member, segment))?;
            conntrackd.start_node(number, stop)?;
            return keepalived.start_node(number);
        }
        member.start(stop)?;
        wait_for(&format!("{} is in sync", member.name()), stop, || {
            Ok((member.status()?["sync"]["in_sync"] == true).then_some(()))
        })
    }
}

fn lab_spec(short_name: &str, forwarder: Forwarder) -> LabSpec {
    let name = format!("b{}-{short_name}ha", std::process::id());
    LabSpec { nodes: 2, routing: Routing::Virtual, forwarder, ..LabSpec::new(name) }
}

fn start_udp_flow(lab: &Lab) -> Result<DuplexUdpFlow, LabError> {
    let server = &lab.plan().server.ipv4;
    let address: IpAddr =
        server.parse().map_err(|error| LabError::CheckFailed(format!("{server}: {error}")))?;
    DuplexUdpFlow::start(
        &lab.client(),
        &lab.server(),
        SocketAddr::new(address, 4000),
        Duration::from_millis(1),
    )
}

/// Returns the lab's policy with the product's default heartbeat settings, because the result includes the
/// failure detection time.
fn policy_with_default_heartbeats() -> String {
    let kept = DEFAULT_POLICY.lines().filter(|line| !line.starts_with("heartbeat_"));
    kept.map(|line| format!("{line}\n")).collect::<String>() + VIRTUAL_GROUP_TOML
}

fn wait_for<T>(
    description: &str,
    stop: &StopFlag,
    mut poll: impl FnMut() -> Result<Option<T>, LabError>,
) -> Result<T, LabError> {
    let start = Instant::now();
    loop {
        if let Some(found) = poll()? {
            return Ok(found);
        }
        if start.elapsed() > WAIT_TIMEOUT {
            return Err(LabError::CheckFailed(format!("{description}: not within {WAIT_TIMEOUT:?}")));
        }
        stop.sleep(Duration::from_millis(20))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the benchmark uses the lab's slow heartbeats instead of the product's defaults.
    #[test]
    fn policy_uses_default_heartbeats() {
        assert!(DEFAULT_POLICY.contains("\nheartbeat_interval_ms = "), "nothing to leave out");
        assert!(
            !policy_with_default_heartbeats().contains("heartbeat_")
                && policy_with_default_heartbeats().contains("[[group]]")
        );
    }
}
