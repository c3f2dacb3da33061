//! Obtains the kernel's verdicts from a router in a network namespace.

use std::net::IpAddr;
use std::path::PathBuf;

use etherparse::{IpNumber, PacketBuilder};
use tempfile::TempDir;
use tidegate_lab::sys::{Netns, run_in};
use tidegate_lab::traffic::PacketSocket;
use tidegate_rules::addr::proto;

use super::generator::Ruleset;
use super::network::{Flow, INTERFACES, IPSETS};
use crate::common::lab_name_prefix;

const ROUTER_MAC: [u8; 6] = [2, 0, 0, 0, 1, 1];

/// Records the source MAC address of every packet that has passed all other chains. It then drops the packet
/// before conntrack confirms the connection, so every packet is the first of its flow and nothing is answered.
const OBSERVER_TABLE: &str = "table inet observer {
  set passed { type ether_addr; flags dynamic; size 65535; }
  chain local {
    type filter hook input priority 1000; policy drop;
    add @passed { ether saddr }
  }
  chain transit {
    type filter hook forward priority 1000; policy drop;
    add @passed { ether saddr }
  }
  chain replies {
    type filter hook output priority 1000; policy drop;
  }
}
";

/// A namespace that contains both ends of each link, and therefore has no connection to any other network.
pub(super) struct Router {
    netns: Netns,
    /// One socket for each element of [`INTERFACES`], on the other end of its veth pair.
    senders: Vec<PacketSocket>,
    directory: TempDir,
}

impl Router {
    pub(super) fn new(test_name: &str) -> Router {
        let netns = Netns::new(format!("tg-{}import-{test_name}", lab_name_prefix(std::process::id())));
        let directory = TempDir::with_prefix("tg-import").unwrap();
        netns.create().unwrap();
        let mut router = Router { netns, senders: Vec::new(), directory };
        router.netns.set_sysctl("net/ipv4/ip_forward", "1").unwrap();
        router.netns.set_sysctl("net/ipv6/conf/all/forwarding", "1").unwrap();
        let mac = format_mac(ROUTER_MAC);
        for interface in &INTERFACES {
            let (name, zone) = (interface.name, interface.zone);
            let ([address4, address6], [route4, route6]) = (interface.router_addresses, interface.routes);
            for command in [
                format!("link add {name} address {mac} type veth peer name to-{zone}"),
                format!("link set to-{zone} up"),
                format!("link set {name} up"),
                format!("address add {address4}/32 dev {name}"),
                format!("address add {address6}/128 dev {name} nodad"),
                format!("route add {route4} dev {name}"),
                format!("route add {route6} dev {name}"),
            ] {
                router.netns.ip(&command).unwrap();
            }
            router.senders.push(PacketSocket::open_sender(&router.netns, &format!("to-{zone}")).unwrap());
        }
        for (&(name, members), family) in IPSETS.iter().zip(["inet", "inet6"]) {
            router.run("ipset", &["create", name, "hash:net", "family", family]);
            for member in members {
                router.run("ipset", &["add", name, member]);
            }
        }
        router
    }

    /// Replaces the router's rules, and returns the files to import. iptables files are returned as they were
    /// written, because `iptables-save` would put their options into the usual order.
    pub(super) fn load(&self, ruleset: &Ruleset) -> Vec<PathBuf> {
        self.run("nft", &["flush", "ruleset"]);
        let files = match ruleset {
            Ruleset::Iptables([ipv4, ipv6]) => vec![
                self.load_file(&["iptables-nft-restore"], "rules.v4", ipv4),
                self.load_file(&["ip6tables-nft-restore"], "rules.v6", ipv6),
            ],
            Ruleset::Nftables(text) => {
                self.load_file(&["nft", "-f"], "ruleset.nft", text);
                vec![self.write("ruleset.json", &self.run("nft", &["-j", "list", "ruleset"]))]
            }
        };
        self.load_file(&["nft", "-f"], "observer.nft", OBSERVER_TABLE);
        files
    }

    /// Sends the first packet of each flow. Returns true for each flow that has passed since the last `load`.
    pub(super) fn probe(&self, flows: &[Flow]) -> Vec<bool> {
        for (index, flow) in flows.iter().enumerate() {
            self.senders[flow.ingress].send(&build_frame(flow_mac(index), flow)).unwrap();
        }
        let passed = self.run("nft", &["list", "set", "inet", "observer", "passed"]);
        (0..flows.len()).map(|index| passed.contains(&format_mac(flow_mac(index)))).collect()
    }

    fn load_file(&self, command: &[&str], name: &str, text: &str) -> PathBuf {
        let path = self.write(name, text);
        let arguments = [&command[1..], &[path.to_str().unwrap()]].concat();
        let output = run_in(Some(&self.netns), command[0], &arguments).unwrap();
        assert!(output.success, "{} failed: {}\n{text}", command[0], output.stderr);
        path
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let output = run_in(Some(&self.netns), program, arguments).unwrap();
        assert!(output.success, "{program} {arguments:?} failed: {}", output.stderr);
        output.stdout
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        let _ = self.netns.delete();
    }
}

/// Returns the source MAC address that identifies a flow.
fn flow_mac(index: usize) -> [u8; 6] {
    let [high, low] = u16::try_from(index).unwrap().to_be_bytes();
    [2, 0, 0, 1, high, low]
}

fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn build_frame(source_mac: [u8; 6], flow: &Flow) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2(source_mac, ROUTER_MAC);
    let ip = match (flow.source, flow.destination) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), flow.ttl),
        (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), flow.ttl),
        _ => panic!("{flow:?} mixes address families"),
    };
    let (from, to) = (flow.source_port, flow.destination_port);
    let payload = vec![0_u8; flow.payload_bytes];
    let mut frame: Vec<u8> = Vec::new();
    match flow.protocol {
        proto::TCP => ip.tcp(from, to, 1, 1024).syn().write(&mut frame, &payload).unwrap(),
        proto::UDP => ip.udp(from, to).write(&mut frame, &payload).unwrap(),
        proto::ICMP => ip.icmpv4_echo_request(from, 1).write(&mut frame, &payload).unwrap(),
        proto::ICMPV6 => ip.icmpv6_echo_request(from, 1).write(&mut frame, &payload).unwrap(),
        other => ip.write(&mut frame, IpNumber(other), &payload).unwrap(),
    }
    frame
}
