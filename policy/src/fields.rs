//! Parses the protocols, ports and prefixes in a policy file.

use crate::location::quote_for_message;
use crate::reader::{SpannedValue, TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use crate::toml_repair::{has_leading_zeros, suggest_address_fix};
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_rules::PortRange;
use tidegate_rules::addr::proto;
use toml::Spanned;
use toml::de::DeValue;

/// Protocol names that the file may use instead of numbers (IANA registry, and common short forms).
const PROTOCOL_NAMES: &[(&str, u8)] = &[
    ("icmp", proto::ICMP),
    ("igmp", 2),
    ("ipip", 4),
    ("tcp", proto::TCP),
    ("udp", proto::UDP),
    ("gre", proto::GRE),
    ("esp", proto::ESP),
    ("ah", 51),
    ("icmpv6", proto::ICMPV6),
    ("icmp6", proto::ICMPV6),
    ("ospf", 89),
    ("pim", 103),
    ("vrrp", 112),
    ("sctp", proto::SCTP),
];

/// Parses a protocol name, or a number from `min` to 255.
pub(super) fn parse_protocol(
    value: SpannedValue<'_>,
    min: u8,
    label: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<u8> {
    let expected = format!("a protocol name or a number from {min} to 255");
    match value.get_ref() {
        DeValue::Integer(n) => {
            let number = u8::from_str_radix(n.as_str(), n.radix()).ok().filter(|p| *p >= min);
            if number.is_none() {
                let message =
                    format!("`protocol` in {label} is {}, not {expected}", quote_for_message(n.as_str()));
                r.error(start_offset(value), message, None);
            }
            number
        }
        DeValue::String(text) => {
            let found =
                PROTOCOL_NAMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, p)| *p);
            if found.is_none() {
                let guess = closest_name_with_budget(
                    text,
                    PROTOCOL_NAMES.iter().map(|(name, _)| *name),
                    &mut r.suggestion_comparisons_left,
                );
                let help = match (guess, text.parse::<u8>()) {
                    (_, Ok(number)) => format!("write {number}, without quotes"),
                    (Some(guess), _) => format!("did you mean \"{guess}\"?"),
                    _ => {
                        let names: Vec<_> = PROTOCOL_NAMES.iter().map(|(name, _)| *name).collect();
                        format!("known names: {}", names.join(", "))
                    }
                };
                let message = format!("`protocol` in {label} is {}, not {expected}", quote_for_message(text));
                r.error(start_offset(value), message, help);
            }
            found
        }
        _ => {
            r.error(
                start_offset(value),
                format!("`protocol` in {label} is {}, not {expected}", describe_type(value)),
                None,
            );
            None
        }
    }
}

/// Returns the elements of an array, or any other value as a single element.
pub(super) fn array_elements_or_single_value<'t>(value: SpannedValue<'t>) -> &'t [Spanned<DeValue<'t>>] {
    value.get_ref().as_array().map_or(std::slice::from_ref(value), |list| &list[..])
}

/// Maximum number of entries in the `destination_port` or `protocol` list of one table.
const PORT_OR_PROTOCOL_ENTRIES_MAX: usize = 64;

/// Returns the key's single value, or the elements of its list.
pub(super) fn port_or_protocol_list<'t>(
    section: &TomlSection<'t>,
    key: &str,
    r: &mut DiagnosticCollector<'_>,
) -> &'t [Spanned<DeValue<'t>>] {
    let Some(value) = section.get(key) else { return &[] };
    let elements = array_elements_or_single_value(value);
    if elements.is_empty() || elements.len() > PORT_OR_PROTOCOL_ENTRIES_MAX {
        let message = format!(
            "`{key}` in {} has {} entries, but must have 1 to {PORT_OR_PROTOCOL_ENTRIES_MAX}",
            section.diagnostic_label,
            elements.len()
        );
        r.error(
            start_offset(value),
            message,
            "omit the key to match everything, or merge adjacent ports into ranges".to_string(),
        );
        return &[];
    }
    elements
}

/// Names of ICMP queries, with their ICMP and ICMPv6 type numbers.
const ICMP_TYPES: &[(&str, Option<u8>, Option<u8>)] = &[
    ("echo-request", Some(8), Some(128)),
    ("timestamp-request", Some(13), None),
    ("info-request", Some(15), None),
    ("address-mask-request", Some(17), None),
    ("extended-echo-request", Some(42), Some(160)),
];

/// Help text that explains why rules cannot match other ICMP types.
pub(super) const ICMP_QUERIES_ONLY_HELP: &str = "rules match only ICMP queries, such as echo requests. Replies \
    and errors pass as part of the related session, and all other ICMP messages are dropped";

