//! Generates the nftables tables that enforce the zones' `services`.

use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use tidegate_rules::addr::{ICMP_ECHO_PORT, proto};
use tidegate_rules::{Place, PolicyFile, PortRange, Service, Term};

/// The persistent table, which remains while the daemon is stopped.
pub(super) const LASTING: &str = "tidegate";
/// The owned table, which exists only while the daemon runs.
pub(super) const OWNED: &str = "tidegate_running";

/// Rules that apply in every zone. They accept replies to the node's own connections, and IGMP, MLD,
/// neighbour discovery and DHCP replies. A connection that predates the table is recognised by its socket.
const ALWAYS: &str = "  ct state established,related accept
  tcp flags & syn == 0 socket wildcard 0 accept
  ip protocol igmp accept
  icmpv6 type { mld-listener-query, mld-listener-report, mld-listener-done, mld2-listener-report } accept
  icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept
  udp sport 67 udp dport 68 accept
  udp sport 547 udp dport 546 accept
";

/// The node-specific inputs of the tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Guarded {
    /// Zone names by interface name.
    pub(super) ports: BTreeMap<String, String>,
    /// Addresses of the other members.
    pub(super) members: BTreeSet<IpAddr>,
    /// The UDP ports on which the node listens for other members.
    pub(super) cluster: BTreeSet<u16>,
    /// The TCP port of the metrics endpoint.
    pub(super) metrics: Option<u16>,
    /// Prefixes that are blocked in both directions on all interfaces.
    pub(super) blocked: Vec<IpNet>,
}

/// Returns a script that replaces [`LASTING`] with these rules, or deletes the table if `rules` is `None`.
pub(super) fn lasting(rules: Option<&str>) -> String {
    let table = rules.map(|rules| format!("table inet {LASTING} {{\n{rules}}}\n"));
    removed(LASTING) + &table.unwrap_or_default()
}

/// Returns a script that replaces [`OWNED`]. The process that runs the script owns the table.
pub(super) fn owned(rules: &str) -> String {
    removed(OWNED) + &format!("table inet {OWNED} {{\n flags owner\n{rules}}}\n")
}

/// Returns a script that deletes the table and succeeds even if it does not exist.
fn removed(name: &str) -> String {
    format!("table inet {name}\ndelete table inet {name}\n")
}

/// Returns the body of both tables, or `None` if no zone on this node has `services` and nothing is blocked.
pub(super) fn rules(file: &PolicyFile, guarded: &Guarded) -> Option<String> {
    let zones = file.zones.iter().enumerate().filter_map(|(i, zone)| {
        let has_port = guarded.ports.values().any(|name| **name == *zone.name);
        Some((i, &zone.name, zone.services.as_ref().filter(|_| has_port)?))
    });
    let zones: Vec<_> = zones.collect();
    if zones.is_empty() && guarded.blocked.is_empty() {
        return None;
    }
    let mut text = format!(" counter refused {{ }}\n chain always {{\n{ALWAYS}");
    let members = guarded.members.iter().map(|address| IpNet::from(*address)).collect();
    for source in sources(members) {
        text.push_str(&format!("  {source} udp dport {} accept\n", set(&guarded.cluster)));
    }
    text.push_str(" }\n");
    for (i, name, services) in &zones {
        let mut rules = String::new();
        for (number, service) in services.iter().enumerate() {
            let accept: String =
                places(file, guarded, service).iter().map(|at| format!("  {at}accept\n")).collect();
            if service.source.iter().any(|address| file.prefixes(address).is_none()) {
                rules.push_str(&accept);
                continue;
            }
            let prefixes = service.source.iter().filter_map(|address| file.prefixes(address)).flatten();
            text.push_str(&format!(" chain zone_{i}_{number} {{\n{accept} }}\n"));
            for source in sources(prefixes.copied().collect()) {
                rules.push_str(&format!("  {source} jump zone_{i}_{number}\n"));
            }
        }
        text.push_str(&format!(
            " chain zone_{i} {{\n  jump always\n{rules}  meta pkttype host limit rate 5/second log prefix \
             \"tidegate refused, zone {name}: \"\n  \
             counter name refused drop\n }}\n"
        ));
    }
    text.push_str(" chain input {\n  type filter hook input priority filter; policy accept;\n");
    text.push_str(&blocks(guarded, "iif", "saddr"));
    for (interface, zone) in &guarded.ports {
        if let Some((i, ..)) = zones.iter().find(|(_, name, _)| ***name == **zone) {
            text.push_str(&format!("  iifname \"{interface}\" goto zone_{i}\n"));
        }
    }
    text.push_str(" }\n");
    if !guarded.blocked.is_empty() {
        let rules = blocks(guarded, "oif", "daddr");
        text.push_str(&format!(
            " chain output {{\n  type filter hook output priority filter; policy accept;\n{rules} }}\n"
        ));
    }
    Some(text)
}

