//! Describes what NAT64 does with a flow.

use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::Nat64Refusal;
use tidegate_rules::{Flow, Nat64Prefix, Nat64Reach, PolicyFile};

/// `received` is the packet's tuple, and `real` has its IPv4 server.
pub(super) fn describe_refusal(refusal: Nat64Refusal, received: &Tuple, real: &Tuple) -> String {
    let (Tuple { src, dst, .. }, embedded) = (*real, received.dst.embedded_v4());
    match refusal {
        Nat64Refusal::SourceInPrefix => {
            format!("the source {src} is in a NAT64 prefix, from which only translated replies come")
        }
        Nat64Refusal::ReservedAddress => {
            format!("{embedded} is a reserved address, which no router forwards")
        }
        Nat64Refusal::PrivateAddress => format!(
            "the well-known prefix {} cannot stand for the private address {embedded}; use a prefix from your own \
             network",
            Nat64Prefix::WELL_KNOWN
        ),
        Nat64Refusal::OwnAddress => {
            format!(
                "{dst} is an address of a node, a group or NAT, which cannot be reached through the prefix"
            )
        }
        Nat64Refusal::Protocol => "NAT64 translates only TCP, UDP and ping".to_owned(),
        Nat64Refusal::Tunnel => "NAT64 does not translate the traffic of VPN tunnels".to_owned(),
        Nat64Refusal::NoEntry => format!(
            "no [[nat64]] entry with the prefix {} matches these zones and addresses",
            Nat64Prefix::of(received.dst)
        ),
    }
}

/// Says why the rule at `index` matches a NAT64 flow, where its addresses do not show that. The text is meant to be
/// appended to the rule's description.
pub(super) fn describe_reach(file: &PolicyFile, index: usize, flow: Flow<'_>) -> String {
    let Some(prefix) = flow.address_in_prefix().map(Nat64Prefix::of) else { return String::new() };
    let reach: Nat64Reach = file.nat64_reach_by_rule().swap_remove(index);
    let mut text: String = String::new();
    if reach.is_widened {
        text += "; the rule is widened to every NAT64 client, because its sources are all IPv4 addresses";
    }
    if reach.contained_prefixes.contains(&prefix) {
        text += &format!("; its destination contains the NAT64 prefix {prefix}");
    }
    text
}
