//! Measures the throughput of one TCP connection through one tunnel, in each direction.

use std::process::Stdio;

use super::super::report::{BenchRun, Better};
use super::super::{BenchResult, Scale, in_turn};
use super::stand::{DEVICE, Program, Stand, until};
use super::{METHOD, NAME};
use crate::LabError;
use crate::sys::{Stop, run_in};

/// The minimum ratio of Tidegate's throughput to the baseline's.
const GATE: f64 = 1.0;
/// The label and iperf3 arguments for each direction.
const WAYS: [(&str, &[&str]); 2] = [("TCP to the server", &[]), ("TCP to the client", &["--reverse"])];

/// Measures Tidegate and the baseline alternately. Both clients must already be connected. The row labels
/// start with `kind`.
pub(super) fn run(
    mut stands: [Stand; 2],
    (kind, peer): (&str, &str),
    scale: &Scale,
    stop: &Stop,
    progress: &mut dyn FnMut(&str),
) -> BenchResult {
    for stand in &mut stands {
        let mut server = stand.lab.server().command("iperf3");
        // iperf3 prints an error when it is terminated.
        server.arg("--server").stderr(Stdio::null());
        stand.programs.push(Program::start(server)?);
        // The first connections also perform path MTU discovery.
        until("iperf3 connects", stop, || Ok(megabits(stand, &["--time", "2"])?.is_some()))?;
    }
    let seconds = scale.window.as_secs().max(1).to_string();
    let mut rows = Vec::new();
    for (case, way) in WAYS {
        let case = format!("{kind}, {case}");
        let arguments = [&["--time", &seconds, "--omit", "1"], way].concat();
        let mut runs = Vec::new();
        for round in 0..scale.rounds {
            stop.check()?;
            let [ours, theirs] = in_turn(round, |which| {
                let measured = megabits(&stands[which], &arguments)?;
                measured.ok_or_else(|| LabError::Check(format!("{case}: iperf3 did not get through")))
            })?;
            progress(&format!("{NAME}: {case}: tidegate {ours:.0}, {peer} {theirs:.0} Mbit/s"));
            runs.push(BenchRun::new(ours, theirs));
        }
        rows.push(METHOD.row(&case, peer, "Mbit/s", Better::Higher, scale.gate(GATE), runs));
    }
    Ok(rows)
}

/// Returns the received Mbit/s of a TCP connection bound to the tunnel interface, or `None` if the connection
/// failed.
fn megabits(stand: &Stand, arguments: &[&str]) -> Result<Option<f64>, LabError> {
    let server = &stand.lab.plan().server.ipv4;
    let device = stand.stock.last().map_or(DEVICE, |client| &client.device);
    let all = [&["--json", "--bind-dev", device, "--client", server], arguments].concat();
    let output = run_in(Some(&stand.lab.client()), "iperf3", &all)?;
    let report: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    Ok(report["end"]["sum_received"]["bits_per_second"]
        .as_f64()
        .map(|rate| rate / 1e6)
        .filter(|rate| *rate > 0.0))
}
