//! `tunnels`: compares Tidegate's WireGuard gateway with `wireguard-go`, and times the takeover of thousands of peers.
//!
//! Each server runs on the node between a lab's client and server: Tidegate's inside the daemon, and the
//! baseline's on top of kernel forwarding. Both labs exist at the same time and share the CPUs.
//!
//! `--only tunnels` runs everything, and `--only wireguard` and `--only wireguard_takeover` run one part. All
//! rows are named `tunnels`.

mod server_cpu;
mod takeover_diagnostics;
pub(super) mod testbed;
mod throughput;
pub mod wireguard;
pub mod wireguard_failover;

use super::report::BenchMethod;

pub const NAME: &str = "tunnels";

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "takeover: all peers emulated in one thread; throughput: iperf3, a TCP connection",
    sink: "takeover: the peers' completed handshakes; throughput: iperf3",
    cpu_placement: "as the kernel runs it",
};

/// Returns true if `--only selection` includes the separately selectable benchmark `name`.
pub fn is_part_of(selection: &str, name: &str) -> bool {
    selection == NAME && [wireguard::NAME, wireguard_failover::NAME].contains(&name)
}
