//! Generates the policy revisions and routes of the simulated nodes. Each revision declares its names in a
//! different order, so that the numeric IDs of the names differ between nodes.

use super::flows::FlowKind;
use super::frame::{INSIDE, OUTSIDE, hop_mac, port_mac};
use std::sync::Arc;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::{GroupId, VirtualAddress, VirtualAddresses};
use tidegate_dataplane::names::Names;
use tidegate_dataplane::route::{NextHop, PortInfo, Route, Snapshot, SnapshotBuilder};
use tidegate_rules::Policy;

/// The longest idle timeout of a TCP session during its handshake or close, in microseconds (J4, J6).
pub(super) const INITIAL: u64 = 4_000_000;

/// The redundancy group of the source NAT address, in runs where that is a virtual address.
pub(super) const GROUP: GroupId = GroupId(1);

/// Returns the source NAT address as a virtual address on the interface that faces the servers.
pub(super) fn shared_address() -> Arc<VirtualAddresses> {
    let address = VirtualAddress { group: GROUP, port: INSIDE, address: Addr::from_v4([10, 3, 0, 1]) };
    Arc::new(VirtualAddresses { addresses: vec![address], advertised: Vec::new() })
}

/// Returns the TOML text of a policy revision. `denies` denies `Shifty` flows, and `translates` adds the NAT
/// rules.
pub(super) fn text(revision: u32, denies: bool, translates: bool) -> String {
    let mut out = format!(
        "[tcp]\ninitial_timeout = {}\ntime_wait = 2\n[aging]\nearly_ageout = 8\n[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n",
        INITIAL / 1_000_000
    );
    let kinds = FlowKind::ALL;
    let turned = (0..kinds.len()).map(|n| kinds[(n + revision as usize) % kinds.len()]);
    if !revision.is_multiple_of(3) {
        out.push_str("[[application]]\nname = \"filler-");
        out.push_str(&format!(
            "{revision}\"\nprotocol = \"udp\"\ndestination_port = {}\n",
            20_000 + revision
        ));
    }
    for kind in turned.clone() {
        let (protocol, seconds) =
            (if kind.is_tcp() { "tcp" } else { "udp" }, kind.policy_timeout() / 1_000_000);
        out.push_str(&format!(
            "[[application]]\nname = \"{kind:?}\"\nprotocol = \"{protocol}\"\ndestination_port = {}\n\
             inactivity_timeout = {seconds}\n",
            kind.port(),
        ));
    }
    for kind in turned {
        let action = if denies && kind == FlowKind::Shifty { "deny" } else { "permit" };
        // A simultaneous open can start from either zone.
        let (from, to) = if kind == FlowKind::Both { ("any", "any") } else { ("outside", "inside") };
        out.push_str(&format!(
            "[[rule]]\nname = \"{kind:?}-{}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = [\"any\"]\n\
             destination = [\"any\"]\napplication = [\"{kind:?}\"]\naction = \"{action}\"\n",
            revision % 3,
        ));
    }
    if translates {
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
    translates: bool,
    names: &mut Names,
) -> Result<Arc<Policy>, String> {
    let report = tidegate_policy::check(&text(revision, denies, translates), "sim.toml");
    let file = report.file.ok_or_else(|| format!("the simulation's policy: {:?}", report.errors))?;
    let compiled = tidegate_rules::compile(&file, revision, names);
    compiled.map(Arc::new).map_err(|error| format!("the simulation's policy: {error:?}"))
}

/// Returns the routes of a node: one next hop towards the clients and one towards the servers.
pub(super) fn routes(names: &Names) -> Result<Arc<Snapshot>, String> {
    let mut b = SnapshotBuilder::new(1);
    let addr = |host: [u8; 4]| Addr::from(std::net::IpAddr::from(host));
    for (id, name, net) in [(OUTSIDE, "outside", 1), (INSIDE, "inside", 2)] {
        b.port(PortInfo {
            id,
            name: name.into(),
            mac: Mac(port_mac(id)),
            mtu: 1500,
            up: true,
            zone: names.find_zone(name),
            ipv4: Some(addr([10, net, 255, 1])),
            ipv6: None,
            partial_checksums: false,
        });
        b.local(addr([10, net, 255, 1]));
        let hop = addr([10, net, 255, 2]);
        b.neighbour(id, hop, Mac(hop_mac(id)));
        let way = NextHop { port: Some(id), gateway: Some(hop), weight: 1, mtu: None };
        let prefix = format!("10.{net}.0.0/16").parse().map_err(|e| format!("{e}"))?;
        b.route(prefix, Route::Via(vec![way]));
    }
    Ok(Arc::new(b.build()))
}
