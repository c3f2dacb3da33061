//! Policy routing rules (`ip rule`), which select the routing tables to search for a packet, and their order.

use super::table::{Route, RouteTable};
use super::{PortId, TableId};
use crate::addr::Addr;
use ipnet::IpNet;
use std::net::IpAddr;

/// The packet fields that a route lookup depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteKey {
    pub src: Addr,
    pub dst: Addr,
    /// The ingress interface, if known.
    pub input: Option<PortId>,
}

/// A policy routing rule. It applies to the address family of its prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingRule {
    /// The source prefix to match.
    pub from: IpNet,
    /// The destination prefix to match.
    pub to: IpNet,
    /// The ingress interface to match. `None` matches any interface.
    pub input: Option<PortId>,
    /// Inverts the match.
    pub not: bool,
    /// Set if the rule also has a selector that the dataplane cannot evaluate, such as a firewall mark. Rules
    /// with the same number have the same selector, so it matches a given packet in all of them or in none.
    pub unknown: Option<u8>,
    pub then: Then,
}

/// The action of a routing rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Then {
    /// Looks up the packet in a table. If the table has no route, the search continues with the next rule.
    Ask {
        table: TableId,
        /// Ignores a forwarding route whose prefix length is this value or less (`suppress_prefixlength`).
        longer_than: Option<u8>,
    },
    /// Ends the search with a route that does not forward, such as blackhole or prohibit.
    Refuse(Route),
    /// Ends the search without a route.
    NoRoute,
}

/// The result of matching a packet against a rule. `Unknown` means that it depends on a selector that the
/// dataplane cannot evaluate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Applies {
    No,
    Yes,
    Unknown,
}

impl RoutingRule {
    /// Returns a rule that matches every packet of one address family. `any` must be that family's default
    /// prefix.
    pub fn all(any: IpNet, then: Then) -> RoutingRule {
        RoutingRule { from: any, to: any, input: None, not: false, unknown: None, then }
    }

    fn applies(&self, src: IpAddr, dst: IpAddr, input: Option<PortId>) -> Applies {
        let known = self.from.contains(&src)
            && self.to.contains(&dst)
            && (self.input.is_none() || self.input == input);
        match (known, self.unknown) {
            (true, Some(_)) => Applies::Unknown,
            (known, _) if known != self.not => Applies::Yes,
            _ => Applies::No,
        }
    }

    /// Applies the rule's action. Returns `None` if the search continues with the next rule, and `Some(None)`
    /// if it ends without a route.
    fn end<'a>(&'a self, tables: &'a [RouteTable], src: IpAddr, dst: IpAddr) -> Option<Option<&'a Route>> {
        let (table, longer_than) = match &self.then {
            Then::Ask { table, longer_than } => (table, *longer_than),
            Then::Refuse(route) => return Some(Some(route)),
            Then::NoRoute => return Some(None),
        };
        match tables.get(usize::from(table.0))?.find(src, dst)? {
            (_, Route::Throw) => None,
            (length, Route::Via(_)) if longer_than.is_some_and(|most| length <= most) => None,
            (_, route) => Some(Some(route)),
        }
    }
}

/// Returns the route that the rules select for a packet, or `None` if there is no route. If the result
/// depends on a selector that the dataplane cannot evaluate, all possible outcomes must agree. Otherwise,
/// returns `Route::NotFollowed`.
pub(super) fn find<'a>(
    rules: &'a [RoutingRule],
    tables: &'a [RouteTable],
    key: &RouteKey,
) -> Option<&'a Route> {
    static NOT_FOLLOWED: Route = Route::NotFollowed;
    let (src, dst) = (key.src.to_ip(), key.dst.to_ip());
    let (mut found, mut perhaps, mut ended) = (None, None, 0u64);
    for rule in rules {
        let applies = rule.applies(src, dst, key.input);
        // Only 64 distinct unknown selectors are tracked. Rules with further ones are treated as independent,
        // which can only reject more packets.
        let kind = rule.unknown.and_then(|n| 1u64.checked_shl(n.into())).unwrap_or(0);
        if applies == Applies::No || (applies == Applies::Unknown && ended & kind != 0) {
            continue;
        }
        let Some(end) = rule.end(tables, src, dst) else { continue };
        if applies == Applies::Yes {
            found = end;
            break;
        }
        if perhaps.is_some_and(|other| other != end) {
            return Some(&NOT_FOLLOWED);
        }
        (perhaps, ended) = (Some(end), ended | kind);
    }
    if perhaps.is_some_and(|other| other != found) { Some(&NOT_FOLLOWED) } else { found }
}
