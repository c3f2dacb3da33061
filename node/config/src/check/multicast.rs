//! Validates `[[multicast]]`: static multicast routes with their incoming and outgoing interfaces (J13).

use crate::MulticastConfig;
use crate::keys::MULTICAST_KEYS;
use std::net::{IpAddr, Ipv6Addr};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::packet::is_routable_multicast;
use tidegate_dataplane::route::{MulticastRoute, PortId, PortSet};
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::{SpannedValue, TomlSection};
use tidegate_policy::report::DiagnosticCollector;
use tidegate_policy::suggest::closest_name;

const GROUP_HELP: &str = "use a group from 224.0.1.0 to 239.255.255.255, or an IPv6 group with a scope \
                          wider than link-local, such as ff05::1:3";

/// Validates and returns all multicast routes. Interface names are resolved against the raw `[[port]]`
/// entries, so that an unrelated error in one of those does not cause another error here.
pub(crate) fn parse_multicast(
    root: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<MulticastConfig> {
    let ports = root.get("port").and_then(|value| value.get_ref().as_array());
    let port_name =
        |port: SpannedValue<'_>| Some(port.get_ref().as_table()?.get("name")?.get_ref().as_str()?.to_owned());
    let ports: Vec<String> = ports
        .into_iter()
        .flat_map(|all| all.iter())
        .map(|port| port_name(port).unwrap_or_default())
        .collect();
    let mut routes: Vec<MulticastConfig> = Vec::new();
    for (at, table) in root.array_of_tables("multicast", "multicast", r) {
        let section = TomlSection::open(table, at, "[[multicast]]".to_owned(), MULTICAST_KEYS, r);
        let Some(route) = parse_route(&section, &ports, r) else { continue };
        if routes
            .iter()
            .any(|other| (other.source, other.group_address) == (route.source, route.group_address))
        {
            let source = route.source.map_or("any source".to_owned(), |source| source.to_string());
            let message =
                format!("duplicate [[multicast]] entry for group {} from {source}", route.group_address);
            r.error(at, message, "merge the entries into one: `out` accepts several interfaces".to_owned());
        }
        routes.push(route);
    }
    routes
}

fn parse_route(
    section: &TomlSection<'_>,
    ports: &[String],
    r: &mut DiagnosticCollector<'_>,
) -> Option<MulticastConfig> {
    section.require("group", "add group = \"239.1.2.3\"", r);
    section.require(
        "in",
        "add in = \"...\", the name of the [[port]] that receives the multicast traffic",
        r,
    );
    section.require("out", "add out = [\"...\"], with the [[port]] names of the outgoing interfaces", r);
    let group = parse_group(section, r);
    let source = match section.get("source") {
        Some(_) => Some(parse_source(section, group, r)?),
        None => None,
    };
    let input = section
        .string_with_offset("in", r)
        .and_then(|(at, name)| resolve_port_name(at, name, "in", ports, r));
    let outputs = parse_egress_interfaces(section, input, ports, r);
    Some(MulticastConfig {
        source,
        group_address: group?,
        route: MulticastRoute { ingress_port: input?, egress_ports: outputs? },
    })
}

fn parse_group(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<IpAddr> {
    let (at, text) = section.string_with_offset("group", r)?;
    let parsed = text.parse::<IpAddr>().ok().filter(IpAddr::is_multicast);
    let message = match parsed {
        Some(group) if is_routable_multicast(Addr::from(group)) => return parsed,
        Some(_) => format!("{text} is a link-local multicast group, which routers do not forward"),
        None => format!("{} is not a multicast group", quote_for_message(text)),
    };
    r.error(at, message, GROUP_HELP.to_owned());
    None
}

fn parse_source(
    section: &TomlSection<'_>,
    group: Option<IpAddr>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<IpAddr> {
    const MULTICAST_SOURCE_HELP: &str = "write the IP address of the host that sends to the multicast group, or omit \
                        `source` to match any sender";
    let (at, text) = section.string_with_offset("source", r)?;
    let Some(source) = text.parse::<IpAddr>().ok().filter(|ip| is_valid_source(*ip)) else {
        r.error(
            at,
            format!("`source` in [[multicast]] is {}, not a valid host address", quote_for_message(text)),
            MULTICAST_SOURCE_HELP.to_owned(),
        );
        return None;
    };
    if group.is_some_and(|group| group.is_ipv4() != source.is_ipv4()) {
        r.error(
            at,
            "`source` and `group` in [[multicast]] are in different address families",
            "use IPv4 for both or IPv6 for both, or omit `source` to match any sender".to_owned(),
        );
        return None;
    }
    Some(source)
}

fn parse_egress_interfaces(
    section: &TomlSection<'_>,
    input: Option<PortId>,
    ports: &[String],
    r: &mut DiagnosticCollector<'_>,
) -> Option<PortSet> {
    let (at, names) = section.strings_allow_empty("out", r)?;
    if names.is_empty() {
        let help = "list the outgoing interfaces by their [[port]] names";
        r.error(at, "`out` in [[multicast]] is empty", help.to_owned());
        return None;
    }
    let mut outputs = PortSet::default();
    for (at, name) in names {
        let port = resolve_port_name(at, name, "out", ports, r)?;
        if input == Some(port) {
            let message = format!(
                "this [[multicast]] route uses interface \"{name}\" as both its input (`in`) and an \
                 output (`out`)"
            );
            r.error(
                at,
                message,
                "remove the interface from `out`: packets must not leave through their incoming interface"
                    .to_owned(),
            );
            return None;
        }
        if outputs.contains(port) {
            let message = format!("`out` in [[multicast]] lists interface \"{name}\" twice");
            r.error(at, message, "remove the duplicate".to_owned());
            return None;
        }
        outputs.insert(port);
    }
    Some(outputs)
}

fn resolve_port_name(
    at: usize,
    text: &str,
    key: &str,
    ports: &[String],
    r: &mut DiagnosticCollector<'_>,
) -> Option<PortId> {
    let found = ports.iter().position(|port| port == text).and_then(|i| u8::try_from(i).ok());
    if found.is_none() {
        let help = match closest_name(text, ports.iter().map(String::as_str)) {
            Some(name) => format!("did you mean \"{name}\"?"),
            None => format!("write the name of a [[port]]: {}", ports.join(", ")),
        };
        r.error(
            at,
            format!("`{key}` is {}, but there is no [[port]] with that name", quote_for_message(text)),
            help,
        );
    }
    found.map(PortId)
}

/// Returns true if `ip` is a valid source address for a forwarded packet.
fn is_valid_source(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => {
            v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some() || v6 == Ipv6Addr::UNSPECIFIED
        }
    };
    !(ip.is_multicast() || ip.is_loopback() || ip.is_unspecified() || is_link_local)
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigError, parse};
    use std::path::Path;
    use tidegate_dataplane::route::PortId;

    /// Parses a configuration with three interfaces and the given multicast entries.
    fn parse_entries(entries: &str) -> Result<Config, Vec<String>> {
        let port = |name: &str, n: u8| {
            format!("[[port]]\nname = \"{name}\"\nzone = \"z\"\ninterface = \"eth{n}\"\n")
        };
        let ports = port("up", 0) + &port("left", 1) + &port("right", 2);
        let text = format!("policy = \"p.toml\"\n{ports}{entries}");
        match parse(Path::new("/x/node.toml"), text) {
            Ok(config) => Ok(config),
            Err(ConfigError::Invalid { diagnostics, .. }) => {
                let describe = |d: &tidegate_policy::diagnostic::Diagnostic| {
                    format!("{} | {}", d.message, d.suggestion.as_deref().unwrap_or("-"))
                };
                Err(diagnostics.iter().map(describe).collect())
            }
            Err(other) => panic!("{other}"),
        }
    }

    fn multicast_entry(keys: &str) -> String {
        format!("[[multicast]]\n{keys}\n")
    }

    #[test]
    fn routes_resolve_input_and_output_interfaces() {
        // Fails if interfaces are not numbered in file order, or if the source address is dropped.
        let text = multicast_entry(
            "source = \"10.0.0.9\"\ngroup = \"239.1.1.1\"\nin = \"up\"\nout = [\"right\", \"left\"]",
        ) + &multicast_entry("group = \"ff05::7\"\nin = \"left\"\nout = [\"up\"]");
        let config = parse_entries(&text).unwrap();
        let [first, second] = &config.multicast[..] else { panic!("{:?}", config.multicast) };
        assert_eq!(
            (first.source, first.group_address),
            ("10.0.0.9".parse().ok(), "239.1.1.1".parse().unwrap())
        );
        assert_eq!(first.route.ingress_port, PortId(0));
        assert_eq!(first.route.egress_ports.iter().collect::<Vec<_>>(), [PortId(1), PortId(2)]);
        assert_eq!((second.source, second.route.ingress_port), (None, PortId(1)));
    }

    #[test]
    fn invalid_routes_are_rejected_with_help() {
        // Each case would be accepted if its check were missing.
        let cases = [
            (
                "group = \"10.1.1.1\"\nin = \"up\"\nout = [\"left\"]",
                "not a multicast group",
                "239.255.255.255",
            ),
            (
                "group = \"224.0.0.5\"\nin = \"up\"\nout = [\"left\"]",
                "link-local multicast group",
                "224.0.1.0",
            ),
            ("group = \"ff02::1\"\nin = \"up\"\nout = [\"left\"]", "link-local multicast group", "ff05::"),
            ("group = \"239.1.1.1\"\nin = \"upp\"\nout = [\"left\"]", "no [[port]] with that name", "\"up\""),
            (
                "group = \"239.1.1.1\"\nin = \"up\"\nout = [\"lefd\", \"x\"]",
                "no [[port]] with that name",
                "\"left\"",
            ),
            (
                "group = \"239.1.1.1\"\nin = \"up\"\nout = [\"left\", \"up\"]",
                "as both its input (`in`) and an output (`out`)",
                "remove the interface from `out`",
            ),
            (
                "group = \"239.1.1.1\"\nin = \"up\"\nout = [\"left\", \"left\"]",
                "twice",
                "remove the duplicate",
            ),
            ("group = \"239.1.1.1\"\nin = \"up\"\nout = []", "is empty", "list the outgoing interfaces"),
            ("group = \"239.1.1.1\"\nout = [\"left\"]", "has no `in`", "add in"),
            ("group = \"239.1.1.1\"\nin = \"up\"", "has no `out`", "add out"),
            ("in = \"up\"\nout = [\"left\"]", "has no `group`", "add group"),
            (
                "source = \"224.1.1.1\"\ngroup = \"239.1.1.1\"\nin = \"up\"\nout = [\"left\"]",
                "not a valid host address",
                "omit `source`",
            ),
            (
                "source = \"fd00::1\"\ngroup = \"239.1.1.1\"\nin = \"up\"\nout = [\"left\"]",
                "different address families",
                "omit `source`",
            ),
        ];
        for (keys, message, help) in cases {
            let found = parse_entries(&multicast_entry(keys)).unwrap_err();
            assert_eq!(found.len(), 1, "{keys}: {found:?}");
            let (actual_message, actual_help) = found[0].split_once(" | ").unwrap();
            assert!(actual_message.contains(message) && actual_help.contains(help), "{keys}: {found:?}");
        }
        let one = multicast_entry("group = \"239.1.1.1\"\nin = \"up\"\nout = [\"left\"]");
        let twice = parse_entries(&(one.clone() + &one)).unwrap_err();
        assert!(twice.len() == 1 && twice[0].contains("group 239.1.1.1 from any source"), "{twice:?}");
    }

    #[test]
    fn witness_rejects_multicast_routes() {
        let text = "[node]\nrole = \"witness\"\n".to_owned() + &multicast_entry("group = \"239.1.1.1\"");
        let error = parse(Path::new("/x/node.toml"), text).unwrap_err().to_string();
        assert!(error.contains("a witness cannot have [[multicast]] entries"), "{error}");
    }
}
