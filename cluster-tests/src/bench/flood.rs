//! `flood`: a SYN flood fills the session table and triggers aggressive ageing. The benchmark measures:
//!
//! - the share of legitimate connections that succeed, compared with nf_conntrack with a table of the same
//!   size;
//! - the throughput of established flows, compared with no flood;
//! - the time from crossing the high watermark until all three nodes of a cluster age aggressively.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::bed::{self, Bed, BedKind, CONNTRACK_MAX, SharedSetting};
use super::frames::{BenchFlows, mac_of};
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale};
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabMember, LabSpec};
use crate::sys::{Netns, Stop};
use crate::traffic::{Churn, Flood, paced_churn};

pub const NAME: &str = "flood";
/// The capacity of each session table.
const CAPACITY: u32 = 50_000;
/// SYNs per second. This rate fills a table in ten seconds.
const FLOOD_PER_S: u64 = 5_000;
const AGING: &str = "[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";
/// The number of legitimate connections per run.
const CONNECTIONS: u64 = 300;
const CONNECTIONS_PER_S: u32 = 50;
/// How long the flood runs before the measurement starts.
const FILLING: Duration = Duration::from_secs(12);
/// The minimum ratio of established-flow throughput with and without the flood.
const FORWARDING_GATE: f64 = 0.9;
/// The maximum time from crossing the high watermark until all nodes age aggressively.
const DECISION_MS: f64 = 1_000.0;

const GENERATOR: &str = "SYNs from a packet socket, 5,000 a second, that nobody answers";
const PLACEMENT: &str = "two CPUs, all where the kernel runs it";

/// Runs all three measurements.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: new connections during a flood"));
    let mut runs = Vec::new();
    for _ in 0..scale.rounds.min(3) {
        let ours = connections(BedKind::Tidegate, stop)?;
        let theirs = connections(BedKind::Conntrack, stop)?;
        progress(&format!("{NAME}: {ours:.0} % of new connections came about, nf_conntrack {theirs:.0} %"));
        runs.push(BenchRun::new(ours, theirs));
    }
    let method = |sink| Method { name: NAME, generator: GENERATOR, sink, cpu_placement: PLACEMENT };
    let connecting = method("TCP servers that repeat what they get; 50 new connections a second");
    let (case, peer) = ("new connections that came about", BedKind::Conntrack.name());
    let mut rows = vec![connecting.row(case, peer, "%", Better::Higher, None, runs)];

    progress(&format!("{NAME}: established flows during a flood"));
    let runs = established(scale, stop)?;
    let forwarding = method("XDP program at the server's veth; 1,000 flows at half of the full load");
    let gate = scale.gate(FORWARDING_GATE);
    rows.push(forwarding.row("established flows", "no flood", "kpps", Better::Higher, gate, runs));

    progress(&format!("{NAME}: three nodes decide"));
    let runs = (0..scale.rounds.min(3)).map(|_| Ok(BenchRun::new(decision_ms(stop)?, DECISION_MS)));
    let runs = runs.collect::<Result<Vec<_>, LabError>>()?;
    let deciding = method("status of each node, asked in turn");
    let case = "from the watermark to the last of 3 nodes";
    rows.push(deciding.row(case, "a second", "ms", Better::Lower, scale.gate(1.0), runs));
    Ok(rows)
}

/// Starts a flood of `per_s` SYNs per second through a node. The source and destination are host 200 of the
/// client and server subnets. Neither address is assigned, so the SYNs go unanswered.
pub fn flood(lab: &Lab, node: &Netns, per_s: u64) -> Result<Flood, LabError> {
    let ends = [Ipv4Addr::new(10, 81, 1, 200), Ipv4Addr::new(10, 81, 2, 200)];
    let server = mac_of(&lab.server(), "eth0")?.map(|byte| format!("{byte:02x}")).join(":");
    node.ip(&format!("neigh replace {} lladdr {server} dev inside nud permanent", ends[1]))?;
    Flood::start(&lab.client(), "eth0", mac_of(node, "outside")?, ends, per_s)
}

