//! `forward_while_listing`: lists a million sessions while the generator offers half of the node's maximum
//! rate.
//!
//! The forwarding rate is compared with the same load without a listing. The daemon's memory is compared with
//! its memory before the listing, and the CLI's with its memory for a short listing.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::frames::BenchFlows;
use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, Testbed};
use super::{BenchResult, BenchScale};
use crate::LabError;
use crate::sys::{StopFlag, find_binary, memory_kib};

pub const NAME: &str = "forward_while_listing";
/// The minimum ratio of the forwarding rate with and without a listing.
const MIN_RATE_RATIO: f64 = 0.8;
/// The maximum ratio of memory use to its baseline. A copy of the table would exceed it.
const MAX_MEMORY_RATIO: f64 = 1.25;
/// The length of the measurement without a listing.
const BASELINE_WINDOW: Duration = Duration::from_secs(3);
/// A listing that takes longer than this is considered stalled.
const LISTING_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of sessions in the short listing.
const SHORT_LISTING_LIMIT: &str = "1000";

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, evenly paced at half of the measured maximum",
    sink: "XDP program at the server's veth; `tidegate session list -o json` into /dev/null",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink; \
                         CLI and control side where the kernel runs them",
};

/// The results of one run with a listing and one without.
#[derive(Debug, Clone, Copy)]
struct ListingRound {
    rate_while_listing: f64,
    baseline_rate: f64,
    /// The daemon's resident memory during and before the listing, in KiB.
    daemon_rss_kib: [u64; 2],
    /// The CLI's peak memory for the full and the short listing, in KiB.
    cli_peak_kib: [u64; 2],
    listing_duration_s: f64,
}

/// Measures alternately with and without a listing.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) =
        if scale.is_full_run { ("1M sessions", 1_000_000) } else { ("100k sessions", 100_000) };
    progress(&format!("{NAME}: setting up {case}"));
    let flows = BenchFlows::through_lab(count);
    let mut testbed = Testbed::with_established_flows(ForwarderKind::Tidegate, flows, stop)?;
    let max_rate = testbed.measure_saturated(scale.window, stop)?;
    let mut results = Vec::new();
    for round in 0..scale.rounds {
        let result = measure_round(&mut testbed, (max_rate / 2.0) as u32, round % 2 == 1, stop)?;
        progress(&format!(
            "{NAME}: round {}: {:.0} kpps while listing for {:.1} s, {:.0} without; daemon {} MiB, CLI {} MiB",
            round + 1,
            result.rate_while_listing / 1e3,
            result.listing_duration_s,
            result.baseline_rate / 1e3,
            result.daemon_rss_kib[0] / 1024,
            result.cli_peak_kib[0] / 1024
        ));
        results.push(result);
    }
    let listed = count_listed_sessions(&testbed)?;
    if listed < u64::from(count) {
        return Err(LabError::CheckFailed(format!("{listed} of {count} sessions are in the list")));
    }
    let runs = |select: fn(&ListingRound) -> [f64; 2]| {
        results.iter().map(select).map(|[a, b]| BenchRun::new(a, b)).collect()
    };
    let memory_case = |process: &str| format!("{case}, memory of the {process}");
    let rates = runs(|result| [result.rate_while_listing / 1e3, result.baseline_rate / 1e3]);
    let daemon = runs(|result| result.daemon_rss_kib.map(kib_to_mib));
    let cli = runs(|result| result.cli_peak_kib.map(kib_to_mib));
    let memory_threshold = scale.threshold(MAX_MEMORY_RATIO);
    Ok(vec![
        METHOD.build_row(
            case,
            "nobody lists",
            "kpps",
            BetterWhen::Higher,
            scale.threshold(MIN_RATE_RATIO),
            rates,
        ),
        METHOD.build_row(
            &memory_case("daemon"),
            "before",
            "MiB",
            BetterWhen::Lower,
            memory_threshold,
            daemon,
        ),
        METHOD.build_row(
            &memory_case("CLI"),
            "list of 1000",
            "MiB",
            BetterWhen::Lower,
            memory_threshold,
            cli,
        ),
    ])
}

fn kib_to_mib(kib: u64) -> f64 {
    kib as f64 / 1024.0
}

