//! Parses `virtual_mac` in `[[group]]`.

use crate::location::quote_for_message;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::RedundancyGroup;
use tidegate_rules::addr::{Addr, Mac};
use toml::de::DeValue;

const KEY: &str = "virtual_mac";
const DERIVED: &str = "auto";
const FORMS_HELP: &str =
    r#"write virtual_mac = ["inside"], or virtual_mac = { inside = "00:00:5e:00:01:33" }"#;

/// Returns the group's MAC address for each port. `taken` holds those of the earlier groups.
pub(super) fn parse_virtual_macs(
    section: &TomlSection<'_>,
    group: &RedundancyGroup,
    taken: &BTreeSet<Mac>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(Arc<str>, Mac)> {
    let label: String = format!("`{KEY}` in {}", section.diagnostic_label);
    let first_addresses: BTreeMap<&str, IpAddr> =
        group.virtual_addresses.iter().rev().map(|(port, address)| (&**port, *address)).collect();
    let balanced: BTreeSet<&str> = group.balanced_ports.iter().map(|port| &**port).collect();
    let mut named: BTreeSet<&str> = BTreeSet::new();
    let mut found: Vec<(Arc<str>, Mac)> = Vec::new();
    for (at, port, text) in read_entries(section, &label, r) {
        let mac = match first_addresses.get(port) {
            None => Err((
                "although the group has no address there".to_owned(),
                if port == DERIVED || parse_mac(port).is_some() {
                    FORMS_HELP
                } else {
                    "name only ports from the group's `addresses`"
                },
            )),
            Some(_) if !named.insert(port) => Err(("more than once".to_owned(), "name each port only once")),
            Some(_) if balanced.contains(port) => Err((
                "although it is in `balance`, which gives its hosts the nodes' own MAC addresses".to_owned(),
                "remove the port from one of the two",
            )),
            Some(first_address) => choose_mac(port, *first_address, text, taken),
        };
        match mac {
            Ok(mac) => found.push((port.into(), mac)),
            Err((problem, help)) => r.error(
                at,
                format!("{label} names port {} {problem}", quote_for_message(port)),
                help.to_owned(),
            ),
        }
    }
    found
}

/// Returns the offset, the port and the text of the address for each entry of the list or table.
fn read_entries<'t>(
    section: &TomlSection<'t>,
    label: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(usize, &'t str, &'t str)> {
    let Some(value) = section.get(KEY) else { return Vec::new() };
    match value.get_ref() {
        DeValue::Table(table) if !table.is_empty() => {
            let ports = TomlSection::open_without_key_check(table, start_offset(value), label.to_owned());
            let entry = |(_, port): (usize, &'t str)| {
                ports.string_with_offset(port, r).map(|(at, text)| (at, port, text))
            };
            ports.keys_with_offsets().filter_map(entry).collect()
        }
        DeValue::String(_) | DeValue::Array(_) => {
            section.strings(KEY, r).into_iter().flatten().map(|(at, port)| (at, port, DERIVED)).collect()
        }
        _ => {
            r.error(start_offset(value), format!("{label} names no port"), FORMS_HELP.to_owned());
            Vec::new()
        }
    }
}

/// Returns the port's MAC address, or else the end of an error message and its help.
fn choose_mac(
    port: &str,
    first_address: IpAddr,
    text: &str,
    taken: &BTreeSet<Mac>,
) -> Result<Mac, (String, &'static str)> {
    let mac: Option<Mac> =
        if text == DERIVED { Some(derive_mac(port, first_address)) } else { parse_mac(text) };
    match mac {
        None => Err((
            format!("with {}, which is not a MAC address", quote_for_message(text)),
            r#"write six bytes such as "00:00:5e:00:01:33", or "auto""#,
        )),
        Some(mac) if mac.0[0] & 1 != 0 || mac == Mac::default() => Err((
            format!("with {mac}, which is not a unicast address"),
            r#"use an address with an even first byte that is not all zeros, or "auto""#,
        )),
        Some(mac) if taken.contains(&mac) => Err((
            format!("with {mac}, which another group uses"),
            "give each group its own address, because groups can be active on different nodes",
        )),
        Some(mac) => Ok(mac),
    }
}

/// Returns a locally administered address. Hosts keep it in static entries, so no release may change the result.
fn derive_mac(port: &str, first_address: IpAddr) -> Mac {
    let hash =
        Sha256::new().chain_update(port).chain_update(Addr::from(first_address).0.to_be_bytes()).finalize();
    Mac([2, hash[0], hash[1], hash[2], hash[3], hash[4]])
}

/// Accepts the notations of Linux, Windows and Cisco: `00:00:5e:00:01:33`, `00-00-5E-00-01-33` and `0000.5e00.0133`.
fn parse_mac(text: &str) -> Option<Mac> {
    let (separator, width) = if text.contains('.') {
        ('.', 4)
    } else if text.contains('-') {
        ('-', 2)
    } else {
        (':', 2)
    };
    let is_valid: bool =
        text.split(separator).all(|it| it.len() == width && it.bytes().all(|it| it.is_ascii_hexdigit()));
    let digits: String = text.replace(separator, "");
    let [_, _, bytes @ ..] = u64::from_str_radix(&digits, 16).ok()?.to_be_bytes();
    (is_valid && digits.len() == 12).then_some(Mac(bytes))
}
