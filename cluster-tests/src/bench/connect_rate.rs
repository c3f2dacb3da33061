//! `connect_rate`: the number of TCP connections per second that real clients and servers open, use once and
//! close.
//!
//! Both endpoints use the kernel's TCP stack on the same two CPUs as the forwarder, and consume most of the
//! CPU time.

use super::bed::{self, BedKind};
use super::redirect::{self, BareRedirect};
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale, three_in_turn};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::Stop;
use crate::traffic::{Churn, churn};

pub const NAME: &str = "connect_rate";
/// The number of concurrent connections.
const CONCURRENCY: usize = 32;
/// The minimum ratio of Tidegate's rate to the kernel's.
const GATE: f64 = 1.0;
const FIRST_PORT: u16 = 7000;
/// The number of server ports. Several are needed so that TIME-WAIT does not exhaust the client's ports.
const PORTS: u16 = 8;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "32 client threads: connect, 64 bytes, close; the next when the last is closed",
    sink: "TCP servers that repeat what they get; every connection completed, none failed",
    cpu_placement: "two CPUs, clients, servers and forwarder where the kernel runs them",
};

/// Compares Tidegate with the kernel under equivalent rules, and with a bare XDP redirect.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the labs"));
    let (ours, kernel) =
        (bed::idle_lab(BedKind::Tidegate, false, stop)?, bed::idle_lab(BedKind::Conntrack, false, stop)?);
    let bare = BareRedirect::make(stop)?;
    let labs = [&ours, &kernel, bare.lab()];
    let (mut runs, mut ceiling) = (Vec::new(), Vec::new());
    for round in 0..scale.rounds {
        let [ours, theirs, most] = three_in_turn(round, |which| rate(labs[which], scale, stop))?;
        progress(&format!(
            "{NAME}: round {}: tidegate {ours:.0}, nf_conntrack {theirs:.0}, bare redirect {most:.0} a second",
            round + 1
        ));
        runs.push(BenchRun::new(ours, theirs));
        ceiling.push(BenchRun::new(ours, most));
    }
    let row =
        |peer, gate, runs| METHOD.row("32 at a time", peer, "connections/s", Better::Higher, gate, runs);
    Ok(vec![row(BedKind::Conntrack.name(), scale.gate(GATE), runs), row(redirect::PEER, None, ceiling)])
}

/// Returns the connections per second. Fails if any connection fails.
fn rate(lab: &Lab, scale: &Scale, stop: &Stop) -> Result<f64, LabError> {
    let address = |text: &str| text.parse().map_err(|error| LabError::Check(format!("{text}: {error}")));
    let plan = Churn {
        connections: scale.connections,
        concurrency: CONCURRENCY,
        sources: vec![address(&lab.plan().client.ipv4)?],
        server: address(&lab.plan().server.ipv4)?,
        ports: (FIRST_PORT..FIRST_PORT + PORTS).collect(),
    };
    let report = churn(&lab.client(), &lab.server(), &plan, stop)?;
    if report.failed > 0 {
        return Err(LabError::Check(format!("{} connections failed: {:?}", report.failed, report.errors)));
    }
    Ok(report.completed as f64 / report.seconds)
}
