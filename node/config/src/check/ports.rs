//! Validates `[[port]]`.

use crate::keys::PORT_KEYS;
use crate::name::parse_name;
use crate::{HookConfig, InterfaceSelector, PartialChecksumsConfig, PortConfig};
use tidegate_dataplane::route::PORTS_MAX;
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::{TomlSection, describe_type, start_offset};
use tidegate_policy::report::DiagnosticCollector;
use tidegate_policy::toml_repair::{has_leading_zeros, suggest_address_fix};
use toml::de::DeValue;

/// Maximum length of an interface name: IFNAMSIZ minus the terminating NUL.
const IFNAME_LEN_MAX: usize = 15;

/// Validates and returns the interfaces, in file order.
pub(crate) fn parse_ports(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<PortConfig> {
    let tables = root.array_of_tables("port", "port", r);
    if let Some((at, _)) = tables.get(PORTS_MAX) {
        r.error(*at, format!("more than {PORTS_MAX} [[port]] entries"), "remove some entries".to_owned());
    }
    let mut ports: Vec<PortConfig> = Vec::new();
    for (offset, table) in tables {
        let section = TomlSection::open(table, offset, "[[port]]".to_owned(), PORT_KEYS, r);
        let Some(port) = parse_port(&section, r) else { continue };
        let offset = section.get("name").map_or(offset, start_offset);
        if ports.iter().any(|other| other.name == port.name) {
            let message = format!("two [[port]] entries are named \"{}\"", port.name);
            r.error(offset, message, "give each entry a unique name".to_owned());
        }
        if let Some(other) = ports.iter().find(|other| other.selector == port.selector) {
            let message = format!(
                "[[port]] entries \"{}\" and \"{}\" select the same interface",
                other.name, port.name
            );
            r.error(offset, message, "an interface can belong to only one [[port]]".to_owned());
        }
        ports.push(port);
    }
    ports
}

fn parse_port(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<PortConfig> {
    section.require("name", "add name = \"outside\", or any other name", r);
    section.require("zone", "add zone = \"...\", a zone that is defined in the policy", r);
    let port_name = parse_name(section, "name", "-_", r);
    // Allow the same characters as in the policy's zone names.
    let zone = parse_name(section, "zone", "-_.", r);
    let selector = parse_interface_selector(section, r);
    let partial_checksums = parse_partial_checksums(section, r);
    let hooks = [("auto", HookConfig::Auto), ("xdp", HookConfig::Xdp), ("tc", HookConfig::Tc)];
    let hook: HookConfig = section.read_keyword("hook", &hooks, r).unwrap_or_default();
    let accept_ra: Option<bool> = section.boolean("accept_ra", r);
    Some(PortConfig {
        name: port_name?,
        zone: zone?,
        selector: selector?,
        partial_checksums,
        hook,
        accept_ra,
    })
}

fn parse_interface_selector(
    section: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<InterfaceSelector> {
    const INTERFACE_SELECTOR_HELP: &str = "select the interface with exactly one key: interface = \"eth0\", address = \
                       \"10.1.0.1\" or prefix = \"10.1.0.0/24\"";
    const INTERFACE_SELECTOR_KEYS: [&str; 3] = ["interface", "address", "prefix"];
    let given: Vec<_> = INTERFACE_SELECTOR_KEYS.iter().filter_map(|key| section.get(key)).collect();
    if given.len() > 1 {
        r.error(
            start_offset(given[1]),
            "this [[port]] has more than one of the keys `interface`, `address` and `prefix`",
            INTERFACE_SELECTOR_HELP.to_owned(),
        );
        return None;
    }
    if let Some((at, text)) = section.string_with_offset("interface", r) {
        let ok = !text.is_empty() && text.len() <= IFNAME_LEN_MAX && !text.contains(['/', ' ', ':']);
        if !ok {
            let help = "use an interface name as shown by `ip link` (at most 15 characters)";
            r.error(
                at,
                format!("{} is not a valid interface name", quote_for_message(text)),
                help.to_owned(),
            );
            return None;
        }
        return Some(InterfaceSelector::Interface(text.to_owned()));
    }
    if let Some((at, text)) = section.string_with_offset("address", r) {
        let parsed = text.parse().ok();
        if parsed.is_none() {
            let help = "write an address without a prefix length, such as 10.1.0.1";
            r.error(at, format!("{} is not an IP address", quote_for_message(text)), help.to_owned());
        }
        return parsed.map(InterfaceSelector::Address);
    }
    if let Some((at, text)) = section.string_with_offset("prefix", r) {
        let parsed = text.parse::<ipnet::IpNet>().ok().filter(|_| !has_leading_zeros(text));
        match parsed {
            None => {
                let default_help = || "write a prefix such as 10.1.0.0/24 or 2001:db8:1::/64".to_owned();
                r.error(
                    at,
                    format!("{} is not a valid prefix", quote_for_message(text)),
                    suggest_address_fix(text).unwrap_or_else(default_help),
                );
            }
            Some(p) if p.trunc() != p => {
                let message = format!("{} has host bits set", quote_for_message(text));
                r.error(at, message, format!("write \"{}\"", p.trunc()));
                return None;
            }
            Some(_) => {}
        }
        return parsed.map(InterfaceSelector::Prefix);
    }
    if given.is_empty() && !INTERFACE_SELECTOR_KEYS.iter().any(|key| section.is_misspelt_or_misplaced(key, r))
    {
        r.report_missing_if_fully_parsed(
            section.header_offset,
            "[[port]] does not select an interface",
            INTERFACE_SELECTOR_HELP.to_owned(),
        );
    }
    None
}

fn parse_partial_checksums(
    section: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> PartialChecksumsConfig {
    let Some(value) = section.get("partial_checksums") else { return PartialChecksumsConfig::Auto };
    match value.get_ref() {
        DeValue::Boolean(true) => PartialChecksumsConfig::On,
        DeValue::Boolean(false) => PartialChecksumsConfig::Off,
        DeValue::String(text) if text == "auto" => PartialChecksumsConfig::Auto,
        _ => {
            let message = format!(
                "`partial_checksums` in [[port]] is {}, not \"auto\" or a boolean",
                describe_type(value)
            );
            r.error(start_offset(value), message, "write \"auto\", true or false".to_owned());
            PartialChecksumsConfig::Auto
        }
    }
}
