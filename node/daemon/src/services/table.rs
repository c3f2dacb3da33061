//! Generates the nftables tables that enforce the zones' `services` and keep the kernel from forwarding.

use ipnet::IpNet;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_config::{NFT_INTERFACE_SET, NFT_RELEASED_SET, is_valid_nft_interface_name};
use tidegate_rules::addr::{ICMP_ECHO_PSEUDO_PORT, proto};
use tidegate_rules::{ApplicationTerm, NodePorts, Policy, PortRange, ServiceList, ServicePorts};
use tidegate_tunnels::NODE_DEVICE_NAME;

/// The persistent table, which remains while the daemon is stopped.
pub(super) const PERSISTENT_NFT_TABLE_NAME: &str = "tidegate";
/// The owned table, which exists only while the daemon runs.
pub(super) const PROCESS_OWNED_TABLE: &str = "tidegate_running";

/// The owned table gives packets this priority while a policy awaits confirmation. The persistent table, which then has
/// the confirmed lists, leaves such packets to the owned one. A mark could collide with the operator's own.
const TRIAL_PRIORITY: &str = "\"7400:1\"";

/// Rules that apply in every zone. They accept replies to the node's own connections, and IGMP, MLD,
/// neighbour discovery and DHCP replies. A connection that predates the table is recognised by its socket.
const COMMON_ACCEPT_RULES: &str = "  ct state established,related accept
  tcp flags & syn == 0 socket wildcard 0 accept
  ip protocol igmp accept
  icmpv6 type { mld-listener-query, mld-listener-report, mld-listener-done, mld2-listener-report } accept
  icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept
  udp sport 67 udp dport 68 accept
  udp sport 547 udp dport 546 accept
  ip6 daddr fe80::/10 udp dport 546 accept
";

/// Matches the packets of one interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum InterfaceMatch {
    Name(String),
    /// For an interface whose name nftables cannot express.
    Index(u32),
}

impl InterfaceMatch {
    pub(super) fn new(name: &str, ifindex: u32) -> InterfaceMatch {
        InterfaceMatch::by_name(name).unwrap_or(InterfaceMatch::Index(ifindex))
    }

    pub(super) fn by_name(name: &str) -> Option<InterfaceMatch> {
        is_valid_nft_interface_name(name).then(|| InterfaceMatch::Name(name.to_owned()))
    }

    fn quoted_name(&self) -> Option<String> {
        if let InterfaceMatch::Name(name) = self { Some(format!("\"{name}\"")) } else { None }
    }
}

impl Display for InterfaceMatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            InterfaceMatch::Name(name) => write!(f, "iifname \"{name}\""),
            InterfaceMatch::Index(ifindex) => write!(f, "iif {ifindex}"),
        }
    }
}

/// What the tables need to know about one `[[port]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PortRules {
    pub(super) zone: String,
    pub(super) interfaces: Vec<InterfaceMatch>,
    /// The bridges and bonds that these interfaces have joined, on which their packets now arrive.
    pub(super) masters: Vec<InterfaceMatch>,
    pub(super) services: Arc<ServiceList>,
    pub(super) accepts_advertisements: bool,
}

/// The node-specific inputs of the tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct NftTableInputs {
    pub(super) ports: Vec<PortRules>,
    /// Addresses of the other members.
    pub(super) member_addresses: BTreeSet<IpAddr>,
    /// True while a new member has not received the list of members, whose traffic it must nevertheless accept.
    pub(super) is_joining: bool,
    pub(super) node_ports: NodePorts,
    /// The last confirmed list of each port, while a policy that changes one of them awaits confirmation.
    pub(super) lists_before_trial: Option<Vec<Arc<ServiceList>>>,
    /// Prefixes that are blocked in both directions on all interfaces.
    pub(super) blocked_prefixes: Vec<IpNet>,
    pub(super) translations: super::virtual_services::Translations,
}

impl NftTableInputs {
    /// Returns the inputs of the persistent table during a trial, which nothing rolls back once the daemon has ended.
    pub(super) fn before_trial(&self) -> Option<NftTableInputs> {
        let ports = self.ports.iter().zip(self.lists_before_trial.clone()?);
        let ports = ports.map(|(port, services)| PortRules { services, ..port.clone() }).collect();
        Some(NftTableInputs { ports, ..self.clone() })
    }

    /// Returns the masters of a port that are not ports themselves.
    fn foreign_masters<'a>(&'a self, port: &'a PortRules) -> impl Iterator<Item = &'a InterfaceMatch> {
        port.masters.iter().filter(|master| self.ports.iter().all(|it| !it.interfaces.contains(master)))
    }
}

