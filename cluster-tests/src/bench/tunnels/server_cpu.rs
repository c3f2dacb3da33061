//! Measures the CPU time that a tunnel server spends on each gigabyte, in each direction.
//!
//! The throughput of a tunnel mostly shows the cost of its client. Here, both servers carry the same fixed
//! rate, and only the user and system time of the server's process counts. Softirq time that runs in another
//! task is not counted for either server. On a veth pair, that is mainly the reception of packets, which the
//! kernel performs in the sender's context.

use super::super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::testbed::{TunnelTestbed, cpu_time_s};
use super::throughput::{DIRECTIONS, Transfer, run_iperf};
use super::{METHOD, NAME};
use crate::LabError;
use crate::sys::StopFlag;

/// The rate of the TCP connection. It is less than half of the slower server's maximum on two CPUs.
const RATE_MBIT_PER_S: f64 = 200.0;
/// The share of the rate that must arrive. Batches grow with the rate, so costs at different rates are not
/// comparable.
const MIN_SUSTAINED_SHARE: f64 = 0.95;
/// The maximum ratio of Tidegate's CPU time to the baseline's.
const MAX_CPU_RATIO: f64 = 0.5;

const CPU_METHOD: BenchMethod<'_> = BenchMethod {
    generator: "iperf3, one TCP connection at a fixed rate",
    sink: "iperf3; user and system time of the server's process in /proc",
    ..METHOD
};

/// Measures Tidegate and the baseline alternately. Both testbeds must already run an iperf3 server. The row
/// labels start with `kind`.
pub(super) fn run(
    testbeds: &[TunnelTestbed; 2],
    (kind, baseline): (&str, &str),
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> BenchResult {
    // A quick run is only a smoke test, and must also pass on a busy machine.
    let required_rate: f64 = if scale.is_full_run { RATE_MBIT_PER_S } else { 0.0 };
    // CPU times have a resolution of 10 ms, so this measurement needs a longer window than throughput does.
    let seconds: String = (2 * scale.window.as_secs().max(1)).to_string();
    let bitrate: String = format!("{RATE_MBIT_PER_S}M");
    let names: [&str; 2] = ["tidegate", baseline];
    let mut rows: Vec<BenchRow> = Vec::new();
    for (direction, direction_args) in DIRECTIONS {
        let case: String = format!("{kind}, server CPU, {direction}");
        let arguments: Vec<&str> = [&["--time", &seconds, "--bitrate", &bitrate], direction_args].concat();
        let mut runs: Vec<BenchRun> = Vec::new();
        for round in 0..scale.rounds {
            stop.check()?;
            let [ours, theirs]: [f64; 2] = measure_alternating(round, |index| {
                let (transfer, cpu_s): (Transfer, f64) = measure(&testbeds[index], &arguments)?;
                cpu_s_per_gigabyte(transfer, cpu_s, required_rate).ok_or_else(|| {
                    LabError::CheckFailed(format!(
                        "{case}: {} carried only {:.0} of {RATE_MBIT_PER_S} Mbit/s; use an idle machine",
                        names[index], transfer.mbit_per_s
                    ))
                })
            })?;
            progress(&format!("{NAME}: {case}: tidegate {ours:.2}, {baseline} {theirs:.2} s/GB"));
            runs.push(BenchRun::new(ours, theirs));
        }
        let threshold: Option<f64> = scale.threshold(MAX_CPU_RATIO);
        rows.push(CPU_METHOD.build_row(&case, baseline, "s/GB", BetterWhen::Lower, threshold, runs));
    }
    Ok(rows)
}

/// Runs one transfer, and returns it with the server's CPU time in seconds.
fn measure(testbed: &TunnelTestbed, arguments: &[&str]) -> Result<(Transfer, f64), LabError> {
    let before_s = cpu_time_s(testbed.server_process)?;
    let transfer: Transfer = run_iperf(testbed, arguments)?
        .ok_or_else(|| LabError::CheckFailed("iperf3 cannot connect through the tunnel".into()))?;
    Ok((transfer, cpu_time_s(testbed.server_process)? - before_s))
}

/// Returns the CPU seconds per 10^9 bytes of TCP payload, or `None` if the transfer fell short of the rate.
fn cpu_s_per_gigabyte(transfer: Transfer, cpu_s: f64, rate_mbit_per_s: f64) -> Option<f64> {
    (transfer.mbit_per_s >= rate_mbit_per_s * MIN_SUSTAINED_SHARE).then_some(cpu_s * 1e9 / transfer.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the unit is wrong, or if a server that falls behind still gets a result.
    #[test]
    fn cpu_cost_requires_sustained_rate() {
        let cost = |mbit_per_s| cpu_s_per_gigabyte(Transfer { bytes: 250e6, mbit_per_s }, 2.0, 200.0);
        assert_eq!([199.0, 180.0].map(cost), [Some(8.0), None]);
    }
}
