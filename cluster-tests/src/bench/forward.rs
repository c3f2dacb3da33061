//! `forward_established`: the forwarding rate for 60-byte UDP frames of established flows, from one interface
//! to the other.
//!
//! Each forwarder has its own lab, and its flows are established once in both directions. All labs exist at
//! the same time and are measured in turn, so that background load affects them equally. The offered load
//! saturates every forwarder, and the result is the rate at the sink.
//!
//! CPU 0 generates the frames and receives them on the node's interface: it runs XDP and copies into packet
//! memory, or builds socket buffers and steers them to CPU 1. CPU 1 forwards and runs the sink. The XDP fast
//! path forwards on the receiving CPU, so in that case CPU 0 does all the work.

use std::net::IpAddr;
use std::time::Duration;

use super::frames::BenchFlows;
use super::generator::Direction;
use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, Testbed};
use super::{BenchResult, BenchScale, measure_alternating};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;

pub const NAME: &str = "forward_established";
/// The minimum ratio of the engine's rate to that of bare `afxdp`.
const MIN_RATIO_TO_RAW_AFXDP: f64 = 0.85;
/// The minimum ratio of the XDP fast path's rate to the kernel's.
const MIN_RATIO_TO_KERNEL: f64 = 4.0;
/// The minimum ratio of the XDP fast path's rate to that of Open vSwitch.
const MIN_RATIO_TO_OVS: f64 = 3.0;
/// The number of frames per flow for the counter check, in addition to the frame that established the flow.
const CHECK_FRAMES_PER_FLOW: u32 = 2;

pub(super) const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, every header rewritten, checksums valid",
    sink: "XDP program at the server's veth: counts and drops",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS; openvswitch: one PMD thread; \
                         raw_afxdp: 32 frames a kick)",
};

/// Measures each flow count against each baseline.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows = Vec::new();
    for (case, count) in scale.flow_counts() {
        progress(&format!("{NAME} {case}: setting up the flows"));
        let flows = BenchFlows::through_lab(count);
        let ours = Testbed::with_established_flows(ForwarderKind::Tidegate, flows, stop)?;
        check_counters(&ours, &flows)?;
        let testbeds: [Testbed; 5] = [
            ours,
            Testbed::with_established_flows(ForwarderKind::Conntrack, flows, stop)?,
            Testbed::with_established_flows(ForwarderKind::OpenVSwitch, flows, stop)?,
            Testbed::with_established_flows(ForwarderKind::EngineOnly, flows, stop)?,
            Testbed::with_established_flows(ForwarderKind::RawAfXdp, flows, stop)?,
        ];
        let [mut kernel_runs, mut ovs_runs, mut engine_runs]: [Vec<BenchRun>; 3] = Default::default();
        for round in 0..scale.rounds {
            let offloaded_before = testbeds[0].offloaded_sessions()?.unwrap_or_default();
            let measured = measure_round(&testbeds, round, scale.window, stop)?;
            let offloaded_after = testbeds[0].offloaded_sessions()?.unwrap_or_default();
            let rates = describe_rates(&testbeds, &measured);
            progress(&format!(
                "{NAME} {case}: round {}: {rates}; offloaded flows: {offloaded_before}, then {offloaded_after}",
                round + 1
            ));
            let [fastpath, kernel, ovs, engine, raw]: [f64; 5] = measured.map(|rate| rate / 1e3);
            kernel_runs.push(BenchRun::new(fastpath, kernel));
            ovs_runs.push(BenchRun::new(fastpath, ovs));
            engine_runs.push(BenchRun::new(engine, raw));
        }
        for testbed in testbeds.iter().filter(|testbed| testbed.kind() != ForwarderKind::RawAfXdp) {
            check_flows_are_tracked(testbed, count)?;
        }
        let new_route_runs = (0..scale.rounds).map(|round| {
            measure_alternating(round, |index| testbeds[index].measure_after_new_route(stop))
                .map(|[a, b]| BenchRun::new(a / 1e3, b / 1e3))
        });
        let new_route_runs = new_route_runs.collect::<Result<Vec<_>, _>>()?;
        rows.push(report_row(
            case,
            ForwarderKind::Conntrack,
            scale.threshold(MIN_RATIO_TO_KERNEL),
            kernel_runs,
        ));
        rows.push(report_row(case, ForwarderKind::OpenVSwitch, scale.threshold(MIN_RATIO_TO_OVS), ovs_runs));
        rows.push(report_row(
            &format!("{case}, a second after a new route"),
            ForwarderKind::Conntrack,
            None,
            new_route_runs,
        ));
        rows.push(report_row(
            &format!("{case}, engine"),
            ForwarderKind::RawAfXdp,
            scale.threshold(MIN_RATIO_TO_RAW_AFXDP),
            engine_runs,
        ));
    }
    Ok(rows)
}

/// Returns the frames per second of each test bed. The order of measurement rotates with the round.
fn measure_round(
    testbeds: &[Testbed; 5],
    round: u32,
    window: Duration,
    stop: &StopFlag,
) -> Result<[f64; 5], LabError> {
    let mut measured = [0.0; 5];
    for offset in 0..testbeds.len() {
        let index = (offset + round as usize) % testbeds.len();
        measured[index] = testbeds[index].measure_saturated(window, stop)?;
        if measured[index] == 0.0 {
            return Err(LabError::CheckFailed(format!(
                "{} forwarded nothing",
                testbeds[index].kind().name()
            )));
        }
    }
    Ok(measured)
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

fn report_row(case: &str, baseline: ForwarderKind, threshold: Option<f64>, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.build_row(case, baseline.name(), "kpps", BetterWhen::Higher, threshold, runs)
}

fn describe_rates(testbeds: &[Testbed; 5], measured: &[f64; 5]) -> String {
    let descriptions = testbeds
        .iter()
        .zip(measured)
        .map(|(testbed, rate)| format!("{} {:.0}", testbed.kind().name(), rate / 1e3));
    descriptions.collect::<Vec<_>>().join(", ") + " kpps"
}
