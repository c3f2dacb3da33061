//! `iperf3`: four TCP streams between real hosts, which share the CPUs with the forwarder.

use std::process::Stdio;

use super::forwarder_lab::set_offloads;
use super::redirect::{BASELINE_NAME, BareRedirect};
use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, start_idle_lab};
use super::tunnels::testbed::{ChildGuard, wait_until};
use super::{BenchResult, BenchScale, measure_alternating};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::{StopFlag, run_in};

pub const NAME: &str = "iperf3";
const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "iperf3, four streams",
    sink: "iperf3",
    cpu_placement: "chosen by the kernel",
};

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let scale = &scale.in_short_rounds();
    let (ours, kernel) = (
        start_idle_lab(ForwarderKind::Tidegate, false, stop)?,
        start_idle_lab(ForwarderKind::Conntrack, false, stop)?,
    );
    let redirect: BareRedirect = BareRedirect::start(stop)?;
    let mut compare = |case: &str, ours: &Lab, baseline: &str, theirs: &Lab| {
        compare_labs(case, [ours, theirs], baseline, &ours.plan().server.ipv4, scale, stop, progress)
    };
    let mut rows: Vec<BenchRow> = vec![compare("default offloads", &ours, "nf_conntrack", &kernel)?];
    rows.push(compare(
        "TC mode",
        &start_idle_lab(ForwarderKind::TcMode, false, stop)?,
        "nf_conntrack",
        &kernel,
    )?);
    for host in [ours.client(), ours.server(), kernel.client(), kernel.server()] {
        set_offloads(&host, "eth0 tso off gro on")?;
    }
    for settings in ["outside tso off gro on", "inside tso off gro on"] {
        set_offloads(&kernel.node(), settings)?;
    }
    rows.push(compare("wire-sized frames", &ours, "nf_conntrack", &kernel)?);
    for host in [ours.client(), ours.server()] {
        set_offloads(&host, "eth0 tx off")?;
    }
    rows.push(compare("no checksum offload", &ours, BASELINE_NAME, redirect.lab())?);
    Ok(rows)
}

/// Measures Tidegate's lab and the baseline's alternately. The client connects to `server`.
pub(super) fn compare_labs(
    case: &str,
    labs: [&Lab; 2],
    baseline: &str,
    server: &str,
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> Result<BenchRow, LabError> {
    let runs = (0..scale.rounds).map(|round| {
        let [a, b] =
            measure_alternating(round, |index| measure_gbit_per_s(labs[index], server, scale, stop))?;
        progress(&format!("{NAME} {case}: tidegate {a:.2}, {baseline} {b:.2} Gbit/s"));
        Ok(BenchRun::new(a, b))
    });
    let runs: Vec<BenchRun> = runs.collect::<Result<_, LabError>>()?;
    Ok(METHOD.build_row(case, baseline, "Gbit/s", BetterWhen::Higher, None, runs))
}

fn measure_gbit_per_s(
    lab: &Lab,
    address: &str,
    scale: &BenchScale,
    stop: &StopFlag,
) -> Result<f64, LabError> {
    let mut server = lab.server().command("iperf3");
    server.arg("--server").stderr(Stdio::null());
    let _server: ChildGuard = ChildGuard::start(server)?;
    let (seconds, mut bit_per_s): (String, f64) = (scale.window.as_secs().to_string(), 0.0);
    wait_until("iperf3 connects", stop, || {
        let output = run_in(
            Some(&lab.client()),
            "iperf3",
            &["--json", "--parallel", "4", "--time", &seconds, "--client", address],
        )?;
        let report: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        bit_per_s = report["end"]["sum_received"]["bits_per_second"].as_f64().unwrap_or(0.0);
        Ok(bit_per_s > 0.0)
    })?;
    Ok(bit_per_s / 1e9)
}
