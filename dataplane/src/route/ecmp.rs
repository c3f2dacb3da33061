//! Distributes flows over the next hops of a route (ECMP, RFC 2992).

use super::table::NextHop;
use crate::addr::Tuple;
use crate::splitmix;

/// The address families whose flows are hashed with their protocol and ports, and not only with their addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PortHashing {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl PortHashing {
    pub const BOTH: PortHashing = PortHashing { ipv4: true, ipv6: true };
}

#[inline]
pub(super) fn flow_hash(tuple: &Tuple, port_hashing: PortHashing) -> u64 {
    let includes_ports: bool = if tuple.dst.is_v4() { port_hashing.ipv4 } else { port_hashing.ipv6 };
    let ports: u64 =
        u64::from(tuple.protocol) << 32 | u64::from(tuple.src_port) << 16 | u64::from(tuple.dst_port);
    [
        splitmix::fold_address(tuple.src),
        splitmix::fold_address(tuple.dst),
        if includes_ports { ports } else { 0 },
    ]
    .into_iter()
    .fold(0, |hash, word| splitmix::next_output(hash ^ word))
}

/// Chooses one of the `hops` for which `is_eligible` is true, in proportion to their weights.
pub fn select_by_weight(
    hops: &[NextHop],
    flow_hash: u64,
    is_eligible: impl Fn(&NextHop) -> bool,
) -> Option<&NextHop> {
    if let [only] = hops {
        return is_eligible(only).then_some(only);
    }
    let eligible = || hops.iter().filter(|hop| is_eligible(hop));
    let total: u64 = eligible().map(|hop| u64::from(hop.weight.max(1))).sum();
    let mut point: u64 = flow_hash.checked_rem(total)?;
    eligible().find(|hop| {
        let weight: u64 = u64::from(hop.weight.max(1));
        let is_hit: bool = point < weight;
        point = point.wrapping_sub(weight);
        is_hit
    })
}
