//! Generates the policy revisions and routes of the simulated nodes. Each revision declares its names in a
//! different order, so that the numeric IDs of the names differ between nodes.

use super::flows::FlowKind;
use super::frame::{
    CLIENT_SIDE, IPV6_CLIENT_PREFIX, NAT64_PREFIX, SECOND_UPLINK, SERVER_SIDE, next_hop_mac, port_mac,
};
use super::plan::SessionSimPlan;
use super::uplinks::{DESTINATION_NAT_NETWORKS, SOURCE_NAT_ADDRESSES, UplinkLayout, UplinkPlan};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::{GroupId, VirtualAddress, VirtualAddresses};
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_dataplane::route::{
    BackupHop, NextHop, PortId, PortInfo, Route, RouteDetails, RouteSnapshot, SnapshotBuilder, TableId,
};
use tidegate_rules::Policy;

/// The longest idle timeout of a TCP session during its handshake or close, in microseconds (J4, J6).
pub(super) const TCP_INITIAL_TIMEOUT_US: u64 = 4_000_000;

/// The redundancy group of the source NAT address, in runs where that is a virtual address.
pub(super) const GROUP: GroupId = GroupId(1);

/// Returns the source NAT addresses as virtual addresses on the interfaces that face the servers.
pub(super) fn virtual_nat_addresses(plan: &SessionSimPlan) -> Arc<VirtualAddresses> {
    let count: usize = if plan.uplink_layout() == Some(UplinkLayout::ZonePerUplink) { 2 } else { 1 };
    let addresses: Vec<VirtualAddress> = [SERVER_SIDE, SECOND_UPLINK]
        .into_iter()
        .zip(SOURCE_NAT_ADDRESSES)
        .take(count)
        .map(|(port, address)| VirtualAddress { group: GROUP, port, address: Addr::from_v4(address) })
        .collect();
    Arc::new(VirtualAddresses { addresses, ..VirtualAddresses::default() })
}

/// Returns the TOML text of a policy revision. `denies` denies `UdpSometimesDenied` flows.
fn policy_toml(revision: u32, denies: bool, plan: &SessionSimPlan) -> String {
    let has_second_zone: bool = plan.uplink_layout() == Some(UplinkLayout::ZonePerUplink);
    let server_zone: &str = if has_second_zone { "any" } else { "inside" };
    let mut out = format!(
        "[tcp]\ninitial_timeout = {}\ntime_wait = 2\n[aging]\n{}\n\
         [[zone]]\nname = \"outside\"\nservices = ['any']\n[[zone]]\nname = \"inside\"\nservices = ['any']\n",
        TCP_INITIAL_TIMEOUT_US / 1_000_000,
        plan.aging_keys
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
            if kind == FlowKind::TcpSimultaneousOpen { ("any", "any") } else { ("outside", server_zone) };
        out.push_str(&format!(
            "[[rule]]\nname = \"{kind:?}-{}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = [\"any\"]\n\
             destination = [\"any\"]\napplication = [\"{kind:?}\"]\naction = \"{action}\"\n",
            revision % 3,
        ));
        out.push_str(if plan.sends_resets && kind.is_tcp() { "tcp_rst = true\n" } else { "" });
    }
    let nat64 = |zone: &str, pool: &str| match plan.uses_nat {
        true => format!(
            "[[nat64]]\nname = \"{pool}\"\nfrom = \"outside\"\nto = \"{zone}\"\nprefix = \"{NAT64_PREFIX}/96\"\n\
             address = \"{pool}\"\n"
        ),
        false => String::new(),
    };
    if has_second_zone {
        out.push_str("[[zone]]\nname = \"second\"\nservices = ['any']\n");
        for (zone, address) in ["inside", "second"].into_iter().zip(SOURCE_NAT_ADDRESSES.map(Ipv4Addr::from))
        {
            out.push_str(&format!(
                "[[nat_pool]]\nname = \"pool-{zone}\"\naddresses = \"{address}\"\n\
                 [[source_nat]]\nname = \"to-{zone}\"\nto = \"{zone}\"\naddress = \"pool-{zone}\"\n"
            ));
            out.push_str(&nat64(zone, &format!("pool-{zone}")));
        }
    } else if plan.uses_nat {
        // Traffic to one of the servers is exempt from source NAT.
        out.push_str(&format!(
            "[[nat_pool]]\nname = \"shared\"\naddresses = \"{}\"\n\
             [[source_nat]]\nname = \"own\"\ndestination = \"10.2.0.3\"\naddress = \"keep\"\n\
             [[source_nat]]\nname = \"shared\"\nfrom = \"outside\"\naddress = \"shared\"\n",
            Ipv4Addr::from(SOURCE_NAT_ADDRESSES[0])
        ));
        out.push_str(&nat64("any", "shared"));
        let networks: usize = if plan.uplink_layout() == Some(UplinkLayout::PortForwards) { 2 } else { 1 };
        for [a, b, c] in DESTINATION_NAT_NETWORKS.into_iter().take(networks) {
            for server in 1..4 {
                out.push_str(&format!(
                    "[[destination_nat]]\nname = \"server-{c}-{server}\"\n\
                     destination = \"{a}.{b}.{c}.{server}\"\naddress = \"10.2.0.{server}\"\n"
                ));
            }
        }
    }
    out
}

