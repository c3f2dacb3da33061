//! Parses addresses, ports and ranges. A range `a to b` may be on one line, on two lines or in nested blocks,
//! and always flattens to the same sequence of words.

use super::super::tree::{ConfigTree, StatementId};
use crate::prefixes::{parse_prefix, range_to_prefixes};
use ipnet::IpNet;

/// An inclusive port range.
pub(super) type PortRange = (u16, u16);

/// Returns all words under a statement, in pre-order.
pub(super) fn descendant_words<'a>(tree: &'a ConfigTree<'_>, id: StatementId) -> Vec<&'a str> {
    let subtree_words =
        |child: StatementId| std::iter::once(tree.word(child)).chain(descendant_words(tree, child));
    tree.statements_at(id, &[]).flat_map(subtree_words).collect()
}

/// Parses ports and ranges such as `80 8000 to 8010`. Returns `None` if any is invalid.
pub(super) fn parse_port_ranges(words: &[&str]) -> Option<Vec<PortRange>> {
    let parse_range = |(first, last): (&str, Option<&str>)| {
        let ports: PortRange = (first.parse().ok()?, last.unwrap_or(first).parse().ok()?);
        Some(ports).filter(|(first, last)| first <= last)
    };
    group_words_into_ranges(words).into_iter().map(parse_range).collect()
}

/// Parses prefixes and ranges such as `192.0.2.8/31 192.0.2.10/32 to 192.0.2.12/32` into a sorted, aggregated
/// list. Returns `None` if any is invalid.
pub(super) fn parse_addresses(words: &[&str]) -> Option<Vec<IpNet>> {
    fn strip_prefix_len(text: &str) -> &str {
        text.split('/').next().unwrap_or_default()
    }
    let mut prefixes = Vec::new();
    for (first, last) in group_words_into_ranges(words) {
        match last {
            Some(last) => {
                prefixes.extend(range_to_prefixes(strip_prefix_len(first), strip_prefix_len(last))?)
            }
            None => prefixes.push(parse_prefix(first)?),
        }
    }
    Some(IpNet::aggregate(&prefixes))
}

fn group_words_into_ranges<'w>(mut words: &[&'w str]) -> Vec<(&'w str, Option<&'w str>)> {
    let mut ranges = Vec::new();
    loop {
        let (range, rest) = match words {
            [first, "to", last, rest @ ..] => ((*first, Some(*last)), rest),
            [single, rest @ ..] => ((*single, None), rest),
            [] => return ranges,
        };
        ranges.push(range);
        words = rest;
    }
}

/// Returns the number of addresses in a prefix, saturating at `usize::MAX`.
pub(super) fn address_count(net: IpNet) -> usize {
    1_usize.checked_shl(u32::from(net.max_prefix_len() - net.prefix_len())).unwrap_or(usize::MAX)
}

/// Returns true if two prefix lists have an address in common. Each list must be sorted and disjoint.
pub(super) fn prefixes_overlap(mut left: &[IpNet], mut right: &[IpNet]) -> bool {
    while let ([a, left_rest @ ..], [b, right_rest @ ..]) = (left, right) {
        if a.contains(b) || b.contains(a) {
            return true;
        }
        if a.network() < b.network() { left = left_rest } else { right = right_rest }
    }
    false
}

/// Formats a prefix, omitting the length for a single host.
pub(super) fn format_prefix(prefix: IpNet) -> String {
    if address_count(prefix) == 1 { prefix.addr().to_string() } else { prefix.to_string() }
}
