//! `tunnels`: compares the [tunnel gateway](crate::lab::GatewayCredentials) with OpenVPN and `wireguard-go`, by the
//! cost of thousands of tunnels and the throughput of one.
//!
//! Each server runs on the node between a lab's client and server: Tidegate's inside the daemon, and the
//! baseline's on top of kernel forwarding. Both labs exist at the same time and share the CPUs.
//!
//! `--only tunnels` runs everything, and `--only wireguard` and `--only wireguard_takeover` run one part. All
//! rows are named `tunnels`.

mod gateway;
mod many_tunnels;
mod openvpn;
mod server_cpu;
mod takeover_diagnostics;
pub(super) mod testbed;
mod throughput;
pub mod wireguard;
pub mod wireguard_failover;

use super::report::{BenchMethod, BenchRow};
use super::{BenchResult, BenchScale};
use crate::sys::StopFlag;
use testbed::TunnelTestbed;

pub const NAME: &str = "tunnels";
/// The baseline for CONNECT-IP tunnels.
const BASELINE_NAME: &str = "OpenVPN";

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "many: all clients in one process (theirs: one each), cheap password hashes; one: iperf3, a TCP connection",
    sink: "many: the servers' processes in /proc; one: iperf3",
    cpu_placement: "as the kernel runs it",
};

/// Returns true if `--only selection` includes the separately selectable benchmark `name`.
pub fn is_part_of(selection: &str, name: &str) -> bool {
    selection == NAME && [wireguard::NAME, wireguard_failover::NAME].contains(&name)
}

/// Measures one CONNECT-IP tunnel and then many.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    openvpn::require_installed()?;
    progress(&format!("{NAME}: connecting one client each"));
    let mut testbeds = [TunnelTestbed::start_tidegate(stop)?, TunnelTestbed::start_openvpn(stop)?];
    testbeds[0].connect_tidegate_client(stop)?;
    testbeds[1].connect_openvpn_client(stop)?;
    let mut rows: Vec<BenchRow> =
        throughput::run(&mut testbeds, ("one", BASELINE_NAME), scale, stop, progress)?;
    // These labs must not compete with the next ones for the CPUs.
    drop(testbeds);
    rows.extend(many_tunnels::run(scale, stop, progress)?);
    Ok(rows)
}
