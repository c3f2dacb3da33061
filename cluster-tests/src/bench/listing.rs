//! `forward_while_listing`: lists a million sessions while the generator offers half of the node's maximum
//! rate.
//!
//! The forwarding rate is compared with the same load without a listing. The daemon's memory is compared with
//! its memory before the listing, and the CLI's with its memory for a short listing.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::bed::{Bed, BedKind};
use super::frames::BenchFlows;
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale};
use crate::LabError;
use crate::sys::{Stop, find_binary, read_file};

pub const NAME: &str = "forward_while_listing";
/// The minimum ratio of the forwarding rate with and without a listing.
const GATE: f64 = 0.8;
/// The maximum ratio of memory use to its baseline. A copy of the table would exceed it.
const GATE_MEMORY: f64 = 1.25;
/// The length of the measurement without a listing.
const CALM: Duration = Duration::from_secs(3);
/// A listing that takes longer than this is considered stalled.
const PATIENCE: Duration = Duration::from_secs(120);
/// The number of sessions in the short listing.
const SHORT: &str = "1000";

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, evenly paced at half of the measured maximum",
    sink: "XDP program at the server's veth; `tidegate session list -o json` into /dev/null",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink; \
                         CLI and control side where the kernel runs them",
};

/// The results of one run with a listing and one without.
#[derive(Debug, Clone, Copy)]
struct ListingPair {
    listing: f64,
    calm: f64,
    /// The daemon's resident memory during and before the listing, in KiB.
    daemon: [u64; 2],
    /// The CLI's peak memory for the full and the short listing, in KiB.
    cli: [u64; 2],
    list_s: f64,
}

/// Measures alternately with and without a listing.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) = if scale.gated { ("1M sessions", 1_000_000) } else { ("100k sessions", 100_000) };
    progress(&format!("{NAME}: setting up {case}"));
    let flows = BenchFlows::through_lab(count);
    let mut bed = Bed::make(BedKind::Tidegate, flows, stop)?;
    let maximum = bed.saturate(scale.window, stop)?;
    let mut pairs = Vec::new();
    for round in 0..scale.rounds {
        let pair = one_pair(&mut bed, (maximum / 2.0) as u32, round % 2 == 1, stop)?;
        progress(&format!(
            "{NAME}: round {}: {:.0} kpps while listing for {:.1} s, {:.0} without; daemon {} MiB, CLI {} MiB",
            round + 1,
            pair.listing / 1e3,
            pair.list_s,
            pair.calm / 1e3,
            pair.daemon[0] / 1024,
            pair.cli[0] / 1024
        ));
        pairs.push(pair);
    }
    let listed = count_listed(&bed)?;
    if listed < u64::from(count) {
        return Err(LabError::Check(format!("{listed} of {count} sessions are in the list")));
    }
    let runs =
        |of: fn(&ListingPair) -> [f64; 2]| pairs.iter().map(of).map(|[a, b]| BenchRun::new(a, b)).collect();
    let memory = |who: &str| format!("{case}, memory of the {who}");
    let rates = runs(|pair| [pair.listing / 1e3, pair.calm / 1e3]);
    let daemon = runs(|pair| pair.daemon.map(mib));
    let cli = runs(|pair| pair.cli.map(mib));
    let limit = scale.gate(GATE_MEMORY);
    Ok(vec![
        METHOD.row(case, "nobody lists", "kpps", Better::Higher, scale.gate(GATE), rates),
        METHOD.row(&memory("daemon"), "before", "MiB", Better::Lower, limit, daemon),
        METHOD.row(&memory("CLI"), "list of 1000", "MiB", Better::Lower, limit, cli),
    ])
}

fn mib(kib: u64) -> f64 {
    kib as f64 / 1024.0
}

