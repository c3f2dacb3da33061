//! The ports that `[[group]]` names and the prefixes of `[wireguard]`, each with its place in the text.
//!
//! Why it exists: which ports there are is known on the nodes and not in the policy. Whoever has asked them says of each name
//! whether it is right, and where it stands.

use crate::fields::each;
use crate::place::LineStarts;
use ipnet::IpNet;
use std::net::IpAddr;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// A port that a group names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortUse {
    /// Its name.
    pub port: String,
    /// The group's address behind it; `None`: a monitor names it.
    pub address: Option<IpAddr>,
    /// Line and column, both from 1, the column in characters.
    pub place: (u32, u32),
}

/// All that the groups of a policy name, in the order of the text. Of a text with errors some may be missing.
pub fn port_uses(text: &str) -> Vec<PortUse> {
    let Ok(document) = DeTable::parse(text) else { return Vec::new() };
    let groups = document.get_ref().get("group").and_then(|groups| groups.get_ref().as_array());
    let tables = || groups.into_iter().flat_map(|all| all.iter()).filter_map(|it| it.get_ref().as_table());
    let addresses = tables().filter_map(|table| table.get("addresses")?.get_ref().as_table()).flatten();
    let with_address = addresses.flat_map(|(port, value)| {
        let name = port.get_ref().as_ref();
        strings(value).filter_map(move |(at, text)| Some((at, name, Some(text.parse().ok()?))))
    });
    let monitors = tables().filter_map(|table| table.get("monitors")?.get_ref().as_array());
    let ports = monitors.flat_map(|all| all.iter()).filter_map(|it| it.get_ref().as_table()?.get("port"));
    let monitored = ports.flat_map(strings).map(|(at, name)| (at, name, None));
    let mut found: Vec<_> = with_address.chain(monitored).collect();
    found.sort_by_key(|(at, ..)| *at);
    let lines = LineStarts::new(text);
    let used = |(at, port, address): (usize, &str, _)| PortUse {
        port: port.to_owned(),
        address,
        place: lines.position(at),
    };
    found.into_iter().map(used).collect()
}

/// All that `[wireguard]` routes to tunnels, each with its line and column: none may be behind a port.
pub fn peer_prefixes(text: &str) -> Vec<(IpNet, (u32, u32))> {
    let document = text.contains("wireguard").then(|| DeTable::parse(text).ok()).flatten();
    let section = document.as_ref().and_then(|it| it.get_ref().get("wireguard")?.get_ref().as_table());
    let Some(section) = section else { return Vec::new() };
    let peers = section.get("peer").into_iter().flat_map(each);
    let allowed = peers.filter_map(|peer| peer.get_ref().as_table()?.get("allowed"));
    let lines = LineStarts::new(text);
    let read = |(at, text): (usize, &str)| {
        Some((text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?, lines.position(at)))
    };
    section.get("pool").into_iter().chain(allowed).flat_map(strings).filter_map(read).collect()
}

/// A string, or those of a list, with their places.
fn strings<'t>(value: &'t Spanned<DeValue<'t>>) -> impl Iterator<Item = (usize, &'t str)> {
    each(value).iter().filter_map(|it| Some((it.span().start, it.get_ref().as_str()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_port_that_a_group_names_is_found_at_its_place() {
        // Red when one is left out, so that nobody asks whether it exists, or the finding stands at another line.
        let text = "[[group]]\nid = 1\naddresses = { outside = [\"10.0.1.1\", \"fe80::1\"], inside = \"10.0.2.1\" }\n\
                    monitors = [{ route = \"0.0.0.0/0\" }, { port = \"uplink\" }]\n[[group]]\nid = 2\n\
                    [group.addresses]\ndmz = \"10.0.3.1\"\n";
        let found = port_uses(text);
        let words = |it: &PortUse| {
            let address = it.address.map_or("-".to_owned(), |address| address.to_string());
            format!("{}:{} {} {address}", it.place.0, it.place.1, it.port)
        };
        assert_eq!(
            found.iter().map(words).collect::<Vec<_>>(),
            [
                "3:26 outside 10.0.1.1",
                "3:38 outside fe80::1",
                "3:59 inside 10.0.2.1",
                "4:47 uplink -",
                "8:7 dmz 10.0.3.1"
            ]
        );
        assert!(port_uses("no toml").is_empty());
    }
}