fn spec(name: &str) -> LabSpec {
    LabSpec {
        capacity: CAPACITY,
        policy: Some(format!("{DEFAULT_POLICY}\n{AGING}")),
        ..LabSpec::new(format!("b{}-{name}", std::process::id()))
    }
}

/// Returns the percentage of new connections that succeed during the flood.
fn connections(kind: BedKind, stop: &Stop) -> Result<f64, LabError> {
    let (lab, _shared) = match kind {
        BedKind::Conntrack => {
            (bed::idle_lab(kind, false, stop)?, Some(SharedSetting::set(CONNTRACK_MAX, CAPACITY.into())?))
        }
        _ => (Lab::up(spec("flood"), stop, |_| ())?, None),
    };
    let _flood = flood(&lab, &lab.node(), FLOOD_PER_S)?;
    stop.sleep(FILLING)?;
    let address = |text: &str| text.parse().map_err(|error| LabError::Check(format!("{text}: {error}")));
    let plan = Churn {
        connections: CONNECTIONS,
        concurrency: 50,
        sources: vec![address(&lab.plan().client.ipv4)?],
        server: address(&lab.plan().server.ipv4)?,
        ports: vec![7000],
    };
    let report = paced_churn(&lab.client(), &lab.server(), &plan, CONNECTIONS_PER_S, stop)?;
    Ok(report.completed as f64 * 100.0 / CONNECTIONS as f64)
}

/// Measures the throughput of established flows with and without the flood, in kpps.
fn established(scale: &Scale, stop: &Stop) -> Result<Vec<BenchRun>, LabError> {
    let flows = BenchFlows::through_lab(1_000);
    let bed = Bed::make(BedKind::Tidegate, flows, stop)?;
    let node = bed.lab().at(1);
    let policy = node.plan().policy.clone();
    crate::sys::write_file(&policy, &format!("{DEFAULT_POLICY}\n{AGING}"))?;
    let taken = node.tidegate(&["policy", "reload"])?;
    if taken.code != Some(0) {
        return Err(LabError::Check(format!("policy reload: {}", taken.stderr)));
    }
    let half = (bed.saturate(scale.window, stop)? / 2.0) as u32;
    let measure = || {
        bed.pace(half, || {
            stop.sleep(Duration::from_millis(500))?;
            bed.measure(scale.window, stop)
        })
    };
    let mut runs = Vec::new();
    for _ in 0..scale.rounds {
        let calm = measure()?;
        let flooding = flood(bed.lab(), &bed.lab().node(), FLOOD_PER_S)?;
        stop.sleep(Duration::from_secs(3))?;
        let flooded = measure()?;
        drop(flooding);
        runs.push(BenchRun::new(flooded / 1e3, calm / 1e3));
    }
    Ok(runs)
}

/// Returns the time from the flooded node crossing the high watermark until all three nodes age aggressively.
fn decision_ms(stop: &Stop) -> Result<f64, LabError> {
    let lab = Lab::up(LabSpec { nodes: 3, ..spec("flood3") }, stop, |_| ())?;
    let status = |member: LabMember<'_>| member.json(&["status"]);
    let _flood = flood(&lab, &lab.at(1).netns(), FLOOD_PER_S)?;
    let start = Instant::now();
    let crossed = loop {
        stop.check()?;
        if status(lab.at(1))?["table"]["occupancy_percent"].as_f64().is_some_and(|percent| percent > 80.0) {
            break Instant::now();
        }
        if start.elapsed() > Duration::from_secs(60) {
            return Err(LabError::Check("the flood does not fill the table".into()));
        }
    };
    for number in 1..=3 {
        while status(lab.at(number))?["ageing"]["aggressive"] != true {
            stop.check()?;
            if crossed.elapsed() > Duration::from_secs(60) {
                return Err(LabError::Check(format!("node{number} does not age aggressively")));
            }
        }
    }
    Ok(crossed.elapsed().as_secs_f64() * 1e3)
}