fn one_pair(bed: &mut Bed, pace: u32, listing_first: bool, stop: &Stop) -> Result<ListingPair, LabError> {
    let daemon = bed.daemon()?.pid;
    let short = list(bed, &["--limit", SHORT], daemon, stop)?;
    let before = memory_kib(daemon, "VmRSS:")?;
    let calm = |bed: &Bed| {
        bed.pace(pace, || {
            stop.sleep(Duration::from_millis(500))?;
            bed.measure(CALM, stop)
        })
    };
    let first = if listing_first { None } else { Some(calm(bed)?) };
    let (rate, listed) = bed.pace(pace, || {
        stop.sleep(Duration::from_millis(500))?;
        let before = bed.arrived()?;
        let listed = list(bed, &[], daemon, stop)?;
        Ok(((bed.arrived()? - before) as f64 / listed.seconds, listed))
    })?;
    Ok(ListingPair {
        listing: rate,
        calm: first.map_or_else(|| calm(bed), Ok)?,
        daemon: [listed.daemon_kib, before],
        cli: [listed.cli_kib, short.cli_kib],
        list_s: listed.seconds,
    })
}

/// The duration and peak memory use of a listing.
struct ListCost {
    seconds: f64,
    cli_kib: u64,
    daemon_kib: u64,
}

/// Runs a listing with its output discarded, and samples the memory of the CLI and the daemon meanwhile.
fn list(bed: &Bed, arguments: &[&str], daemon: i32, stop: &Stop) -> Result<ListCost, LabError> {
    let start = std::time::Instant::now();
    let mut child = start_list(bed, arguments, Stdio::null())?;
    let mut listed = ListCost { seconds: 0.0, cli_kib: 0, daemon_kib: 0 };
    let status = loop {
        stop.check().inspect_err(|_| end(&mut child))?;
        // A child that has just exited has no memory statistics.
        listed.cli_kib = listed.cli_kib.max(memory_kib(child.id() as i32, "VmHWM:").unwrap_or(0));
        listed.daemon_kib = listed.daemon_kib.max(memory_kib(daemon, "VmRSS:")?);
        let ended = child.try_wait().map_err(|source| LabError::system("wait for the list", source))?;
        if let Some(status) = ended {
            break status;
        }
        if start.elapsed() > PATIENCE {
            end(&mut child);
            return Err(LabError::Check(format!("the list has not ended within {PATIENCE:?}")));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    listed.seconds = start.elapsed().as_secs_f64();
    if status.success() { Ok(listed) } else { Err(LabError::Check(format!("the list ended with {status}"))) }
}

/// Returns the number of sessions in a full listing.
fn count_listed(bed: &Bed) -> Result<u64, LabError> {
    let mut child = start_list(bed, &[], Stdio::piped())?;
    let mut count = 0;
    if let Some(output) = child.stdout.take() {
        let lines = std::io::BufRead::split(std::io::BufReader::new(output), b'\n');
        for line in lines {
            let line = line.map_err(|source| LabError::system("read the list", source))?;
            count +=
                line.windows(6).filter(|text| text == b"\"id\":\"" || text == b"\"id\": ").count() as u64;
        }
    }
    end(&mut child);
    Ok(count)
}

fn start_list(bed: &Bed, arguments: &[&str], output: Stdio) -> Result<Child, LabError> {
    let binary: PathBuf = find_binary("tidegate", "TIDEGATE_BIN")?;
    // The control socket is a file, so the CLI needs no namespace wrapper and the child process is the CLI
    // itself.
    std::process::Command::new(binary)
        .arg("--control")
        .arg(&bed.lab().plan().nodes[0].control)
        .args(["session", "list", "-o", "json"])
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output)
        .spawn()
        .map_err(|source| LabError::system("start the list", source))
}

fn end(child: &mut Child) {
    // The child may already have exited. Waiting for our own child cannot fail.
    let _ = child.kill();
    let _ = child.wait();
}

/// Returns the value of a field of `/proc/PID/status`, in KiB.
fn memory_kib(pid: i32, line: &str) -> Result<u64, LabError> {
    let path = PathBuf::from(format!("/proc/{pid}/status"));
    let status = read_file(&path)?;
    let value =
        status.lines().find_map(|l| l.strip_prefix(line)?.split_ascii_whitespace().next()?.parse().ok());
    value.ok_or_else(|| LabError::Check(format!("no {line} in {}", path.display())))
}