/// Returns a script that replaces [`PERSISTENT_NFT_TABLE_NAME`] with these rules.
pub(super) fn persistent_nft_table_script(rules: &str) -> String {
    delete_table_script(PERSISTENT_NFT_TABLE_NAME)
        + &format!("table inet {PERSISTENT_NFT_TABLE_NAME} {{\n{rules}}}\n")
}

/// Returns a script that replaces [`PROCESS_OWNED_TABLE`]. The process that runs the script owns the table.
pub(super) fn replace_process_owned_table_script(rules: &str) -> String {
    delete_table_script(PROCESS_OWNED_TABLE)
        + &format!("table inet {PROCESS_OWNED_TABLE} {{\n flags owner\n{rules}}}\n")
}

/// Returns a script that deletes the table and succeeds even if it does not exist.
fn delete_table_script(name: &str) -> String {
    format!("table inet {name}\ndelete table inet {name}\n")
}

/// The part of a table that does not depend on how interfaces are matched.
pub(super) struct ZoneChains {
    /// The counter and the chains, in `nft` syntax.
    pub(super) text: String,
    /// The chain of each port, or `None` for a port that permits everything.
    pub(super) chain_by_port: Vec<Option<String>>,
}

/// Builds the chains that enforce the ports' lists. Ports with the same zone and list share a chain.
pub(super) fn build_zone_chains(inputs: &NftTableInputs) -> ZoneChains {
    let mut text = format!(" counter refused {{ }}\n chain always {{\n{COMMON_ACCEPT_RULES}");
    let cluster_ports: String = format_nft_set(&inputs.node_ports.cluster_udp_ports);
    let members = inputs.member_addresses.iter().map(|address| IpNet::from(*address)).collect();
    for source in source_match_expressions(members) {
        text.push_str(&format!("  {source} udp dport {cluster_ports} accept\n"));
    }
    if inputs.lists_before_trial.is_some() {
        text.push_str(&format!("  meta priority {TRIAL_PRIORITY} accept\n"));
    }
    if inputs.is_joining {
        text.push_str(&format!("  udp dport {cluster_ports} accept\n"));
    }
    text.push_str(" }\n");
    let (mut chain_by_port, mut masters) = (Vec::new(), String::new());
    for (i, port) in inputs.ports.iter().enumerate() {
        if port.services.permits_everything() {
            chain_by_port.push(None);
            continue;
        }
        let first =
            inputs.ports.iter().position(|it| (&it.zone, &it.services) == (&port.zone, &port.services));
        let chain = format!("zone_{}", first.unwrap_or(i));
        if first == Some(i) {
            text.push_str(&build_zone_chain(&chain, port, &inputs.node_ports));
        }
        // Each gets a base chain of its own, so that a bridge of several ports permits only what all of them do.
        for (number, master) in inputs.foreign_masters(port).enumerate() {
            masters += &format!(
                "{}  {master} goto {chain}\n }}\n",
                input_chain_header(&format!("master_{i}_{number}"))
            );
        }
        chain_by_port.push(Some(chain));
    }
    ZoneChains { text: text + &masters, chain_by_port }
}

fn build_zone_chain(chain: &str, port: &PortRules, node_ports: &NodePorts) -> String {
    let (mut text, mut rules) = (String::new(), String::new());
    for (number, service) in port.services.0.iter().enumerate() {
        let accept: String = service_match_expressions(node_ports, &service.ports)
            .iter()
            .map(|service_match| format!("  {service_match}accept\n"))
            .collect();
        let Some(prefixes) = &service.sources else {
            rules.push_str(&accept);
            continue;
        };
        text.push_str(&format!(" chain {chain}_{number} {{\n{accept} }}\n"));
        for source in source_match_expressions(prefixes.clone()) {
            rules.push_str(&format!("  {source} jump {chain}_{number}\n"));
        }
    }
    text + &format!(
        " chain {chain} {{\n  jump always\n{rules}  iifname @{NFT_RELEASED_SET} accept\n  \
         meta pkttype host limit rate 5/second log prefix \"tidegate refused, zone {}: \"\n  \
         counter name refused drop\n }}\n",
        port.zone
    )
}

/// Returns the owned table's chain that suspends the confirmed lists. See [`TRIAL_PRIORITY`].
pub(super) fn build_trial_chain() -> String {
    format!(
        " chain trial {{\n  type filter hook input priority filter - 1; policy accept;\n  \
         meta priority set {TRIAL_PRIORITY}\n }}\n"
    )
}

