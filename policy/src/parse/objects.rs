//! Parses `[[zone]]`, `[[address_set]]` and `[[application]]`, and registers their names.

use crate::fields::{self, looks_like_address, parse_port_range, parse_prefix, parse_protocol};
use crate::keys::TableKeys;
use crate::location::quote_for_message;
use crate::parse::keys::{ADDRESS_SET_KEYS, APPLICATION_KEYS, TERM_KEYS, ZONE_KEYS};
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_rules::PROTOCOLS_WITH_PORTS;
use tidegate_rules::addr::{icmp_query_port, proto};
use tidegate_rules::predefined;
use tidegate_rules::{AddressSet, Alg, Application, ApplicationTerm, PortRange, Zone};
use toml::de::DeTable;

/// Maximum number of zones in a policy.
pub const ZONES_MAX: usize = 1024;
/// Maximum number of address sets in a policy.
pub const ADDRESS_SETS_MAX: usize = 65_535;
/// Maximum number of prefixes in a policy, including those written directly in rules.
pub const PREFIXES_PER_POLICY_MAX: usize = 1_000_000;
/// Maximum number of applications in a policy.
pub const APPLICATIONS_MAX: usize = 16_384;
/// Maximum number of terms in one application.
const TERMS_PER_APPLICATION_MAX: usize = 1024;

/// Maps the names of one kind of object to their indexes.
pub(crate) type IndexByName = BTreeMap<Arc<str>, u32>;

/// Returns advice on reducing the number of `[[key]]` tables.
fn too_many_tables_help(key: &str) -> &'static str {
    match key {
        "zone" => "merge zones that have the same rules",
        "address_set" => "merge sets that are used together, or write single prefixes directly in the rules",
        "application" => {
            "combine related applications into one [[application]] with several [[application.term]] \
             entries"
        }
        "limit" => "use one limit for several zones or rules: each source is still counted separately",
        "schedule" => {
            "use one schedule for all rules that have the same times, and `expires` for temporary rules"
        }
        "uplink" => "declare only the providers that the nodes must probe",
        "virtual_service" => "list several addresses and applications in one table",
        "wireguard.peer" => "use one tunnel for each site's router instead of one tunnel for each device",
        _ => "use larger prefixes to merge entries that differ only in their addresses",
    }
}

/// Opens up to `max` `[[key]]` tables and adds their names to `index`. A table with a missing, invalid or
/// duplicate name is still returned for validation, with `None` as its name, but nothing can refer to it.
pub(crate) fn open_named_tables<'t>(
    root: &TomlSection<'t>,
    key: &str,
    keys: TableKeys,
    max: usize,
    index: &mut IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(TomlSection<'t>, Option<Arc<str>>)> {
    let tables = root.array_of_tables(key.rsplit('.').next().unwrap_or(key), key, r);
    if let Some((at, _)) = tables.get(max) {
        r.error(
            *at,
            format!("the policy has more than {max} [[{key}]] tables"),
            too_many_tables_help(key).to_string(),
        );
    }
    let mut name_offsets: BTreeMap<Arc<str>, usize> = BTreeMap::new();
    let mut sections = Vec::new();
    for (i, (at, table)) in tables.into_iter().take(max).enumerate() {
        let label = table_label(key, table);
        let section = TomlSection::open(table, at, label, keys, r);
        let name = section.name(r).and_then(|(at, name)| match name_offsets.get(&name) {
            None => {
                name_offsets.insert(name.clone(), at);
                index.insert(name.clone(), i as u32);
                Some(name)
            }
            Some(first_offset) => {
                let (line, _) = r.line_starts.line_and_column(*first_offset);
                let message = format!("{key} `{name}` is already defined on line {line}");
                r.error(at, message, "choose another name, or merge the two definitions".to_string());
                None
            }
        });
        sections.push((section, name));
    }
    sections
}