/// Compiles a policy revision, using a node's own name table.
pub(super) fn compile(
    revision: u32,
    denies: bool,
    plan: &SessionSimPlan,
    names: &mut NameRegistry,
) -> Result<Arc<Policy>, String> {
    compile_text(&policy_toml(revision, denies, plan), revision, names)
}

pub(super) fn compile_text(
    text: &str,
    revision: u32,
    names: &mut NameRegistry,
) -> Result<Arc<Policy>, String> {
    let report = tidegate_policy::check(text, "sim.toml");
    let file = report.parsed_policy.ok_or_else(|| format!("the simulation's policy: {:?}", report.errors))?;
    let compiled = tidegate_rules::compile(&file, revision, names);
    compiled.map(Arc::new).map_err(|error| format!("the simulation's policy: {error:?}"))
}

/// Returns the routes of a node: one towards the clients and one towards the servers. With `uplinks`, one of
/// the two has a second next hop, and the next hop of `withdrawn_uplink` is left out.
pub(super) fn build_routes(
    names: &NameRegistry,
    uplinks: Option<UplinkPlan>,
    withdrawn_uplink: Option<usize>,
    generation: u32,
) -> Result<Arc<RouteSnapshot>, String> {
    let mut builder: SnapshotBuilder = SnapshotBuilder::new(generation);
    builder.set_port_hashing(tidegate_dataplane::route::PortHashing::BOTH);
    for (id, name, net) in [(CLIENT_SIDE, "outside", 1), (SERVER_SIDE, "inside", 2)] {
        let mut hops: Vec<NextHop> = vec![add_interface(&mut builder, id, name, names.find_zone(name), net)];
        let mut backups: Vec<BackupHop> = Vec::new();
        if let Some(uplinks) = uplinks.filter(|uplinks| uplinks.ports()[0] == id) {
            let zone: &str = if uplinks.layout == UplinkLayout::ZonePerUplink { "second" } else { name };
            hops.push(add_interface(&mut builder, SECOND_UPLINK, "second", names.find_zone(zone), 4));
            if let Some(uplink) = withdrawn_uplink {
                hops.remove(uplink);
            }
            if uplinks.is_second_backup {
                backups.extend(hops.drain(1..).map(|hop| BackupHop { hop, preferred_source: None }));
            }
        }
        let ipv6_clients: Option<String> = (id == CLIENT_SIDE).then(|| format!("{IPV6_CLIENT_PREFIX}/96"));
        for prefix in [format!("10.{net}.0.0/16")].into_iter().chain(ipv6_clients) {
            let prefix = prefix.parse().map_err(|e| format!("{e}"))?;
            builder.add_route(prefix, Route::Via(hops.clone()));
            if !backups.is_empty() {
                let details = RouteDetails { backups: backups.clone(), ..RouteDetails::default() };
                builder.add_route_details(TableId::MAIN, prefix, details);
            }
        }
    }
    Ok(Arc::new(builder.build()))
}

/// Adds an interface with the address 10.`net`.255.1 and the neighbour 10.`net`.255.2. Returns that neighbour as a
/// next hop.
fn add_interface(
    builder: &mut SnapshotBuilder,
    id: PortId,
    name: &str,
    zone: Option<ZoneId>,
    net: u8,
) -> NextHop {
    let address: Addr = Addr::from_v4([10, net, 255, 1]);
    let gateway: Addr = Addr::from_v4([10, net, 255, 2]);
    builder.port(PortInfo {
        id,
        name: name.into(),
        mac: Mac(port_mac(id)),
        mtu: 9000,
        up: true,
        zone,
        icmp_source_v4: Some(address),
        icmp_source_v6: None,
        accepts_partial_checksums: false,
    });
    builder.local_address(address);
    builder.add_neighbour(id, gateway, Mac(next_hop_mac(id)));
    NextHop { port: Some(id), gateway: Some(gateway), weight: 1, mtu: None }
}
