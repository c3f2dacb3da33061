//! `forward_route_churn`: `forward_established` with a full routing table in which unrelated routes keep changing.
//!
//! A related change costs more: each flow's next packet goes through the engine, which takes seconds with a million flows.

use std::io::{BufWriter, Write};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::frames::BenchFlows;
use super::receive_thread::ReceiveThread;
use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, Testbed};
use super::{BenchResult, BenchScale, forward, measure_rotating};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;

pub const NAME: &str = "forward_route_churn";
const METHOD: BenchMethod<'_> = BenchMethod { name: NAME, ..forward::METHOD };
const FLOW_COUNT: u32 = 100_000;
const CHANGE_INTERVAL: Duration = Duration::from_millis(10);
const MIN_RATIO_TO_QUIET: f64 = 0.9;
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// A prime, which spreads the changes over the table.
const CHANGE_STRIDE: u32 = 7_919;

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let scale = &scale.in_short_rounds();
    let (case, route_count): (&str, u32) =
        if scale.is_full_run { ("1M routes", 1_000_000) } else { ("100k routes", 100_000) };
    let start = |kind: ForwarderKind| -> Result<Testbed, LabError> {
        let testbed = Testbed::with_established_flows(kind, BenchFlows::through_lab(FLOW_COUNT), stop)?;
        change_routes(testbed.lab(), (0..route_count).map(|number| ("add", number)), Duration::ZERO)?;
        ReceiveThread::start(&testbed.lab().node(), "outside")?;
        Ok(testbed)
    };
    let (ours, kernel) = (start(ForwarderKind::Tidegate)?, start(ForwarderKind::Conntrack)?);
    let deadline: Instant = Instant::now() + LOAD_TIMEOUT;
    while ours.lab().metrics()?.sum("tidegate_routes", &[]) < Some(route_count.into()) {
        stop.sleep(Duration::from_millis(500))?;
        if Instant::now() > deadline {
            return Err(LabError::CheckFailed("the node has not read all routes".into()));
        }
    }
    let with_churn = |testbed: &Testbed| {
        std::thread::scope(|scope| {
            let measurement = scope.spawn(|| testbed.measure_saturated(scale.window, stop));
            let numbers = (0..)
                .map(|n: u32| n.wrapping_mul(CHANGE_STRIDE) % route_count)
                .take_while(|_| !measurement.is_finished());
            change_routes(
                testbed.lab(),
                numbers.flat_map(|number| [("del", number), ("add", number)]),
                CHANGE_INTERVAL,
            )?;
            measurement.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    };
    let [mut kernel_runs, mut quiet_runs]: [Vec<BenchRun>; 2] = Default::default();
    for round in 0..scale.rounds {
        let [churning, quiet, linux] = measure_rotating(round, |index| match index {
            0 => with_churn(&ours),
            1 => ours.measure_saturated(scale.window, stop),
            _ => with_churn(&kernel),
        })?
        .map(|rate| rate / 1e3);
        progress(&format!("{NAME}: {churning:.0}, without changes {quiet:.0}, nf_conntrack {linux:.0} kpps"));
        kernel_runs.push(BenchRun::new(churning, linux));
        quiet_runs.push(BenchRun::new(churning, quiet));
    }
    Ok(vec![
        METHOD.build_row(case, "nf_conntrack", "kpps", BetterWhen::Higher, None, kernel_runs),
        METHOD.build_row(
            case,
            "no changes",
            "kpps",
            BetterWhen::Higher,
            scale.threshold(MIN_RATIO_TO_QUIET),
            quiet_runs,
        ),
    ])
}

/// Applies one change per `interval`. Each is a verb of `ip route` and the number of a /24 in 240.0.0.0/4.
fn change_routes(
    lab: &Lab,
    changes: impl Iterator<Item = (&'static str, u32)>,
    interval: Duration,
) -> Result<(), LabError> {
    let apply = || -> std::io::Result<()> {
        let mut ip = lab.node().command("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn()?;
        let (mut input, start) =
            (BufWriter::new(ip.stdin.take().ok_or(std::io::ErrorKind::BrokenPipe)?), Instant::now());
        for (count, (verb, number)) in (1..).zip(changes) {
            writeln!(
                input,
                "route {verb} {}/24 via {}",
                Ipv4Addr::from_bits(240 << 24 | number << 8),
                lab.plan().client.ipv4
            )?;
            if let Some(pause) = (interval * count).checked_sub(start.elapsed()) {
                input.flush()?;
                std::thread::sleep(pause);
            }
        }
        drop(input);
        ip.wait()?.success().then_some(()).ok_or(std::io::Error::other("ip failed"))
    };
    apply().map_err(|error| LabError::system("change routes", error))
}
