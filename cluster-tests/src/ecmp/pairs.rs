//! The manual's design with two pairs: four nodes between two BIRD routers, which select the pair by prefix.

use super::routing_daemon::RoutingDaemon;
use super::{FIXED_PARK_TIME, Suite, add_host, start_node_routing, with_lab_addresses};
use crate::LabError;
use crate::lab::Lab;
use crate::manual::code_block;
use crate::sys::deadline::Deadline;
use crate::sys::{Netns, StopFlag};

const PAGE: &str = include_str!("../../../docs/operating/several-pairs.md");
const UPSTREAM_CONFIG: &str = include_str!("../../../deploy/routers/several-pairs-upstream.conf");
const INSIDE_CONFIG: &str = include_str!("../../../deploy/routers/several-pairs-inside.conf");

/// Nodes 1 and 2 serve 10.2.0.0/24, and nodes 3 and 4 serve 10.2.1.0/24.
pub struct PairsSite<'a> {
    lab: &'a Lab,
    stop: &'a StopFlag,
    _daemons: Vec<RoutingDaemon>,
    /// Has the address 198.51.100.1.
    pub remote_host: Netns,
    /// Has the addresses 10 to 19 of both prefixes.
    pub inside_host: Netns,
}

impl<'a> PairsSite<'a> {
    /// Returns the page's policy, with timers for shared CPUs.
    pub fn policy() -> Result<String, LabError> {
        let page: String = with_lab_addresses(code_block(PAGE, "## Policy", 0)?);
        Ok(format!("{page}[replication]\nheartbeat_interval_ms = 100\n{FIXED_PARK_TIME}"))
    }

    pub fn start(lab: &'a Lab, stop: &'a StopFlag) -> Result<PairsSite<'a>, LabError> {
        let remote_host: Netns = add_host(lab, "remote", &lab.client(), "198.51.100")?;
        let inside_host: Netns = add_host(lab, "inside", &lab.server(), "10.2.0")?;
        lab.server().ip("route add 10.2.1.0/24 via 10.2.0.1")?;
        for number in 0..20 {
            inside_host.ip(&format!("address add 10.2.{}.1{} dev eth0", number / 10, number % 10))?;
        }
        let block = |index: usize| code_block(PAGE, "## Routes", index);
        for line in block(1)?.lines() {
            lab.server().ip(line.trim_start_matches("ip "))?;
        }
        let mut daemons: Vec<RoutingDaemon> = Vec::new();
        for (side, router, config) in [(1, lab.client(), UPSTREAM_CONFIG), (2, lab.server(), INSIDE_CONFIG)] {
            let dir = lab.member(1).plan().dir.join(format!("router{side}"));
            daemons.push(RoutingDaemon::start(Suite::Bird, router, &dir, &with_lab_addresses(config), stop)?);
        }
        let prefixes: &str = block(0)?;
        let edit_script = |script: &str| {
            script
                .split_inclusive('\n')
                .map(|line| if line.starts_with("for prefix") { prefixes } else { line })
                .collect()
        };
        for member in lab.members() {
            daemons.push(start_node_routing(member, Suite::Bird, edit_script, stop)?);
        }
        let site = PairsSite { lab, stop, _daemons: daemons, remote_host, inside_host };
        site.wait_routed(&[1, 2, 3, 4])?;
        Ok(site)
    }

    /// Waits until both routers use exactly these nodes.
    pub fn wait_routed(&self, nodes: &[u32]) -> Result<(), LabError> {
        [(1, self.lab.client()), (2, self.lab.server())].iter().try_for_each(|(side, router)| {
            Deadline::new(self.stop).poll_until_ok(router.name(), || {
                let routes: String = router.ip("route show table all proto bird")?;
                let used = (1..=4).filter(|node| routes.contains(&format!("via 10.81.{side}.{node} ")));
                Ok((!used.eq(nodes.iter().copied()))
                    .then(|| format!("does not use exactly {nodes:?}: {routes}")))
            })
        })
    }
}
