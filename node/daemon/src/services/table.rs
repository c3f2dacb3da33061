//! Generates the nftables tables that enforce the zones' `services` and keep the kernel from forwarding.

use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use tidegate_config::NFT_INTERFACE_SET;
use tidegate_rules::addr::{ICMP_ECHO_PSEUDO_PORT, proto};
use tidegate_rules::{AllowedPorts, ApplicationTerm, Policy, PolicyFile, PortRange, ZoneService};
use tidegate_tunnels::NODE_DEVICE_NAME;

/// The persistent table, which remains while the daemon is stopped.
pub(super) const PERSISTENT_NFT_TABLE_NAME: &str = "tidegate";
/// The owned table, which exists only while the daemon runs.
pub(super) const PROCESS_OWNED_TABLE: &str = "tidegate_running";

/// The start of the chain that passes each packet to the chain of its zone.
pub(super) const INPUT_CHAIN_HEADER: &str =
    " chain input {\n  type filter hook input priority filter; policy accept;\n";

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

/// The node-specific inputs of the tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct NftTableInputs {
    /// Zone names by interface name.
    pub(super) zone_by_interface: BTreeMap<String, String>,
    /// Addresses of the other members.
    pub(super) member_addresses: BTreeSet<IpAddr>,
    /// The UDP ports on which the node listens for other members.
    pub(super) cluster_udp_ports: BTreeSet<u16>,
    /// The TCP port of the metrics endpoint.
    pub(super) metrics_port: Option<u16>,
    /// Prefixes that are blocked in both directions on all interfaces.
    pub(super) blocked_prefixes: Vec<IpNet>,
    pub(super) translations: super::virtual_services::Translations,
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
    /// The chain of each zone that has `services` and a port on this node.
    pub(super) chain_by_zone: BTreeMap<String, String>,
}

/// Builds a chain for each zone that has `services` and for whose name `has_port` returns true.
pub(super) fn build_zone_chains(
    file: &PolicyFile,
    inputs: &NftTableInputs,
    has_port: impl Fn(&str) -> bool,
) -> ZoneChains {
    let zones = file.zones.iter().enumerate().filter_map(|(i, zone)| {
        Some((i, &zone.name, zone.permitted_host_services.as_ref().filter(|_| has_port(&zone.name))?))
    });
    let zones: Vec<_> = zones.collect();
    let mut text = format!(" counter refused {{ }}\n chain always {{\n{COMMON_ACCEPT_RULES}");
    let members = inputs.member_addresses.iter().map(|address| IpNet::from(*address)).collect();
    for source in source_match_expressions(members) {
        text.push_str(&format!(
            "  {source} udp dport {} accept\n",
            format_nft_set(&inputs.cluster_udp_ports)
        ));
    }
    text.push_str(" }\n");
    for (i, name, services) in &zones {
        let mut rules = String::new();
        for (number, service) in services.iter().enumerate() {
            let accept: String = service_match_expressions(file, inputs, service)
                .iter()
                .map(|service_match| format!("  {service_match}accept\n"))
                .collect();
            if service.permitted_sources.iter().any(|address| file.address_prefixes(address).is_none()) {
                rules.push_str(&accept);
                continue;
            }
            let prefixes = service
                .permitted_sources
                .iter()
                .filter_map(|address| file.address_prefixes(address))
                .flatten();
            text.push_str(&format!(" chain zone_{i}_{number} {{\n{accept} }}\n"));
            for source in source_match_expressions(prefixes.copied().collect()) {
                rules.push_str(&format!("  {source} jump zone_{i}_{number}\n"));
            }
        }
        text.push_str(&format!(
            " chain zone_{i} {{\n  jump always\n{rules}  meta pkttype host limit rate 5/second log prefix \
             \"tidegate refused, zone {name}: \"\n  \
             counter name refused drop\n }}\n"
        ));
    }
    let chain_by_zone: BTreeMap<String, String> =
        zones.iter().map(|(i, name, _)| (name.to_string(), format!("zone_{i}"))).collect();
    ZoneChains { text, chain_by_zone }
}

