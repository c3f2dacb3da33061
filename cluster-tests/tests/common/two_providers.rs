//! An HA pair with a witness and two Internet providers, with NAT for IPv4 and prefix translation for IPv6.
//!
//! The lab's server is the inside host. The lab's client is the Internet: it is the gateway of both
//! providers, and it has the addresses of a remote host that both providers reach. Each provider drops
//! packets with a source address that it has not assigned.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tidegate_lab::lab::Routing;
use tidegate_lab::sys::{Netns, ProgramOutput, StopFlag, run_in};

use super::cluster::{apply_policy_with_retry, start_cluster, wait_enforced};
use super::ha_pair::make_active;
use super::replication::wait_in_sync;
use super::{TestLab, parse_ip};

/// The IPv4 and IPv6 addresses of the remote host.
pub const REMOTE_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 7)),
];
/// The TCP and UDP port that both public IPv4 addresses forward to the inside host.
pub const FORWARDED_PORT: u16 = 8000;

/// The networks beyond the providers' gateways, each with the nftables keyword of its family.
const REMOTE_NETWORKS: [(&str, &str); 2] = [("ip", "198.51.100.0/24"), ("ip6", "2001:db8:ffff::/48")];
const PRIMARY_METRIC: u32 = 100;
const BACKUP_METRIC: u32 = 200;

/// The interfaces and addresses of one provider. Each array has the IPv4 entry first and the IPv6 entry
/// second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Provider {
    /// The name of the interface and of its `[[port]]` on each node.
    pub interface: &'static str,
    /// The provider's own interface, in the namespace of the Internet.
    pub gateway_interface: &'static str,
    pub gateways: [&'static str; 2],
    /// The subnet between the nodes and the gateway.
    pub subnets: [&'static str; 2],
    /// The public IPv6 prefix that the provider routes to the pair.
    pub prefix: &'static str,
    /// The virtual IPv6 address that is the next hop for `prefix`.
    pub prefix_next_hop: &'static str,
    /// The public addresses of the inside host. The IPv4 address is the group's virtual address.
    pub public_addresses: [&'static str; 2],
}

pub const FIRST_PROVIDER: Provider = Provider {
    interface: "outside",
    gateway_interface: "eth0",
    gateways: ["10.81.1.10", "fd81:1::10"],
    subnets: ["10.81.1.0/24", "fd81:1::/64"],
    prefix: "2001:db8:1::/48",
    prefix_next_hop: "fd81:1::254",
    public_addresses: ["10.81.1.254", "2001:db8:1:cfc9::10"],
};
pub const SECOND_PROVIDER: Provider = Provider {
    interface: "wan2",
    gateway_interface: "eth1",
    gateways: ["10.82.1.10", "fd82:1::10"],
    subnets: ["10.82.1.0/24", "fd82:1::/64"],
    prefix: "2001:db8:2::/48",
    prefix_next_hop: "fd82:1::254",
    public_addresses: ["10.82.1.254", "2001:db8:2:cfc8::10"],
};
pub const PROVIDERS: [Provider; 2] = [FIRST_PROVIDER, SECOND_PROVIDER];

/// The assignment of the providers to zones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ZoneLayout {
    /// Both providers are in the zone `outside`. A zone maps the inside prefix only once, so both providers
    /// accept the first provider's IPv6 prefix. Packets to that prefix always arrive through the first
    /// provider.
    OneZone,
    /// The second provider is in the zone `wan2`, and each provider accepts only its own IPv6 prefix.
    TwoZones,
}

/// The IPv4 and IPv6 default routes of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRoutes {
    /// One multipath route uses both providers.
    LoadSharing,
    /// The second provider's route has a higher metric than the first provider's route.
    Backup,
    OnlyFirst,
    OnlySecond,
    Absent,
}

/// The HA pair between the inside host and the two providers.
pub struct TwoProviders {
    pub lab: TestLab,
    pub layout: ZoneLayout,
}

impl TwoProviders {
    /// Builds the lab with `routes` on both nodes. On return, node 1 is active and both nodes are in sync.
    pub fn start(test_name: &str, layout: ZoneLayout, routes: DefaultRoutes) -> TwoProviders {
        let lab: TestLab = start_cluster(test_name, 2, true, |spec| {
            // The group cannot have addresses on `wan2` until the nodes have that interface.
            (spec.routing, spec.policy) = (Routing::Virtual, Some(policy_with_group(layout, "")));
        });
        let site: TwoProviders = TwoProviders { lab, layout };
        site.lab.wire_second_uplink(&StopFlag::default()).unwrap();
        site.configure_internet();
        site.set_routes(routes);
        site.restart_with_second_uplink();
        site.apply_policy(&site.policy());
        wait_in_sync(&site.lab);
        make_active(&site.lab, 1);
        site
    }

