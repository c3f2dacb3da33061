//! Parses `namespace.toml`, which describes a service namespace (`docs/operating/namespaces.md`).

use crate::ConfigError;
use ipnet::IpNet;
use std::path::Path;
use tidegate_policy::keys::ValueType::*;
use tidegate_policy::location::quote_for_message;
use tidegate_policy::parse_prefix;
use tidegate_policy::reader::{TomlSection, start_offset};
use tidegate_policy::report::DiagnosticCollector;
use toml::de::DeTable;

pub const INNER_LINK: &str = "inner";
pub const OUTER_LINK: &str = "outer";
const PREFIXES_MAX: usize = 1_024;

tidegate_policy::table_keys! {
    /// The file needs either `[vpn]` or `[uplink]`. In the subnet of a link, the node has the first address and
    /// the namespace has the second. A list can have up to 1024 prefixes.
    pub(crate) const NAMESPACE_KEYS {
        /// The program and its arguments. It runs in the file's directory, and must stay in the foreground.
        "command": List(&Text("strings")), Required;
        /// A command that exits with 0 if the service [works, or could start](#health-checks).
        "check": List(&Text("strings")), Optional;
        /// Subnets of the link `NAME-inner`.
        "inner": Texts("up to one prefix for each address family"), Required;
        "vpn": Table(&VPN_KEYS), Optional;
        "uplink": Table(&UPLINK_KEYS), Optional;
    }

    /// `[vpn]` has these keys:
    const VPN_KEYS {
        /// Subnets of the link `NAME-outer`, which carries the encrypted traffic.
        "outer": Texts("up to one prefix for each address family"), Required;
        /// The networks that decrypted traffic can reach, if the policy permits it.
        "local": Texts("prefixes"), Required;
        /// The networks behind the tunnels.
        "remote": Texts("prefixes"), Required;
    }

    /// `[uplink]` has these keys:
    const UPLINK_KEYS {
        /// The interface that moves into the namespace. It must have no address, and must not be a `[[port]]`.
        "interface": Text("interface name"), Required;
        /// The address that the provider sees on the active node. No NIC on that network may have it.
        "mac": Text("MAC address"), Required;
    }
}

#[derive(Clone, Debug)]
pub struct NamespaceConfig {
    pub command: Vec<String>,
    /// Empty if the service has no check.
    pub check: Vec<String>,
    pub inner: Vec<IpNet>,
    pub purpose: Purpose,
}

#[derive(Clone, Debug)]
pub enum Purpose {
    Vpn { outer: Vec<IpNet>, local: Vec<IpNet>, remote: Vec<IpNet> },
    Uplink { interface: String, mac: String },
}

/// Returns the name of the node's end of a link.
pub fn node_interface(namespace: &str, link: &str) -> String {
    format!("{namespace}-{link}")
}

pub fn load(directory: &Path) -> Result<NamespaceConfig, ConfigError> {
    let file = directory.join("namespace.toml");
    crate::parse_with(&file, crate::read_file(&file)?, build)
}

fn build(document: &DeTable<'_>, r: &mut DiagnosticCollector<'_>) -> Option<NamespaceConfig> {
    let root = TomlSection::open(document, 0, "the file".to_owned(), NAMESPACE_KEYS, r);
    root.require("command", "write command = [\"program\", \"argument\"]", r);
    let [command, check] = ["command", "check"].map(|key| parse_command(&root, key, r));
    let is_uplink = root.get("uplink").is_some();
    let inner = parse_link(&root, "inner", r, |subnet| {
        (is_uplink && (subnet.addr().is_ipv6() || subnet.prefix_len() > 29))
            .then_some("an uplink needs an IPv4 subnet of /29 or larger")
    });
    let purpose = match (
        root.open_subsection("vpn", "vpn", VPN_KEYS, r),
        root.open_subsection("uplink", "uplink", UPLINK_KEYS, r),
    ) {
        (Some(vpn), None) => parse_vpn(&vpn, &inner, r),
        (None, Some(uplink)) => parse_uplink(&uplink, r)?,
        _ => {
            r.error(0, "the file must have either [vpn] or [uplink]", "copy one of the examples".to_owned());
            return None;
        }
    };
    Some(NamespaceConfig { command, check, inner, purpose })
}

fn parse_command(root: &TomlSection<'_>, key: &str, r: &mut DiagnosticCollector<'_>) -> Vec<String> {
    if let Some(value) = root.get(key).filter(|it| it.get_ref().is_str()) {
        r.error(
            start_offset(value),
            format!("`{key}` is not a list"),
            format!("write {key} = [\"program\", \"argument\"]"),
        );
    }
    root.strings(key, r).unwrap_or_default().into_iter().map(|(_, it)| it.to_owned()).collect()
}

