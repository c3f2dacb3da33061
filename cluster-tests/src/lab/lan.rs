//! Many hosts on one segment, for a group with `balance`.

use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::group::SharingNodes;

use super::{Lab, VpnClientHost};
use crate::LabError;
use crate::sys::deadline::check_failed;
use crate::sys::{Netns, run};

/// The keys that make the lab's redundancy group balance both segments.
pub const BALANCE_TOML: &str = "hold_s = 1\nbalance = [\"outside\", \"inside\"]\n";

/// Hosts with the virtual addresses as gateways. Their addresses end in 101 and up.
pub struct Lan {
    pub hosts: Vec<VpnClientHost>,
    gateways: [String; 2],
    node_macs: Vec<String>,
}

impl Lan {
    /// Also lets each node send only from its own MAC address, as port security does.
    pub fn attach(lab: &Lab, segment: &str, count: u8) -> Result<Lan, LabError> {
        let gateway =
            if segment == "outside" { &lab.plan().gateways.outside } else { &lab.plan().gateways.inside };
        let mut lan = Lan {
            hosts: Vec::new(),
            gateways: [gateway.ipv4.clone(), gateway.ipv6.clone()],
            node_macs: Vec::new(),
        };
        let mut filters: String = String::new();
        for node in &lab.plan().nodes {
            let link: String = Netns::new(&node.netns).ip(&format!("-br link show {segment}"))?;
            let mac: &str = link.split_whitespace().nth(2).unwrap_or_default();
            filters += &format!("iifname {} ether saddr != {mac} drop; ", node.name);
            lan.node_macs.push(mac.to_owned());
        }
        let table = format!(
            "table bridge macs {{ chain ports {{ type filter hook prerouting priority 0; {filters}}}; }}"
        );
        run("ip", &["netns", "exec", lab.segment(segment)?.name(), "nft", &table])?;
        for number in 1..=count {
            let host: VpnClientHost = lab.add_host(segment, &format!("{segment}{number}"), 100 + number)?;
            host.netns().ip(&format!("link set eth0 address {}", Mac([2, 0xbb, 0, 0, 0, number])))?;
            for gateway in &lan.gateways {
                host.netns().ip(&format!("route add default via {gateway}"))?;
            }
            lan.hosts.push(host);
        }
        Ok(lan)
    }

    /// Returns the number of each host's node for IPv4 and IPv6, or 0 where the host knows none.
    pub fn nodes(&self) -> Result<Vec<[u32; 2]>, LabError> {
        let nodes_of = |host: &VpnClientHost| {
            let neighbours: String = host.netns().ip("neighbour")?;
            Ok(self.gateways.each_ref().map(|gateway| {
                let is_known = |mac: &str| neighbours.contains(&format!("{gateway} dev eth0 lladdr {mac}"));
                (1..).zip(&self.node_macs).find(|(_, mac)| is_known(mac)).map_or(0, |(number, _)| number)
            }))
        };
        self.hosts.iter().map(nodes_of).collect()
    }
}

/// Gives `host` a MAC address that a pair assigns to `node`. At most one host of a segment can get each.
pub fn assign_to_node(host: &Netns, node: u16) -> Result<(), LabError> {
    let mut macs = (0..=u8::MAX).map(|number| Mac([2, 0xcc, 0, 0, 0, number]));
    let mac: Mac = macs
        .find(|mac| SharingNodes::from_iter([1, 2]).node_for(*mac) == Some(node))
        .ok_or_else(|| check_failed(format!("a pair has no node {node}")))?;
    host.set_sysctl("net/ipv4/conf/eth0/arp_notify", "1")?;
    host.set_sysctl("net/ipv6/conf/eth0/ndisc_notify", "1")?;
    host.ip(&format!("link set eth0 address {mac}")).map(drop)
}