    /// Returns the namespace of the inside host.
    pub fn inside(&self) -> Netns {
        self.lab.server()
    }

    /// Returns the namespace of the providers and the remote host.
    pub fn internet(&self) -> Netns {
        self.lab.client()
    }

    /// Returns the real IPv4 and IPv6 addresses of the inside host.
    pub fn inside_addresses(&self) -> [IpAddr; 2] {
        [parse_ip(&self.lab.plan().server.ipv4), parse_ip(&self.lab.plan().server.ipv6)]
    }

    /// Returns the initial policy. Its last table is the `[[group]]`, so a test can append keys of the group.
    pub fn policy(&self) -> String {
        let Provider { public_addresses: [ipv4, _], prefix_next_hop: ipv6, .. } = SECOND_PROVIDER;
        policy_with_group(self.layout, &format!(", wan2 = [\"{ipv4}\", \"{ipv6}\"]"))
    }

    /// Returns the initial policy with the second provider's addresses in a group of their own.
    pub fn policy_with_two_groups(&self) -> String {
        let Provider { public_addresses: [ipv4, _], prefix_next_hop: ipv6, .. } = SECOND_PROVIDER;
        policy_with_group(self.layout, "")
            + &format!("[[group]]\nid = 2\naddresses.wan2 = [\"{ipv4}\", \"{ipv6}\"]\n")
    }

    /// Applies a policy, and waits until both nodes enforce it.
    pub fn apply_policy(&self, policy: &str) {
        apply_policy_with_retry(self.lab.member(1), policy);
        for node in [1, 2] {
            wait_enforced(self.lab.member(node), policy);
        }
    }

    /// Changes the default routes of both nodes.
    pub fn set_routes(&self, routes: DefaultRoutes) {
        for node in [1, 2] {
            self.set_node_routes(node, routes);
        }
    }

    /// Changes the default routes of one node. New routes are added before old routes are removed.
    pub fn set_node_routes(&self, node: u32, routes: DefaultRoutes) {
        let (primary, backup): (&[Provider], &[Provider]) = match routes {
            DefaultRoutes::LoadSharing => (&PROVIDERS, &[]),
            DefaultRoutes::Backup => (&[FIRST_PROVIDER], &[SECOND_PROVIDER]),
            DefaultRoutes::OnlyFirst => (&[FIRST_PROVIDER], &[]),
            DefaultRoutes::OnlySecond => (&[], &[SECOND_PROVIDER]),
            DefaultRoutes::Absent => (&[], &[]),
        };
        let mut changes: [(u32, &[Provider]); 2] = [(PRIMARY_METRIC, primary), (BACKUP_METRIC, backup)];
        changes.sort_by_key(|(_, providers)| providers.is_empty());
        let netns: Netns = self.lab.member(node).netns();
        for (metric, providers) in changes {
            for (family, flag) in ["-4", "-6"].into_iter().enumerate() {
                let next_hops: Vec<String> = providers
                    .iter()
                    .map(|provider| {
                        format!("nexthop via {} dev {}", provider.gateways[family], provider.interface)
                    })
                    .collect();
                let route: String = format!("default metric {metric} {}", next_hops.join(" "));
                if !providers.is_empty() {
                    netns.ip(&format!("{flag} route replace {route}")).unwrap();
                } else if !netns.ip(&format!("{flag} route show {route}")).unwrap().is_empty() {
                    netns.ip(&format!("{flag} route del {route}")).unwrap();
                }
            }
        }
    }

    /// Cuts or restores a provider's path to the remote networks. Its link keeps carrier, and its gateway
    /// keeps answering.
    pub fn set_connectivity(&self, provider: Provider, is_connected: bool) {
        let chain: String = format!("inet providers outage_{}", provider.interface);
        let command: &str = if is_connected { "flush chain" } else { "add rule" };
        let verdict: &str = if is_connected { "" } else { "drop" };
        self.run_nft(&format!("{command} {chain} {verdict}"));
    }

    /// Returns the number of packets that the providers have dropped because of their source address.
    pub fn foreign_source_drops(&self) -> u64 {
        self.nft_counter("inet providers foreign_source")
    }

    /// Returns the packet count of an nftables counter of the Internet, given as "FAMILY TABLE NAME".
    pub fn nft_counter(&self, counter: &str) -> u64 {
        let listing: String = self.run_nft(&format!("list counter {counter}"));
        listing.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
    }

    /// Runs nftables commands in the namespace of the Internet, and returns their output.
    pub fn run_nft(&self, commands: &str) -> String {
        let output: ProgramOutput = run_in(Some(&self.internet()), "nft", &[commands]).unwrap();
        assert!(output.success, "nft {commands}: {}", output.stderr);
        output.stdout
    }

