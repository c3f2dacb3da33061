//! Checks a policy against the nodes' interfaces. The interfaces that redundancy groups use must exist and
//! have subnets for the virtual addresses, and WireGuard prefixes must not overlap those subnets.
//!
//! A node that does not have one of a group's interfaces cannot serve all of the group's addresses. A typo in
//! an interface name would have that effect on every node at once.

use super::super::error::ApiError;
use super::own_ports;
use crate::node::Node;
use crate::parts::members::{SOON, ask_each};
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::PortList;
use tidegate_api::question::{self, Nothing};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::suggest::nearest;
use tidegate_policy::{DIAGNOSTICS_MAX, PortUse, peer_prefixes, port_uses};

/// A forwarding node and its interfaces.
struct NodePorts {
    node: String,
    /// The name and addresses of each interface, or the reason why they could not be fetched.
    ports: Result<Vec<(String, Vec<IpNet>)>, String>,
}

impl NodePorts {
    fn of(node: String, answer: Result<PortList, String>) -> NodePorts {
        let nets = |all: Vec<String>| all.iter().filter_map(|net| net.parse().ok()).collect();
        let named = |list: PortList| list.ports.into_iter().map(|it| (it.name, nets(it.addresses))).collect();
        NodePorts { node, ports: answer.map(named) }
    }
}

/// Checks the interfaces and addresses of the policy's redundancy groups against all nodes, and returns
/// warnings. Checks nothing if no group uses an interface.
///
/// # Errors
/// Fails if all nodes respond and a group uses an interface that none of them has, unless `is_meant` is set
/// (`--yes`: the interface will be added later) or the active policy already uses that interface. Also fails
/// if a directly connected subnet would be routed into a WireGuard tunnel.
pub(super) async fn checked_there(
    node: &Arc<Node>,
    (file, text): (&str, &str),
    is_meant: bool,
) -> Result<Vec<Diagnostic>, ApiError> {
    let uses = port_uses(text);
    if uses.is_empty() {
        return Ok(Vec::new());
    }
    let nodes = ask(node).await;
    let taken = behind_ports(file, &peer_prefixes(text), &nodes);
    if !taken.is_empty() {
        return Err(ApiError::usage(format!(
            "{file}: a WireGuard prefix overlaps a directly connected subnet and would make that subnet \
             unreachable; nothing was changed"
        ))
        .with(taken));
    }
    let in_force = node.core.policy.current();
    let meant_before = in_force.map_or(Vec::new(), |it| port_uses(it.policy.source_text()));
    let may_lack = |port: &str| is_meant || meant_before.iter().any(|it| it.port == port);
    let found = compare(file, &uses, &nodes, may_lack);
    match found.iter().any(|it| it.severity == Severity::Error) {
        false => Ok(found),
        true => Err(ApiError::gate(format!(
            "{file}: a redundancy group uses an interface that is not configured as a [[port]] on any node; \
             nothing was changed\n  \
             help: correct the name, or pass `--yes` if you will add the [[port]] later"
        ))
        .with(found)),
    }
}

async fn ask(node: &Arc<Node>) -> Vec<NodePorts> {
    let others = node.others();
    let answers = ask_each(&node.core, &others, question::Ports, &Nothing {}, SOON).await;
    let mut nodes = Vec::new();
    if !node.is_witness() {
        nodes.push(NodePorts::of(node.name(), own_ports(node.clone()).await.map_err(|e| e.to_string())));
    }
    nodes.extend(answers.given.into_iter().map(|(it, ports)| NodePorts::of(it.name.clone(), Ok(ports))));
    nodes.extend(answers.silent.into_iter().map(|it| NodePorts::of(it.node, Err(it.why))));
    nodes
}

