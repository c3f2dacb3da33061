//! The network around the router, and the flows that the kernel and the imported policy evaluate.

use std::net::IpAddr;

use tidegate_rules::addr::proto;
use tidegate_test_support::SeededRng;

use crate::common::parse_ip;

/// An interface of the router. Each array has one element for IPv4 and one for IPv6.
pub(super) struct Interface {
    pub(super) name: &'static str,
    pub(super) zone: &'static str,
    pub(super) router_addresses: [&'static str; 2],
    /// The prefixes that are routed to the interface.
    pub(super) routes: [&'static str; 2],
    pub(super) hosts: [[&'static str; 3]; 2],
}

pub(super) const INTERFACES: [Interface; 3] = [
    Interface {
        name: "eth0",
        zone: "wan",
        router_addresses: ["203.0.113.1", "2001:db8:f::1"],
        routes: ["0.0.0.0/0", "::/0"],
        hosts: [
            ["203.0.113.9", "198.51.100.7", "198.51.100.200"],
            ["2001:db8:f::9", "2001:db8:e::7", "2001:db8:e::200"],
        ],
    },
    Interface {
        name: "eth1",
        zone: "lan",
        router_addresses: ["192.168.1.1", "2001:db8:1::1"],
        routes: ["192.168.1.0/24", "2001:db8:1::/64"],
        hosts: [
            ["192.168.1.10", "192.168.1.127", "192.168.1.128"],
            ["2001:db8:1::10", "2001:db8:1::ff", "2001:db8:1::100"],
        ],
    },
    Interface {
        name: "dmz0",
        zone: "dmz",
        router_addresses: ["10.2.0.1", "2001:db8:2::1"],
        routes: ["10.2.0.0/16", "2001:db8:2::/64"],
        hosts: [["10.2.0.5", "10.2.0.6", "10.2.9.5"], ["2001:db8:2::5", "2001:db8:2::6", "2001:db8:2::905"]],
    },
];

/// The ipsets that rules can match, each with its members.
pub(super) const IPSETS: [(&str, [&str; 3]); 2] = [
    ("listed4", ["198.51.100.7/32", "192.168.1.0/25", "10.2.0.5/32"]),
    ("listed6", ["2001:db8:e::7/128", "2001:db8:1::/120", "2001:db8:2::5/128"]),
];

/// The ports that rules name, and their neighbours.
const PORTS: [u16; 9] = [22, 23, 53, 80, 443, 1023, 1024, 8080, 40000];
/// An IP protocol without ports, reserved for experiments by RFC 3692.
const EXPERIMENTAL_PROTOCOL: u8 = 253;
const FLOWS_PER_RULESET: usize = 600;

/// The first packet of a flow. An ICMP packet is an echo request.
#[derive(Debug)]
pub(super) struct Flow {
    /// The index of the ingress interface in [`INTERFACES`].
    pub(super) ingress: usize,
    /// The index of the egress interface, or `None` if the flow is addressed to the router.
    pub(super) egress: Option<usize>,
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    pub(super) protocol: u8,
    pub(super) source_port: u16,
    pub(super) destination_port: u16,
    /// Policies cannot match on the TTL or the length, but rulesets can.
    pub(super) ttl: u8,
    pub(super) payload_bytes: usize,
}

pub(super) fn pick<T: Copy>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u32) as usize]
}

pub(super) fn generate_flows(rng: &mut SeededRng) -> Vec<Flow> {
    (0..FLOWS_PER_RULESET).map(|_| generate_flow(rng)).collect()
}

fn generate_flow(rng: &mut SeededRng) -> Flow {
    let family = rng.below(2) as usize;
    let ingress = rng.below(3) as usize;
    let egress = Some(rng.below(3) as usize).filter(|egress| *egress != ingress);
    let destination = match egress {
        Some(egress) => pick(rng, &INTERFACES[egress].hosts[family]),
        None => INTERFACES[rng.below(3) as usize].router_addresses[family],
    };
    let (tcp, udp, icmp) = (proto::TCP, proto::UDP, [proto::ICMP, proto::ICMPV6][family]);
    Flow {
        ingress,
        egress,
        source: parse_ip(pick(rng, &INTERFACES[ingress].hosts[family])),
        destination: parse_ip(destination),
        protocol: pick(rng, &[tcp, tcp, tcp, tcp, udp, udp, udp, icmp, EXPERIMENTAL_PROTOCOL]),
        source_port: pick(rng, &PORTS),
        destination_port: pick(rng, &PORTS),
        ttl: pick(rng, &[10, 64]),
        payload_bytes: pick(rng, &[8, 300]),
    }
}
