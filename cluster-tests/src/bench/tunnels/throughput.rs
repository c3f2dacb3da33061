//! Measures the throughput of one TCP connection through one tunnel, in each direction.

use std::process::Stdio;

use super::super::report::{BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::testbed::{ChildGuard, TunnelTestbed, wait_until};
use super::{METHOD, NAME};
use crate::LabError;
use crate::sys::{StopFlag, run_in};

/// The minimum ratio of Tidegate's throughput to the baseline's.
const MIN_THROUGHPUT_RATIO: f64 = 1.0;
/// The label and iperf3 arguments for each direction.
pub(super) const DIRECTIONS: [(&str, &[&str]); 2] =
    [("TCP to the server", &[]), ("TCP to the client", &["--reverse"])];

/// What the receiver of one iperf3 run got.
#[derive(Clone, Copy)]
pub(super) struct Transfer {
    pub(super) bytes: f64,
    pub(super) mbit_per_s: f64,
}

/// Measures Tidegate and the baseline alternately, and leaves an iperf3 server running in each testbed. Both
/// clients must already be connected. The row labels start with `kind`.
pub(super) fn run(
    testbeds: &mut [TunnelTestbed; 2],
    (kind, baseline): (&str, &str),
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> BenchResult {
    for testbed in testbeds.iter_mut() {
        let mut server = testbed.lab.server().command("iperf3");
        // iperf3 prints an error when it is terminated.
        server.arg("--server").stderr(Stdio::null());
        testbed.programs.push(ChildGuard::start(server)?);
        // The first connections also perform path MTU discovery.
        wait_until("iperf3 connects", stop, || Ok(run_iperf(testbed, &["--time", "2"])?.is_some()))?;
    }
    let seconds = scale.window.as_secs().max(1).to_string();
    let mut rows = Vec::new();
    for (case, direction_args) in DIRECTIONS {
        let case = format!("{kind}, {case}");
        let arguments = [&["--time", &seconds, "--omit", "1"], direction_args].concat();
        let mut runs = Vec::new();
        for round in 0..scale.rounds {
            stop.check()?;
            let [ours, theirs] = measure_alternating(round, |index| {
                let measured: Option<f64> =
                    run_iperf(&testbeds[index], &arguments)?.map(|transfer| transfer.mbit_per_s);
                measured.ok_or_else(|| LabError::CheckFailed(format!("{case}: iperf3 did not get through")))
            })?;
            progress(&format!("{NAME}: {case}: tidegate {ours:.0}, {baseline} {theirs:.0} Mbit/s"));
            runs.push(BenchRun::new(ours, theirs));
        }
        rows.push(METHOD.build_row(
            &case,
            baseline,
            "Mbit/s",
            BetterWhen::Higher,
            scale.threshold(MIN_THROUGHPUT_RATIO),
            runs,
        ));
    }
    Ok(rows)
}

/// Runs a TCP connection that is bound to the tunnel interface. Returns `None` if the connection failed.
pub(super) fn run_iperf(testbed: &TunnelTestbed, arguments: &[&str]) -> Result<Option<Transfer>, LabError> {
    let server = &testbed.lab.plan().server.ipv4;
    let device = &testbed.wireguard_go.last().expect("every testbed has a client").device;
    let iperf_args = [&["--json", "--bind-dev", device, "--client", server], arguments].concat();
    let output = run_in(Some(&testbed.lab.client()), "iperf3", &iperf_args)?;
    let report: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    let received = |key: &str| report["end"]["sum_received"][key].as_f64().filter(|value| *value > 0.0);
    Ok(received("bytes")
        .zip(received("bits_per_second"))
        .map(|(bytes, rate)| Transfer { bytes, mbit_per_s: rate / 1e6 }))
}