/// Returns rules that drop packets with a blocked address in `field` (`saddr` or `daddr`). Loopback traffic
/// is exempt, as are cluster members, which may have joined after the block was added.
fn blocks(guarded: &Guarded, interface: &str, field: &str) -> String {
    let rule = |(family, prefixes): (&str, Vec<IpNet>)| {
        let members: Vec<_> =
            guarded.members.iter().filter(|ip| prefixes.iter().any(|it| it.contains(*ip))).collect();
        let spared =
            if members.is_empty() { String::new() } else { format!("{family} {field} != {} ", set(members)) };
        format!(
            "  {interface} != \"lo\" {spared}{family} {field} {} counter name refused drop\n",
            set(prefixes)
        )
    };
    by_family(&guarded.blocked).map(rule).collect()
}

/// Splits the prefixes by address family, omitting empty families. Aggregates them, because an nftables set
/// rejects overlapping prefixes.
fn by_family(prefixes: &[IpNet]) -> impl Iterator<Item = (&'static str, Vec<IpNet>)> {
    let (v4, v6): (Vec<IpNet>, Vec<IpNet>) =
        IpNet::aggregate(&prefixes.to_vec()).into_iter().partition(|prefix| prefix.addr().is_ipv4());
    [("ip", v4), ("ip6", v6)].into_iter().filter(|(_, prefixes)| !prefixes.is_empty())
}

fn set<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("{{ {} }}", items.join(", "))
}

/// Returns one source address match per address family.
fn sources(prefixes: Vec<IpNet>) -> Vec<String> {
    by_family(&prefixes).map(|(family, prefixes)| format!("{family} saddr {}", set(prefixes))).collect()
}

/// Returns the matches for packets to a service. An empty string matches all packets.
fn places(file: &PolicyFile, guarded: &Guarded, service: &Service) -> Vec<String> {
    match file.service_place(service.what) {
        None => vec![String::new()],
        Some(Place::Cluster) => vec![format!("udp dport {} ", set(&guarded.cluster))],
        Some(Place::Metrics) => guarded.metrics.iter().map(|port| format!("tcp dport {port} ")).collect(),
        Some(Place::Terms(terms)) => terms.iter().map(matching).collect(),
    }
}

/// Converts an application term to an `nft` match.
fn matching(term: &Term) -> String {
    let Term { protocol, source, destination } = term;
    let ports = |word: &str, what: &str, range: &PortRange| match *range {
        PortRange::ALL => String::new(),
        range => format!("{word} {what} {range} "),
    };
    let query = |word: &str, echo: u16| match *destination {
        PortRange::ALL => String::new(),
        PortRange { first: ICMP_ECHO_PORT, .. } => format!("{word} type {echo} "),
        // The pseudo-port of an ICMP query has the ICMP type in its low byte.
        PortRange { first, .. } => format!("{word} type {} ", first & 0xff),
    };
    let of_ports = |word: &str| ports(word, "sport", source) + &ports(word, "dport", destination);
    let text = match *protocol {
        proto::ICMP => query("icmp", 8),
        proto::ICMPV6 => query("icmpv6", 128),
        proto::TCP => of_ports("tcp"),
        proto::UDP => of_ports("udp"),
        proto::SCTP => of_ports("sctp"),
        _ => String::new(),
    };
    if text.is_empty() { format!("meta l4proto {protocol} ") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(services: &str) -> Option<String> {
        let policy = format!(
            "[[zone]]\nname = \"lan\"\nservices = {services}\n[[zone]]\nname = \"wan\"\n\
             [[address_set]]\nname = \"admins\"\nprefixes = [\"10.0.0.0/24\", \"10.0.1.0/24\", \"2001:db8::/32\"]\n\
             [[rule]]\nname = \"r\"\nfrom = \"lan\"\nto = \"wan\"\nsource = [\"admins\"]\ndestination = [\"any\"]\n\
             application = [\"any\"]\naction = \"permit\"\n"
        );
        let report = tidegate_policy::check(&policy, "p");
        let file = report.file.unwrap_or_else(|| panic!("{:?}", report.errors));
        let port = |interface: &str, zone: &str| (interface.to_owned(), zone.to_owned());
        let guarded = Guarded {
            ports: [port("eth0", "wan"), port("eth1.5", "lan")].into(),
            members: ["10.9.0.2".parse().unwrap()].into(),
            cluster: [7400, 7401].into(),
            metrics: Some(9477),
            blocked: Vec::new(),
        };
        rules(&file, &guarded)
    }

    /// Fails if a service permits more or less than it specifies.
    #[test]
    fn a_service_is_what_it_names_from_where_it_says() {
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
            let text = of(services).unwrap();
            let zone = text.split_once("jump always\n").unwrap().1.split_once("  meta pkttype").unwrap().0;
            let found: Vec<&str> =
                zone.lines().map(|line| line.trim().trim_end_matches("accept").trim()).collect();
            assert_eq!(found, rules, "{services}");
            assert!(text.contains("ip saddr { 10.9.0.2/32 } udp dport { 7400, 7401 } accept"), "{text}");
            let is_narrowed =
                text.contains("chain zone_0_0 {\n  icmp type 8 accept\n  icmpv6 type 128 accept\n }");
            assert_eq!(is_narrowed, services.contains("source"), "{text}");
            assert!(text.contains("iifname \"eth1.5\" goto zone_0") && !text.contains("eth0"), "{text}");
        }
    }
}
