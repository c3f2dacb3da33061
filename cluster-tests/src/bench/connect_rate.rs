//! `connect_rate`: the number of TCP connections per second that real clients and servers open, use once and
//! close.
//!
//! Both endpoints use the kernel's TCP stack on the same two CPUs as the forwarder, and consume most of the
//! CPU time.
//!
//! Through the kernel, the handshake completes within `connect`. Through Tidegate, the client sleeps until the worker has
//! run. `SCHED_BATCH` would gain 3 to 10%, but packets would then wait for other processes.

use super::redirect::{self, BareRedirect};
use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::testbed::{self, ForwarderKind};
use super::{BenchResult, BenchScale, measure_rotating};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;
use crate::traffic::{ChurnSpec, run_churn};

pub const NAME: &str = "connect_rate";
/// The number of concurrent connections.
const CONCURRENCY: usize = 32;
const FIRST_SERVER_PORT: u16 = 7000;
/// The number of server ports. Several are needed so that TIME-WAIT does not exhaust the client's ports.
const SERVER_PORT_COUNT: u16 = 8;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "32 client threads: connect, 64 bytes, close; the next when the last is closed",
    sink: "TCP servers that repeat what they get; every connection completed, none failed",
    cpu_placement: "two CPUs, clients, servers and forwarder where the kernel runs them",
};

/// Compares Tidegate with the kernel under equivalent rules, and with a bare XDP redirect.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let scale = &scale.in_short_rounds();
    progress(&format!("{NAME}: making the labs"));
    let (ours, kernel) = (
        testbed::start_idle_lab(ForwarderKind::Tidegate, false, stop)?,
        testbed::start_idle_lab(ForwarderKind::Conntrack, false, stop)?,
    );
    let bare_redirect = BareRedirect::start(stop)?;
    let in_tc_mode = testbed::start_idle_lab(ForwarderKind::TcMode, false, stop)?;
    let labs = [&ours, &in_tc_mode, &kernel, bare_redirect.lab()];
    let [mut runs, mut tc_runs, mut redirect_runs]: [Vec<BenchRun>; 3] = Default::default();
    for round in 0..scale.rounds {
        let [ours, tc_rate, theirs, redirect_rate] =
            measure_rotating(round, |index| open_connections(labs[index], scale.connections, stop))?;
        progress(&format!(
            "{NAME}: round {}: tidegate {ours:.0}, TC mode {tc_rate:.0}, nf_conntrack {theirs:.0}, \
             bare redirect {redirect_rate:.0} a second",
            round + 1
        ));
        runs.push(BenchRun::new(ours, theirs));
        tc_runs.push(BenchRun::new(tc_rate, theirs));
        redirect_runs.push(BenchRun::new(ours, redirect_rate));
    }
    let row = |case, baseline, runs| {
        METHOD.build_row(case, baseline, "connections/s", BetterWhen::Higher, None, runs)
    };
    Ok(vec![
        row("32 at a time", ForwarderKind::Conntrack.name(), runs),
        row("32 at a time", redirect::BASELINE_NAME, redirect_runs),
        row("TC mode", ForwarderKind::Conntrack.name(), tc_runs),
    ])
}

/// Opens, uses and closes `connections`, and returns their number per second. Fails if any of them fails.
pub(super) fn open_connections(lab: &Lab, connections: u64, stop: &StopFlag) -> Result<f64, LabError> {
    let parse_address =
        |text: &str| text.parse().map_err(|error| LabError::CheckFailed(format!("{text}: {error}")));
    let spec = ChurnSpec {
        connections,
        concurrency: CONCURRENCY,
        sources: vec![parse_address(&lab.plan().client.ipv4)?],
        server: parse_address(&lab.plan().server.ipv4)?,
        ports: (FIRST_SERVER_PORT..FIRST_SERVER_PORT + SERVER_PORT_COUNT).collect(),
    };
    let report = run_churn(&lab.client(), &lab.server(), &spec, stop)?;
    if report.failed > 0 {
        return Err(LabError::CheckFailed(format!(
            "{} connections failed: {:?}",
            report.failed, report.errors
        )));
    }
    Ok(report.completed as f64 / report.seconds)
}