/// Returns the label for a table in diagnostics. The label includes the table's name unless the name is
/// missing or too long.
pub(crate) fn table_label(key: &str, table: &DeTable<'_>) -> String {
    match table.get("name").and_then(|v| v.get_ref().as_str()) {
        Some(name) if name.len() <= crate::reader::NAME_BYTES_MAX => {
            format!("{key} {}", crate::location::quote_for_message(name))
        }
        _ => format!("[[{key}]]"),
    }
}

/// Substitutes a placeholder for an invalid name. The policy is rejected in that case anyway.
pub(crate) fn name_or_placeholder(name: Option<Arc<str>>) -> Arc<str> {
    name.unwrap_or_else(|| "?".into())
}

/// Parses `[[zone]]`. Each zone is returned with its section, because `services` and `limit` refer to other
/// objects. The caller parses these two keys.
pub(crate) fn parse_zones<'t>(
    root: &TomlSection<'t>,
    index: &mut IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(TomlSection<'t>, Zone)> {
    open_named_tables(root, "zone", ZONE_KEYS, ZONES_MAX, index, r)
        .into_iter()
        .map(|(section, name)| {
            let (name, description, text_offset) =
                (name_or_placeholder(name), section.description(r), section.header_offset);
            let reverse_path = match section.boolean("reverse_path", r) {
                Some(true) => tidegate_rules::ReversePath::Strict,
                Some(false) => tidegate_rules::ReversePath::Off,
                None => tidegate_rules::ReversePath::Narrow,
            };
            let zone: Zone = Zone {
                name,
                description,
                permitted_host_services: None,
                limit: None,
                reverse_path,
                text_offset,
            };
            (section, zone)
        })
        .collect()
}

