//! Finds the routing rules that make the default route unusable, by looking up example packets.
//!
//! The examples come from the networks behind the ports, so a rule for the node's own address or for a management
//! network does not count. Neither does a rule that deliberately rejects a part of the traffic.

use super::rules::{Decision, RuleMatch, decide};
use super::{PortId, Route, RouteKey, RouteSnapshot, RoutingAction, RoutingRule, TUNNEL_PORT, TableId};
use crate::addr::Addr;
use std::sync::Arc;

/// Two distant addresses of each family. A rule that drops the traffic to both is not about specific routes.
const INTERNET_V4: [[u8; 4]; 2] = [[64, 0, 0, 0], [200, 0, 0, 0]];
const INTERNET_V6: [Addr; 2] = [Addr(0x2400 << 112), Addr(0x2a00 << 112)];
/// Limits the lookups for one address family, apart from those for the connected networks.
const EXAMPLES_MAX: usize = 256;

/// A routing rule because of which traffic to the default route is dropped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockingRule {
    pub is_v6: bool,
    /// The rule as `ip rule` prints it.
    pub text: Arc<str>,
    /// False if the rule affects only some protocols, ports or single hosts.
    pub affects_whole_network: bool,
}

impl RouteSnapshot {
    pub fn blocking_rules(&self) -> Vec<BlockingRule> {
        let mut found: Vec<BlockingRule> = [INTERNET_V4.map(Addr::from_v4), INTERNET_V6]
            .into_iter()
            .flat_map(|it| self.rules_blocking(it))
            .collect();
        // The rules for the VPN gateway's tunnels are not the kernel's, and have no text.
        found.retain(|it| !it.text.is_empty());
        found.sort_by(|a, b| b.cmp(a));
        found.dedup_by_key(|it| (it.is_v6, it.text.clone()));
        found
    }

    /// Returns the kernel's rule that sends a packet to another table than the main one, as `ip rule` prints it.
    pub fn diverting_rule(&self, key: &RouteKey) -> Option<&str> {
        let Decision { rule, .. } = decide(self.rules_for(key), &self.tables, key)?;
        let is_diverting: bool =
            matches!(rule.action, RoutingAction::Lookup { table, .. } if table != TableId::MAIN);
        (is_diverting && !rule.text.is_empty()).then_some(&rule.text)
    }

    fn rules_blocking(&self, [dst, other_dst]: [Addr; 2]) -> Vec<BlockingRule> {
        let dropped_by = |key: RouteKey| {
            self.dropping_decision(&key)
                .and_then(|_| self.dropping_decision(&RouteKey { dst: other_dst, ..key }))
        };
        let connected: Vec<RouteKey> = self.connected_examples(dst);
        let rejects_everything: bool =
            !connected.is_empty() && connected.iter().all(|key| dropped_by(*key).is_some());
        let is_suspect = |rule: &&RoutingRule| {
            rule.unsupported_selector_id.is_some() && rule.matches_unmarked.is_none()
                || rule
                    .apply_action(&self.tables, rule.from.network().into(), dst)
                    .is_some_and(|outcome| Decision { rule, outcome }.leaves_the_ports())
        };
        let rules: &[RoutingRule] = self.rules_for(&RouteKey::between(dst, dst, None));
        let selected = rules.iter().filter(is_suspect).flat_map(|rule| {
            let sources = connected
                .iter()
                .copied()
                .filter(|_| rule.transport.is_some())
                .chain(self.source_example(rule, dst));
            sources.map(|key| rule.transport.map_or(key, |it| it.example(key)))
        });
        let blocking_rule = |key: RouteKey| {
            let Decision { rule, .. } = dropped_by(key).filter(|it| {
                it.leaves_the_ports()
                    || rejects_everything && it.rule.from.prefix_len() == 0 && !it.rule.inverted
            })?;
            let is_for_one_host: bool =
                !rule.inverted && rule.from.prefix_len() == rule.from.max_prefix_len();
            Some(BlockingRule {
                is_v6: !dst.is_v4(),
                text: rule.text.clone(),
                affects_whole_network: key.protocol == 0 && !is_for_one_host,
            })
        };
        connected.iter().copied().chain(selected.take(EXAMPLES_MAX)).filter_map(blocking_rule).collect()
    }

    /// Returns the decision that drops a packet which another matching rule would forward.
    fn dropping_decision(&self, key: &RouteKey) -> Option<Decision<'_>> {
        let forwards =
            |route: &Route| matches!(route, Route::Via(hops) if hops.iter().any(|hop| hop.port.is_some()));
        let route_of = |rule| Some(RoutingRule::apply_action(rule, &self.tables, key.src, key.dst)??.route);
        let rules: &[RoutingRule] = self.rules_for(key);
        let decision: Decision<'_> =
            decide(rules, &self.tables, key).filter(|it| !it.route().is_some_and(forwards))?;
        let is_main_route: bool =
            matches!(decision.rule.action, RoutingAction::Lookup { table: TableId::MAIN, .. })
                && decision.route() == route_of(decision.rule);
        let mut matching = rules.iter().filter(|rule| rule.match_packet(key) != RuleMatch::No);
        (!is_main_route && matching.any(|rule| route_of(rule).is_some_and(forwards))).then_some(decision)
    }

    /// Returns a packet from each connected network. Uplinks count only on a node that has no other ports.
    fn connected_examples(&self, dst: Addr) -> Vec<RouteKey> {
        let mut keys: Vec<RouteKey> = Vec::new();
        for (port, subnets) in (0..TUNNEL_PORT.0).map(PortId).zip(&self.source_addresses_by_port) {
            let hosts = subnets
                .iter()
                .filter_map(|net| [net.network(), net.broadcast()].into_iter().find(|it| *it != net.addr()));
            keys.extend(
                hosts
                    .filter(|it| it.is_ipv4() == dst.is_v4())
                    .map(|it| RouteKey::between(it.into(), dst, Some(port))),
            );
        }
        if keys.is_empty() {
            // The links are unnumbered.
            keys.extend(self.ports().map(|port| RouteKey::between(dst, dst, Some(port.id))));
        }
        let is_inside = |key: &RouteKey| {
            key.ingress_port.is_some_and(|port| !self.default_route_ports.contains(&(port, dst.is_v4())))
        };
        if keys.iter().any(is_inside) {
            keys.retain(is_inside);
        }
        keys.dedup();
        keys
    }

    /// Returns a packet from the rule's source prefix, if the main table has a specific route there through a port.
    fn source_example(&self, rule: &RoutingRule, dst: Addr) -> Option<RouteKey> {
        let src: Addr = rule.from.network().into();
        let way_back = self.tables.first()?.longest_prefix_match(dst, src).filter(|it| !it.is_default())?;
        let Route::Via(hops) = way_back.route else { return None };
        let port: PortId = hops.iter().find_map(|hop| hop.port)?;
        (!self.is_local_address(src)).then(|| RouteKey::between(src, dst, Some(port)))
    }
}
