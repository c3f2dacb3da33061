//! Unanswered SYNs from one source fill the session table and trigger aggressive ageing. The rows measure:
//!
//! - the share of legitimate connections that succeed, compared with nf_conntrack with a table of the same
//!   size;
//! - the throughput of established flows, compared with no flood;
//! - the time from crossing the high watermark until all three nodes of a cluster age aggressively.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::{AGING_TOML, NAME, reload_policy, round_count};
use crate::LabError;
use crate::bench::frames::{BenchFlows, interface_mac};
use crate::bench::report::{BenchMethod, BenchRun, BetterWhen};
use crate::bench::testbed::{self, CONNTRACK_MAX_SYSCTL, ForwarderKind, SysctlGuard, Testbed};
use crate::bench::{BenchResult, BenchScale};
use crate::lab::{DEFAULT_POLICY, Lab, LabMember, LabSpec};
use crate::sys::{Netns, StopFlag};
use crate::traffic::{ChurnSpec, Flood, run_paced_churn};

/// The capacity of each session table.
const SESSION_CAPACITY: u32 = 50_000;
/// SYNs per second. This rate fills a table in ten seconds.
const FLOOD_SYNS_PER_S: u64 = 5_000;
/// Before the start of ageing is timed, this rate fills the table to 60% in [`PREFILL_TIME`].
const PREFILL_SYNS_PER_S: u64 = 25_000;
const PREFILL_TIME: Duration = Duration::from_millis(1_200);
/// The number of legitimate connections per run.
const CONNECTIONS_PER_RUN: u64 = 300;
const CONNECTIONS_PER_S: u32 = 50;
/// How long the flood runs before the measurement starts.
const TABLE_FILL_TIME: Duration = Duration::from_secs(12);
/// The same for established flows, whose test bed has a smaller table.
const TESTBED_FILL_TIME: Duration = Duration::from_secs(3);
/// A quick run does not wait for a table to fill, and opens fewer connections.
const QUICK_FILL_TIME: Duration = Duration::from_millis(200);
const QUICK_CONNECTIONS_PER_RUN: u64 = 25;
/// The minimum ratio of established-flow throughput with and without the flood.
const MIN_THROUGHPUT_RATIO: f64 = 0.9;
/// The maximum time from crossing the high watermark until all nodes age aggressively.
const MAX_AGEING_START_MS: f64 = 1_000.0;

const GENERATOR_DESCRIPTION: &str = "SYNs from a packet socket, 5,000 a second, that nobody answers";
const CPU_PLACEMENT: &str = "two CPUs, all where the kernel runs it";

/// Runs all three measurements.
pub(super) fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: new connections during a flood"));
    let runs: Vec<BenchRun> = measure_new_connections(scale, stop, progress)?;
    let method = |sink| BenchMethod {
        name: NAME,
        generator: GENERATOR_DESCRIPTION,
        sink,
        cpu_placement: CPU_PLACEMENT,
    };
    let connect_method = method("TCP servers that repeat what they get; 50 new connections a second");
    let (case, baseline) = ("new connections that came about", ForwarderKind::Conntrack.name());
    let mut rows = vec![connect_method.build_row(case, baseline, "%", BetterWhen::Higher, None, runs)];

    progress(&format!("{NAME}: established flows during a flood"));
    let runs = measure_established_flows(scale, stop)?;
    let forward_method = method("XDP program at the server's veth; 1,000 flows at half of the full load");
    let threshold = scale.threshold(MIN_THROUGHPUT_RATIO);
    rows.push(forward_method.build_row(
        "established flows",
        "no flood",
        "kpps",
        BetterWhen::Higher,
        threshold,
        runs,
    ));

    progress(&format!("{NAME}: aggressive ageing on three nodes"));
    let runs = (0..round_count(scale))
        .map(|_| Ok(BenchRun::new(measure_ageing_start_ms(stop)?, MAX_AGEING_START_MS)));
    let runs = runs.collect::<Result<Vec<_>, LabError>>()?;
    let ageing_method = method("status of each node, asked in turn");
    let case = "from the watermark to the last of 3 nodes";
    rows.push(ageing_method.build_row(case, "a second", "ms", BetterWhen::Lower, scale.threshold(1.0), runs));
    Ok(rows)
}

/// Starts a flood of `syns_per_s` SYNs per second through a node. The source and destination are host 200
/// of the client and server subnets. Neither address is assigned, so the SYNs go unanswered.
pub fn start_syn_flood(lab: &Lab, node: &Netns, syns_per_s: u64) -> Result<Flood, LabError> {
    let addresses = [Ipv4Addr::new(10, 81, 1, 200), Ipv4Addr::new(10, 81, 2, 200)];
    let server_mac = interface_mac(&lab.server(), "eth0")?.map(|byte| format!("{byte:02x}")).join(":");
    node.ip(&format!("neigh replace {} lladdr {server_mac} dev inside nud permanent", addresses[1]))?;
    Flood::start(&lab.client(), "eth0", interface_mac(node, "outside")?, addresses, syns_per_s)
}

fn lab_spec(name: &str) -> LabSpec {
    LabSpec {
        capacity: SESSION_CAPACITY,
        policy: Some(format!("{DEFAULT_POLICY}\n{AGING_TOML}")),
        ..LabSpec::new(format!("b{}-{name}", std::process::id()))
    }
}