/// Returns an error for each `[wireguard]` prefix that overlaps an interface's subnet, because WireGuard
/// routes take precedence over the kernel's routes.
fn behind_ports(file: &str, prefixes: &[(IpNet, (u32, u32))], nodes: &[NodePorts]) -> Vec<Diagnostic> {
    let ports = nodes.iter().flat_map(|it| it.ports.iter().flatten().map(move |port| (&it.node, port)));
    let nets: Vec<_> = ports
        .flat_map(|(node, (port, nets))| nets.iter().map(move |net| (net.trunc(), node, port)))
        .collect();
    let finding = |(prefix, place): &(IpNet, (u32, u32))| {
        let (net, node, port) = nets.iter().find(|(net, ..)| net.contains(prefix) || prefix.contains(net))?;
        let error = Diagnostic::error_at(
            file,
            *place,
            format!("WireGuard prefix {prefix} overlaps subnet {net} on interface `{port}` of node {node}"),
        );
        Some(error.suggest("use a prefix outside the firewall's directly connected subnets".to_owned()))
    };
    prefixes.iter().filter_map(finding).take(DIAGNOSTICS_MAX).collect()
}

/// Compares the groups' interfaces and addresses with those of the nodes. An interface that no node has is an
/// error, unless `may_lack` returns true for it or a node did not respond. All other findings are warnings.
fn compare(
    file: &str,
    uses: &[PortUse],
    nodes: &[NodePorts],
    may_lack: impl Fn(&str) -> bool,
) -> Vec<Diagnostic> {
    let known = || nodes.iter().filter_map(|it| Some((&*it.node, it.ports.as_ref().ok()?)));
    let silent: Vec<&NodePorts> = nodes.iter().filter(|it| it.ports.is_err()).collect();
    let mut found = Vec::new();
    if let (Some(first), false) = (uses.first(), silent.is_empty()) {
        let whys = silent.iter().filter_map(|it| Some(format!("{} ({})", it.node, it.ports.as_ref().err()?)));
        let names = whys.collect::<Vec<_>>().join(", ");
        let message =
            format!("cannot check that the redundancy groups' interfaces exist on these nodes: {names}");
        found.push(warning(file, first.place, message));
    }
    let mut named: Vec<&str> = Vec::new();
    for PortUse { port, address, place } in uses {
        let (with, without): (Vec<_>, Vec<_>) =
            known().partition(|(_, ports)| ports.iter().any(|(name, _)| name == port));
        if !named.contains(&&**port) && !without.is_empty() {
            named.push(port);
            let all = || known().flat_map(|(_, ports)| ports.iter().map(|(name, _)| &**name));
            found.push(if with.is_empty() && silent.is_empty() && !may_lack(port) {
                let error =
                    Diagnostic::error_at(file, *place, format!("no node has a [[port]] named `{port}`"));
                error.suggest(meant(port, all()))
            } else {
                let names: Vec<&str> = without.iter().map(|(node, _)| *node).collect();
                let warning = warning(
                    file,
                    *place,
                    format!("there is no [[port]] named `{port}` on {}", names.join(", ")),
                );
                if with.is_empty() { warning.suggest(meant(port, all())) } else { warning }
            });
        }
        let Some(address) = address else { continue };
        for (node, ports) in known() {
            let says = wrong_there(node, port, *address, ports);
            found.extend(says.map(|says| warning(file, *place, says)));
        }
    }
    found.sort_by_key(|d| (d.line, d.column));
    found
}

/// Returns a hint with the closest interface name, or with all names if none is close.
fn meant<'p>(port: &str, all: impl Iterator<Item = &'p str> + Clone) -> String {
    if let Some(port) = nearest(port, all.clone()) {
        return format!("did you mean `{port}`?");
    }
    let mut all: Vec<&str> = all.collect();
    all.sort_unstable();
    all.dedup();
    format!("available ports: {}", all.join(", "))
}

/// Returns a warning if the virtual `address` is one of the node's own addresses, or is outside the subnets
/// of interface `port` and not IPv6 link-local.
fn wrong_there(node: &str, port: &str, address: IpAddr, ports: &[(String, Vec<IpNet>)]) -> Option<String> {
    if let Some((own, _)) = ports.iter().find(|(_, nets)| nets.iter().any(|net| net.addr() == address)) {
        return Some(format!(
            "node {node} cannot serve virtual address {address}, because that is its own address on \
             interface `{own}`"
        ));
    }
    let (_, nets) = ports.iter().find(|(name, _)| name == port)?;
    let is_there = nets.iter().any(|net| net.contains(&address));
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let there = || match nets.iter().map(ToString::to_string).collect::<Vec<_>>() {
        none if none.is_empty() => "the interface has no address".to_owned(),
        nets => nets.join(", "),
    };
    (!is_there && !is_link_local).then(|| {
        format!(
            "virtual address {address} is not in any subnet of interface `{port}` on node {node} ({}); \
             hosts may be unable to reach the virtual address",
            there()
        )
    })
}

