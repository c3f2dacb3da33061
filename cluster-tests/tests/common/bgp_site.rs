//! The manual's ECMP design: nodes between two routers, with BGP multipath and BFD.
//!
//! The lab's client is the upstream router, and its server is the inside router. Each has a host behind it. The
//! nodes run the manual's recipes with the lab's addresses, and learn all their routes through BGP.

use std::collections::BTreeMap;

use tidegate_lab::lab::{DEFAULT_POLICY, set_kernel_forwarding};
use tidegate_lab::sys::Netns;

use super::replication::start_synced_cluster;
use super::routing_daemon::{RoutingDaemon, Suite};
use super::{TestLab, wait_until};

const MANUAL_PAGE: &str = include_str!("../../../docs/operating/active-active.md");
/// The addresses of the remote host. Flows to the second get source NAT.
pub const REMOTE_ADDRESSES: [&str; 2] = ["198.51.100.1", "198.51.100.2"];
const OUTBOUND_POLICY: &str = r#"
[[rule]]
name = "internet"
from = "inside"
to = "outside"
source = "any"
destination = "any"
application = "any"
action = "permit"
[[source_nat]]
name = "translated"
from = "inside"
to = "outside"
destination = "198.51.100.2"
address = "public"
"#;

/// Returns the code blocks that follow `heading` in the manual page.
fn code_blocks_after(heading: &str) -> impl Iterator<Item = &'static str> {
    let blocks = MANUAL_PAGE.split_once(heading).unwrap().1.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1)
}

pub struct BgpSite {
    suite: Suite,
    pub daemons_by_node: BTreeMap<u32, RoutingDaemon>,
    routers: Vec<RoutingDaemon>,
    pub remote_host: Netns,
    pub inside_host: Netns,
    pub lab: TestLab,
}

impl BgpSite {
    pub fn start(test: &str, suite: Suite, nodes: u32) -> BgpSite {
        let zones = DEFAULT_POLICY.split_once("[[application]]").unwrap().0;
        // On shared CPUs, a session sometimes reaches a peer later than the default of `park_ms` allows.
        let zones = zones.replace("[replication]\n", "[replication]\npark_ms = 200\n");
        let pool = code_blocks_after("### NAT with ECMP").next().unwrap();
        let lab = start_synced_cluster(test, nodes, |spec| {
            (spec.second_cluster_address, spec.ready_file) = (true, true);
            spec.policy = Some(format!("{zones}{pool}{OUTBOUND_POLICY}"));
        });
        let remote_host = add_host(&lab, "remote", &lab.client(), "198.51.100");
        let inside_host = add_host(&lab, "inside", &lab.server(), "10.2.0");
        let routers = [(lab.client(), 1, 65_000, "0.0.0.0/0"), (lab.server(), 2, 65_002, "10.2.0.0/16")].map(
            |(netns, side, asn, prefix)| {
                let dir = lab.member(1).plan().dir.join(format!("router{side}"));
                RoutingDaemon::start(Suite::Bird, netns, &dir, &router_config(side, asn, prefix, nodes))
            },
        );
        let mut site = BgpSite {
            suite,
            daemons_by_node: BTreeMap::new(),
            routers: routers.into(),
            remote_host,
            inside_host,
            lab,
        };
        (1..=nodes).for_each(|node| site.start_routing(node));
        (1..=nodes).for_each(|node| site.wait_announced(node, true, "at first"));
        site
    }

    pub fn start_routing(&mut self, node: u32) {
        let mut recipe = code_blocks_after(if self.suite == Suite::Bird { "### BIRD" } else { "### FRR" });
        let config = recipe
            .next()
            .unwrap()
            .replace("203.0.113.11", &format!("10.81.1.{node}"))
            .replace("203.0.113.254", "10.81.1.10")
            .replace("10.1.0.254", "10.81.2.10");
        let member = self.lab.member(node);
        let mut daemon = RoutingDaemon::start(self.suite, member.netns(), &member.plan().dir, &config);
        daemon.follow_ready_file(recipe.next().unwrap());
        self.daemons_by_node.insert(node, daemon);
    }

    /// Waits until the node is a next hop for all prefixes on both routers, or for none.
    pub fn wait_announced(&self, node: u32, is_announced: bool, context: &str) {
        wait_until(&format!("{context}, the routers use node{node}: {is_announced}"), || {
            [(self.lab.client(), 1, 2), (self.lab.server(), 2, 1)].iter().all(|(router, side, prefixes)| {
                let count = router
                    .ip("route show proto bird")
                    .unwrap()
                    .matches(&format!("via 10.81.{side}.{node} "))
                    .count();
                count == if is_announced { *prefixes } else { 0 }
            })
        });
    }

    pub fn wait_bfd_up(&self) {
        wait_until("all BFD sessions are up", || {
            self.routers.iter().all(|it| {
                it.run("birdc show bfd sessions").matches(" Up ").count() == self.daemons_by_node.len()
            })
        });
    }

    /// Returns true if the node has a BGP session with the upstream router.
    pub fn has_uplink_session(&self, node: u32) -> bool {
        self.routers[0].run(&format!("birdc show protocols node{node}")).contains("Established")
    }
}

/// Makes `router` the gateway of a new host in the /24 `network`. The lab removes the host by its name.
fn add_host(lab: &TestLab, name: &str, router: &Netns, network: &str) -> Netns {
    let host = Netns::new(format!("{}.{name}", lab.client().name()));
    host.create().unwrap();
    for (netns, command) in [
        (router, format!("link add hosts up type veth peer name eth0 netns {}", host.name())),
        (router, format!("address add {network}.254/24 dev hosts")),
        (router, "route flush default".to_owned()),
        (&host, "link set eth0 up".to_owned()),
        (&host, format!("address add {network}.1/24 dev eth0")),
        (&host, format!("address add {network}.2/24 dev eth0")),
        (&host, format!("route add default via {network}.254")),
    ] {
        netns.ip(&command).unwrap();
    }
    set_kernel_forwarding(router, true).unwrap();
    // Hash the addresses, the protocol and the ports. Policy 1 would reuse the hash of the sending socket, which
    // crosses a veth pair and changes after a timeout.
    router.set_sysctl("net/ipv4/fib_multipath_hash_fields", "0x37").unwrap();
    router.set_sysctl("net/ipv4/fib_multipath_hash_policy", "3").unwrap();
    host
}

fn router_config(side: u32, asn: u32, prefix: &str, nodes: u32) -> String {
    let session = |node| {
        format!(
            "protocol bgp node{node} {{ local as {asn}; neighbor 10.81.{side}.{node} as 65001; bfd on;\n\
         connect delay time 1; connect retry time 1; error wait time 1, 2;\n\
         ipv4 {{ import all; export where source = RTS_STATIC; }}; }}\n"
        )
    };
    format!(
        "router id 10.81.{side}.10; protocol device {{}}\n\
         protocol bfd {{ interface \"*\" {{ interval 300 ms; multiplier 3; }}; }}\n\
         protocol static {{ ipv4; route {prefix} blackhole; }}\n\
         protocol kernel {{ merge paths on; ipv4 {{ export where source = RTS_BGP; }}; }}\n{}",
        (1..=nodes).map(session).collect::<String>()
    )
}
