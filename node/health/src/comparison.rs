//! Keeps the peers' readiness reports, and compares this node with them.

use crate::differences::{ReadinessIssueDebouncer, attribute_undefined_zones, issues_relative_to_peers};
use crate::issue::ReadinessIssue;
use crate::report::{NodeReadiness, ReadinessComparison};
use crate::route_failover::{
    GroupState, ROUTE_FAILOVER_DELAY_MS, RouteComparison, RouteFailover, RouteFailoverDecision,
};
use crate::routes::{SpecificRouteHistory, compared_default_prefixes, has_default_route};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::time::Now;

/// Age beyond which a peer's report no longer justifies a handover. A starting node waits this long for one.
const MAX_REPORT_AGE_MS: u64 = 4_000;

/// The state that is kept between comparisons.
#[derive(Default)]
pub struct PeerComparator {
    reports: BTreeMap<u16, NodeReadiness>,
    report_received_at: BTreeMap<u16, Now>,
    peer_count: usize,
    pub route_history: SpecificRouteHistory,
    route_failover: RouteFailover,
    debouncer: ReadinessIssueDebouncer,
    uplink_ports: BTreeSet<String>,
    first_compared_at: Option<Now>,
    /// Such a node keeps forwarding while another joins.
    has_been_only_node: bool,
    /// When this node last had a default route, by prefix. A brief gap does not change its rank.
    default_route_seen_at: BTreeMap<String, Now>,
}

impl PeerComparator {
    /// Sets the other forwarding nodes, and forgets any further ones.
    pub fn set_peers(&mut self, peers: &[u16]) {
        self.has_been_only_node |= peers.is_empty();
        self.peer_count = peers.len();
        self.reports.retain(|id, _| peers.contains(id));
        self.report_received_at.retain(|id, _| peers.contains(id));
    }

    pub fn record_report(&mut self, node: u16, report: NodeReadiness, now: Now) {
        self.reports.insert(node, report);
        self.report_received_at.insert(node, now);
    }

    /// Compares this node with the peers' last reports. `unroutable_hosts` has a `NoRouteToHosts` issue for each
    /// zone with such a host, even if only this node's own sessions are affected.
    pub fn compare(
        &mut self,
        local: &NodeReadiness,
        policy_zones: &[String],
        unroutable_hosts: Vec<ReadinessIssue>,
        now: Now,
    ) -> ReadinessComparison {
        self.route_history.record(local);
        self.record_uplink_ports(local);
        let mut issues: Vec<ReadinessIssue> =
            issues_relative_to_peers(local, &self.route_history, &self.reports);
        attribute_undefined_zones(&mut issues, local, &self.reports, policy_zones);
        let recent: BTreeSet<u16> = self.nodes_with_recent_report(now);
        if recent.len() >= self.peer_count {
            self.route_history.forget_removed(self.reports.values().chain([local]), now);
        }
        let mut zones_with_unroutable_hosts: BTreeSet<String> = BTreeSet::new();
        for issue in unroutable_hosts {
            let ReadinessIssue::NoRouteToHosts { zone, affected_sessions, .. } = &issue else { continue };
            zones_with_unroutable_hosts.insert(zone.clone());
            let mut peers = recent.iter().filter_map(|node| self.reports.get(node));
            if *affected_sessions > 0 && peers.any(|peer| !peer.zones_with_unroutable_hosts.contains(zone)) {
                issues.push(issue);
            }
        }
        let waited_ms: u64 = now.ms_since(*self.first_compared_at.get_or_insert(now));
        let accepted: Vec<String> = self.accepted_names(local);
        let (accepted_differences, node_wide_issues) =
            self.debouncer.debounce(issues, now).into_iter().partition(|issue| issue.is_accepted(&accepted));
        let mut unanswered_services = local.unanswered_services.clone();
        for issues in unanswered_services.values_mut() {
            issues.retain(|issue| !issue.is_accepted(&accepted));
        }
        ReadinessComparison {
            unanswered_services,
            node_wide_issues,
            accepted_differences,
            readiness_by_node: self.reports.clone(),
            nodes_with_recent_report: recent,
            zones_with_unroutable_hosts,
            missing_default_routes_by_node: self.compare_default_routes(local, &accepted, now),
            uplink_ports: self.uplink_ports.clone(),
            is_first_peer_comparison_done: self.has_been_only_node
                || !self.reports.is_empty()
                || waited_ms >= MAX_REPORT_AGE_MS,
        }
    }

    /// Decides which groups must move because this node is missing a route.
    pub fn check_routes(
        &mut self,
        local: &NodeReadiness,
        is_in_sync: impl Fn(u16) -> bool,
        groups: &[GroupState],
        now: Now,
    ) -> RouteFailoverDecision {
        self.route_history.record(local);
        let recent: BTreeSet<u16> = self.nodes_with_recent_report(now);
        let usable_reports = self.reports.iter().filter(|(id, _)| recent.contains(id) && is_in_sync(**id));
        let routes = RouteComparison {
            local,
            history: &self.route_history,
            peers: usable_reports.map(|(id, report)| (*id, report)).collect(),
            accepted: &self.accepted_names(local),
        };
        self.route_failover.evaluate(&routes, groups, now)
    }