/// Returns the start of a chain that sees all packets to the node.
pub(super) fn input_chain_header(name: &str) -> String {
    format!(" chain {name} {{\n  type filter hook input priority filter; policy accept;\n")
}

/// Returns the chains that every node has. They do not make the kernel track connections.
pub(super) fn build_stateless_chains(inputs: &NftTableInputs) -> String {
    build_forward_chain(inputs) + &build_advertisement_chains(inputs)
}

/// Returns the chain that drops whatever the kernel would forward to or from a firewall interface or a tunnel.
///
/// With `br_netfilter`, bridged frames pass this hook too, with the bridge as their input and output interface.
fn build_forward_chain(inputs: &NftTableInputs) -> String {
    let interfaces = || inputs.ports.iter().flat_map(|port| &port.interfaces);
    let names: BTreeSet<String> = interfaces()
        .filter_map(InterfaceMatch::quoted_name)
        .chain([format!("\"{NODE_DEVICE_NAME}\"")])
        .collect();
    let by_index = interfaces().filter_map(|it| match it {
        InterfaceMatch::Index(ifindex) => {
            Some(format!("  iif {ifindex} counter drop\n  oif {ifindex} counter drop\n"))
        }
        InterfaceMatch::Name(_) => None,
    });
    format!(
        " set {NFT_INTERFACE_SET} {{\n  type ifname\n  elements = {}\n }}\n \
         chain forward {{\n  type filter hook forward priority filter; policy accept;\n  \
         meta iifkind \"bridge\" iifname . oifname {} accept\n  \
         iifname @{NFT_INTERFACE_SET} counter drop\n  oifname @{NFT_INTERFACE_SET} counter drop\n{} }}\n",
        format_nft_set(&names),
        format_nft_set(names.iter().map(|name| format!("{name} . {name}"))),
        by_index.collect::<String>()
    )
}

/// Returns the chains that drop router advertisements and redirects. Network managers read them from raw sockets,
/// whatever the kernel's settings say.
fn build_advertisement_chains(inputs: &NftTableInputs) -> String {
    let ports = inputs.ports.iter().filter(|port| !port.accepts_advertisements);
    let interfaces = ports.flat_map(|port| port.interfaces.iter().chain(inputs.foreign_masters(port)));
    let rules: String = interfaces.map(|interface| format!("  {interface} counter drop\n")).collect();
    format!(
        " set {NFT_RELEASED_SET} {{\n  type ifname\n }}\n \
         chain advertisements {{\n  iifname @{NFT_RELEASED_SET} accept\n{rules} }}\n\
         {}  icmpv6 type {{ nd-router-advert, nd-redirect }} goto advertisements\n }}\n",
        input_chain_header("route_guard")
    )
}

/// Returns a chain that keeps the kernel from resetting translated connections while a port has no program, or `None`
/// if NAT does not use the node's addresses. It drops only what `may_belong_to_nat` in classify.h gives to the workers.
pub(super) fn build_nat_guard_chain(policy: &Policy, inputs: &NftTableInputs) -> Option<String> {
    let nat = policy.nat_rules()?;
    let has_nat = |zone: &str| {
        policy.zones().iter().any(|it| &*it.name == zone && nat.shares_local_addresses_in(Some(it.id)))
    };
    let interfaces = inputs.ports.iter().filter(|port| has_nat(&port.zone)).flat_map(|port| &port.interfaces);
    let names: BTreeSet<String> = interfaces.filter_map(InterfaceMatch::quoted_name).collect();
    // With `br_netfilter`, the prerouting hook would run before the TC program.
    // The comparison of `transparent` holds for any socket, including that of an unfinished handshake.
    (!names.is_empty()).then(|| {
        format!(
            " chain nat_guard {{\n  type filter hook input priority raw; policy accept;\n  \
             iifname != {} accept\n  udp dport 68 accept\n  socket transparent <= 1 accept\n  \
             iifname @{NFT_INTERFACE_SET} ip protocol {{ tcp, udp }} meta pkttype host drop\n }}\n",
            format_nft_set(&names)
        )
    })
}

