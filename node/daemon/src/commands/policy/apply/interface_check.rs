//! Checks a policy against the nodes' interfaces. The interfaces that redundancy groups use must exist and
//! have subnets for the virtual addresses, and WireGuard and NAT64 prefixes must not overlap those subnets.
//!
//! A node that does not have one of a group's interfaces cannot serve all of the group's addresses. A typo in
//! an interface name would have that effect on every node at once.

use super::local_ports;
use crate::commands::error::ApiError;
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::PortList;
use tidegate_api::request::{self, NoParams};
use tidegate_config::PortConfig;
use tidegate_policy::DIAGNOSTICS_PER_SEVERITY_MAX;
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::location::LineStarts;
use tidegate_policy::suggest::closest_name;
use tidegate_rules::{InterfaceReference, NamedLimit, NetworkReferences, PolicyFile, RuleLimit, ZoneRef};

/// A forwarding node and its interfaces.
pub(super) struct NodePorts {
    pub(super) node: String,
    pub(super) own_macs: Vec<String>,
    /// The name and addresses of each interface, or the reason why they could not be fetched.
    port_names_and_addresses: Result<Vec<(String, Vec<IpNet>)>, String>,
}

impl NodePorts {
    fn new(node: String, response: Result<PortList, String>) -> NodePorts {
        let parse_nets = |texts: Vec<String>| texts.iter().filter_map(|net| net.parse().ok()).collect();
        let to_named_ports =
            |list: PortList| list.ports.into_iter().map(|it| (it.name, parse_nets(it.addresses))).collect();
        let own_macs = response.iter().flat_map(|list| &list.ports).filter_map(|it| it.mac.clone()).collect();
        NodePorts { node, own_macs, port_names_and_addresses: response.map(to_named_ports) }
    }
}

/// Checks the interfaces and addresses of the policy's redundancy groups against all nodes, and returns
/// warnings. Checks nothing if no group or uplink uses an interface, and no `[[nat64]]` names a prefix.
///
/// # Errors
/// Fails if all nodes respond and a group uses an interface that none of them has, unless `is_forced` is set
/// (`--yes`: the interface will be added later) or the active policy already uses that interface. Also fails
/// if a directly connected subnet would be routed into a WireGuard tunnel.
pub(super) async fn check_node_interfaces(
    node: &Arc<Node>,
    file: &str,
    policy: &PolicyFile,
    is_forced: bool,
) -> Result<Vec<Diagnostic>, ApiError> {
    let NetworkReferences { interfaces: uses, wireguard_prefixes, nat64_prefixes } =
        &policy.network_references;
    if uses.is_empty() && nat64_prefixes.is_empty() {
        return Ok(Vec::new());
    }
    let nodes = fetch_node_ports(node).await;
    let overlaps = find_wireguard_overlaps(file, wireguard_prefixes, &nodes);
    if !overlaps.is_empty() {
        return Err(ApiError::usage(format!(
            "{file}: a WireGuard prefix overlaps a directly connected subnet and would make that subnet \
             unreachable; nothing was changed"
        ))
        .with_diagnostics(overlaps));
    }
    let active_policy = node.core.policy.active_policy();
    let active_uses =
        active_policy.as_ref().map_or(&[][..], |it| &it.policy_file.network_references.interfaces);
    let may_be_missing = |port: &str| is_forced || active_uses.iter().any(|it| it.interface_name == port);
    let mut diagnostics = check_port_references(file, uses, &nodes, may_be_missing);
    diagnostics.extend(find_nat64_overlaps(file, nat64_prefixes, &nodes));
    match diagnostics.iter().any(|it| it.severity == Severity::Error) {
        false => Ok(diagnostics),
        true => Err(ApiError::refused(format!(
            "{file}: the policy uses an interface that is not configured as a [[port]] on any node; \
             nothing was changed\n  \
             help: correct the name, or pass `--yes` if you will add the [[port]] later"
        ))
        .with_diagnostics(diagnostics)),
    }
}

