//! `forward_established`: the forwarding rate for 60-byte UDP frames of established flows, from one interface
//! to the other.
//!
//! Each forwarder has its own lab, and its flows are established once in both directions. All labs exist at
//! the same time and are measured in turn, so that background load affects them equally. The result is the rate at the
//! sink. The generator limits the fast path and the bare redirect, and visits the flows in the order of their slots, so
//! `closed_loop` is the better measure for those. `CPU time` is the receive thread's time per delivered frame.
//!
//! CPU 0 generates the frames. The fast path and its baselines run entirely on CPU 1, together with the sink. The
//! workers and their baselines also use CPU 0, which receives the frames and queues them for CPU 1.

use std::net::IpAddr;

use super::frames::BenchFlows;
use super::generator::Direction;
use super::receive_thread::ReceiveThread;
use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, Testbed};
use super::{BenchResult, BenchScale, measure_alternating, measure_rotating};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;

pub const NAME: &str = "forward_established";
/// The minimum ratio of the engine's rate to that of bare `afxdp`.
const MIN_RATIO_TO_RAW_AFXDP: f64 = 0.85;
const NEW_ROUTE_ROUNDS: u32 = 5;
/// The number of frames per flow for the counter check, in addition to the frame that established the flow.
const CHECK_FRAMES_PER_FLOW: u32 = 2;

pub(super) const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, every header rewritten, checksums valid",
    sink: "XDP program at the server's veth: counts and drops",
    cpu_placement: "CPU 0: generator; CPU 1: receiving end of the port, forwarder and sink",
};
const WORKER_METHOD: BenchMethod<'_> = BenchMethod {
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS; openvswitch: one PMD thread; \
                         raw_afxdp: 32 frames a kick)",
    ..METHOD
};
const OVS_METHOD: BenchMethod<'_> = BenchMethod {
    cpu_placement: "CPU 0: generator; CPU 1: forwarder and sink (openvswitch also receives on CPU 0)",
    ..METHOD
};

/// Measures each flow count against each baseline.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows = Vec::new();
    for (case, count) in scale.flow_counts() {
        progress(&format!("{NAME} {case}: setting up the flows"));
        let flows = BenchFlows::through_lab(count);
        let start = |kind| Testbed::with_established_flows(kind, flows, stop);
        let (kernel, ovs) = (start(ForwarderKind::Conntrack)?, start(ForwarderKind::OpenVSwitch)?);
        let comparison = Comparison { case, flows, scale: scale.in_short_rounds(), stop, kernel, ovs };
        progress(&format!("{NAME} {case}: measuring the workers"));
        let worker_rows = comparison.measure_workers()?;
        progress(&format!("{NAME} {case}: measuring the fast path"));
        rows.extend(comparison.measure_fastpath()?.into_iter().chain(worker_rows));
    }
    Ok(rows)
}

/// One flow count, and the baselines that both of Tidegate's paths are compared with.
struct Comparison<'a> {
    case: &'a str,
    flows: BenchFlows,
    scale: BenchScale,
    stop: &'a StopFlag,
    kernel: Testbed,
    ovs: Testbed,
}

/// The results of one forwarder, by round.
struct Series {
    kind: ForwarderKind,
    kpps: Vec<f64>,
    /// The time of the [`ReceiveThread`], which still tells forwarders apart if the generator limits their rates.
    ns_per_frame: Vec<f64>,
}

