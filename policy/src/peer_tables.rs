//! Compares the `[[wireguard.peer]]` tables of two policy texts, and copies tables from one text to another.
//!
//! Peers are often added on the cluster, while the rest of the policy is kept in a file. Applying that file
//! would remove those peers.

use crate::fields::array_elements_or_single_value;
use std::collections::BTreeSet;
use std::iter::Rev;
use std::ops::Range;
use std::str::SplitInclusive;
use tidegate_rules::{OLD_SERVER_ADDRESS_SET, PublicKey};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

const PEER_TABLE_HEADER: &str = "[[wireguard.peer]]";

/// One peer in a policy text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerTable {
    pub name: String,
    public_key: String,
    /// The table with its header and the comment lines directly above it, ending in a line break.
    text: String,
}

impl PeerTable {
    pub fn key(&self) -> Option<PublicKey> {
        self.public_key.parse().ok()
    }
}

/// Returns the peers of `active` that `proposed` has neither by name nor by public key, in text order. A peer
/// that is renamed or gets a new key is therefore not missing. Both texts must be valid TOML.
pub fn missing_peers(active: &str, proposed: &str) -> Vec<PeerTable> {
    let mut peers: Vec<PeerTable> = peer_tables(active);
    if !peers.is_empty() {
        let proposed: Vec<PeerTable> = peer_tables(proposed);
        let names: BTreeSet<&String> = proposed.iter().map(|peer| &peer.name).collect();
        let keys: BTreeSet<&String> = proposed.iter().map(|peer| &peer.public_key).collect();
        peers.retain(|peer| !names.contains(&peer.name) && !keys.contains(&peer.public_key));
    }
    peers
}

/// Returns `text` followed by the tables of `peers`. The lines of `text` keep their numbers.
pub fn append_peers(text: &str, peers: &[PeerTable]) -> String {
    append_tables(text, peers.iter().map(|peer| peer.text.as_str()))
}

/// Returns `text` followed by the address sets that only `active` has and that reserve the tunnel address of an
/// imported server. The imported peers may still use that address, for example for DNS.
pub fn append_reservations(text: &str, active: &str) -> String {
    let present: Vec<(String, String)> = reservations(text);
    let wanted: Vec<(String, String)> = reservations(active);
    let missing = wanted.iter().filter(|(name, _)| present.iter().all(|(other, _)| other != name));
    append_tables(text, missing.map(|(_, table)| table.as_str()))
}

fn append_tables<'a>(text: &str, tables: impl Iterator<Item = &'a str>) -> String {
    let mut result: String = text.to_owned();
    for table in tables {
        result.push_str(if result.ends_with('\n') { "\n" } else { "\n\n" });
        result.push_str(table);
    }
    result
}

/// Returns the name and the text of each address set that `gateway import` has added.
fn reservations(text: &str) -> Vec<(String, String)> {
    let document: Option<Spanned<DeTable<'_>>> =
        text.contains(OLD_SERVER_ADDRESS_SET).then(|| DeTable::parse(text).ok()).flatten();
    let sets: Option<&Spanned<DeValue<'_>>> =
        document.as_ref().and_then(|it| it.get_ref().get("address_set"));
    let read = |set: &Spanned<DeValue<'_>>| {
        let name: String =
            string_field(set, "name").filter(|name| name.starts_with(OLD_SERVER_ADDRESS_SET))?;
        Some((name, table_text(text, set, "[[address_set]]")?))
    };
    sets.into_iter().flat_map(array_elements_or_single_value).filter_map(read).collect()
}

/// Returns the peers of `text`, in text order.
pub fn peer_tables(text: &str) -> Vec<PeerTable> {
    let document: Option<Spanned<DeTable<'_>>> =
        text.contains("wireguard").then(|| DeTable::parse(text).ok()).flatten();
    let peers: Option<&Spanned<DeValue<'_>>> =
        document.as_ref().and_then(|it| it.get_ref().get("wireguard")?.get_ref().as_table()?.get("peer"));
    peers.into_iter().flat_map(array_elements_or_single_value).filter_map(|it| read_peer(text, it)).collect()
}

fn read_peer(text: &str, peer: &Spanned<DeValue<'_>>) -> Option<PeerTable> {
    Some(PeerTable {
        name: string_field(peer, "name")?,
        public_key: string_field(peer, "public_key")?,
        text: table_text(text, peer, PEER_TABLE_HEADER)?,
    })
}

