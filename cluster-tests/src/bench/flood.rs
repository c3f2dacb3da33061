//! A SYN flood through a lab's node, for the demo, the drills and the tests.

use std::net::Ipv4Addr;

use super::forwarder_lab::format_mac;
use super::frames::interface_mac;
use crate::LabError;
use crate::lab::Lab;
use crate::sys::Netns;
use crate::traffic::Flood;

/// Starts a flood of `syns_per_s` SYNs per second through a node. The source and destination are host 200
/// of the client and server subnets. Neither address is assigned, so the SYNs go unanswered.
pub fn start_syn_flood(lab: &Lab, node: &Netns, syns_per_s: u64) -> Result<Flood, LabError> {
    let addresses = [Ipv4Addr::new(10, 81, 1, 200), Ipv4Addr::new(10, 81, 2, 200)];
    let server_mac = format_mac(interface_mac(&lab.server(), "eth0")?);
    node.ip(&format!("neigh replace {} lladdr {server_mac} dev inside nud permanent", addresses[1]))?;
    Flood::start(&lab.client(), "eth0", interface_mac(node, "outside")?, addresses, syns_per_s)
}