/// Returns the chains for the node's own traffic, or `None` if all ports permit everything and nothing
/// is blocked. These chains make the kernel track connections.
pub(super) fn build_host_chains(inputs: &NftTableInputs) -> Option<String> {
    let ZoneChains { mut text, chain_by_port } = build_zone_chains(inputs);
    if chain_by_port.iter().all(Option::is_none) && inputs.blocked_prefixes.is_empty() {
        return None;
    }
    text.push_str(&input_chain_header("input"));
    text.push_str(&blocked_prefix_rules(inputs, "iif", "saddr"));
    for (port, chain) in inputs.ports.iter().zip(&chain_by_port) {
        let Some(chain) = chain else { continue };
        text.extend(port.interfaces.iter().map(|interface| format!("  {interface} goto {chain}\n")));
    }
    text.push_str(" }\n");
    if !inputs.blocked_prefixes.is_empty() {
        let rules = blocked_prefix_rules(inputs, "oif", "daddr");
        text.push_str(&format!(
            " chain output {{\n  type filter hook output priority filter; policy accept;\n{rules} }}\n"
        ));
    }
    Some(text)
}

/// Returns rules that drop packets with a blocked address in `field` (`saddr` or `daddr`). Loopback traffic
/// is exempt, as are cluster members, which may have joined after the block was added.
fn blocked_prefix_rules(inputs: &NftTableInputs, interface: &str, field: &str) -> String {
    let rule = |(family, prefixes): (&str, Vec<IpNet>)| {
        let members: Vec<_> =
            inputs.member_addresses.iter().filter(|ip| prefixes.iter().any(|it| it.contains(*ip))).collect();
        let exemption = if members.is_empty() {
            String::new()
        } else {
            format!("{family} {field} != {} ", format_nft_set(members))
        };
        format!(
            "  {interface} != \"lo\" {exemption}{family} {field} {} counter name refused drop\n",
            format_nft_set(prefixes)
        )
    };
    aggregate_by_family(&inputs.blocked_prefixes).map(rule).collect()
}

/// Splits the prefixes by address family, omitting empty families. Aggregates them, because an nftables set
/// rejects overlapping prefixes.
pub(super) fn aggregate_by_family(prefixes: &[IpNet]) -> impl Iterator<Item = (&'static str, Vec<IpNet>)> {
    let (v4, v6): (Vec<IpNet>, Vec<IpNet>) =
        IpNet::aggregate(&prefixes.to_vec()).into_iter().partition(|prefix| prefix.addr().is_ipv4());
    [("ip", v4), ("ip6", v6)].into_iter().filter(|(_, prefixes)| !prefixes.is_empty())
}

pub(super) fn format_nft_set<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("{{ {} }}", items.join(", "))
}

/// Returns one source address match per address family.
fn source_match_expressions(prefixes: Vec<IpNet>) -> Vec<String> {
    aggregate_by_family(&prefixes)
        .map(|(family, prefixes)| format!("{family} saddr {}", format_nft_set(prefixes)))
        .collect()
}

/// Returns the matches for packets to a service. An empty string matches all packets.
fn service_match_expressions(node_ports: &NodePorts, ports: &ServicePorts) -> Vec<String> {
    match ports {
        ServicePorts::Any => vec![String::new()],
        ServicePorts::Cluster => {
            vec![format!("udp dport {} ", format_nft_set(&node_ports.cluster_udp_ports))]
        }
        ServicePorts::Metrics => {
            node_ports.metrics_port.iter().map(|port| format!("tcp dport {port} ")).collect()
        }
        ServicePorts::Terms(terms) => terms.iter().map(term_match_expression).collect(),
    }
}