fn parse_vpn(section: &TomlSection<'_>, inner: &[IpNet], r: &mut DiagnosticCollector<'_>) -> Purpose {
    let outer = parse_link(section, "outer", r, |subnet| {
        inner
            .iter()
            .any(|it| it.contains(subnet) || subnet.contains(it))
            .then_some("it must not overlap `inner`")
    });
    let routing_problem = |network: &IpNet| match inner.is_empty() || has_family(inner, network) {
        false => Some("add a subnet of its address family to `inner`"),
        true => (network.prefix_len() == 0)
            .then_some("list specific networks, because the tunnel itself needs the default route"),
    };
    let local = parse_prefixes(section, "local", r, |network, _| routing_problem(network));
    let remote = parse_prefixes(section, "remote", r, |network, _| {
        let covers_local = local.iter().chain(inner).chain(&outer).any(|it| network.contains(it));
        routing_problem(network).or(covers_local.then_some("it must not contain a local network or a link"))
    });
    Purpose::Vpn { outer, local, remote }
}

fn parse_uplink(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<Purpose> {
    let mut read = |key, help: &str, is_valid: fn(&str) -> bool| {
        section.require(key, help, r)?;
        let (at, text) = section.string_with_offset(key, r)?;
        if !is_valid(text) {
            r.error(
                at,
                format!("`{key}` has the invalid value {}", quote_for_message(text)),
                help.to_owned(),
            );
        }
        Some(text.to_owned())
    };
    let interface =
        read("interface", "write a name that `ip link` shows, as in interface = \"eth1\"", |name| {
            (1..16).contains(&name.len())
                && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
        });
    let mac = read("mac", "write a unicast address, as in mac = \"02:00:5e:10:00:01\"", |text| {
        let bytes: Result<Vec<_>, _> = text.split(':').map(|it| u8::from_str_radix(it, 16)).collect();
        bytes.is_ok_and(|bytes| bytes.len() == 6 && bytes[0] & 1 == 0 && bytes != [0; 6])
    });
    Some(Purpose::Uplink { interface: interface?, mac: mac? })
}

fn has_family(subnets: &[IpNet], of: &IpNet) -> bool {
    subnets.iter().any(|it| it.addr().is_ipv6() == of.addr().is_ipv6())
}

fn parse_link(
    section: &TomlSection<'_>,
    key: &str,
    r: &mut DiagnosticCollector<'_>,
    problem: impl Fn(&IpNet) -> Option<&'static str>,
) -> Vec<IpNet> {
    parse_prefixes(section, key, r, |subnet, earlier| {
        problem(subnet)
            .or(has_family(earlier, subnet)
                .then_some("give the link only one subnet for each address family"))
            .or((subnet.prefix_len() + 2 > subnet.max_prefix_len())
                .then_some("use a subnet with room for two hosts"))
    })
}

/// Reads a required list. `problem` gets each prefix with the earlier ones, and returns advice if it is unsuitable.
fn parse_prefixes(
    section: &TomlSection<'_>,
    key: &str,
    r: &mut DiagnosticCollector<'_>,
    problem: impl Fn(&IpNet, &[IpNet]) -> Option<&'static str>,
) -> Vec<IpNet> {
    section.require(key, &format!("add {key} = \"PREFIX\""), r);
    let (texts, mut prefixes) = (section.strings(key, r).unwrap_or_default(), Vec::new());
    if let Some((at, _)) = texts.get(PREFIXES_MAX) {
        r.error(*at, format!("`{key}` has more than {PREFIXES_MAX} prefixes"), "aggregate them".to_owned());
    }
    for (at, text) in texts.into_iter().take(PREFIXES_MAX) {
        let Some(prefix) = parse_prefix(text, at, r).filter(|it| !prefixes.contains(it)) else { continue };
        if let Some(help) = problem(&prefix, &prefixes) {
            r.error(at, format!("{prefix} cannot be used in `{key}`"), help.to_owned());
        }
        prefixes.push(prefix);
    }
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_in_the_examples_are_located() {
        let vpn = include_str!("../../../deploy/namespaces/ipsec/namespace.toml");
        let uplink = include_str!("../../../deploy/namespaces/dhcp/namespace.toml");
        for (example, from, to, expected) in [
            (vpn, "remote =", "remot =", "did you mean `remote`"),
            (vpn, "10.9.0.0/24", "10.0.0.0/8", "must not contain a local network"),
            (vpn, "10.9.0.0/24", "fd09::/64", "add a subnet of its address family"),
            (vpn, "10.250.1.0/30", "10.250.0.0/16", "must not overlap"),
            (vpn, "/30", "/32", "room for two hosts"),
            (uplink, "/29", "/30", "/29 or larger"),
            (uplink, "\"02:", "\"03:", "unicast address"),
            (uplink, "\"eth1", "\"eth1 up", "`ip link` shows"),
        ] {
            let parse = |text| crate::parse_with(Path::new("namespace.toml"), text, build);
            parse(example.to_owned()).unwrap();
            let error = parse(example.replace(from, to)).unwrap_err().to_string();
            assert!(error.contains("namespace.toml:") && error.contains(expected), "{error}");
        }
    }
}
