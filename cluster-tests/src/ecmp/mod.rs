//! The manual's ECMP design: nodes between two routers, with BGP multipath and BFD.
//!
//! The lab's client is the upstream router, and its server is the inside router. Each has a host behind it. The
//! nodes run the manual's recipes with the lab's addresses, and learn all their routes through BGP.

mod faults;
mod pairs;
mod routing_daemon;

pub use faults::{Fault, SiteTraffic};
pub use pairs::PairsSite;
pub use routing_daemon::Suite;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabMember, LabSpec, set_kernel_forwarding};
use crate::manual::code_block;
use crate::sys::deadline::Deadline;
use crate::sys::{Netns, StopFlag};
use routing_daemon::RoutingDaemon;

const MANUAL_PAGE: &str = include_str!("../../../docs/operating/active-active.md");
const BGP_PAGE: &str = include_str!("../../../docs/operating/bgp.md");
/// The addresses of the remote host. Flows to the second get source NAT.
pub(crate) const REMOTE_ADDRESSES: [Ipv4Addr; 2] =
    [Ipv4Addr::new(198, 51, 100, 1), Ipv4Addr::new(198, 51, 100, 2)];
pub(crate) const INSIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 1);
/// On shared CPUs, a session sometimes reaches a peer later than the default allows.
pub(crate) const FIXED_PARK_TIME: &str = "park_ms = 200\n";
const OUTBOUND_POLICY: &str = r#"
[[rule]]
name = "discard"
from = "inside"
to = "outside"
source = "any"
destination = "any"
application = ["tcp/9", "udp/9"]
action = "deny"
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

/// Prepares the specification of a lab for [`BgpSite::start`].
pub fn adapt_spec(spec: &mut LabSpec) -> Result<(), LabError> {
    let zones: &str = DEFAULT_POLICY.split("[[application]]").next().unwrap_or_default();
    let zones: String = zones.replace("[replication]\n", &format!("[replication]\n{FIXED_PARK_TIME}"));
    spec.policy =
        Some(format!("{zones}{}{OUTBOUND_POLICY}", code_block(MANUAL_PAGE, "### NAT with ECMP", 0)?));
    (spec.second_cluster_address, spec.ready_file, spec.prioritize_daemons) = (true, true, true);
    Ok(())
}

pub struct BgpSite<'a> {
    pub lab: &'a Lab,
    stop: &'a StopFlag,
    suite: Suite,
    daemons_by_node: BTreeMap<u32, RoutingDaemon>,
    routers: [RoutingDaemon; 2],
    pub(crate) remote_host: Netns,
    pub(crate) inside_host: Netns,
}