/// Returns the chain that drops whatever the kernel would forward to or from a firewall interface or a tunnel.
///
/// With `br_netfilter`, bridged frames pass this hook too, with the bridge as their input and output interface.
pub(super) fn build_forward_chain(inputs: &NftTableInputs) -> String {
    let interfaces = inputs.zone_by_interface.keys().map(String::as_str).chain([NODE_DEVICE_NAME]);
    let names: Vec<String> = interfaces.map(|name| format!("\"{name}\"")).collect();
    format!(
        " set {NFT_INTERFACE_SET} {{\n  type ifname\n  elements = {}\n }}\n \
         chain forward {{\n  type filter hook forward priority filter; policy accept;\n  \
         meta iifkind \"bridge\" iifname . oifname {} accept\n  \
         iifname @{NFT_INTERFACE_SET} counter drop\n  oifname @{NFT_INTERFACE_SET} counter drop\n }}\n",
        format_nft_set(&names),
        format_nft_set(names.iter().map(|name| format!("{name} . {name}")))
    )
}

/// Returns a chain that keeps the kernel from resetting translated connections while a port has no program, or `None`
/// if NAT does not use the node's addresses. It drops only what `may_belong_to_nat` in classify.h gives to the workers.
pub(super) fn build_nat_guard_chain(policy: &Policy, inputs: &NftTableInputs) -> Option<String> {
    let nat = policy.nat_rules()?;
    let has_nat = |zone: &str| {
        policy.zones().iter().any(|it| &*it.name == zone && nat.shares_local_addresses_in(Some(it.id)))
    };
    let interfaces = inputs.zone_by_interface.iter().filter(|(_, zone)| has_nat(zone));
    let names: Vec<String> = interfaces.map(|(name, _)| format!("\"{name}\"")).collect();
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

/// Returns the chains for the node's own traffic, or `None` if no zone on this node has `services` and nothing
/// is blocked. These chains make the kernel track connections.
pub(super) fn build_host_chains(file: &PolicyFile, inputs: &NftTableInputs) -> Option<String> {
    let ZoneChains { mut text, chain_by_zone } =
        build_zone_chains(file, inputs, |zone| inputs.zone_by_interface.values().any(|name| name == zone));
    if chain_by_zone.is_empty() && inputs.blocked_prefixes.is_empty() {
        return None;
    }
    text.push_str(INPUT_CHAIN_HEADER);
    text.push_str(&blocked_prefix_rules(inputs, "iif", "saddr"));
    for (interface, zone) in &inputs.zone_by_interface {
        if let Some(chain) = chain_by_zone.get(zone) {
            text.push_str(&format!("  iifname \"{interface}\" goto {chain}\n"));
        }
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
fn service_match_expressions(
    file: &PolicyFile,
    inputs: &NftTableInputs,
    service: &ZoneService,
) -> Vec<String> {
    match file.service_ports(service.service_ref) {
        None => vec![String::new()],
        Some(AllowedPorts::Cluster) => {
            vec![format!("udp dport {} ", format_nft_set(&inputs.cluster_udp_ports))]
        }
        Some(AllowedPorts::Metrics) => {
            inputs.metrics_port.iter().map(|port| format!("tcp dport {port} ")).collect()
        }
        Some(AllowedPorts::Fixed(terms)) => terms.iter().map(term_match_expression).collect(),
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
mod tests {
    use super::*;

    fn rules_for_services(services: &str) -> Option<String> {
        let policy = format!(
            "[[zone]]\nname = \"lan\"\nservices = {services}\n[[zone]]\nname = \"wan\"\n\
             [[address_set]]\nname = \"admins\"\nprefixes = [\"10.0.0.0/24\", \"10.0.1.0/24\", \"2001:db8::/32\"]\n\
             [[rule]]\nname = \"r\"\nfrom = \"lan\"\nto = \"wan\"\nsource = [\"admins\"]\ndestination = [\"any\"]\n\
             application = [\"any\"]\naction = \"permit\"\n"
        );
        let report = tidegate_policy::check(&policy, "p");
        let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
        let port = |interface: &str, zone: &str| (interface.to_owned(), zone.to_owned());
        let inputs = NftTableInputs {
            zone_by_interface: [port("eth0", "wan"), port("eth1.5", "lan")].into(),
            member_addresses: ["10.9.0.2".parse().unwrap()].into(),
            cluster_udp_ports: [7400, 7401].into(),
            metrics_port: Some(9477),
            blocked_prefixes: Vec::new(),
            ..NftTableInputs::default()
        };
        build_host_chains(&file, &inputs)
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
            ("[\"any\"]", &[""]),
            (
                "[{ service = \"ping\", source = [\"admins\"] }]",
                &["ip saddr { 10.0.0.0/23 } jump zone_0_0", "ip6 saddr { 2001:db8::/32 } jump zone_0_0"],
            ),
        ] {
            let text = rules_for_services(services).unwrap();
            let zone = text.split_once("jump always\n").unwrap().1.split_once("  meta pkttype").unwrap().0;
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
