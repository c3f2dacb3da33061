//! Generates the policy revisions and routes of the simulated nodes. Each revision declares its names in a
//! different order, so that the numeric IDs of the names differ between nodes.

use super::flows::FlowKind;
use super::frame::{CLIENT_SIDE, SERVER_SIDE, next_hop_mac, port_mac};
use std::sync::Arc;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::{GroupId, VirtualAddress, VirtualAddresses};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::route::{NextHop, PortInfo, Route, RouteSnapshot, SnapshotBuilder};
use tidegate_rules::Policy;

/// The longest idle timeout of a TCP session during its handshake or close, in microseconds (J4, J6).
pub(super) const TCP_INITIAL_TIMEOUT_US: u64 = 4_000_000;

/// The redundancy group of the source NAT address, in runs where that is a virtual address.
pub(super) const GROUP: GroupId = GroupId(1);

/// Returns the source NAT address as a virtual address on the interface that faces the servers.
pub(super) fn virtual_nat_address() -> Arc<VirtualAddresses> {
    let address = VirtualAddress { group: GROUP, port: SERVER_SIDE, address: Addr::from_v4([10, 3, 0, 1]) };
    Arc::new(VirtualAddresses { addresses: vec![address], router_adverts: Vec::new() })
}

/// Returns the TOML text of a policy revision. `denies` denies `UdpSometimesDenied` flows, and `uses_nat` adds the NAT
/// rules.
pub(super) fn policy_toml(revision: u32, denies: bool, uses_nat: bool) -> String {
    let mut out = format!(
        "[tcp]\ninitial_timeout = {}\ntime_wait = 2\n[aging]\nearly_ageout = 8\n[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n",
        TCP_INITIAL_TIMEOUT_US / 1_000_000
    );
    let kinds = FlowKind::ALL;
    let rotated = (0..kinds.len()).map(|n| kinds[(n + revision as usize) % kinds.len()]);
    if !revision.is_multiple_of(3) {
        out.push_str("[[application]]\nname = \"filler-");
        out.push_str(&format!(
            "{revision}\"\nprotocol = \"udp\"\ndestination_port = {}\n",
            20_000 + revision
        ));
    }
    for kind in rotated.clone() {
        let (protocol, seconds) =
            (if kind.is_tcp() { "tcp" } else { "udp" }, kind.policy_timeout_us() / 1_000_000);
        out.push_str(&format!(
            "[[application]]\nname = \"{kind:?}\"\nprotocol = \"{protocol}\"\ndestination_port = {}\n\
             inactivity_timeout = {seconds}\n",
            kind.server_port(),
        ));
    }
    for kind in rotated {
        let action = if denies && kind == FlowKind::UdpSometimesDenied { "deny" } else { "permit" };
        // A simultaneous open can start from either zone.
        let (from, to) =
            if kind == FlowKind::TcpSimultaneousOpen { ("any", "any") } else { ("outside", "inside") };
        out.push_str(&format!(
            "[[rule]]\nname = \"{kind:?}-{}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = [\"any\"]\n\
             destination = [\"any\"]\napplication = [\"{kind:?}\"]\naction = \"{action}\"\n",
            revision % 3,
        ));
    }
    if uses_nat {
        // Traffic to one of the servers is exempt from source NAT.
        out.push_str(
            "[[nat_pool]]\nname = \"shared\"\naddresses = \"10.3.0.1\"\n\
             [[source_nat]]\nname = \"own\"\ndestination = \"10.2.0.3\"\naddress = \"keep\"\n\
             [[source_nat]]\nname = \"shared\"\nfrom = \"outside\"\naddress = \"shared\"\n",
        );
        for server in 1..4 {
            out.push_str(&format!(
                "[[destination_nat]]\nname = \"server-{server}\"\ndestination = \"10.2.9.{server}\"\n\
                 address = \"10.2.0.{server}\"\n"
            ));
        }
    }
    out
}

/// Compiles a policy revision, using a node's own name table.
pub(super) fn compile(
    revision: u32,
    denies: bool,
    uses_nat: bool,
    names: &mut NameRegistry,
) -> Result<Arc<Policy>, String> {
    let report = tidegate_policy::check(&policy_toml(revision, denies, uses_nat), "sim.toml");
    let file = report.parsed_policy.ok_or_else(|| format!("the simulation's policy: {:?}", report.errors))?;
    let compiled = tidegate_rules::compile(&file, revision, names);
    compiled.map(Arc::new).map_err(|error| format!("the simulation's policy: {error:?}"))
}

/// Returns the routes of a node: one next hop towards the clients and one towards the servers.
pub(super) fn build_routes(names: &NameRegistry) -> Result<Arc<RouteSnapshot>, String> {
    let mut builder = SnapshotBuilder::new(1);
    let addr = |host: [u8; 4]| Addr::from(std::net::IpAddr::from(host));
    for (id, name, net) in [(CLIENT_SIDE, "outside", 1), (SERVER_SIDE, "inside", 2)] {
        builder.port(PortInfo {
            id,
            name: name.into(),
            mac: Mac(port_mac(id)),
            mtu: 1500,
            up: true,
            zone: names.find_zone(name),
            icmp_source_v4: Some(addr([10, net, 255, 1])),
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
        builder.local_address(addr([10, net, 255, 1]));
        let gateway = addr([10, net, 255, 2]);
        builder.add_neighbour(id, gateway, Mac(next_hop_mac(id)));
        let next_hop = NextHop { port: Some(id), gateway: Some(gateway), weight: 1, mtu: None };
        let prefix = format!("10.{net}.0.0/16").parse().map_err(|e| format!("{e}"))?;
        builder.add_route(prefix, Route::Via(vec![next_hop]));
    }
    Ok(Arc::new(builder.build()))
}
