//! Tests for a site with several uplinks: a session keeps its uplink, replies leave where the connection
//! arrived, and translated sessions end when their uplink is lost.
//!
//! This module defines the site's addresses and policies. `network` describes its interfaces and neighbours.

mod declared;
mod forged_sources;
mod frames;
mod ftp_data;
mod generated;
mod ipsec;
mod loss;
mod nat64;
mod network;
mod offload;
mod pinning;
mod previews;
mod replicas;
mod reply_shortcut;
mod reply_to;
mod same_ports;
mod site;
mod source_address;
mod stalls;
mod usual_ports;
mod views;
mod zones;

use super::*;
use crate::addr::Tuple;
use crate::packet::tcp_flags::PSH;
use network::Neighbour::{Lan, Modem, ProviderA, ProviderASpare, ProviderB, ProviderC};
use network::ZoneLayout::{OneZone, TwoZones};
use network::{Neighbour, WAN1, WAN2, ZoneLayout};
use site::{Flow, Site};

/// Indexes into the arrays that hold one address per family.
const V4: usize = 0;
const V6: usize = 1;

/// A host on the LAN, which is both a client and a server.
const HOST: [&str; 2] = ["10.2.0.2", "fd81:2::10"];
/// A host on the Internet, which every provider can reach.
const REMOTE: [&str; 2] = ["203.0.113.9", "2001:db8:ffff::9"];
/// `REMOTE` as IPv6 clients address it through NAT64.
const EMBEDDED_REMOTE: &str = "64:ff9b::203.0.113.9";
/// The public addresses of `HOST` at providers A and B: a virtual address, and an address in the provider's
/// IPv6 prefix.
const PUBLIC_A: [&str; 2] = ["192.0.2.1", "2001:db8:1:cfc9::10"];
const PUBLIC_B: [&str; 2] = ["198.51.100.1", "2001:db8:2:cfc8::10"];
/// The virtual address in the subnet of provider C.
const PUBLIC_C: &str = "100.64.0.1";

/// A time at which the grace period is nearly over.
const WITHIN_GRACE_MS: u64 = UPLINK_LOSS_GRACE_MS - 500;
/// A time by which the grace period is over, and the sweep has visited every session.
const AFTER_GRACE_MS: u64 = UPLINK_LOSS_GRACE_MS + 2_000;

/// The policy without NAT. It does not permit FTP data connections, so they need a pinhole.
const BASE_POLICY: &str = r#"
[[zone]]
name = "inside"
[[zone]]
name = "outside"
[[zone]]
name = "backup"
[[group]]
id = 1
addresses = { wan1 = ["192.0.2.1", "100.64.0.1"], wan2 = "198.51.100.1" }
[[rule]]
name = "services"
from = "any"
to = "any"
source = "any"
destination = "any"
application = ["ftp", "https", "udp-any"]
action = "permit"
"#;

const NO_NAT: &str = "";
const GROUP_NAT: &str = r#"
[[source_nat]]
name = "office"
from = "inside"
address = "group"
"#;
const INTERFACE_NAT: &str = r#"
[[source_nat]]
name = "office"
from = "inside"
address = "interface"
"#;
/// One pool for each outside zone.
const POOL_NAT: &str = r#"
[[nat_pool]]
name = "a"
addresses = "198.18.1.1"
[[nat_pool]]
name = "b"
addresses = "198.18.2.1"
[[source_nat]]
name = "a"
to = "outside"
address = "a"
[[source_nat]]
name = "b"
to = "backup"
address = "b"
"#;
/// Maps `HOST` to its public address at provider B, in the zone that `OneZone` gives both providers.
const STATIC_NAT: &str = r#"
[[static_nat]]
name = "host"
zone = "outside"
outside = "198.51.100.1"
inside = "10.2.0.2"
"#;
/// One IPv6 prefix for each outside zone.
const PREFIX_NAT: &str = r#"
[[static_nat]]
name = "a"
zone = "outside"
outside = "2001:db8:1::/48"
inside = "fd81:2::/48"
[[static_nat]]
name = "b"
zone = "backup"
outside = "2001:db8:2::/48"
inside = "fd81:2::/48"
"#;
const PORT_FORWARD: &str = r#"
[[destination_nat]]
name = "host"
destination = ["192.0.2.1", "198.51.100.1"]
protocol = ["tcp", "udp"]
destination_port = [21, 443]
address = "10.2.0.2"
"#;

/// Returns the tables that declare provider A, and provider B as its backup.
fn uplink_tables(keep_sessions: &str) -> String {
    let table = |(n, provider): (u8, Neighbour)| {
        let gateways = [V4, V6].map(|family| provider.address(family).to_string());
        format!(
            "[[uplink]]\nname = 'p{n}'\ninterface = 'wan{n}'\ngateway = {gateways:?}\npriority = {n}\n\
             keep_sessions = '{keep_sessions}'\n"
        )
    };
    [(1, ProviderA), (2, ProviderB)].map(table).concat()
}

/// A zone layout, the NAT tables of the policy, and the address family to test.
type Scenario = (ZoneLayout, &'static str, usize);

/// The scenarios in which an outbound session cannot move between providers A and B.
const TIED_TO_PROVIDER: [Scenario; 5] = [
    (OneZone, GROUP_NAT, V4),
    (TwoZones, GROUP_NAT, V4),
    (OneZone, INTERFACE_NAT, V4),
    (TwoZones, POOL_NAT, V4),
    (TwoZones, PREFIX_NAT, V6),
];
/// The scenarios in which an outbound session can use either provider.
const FREE_TO_MOVE: [Scenario; 5] = [
    (OneZone, NO_NAT, V4),
    (OneZone, NO_NAT, V6),
    (OneZone, POOL_NAT, V4),
    (OneZone, STATIC_NAT, V4),
    (OneZone, PREFIX_NAT, V6),
];
/// The scenarios in which `HOST` is reachable at `PUBLIC_A` and `PUBLIC_B`.
const PUBLISHED: [Scenario; 3] =
    [(OneZone, PORT_FORWARD, V4), (TwoZones, PORT_FORWARD, V4), (TwoZones, PREFIX_NAT, V6)];

/// Returns the tuple of a flow from `HOST` to `REMOTE`.
fn outbound(family: usize, protocol: u8, src_port: u16) -> Tuple {
    Tuple { src: ip(HOST[family]), dst: ip(REMOTE[family]), src_port, dst_port: 443, protocol }
}

/// Returns the tuple of a flow from `REMOTE` to one of the addresses `to`.
fn inbound(family: usize, protocol: u8, to: [&str; 2], src_port: u16) -> Tuple {
    Tuple { src: ip(REMOTE[family]), dst: ip(to[family]), src_port, dst_port: 443, protocol }
}
