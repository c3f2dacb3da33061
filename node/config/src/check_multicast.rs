//! Validates `[[multicast]]`: static multicast routes with their incoming and outgoing interfaces (J13).

use super::MulticastConfig;
use std::net::{IpAddr, Ipv6Addr};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::packet::is_routed_group;
use tidegate_dataplane::route::{MulticastWay, PortId, PortSet};
use tidegate_policy::place::quote;
use tidegate_policy::reader::{PlacedValue, Section, TableKeys};
use tidegate_policy::report::Reporter;
use tidegate_policy::suggest::nearest;

const GROUP_HELP: &str = "use a group from 224.0.1.0 to 239.255.255.255, or an IPv6 group with a scope \
                          wider than link-local, such as ff05::1:3";

const MULTICAST: TableKeys = TableKeys::new(&["source", "group", "in", "out"]);

/// Validates and returns all multicast routes. Interface names are resolved against the raw `[[port]]`
/// entries, so that an unrelated error in one of those does not cause another error here.
pub(super) fn multicast(root: &Section<'_>, r: &mut Reporter<'_>) -> Vec<MulticastConfig> {
    let ports = root.get("port").and_then(|value| value.get_ref().as_array());
    let name =
        |port: PlacedValue<'_>| Some(port.get_ref().as_table()?.get("name")?.get_ref().as_str()?.to_owned());
    let ports: Vec<String> =
        ports.into_iter().flat_map(|all| all.iter()).map(|port| name(port).unwrap_or_default()).collect();
    let mut all: Vec<MulticastConfig> = Vec::new();
    for (at, table) in root.tables("multicast", "multicast", r) {
        let section = Section::open(table, at, "[[multicast]]".to_owned(), MULTICAST, r);
        let Some(found) = entry(&section, &ports, r) else { continue };
        if all.iter().any(|other| (other.source, other.group) == (found.source, found.group)) {
            let source = found.source.map_or("any source".to_owned(), |source| source.to_string());
            let message = format!("duplicate [[multicast]] entry for group {} from {source}", found.group);
            r.error(at, message, "merge the entries into one: `out` accepts several interfaces".to_owned());
        }
        all.push(found);
    }
    all
}

fn entry(section: &Section<'_>, ports: &[String], r: &mut Reporter<'_>) -> Option<MulticastConfig> {
    section.require("group", "add group = \"239.1.2.3\"", r);
    section.require(
        "in",
        "add in = \"...\", the name of the [[port]] that receives the multicast traffic",
        r,
    );
    section.require("out", "add out = [\"...\"], with the [[port]] names of the outgoing interfaces", r);
    let group = group(section, r);
    let source = match section.get("source") {
        Some(_) => Some(source(section, group, r)?),
        None => None,
    };
    let input = section.string("in", r).and_then(|at| port_named(at, "in", ports, r));
    let outputs = outputs(section, input, ports, r);
    Some(MulticastConfig { source, group: group?, way: MulticastWay { input: input?, outputs: outputs? } })
}

fn group(section: &Section<'_>, r: &mut Reporter<'_>) -> Option<IpAddr> {
    let (at, text) = section.string("group", r)?;
    let parsed = text.parse::<IpAddr>().ok().filter(IpAddr::is_multicast);
    let message = match parsed {
        Some(group) if is_routed_group(Addr::from(group)) => return parsed,
        Some(_) => format!("{text} is a link-local multicast group, which routers do not forward"),
        None => format!("{} is not a multicast group", quote(text)),
    };
    r.error(at, message, GROUP_HELP.to_owned());
    None
}