    /// Adds the remote host, the routes to the public prefixes, and the providers' packet filters.
    fn configure_internet(&self) {
        let internet: Netns = self.internet();
        // Each gateway uses only its own address in ARP, as a separate router would.
        internet.set_sysctl("net/ipv4/conf/all/arp_ignore", "1").unwrap();
        internet.set_sysctl("net/ipv4/conf/all/arp_announce", "2").unwrap();
        for (flag, address) in ["-4", "-6"].into_iter().zip(REMOTE_ADDRESSES) {
            internet.ip(&format!("{flag} route del default")).unwrap();
            internet.ip(&format!("address add {address} dev lo")).unwrap();
        }
        self.run_nft(
            "add table inet providers
             add counter inet providers foreign_source
             add chain inet providers from_site { type filter hook input priority 0; }
             add chain inet providers to_site { type filter hook output priority 0; }",
        );
        for provider in PROVIDERS {
            let Provider { interface, gateway_interface, subnets, prefix, prefix_next_hop, .. } = provider;
            internet.ip(&format!("route add {prefix} via {prefix_next_hop}")).unwrap();
            let accepted_prefix: &str = match self.layout {
                ZoneLayout::OneZone => FIRST_PROVIDER.prefix,
                ZoneLayout::TwoZones => prefix,
            };
            let sources: [String; 2] = [subnets[0].to_owned(), format!("{}, {accepted_prefix}", subnets[1])];
            self.run_nft(&format!("add chain inet providers outage_{interface}"));
            for ((ip, remote), sources) in REMOTE_NETWORKS.into_iter().zip(sources) {
                let from_site: String = format!("from_site iifname {gateway_interface} {ip} daddr {remote}");
                let to_site: String = format!("to_site oifname {gateway_interface} {ip} saddr {remote}");
                self.run_nft(&format!(
                    "add rule inet providers {from_site} {ip} saddr != {{ {sources} }} counter name foreign_source drop
                     add rule inet providers {from_site} jump outage_{interface}
                     add rule inet providers {to_site} jump outage_{interface}"
                ));
            }
        }
    }

    /// Adds the `[[port]]` of the second provider to each node's configuration, and restarts the nodes.
    fn restart_with_second_uplink(&self) {
        let zone: &str = match self.layout {
            ZoneLayout::OneZone => "outside",
            ZoneLayout::TwoZones => "wan2",
        };
        for node in [2, 1].map(|number| self.lab.member(number)) {
            // The flows between the only two hosts must use both providers.
            for family in ["ipv4", "ipv6"] {
                node.netns().set_sysctl(&format!("net/{family}/fib_multipath_hash_policy"), "1").unwrap();
            }
        }
        self.lab.restart_with_second_uplink(zone, &StopFlag::default()).unwrap();
    }
}

/// Returns the policy for `layout`, with `more_addresses` appended to the group's `addresses`.
fn policy_with_group(layout: ZoneLayout, more_addresses: &str) -> String {
    let zones: &[Provider] = match layout {
        ZoneLayout::OneZone => &[FIRST_PROVIDER],
        ZoneLayout::TwoZones => &PROVIDERS,
    };
    let mut policy: String = COMMON_POLICY.to_owned();
    for Provider { interface: zone, prefix, .. } in zones {
        policy += &format!(
            r#"
[[zone]]
name = "{zone}"
services = ["any"]

[[static_nat]]
name = "prefix-{zone}"
zone = "{zone}"
outside = "{prefix}"
inside = "fd81:2::/48"
"#
        );
    }
    for Provider { interface, public_addresses: [address, _], .. } in PROVIDERS {
        policy += &format!(
            r#"
[[destination_nat]]
name = "forward-{interface}"
destination = "{address}"
protocol = ["tcp", "udp"]
destination_port = {FORWARDED_PORT}
address = "10.81.2.10"
"#
        );
    }
    policy += &format!(
        r#"
[[group]]
id = 1
addresses = {{ inside = ["10.81.2.254", "fd81:2::254"], outside = ["10.81.1.254", "fd81:1::254"]{more_addresses} }}
priority = {{ node1 = 200, node2 = 100 }}
"#
    );
    policy
}

/// The part of the policy that does not depend on the providers.
const COMMON_POLICY: &str = r#"
[replication]
heartbeat_interval_ms = 100

[[zone]]
name = "inside"
services = ["any"]

[[rule]]
name = "out"
from = "inside"
to = "any"
source = "any"
destination = "any"
application = "any"
action = "permit"

[[rule]]
name = "in"
from = "any"
to = "inside"
source = "any"
destination = "any"
application = "any"
action = "permit"
translated = true

[[source_nat]]
name = "office"
from = "inside"
address = "group"
"#;
