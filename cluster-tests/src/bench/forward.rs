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

use super::bed::{Bed, BedKind};
use super::frames::BenchFlows;
use super::generator::Direction;
use super::report::{BenchRow, BenchRun, Better, Method};
use super::{BenchResult, Scale, in_turn};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::Stop;

pub const NAME: &str = "forward_established";
/// The minimum ratio of the engine's rate to that of bare `afxdp`.
const GATE_RAW: f64 = 0.85;
/// The minimum ratio of the XDP fast path's rate to the kernel's.
const GATE_KERNEL: f64 = 2.0;
/// The number of frames per flow for the counter check, in addition to the frame that established the flow.
const CHECK_TIMES: u32 = 2;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, every header rewritten, checksums valid",
    sink: "XDP program at the server's veth: counts and drops",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS; raw_afxdp: 32 frames a kick)",
};

/// Measures each flow count against each baseline.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows = Vec::new();
    for (case, count) in scale.flows() {
        progress(&format!("{NAME} {case}: setting up the flows"));
        let flows = BenchFlows::through_lab(count);
        let ours = Bed::make(BedKind::Tidegate, flows, stop)?;
        check_counters(&ours, &flows)?;
        let [engine, raw, conntrack] =
            [BedKind::Engine, BedKind::Raw, BedKind::Conntrack].map(|kind| Bed::make(kind, flows, stop));
        let beds = [ours, conntrack?, engine?, raw?];
        let mut runs = [Vec::new(), Vec::new()];
        for round in 0..scale.rounds {
            let before = beds[0].in_lane()?.unwrap_or_default();
            let measured = one_round(&beds, round, scale.window, stop)?;
            let after = beds[0].in_lane()?.unwrap_or_default();
            let rates = in_words(&beds, &measured);
            progress(&format!(
                "{NAME} {case}: round {}: {rates}; flows in the lane: {before}, then {after}",
                round + 1
            ));
            for (pair, runs) in measured.as_chunks::<2>().0.iter().zip(&mut runs) {
                runs.push(BenchRun::new(pair[0] / 1e3, pair[1] / 1e3));
            }
        }
        let changed = (0..scale.rounds).map(|round| {
            in_turn(round, |which| beds[which].after_new_route(stop))
                .map(|[a, b]| BenchRun::new(a / 1e3, b / 1e3))
        });
        let changed = changed.collect::<Result<Vec<_>, _>>()?;
        let [lane, engine] = runs;
        rows.push(row(case, BedKind::Conntrack, scale.gate(GATE_KERNEL), lane));
        rows.push(row(&format!("{case}, a second after a new route"), BedKind::Conntrack, None, changed));
        rows.push(row(&format!("{case}, engine"), BedKind::Raw, scale.gate(GATE_RAW), engine));
    }
    Ok(rows)
}

/// Returns the frames per second of each test bed. The order of measurement rotates with the round.
fn one_round(beds: &[Bed; 4], round: u32, window: Duration, stop: &Stop) -> Result<[f64; 4], LabError> {
    let mut measured = [0.0; 4];
    for turn in 0..beds.len() {
        let which = (turn + round as usize) % beds.len();
        measured[which] = beds[which].saturate(window, stop)?;
        if measured[which] == 0.0 {
            return Err(LabError::Check(format!("{} forwarded nothing", beds[which].kind().name())));
        }
    }
    Ok(measured)
}

/// Sends a known number of frames per flow, and checks that the session counters of the sampled flows match
/// the sink's counts. This shows that the measured traffic does not bypass the sessions.
fn check_counters(bed: &Bed, flows: &BenchFlows) -> Result<(), LabError> {
    bed.send_losslessly(Direction::Forward, CHECK_TIMES)?;
    let sent = u64::from(1 + CHECK_TIMES);
    for (number, arrived) in bed.arrived_by_flow()? {
        let (forward, reply) = session_packets(bed.lab(), flows, number)?;
        if forward != arrived || !(1..=sent).contains(&arrived) || reply > 1 {
            return Err(LabError::Check(format!(
                "flow {number}: sent {sent} and 1 in reply; its session counts {forward} and {reply}, the sink {arrived}"
            )));
        }
    }
    Ok(())
}

/// Returns the packet counts of a flow's session in the original and reply directions.
fn session_packets(lab: &Lab, flows: &BenchFlows, number: u32) -> Result<(u64, u64), LabError> {
    let (address, port) = flows.client(number);
    let (prefix, port) = (format!("{}/32", IpAddr::V4(address)), port.to_string());
    let filters = ["--protocol", "udp", "--source-prefix", prefix.as_str(), "--source-port", port.as_str()];
    let found = lab.sessions(&filters)?;
    let packets = |wing: &str| found.first().and_then(|session| session[wing]["packets"].as_u64());
    match (found.len(), packets("forward"), packets("reply")) {
        (1, Some(forward), Some(reply)) => Ok((forward, reply)),
        (count, ..) => Err(LabError::Check(format!("flow {number} has {count} sessions"))),
    }
}

fn row(case: &str, peer: BedKind, gate: Option<f64>, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.row(case, peer.name(), "kpps", Better::Higher, gate, runs)
}

fn in_words(beds: &[Bed; 4], measured: &[f64; 4]) -> String {
    let each =
        beds.iter().zip(measured).map(|(bed, rate)| format!("{} {:.0}", bed.kind().name(), rate / 1e3));
    each.collect::<Vec<_>>().join(", ") + " kpps"
}