/// Returns a warning for each balanced interface that has a default route on this node.
pub(super) fn check_balanced_uplinks(node: &Node, file: &str, policy: &PolicyFile) -> Vec<Diagnostic> {
    let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    let balanced =
        routes.ports().filter(|port| policy.groups.iter().any(|it| it.balanced_ports.contains(&port.name)));
    let warnings = balanced.filter(|port| routes.has_uplink_on(port.id)).filter_map(|port| {
        let reference =
            policy.network_references.interfaces.iter().find(|it| *it.interface_name == *port.name)?;
        let message: String = format!(
            "`balance` gains little on the uplink `{}`, because a router counts as one host",
            port.name
        );
        let diagnostic = Diagnostic::error_at(file, reference.line_and_column, message);
        Some(Diagnostic {
            severity: Severity::Warning,
            ..diagnostic.with_suggestion("balance only the LANs".to_owned())
        })
    });
    warnings.collect()
}

/// Returns a warning for each zone whose hosts take their addresses from an advertised /64, and share one rate.
pub(super) fn check_shared_rates(
    ports: &[PortConfig],
    file: &str,
    text: &str,
    policy: &PolicyFile,
) -> Vec<Diagnostic> {
    let advertised =
        policy.groups.iter().filter(|it| it.sends_router_adverts).flat_map(|it| &it.virtual_addresses);
    let has_adverts = |port: &PortConfig| {
        advertised.clone().any(|(name, address)| **name == port.name && address.is_ipv6())
    };
    let of_zones = policy.zones.iter().filter_map(|zone| Some((zone, zone.limit?)));
    let of_rules = policy.rules.iter().filter_map(|rule| match (rule.from, rule.limit) {
        (ZoneRef::Zone(zone), RuleLimit::Named(limit)) => Some((&policy.zones[usize::from(zone)], limit)),
        _ => None,
    });
    let uses: BTreeMap<(&str, u8), &NamedLimit> = of_zones
        .chain(of_rules)
        .map(|(zone, limit)| ((&*zone.name, limit.0), &policy.named_limits[usize::from(limit.0)]))
        .collect();
    let warnings = uses.into_iter().filter_map(|((zone, _), limit)| {
        let is_shared: bool = limit.bandwidth_per_source.is_limited()
            && limit.ipv6_prefix_len <= 64
            && ports.iter().any(|port| port.zone == zone && has_adverts(port));
        is_shared.then(|| {
            let message: String = format!(
                "all IPv6 hosts of a network in zone `{zone}` share one `bandwidth_per_source` of the limit `{}`",
                limit.name
            );
            warning_at(file, LineStarts::new(text).line_and_column(limit.text_offset), message)
                .with_suggestion("remove `ipv6_prefix`, so that each address has its own rate".to_owned())
        })
    });
    warnings.collect()
}

pub(super) async fn fetch_node_ports(node: &Arc<Node>) -> Vec<NodePorts> {
    let others = node.other_forwarding_nodes();
    let responses =
        request_from_members(&node.core, &others, request::Ports, &NoParams {}, CHEAP_MEMBER_REQUEST_TIMEOUT)
            .await;
    let mut nodes = Vec::new();
    if !node.is_witness() {
        nodes.push(NodePorts::new(node.name(), local_ports(node.clone()).await.map_err(|e| e.to_string())));
    }
    nodes.extend(
        responses.responses.into_iter().map(|(it, ports)| NodePorts::new(it.name.clone(), Ok(ports))),
    );
    nodes.extend(responses.unanswered_nodes.into_iter().map(|it| NodePorts::new(it.node, Err(it.reason))));
    nodes
}

/// Returns an error for each `[wireguard]` prefix that overlaps an interface's subnet, because WireGuard
/// routes take precedence over the kernel's routes.
fn find_wireguard_overlaps(
    file: &str,
    prefixes: &[(IpNet, (u32, u32))],
    nodes: &[NodePorts],
) -> Vec<Diagnostic> {
    let suggestion = "use a prefix outside the firewall's directly connected subnets";
    let to_error = |(location, overlap): (_, String)| {
        Diagnostic::error_at(file, location, format!("WireGuard {overlap}"))
            .with_suggestion(suggestion.to_owned())
    };
    describe_overlaps(prefixes, nodes).map(to_error).collect()
}