fn measure_round(
    testbed: &mut Testbed,
    frames_per_s: u32,
    listing_first: bool,
    stop: &StopFlag,
) -> Result<ListingRound, LabError> {
    let daemon_pid = testbed.daemon_process()?.pid;
    let short_cost = measure_listing(testbed, &["--limit", SHORT_LISTING_LIMIT], daemon_pid, stop)?;
    let before = memory_kib(daemon_pid, "VmRSS:")?;
    let measure_baseline = |testbed: &Testbed| {
        testbed.while_sending_at(frames_per_s, || {
            stop.sleep(Duration::from_millis(500))?;
            testbed.measure_rate(BASELINE_WINDOW, stop)
        })
    };
    let early_baseline = if listing_first { None } else { Some(measure_baseline(testbed)?) };
    let (rate, cost) = testbed.while_sending_at(frames_per_s, || {
        stop.sleep(Duration::from_millis(500))?;
        let before = testbed.frames_received()?;
        let cost = measure_listing(testbed, &[], daemon_pid, stop)?;
        Ok(((testbed.frames_received()? - before) as f64 / cost.seconds, cost))
    })?;
    Ok(ListingRound {
        rate_while_listing: rate,
        baseline_rate: early_baseline.map_or_else(|| measure_baseline(testbed), Ok)?,
        daemon_rss_kib: [cost.daemon_kib, before],
        cli_peak_kib: [cost.cli_kib, short_cost.cli_kib],
        listing_duration_s: cost.seconds,
    })
}

/// The duration and peak memory use of a listing.
struct ListingCost {
    seconds: f64,
    cli_kib: u64,
    daemon_kib: u64,
}

/// Runs a listing with its output discarded, and samples the memory of the CLI and the daemon meanwhile.
fn measure_listing(
    testbed: &Testbed,
    arguments: &[&str],
    daemon_pid: i32,
    stop: &StopFlag,
) -> Result<ListingCost, LabError> {
    let start = std::time::Instant::now();
    let mut child = spawn_listing(testbed, arguments, Stdio::null())?;
    let mut cost = ListingCost { seconds: 0.0, cli_kib: 0, daemon_kib: 0 };
    let status = loop {
        stop.check().inspect_err(|_| kill_and_wait(&mut child))?;
        // A child that has just exited has no memory statistics.
        cost.cli_kib = cost.cli_kib.max(memory_kib(child.id() as i32, "VmHWM:").unwrap_or(0));
        cost.daemon_kib = cost.daemon_kib.max(memory_kib(daemon_pid, "VmRSS:")?);
        let exit_status = child.try_wait().map_err(|source| LabError::system("wait for the list", source))?;
        if let Some(status) = exit_status {
            break status;
        }
        if start.elapsed() > LISTING_TIMEOUT {
            kill_and_wait(&mut child);
            return Err(LabError::CheckFailed(format!("the list has not ended within {LISTING_TIMEOUT:?}")));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    cost.seconds = start.elapsed().as_secs_f64();
    if status.success() {
        Ok(cost)
    } else {
        Err(LabError::CheckFailed(format!("the list ended with {status}")))
    }
}

/// Returns the number of sessions in a full listing.
fn count_listed_sessions(testbed: &Testbed) -> Result<u64, LabError> {
    let mut child = spawn_listing(testbed, &[], Stdio::piped())?;
    let mut count = 0;
    if let Some(output) = child.stdout.take() {
        let lines = std::io::BufRead::split(std::io::BufReader::new(output), b'\n');
        for line in lines {
            let line = line.map_err(|source| LabError::system("read the list", source))?;
            count +=
                line.windows(6).filter(|text| text == b"\"id\":\"" || text == b"\"id\": ").count() as u64;
        }
    }
    kill_and_wait(&mut child);
    Ok(count)
}

fn spawn_listing(testbed: &Testbed, arguments: &[&str], output: Stdio) -> Result<Child, LabError> {
    let binary: PathBuf = find_binary("tidegate", "TIDEGATE_BIN")?;
    // The control socket is a file, so the CLI needs no namespace wrapper and the child process is the CLI
    // itself.
    std::process::Command::new(binary)
        .arg("--control")
        .arg(&testbed.lab().plan().nodes[0].control_socket)
        .args(["session", "list", "-o", "json"])
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output)
        .spawn()
        .map_err(|source| LabError::system("start the list", source))
}

fn kill_and_wait(child: &mut Child) {
    // The child may already have exited. Waiting for our own child cannot fail.
    let _ = child.kill();
    let _ = child.wait();
}