impl<'a> BgpSite<'a> {
    pub fn start(lab: &'a Lab, suite: Suite, stop: &'a StopFlag) -> Result<BgpSite<'a>, LabError> {
        let nodes = lab.plan().nodes.len() as u32;
        let remote_host: Netns = add_host(lab, "remote", &lab.client(), "198.51.100")?;
        let inside_host: Netns = add_host(lab, "inside", &lab.server(), "10.2.0")?;
        let start_router = |netns: Netns, side: u32, asn: u32, prefix: &str| {
            let dir = lab.member(1).plan().dir.join(format!("router{side}"));
            RoutingDaemon::start(Suite::Bird, netns, &dir, &router_config(side, asn, prefix, nodes), stop)
        };
        let routers = [
            start_router(lab.client(), 1, 65_000, "0.0.0.0/0")?,
            start_router(lab.server(), 2, 65_002, "10.2.0.0/16")?,
        ];
        let mut site =
            BgpSite { lab, stop, suite, daemons_by_node: BTreeMap::new(), routers, remote_host, inside_host };
        (1..=nodes).try_for_each(|node| site.start_routing(node))?;
        site.wait_recovered()?;
        Ok(site)
    }

    fn start_routing(&mut self, node: u32) -> Result<(), LabError> {
        let daemon = start_node_routing(self.lab.member(node), self.suite, str::to_owned, self.stop)?;
        self.daemons_by_node.insert(node, daemon);
        Ok(())
    }

    fn wait_until(
        &self,
        expectation: &str,
        holds: impl Fn() -> Result<bool, LabError>,
    ) -> Result<(), LabError> {
        Deadline::new(self.stop).poll_until_ok("waiting", || Ok((!holds()?).then(|| expectation.to_owned())))
    }

    /// Waits until the node is a next hop for all prefixes on both routers, or for none.
    pub fn wait_announced(&self, node: u32, is_announced: bool) -> Result<(), LabError> {
        let count = |router: Netns, side: u32| {
            router
                .ip("route show proto bird")
                .map(|it| it.matches(&format!("via 10.81.{side}.{node} ")).count())
        };
        self.wait_until(&format!("the routers use node{node}: {is_announced}"), || {
            Ok([count(self.lab.client(), 1)?, count(self.lab.server(), 2)?]
                == if is_announced { [2, 1] } else { [0, 0] })
        })
    }

    /// Waits until all nodes are healthy, and the routers use and monitor them.
    pub fn wait_recovered(&self) -> Result<(), LabError> {
        for member in self.lab.members() {
            Deadline::new(self.stop).poll_until_ok(member.name(), || {
                member.tidegate(&["status"]).map(|it| (!it.success).then(|| it.stdout + &it.stderr))
            })?;
            self.wait_announced(member.number(), true)?;
        }
        self.routers.iter().try_for_each(|router| {
            self.wait_until("all BFD sessions are up", || {
                Ok(router.run("birdc show bfd sessions")?.matches(" Up ").count()
                    == self.daemons_by_node.len())
            })
        })
    }

    /// Returns true if the node has a BGP session with the upstream router.
    pub fn has_uplink_session(&self, node: u32) -> Result<bool, LabError> {
        Ok(self.routers[0].run(&format!("birdc show protocols node{node}"))?.contains("Established"))
    }
}

/// Runs the manual's recipe on a node. `edit_script` adapts the script that announces the routes.
fn start_node_routing(
    member: LabMember<'_>,
    suite: Suite,
    edit_script: impl Fn(&str) -> String,
    stop: &StopFlag,
) -> Result<RoutingDaemon, LabError> {
    let heading: &str = if suite == Suite::Bird { "## BIRD" } else { "## FRR" };
    let config: String =
        code_block(BGP_PAGE, heading, 0)?.replace("203.0.113.11", &format!("203.0.113.1{}", member.number()));
    let mut daemon =
        RoutingDaemon::start(suite, member.netns(), &member.plan().dir, &with_lab_addresses(&config), stop)?;
    daemon.follow_ready_file(&edit_script(code_block(BGP_PAGE, heading, 1)?))?;
    Ok(daemon)
}

/// Replaces the manual's addresses of the routers, and those of the nodes, which end in 11 to 14.
fn with_lab_addresses(text: &str) -> String {
    text.replace("203.0.113.254", "10.81.1.10")
        .replace("10.1.0.254", "10.81.2.10")
        .replace("203.0.113.1", "10.81.1.")
        .replace("10.1.0.1", "10.81.2.")
}

/// Makes `router` the gateway of a new host in the /24 `network`. The lab removes the host by its name.
fn add_host(lab: &Lab, name: &str, router: &Netns, network: &str) -> Result<Netns, LabError> {
    let host = Netns::new(format!("{}.{name}", lab.client().name()));
    host.create()?;
    for (netns, command) in [
        (router, format!("link add hosts up type veth peer name eth0 netns {}", host.name())),
        (router, format!("address add {network}.254/24 dev hosts")),
        (router, "route flush default".to_owned()),
        (&host, "link set lo up".to_owned()),
        (&host, "link set eth0 up".to_owned()),
        (&host, format!("address add {network}.1/24 dev eth0")),
        (&host, format!("address add {network}.2/24 dev eth0")),
        (&host, format!("route add default via {network}.254")),
    ] {
        netns.ip(&command)?;
    }
    set_kernel_forwarding(router, true)?;
    // Hash the addresses, the protocol and the ports. Policy 1 would reuse the hash of the sending socket, which
    // crosses a veth pair and changes after a timeout.
    router.set_sysctl("net/ipv4/fib_multipath_hash_fields", "0x37")?;
    router.set_sysctl("net/ipv4/fib_multipath_hash_policy", "3")?;
    Ok(host)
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