impl Comparison<'_> {
    fn measure_workers(&self) -> BenchResult {
        let (engine, raw) = (self.start(ForwarderKind::EngineOnly)?, self.start(ForwarderKind::RawAfXdp)?);
        let [engine, raw, kernel, ovs] = self.measure([&engine, &raw, &self.kernel, &self.ovs], &[])?;
        let baselines = [(raw, Some(MIN_RATIO_TO_RAW_AFXDP)), (kernel, None), (ovs, None)];
        Ok(baselines
            .map(|(it, target)| self.rate_row(WORKER_METHOD, ", engine", &engine, &it, target))
            .into())
    }

    /// Consumes the comparison, because the kernel baseline gets another CPU placement.
    fn measure_fastpath(self) -> BenchResult {
        let (xdp, tc) = (self.start(ForwarderKind::Tidegate)?, self.start(ForwarderKind::TcMode)?);
        check_counters(&xdp, &self.flows)?;
        let testbeds = [&xdp, &self.kernel, &tc, &self.start(ForwarderKind::BareRedirect)?, &self.ovs];
        // Open vSwitch busy-polls, so it cannot share its CPU with a receive thread.
        let threads =
            testbeds[..4].iter().map(|testbed| ReceiveThread::start(&testbed.lab().node(), "outside"));
        let [xdp, kernel, tc, redirect, ovs] =
            self.measure(testbeds, &threads.collect::<Result<Vec<_>, _>>()?)?;
        let new_route_runs = (0..self.scale.rounds.min(NEW_ROUTE_ROUNDS)).map(|round| {
            measure_alternating(round, |index| testbeds[index].measure_after_new_route(self.stop))
                .map(|[a, b]| BenchRun::new(a / 1e3, b / 1e3))
        });
        let new_route_runs = new_route_runs.collect::<Result<_, _>>()?;
        let new_route_case = format!("{}, a second after a new route", self.case);
        Ok(vec![
            self.rate_row(METHOD, "", &xdp, &kernel, None),
            self.rate_row(METHOD, "", &xdp, &redirect, None),
            self.rate_row(OVS_METHOD, "", &xdp, &ovs, None),
            self.time_row(&xdp, &kernel),
            self.time_row(&xdp, &redirect),
            METHOD.build_row(
                &new_route_case,
                kernel.kind.name(),
                "kpps",
                BetterWhen::Higher,
                None,
                new_route_runs,
            ),
            self.rate_row(METHOD, ", TC mode", &tc, &kernel, None),
        ])
    }

    fn start(&self, kind: ForwarderKind) -> Result<Testbed, LabError> {
        Testbed::with_established_flows(kind, self.flows, self.stop)
    }

    /// Measures the test beds in rotating rounds. `threads` belong to the first of them.
    fn measure<const N: usize>(
        &self,
        testbeds: [&Testbed; N],
        threads: &[ReceiveThread],
    ) -> Result<[Series; N], LabError> {
        let mut all =
            testbeds.map(|it| Series { kind: it.kind(), kpps: Vec::new(), ns_per_frame: Vec::new() });
        for round in 0..self.scale.rounds {
            measure_rotating::<(), N>(round, |index| {
                let (testbed, series) = (testbeds[index], &mut all[index]);
                let run_time_ns = || threads.get(index).map_or(Ok(0), ReceiveThread::run_time_ns);
                let (ns_before, frames_before) = (run_time_ns()?, testbed.frames_received()?);
                let rate = testbed.measure_saturated(self.scale.window, self.stop)?;
                if rate == 0.0 {
                    return Err(LabError::CheckFailed(format!("{} forwarded nothing", series.kind.name())));
                }
                let (ns, frames) = (run_time_ns()? - ns_before, testbed.frames_received()? - frames_before);
                series.kpps.push(rate / 1e3);
                series.ns_per_frame.push(ns as f64 / frames as f64);
                Ok(())
            })?;
        }
        for testbed in testbeds.iter().filter(|testbed| testbed.kind().has_sessions()) {
            check_flows_are_tracked(testbed, self.flows.count)?;
        }
        Ok(all)
    }

    fn rate_row(
        &self,
        method: BenchMethod<'_>,
        suffix: &str,
        ours: &Series,
        theirs: &Series,
        target: Option<f64>,
    ) -> BenchRow {
        let (case, runs) = (format!("{}{suffix}", self.case), pair_up(&ours.kpps, &theirs.kpps));
        let threshold = target.and_then(|ratio| self.scale.threshold(ratio));
        method.build_row(&case, theirs.kind.name(), "kpps", BetterWhen::Higher, threshold, runs)
    }

    fn time_row(&self, ours: &Series, theirs: &Series) -> BenchRow {
        let (case, runs) =
            (format!("{}, CPU time", self.case), pair_up(&ours.ns_per_frame, &theirs.ns_per_frame));
        METHOD.build_row(&case, theirs.kind.name(), "ns/frame", BetterWhen::Lower, None, runs)
    }
}

fn pair_up(ours: &[f64], theirs: &[f64]) -> Vec<BenchRun> {
    ours.iter().zip(theirs).map(|(ours, theirs)| BenchRun::new(*ours, *theirs)).collect()
}

/// Checks that the forwarder has a session for each of `count` flows. Allows for the 1% of flows that may be lost
/// while they are established.
fn check_flows_are_tracked(testbed: &Testbed, count: u32) -> Result<(), LabError> {
    let sessions: u64 = testbed.forwarder().sessions_in_use()?;
    if sessions >= u64::from(count - count / 100) {
        return Ok(());
    }
    Err(LabError::CheckFailed(format!("{} has {sessions} sessions for {count} flows", testbed.kind().name())))
}

/// Sends a known number of frames per flow, and checks that the session counters of the sampled flows match
/// the sink's counts. This shows that the measured traffic does not bypass the sessions.
fn check_counters(testbed: &Testbed, flows: &BenchFlows) -> Result<(), LabError> {
    testbed.send_losslessly(Direction::Forward, CHECK_FRAMES_PER_FLOW)?;
    let sent = u64::from(1 + CHECK_FRAMES_PER_FLOW);
    for (number, received) in testbed.frames_by_sampled_flow()? {
        let (forward, reply) = session_packets(testbed.lab(), flows, number)?;
        if forward != received || !(1..=sent).contains(&received) || reply > 1 {
            return Err(LabError::CheckFailed(format!(
                "flow {number}: sent {sent} and 1 in reply; its session counts {forward} and {reply}, the sink {received}"
            )));
        }
    }
    Ok(())
}

/// Returns the packet counts of a flow's session in the original and reply directions.
fn session_packets(lab: &Lab, flows: &BenchFlows, number: u32) -> Result<(u64, u64), LabError> {
    let (address, port) = flows.client_endpoint(number);
    let (prefix, port) = (format!("{}/32", IpAddr::V4(address)), port.to_string());
    let filters = ["--protocol", "udp", "--source-prefix", prefix.as_str(), "--source-port", port.as_str()];
    let found = lab.sessions(&filters)?;
    let packets = |direction: &str| found.first().and_then(|session| session[direction]["packets"].as_u64());
    match (found.len(), packets("forward"), packets("reply")) {
        (1, Some(forward), Some(reply)) => Ok((forward, reply)),
        (count, ..) => Err(LabError::CheckFailed(format!("flow {number} has {count} sessions"))),
    }
}
