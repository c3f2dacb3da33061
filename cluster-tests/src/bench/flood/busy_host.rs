//! One host keeps more flows active than the session table can hold. The result is the share of another
//! host's new connections that succeed.
//!
//! Tidegate has only watermarks configured, so it relies on fair share. The baseline is nf_conntrack with the
//! same table size and a `ct count` limit per source.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::clients::{connection_count, count_successful_connections, start_echo_server};
use super::{AGING_TOML, NAME, reload_policy, round_count};
use crate::LabError;
use crate::bench::frames::{BenchFlows, FLOWS_PER_ADDRESS};
use crate::bench::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use crate::bench::testbed::{CONNTRACK_MAX_SYSCTL, ForwarderKind, SysctlGuard, Testbed, add_nft_rules};
use crate::bench::{BenchScale, measure_alternating};
use crate::lab::{DEFAULT_POLICY, Lab};
use crate::sys::StopFlag;
use crate::traffic::TcpEcho;

const BASELINE_NAME: &str = "nf_conntrack + ct count";
/// The capacity of both tables.
const SESSION_CAPACITY: u32 = 10_000;
/// The busy host's flows: as many as the generator sends from one address.
const BUSY_FLOWS: BenchFlows = BenchFlows::through_lab(FLOWS_PER_ADDRESS);
/// How long the busy host sends before the other host starts. Every flow sends once a second.
const TABLE_FILL_TIME: Duration = Duration::from_millis(1_500);
/// The busy host must fill Tidegate's table beyond this occupancy, which is the high watermark.
const MIN_OCCUPANCY_PERCENT: f64 = 80.0;

/// Limits each source to a tenth of the table.
const NFT_SOURCE_LIMIT_RULES: &str = r#"
table ip source_limit {
  set sources {
    type ipv4_addr; size 65535; flags dynamic;
  }
  chain forward {
    type filter hook forward priority filter - 1;
    iifname "outside" ct state new add @sources { ip saddr ct count over 1000 } drop
  }
}
"#;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP: 16,384 UDP flows from one address, each once a second and answered",
    sink: "TCP echo server; 100 new connections a second from another address, each with a second to succeed",
    cpu_placement: "CPU 0: generator, clients, server and receiving end of the port; CPU 1: forwarder \
                    (nf_conntrack: steered there by RPS)",
};

/// Compares Tidegate with the kernel.
pub(super) fn run(
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> Result<BenchRow, LabError> {
    progress(&format!("{NAME}: one busy host"));
    let testbeds: [Testbed; 2] =
        [start_testbed(ForwarderKind::Tidegate, stop)?, start_testbed(ForwarderKind::Conntrack, stop)?];
    // The kernel's test bed has raised this limit, so this guard must be dropped before the test beds.
    let _conntrack_max: SysctlGuard = SysctlGuard::set(CONNTRACK_MAX_SYSCTL, SESSION_CAPACITY.into())?;
    let mut runs: Vec<BenchRun> = Vec::new();
    for round in 0..round_count(scale) {
        let [ours, theirs]: [f64; 2] =
            measure_alternating(round, |index| measure_success_percent(&testbeds[index], scale, stop))?;
        let occupancy_percent: f64 = check_table_is_filled(testbeds[0].lab())?;
        progress(&format!(
            "{NAME}: round {}: tidegate {ours:.0} % with its table {occupancy_percent:.0} % full, \
             {BASELINE_NAME} {theirs:.0} %",
            round + 1
        ));
        if theirs == 0.0 {
            return Err(LabError::CheckFailed(format!("{BASELINE_NAME}: no connection succeeded")));
        }
        runs.push(BenchRun::new(ours, theirs));
    }
    let case: &str = "new connections beside one busy host";
    Ok(METHOD.build_row(case, BASELINE_NAME, "%", BetterWhen::Higher, None, runs))
}

fn start_testbed(kind: ForwarderKind, stop: &StopFlag) -> Result<Testbed, LabError> {
    let mut testbed: Testbed = Testbed::empty(kind, BUSY_FLOWS, SESSION_CAPACITY, stop)?;
    testbed.enable_replies()?;
    match kind {
        ForwarderKind::Conntrack => add_nft_rules(&testbed.lab().node(), NFT_SOURCE_LIMIT_RULES)?,
        _ => reload_policy(testbed.lab(), &format!("{DEFAULT_POLICY}\n{AGING_TOML}"))?,
    }
    Ok(testbed)
}

/// Returns the percentage of the other host's connections that succeed while the busy host sends.
fn measure_success_percent(testbed: &Testbed, scale: &BenchScale, stop: &StopFlag) -> Result<f64, LabError> {
    let lab: &Lab = testbed.lab();
    let server: SocketAddr = (BUSY_FLOWS.server, BUSY_FLOWS.server_port).into();
    let _echo_server: TcpEcho = start_echo_server(lab, server)?;
    // The unspecified address selects the client's own address, which the generator does not use.
    let sources: Vec<Ipv4Addr> = vec![Ipv4Addr::UNSPECIFIED; connection_count(scale)];
    let successes: usize = testbed.while_sending_at(BUSY_FLOWS.count, || {
        stop.sleep(TABLE_FILL_TIME)?;
        count_successful_connections(lab, &sources, server, sources.len(), stop)
    })?;
    Ok(successes as f64 * 100.0 / sources.len() as f64)
}

/// Returns the occupancy of Tidegate's table in percent. Fails if the busy host has not filled the table.
fn check_table_is_filled(lab: &Lab) -> Result<f64, LabError> {
    let percent: f64 = lab.status()?["table"]["occupancy_percent"].as_f64().unwrap_or(0.0);
    match percent > MIN_OCCUPANCY_PERCENT {
        true => Ok(percent),
        false => Err(LabError::CheckFailed(format!("the busy host filled only {percent:.0} % of the table"))),
    }
}