/// Returns a warning for each NAT64 prefix in an interface's subnet, whose hosts would never send to it through a router.
fn find_nat64_overlaps(file: &str, prefixes: &[(IpNet, (u32, u32))], nodes: &[NodePorts]) -> Vec<Diagnostic> {
    let to_warning = |(location, overlap): (_, String)| {
        warning_at(file, location, format!("NAT64 {overlap}, so the hosts there cannot use it"))
            .with_suggestion("take the prefix from a /64 that no network uses".to_owned())
    };
    describe_overlaps(prefixes, nodes).map(to_warning).collect()
}

/// Describes each prefix that overlaps an interface's subnet, and returns its line and column too.
fn describe_overlaps(
    prefixes: &[(IpNet, (u32, u32))],
    nodes: &[NodePorts],
) -> impl Iterator<Item = ((u32, u32), String)> {
    let ports = nodes
        .iter()
        .flat_map(|it| it.port_names_and_addresses.iter().flatten().map(move |port| (&it.node, port)));
    let nets: Vec<_> = ports
        .flat_map(|(node, (port, nets))| nets.iter().map(move |net| (net.trunc(), node, port)))
        .collect();
    let describe = move |(prefix, location): &(IpNet, (u32, u32))| {
        let (net, node, port) = nets.iter().find(|(net, ..)| net.contains(prefix) || prefix.contains(net))?;
        Some((
            *location,
            format!("prefix {prefix} overlaps subnet {net} on interface `{port}` of node {node}"),
        ))
    };
    prefixes.iter().filter_map(describe).take(DIAGNOSTICS_PER_SEVERITY_MAX)
}

/// Compares the groups' interfaces and addresses with those of the nodes. An interface that no node has is an
/// error, unless `may_be_missing` returns true for it or a node did not respond. All other findings are warnings.
fn check_port_references(
    file: &str,
    uses: &[InterfaceReference],
    nodes: &[NodePorts],
    may_be_missing: impl Fn(&str) -> bool,
) -> Vec<Diagnostic> {
    let responding_nodes =
        || nodes.iter().filter_map(|it| Some((&*it.node, it.port_names_and_addresses.as_ref().ok()?)));
    let unanswered: Vec<&NodePorts> =
        nodes.iter().filter(|it| it.port_names_and_addresses.is_err()).collect();
    let mut diagnostics = Vec::new();
    if let (Some(first), false) = (uses.first(), unanswered.is_empty()) {
        let reasons = unanswered
            .iter()
            .filter_map(|it| Some(format!("{} ({})", it.node, it.port_names_and_addresses.as_ref().err()?)));
        let names = reasons.collect::<Vec<_>>().join(", ");
        let message = format!("cannot check that the policy's interfaces exist on these nodes: {names}");
        diagnostics.push(warning_at(file, first.line_and_column, message));
    }
    let mut reported: Vec<&str> = Vec::new();
    for InterfaceReference { interface_name, virtual_address, line_and_column } in uses {
        let (nodes_with_port, nodes_without_port): (Vec<_>, Vec<_>) =
            responding_nodes().partition(|(_, ports)| ports.iter().any(|(name, _)| name == interface_name));
        if !reported.contains(&&**interface_name) && !nodes_without_port.is_empty() {
            reported.push(interface_name);
            let port_names =
                || responding_nodes().flat_map(|(_, ports)| ports.iter().map(|(name, _)| &**name));
            diagnostics.push(
                if nodes_with_port.is_empty() && unanswered.is_empty() && !may_be_missing(interface_name) {
                    let error = Diagnostic::error_at(
                        file,
                        *line_and_column,
                        format!("no node has a [[port]] named `{interface_name}`"),
                    );
                    error.with_suggestion(suggest_port_name(interface_name, port_names()))
                } else {
                    let names: Vec<&str> = nodes_without_port.iter().map(|(node, _)| *node).collect();
                    let warning = warning_at(
                        file,
                        *line_and_column,
                        format!("there is no [[port]] named `{interface_name}` on {}", names.join(", ")),
                    );
                    if nodes_with_port.is_empty() {
                        warning.with_suggestion(suggest_port_name(interface_name, port_names()))
                    } else {
                        warning
                    }
                },
            );
        }
        let Some(address) = virtual_address else { continue };
        for (node, ports) in responding_nodes() {
            let message = check_virtual_address(node, interface_name, *address, ports);
            diagnostics.extend(message.map(|message| warning_at(file, *line_and_column, message)));
        }
    }
    diagnostics.sort_by_key(|d| (d.line, d.column));
    diagnostics
}

