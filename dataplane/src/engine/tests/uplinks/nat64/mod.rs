//! Tests for NAT64 at the site.

mod fragments;
mod leaks;
mod packets;
mod refusals;
mod sessions;

use super::*;
use crate::addr::ICMP_ECHO_PSEUDO_PORT;
use crate::packet::L4;

const NAT64: &str = r#"
[[nat64]]
name = "lan"
from = "inside"
[[rule]]
name = "ping"
from = "inside"
to = "any"
source = "any"
destination = "any"
application = "echo-v4"
action = "permit"
[[application]]
name = "echo-v4"
protocol = "icmp"
"#;

fn to_remote(protocol: u8, src_port: u16) -> Tuple {
    Tuple { dst: ip(EMBEDDED_REMOTE), ..outbound(V6, protocol, src_port) }
}

fn ping_to(address: &str) -> Tuple {
    Tuple { dst: ip(address), dst_port: ICMP_ECHO_PSEUDO_PORT, ..outbound(V6, proto::ICMPV6, 2000) }
}

/// Returns a standalone node that prefers provider A.
fn site_with(tables: &str) -> Site {
    let mut site = Site::standalone(TwoZones, tables);
    site.set_routes(&[ProviderA], &[ProviderB]);
    site
}

/// Installs a policy in which `rules` come before the site's own.
fn set_rules(site: &mut Site, rules: &str, tables: &str) {
    site.active().set_policy(&format!("{rules}{BASE_POLICY}{tables}"));
}

fn rule(action: &str, keys: &str) -> String {
    format!(
        "[[rule]]\nname = '{action}'\nfrom = 'any'\nto = 'any'\napplication = 'https'\naction = '{action}'\n{keys}\n"
    )
}