/// Measures the percentage of new connections that succeed during the flood. The load is light, so both labs
/// are flooded and measured at the same time.
fn measure_new_connections(
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<BenchRun>, LabError> {
    let (fill_time, connections): (Duration, u64) = match scale.is_full_run {
        true => (TABLE_FILL_TIME, CONNECTIONS_PER_RUN),
        false => (QUICK_FILL_TIME, QUICK_CONNECTIONS_PER_RUN),
    };
    let tidegate_lab: Lab = Lab::up(lab_spec("flood"), stop, |_| ())?;
    let kernel_lab: Lab = testbed::start_idle_lab(ForwarderKind::Conntrack, false, stop)?;
    let _conntrack_max: SysctlGuard = SysctlGuard::set(CONNTRACK_MAX_SYSCTL, SESSION_CAPACITY.into())?;
    let start_flood = |lab: &Lab| start_syn_flood(lab, &lab.node(), FLOOD_SYNS_PER_S);
    let _floods: [Flood; 2] = [start_flood(&tidegate_lab)?, start_flood(&kernel_lab)?];
    stop.sleep(fill_time)?;
    let mut runs: Vec<BenchRun> = Vec::new();
    for _ in 0..round_count(scale) {
        let [ours, theirs]: [Result<f64, LabError>; 2] = std::thread::scope(|scope| {
            [&tidegate_lab, &kernel_lab]
                .map(|lab| scope.spawn(move || connection_success_percent(lab, connections, stop)))
                .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let (ours, theirs): (f64, f64) = (ours?, theirs?);
        progress(&format!("{NAME}: {ours:.0} % of new connections succeeded, nf_conntrack {theirs:.0} %"));
        runs.push(BenchRun::new(ours, theirs));
    }
    Ok(runs)
}

/// Opens `connections` connections through the lab, and returns the percentage that succeed.
fn connection_success_percent(lab: &Lab, connections: u64, stop: &StopFlag) -> Result<f64, LabError> {
    let parse_address =
        |text: &str| text.parse().map_err(|error| LabError::CheckFailed(format!("{text}: {error}")));
    let churn_spec = ChurnSpec {
        connections,
        concurrency: 50,
        sources: vec![parse_address(&lab.plan().client.ipv4)?],
        server: parse_address(&lab.plan().server.ipv4)?,
        ports: vec![7000],
    };
    let report = run_paced_churn(&lab.client(), &lab.server(), &churn_spec, CONNECTIONS_PER_S, stop)?;
    Ok(report.completed as f64 * 100.0 / connections as f64)
}

/// Measures the throughput of established flows with and without the flood, in kpps.
fn measure_established_flows(scale: &BenchScale, stop: &StopFlag) -> Result<Vec<BenchRun>, LabError> {
    let flows = BenchFlows::through_lab(1_000);
    let testbed = Testbed::with_established_flows(ForwarderKind::Tidegate, flows, stop)?;
    reload_policy(testbed.lab(), &format!("{DEFAULT_POLICY}\n{AGING_TOML}"))?;
    let half_rate = (testbed.measure_saturated(scale.window, stop)? / 2.0) as u32;
    let measure = || {
        testbed.while_sending_at(half_rate, || {
            stop.sleep(Duration::from_millis(500))?;
            testbed.measure_rate(scale.window, stop)
        })
    };
    let mut runs = Vec::new();
    for _ in 0..round_count(scale) {
        let rate_without_flood = measure()?;
        let flood = start_syn_flood(testbed.lab(), &testbed.lab().node(), FLOOD_SYNS_PER_S)?;
        stop.sleep(if scale.is_full_run { TESTBED_FILL_TIME } else { QUICK_FILL_TIME })?;
        let rate_with_flood = measure()?;
        drop(flood);
        runs.push(BenchRun::new(rate_with_flood / 1e3, rate_without_flood / 1e3));
    }
    Ok(runs)
}

/// Returns the time from the flooded node crossing the high watermark until all three nodes age aggressively.
fn measure_ageing_start_ms(stop: &StopFlag) -> Result<f64, LabError> {
    let lab = Lab::up(LabSpec { nodes: 3, ..lab_spec("flood3") }, stop, |_| ())?;
    let status = |member: LabMember<'_>| member.status();
    let flood: Flood = start_syn_flood(&lab, &lab.member(1).netns(), PREFILL_SYNS_PER_S)?;
    stop.sleep(PREFILL_TIME)?;
    flood.set_rate(FLOOD_SYNS_PER_S);
    let start = Instant::now();
    let crossed_at = loop {
        stop.check()?;
        if status(lab.member(1))?["table"]["occupancy_percent"].as_f64().is_some_and(|percent| percent > 80.0)
        {
            break Instant::now();
        }
        if start.elapsed() > Duration::from_secs(60) {
            return Err(LabError::CheckFailed("the flood does not fill the table".into()));
        }
    };
    for number in 1..=3 {
        while status(lab.member(number))?["ageing"]["aggressive"] != true {
            stop.check()?;
            if crossed_at.elapsed() > Duration::from_secs(60) {
                return Err(LabError::CheckFailed(format!("node{number} does not age aggressively")));
            }
        }
    }
    Ok(crossed_at.elapsed().as_secs_f64() * 1e3)
}