/// Returns a hint with the closest interface name, or with all names if none is close.
fn suggest_port_name<'p>(port: &str, port_names: impl Iterator<Item = &'p str> + Clone) -> String {
    if let Some(port) = closest_name(port, port_names.clone()) {
        return format!("did you mean `{port}`?");
    }
    let mut port_names: Vec<&str> = port_names.collect();
    port_names.sort_unstable();
    port_names.dedup();
    format!("available ports: {}", port_names.join(", "))
}

/// Returns a warning if the virtual `address` is one of the node's own addresses, or is outside the subnets
/// of interface `port` and not IPv6 link-local.
fn check_virtual_address(
    node: &str,
    port: &str,
    address: IpAddr,
    ports: &[(String, Vec<IpNet>)],
) -> Option<String> {
    if let Some((local_port, _)) = ports.iter().find(|(_, nets)| nets.iter().any(|net| net.addr() == address))
    {
        return Some(format!(
            "node {node} cannot serve virtual address {address}, because that is its own address on \
             interface `{local_port}`"
        ));
    }
    let (_, nets) = ports.iter().find(|(name, _)| name == port)?;
    let is_in_subnet = nets.iter().any(|net| net.contains(&address));
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let describe_subnets = || match nets.iter().map(ToString::to_string).collect::<Vec<_>>() {
        none if none.is_empty() => "the interface has no address".to_owned(),
        nets => nets.join(", "),
    };
    (!is_in_subnet && !is_link_local).then(|| {
        format!(
            "virtual address {address} is not in any subnet of interface `{port}` on node {node} ({}); \
             hosts may be unable to reach the virtual address",
            describe_subnets()
        )
    })
}