fn source(section: &Section<'_>, group: Option<IpAddr>, r: &mut Reporter<'_>) -> Option<IpAddr> {
    const HELP: &str = "write the IP address of the host that sends to the multicast group, or omit \
                        `source` to match any sender";
    let (at, text) = section.string("source", r)?;
    let Some(source) = text.parse::<IpAddr>().ok().filter(|ip| is_host(*ip)) else {
        r.error(
            at,
            format!("`source` in [[multicast]] is {}, not a valid host address", quote(text)),
            HELP.to_owned(),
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

fn outputs(
    section: &Section<'_>,
    input: Option<PortId>,
    ports: &[String],
    r: &mut Reporter<'_>,
) -> Option<PortSet> {
    let (at, names) = section.list("out", r)?;
    if names.is_empty() {
        let help = "list the outgoing interfaces by their [[port]] names";
        r.error(at, "`out` in [[multicast]] is empty", help.to_owned());
        return None;
    }
    let mut outputs = PortSet::default();
    for (at, name) in names {
        let port = port_named((at, name), "out", ports, r)?;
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

fn port_named(
    (at, text): (usize, &str),
    key: &str,
    ports: &[String],
    r: &mut Reporter<'_>,
) -> Option<PortId> {
    let found = ports.iter().position(|port| port == text).and_then(|i| u8::try_from(i).ok());
    if found.is_none() {
        let help = match nearest(text, ports.iter().map(String::as_str)) {
            Some(name) => format!("did you mean \"{name}\"?"),
            None => format!("write the name of a [[port]]: {}", ports.join(", ")),
        };
        r.error(at, format!("`{key}` is {}, but there is no [[port]] with that name", quote(text)), help);
    }
    found.map(PortId)
}

/// Returns true if `ip` is a valid source address for a forwarded packet.
fn is_host(ip: IpAddr) -> bool {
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
    fn read(entries: &str) -> Result<Config, Vec<String>> {
        let port = |name: &str, n: u8| {
            format!("[[port]]\nname = \"{name}\"\nzone = \"z\"\ninterface = \"eth{n}\"\n")
        };
        let ports = port("up", 0) + &port("left", 1) + &port("right", 2);
        let text = format!("policy = \"p.toml\"\n{ports}{entries}");
        match parse(Path::new("/x/node.toml"), text) {
            Ok(config) => Ok(config),
            Err(ConfigError::Invalid { findings, .. }) => {
                let said = |d: &tidegate_policy::diagnostic::Diagnostic| {
                    format!("{} | {}", d.message, d.suggestion.as_deref().unwrap_or("-"))
                };
                Err(findings.iter().map(said).collect())
            }
            Err(other) => panic!("{other}"),
        }
    }

    fn entry(keys: &str) -> String {
        format!("[[multicast]]\n{keys}\n")
    }

    #[test]
    fn entries_lead_from_one_port_to_others() {
        // Fails if interfaces are not numbered in file order, or if the source address is dropped.
        let text =
            entry("source = \"10.0.0.9\"\ngroup = \"239.1.1.1\"\nin = \"up\"\nout = [\"right\", \"left\"]")
                + &entry("group = \"ff05::7\"\nin = \"left\"\nout = [\"up\"]");
        let config = read(&text).unwrap();
        let [first, second] = &config.multicast[..] else { panic!("{:?}", config.multicast) };
        assert_eq!((first.source, first.group), ("10.0.0.9".parse().ok(), "239.1.1.1".parse().unwrap()));
        assert_eq!(first.way.input, PortId(0));
        assert_eq!(first.way.outputs.iter().collect::<Vec<_>>(), [PortId(1), PortId(2)]);
        assert_eq!((second.source, second.way.input), (None, PortId(1)));
    }

    #[test]
    fn what_cannot_be_meant_is_refused_with_a_remedy() {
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
            let found = read(&entry(keys)).unwrap_err();
            assert_eq!(found.len(), 1, "{keys}: {found:?}");
            let (said, remedy) = found[0].split_once(" | ").unwrap();
            assert!(said.contains(message) && remedy.contains(help), "{keys}: {found:?}");
        }
        let one = entry("group = \"239.1.1.1\"\nin = \"up\"\nout = [\"left\"]");
        let twice = read(&(one.clone() + &one)).unwrap_err();
        assert!(twice.len() == 1 && twice[0].contains("group 239.1.1.1 from any source"), "{twice:?}");
    }

    #[test]
    fn a_witness_has_none() {
        let text = "[node]\nrole = \"witness\"\n".to_owned() + &entry("group = \"239.1.1.1\"");
        let refused = parse(Path::new("/x/node.toml"), text).unwrap_err().to_string();
        assert!(refused.contains("a witness cannot have [[multicast]] entries"), "{refused}");
    }
}
