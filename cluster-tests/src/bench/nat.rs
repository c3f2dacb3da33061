//! `forward_translated`: the `forward_established` and `forward_new_flows` benchmarks with source NAT. The
//! kernel baseline uses `snat`.

use super::frames::BenchFlows;
use super::new_flows::{FLOW_COUNT, SESSION_CAPACITY, measure_setup_rate};
use super::receive_thread::ReceiveThread;
use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, Testbed};
use super::{BenchResult, BenchScale, forward, measure_alternating};
use crate::LabError;
use crate::sys::StopFlag;

pub const NAME: &str = "forward_translated";
/// The minimum ratios to the kernel's rate: for established flows without the XDP fast path, and for new flows.
const MIN_RATE_RATIOS: [f64; 2] = [1.2, 1.25];
const ESTABLISHED_FLOW_COUNT: u32 = 100_000;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, checksums valid; 256 outside addresses",
    sink: "XDP program at the server's veth: counts and drops; it has answered each established flow once",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS)",
};

/// Compares Tidegate with the kernel.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let scale = &scale.in_short_rounds();
    let flows = BenchFlows::through_lab(ESTABLISHED_FLOW_COUNT);
    let mut rows = Vec::new();
    progress(&format!("{NAME}: setting up the flows"));
    let mut kernel = Testbed::with_established_nat_flows(ForwarderKind::Conntrack, flows, stop)?;
    for (case, kind, threshold) in [
        ("100k, engine", ForwarderKind::EngineOnly, scale.threshold(MIN_RATE_RATIOS[0])),
        ("100k", ForwarderKind::Tidegate, None),
    ] {
        let testbeds = [Testbed::with_established_nat_flows(kind, flows, stop)?, kernel];
        let is_fastpath = kind == ForwarderKind::Tidegate;
        for testbed in testbeds.iter().filter(|_| is_fastpath) {
            ReceiveThread::start(&testbed.lab().node(), "outside")?;
        }
        let cpu_placement = if is_fastpath { forward::METHOD.cpu_placement } else { METHOD.cpu_placement };
        let runs = measure_rounds(scale, case, progress, |index| {
            testbeds[index].measure_saturated(scale.window, stop)
        })?;
        rows.push(BenchMethod { cpu_placement, ..METHOD }.build_row(
            case,
            ForwarderKind::Conntrack.name(),
            "kpps",
            BetterWhen::Higher,
            threshold,
            runs,
        ));
        let [_, reused] = testbeds;
        kernel = reused;
    }
    drop(kernel);
    let build_testbed =
        |kind| Testbed::empty_with_nat(kind, BenchFlows::through_lab(FLOW_COUNT), SESSION_CAPACITY, stop);
    let testbeds = [build_testbed(ForwarderKind::Tidegate)?, build_testbed(ForwarderKind::Conntrack)?];
    let case = "each packet";
    let runs = measure_rounds(scale, case, progress, |index| {
        measure_setup_rate(&testbeds[index], scale.window, stop)
    })?;
    let threshold = scale.threshold(MIN_RATE_RATIOS[1]);
    rows.push(METHOD.build_row(
        case,
        ForwarderKind::Conntrack.name(),
        "k sessions/s",
        BetterWhen::Higher,
        threshold,
        runs,
    ));
    Ok(rows)
}

/// Measures both test beds alternately in every round. The results are in thousands per second.
fn measure_rounds(
    scale: &BenchScale,
    case: &str,
    progress: &mut dyn FnMut(&str),
    measure: impl Fn(usize) -> Result<f64, LabError>,
) -> Result<Vec<BenchRun>, LabError> {
    let measure_round = |round| {
        let [ours, theirs] = measure_alternating(round, &measure)?.map(|rate| rate / 1e3);
        progress(&format!(
            "{NAME} {case}: round {}: tidegate {ours:.0}, nf_conntrack {theirs:.0} k/s",
            round + 1
        ));
        Ok(BenchRun::new(ours, theirs))
    };
    (0..scale.rounds).map(measure_round).collect()
}
