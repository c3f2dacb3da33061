//! Candidate source ports for NAT, in order of preference: the host's own port, then others in an order that
//! depends only on the host and port, and so is the same on every node.

use crate::addr::{Addr, Tuple, proto};
use crate::nat::port_blocks::PortBlocks;
use crate::splitmix;

/// Number of alternative ports to try in each range.
const MAX_PORTS_TRIED_PER_RANGE: u64 = 64;
/// Some servers trust only clients with a privileged source port, below this value. Such clients get another
/// privileged port, from `FIRST_PRIVILEGED_NAT_PORT` upwards to avoid the well-known services (RFC 4787,
/// REQ-3a).
const PRIVILEGED_PORTS_END: u16 = 1_024;
const FIRST_PRIVILEGED_NAT_PORT: u16 = 512;

/// Returns the candidate ports for `flow`, the tuple before translation. If `allow_privileged` is true, ports
/// below 1024 may be allocated in addition to `ports`.
pub(in crate::engine) fn candidate_ports(
    flow: &Tuple,
    ports: PortBlocks,
    allow_privileged: bool,
) -> impl Iterator<Item = u16> {
    let original_port = flow.src_port;
    let wants_privileged =
        allow_privileged && original_port < PRIVILEGED_PORTS_END && flow.protocol != proto::ICMP;
    let seed = nat_port_order_seed(flow);
    let hash_attempt = move |attempt: u64| splitmix64(seed.wrapping_add(attempt));
    let privileged = (0..MAX_PORTS_TRIED_PER_RANGE).take_while(move |_| wants_privileged);
    let privileged = privileged.map(move |attempt| {
        FIRST_PRIVILEGED_NAT_PORT
            + hash_attempt(attempt) as u16 % (PRIVILEGED_PORTS_END - FIRST_PRIVILEGED_NAT_PORT)
    });
    let unprivileged =
        (0..MAX_PORTS_TRIED_PER_RANGE).map_while(move |attempt| ports.nth_port(hash_attempt(attempt)));
    let can_preserve_port = ports.contains_port(original_port)
        || allow_privileged && original_port < PRIVILEGED_PORTS_END && original_port > 0;
    can_preserve_port.then_some(original_port).into_iter().chain(privileged).chain(unprivileged)
}

/// Returns the seed of the port sequence for the flow's source address, port and protocol. The seed is the
/// same on every node.
fn nat_port_order_seed(flow: &Tuple) -> u64 {
    splitmix64(host_hash(flow.src) ^ u64::from(flow.src_port) << 8 ^ u64::from(flow.protocol))
}

/// Returns a hash of the host address that is the same on every node. It also selects the host's first
/// address in a NAT pool.
pub(super) fn host_hash(host: Addr) -> u64 {
    splitmix64((host.0 >> 64) as u64 ^ host.0 as u64)
}

/// Mixes the bits so that consecutive inputs give unrelated outputs (the `SplitMix64` finalizer).
fn splitmix64(input: u64) -> u64 {
    splitmix::finalize(input.wrapping_mul(splitmix::GOLDEN_GAMMA))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates_for(host: u8, src_port: u16, protocol: u8, ports: PortBlocks) -> Vec<u16> {
        let src = Addr::from_v4([10, 0, 0, host]);
        candidate_ports(
            &Tuple { src, src_port, protocol, ..Tuple::default() },
            ports,
            ports == PortBlocks::ALL,
        )
        .collect()
    }

    // Fails if the source port is not preserved, two hosts try the same alternatives, or a privileged port
    // maps to an unprivileged one first.
    #[test]
    fn port_is_preserved_or_keeps_its_range() {
        let all = PortBlocks::ALL;
        let (first_host, second_host) =
            (candidates_for(1, 4_000, proto::UDP, all), candidates_for(2, 4_000, proto::UDP, all));
        assert_eq!((first_host[0], second_host[0], first_host.len()), (4_000, 4_000, 65));
        assert!(first_host[1..].iter().all(|port| *port >= 1_024 && !second_host[1..].contains(port)));
        let privileged = candidates_for(1, 790, proto::TCP, all);
        assert!(
            privileged[0] == 790
                && privileged[1..65].iter().all(|port| (512..1_024).contains(port))
                && privileged[65] >= 1_024
        );
        // Nodes that share an address each have their own port blocks, and apply the same order within them.
        let subset: PortBlocks = [15, 200].into_iter().collect();
        assert_eq!(candidates_for(1, 4_000, proto::UDP, subset)[0], 4_000);
        assert!(
            candidates_for(1, 790, proto::TCP, subset)
                .iter()
                .chain(&candidates_for(1, 5_000, proto::UDP, subset))
                .all(|p| subset.contains_port(*p))
        );
    }
}
