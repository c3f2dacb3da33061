//! Locates a WireGuard peer in a policy's text, so that a command can remove the peer without reformatting
//! the rest.

use crate::fields::array_elements_or_single_value;
use std::ops::Range;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Returns the bytes to delete from `text` in order to remove the peer `name`, or `None` if there is no such
/// peer. Comments above and below the peer's table are not included, because they may describe other tables.
pub fn wireguard_peer_range(text: &str, name: &str) -> Option<Range<usize>> {
    wireguard_peer_ranges(text, |it| it == name).into_iter().next()
}

/// Like [`wireguard_peer_range`], for all peers with a wanted name, in text order.
pub(crate) fn wireguard_peer_ranges(text: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<Range<usize>> {
    let document: Option<Spanned<DeTable<'_>>> = DeTable::parse(text).ok();
    let peers: Option<&Spanned<DeValue<'_>>> =
        document.as_ref().and_then(|it| it.get_ref().get("wireguard")?.get_ref().as_table()?.get("peer"));
    let wanted = peers.into_iter().flat_map(array_elements_or_single_value).filter(|peer| {
        peer.get_ref()
            .as_table()
            .and_then(|table| table.get("name")?.get_ref().as_str())
            .is_some_and(&is_wanted)
    });
    wanted.filter_map(|peer| table_range(text, peer)).collect()
}

fn table_range(text: &str, peer: &Spanned<DeValue<'_>>) -> Option<Range<usize>> {
    let span: Range<usize> = peer.span();
    if text[span.start..].starts_with('{') {
        // An inline table is an element of a list, so its comma must go too.
        let after_comma: Option<&str> = text[span.end..].trim_start().strip_prefix(',');
        return Some(span.start..after_comma.map_or(span.end, |rest| text.len() - rest.len()));
    }
    let last_value_end: usize = peer.get_ref().as_table()?.iter().map(|(_, value)| value.span().end).max()?;
    let end: usize = text[last_value_end..].find('\n').map_or(text.len(), |at| last_value_end + at + 1);
    let before: &str = text[..span.start].trim_end_matches([' ', '\t']);
    let blank_line_bytes: usize = usize::from(before.ends_with("\n\n"));
    Some(before.len() - blank_line_bytes..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remove(text: &str, name: &str) -> Option<String> {
        let range = wireguard_peer_range(text, name)?;
        Some(format!("{}{}", &text[..range.start], &text[range.end..]))
    }

    /// Fails if a part of the peer stays, or if a neighbouring table or comment is damaged.
    #[test]
    fn range_covers_exactly_one_peer() {
        let start = "[wireguard]\ngroup = 1\n";
        let ann = "\n[[wireguard.peer]]\nname = 'ann'\nallowed = [\n  \"10.0.0.1\",\n] # laptop\n";
        let rule = "# A rule.\n[[rule]]\nname = \"bob\"\n";
        let bob = "  [[ wireguard.peer ]]\ndescription = \"\"\"\n[[rule]]\n\"\"\"\nname = \"bob\"";
        let text = [start, ann, rule, bob].concat();
        assert_eq!(remove(&text, "ann"), Some([start, rule, bob].concat()));
        assert_eq!(remove(&text, "bob"), Some([start, ann, rule].concat()));
        assert_eq!(remove(&text, "an"), None);
    }

    #[test]
    fn inline_peer_is_removed_with_its_comma() {
        let text = "[wireguard]\npeer = [{ name = \"a\" }, { name = \"b\" }]\n";
        assert_eq!(remove(text, "a").unwrap(), "[wireguard]\npeer = [ { name = \"b\" }]\n");
        assert_eq!(remove(text, "b").unwrap(), "[wireguard]\npeer = [{ name = \"a\" }, ]\n");
    }
}