fn warning(file: &str, place: (u32, u32), message: String) -> Diagnostic {
    Diagnostic { severity: Severity::Warning, ..Diagnostic::error_at(file, place, message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str =
        "[[group]]\nid = 1\n[group.addresses]\noutside = \"10.0.1.1\"\ninside = \"10.0.2.1\"\n";

    fn node(name: &str, ports: &[(&str, &str)]) -> NodePorts {
        let ports = ports.iter().map(|(port, net)| (port.to_string(), vec![net.parse().unwrap()]));
        NodePorts { node: name.to_owned(), ports: Ok(ports.collect()) }
    }

    fn said(text: &str, nodes: &[NodePorts]) -> Vec<String> {
        let found = compare("p", &port_uses(text), nodes, |port| port == "soon");
        found.iter().map(|it| it.render(None).trim_end().replace("\n  help:", ";")).collect()
    }

    #[test]
    fn ports_and_addresses_are_compared_with_what_the_nodes_have() {
        // Fails if a mistyped interface name silently disables all virtual addresses, or if an unreachable
        // node causes the policy to be rejected.
        let own = |n: u8| [format!("10.0.1.{n}/24"), format!("10.0.2.{n}/24")];
        let whole = |name, [outside, inside]: [String; 2]| {
            node(name, &[("outside", &*outside), ("inside", &*inside)])
        };
        let pair = || vec![whole("a", own(2)), whole("b", own(3))];
        assert_eq!(said(POLICY, &pair()), [""; 0]);

        let slip = POLICY.replace("outside", "outsde");
        assert_eq!(
            said(&slip, &pair()),
            ["p:4:10: error: no node has a [[port]] named `outsde`; did you mean `outside`?"]
        );
        let meant = POLICY.replace("outside", "soon");
        assert_eq!(
            said(&meant, &pair()),
            ["p:4:8: warning: there is no [[port]] named `soon` on a, b; available ports: inside, outside"]
        );
        let later = POLICY.replace("outside", "dmz");
        assert_eq!(
            said(&later, &pair()),
            ["p:4:7: error: no node has a [[port]] named `dmz`; available ports: inside, outside"]
        );

        let mut silent = pair();
        silent[1].ports = Err("no answer".to_owned());
        assert_eq!(
            said(&slip, &silent),
            [
                "p:4:10: warning: cannot check that the redundancy groups' interfaces exist on these nodes: \
                 b (no answer)",
                "p:4:10: warning: there is no [[port]] named `outsde` on a; did you mean `outside`?"
            ]
        );
        let few = [whole("a", own(2)), node("b", &[("inside", "10.0.2.3/24")])];
        assert_eq!(said(POLICY, &few), ["p:4:11: warning: there is no [[port]] named `outside` on b"]);
    }

    #[test]
    fn an_address_of_a_node_or_of_another_subnet_is_named() {
        // Fails if there is no warning for a virtual address that is outside the interface's subnets or
        // already belongs to a node.
        let nodes = [
            node("a", &[("outside", "10.0.1.1/24"), ("inside", "10.0.2.2/24")]),
            node("b", &[("outside", "10.0.1.3/24"), ("inside", "10.0.3.2/24")]),
        ];
        assert_eq!(
            said(POLICY, &nodes),
            [
                "p:4:11: warning: node a cannot serve virtual address 10.0.1.1, because that is its own \
                 address on interface `outside`",
                "p:5:10: warning: virtual address 10.0.2.1 is not in any subnet of interface `inside` on \
                 node b (10.0.3.2/24); hosts may be unable to reach the virtual address"
            ]
        );
        let link_local = POLICY.replace("10.0.2.1", "fe80::1");
        assert_eq!(said(&link_local, &nodes[1..]), [""; 0]);
    }
}
