//! A lab's redundancy groups: finding the active node, monitoring the virtual addresses and requesting switchovers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use serde_json::Value;
use tidegate_dataplane::addr::Mac;

use super::{Gateway, Lab, LabMember};
use crate::LabError;
use crate::sys::deadline::check_failed;
use crate::sys::{Netns, StopFlag, run_in};
use crate::traffic::{AddressMonitor, CountedClaims, MacBytes, PacketSocket};

/// The maximum number of pings to a gateway that does not respond. Each waits one second.
const MAX_PING_ATTEMPTS: u32 = 60;
/// Interval between probes for a virtual address.
const ADDRESS_PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// The virtual MAC address of [`VIRTUAL_MAC_TOML`].
pub const VIRTUAL_MAC: MacBytes = [0, 0, 0x5e, 0, 1, 0x33];
/// The key that gives the lab's redundancy group a virtual MAC address on both segments.
pub const VIRTUAL_MAC_TOML: &str =
    "virtual_mac = { outside = \"00:00:5e:00:01:33\", inside = \"00:00:5e:00:01:33\" }\n";

/// How the hosts reach the addresses of the lab's redundancy group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayMode {
    ActiveNodeMac,
    Balance,
    VirtualMac,
}

/// Address monitors on the client and the server, each with that host's gateway addresses.
pub type GatewayMonitors = [(AddressMonitor, [IpAddr; 2]); 2];

/// A member's view of a redundancy group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberGroupView {
    /// The number of the active node, if there is one.
    pub active_node: Option<u32>,
    /// The number of the active node's claim to the group. Later claims have higher numbers.
    pub claim_number: u64,
}

impl LabMember<'_> {
    /// Returns the state of a redundancy group, as this member reports it.
    pub fn group_view(&self, id: u32) -> Result<MemberGroupView, LabError> {
        let list = self.get("/v1/groups")?;
        let groups = list["groups"].as_array().into_iter().flatten();
        let found = groups.filter(|group| group["id"] == id).find_map(|group| {
            let active_node =
                group["holder"].as_str().and_then(|name| name.strip_prefix("node")?.parse().ok());
            Some(MemberGroupView { active_node, claim_number: group["claim"].as_u64()? })
        });
        found.ok_or_else(|| LabError::CheckFailed(format!("{} shows no group {id}: {list}", self.name())))
    }

    /// Runs `cluster switchover` on this member, to move all groups to `to`, which must be in sync. Returns
    /// the JSON output.
    pub fn switch_over(&self, to: LabMember<'_>) -> Result<Value, LabError> {
        self.json(&["cluster", "switchover", "--to", to.name()])
    }
}

impl Lab {
    /// Starts to record which nodes claim the gateway addresses.
    pub fn monitor_gateways(&self, mode: GatewayMode) -> Result<GatewayMonitors, LabError> {
        let start = |host: Netns, segment: &str, subnet: u8, gateway: &Gateway| {
            let probe_source = (
                Ipv4Addr::new(10, 81, subnet, 99),
                Ipv6Addr::new(0xfd81, subnet.into(), 0, 0, 0, 0, 0, 0x99),
            );
            let parse = |text: &str| text.parse().map_err(|error| check_failed(format!("{text}: {error}")));
            let addresses: [IpAddr; 2] = [parse(&gateway.ipv4)?, parse(&gateway.ipv6)?];
            let node_macs = self.plan().nodes.iter().map(|node| {
                PacketSocket::open_sender(&Netns::new(&node.netns), segment).map(|socket| socket.mac())
            });
            let node_macs: Vec<MacBytes> = node_macs.collect::<Result<_, _>>()?;
            let counted = match mode {
                GatewayMode::ActiveNodeMac => CountedClaims::All { node_macs },
                GatewayMode::Balance => CountedClaims::BroadcastOnly,
                GatewayMode::VirtualMac => CountedClaims::BySwitchPort {
                    switch: self.segment(segment)?,
                    ports: self.plan().nodes.iter().map(|node| node.name.clone()).zip(node_macs).collect(),
                },
            };
            AddressMonitor::start(&host, "eth0", probe_source, &addresses, ADDRESS_PROBE_INTERVAL, &counted)
                .map(|monitor| (monitor, addresses))
        };
        let gateways = &self.plan().gateways;
        Ok([
            start(self.client(), "outside", 1, &gateways.outside)?,
            start(self.server(), "inside", 2, &gateways.inside)?,
        ])
    }

    /// Gives the client and the server static entries for their gateways, with [`VIRTUAL_MAC`].
    pub fn pin_gateways_to_virtual_mac(&self) -> Result<(), LabError> {
        let gateways = &self.plan().gateways;
        for (host, gateway) in [(self.client(), &gateways.outside), (self.server(), &gateways.inside)] {
            for address in [&gateway.ipv4, &gateway.ipv6] {
                host.ip(&format!(
                    "neighbour replace {address} lladdr {} dev eth0 nud permanent",
                    Mac(VIRTUAL_MAC)
                ))?;
            }
        }
        Ok(())
    }

    /// Waits until the client and the server can each ping their IPv4 and IPv6 gateways.
    pub(crate) fn wait_gateways_reachable(&self, stop: &StopFlag) -> Result<(), LabError> {
        let plan = self.plan();
        let hosts = [(&plan.client, &plan.gateways.outside), (&plan.server, &plan.gateways.inside)];
        for ((host, gateway), netns) in hosts.into_iter().zip([self.client(), self.server()]) {
            for address in [&gateway.ipv4, &gateway.ipv6] {
                let mut attempts = 0;
                while !run_in(Some(&netns), "ping", &["-n", "-c1", "-W1", "-I", &host.ifname, address])?
                    .success
                {
                    attempts += 1;
                    if attempts == MAX_PING_ATTEMPTS {
                        let host_name = netns.name();
                        return Err(LabError::CheckFailed(format!(
                            "{host_name} gets no answer from its gateway {address}"
                        )));
                    }
                    stop.sleep(Duration::from_millis(20))?;
                }
            }
        }
        Ok(())
    }
}
