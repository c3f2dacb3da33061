//! Policy routing rules (`ip rule`), which select the routing tables to search for a packet, and their order.

use super::table::{Route, RouteMatch, RouteTable};
use super::{PortId, RouteKey, TableId, TransportSelector};
use crate::addr::Addr;
use ipnet::IpNet;
use std::sync::Arc;

/// A policy routing rule. It applies to the address family of its prefixes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoutingRule {
    /// The source prefix to match.
    pub from: IpNet,
    /// The destination prefix to match.
    pub to: IpNet,
    /// The ingress interface to match. `None` matches any interface.
    pub ingress_port: Option<PortId>,
    pub transport: Option<TransportSelector>,
    /// Inverts the match.
    pub inverted: bool,
    /// Set if the rule also selects by something that a [`RouteKey`] lacks, such as a mark or a TOS. Rules
    /// with the same number have the same selector, so it matches a given packet in all of them or in none.
    pub unsupported_selector_id: Option<u8>,
    /// Whether that selector, after inversion, matches a packet without a mark. `None` if this is unknown.
    pub matches_unmarked: Option<bool>,
    pub action: RoutingAction,
    /// The rule as `ip rule` prints it.
    pub text: Arc<str>,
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
pub(super) enum RuleMatch {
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
            matches_unmarked: None,
            transport: None,
            text: Arc::default(),
            action,
        }
    }

    #[inline]
    pub(super) fn match_packet(&self, key: &RouteKey) -> RuleMatch {
        let contains = |net: &IpNet, host: Addr| net.prefix_len() == 0 || net.contains(&host.to_ip());
        let known_selectors_match = contains(&self.from, key.src)
            && contains(&self.to, key.dst)
            && (self.ingress_port.is_none() || self.ingress_port == key.ingress_port)
            && self.transport.as_ref().is_none_or(|transport| transport.matches(key));
        match (known_selectors_match, self.unsupported_selector_id) {
            (true, Some(_)) => RuleMatch::Unknown,
            (known_selectors_match, _) if known_selectors_match != self.inverted => RuleMatch::Yes,
            _ => RuleMatch::No,
        }
    }

    /// Returns whether the rule applies to a packet without a mark, if that is known.
    fn applies_if_unmarked(&self, rule_match: RuleMatch) -> Option<bool> {
        if rule_match == RuleMatch::Unknown {
            self.matches_unmarked
        } else {
            Some(rule_match == RuleMatch::Yes)
        }
    }

    /// Applies the rule's action. Returns `None` if the search continues with the next rule, and `Some(None)`
    /// if it ends without a route.
    #[inline(always)]
    pub(super) fn apply_action<'a>(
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
        match rule.match_packet(key) {
            RuleMatch::No => {}
            RuleMatch::Yes if rule.transport.is_none() => {
                if let Some(outcome) = rule.apply_action(tables, key.src, key.dst) {
                    return outcome;
                }
            }
            _ => return decide(&rules[index..], tables, key)?.outcome,
        }
    }
    None
}

/// A rule that ends a lookup, and its route.
#[derive(Clone, Copy)]
pub(super) struct Decision<'a> {
    pub(super) rule: &'a RoutingRule,
    pub(super) outcome: Option<RouteMatch<'a>>,
}

impl<'a> Decision<'a> {
    pub(super) fn route(self) -> Option<&'a Route> {
        self.outcome.map(|matched| matched.route)
    }

    /// Returns true if Linux would send the packet where the dataplane cannot, which may be into a tunnel.
    pub(super) fn leaves_the_ports(self) -> bool {
        match self.route() {
            Some(Route::Via(hops)) => hops.iter().any(|hop| hop.port.is_none()),
            route => route == Some(&Route::Unsupported),
        }
    }

    fn refused(self) -> Decision<'a> {
        static UNSUPPORTED_ROUTE: Route = Route::Unsupported;
        Decision { outcome: Some(RouteMatch::outside_tables(&UNSUPPORTED_ROUTE)), ..self }
    }
}

/// Like `find_route`, for rules with any selectors. The packet takes the route of unmarked packets. It is refused
/// if that route depends on an unknown selector, or if a mark, a protocol or a port could lead it into a tunnel.
#[cold]
pub(super) fn decide<'a>(
    rules: &'a [RoutingRule],
    tables: &'a [RouteTable],
    key: &RouteKey,
) -> Option<Decision<'a>> {
    let (mut found, mut alternative, mut decided_selectors): (
        Option<Decision<'a>>,
        Option<Decision<'a>>,
        u64,
    ) = (None, None, 0);
    let mut depends_on_mark: bool = false;
    for rule in rules {
        let rule_match = rule.match_packet(key);
        // Only 64 distinct unknown selectors are tracked. Rules with further ones are treated as independent,
        // which can only reject more packets.
        let selector_bit = rule.unsupported_selector_id.and_then(|n| 1u64.checked_shl(n.into())).unwrap_or(0);
        if rule_match == RuleMatch::No
            || (rule_match == RuleMatch::Unknown && decided_selectors & selector_bit != 0)
        {
            continue;
        }
        let Some(outcome) = rule.apply_action(tables, key.src, key.dst) else { continue };
        let decision = Decision { rule, outcome };
        // Only marked packets get past the rule that was found.
        match if found.is_some() { Some(false) } else { rule.applies_if_unmarked(rule_match) } {
            Some(true) => found = Some(decision),
            Some(false) if !decision.leaves_the_ports() => depends_on_mark = true,
            _ if alternative.get_or_insert(decision).route() != decision.route() => {
                return alternative.map(Decision::refused);
            }
            _ => {}
        }
        if rule_match == RuleMatch::Yes {
            break;
        }
        decided_selectors |= selector_bit;
    }
    // Without a refusal, the replies of a port forward would bypass the tunnel through their arrival interface.
    let selects_tunnel = |it: &Decision<'_>| {
        it.leaves_the_ports()
            && (depends_on_mark || it.rule.transport.is_some() || it.rule.unsupported_selector_id.is_some())
    };
    let alternative = alternative.filter(|it| it.route() != found.and_then(Decision::route));
    found.filter(selects_tunnel).or(alternative).map(Decision::refused).or(found)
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
        .filter(move |rule| rule.applies_if_unmarked(rule.match_packet(&key)) == Some(true))
        .map_while(|rule| match rule.action {
            RoutingAction::Lookup { table, .. } => Some(table),
            RoutingAction::Reject(_) | RoutingAction::NoRoute => None,
        })
        .filter_map(|table| tables.get(usize::from(table.0)))
}
