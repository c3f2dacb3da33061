//! Extracts the interfaces that `[[group]]` refers to and the prefixes of `[wireguard]` and `[[nat64]]`, with their
//! source positions.
//!
//! Interfaces are defined on the nodes, not in the policy. The caller queries the nodes, and uses these
//! positions to report invalid references.

use crate::fields::array_elements_or_single_value;
use crate::location::LineStarts;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_rules::{InterfaceReference, NetworkReferences};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The result may be incomplete if the document has errors.
pub(super) fn find_network_references(document: &DeTable<'_>, lines: &LineStarts<'_>) -> NetworkReferences {
    NetworkReferences {
        interfaces: interface_references(document, lines),
        wireguard_prefixes: wireguard_routed_prefixes(document, lines),
        nat64_prefixes: values_of_tables(document, "nat64", "prefix")
            .flat_map(strings_with_offsets)
            .filter_map(|(at, text)| Some((text.parse().ok()?, lines.line_and_column(at))))
            .collect(),
    }
}

fn interface_references(document: &DeTable<'_>, lines: &LineStarts<'_>) -> Vec<InterfaceReference> {
    let of_groups = |key: &'static str| values_of_tables(document, "group", key).map(Spanned::get_ref);
    let addresses = of_groups("addresses").filter_map(DeValue::as_table).flatten();
    let with_address = addresses.flat_map(|(port, value)| {
        let name = port.get_ref().as_ref();
        strings_with_offsets(value).filter_map(move |(at, text)| Some((at, name, Some(text.parse().ok()?))))
    });
    let monitors = of_groups("monitors").filter_map(DeValue::as_array);
    let ports = monitors.flat_map(|all| all.iter()).filter_map(|it| it.get_ref().as_table()?.get("port"));
    let ports = ports.chain(values_of_tables(document, "uplink", "interface"));
    let monitored = ports.flat_map(strings_with_offsets).map(|(at, name)| (at, name, None));
    let mut found: Vec<_> = with_address.chain(monitored).collect();
    found.sort_by_key(|(at, ..)| *at);
    let to_reference = |(at, port, virtual_address): (usize, &str, _)| InterfaceReference {
        interface_name: port.to_owned(),
        virtual_address,
        line_and_column: lines.line_and_column(at),
    };
    found.into_iter().map(to_reference).collect()
}

fn wireguard_routed_prefixes(document: &DeTable<'_>, lines: &LineStarts<'_>) -> Vec<(IpNet, (u32, u32))> {
    let section = document.get("wireguard").and_then(|it| it.get_ref().as_table());
    let Some(section) = section else { return Vec::new() };
    let peers = section.get("peer").into_iter().flat_map(array_elements_or_single_value);
    let allowed = peers.filter_map(|peer| peer.get_ref().as_table()?.get("allowed"));
    let parse_prefix = |(at, text): (usize, &str)| {
        Some((
            text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?,
            lines.line_and_column(at),
        ))
    };
    section
        .get("pool")
        .into_iter()
        .chain(allowed)
        .flat_map(strings_with_offsets)
        .filter_map(parse_prefix)
        .collect()
}

/// Iterates over the values of `key` in the array of tables `name`.
pub(crate) fn values_of_tables<'t>(
    document: &'t DeTable<'t>,
    name: &'static str,
    key: &'static str,
) -> impl Iterator<Item = &'t Spanned<DeValue<'t>>> {
    let tables = document.get(name).into_iter().flat_map(array_elements_or_single_value);
    tables.filter_map(move |it| it.get_ref().as_table()?.get(key))
}

/// Iterates over a single string or a list of strings, with the byte offset of each.
pub(crate) fn strings_with_offsets<'t>(
    value: &'t Spanned<DeValue<'t>>,
) -> impl Iterator<Item = (usize, &'t str)> {
    array_elements_or_single_value(value)
        .iter()
        .filter_map(|it| Some((it.span().start, it.get_ref().as_str()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_group_interfaces_with_locations() {
        // Fails if an interface reference is missed, and so never validated, or is reported at the wrong
        // position.
        let text = "[[group]]\nid = 1\naddresses = { outside = [\"10.0.1.1\", \"fe80::1\"], inside = \"10.0.2.1\" }\n\
                    monitors = [{ route = \"0.0.0.0/0\" }, { port = \"uplink\" }]\n[[group]]\nid = 2\n\
                    [group.addresses]\ndmz = \"10.0.3.1\"\n";
        let found = interface_references(DeTable::parse(text).unwrap().get_ref(), &LineStarts::new(text));
        let describe = |it: &InterfaceReference| {
            let address = it.virtual_address.map_or("-".to_owned(), |address| address.to_string());
            format!("{}:{} {} {address}", it.line_and_column.0, it.line_and_column.1, it.interface_name)
        };
        assert_eq!(
            found.iter().map(describe).collect::<Vec<_>>(),
            [
                "3:26 outside 10.0.1.1",
                "3:38 outside fe80::1",
                "3:59 inside 10.0.2.1",
                "4:47 uplink -",
                "8:7 dmz 10.0.3.1"
            ]
        );
    }
}