fn string_field(table: &Spanned<DeValue<'_>>, key: &str) -> Option<String> {
    Some(table.get_ref().as_table()?.get(key)?.get_ref().as_str()?.to_owned())
}

/// Returns an element of an array of tables in the form in which it can be appended under `header`.
fn table_text(text: &str, element: &Spanned<DeValue<'_>>, header: &str) -> Option<String> {
    let table: &DeTable<'_> = element.get_ref().as_table()?;
    let mut entries: Vec<(&str, Range<usize>)> =
        table.iter().map(|(key, value)| (&**key.get_ref(), value.span())).collect();
    entries.sort_by_key(|(_, span)| span.start);
    let start: usize = element.span().start;
    Some(if text[start..].starts_with("[[") {
        let values_end: usize = entries.last()?.1.end;
        let end: usize = text[values_end..].find('\n').map_or(text.len(), |offset| values_end + offset);
        format!("{}\n", &text[start_of_leading_comments(text, start)..end])
    } else {
        // An inline table cannot be appended as it was written.
        let lines: Vec<String> =
            entries.into_iter().map(|(key, span)| format!("{key} = {}\n", &text[span])).collect();
        format!("{header}\n{}", lines.concat())
    })
}

/// Returns the offset of the first comment line directly above the line that contains `offset`, or the start
/// of that line if no comment precedes it.
fn start_of_leading_comments(text: &str, offset: usize) -> usize {
    let line_start: usize = text[..offset].rfind('\n').map_or(0, |at| at + 1);
    let lines_above: Rev<SplitInclusive<'_, char>> = text[..line_start].split_inclusive('\n').rev();
    line_start
        - lines_above.take_while(|line| line.trim_start().starts_with('#')).map(str::len).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[wireguard]\ngroup = 1\n";
    const ANN: &str = "\n# Ann's phone\n[[wireguard.peer]]\nname = \"ann\"\npublic_key = \"A\"\n\
                       preshared_key = \"hidden:1a2b3c4d\"\nallowed = [\n  \"10.98.0.1\",\n] # fixed\n";
    const BOB: &str = "\n[[wireguard.peer]]\nname = \"bob\"\npublic_key = \"B\"\n";

    fn keep_peers(active: &str, file: &str) -> String {
        append_peers(file, &missing_peers(active, file))
    }

    /// Fails if a table loses a key or a comment, takes its neighbour along, or changes on a second run.
    #[test]
    fn kept_tables_are_copied_verbatim() {
        let active: String = format!("{FILE}{ANN}\n# Old\n[[zone]]\nname = \"old\"\n{}", BOB.trim_end());
        let merged: String = keep_peers(&active, FILE.trim_end());
        assert_eq!(merged, format!("{FILE}{ANN}{BOB}"));
        assert_eq!(keep_peers(&merged, FILE), merged);
        assert_eq!(keep_peers(&merged.replace('\n', "\r\n"), FILE).replace('\r', ""), merged);
    }

    /// Fails if a peer that the file renames or gives a new key is reported as missing, and so duplicated.
    #[test]
    fn name_or_key_identifies_a_peer() {
        let active: String = format!("{FILE}{ANN}{BOB}");
        for bob in [BOB.to_owned(), BOB.replace("bob", "robert"), BOB.replace("\"B\"", "\"C\"")] {
            let missing: Vec<PeerTable> = missing_peers(&active, &format!("{FILE}{bob}"));
            assert_eq!(missing.iter().map(|peer| &*peer.name).collect::<Vec<_>>(), ["ann"], "{bob}");
        }
        assert_eq!(missing_peers(&active, "").len(), 2);
    }

    /// Fails if a deploy from a file frees the old server's address, or copies other address sets.
    #[test]
    fn reservation_is_kept_once() {
        let set = |name: &str| format!("\n[[address_set]]\nname = \"{name}\"\naddresses = \"10.8.0.1\"\n");
        let active = [FILE, &set(OLD_SERVER_ADDRESS_SET), &set("printers")].concat();
        let merged = append_reservations(FILE, &active);
        assert_eq!(merged, [FILE, &set(OLD_SERVER_ADDRESS_SET)].concat());
        assert_eq!(append_reservations(&merged, &active), merged);
    }

    /// Fails if a peer that is written as an inline table is lost.
    #[test]
    fn inline_peers_become_tables() {
        let active: String = format!("{FILE}peer = [{{ name = \"bob\", public_key = \"B\" }}]\n");
        assert_eq!(keep_peers(&active, FILE), format!("{FILE}{BOB}"));
    }
}
