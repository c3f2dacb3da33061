//! Policy routing rules (`ip rule`), which select the routing tables to search for a packet, and their order.

use super::table::{Route, RouteMatch, RouteTable};
use super::{PortId, TableId};
use crate::addr::Addr;
use ipnet::IpNet;

/// The packet fields that a route lookup depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteKey {
    pub src: Addr,
    pub dst: Addr,
    /// The ingress interface, if known.
    pub ingress_port: Option<PortId>,
}

/// A policy routing rule. It applies to the address family of its prefixes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoutingRule {
    /// The source prefix to match.
    pub from: IpNet,
    /// The destination prefix to match.
    pub to: IpNet,
    /// The ingress interface to match. `None` matches any interface.
    pub ingress_port: Option<PortId>,
    /// Inverts the match.
    pub inverted: bool,
    /// Set if the rule also has a selector that the dataplane cannot evaluate, such as a firewall mark. Rules
    /// with the same number have the same selector, so it matches a given packet in all of them or in none.
    pub unsupported_selector_id: Option<u8>,
    pub action: RoutingAction,
}

/// The action of a routing rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RoutingAction {
    /// Looks up the packet in a table. If the table has no route, the search continues with the next rule.
    Lookup {
        table: TableId,
        /// Ignores a forwarding route whose prefix length is this value or less (`suppress_prefixlength`).
        suppress_prefix_len: Option<u8>,
    },
    /// Ends the search with a route that does not forward, such as blackhole or prohibit.
    Reject(Route),
    /// Ends the search without a route.
    NoRoute,
}

/// The result of matching a packet against a rule. `Unknown` means that it depends on a selector that the
/// dataplane cannot evaluate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleMatch {
    No,
    Yes,
    Unknown,
}

impl RoutingRule {
    /// Returns a rule that matches every packet of one address family. `default_prefix` must be that family's
    /// default prefix.
    pub fn match_all(default_prefix: IpNet, action: RoutingAction) -> RoutingRule {
        RoutingRule {
            from: default_prefix,
            to: default_prefix,
            ingress_port: None,
            inverted: false,
            unsupported_selector_id: None,
            action,
        }
    }

    #[inline]
    fn match_packet(&self, src: Addr, dst: Addr, input: Option<PortId>) -> RuleMatch {
        let contains = |net: &IpNet, host: Addr| net.prefix_len() == 0 || net.contains(&host.to_ip());
        let known_selectors_match = contains(&self.from, src)
            && contains(&self.to, dst)
            && (self.ingress_port.is_none() || self.ingress_port == input);
        match (known_selectors_match, self.unsupported_selector_id) {
            (true, Some(_)) => RuleMatch::Unknown,
            (known_selectors_match, _) if known_selectors_match != self.inverted => RuleMatch::Yes,
            _ => RuleMatch::No,
        }
    }

    /// Applies the rule's action. Returns `None` if the search continues with the next rule, and `Some(None)`
    /// if it ends without a route.
    #[inline(always)]
    fn apply_action<'a>(
        &'a self,
        tables: &'a [RouteTable],
        src: Addr,
        dst: Addr,
    ) -> Option<Option<RouteMatch<'a>>> {
        let (table, suppress_prefix_len) = match &self.action {
            RoutingAction::Lookup { table, suppress_prefix_len } => (table, *suppress_prefix_len),
            RoutingAction::Reject(route) => return Some(Some(RouteMatch::outside_tables(route))),
            RoutingAction::NoRoute => return Some(None),
        };
        let matched: RouteMatch<'a> = tables.get(usize::from(table.0))?.longest_prefix_match(src, dst)?;
        let is_suppressed = |limit: u8| matched.prefix_len <= limit;
        match matched.route {
            Route::Throw => None,
            Route::Via(_) if suppress_prefix_len.is_some_and(is_suppressed) => None,
            _ => Some(Some(matched)),
        }
    }
}

/// Returns the route that the rules select for a packet, or `None` if there is no route.
#[inline(always)]
pub(super) fn find_route<'a>(
    rules: &'a [RoutingRule],
    tables: &'a [RouteTable],
    key: &RouteKey,
) -> Option<RouteMatch<'a>> {
    for (index, rule) in rules.iter().enumerate() {
        match rule.match_packet(key.src, key.dst, key.ingress_port) {
            RuleMatch::No => {}
            RuleMatch::Yes => {
                if let Some(outcome) = rule.apply_action(tables, key.src, key.dst) {
                    return outcome;
                }
            }
            RuleMatch::Unknown => return find_route_for_all_outcomes(&rules[index..], tables, key),
        }
    }
    None
}

/// Like `find_route`, for rules with selectors that the dataplane cannot evaluate. Returns `Route::Unsupported`
/// unless all possible outcomes agree.
#[cold]
fn find_route_for_all_outcomes<'a>(
    rules: &'a [RoutingRule],
    tables: &'a [RouteTable],
    key: &RouteKey,
) -> Option<RouteMatch<'a>> {
    static UNSUPPORTED_ROUTE: Route = Route::Unsupported;
    let unsupported = || Some(RouteMatch::outside_tables(&UNSUPPORTED_ROUTE));
    let route_of = |outcome: Option<RouteMatch<'a>>| outcome.map(|matched| matched.route);
    let (src, dst) = (key.src, key.dst);
    let (mut found, mut possible_outcome, mut decided_selectors) = (None, None, 0u64);
    for rule in rules {
        let rule_match = rule.match_packet(src, dst, key.ingress_port);
        // Only 64 distinct unknown selectors are tracked. Rules with further ones are treated as independent,
        // which can only reject more packets.
        let selector_bit = rule.unsupported_selector_id.and_then(|n| 1u64.checked_shl(n.into())).unwrap_or(0);
        if rule_match == RuleMatch::No
            || (rule_match == RuleMatch::Unknown && decided_selectors & selector_bit != 0)
        {
            continue;
        }
        let Some(outcome) = rule.apply_action(tables, src, dst) else { continue };
        if rule_match == RuleMatch::Yes {
            found = outcome;
            break;
        }
        if possible_outcome.is_some_and(|other| route_of(other) != route_of(outcome)) {
            return unsupported();
        }
        (possible_outcome, decided_selectors) = (Some(outcome), decided_selectors | selector_bit);
    }
    if possible_outcome.is_some_and(|other| route_of(other) != route_of(found)) {
        unsupported()
    } else {
        found
    }
}

/// Returns the tables of all rules that certainly match a packet, in order, up to the first such rule that
/// ends the search.
pub(super) fn selected_tables<'a>(
    rules: &'a [RoutingRule],
    tables: &'a [RouteTable],
    key: RouteKey,
) -> impl Iterator<Item = &'a RouteTable> {
    rules
        .iter()
        .filter(move |rule| rule.match_packet(key.src, key.dst, key.ingress_port) == RuleMatch::Yes)
        .map_while(|rule| match rule.action {
            RoutingAction::Lookup { table, .. } => Some(table),
            RoutingAction::Reject(_) | RoutingAction::NoRoute => None,
        })
        .filter_map(|table| tables.get(usize::from(table.0)))
}
