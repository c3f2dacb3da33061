//! Parses addresses, ports and ranges. A range `a to b` may be on one line, on two lines or in nested blocks,
//! and always flattens to the same sequence of words.

use super::super::prefixes::{parse, range};
use super::super::tree::{Id, WordTree};
use ipnet::IpNet;

/// An inclusive port range.
pub(super) type Ports = (u16, u16);

/// Returns all words under a statement, in pre-order.
pub(super) fn words<'a>(tree: &'a WordTree<'_>, id: Id) -> Vec<&'a str> {
    let each = |below: Id| std::iter::once(tree.word(below)).chain(words(tree, below));
    tree.said(id, &[]).flat_map(each).collect()
}

/// Parses ports and ranges such as `80 8000 to 8010`. Returns `None` if any is invalid.
pub(super) fn ports(words: &[&str]) -> Option<Vec<Ports>> {
    let numbers = |(first, last): (&str, Option<&str>)| {
        let ports: Ports = (first.parse().ok()?, last.unwrap_or(first).parse().ok()?);
        Some(ports).filter(|(first, last)| first <= last)
    };
    ranges(words).into_iter().map(numbers).collect()
}

/// Parses prefixes and ranges such as `192.0.2.8/31 192.0.2.10/32 to 192.0.2.12/32` into a sorted, aggregated
/// list. Returns `None` if any is invalid.
pub(super) fn addresses(words: &[&str]) -> Option<Vec<IpNet>> {
    fn host(text: &str) -> &str {
        text.split('/').next().unwrap_or_default()
    }
    let mut all = Vec::new();
    for (first, last) in ranges(words) {
        match last {
            Some(last) => all.extend(range(host(first), host(last))?),
            None => all.push(parse(first)?),
        }
    }
    Some(IpNet::aggregate(&all))
}

fn ranges<'w>(mut words: &[&'w str]) -> Vec<(&'w str, Option<&'w str>)> {
    let mut all = Vec::new();
    loop {
        let (range, rest) = match words {
            [first, "to", last, rest @ ..] => ((*first, Some(*last)), rest),
            [one, rest @ ..] => ((*one, None), rest),
            [] => return all,
        };
        all.push(range);
        words = rest;
    }
}

/// Returns the number of addresses in a prefix, saturating at `usize::MAX`.
pub(super) fn size(net: IpNet) -> usize {
    1_usize.checked_shl(u32::from(net.max_prefix_len() - net.prefix_len())).unwrap_or(usize::MAX)
}

/// Returns true if two prefix lists have an address in common. Each list must be sorted and disjoint.
pub(super) fn overlap(mut these: &[IpNet], mut those: &[IpNet]) -> bool {
    while let ([this, later @ ..], [that, others @ ..]) = (these, those) {
        if this.contains(that) || that.contains(this) {
            return true;
        }
        if this.network() < that.network() { these = later } else { those = others }
    }
    false
}

/// Formats a prefix, omitting the length for a single host.
pub(super) fn short(prefix: IpNet) -> String {
    if size(prefix) == 1 { prefix.addr().to_string() } else { prefix.to_string() }
}

/// Formats a port range in policy file syntax.
pub(super) fn port_text((first, last): Ports) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}