/// Parses the type of an ICMP query, given by name or number.
pub(super) fn parse_icmp_type(
    value: SpannedValue<'_>,
    protocol: u8,
    label: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<u8> {
    let types = ICMP_TYPES.iter().filter_map(|(name, v4, v6)| {
        let number = if protocol == proto::ICMP { v4 } else { v6 };
        number.map(|number| (*name, number))
    });
    let types: Vec<_> = types.collect();
    let (found, actual) = match value.get_ref() {
        DeValue::Integer(n) => {
            let number = u8::from_str_radix(n.as_str(), n.radix()).ok();
            (types.iter().find(|(_, kind)| Some(*kind) == number), quote_for_message(n.as_str()))
        }
        DeValue::String(text) => {
            (types.iter().find(|(name, _)| *name == text.as_ref()), quote_for_message(text))
        }
        _ => (None, describe_type(value)),
    };
    if found.is_none() {
        let known: Vec<_> = types.iter().map(|(name, kind)| format!("{name} ({kind})")).collect();
        let message = format!("`icmp_type` in {label} is {actual}, not one of {}", known.join(", "));
        r.error(start_offset(value), message, ICMP_QUERIES_ONLY_HELP.to_string());
    }
    found.map(|(_, kind)| *kind)
}

/// Parses a port number, or a string of the form `"a"` or `"a-b"`.
pub(super) fn parse_port_range(
    value: SpannedValue<'_>,
    key: &str,
    label: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<PortRange> {
    let parsed = match value.get_ref() {
        DeValue::Integer(n) => u16::from_str_radix(n.as_str(), n.radix()).ok().map(|p| (p, p)),
        DeValue::String(text) => {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            first.trim().parse().ok().zip(last.trim().parse().ok())
        }
        _ => None,
    };
    match parsed {
        Some((first, last)) if first <= last => Some(PortRange { first, last }),
        Some((first, last)) => {
            let message = format!("`{key}` in {label} is a reversed range: {first} is greater than {last}");
            r.error(start_offset(value), message, format!("write \"{last}-{first}\""));
            None
        }
        None => {
            let actual = match value.get_ref() {
                DeValue::Integer(n) => quote_for_message(n.as_str()),
                _ => describe_type(value),
            };
            let message = format!("`{key}` in {label} is {actual}, not a port or a range of ports");
            r.error(
                start_offset(value),
                message,
                "write a port such as 80 or a range such as \"8000-8010\"; ports are 0 to 65535".to_string(),
            );
            None
        }
    }
}

/// Returns true if the text appears to be an address or prefix, as opposed to the name of an address set.
pub fn looks_like_address(text: &str) -> bool {
    text.contains(['/', ':'])
        || (text.contains('.') && text.bytes().all(|b| b.is_ascii_digit() || b == b'.'))
        || text.parse::<IpAddr>().is_ok()
}

/// Parses an IPv4 or IPv6 address or prefix. Reports an error for host bits, leading zeros or an IPv4 address
/// that is written as IPv6, and a warning for the unspecified address.
pub fn parse_prefix(text: &str, at: usize, r: &mut DiagnosticCollector<'_>) -> Option<IpNet> {
    let parsed = match text.parse::<IpAddr>() {
        Ok(address) => Some(IpNet::from(address)),
        Err(_) => text.parse::<IpNet>().ok(),
    };
    let Some(prefix) = parsed else {
        let default_help = || "write 192.0.2.0/24, 192.0.2.1, 2001:db8::/32 or 2001:db8::1".to_string();
        let help = suggest_address_fix(text).unwrap_or_else(default_help);
        r.error(at, format!("{} is not an address or a prefix", quote_for_message(text)), help);
        return None;
    };
    if has_leading_zeros(text) {
        r.error_unless_committed(
            at,
            format!("{} is not an address or a prefix", quote_for_message(text)),
            suggest_address_fix(text),
        );
    }
    if let IpAddr::V6(v6) = prefix.addr()
        && let Some(v4) = v6.to_ipv4_mapped()
    {
        let help = format!("write the IPv4 address: {v4}");
        r.error(at, format!("{} is an IPv4 address written as IPv6", quote_for_message(text)), help);
        return None;
    }
    if prefix.addr().is_unspecified() && prefix.prefix_len() == prefix.max_prefix_len() {
        let default_route = if prefix.addr().is_ipv4() { "0.0.0.0/0" } else { "::/0" };
        let message = format!("{} is the unspecified address and matches no host", quote_for_message(text));
        r.warn(at, message, format!("write \"any\" for all hosts, or \"{default_route}\""));
    }
    if prefix.trunc() != prefix {
        let help = format!("write {} for the prefix, or {} for the address", prefix.trunc(), prefix.addr());
        r.error(at, format!("{} has host bits set", quote_for_message(text)), help);
        return None;
    }
    refuse_inside_nat64_prefix(prefix, at, r)
}

/// Returns `net`, or reports an error if it is a part of a NAT64 prefix. The policy knows such hosts only by their
/// IPv4 addresses.
pub(crate) fn refuse_inside_nat64_prefix(
    net: IpNet,
    at: usize,
    r: &mut DiagnosticCollector<'_>,
) -> Option<IpNet> {
    let inside = r.nat64_prefixes.iter().find_map(|prefix| Some((*prefix, prefix.embedded_net(net)?)));
    let Some((prefix, v4)) = inside.filter(|(_, v4)| v4.prefix_len() > 0) else { return Some(net) };
    let [net, v4] = [net, v4].map(|it| match it.prefix_len() == it.max_prefix_len() {
        true => it.addr().to_string(),
        false => it.to_string(),
    });
    r.error(
        at,
        format!("{net} is inside the NAT64 prefix {prefix}, where it stands for {v4}"),
        format!("write the IPv4 address: {v4}"),
    );
    None
}
