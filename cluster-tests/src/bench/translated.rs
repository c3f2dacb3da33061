//! `forward_translated`: the `forward_established` and `forward_new_flows` benchmarks with source NAT. The
//! kernel baseline uses `snat`.

use super::bed::{Bed, BedKind};
use super::frames::BenchFlows;
use super::new_flows::{FLOWS, SESSIONS, WINDOW_MAX, set_up_rate};
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale, in_turn};
use crate::LabError;
use crate::sys::Stop;

pub const NAME: &str = "forward_translated";
/// The minimum ratios to the kernel's rate: for established flows, for established flows without the XDP fast
/// path, and for new flows.
const GATES: [f64; 3] = [2.0, 1.2, 1.25];
const ESTABLISHED: u32 = 100_000;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, checksums valid; 256 outside addresses",
    sink: "XDP program at the server's veth: counts and drops; it has answered each established flow once",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS)",
};

/// Compares Tidegate with the kernel.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let flows = BenchFlows::through_lab(ESTABLISHED);
    let mut rows = Vec::new();
    progress(&format!("{NAME}: setting up the flows"));
    let mut kernel = Bed::make_translated(BedKind::Conntrack, flows, stop)?;
    for (case, kind, gate) in
        [("100k", BedKind::Tidegate, GATES[0]), ("100k, engine", BedKind::Engine, GATES[1])]
    {
        let beds = [Bed::make_translated(kind, flows, stop)?, kernel];
        let runs = in_rounds(scale, case, progress, |which| beds[which].saturate(scale.window, stop))?;
        rows.push(METHOD.row(
            case,
            BedKind::Conntrack.name(),
            "kpps",
            Better::Higher,
            scale.gate(gate),
            runs,
        ));
        let [_, again] = beds;
        kernel = again;
    }
    drop(kernel);
    let make = |kind| Bed::make_empty_translated(kind, BenchFlows::through_lab(FLOWS), SESSIONS, stop);
    let beds = [make(BedKind::Tidegate)?, make(BedKind::Conntrack)?];
    let window = scale.window.min(WINDOW_MAX);
    let case = "each packet";
    let runs = in_rounds(scale, case, progress, |which| set_up_rate(&beds[which], window, stop))?;
    let gate = scale.gate(GATES[2]);
    rows.push(METHOD.row(case, BedKind::Conntrack.name(), "k sessions/s", Better::Higher, gate, runs));
    Ok(rows)
}

/// Measures both test beds alternately in every round. The results are in thousands per second.
fn in_rounds(
    scale: &Scale,
    case: &str,
    progress: &mut dyn FnMut(&str),
    measure: impl Fn(usize) -> Result<f64, LabError>,
) -> Result<Vec<BenchRun>, LabError> {
    let one = |round| {
        let [ours, theirs] = in_turn(round, &measure)?.map(|rate| rate / 1e3);
        progress(&format!(
            "{NAME} {case}: round {}: tidegate {ours:.0}, nf_conntrack {theirs:.0} k/s",
            round + 1
        ));
        Ok(BenchRun::new(ours, theirs))
    };
    (0..scale.rounds).map(one).collect()
}
