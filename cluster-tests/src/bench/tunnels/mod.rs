//! `tunnels`: compares the [tunnel gateway](crate::lab::GatewayKit) with OpenVPN and `wireguard-go`, by the
//! cost of thousands of tunnels and the throughput of one.
//!
//! Each server runs on the node between a lab's client and server: Tidegate's inside the daemon, and the
//! baseline's on top of kernel forwarding. Both labs exist at the same time and share the CPUs.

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

pub const NAME: &str = "tunnels";
/// The baseline for CONNECT-IP tunnels.
const PEER: &str = "OpenVPN";

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "many: all clients in one process (theirs: one each), cheap password hashes; one: iperf3, a TCP connection",
    sink: "many: the servers' processes in /proc; one: iperf3",
    cpu_placement: "as the kernel runs it",
};

/// Measures one tunnel and then many, first for WireGuard and then for CONNECT-IP.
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