pub(super) fn warning_at(file: &str, location: (u32, u32), message: String) -> Diagnostic {
    Diagnostic { severity: Severity::Warning, ..Diagnostic::error_at(file, location, message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP_POLICY: &str =
        "[[group]]\nid = 1\n[group.addresses]\noutside = \"10.0.1.1\"\ninside = \"10.0.2.1\"\n";

    fn node_with_ports(name: &str, ports: &[(&str, &str)]) -> NodePorts {
        let ports = ports.iter().map(|(port, net)| (port.to_string(), vec![net.parse().unwrap()]));
        NodePorts {
            node: name.to_owned(),
            own_macs: Vec::new(),
            port_names_and_addresses: Ok(ports.collect()),
        }
    }

    fn rendered_diagnostics(text: &str, nodes: &[NodePorts]) -> Vec<String> {
        let references = tidegate_policy::check(text, "p").parsed_policy.unwrap().network_references;
        let diagnostics = check_port_references("p", &references.interfaces, nodes, |port| port == "soon");
        diagnostics.iter().map(|it| it.render(None).trim_end().replace("\n  help:", ";")).collect()
    }

    #[test]
    fn rate_for_a_whole_advertised_prefix_draws_a_warning() {
        let config = "[[port]]\nname = 'lan'\nzone = 'guests'\ninterface = 'eth0'\n\
            [[port]]\nname = 'wan'\nzone = 'outside'\ninterface = 'eth1'\n";
        let ports =
            tidegate_config::parse("/n.toml".as_ref(), format!("policy = 'p'\n{config}")).unwrap().ports;
        let count = |zone: &str, prefix_len: u8| {
            let text = format!(
                "zone = [{{ name = '{zone}', services = [], limit = 'l' }}]\n\
                 limit = [{{ name = 'l', ipv6_prefix = {prefix_len}, bandwidth_per_source.upload = '1M' }}]\n\
                 group = [{{ id = 1, advertise = true, addresses = {{ lan = 'fe80::1', wan = '10.0.0.1' }} }}]\n"
            );
            let report = tidegate_policy::check(&text, "p");
            let policy = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
            check_shared_rates(&ports, "p", &text, &policy).len()
        };
        assert_eq!([count("guests", 64), count("guests", 128), count("outside", 64)], [1, 0, 0]);
    }

    #[test]
    fn missing_interfaces_are_reported_per_node() {
        // Fails if a mistyped interface name silently disables all virtual addresses, or if an unreachable
        // node causes the policy to be rejected.
        let local_addresses = |n: u8| [format!("10.0.1.{n}/24"), format!("10.0.2.{n}/24")];
        let complete_node = |name, [outside, inside]: [String; 2]| {
            node_with_ports(name, &[("outside", &*outside), ("inside", &*inside)])
        };
        let pair = || vec![complete_node("a", local_addresses(2)), complete_node("b", local_addresses(3))];
        assert_eq!(rendered_diagnostics(GROUP_POLICY, &pair()), [""; 0]);

        let typo = GROUP_POLICY.replace("outside", "outsde");
        assert_eq!(
            rendered_diagnostics(&typo, &pair()),
            ["p:4:10: error: no node has a [[port]] named `outsde`; did you mean `outside`?"]
        );
        let planned = GROUP_POLICY.replace("outside", "soon");
        assert_eq!(
            rendered_diagnostics(&planned, &pair()),
            ["p:4:8: warning: there is no [[port]] named `soon` on a, b; available ports: inside, outside"]
        );
        let unknown_port = GROUP_POLICY.replace("outside", "dmz");
        assert_eq!(
            rendered_diagnostics(&unknown_port, &pair()),
            ["p:4:7: error: no node has a [[port]] named `dmz`; available ports: inside, outside"]
        );

        let mut unanswered = pair();
        unanswered[1].port_names_and_addresses = Err("no answer".to_owned());
        assert_eq!(
            rendered_diagnostics(&typo, &unanswered),
            [
                "p:4:10: warning: cannot check that the policy's interfaces exist on these nodes: \
                 b (no answer)",
                "p:4:10: warning: there is no [[port]] named `outsde` on a; did you mean `outside`?"
            ]
        );
        let one_port_missing =
            [complete_node("a", local_addresses(2)), node_with_ports("b", &[("inside", "10.0.2.3/24")])];
        assert_eq!(
            rendered_diagnostics(GROUP_POLICY, &one_port_missing),
            ["p:4:11: warning: there is no [[port]] named `outside` on b"]
        );
    }

    // Fails if a prefix that the hosts take for their own network is accepted silently.
    #[test]
    fn nat64_prefix_in_a_subnet_warns() {
        let warnings = |prefix: &str| -> Vec<String> {
            let text = format!(
                "zone = [{{ name = 'a', services = [] }}]\n[[nat64]]\nname = 'n'\nfrom = 'a'\naddress = 'interface'\nprefix = '{prefix}'"
            );
            let references = tidegate_policy::check(&text, "p").parsed_policy.unwrap().network_references;
            let nodes = [node_with_ports("a", &[("inside", "2001:db8:3::11/64")])];
            find_nat64_overlaps("p", &references.nat64_prefixes, &nodes)
                .iter()
                .map(|it| it.render(None))
                .collect()
        };
        assert_eq!(warnings("2001:db8:64::/96"), [""; 0]);
        let expected = "p:6:10: warning: NAT64 prefix 2001:db8:3::64:0:0/96 overlaps subnet 2001:db8:3::/64";
        assert!(warnings("2001:db8:3:0:0:64::/96")[0].starts_with(expected));
    }

    #[test]
    fn local_or_off_subnet_virtual_address_warns() {
        // Fails if there is no warning for a virtual address that is outside the interface's subnets or
        // already belongs to a node.
        let nodes = [
            node_with_ports("a", &[("outside", "10.0.1.1/24"), ("inside", "10.0.2.2/24")]),
            node_with_ports("b", &[("outside", "10.0.1.3/24"), ("inside", "10.0.3.2/24")]),
        ];
        assert_eq!(
            rendered_diagnostics(GROUP_POLICY, &nodes),
            [
                "p:4:11: warning: node a cannot serve virtual address 10.0.1.1, because that is its own \
                 address on interface `outside`",
                "p:5:10: warning: virtual address 10.0.2.1 is not in any subnet of interface `inside` on \
                 node b (10.0.3.2/24); hosts may be unable to reach the virtual address"
            ]
        );
        let link_local = GROUP_POLICY.replace("10.0.2.1", "fe80::1");
        assert_eq!(rendered_diagnostics(&link_local, &nodes[1..]), [""; 0]);
    }
}