    fn nodes_with_recent_report(&self, now: Now) -> BTreeSet<u16> {
        self.report_received_at
            .iter()
            .filter(|(_, at)| now.ms_since(**at) < MAX_REPORT_AGE_MS)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the names that an operator has passed to `tidegate node accept` on any node.
    fn accepted_names(&self, local: &NodeReadiness) -> Vec<String> {
        self.reports.values().chain([local]).flat_map(|it| it.accepted_differences.iter().cloned()).collect()
    }

    fn record_uplink_ports(&mut self, local: &NodeReadiness) {
        for report in self.reports.values().chain([local]) {
            let remembered = report.ranking.uplink_ports.iter();
            let names = report.uplinks.iter().map(|uplink| &uplink.port).chain(remembered);
            self.uplink_ports
                .extend(names.filter(|name| local.ports.iter().any(|it| it.port == **name)).cloned());
        }
    }

    fn compare_default_routes(
        &mut self,
        local: &NodeReadiness,
        accepted: &[String],
        now: Now,
    ) -> BTreeMap<u16, i8> {
        let seen_at: &mut BTreeMap<String, Now> = &mut self.default_route_seen_at;
        seen_at.retain(|_, at| now.ms_since(*at) <= ROUTE_FAILOVER_DELAY_MS);
        seen_at.extend(compared_default_prefixes(local, accepted).into_iter().map(|prefix| (prefix, now)));
        let balance = |peer: &NodeReadiness| {
            let only_here: usize = seen_at.keys().filter(|prefix| !has_default_route(peer, prefix)).count();
            let is_missing_here =
                |prefix: &&String| !seen_at.contains_key(*prefix) && !has_default_route(local, prefix);
            let only_there: usize =
                compared_default_prefixes(peer, accepted).iter().filter(is_missing_here).count();
            (only_here as i8).saturating_sub(only_there as i8)
        };
        self.reports.iter().map(|(id, peer)| (*id, balance(peer))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unroutable_host_counts_only_if_a_peer_can_route_it() {
        let local = NodeReadiness::default();
        let lacking = NodeReadiness { zones_with_unroutable_hosts: ["lan".into()].into(), ..local.clone() };
        for (third, affected_sessions, issues) in [(&lacking, 1, 0), (&local, 1, 1), (&local, 0, 0)] {
            let mut comparator = PeerComparator::default();
            comparator.record_report(2, lacking.clone(), Now(0));
            comparator.record_report(3, third.clone(), Now(0));
            let found = ReadinessIssue::NoRouteToHosts {
                zone: "lan".into(),
                affected_sessions,
                example_host: String::new(),
            };
            let result = comparator.compare(&local, &[], vec![found], Now(0));
            assert_eq!(result.node_wide_issues.len(), issues);
            assert_eq!(result.zones_with_unroutable_hosts, lacking.zones_with_unroutable_hosts);
        }
    }

    #[test]
    fn rule_route_is_remembered_until_no_node_has_had_it_for_a_week() {
        let route = crate::report::ZoneRoute { prefix: "0.0.0.0/0".into(), zone: "dmz".into() };
        let with_rule =
            NodeReadiness { rule_tables: [(100, Some([route.clone()].into()))].into(), ..Default::default() };
        let without = NodeReadiness::default();
        let port = crate::report::PortReadiness { zone: "dmz".into(), ..Default::default() };
        let unplugged = NodeReadiness { ports: vec![port], ..Default::default() };
        // The peer is silent, has the rule, has no carrier there, or has lost the rule too. It has the rule at the end.
        for (meanwhile, days, issue_count) in [
            (None, 9, 1),
            (Some(&with_rule), 9, 1),
            (Some(&unplugged), 9, 1),
            (Some(&without), 6, 1),
            (Some(&without), 9, 0),
        ] {
            let mut restarted = PeerComparator::default();
            restarted.route_history.restore(vec![(100, route.clone())]);
            restarted.set_peers(&[2]);
            let mut issues = Vec::new();
            for (day, peer) in (0..).zip([vec![meanwhile; days], vec![Some(&with_rule); 2]].concat()) {
                let now = Now(day * 86_400_000);
                peer.into_iter().for_each(|it| restarted.record_report(2, it.clone(), now));
                issues = restarted.compare(&without, &[], Vec::new(), now).node_wide_issues;
            }
            assert_eq!(issues.len(), issue_count);
        }
    }

    #[test]
    fn changing_table_does_not_hide_a_lost_route() {
        let node = |table: u32, prefix: String| {
            let route = crate::report::ZoneRoute { prefix, zone: "dmz".into() };
            NodeReadiness { rule_tables: [(table, Some([route].into()))].into(), ..Default::default() }
        };
        let (with_vpn, mut comparator) = (node(100, "0.0.0.0/0".into()), PeerComparator::default());
        comparator.set_peers(&[2]);
        comparator.compare(&with_vpn, &[], Vec::new(), Now(0));
        let mut issues = Vec::new();
        for second in 0..3_000 {
            let now = Now(second * 1_000);
            comparator.record_report(2, with_vpn.clone(), now);
            let local = node(200, format!("2001:db8:{second:x}::/48"));
            issues = comparator.compare(&local, &[], Vec::new(), now).node_wide_issues;
        }
        assert_eq!(issues, [ReadinessIssue::NoRuleRoute { table: 100, zone: "dmz".into() }]);
        assert!(comparator.route_history.rule_routes().len() < 2_100);
    }

    #[test]
    fn starting_node_waits_briefly_for_a_report() {
        let is_done = |it: &mut PeerComparator, ms| {
            it.compare(&NodeReadiness::default(), &[], Vec::new(), Now(ms)).is_first_peer_comparison_done
        };
        let [mut waiting, mut answered, mut founder] = <[PeerComparator; 3]>::default();
        answered.record_report(2, NodeReadiness::default(), Now(0));
        founder.set_peers(&[]);
        assert_eq!([&mut waiting, &mut answered, &mut founder].map(|it| is_done(it, 0)), [false, true, true]);
        assert!(is_done(&mut waiting, MAX_REPORT_AGE_MS));
    }
}
