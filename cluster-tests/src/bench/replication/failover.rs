//! `ha_failover`: how long a flow stalls when the active node of its gateway addresses dies. This includes
//! failure detection, the takeover of the virtual addresses, and the time until the hosts send to the new
//! active node.
//!
//! For Tidegate, the daemon is killed. A kernel cannot be killed on its own, so for the baseline all the
//! node's links are disconnected, starting with the client side.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::super::report::{BenchMethod, BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::ha_pair::{BASELINE_NAME, HaPair, WAIT_TIMEOUT};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;
use crate::traffic::DuplexUdpFlow;

pub const NAME: &str = "ha_failover";
/// The maximum ratio of Tidegate's outage to the baseline's.
const MAX_OUTAGE_RATIO: f64 = 0.4;
/// How long to keep observing a flow after it resumes, in case it stalls again.
const POST_RECOVERY_WINDOW: Duration = Duration::from_secs(1);
/// The settling time for a recovered pair before the next kill.
const SETTLE_TIME: Duration = Duration::from_secs(2);

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "one UDP flow, a datagram every millisecond each way; client and server know one gateway address each",
    sink: "the sockets of client and server: the longest time without an arrival at either",
    cpu_placement: "as the kernel runs it",
};

/// A firewall pair with virtual addresses, and the test flow through it.
struct FailoverTestbed {
    udp_flow: DuplexUdpFlow,
    // Dropped last, after everything that runs in its namespaces.
    pair: HaPair,
}

/// Repeatedly kills the active node of each pair and measures the outage.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the pairs"));
    let [ours, theirs] = HaPair::start_both(stop)?;
    let mut testbeds = [FailoverTestbed::new(ours)?, FailoverTestbed::new(theirs)?];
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
    fn new(pair: HaPair) -> Result<FailoverTestbed, LabError> {
        Ok(FailoverTestbed { udp_flow: start_udp_flow(&pair.lab)?, pair })
    }

    /// Kills the active node and returns how long the flow stalled. Restores the node before returning.
    fn measure_outage(&mut self, stop: &StopFlag) -> Result<Duration, LabError> {
        let active_node = self.pair.wait_active_node(stop)?;
        stop.sleep(SETTLE_TIME)?;
        self.udp_flow.reset_stats();
        self.pair.kill_node(active_node)?;
        self.udp_flow.wait_for_progress(WAIT_TIMEOUT)?;
        stop.sleep(POST_RECOVERY_WINDOW)?;
        let outage = self.udp_flow.longest_gaps().into_iter().max().unwrap_or_default();
        self.pair.restore_node(active_node, stop)?;
        Ok(outage)
    }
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
