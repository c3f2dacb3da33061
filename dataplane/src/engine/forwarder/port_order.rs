//! Candidate source ports for NAT, in order of preference: the host's own port, then others in an order that
//! depends only on the host and port. A given host and port therefore map to the same public port for nearly
//! every server, whichever node translates, so that other hosts can connect back (RFC 4787 section 4.1).

use crate::addr::{Addr, Tuple, proto};
use crate::port_blocks::PortBlocks;

/// Number of alternative ports to try in each range.
const TRIES_MAX: u64 = 64;
/// Some servers trust only clients with a privileged source port, below this value. Such clients get another
/// privileged port, from `LOW_FIRST` upwards to avoid the well-known services (RFC 4787, REQ-3a).
const LOW_END: u16 = 1_024;
const LOW_FIRST: u16 = 512;

/// Returns the candidate ports for `flow`, the tuple before translation. If `has_low` is true, ports below
/// 1024 may be allocated in addition to `ports`.
pub(super) fn in_order(flow: &Tuple, ports: PortBlocks, has_low: bool) -> impl Iterator<Item = u16> {
    let own = flow.src_port;
    let wants_low = has_low && own < LOW_END && flow.protocol != proto::ICMP;
    let start = start(flow);
    let number = move |attempt: u64| spread(start.wrapping_add(attempt));
    let low = (0..TRIES_MAX).take_while(move |_| wants_low);
    let low = low.map(move |attempt| LOW_FIRST + number(attempt) as u16 % (LOW_END - LOW_FIRST));
    let others = (0..TRIES_MAX).map_while(move |attempt| ports.port(number(attempt)));
    let keeps = ports.holds(own) || has_low && own < LOW_END && own > 0;
    keeps.then_some(own).into_iter().chain(low).chain(others)
}

/// Returns the seed of the port sequence for the flow's source address, port and protocol. The seed is the
/// same on every node.
fn start(flow: &Tuple) -> u64 {
    spread(start_of_host(flow.src) ^ u64::from(flow.src_port) << 8 ^ u64::from(flow.protocol))
}

/// Returns a hash of the host address that is the same on every node. It also selects the host's first
/// address in a NAT pool.
pub(super) fn start_of_host(host: Addr) -> u64 {
    spread((host.0 >> 64) as u64 ^ host.0 as u64)
}

/// Mixes the bits so that consecutive inputs give unrelated outputs (the `SplitMix64` finalizer).
fn spread(number: u64) -> u64 {
    let x = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(host: u8, src_port: u16, protocol: u8, ports: PortBlocks) -> Vec<u16> {
        let src = Addr::from_v4([10, 0, 0, host]);
        in_order(&Tuple { src, src_port, protocol, ..Tuple::default() }, ports, ports == PortBlocks::ALL)
            .collect()
    }

    // Fails if the source port is not preserved, two hosts try the same alternatives, or a privileged port
    // maps to an unprivileged one first.
    #[test]
    fn a_port_is_kept_or_becomes_one_of_its_kind() {
        let all = PortBlocks::ALL;
        let (one, other) = (order(1, 4_000, proto::UDP, all), order(2, 4_000, proto::UDP, all));
        assert_eq!((one[0], other[0], one.len()), (4_000, 4_000, 65));
        assert!(one[1..].iter().all(|port| *port >= 1_024 && !other[1..].contains(port)));
        let low = order(1, 790, proto::TCP, all);
        assert!(
            low[0] == 790 && low[1..65].iter().all(|port| (512..1_024).contains(port)) && low[65] >= 1_024
        );
        // Nodes that share an address each have their own port blocks, and apply the same order within them.
        let some: PortBlocks = [15, 200].into_iter().collect();
        assert_eq!(order(1, 4_000, proto::UDP, some)[0], 4_000);
        assert!(
            order(1, 790, proto::TCP, some)
                .iter()
                .chain(&order(1, 5_000, proto::UDP, some))
                .all(|p| some.holds(*p))
        );
    }
}