/// Converts an application term to an `nft` match.
fn term_match_expression(term: &ApplicationTerm) -> String {
    let ApplicationTerm { protocol, source_ports, destination_ports } = term;
    let port_match = |keyword: &str, field: &str, range: &PortRange| match *range {
        PortRange::ALL => String::new(),
        range => format!("{keyword} {field} {range} "),
    };
    let icmp_match = |keyword: &str, echo_type: u16| match *destination_ports {
        PortRange::ALL => String::new(),
        PortRange { first: ICMP_ECHO_PSEUDO_PORT, .. } => format!("{keyword} type {echo_type} "),
        // The pseudo-port of an ICMP query has the ICMP type in its low byte.
        PortRange { first, .. } => format!("{keyword} type {} ", first & 0xff),
    };
    let transport_match = |keyword: &str| {
        port_match(keyword, "sport", source_ports) + &port_match(keyword, "dport", destination_ports)
    };
    let text = match *protocol {
        proto::ICMP => icmp_match("icmp", 8),
        proto::ICMPV6 => icmp_match("icmpv6", 128),
        proto::TCP => transport_match("tcp"),
        proto::UDP => transport_match("udp"),
        proto::SCTP => transport_match("sctp"),
        _ => String::new(),
    };
    if text.is_empty() { format!("meta l4proto {protocol} ") } else { text }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::services) fn port(interface: &str, services: &str) -> PortRules {
        let policy = format!(
            "[[zone]]\nname = 'z'\nservices = {services}\n\
             [[address_set]]\nname = 'admins'\nprefixes = ['10.0.0.0/24', '10.0.1.0/24', '2001:db8::/32']\n"
        );
        let file = tidegate_policy::check(&policy, "p").parsed_policy.unwrap();
        let services = ServiceList::resolve(&file, file.zones[0].permitted_host_services.as_ref().unwrap());
        PortRules {
            zone: "wan".to_owned(),
            interfaces: vec![InterfaceMatch::new(interface, 7)],
            masters: Vec::new(),
            services: Arc::new(services),
            accepts_advertisements: false,
        }
    }

    pub(in crate::services) fn inputs(ports: Vec<PortRules>) -> NftTableInputs {
        NftTableInputs {
            ports,
            member_addresses: ["10.9.0.2".parse().unwrap()].into(),
            node_ports: NodePorts { cluster_udp_ports: [7400, 7401].into(), metrics_port: Some(9477) },
            ..NftTableInputs::default()
        }
    }

    fn rules_for_services(services: &str) -> Option<String> {
        build_host_chains(&inputs(vec![port("eth1.5", services), port("eth0", "['any']")]))
    }

    /// Fails if `["any"]` turns on connection tracking, or if a restricted `any` is mistaken for it.
    #[test]
    fn unrestricted_ports_need_no_chains() {
        assert_eq!(rules_for_services("['ssh', 'any']"), None);
        assert!(rules_for_services("[{ service = 'any', source = 'admins' }]").is_some());
    }

    #[test]
    fn new_port_has_ssh_ping_and_cluster() {
        assert_eq!(*port("eth0", "['ssh', 'ping', 'cluster']").services, ServiceList::for_new_port());
    }

    /// Fails if a name can end a string in the script, or match other interfaces.
    #[test]
    fn unsafe_names_are_matched_by_index() {
        for name in ["odd\"b", "odd*", "odd\x1b"] {
            let inputs = inputs(vec![port(name, "[]")]);
            let text = build_stateless_chains(&inputs) + &build_host_chains(&inputs).unwrap();
            assert!(text.contains("iif 7 goto zone_0") && !text.contains("odd"), "{text}");
        }
    }

    #[test]
    fn bridge_gets_the_list_unless_it_is_a_port() {
        let member = PortRules { masters: vec![InterfaceMatch::new("br0", 9)], ..port("eth0", "[]") };
        let closes_bridge =
            |ports| build_host_chains(&inputs(ports)).unwrap().contains("\"br0\" goto zone_0");
        assert!(closes_bridge(vec![member.clone()]));
        assert!(!closes_bridge(vec![member, port("br0", "['ssh']")]));
    }

    /// Fails if a service permits more or less than it specifies.
    #[test]
    fn services_permit_only_listed_ports_and_sources() {
        for (services, rules) in [
            ("[]", &[][..]),
            ("[\"ssh\"]", &["tcp dport 22"]),
            ("[\"ping\"]", &["icmp type 8", "icmpv6 type 128"]),
            ("[\"icmp-any\"]", &["meta l4proto 1", "meta l4proto 58"]),
            ("[\"metrics\", \"ospf\"]", &["tcp dport 9477", "meta l4proto 89"]),
            ("[\"cluster\"]", &["udp dport { 7400, 7401 }"]),
            (
                "[{ service = \"ping\", source = [\"admins\"] }]",
                &["ip saddr { 10.0.0.0/23 } jump zone_0_0", "ip6 saddr { 2001:db8::/32 } jump zone_0_0"],
            ),
        ] {
            let text = rules_for_services(services).unwrap();
            let zone = text.split_once("jump always\n").unwrap().1.split_once("  iifname @").unwrap().0;
            let found: Vec<&str> =
                zone.lines().map(|line| line.trim().trim_end_matches("accept").trim()).collect();
            assert_eq!(found, rules, "{services}");
            assert!(text.contains("ip saddr { 10.9.0.2/32 } udp dport { 7400, 7401 } accept"), "{text}");
            let is_source_restricted =
                text.contains("chain zone_0_0 {\n  icmp type 8 accept\n  icmpv6 type 128 accept\n }");
            assert_eq!(is_source_restricted, services.contains("source"), "{text}");
            assert!(text.contains("iifname \"eth1.5\" goto zone_0") && !text.contains("eth0"), "{text}");
        }
    }
}
