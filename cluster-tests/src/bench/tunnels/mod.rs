//! `tunnels`: the [tunnel gateway](crate::lab::GatewayKit) beside OpenVPN and `wireguard-go`: what thousands of tunnels
//! cost, and what one carries.
//!
//! Both servers run in the same place, the node between client and server of a lab: ours in the daemon, theirs before a
//! kernel that forwards. Both labs stand side by side, on the same CPUs.

mod gateway;
mod many;
mod openvpn;
mod peers;
mod stand;
mod throughput;
mod wireguard;

use super::report::Method;
use super::{BenchResult, Scale};
use crate::sys::Stop;
use stand::Stand;

/// Name of the bench.
pub const NAME: &str = "tunnels";
/// Whom CONNECT-IP is compared with.
const PEER: &str = "OpenVPN";

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "many: all clients in one process (theirs: one each), cheap password hashes; one: iperf3, a TCP connection",
    sink: "many: the servers' processes in /proc; one: iperf3",
    cpu_placement: "as the kernel runs it",
};

/// Measures one tunnel, then many: of WireGuard, then of CONNECT-IP.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    openvpn::require()?;
    let mut rows = wireguard::run(scale, stop, progress)?;
    rows.extend(peers::run(scale, stop, progress)?);
    progress(&format!("{NAME}: connecting one client each"));
    let mut stands = [Stand::ours(stop)?, Stand::theirs(stop)?];
    stands[0].connect_ours(stop)?;
    stands[1].connect_theirs(stop)?;
    rows.extend(throughput::run(stands, ("one", PEER), scale, stop, progress)?);
    rows.extend(many::run(scale, stop, progress)?);
    Ok(rows)
}