/// Parses `[[address_set]]`, and deducts its prefixes from the policy's budget in `prefixes_left`.
pub(crate) fn parse_address_sets(
    root: &TomlSection<'_>,
    index: &mut IndexByName,
    prefixes_left: &mut usize,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<AddressSet> {
    let mut sets = Vec::new();
    for (section, name) in
        open_named_tables(root, "address_set", ADDRESS_SET_KEYS, ADDRESS_SETS_MAX, index, r)
    {
        section.description(r);
        if name.as_deref().is_some_and(looks_like_address) {
            let message = format!(
                "the name of {} is ambiguous: in a rule, the name would be mistaken for an IP address",
                section.diagnostic_label
            );
            r.error(section.header_offset, message, "choose a name that starts with a letter".to_string());
        }
        section.require("prefixes", "add prefixes = [\"192.0.2.0/24\"]", r);
        let texts = section.strings("prefixes", r).unwrap_or_default();
        let mut prefixes = Vec::with_capacity(texts.len().min(*prefixes_left));
        for (at, text) in texts {
            if !consume_prefix_budget(prefixes_left, at, r) {
                break;
            }
            prefixes.extend(parse_prefix(text, at, r));
        }
        sets.push(AddressSet {
            name: name_or_placeholder(name),
            prefixes,
            text_offset: section.header_offset,
        });
    }
    sets
}

/// Deducts one prefix from the policy's budget. Returns false if the limit is exceeded, and reports an error
/// the first time. `prefixes_left` must start at `PREFIXES_MAX + 1`, because 0 means that the error was already
/// reported.
pub(crate) fn consume_prefix_budget(
    prefixes_left: &mut usize,
    at: usize,
    r: &mut DiagnosticCollector<'_>,
) -> bool {
    match *prefixes_left {
        0 => false,
        1 => {
            *prefixes_left = 0;
            let help = "aggregate adjacent prefixes";
            r.error(
                at,
                format!("more than {PREFIXES_PER_POLICY_MAX} prefixes in the policy"),
                help.to_string(),
            );
            false
        }
        _ => {
            *prefixes_left -= 1;
            true
        }
    }
}

/// Parses `[[application]]` (J3).
pub(crate) fn parse_applications(
    root: &TomlSection<'_>,
    index: &mut IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<Application> {
    let mut applications = Vec::new();
    for (section, name) in
        open_named_tables(root, "application", APPLICATION_KEYS, APPLICATIONS_MAX, index, r)
    {
        section.description(r);
        if let Some(name) = name.as_deref().filter(|n| predefined::find_by_exact_name(n).is_some()) {
            let message = format!("`{name}` is a predefined application and cannot be redefined");
            r.error(section.header_offset, message, format!("choose another name, such as `my-{name}`"));
        }
        let inactivity_timeout = section.ttl("inactivity_timeout", r);
        let terms = parse_terms(&section, r);
        let alg = parse_alg(&section, &terms, r);
        let (name, text_offset) = (name_or_placeholder(name), section.header_offset);
        applications.push(Application { name, terms, inactivity_timeout, alg, text_offset });
    }
    applications
}

/// Parses `alg`, which selects the application-layer gateway for an application's flows (J12).
fn parse_alg(section: &TomlSection<'_>, terms: &[ApplicationTerm], r: &mut DiagnosticCollector<'_>) -> Alg {
    let Some((at, text)) = section.string_with_offset("alg", r) else { return Alg::default() };
    match text {
        "ignore" => Alg::Ignore,
        "ftp" => {
            if !terms.is_empty() && terms.iter().all(|term| term.protocol != proto::TCP) {
                let message = format!(
                    "`alg` in {} is \"ftp\", but the application does not match TCP",
                    section.diagnostic_label
                );
                r.error(at, message, "FTP uses TCP: correct the protocol, or remove `alg`".to_string());
            }
            Alg::Ftp
        }
        other => {
            let message = format!(
                "`alg` in {} has the invalid value {}",
                section.diagnostic_label,
                quote_for_message(other)
            );
            r.error(at, message, "write \"ignore\" or \"ftp\"".to_string());
            Alg::default()
        }
    }
}

/// Parses an application's terms: either one inline protocol with its ports, or a list of
/// `[[application.term]]`.
fn parse_terms(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<ApplicationTerm> {
    let tables = section.array_of_tables("term", "application.term", r);
    let inline_key = TERM_KEYS.names().find(|key| section.get(key).is_some());
    if section.get("term").is_none() {
        return parse_term(section, r);
    }
    if let Some(key) = inline_key {
        let message =
            format!("{} has both `{key}` and [[application.term]] entries", section.diagnostic_label);
        r.error(section.header_offset, message, format!("move `{key}` into an [[application.term]]"));
    }
    if tables.is_empty() {
        r.error(
            section.header_offset,
            format!("{} has an empty `term` list, so it would match no traffic", section.diagnostic_label),
            None,
        );
    }
    if let Some((at, _)) = tables.get(TERMS_PER_APPLICATION_MAX) {
        let help = "merge adjacent ports into ranges, or split the application";
        let message = format!(
            "{} has more than {TERMS_PER_APPLICATION_MAX} [[application.term]] entries",
            section.diagnostic_label
        );
        r.error(*at, message, help.to_string());
    }
    let mut terms = Vec::new();
    for (at, table) in tables.into_iter().take(TERMS_PER_APPLICATION_MAX) {
        let label = format!("a term of {}", section.diagnostic_label);
        terms.extend(parse_term(&TomlSection::open(table, at, label, TERM_KEYS, r), r));
    }
    if terms.len() > TERMS_PER_APPLICATION_MAX {
        let message =
            format!("{} has more than {TERMS_PER_APPLICATION_MAX} port ranges", section.diagnostic_label);
        r.error(section.header_offset, message, "merge adjacent ports, or split the application".to_owned());
    }
    terms
}

/// Returns one term for each combination of a source and a destination port range.
fn parse_term(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<ApplicationTerm> {
    let help = "add a protocol name or number, such as protocol = \"tcp\"";
    let Some(value) = section.require("protocol", help, r) else { return Vec::new() };
    let protocol = parse_protocol(value, 1, &section.diagnostic_label, r);
    let mut ranges = |key| {
        let Some(value) = section.get(key) else { return vec![PortRange::ALL] };
        if let Some(protocol) = protocol.filter(|p| !PROTOCOLS_WITH_PORTS.contains(p)) {
            let message =
                format!("{} has `{key}`, but protocol {protocol} has no ports", section.diagnostic_label);
            let help = "remove the key: only tcp, udp and sctp have ports";
            r.error(crate::reader::start_offset(value), message, help.to_string());
            return Vec::new();
        }
        let values = fields::port_or_protocol_list(section, key, r);
        values.iter().filter_map(|value| parse_port_range(value, key, &section.diagnostic_label, r)).collect()
    };
    let (sources, destinations) = (ranges("source_port"), ranges("destination_port"));
    let destinations = parse_icmp_query(section, protocol, r).map_or(destinations, |query| vec![query]);
    let Some(protocol) = protocol else { return Vec::new() };
    if sources.len() > 1 && destinations.len() > 1 {
        let message = format!("{} has lists of both source and destination ports", section.diagnostic_label);
        r.error(
            section.header_offset,
            message,
            "write one [[application.term]] for each source port".to_owned(),
        );
        return Vec::new();
    }
    let terms_from = |source_ports| {
        destinations.iter().map(move |&destination_ports| ApplicationTerm {
            protocol,
            source_ports,
            destination_ports,
        })
    };
    sources.into_iter().flat_map(terms_from).collect()
}

/// Parses `icmp_type` and `icmp_code`, and returns the pseudo destination port that represents this ICMP
/// query in a flow. Returns `None` if `icmp_type` is absent or invalid.
fn parse_icmp_query(
    section: &TomlSection<'_>,
    protocol: Option<u8>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<PortRange> {
    let mut has_icmp_key = false;
    for key in ["icmp_type", "icmp_code"] {
        let Some(value) = section.get(key) else { continue };
        has_icmp_key = true;
        if let Some(protocol) = protocol.filter(|p| ![proto::ICMP, proto::ICMPV6].contains(p)) {
            let message =
                format!("{} has `{key}`, but protocol {protocol} is not ICMP", section.diagnostic_label);
            r.error(
                crate::reader::start_offset(value),
                message,
                "write protocol = \"icmp\" or \"icmpv6\"".to_string(),
            );
            return None;
        }
    }
    if !has_icmp_key {
        return None;
    }
    if let Some(code) = section.integer_within("icmp_code", 0..=255, r).filter(|code| *code != 0) {
        let at = section.get("icmp_code").map_or(section.header_offset, crate::reader::start_offset);
        let message = format!(
            "`icmp_code` in {} is {code} and can never match: ICMP queries (such as echo requests) \
             always have code 0",
            section.diagnostic_label
        );
        r.error(at, message, format!("remove `icmp_code`; {}", fields::ICMP_QUERIES_ONLY_HELP));
    }
    let Some(value) = section.get("icmp_type") else {
        let help = "add icmp_type = \"echo-request\", or remove `icmp_code`";
        r.error(
            section.header_offset,
            format!("{} has `icmp_code`, but no `icmp_type`", section.diagnostic_label),
            help.to_string(),
        );
        return None;
    };
    let port =
        icmp_query_port(protocol?, fields::parse_icmp_type(value, protocol?, &section.diagnostic_label, r)?);
    Some(PortRange { first: port, last: port })
}

/// Resolves a table's `group` key to the index of an `[[auth_group]]`.
pub(crate) fn resolve_auth_group(
    section: &TomlSection<'_>,
    groups: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Option<u32> {
    section.require("group", "add group = \"...\", the name of an [[auth_group]]", r)?;
    let (at, name) = section.string_with_offset("group", r)?;
    if let Some(group) = groups.get(name) {
        return Some(*group);
    }
    let help =
        match closest_name_with_budget(name, groups.keys().map(|k| &**k), &mut r.suggestion_comparisons_left)
        {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None => "declare it as [[auth_group]]".to_string(),
        };
    r.report_missing_if_fully_parsed(at, format!("there is no auth_group {}", quote_for_message(name)), help);
    None
}
