//! Addresses, ports and their ranges. `a to b` stands in one line, in two, or in blocks: all are the same words in order.

use super::super::prefixes::{parse, range};
use super::super::tree::{Id, WordTree};
use ipnet::IpNet;

/// The first and the last port of a range.
pub(super) type Ports = (u16, u16);

/// All words below a statement, each before those below it.
pub(super) fn words<'a>(tree: &'a WordTree<'_>, id: Id) -> Vec<&'a str> {
    let each = |below: Id| std::iter::once(tree.word(below)).chain(words(tree, below));
    tree.said(id, &[]).flat_map(each).collect()
}

/// `80 8000 to 8010`. `None`: something else is among them.
pub(super) fn ports(words: &[&str]) -> Option<Vec<Ports>> {
    let numbers = |(first, last): (&str, Option<&str>)| {
        let ports: Ports = (first.parse().ok()?, last.unwrap_or(first).parse().ok()?);
        Some(ports).filter(|(first, last)| first <= last)
    };
    ranges(words).into_iter().map(numbers).collect()
}

/// `192.0.2.8/31 192.0.2.10/32 to 192.0.2.12/32`, as few prefixes in order. `None`: something else is among them.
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

/// How many addresses a prefix has, as far as that fits.
pub(super) fn size(net: IpNet) -> usize {
    1_usize.checked_shl(u32::from(net.max_prefix_len() - net.prefix_len())).unwrap_or(usize::MAX)
}

/// Whether two lists of prefixes, each in order and without overlaps, have an address in common.
pub(super) fn overlap(mut these: &[IpNet], mut those: &[IpNet]) -> bool {
    while let ([this, later @ ..], [that, others @ ..]) = (these, those) {
        if this.contains(that) || that.contains(this) {
            return true;
        }
        if this.network() < that.network() { these = later } else { those = others }
    }
    false
}

/// A prefix; one of a single host as its address.
pub(super) fn short(prefix: IpNet) -> String {
    if size(prefix) == 1 { prefix.addr().to_string() } else { prefix.to_string() }
}

/// A range as the policy file writes it.
pub(super) fn port_text((first, last): Ports) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}
