//! `balance`: TCP throughput between two LANs through a pair whose links are the limit, with and without that key.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::{BenchResult, BenchScale, measure_alternating};
use crate::LabError;
use crate::lab::{BALANCE_TOML, DEFAULT_POLICY, Lab, LabSpec, Lan, Routing, VIRTUAL_GROUP_TOML};
use crate::sys::deadline::check_failed;
use crate::sys::{self, StopFlag};
use crate::traffic::{TcpEcho, check_echo, connect};

pub const NAME: &str = "balance";
const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "24 hosts with one TCP connection each",
    sink: "8 echo servers",
    cpu_placement: "chosen by the kernel",
};
const MESSAGE: [u8; 16_384] = [0; 16_384];
const TIMEOUT: Duration = Duration::from_secs(10);
/// Covers `hold_s`, the announcements and the invitations.
const SETTLING_TIME: Duration = Duration::from_secs(8);

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let spec = LabSpec {
        nodes: 2,
        witness: true,
        routing: Routing::Virtual,
        ..LabSpec::new(format!("balance-{}", std::process::id()))
    };
    let lab: Lab = Lab::up(spec, stop, |_| ())?;
    let (clients, servers) = (Lan::attach(&lab, "outside", 24)?, Lan::attach(&lab, "inside", 8)?);
    for switch in [lab.segment("outside")?, lab.segment("inside")?] {
        for node in &lab.plan().nodes {
            let shaper = format!(
                "-n {} qdisc add dev {} root tbf rate 40mbit burst 32k latency 100ms",
                switch.name(),
                node.name
            );
            sys::run("tc", &shaper.split(' ').collect::<Vec<&str>>())?;
        }
    }
    let addresses = (101..=108).map(|number| SocketAddr::from(([10, 81, 2, number], 7)));
    let echoes =
        servers.hosts.iter().zip(addresses.clone()).map(|(host, it)| TcpEcho::start(host.netns(), it));
    let _echoes: Vec<TcpEcho> = echoes.collect::<Result<_, _>>()?;
    let streams =
        clients.hosts.iter().zip(addresses.cycle()).map(|(host, it)| connect(host.netns(), it, TIMEOUT));
    let mut streams: Vec<TcpStream> =
        streams.collect::<Result<_, _>>().map_err(|it| check_failed(it.to_string()))?;
    let runs = (0..scale.rounds).map(|round| {
        let [ours, theirs] = measure_alternating(round, |index| {
            stop.check()?;
            let policy: String = format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{}", [BALANCE_TOML, ""][index]);
            let path: String = lab.member(1).write_file("balance.toml", &policy)?.display().to_string();
            lab.member(1).run_checked(&["policy", "apply", &path, "--yes"])?;
            measure_mbit_per_s(&mut streams, SETTLING_TIME)?;
            measure_mbit_per_s(&mut streams, scale.window)
        })?;
        progress(&format!("{NAME}: {ours:.1}, active/standby {theirs:.1} Mbit/s"));
        Ok(BenchRun::new(ours, theirs))
    });
    let runs: Vec<BenchRun> = runs.collect::<Result<_, LabError>>()?;
    let case: &str = "two LANs, 40 Mbit/s to each node";
    Ok(vec![METHOD.build_row(
        case,
        "active/standby",
        "Mbit/s",
        BetterWhen::Higher,
        scale.threshold(1.8),
        runs,
    )])
}

/// Returns the payload rate in each direction.
fn measure_mbit_per_s(streams: &mut [TcpStream], duration: Duration) -> Result<f64, LabError> {
    let started_at: Instant = Instant::now();
    let exchange = |stream: &mut TcpStream| -> Result<usize, LabError> {
        let mut bytes: usize = 0;
        while started_at.elapsed() < duration {
            check_echo(stream, &MESSAGE, TIMEOUT).map_err(|it| check_failed(it.to_string()))?;
            bytes += MESSAGE.len();
        }
        Ok(bytes)
    };
    let bytes: usize = std::thread::scope(|scope| {
        let threads: Vec<_> =
            streams.iter_mut().map(|stream| scope.spawn(move || exchange(stream))).collect();
        let results =
            threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        results.sum::<Result<usize, LabError>>()
    })?;
    Ok(bytes as f64 * 8e-6 / started_at.elapsed().as_secs_f64())
}
