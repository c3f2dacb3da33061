//! Describes the source address with which a permitted flow leaves.

use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::names::ZoneId;
use tidegate_rules::{NatRules, SourceNatAddress};

/// Describes the flow's source address after NAT, or returns `None` if the source is not translated.
/// `interface_address` is the egress interface's address towards the flow's next hop.
pub(super) fn describe_public_source(
    nat: &NatRules,
    post_dnat: &Tuple,
    from: ZoneId,
    to: ZoneId,
    interface_address: Option<Addr>,
) -> Option<String> {
    if !post_dnat.src.is_v4() {
        return nat.prefix_nat_to_public(to, post_dnat.src).map(|address| address.to_string());
    }
    if let Some(address) = nat.static_public_address(to, post_dnat.src) {
        return Some(address.to_string());
    }
    match nat.source_nat_address(from, to, post_dnat) {
        SourceNatAddress::Keep => None,
        SourceNatAddress::Interface => Some(match interface_address {
            Some(address) => format!("{address}, an address of the egress interface"),
            None => "the address of the egress interface".to_owned(),
        }),
        SourceNatAddress::Group => Some("a virtual address on the egress interface".to_owned()),
        SourceNatAddress::Pool(pool) => nat.pool(pool).map(|pool| match pool.address_count() {
            1 => pool.address(0).to_string(),
            count => format!("one of {count} pool addresses, such as {}", pool.address(0)),
        }),
    }
}
