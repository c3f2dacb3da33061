//! Compares this node's interfaces and routes with those of its peers. A working link or a route
//! counts as missing only if another node has it.

use super::routes::{SpecificRouteHistory, missing_default_routes};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidegate_api::{NodeReadiness, PortReadiness, ReadinessIssue, new_issues_after_failover};

/// A difference must persist this long to count, because routes and policies do not reach all nodes at the
/// same moment.
const READINESS_DIFFERENCE_DEBOUNCE_PERIOD: Duration = Duration::from_secs(3);
/// Period after the first comparison in which issues count immediately, because the node has no history yet.
const STARTUP_NO_DEBOUNCE_PERIOD: Duration = Duration::from_secs(10);

/// Returns this node's readiness issues: ports that are down, have a smaller MTU or are in a different zone
/// compared with any other node, and routes that only another node has.
pub(super) fn issues_relative_to_peers(
    local: &NodeReadiness,
    history: &SpecificRouteHistory,
    peers: &BTreeMap<u16, NodeReadiness>,
) -> Vec<ReadinessIssue> {
    let mut issues: Vec<ReadinessIssue> = Vec::new();
    for other in peers.values() {
        for peer_port in &other.ports {
            // Nodes need not have the same set of ports.
            let Some(local_port) = local.ports.iter().find(|port| port.port == peer_port.port) else {
                continue;
            };
            issues.extend(port_mismatch_issues(local_port, peer_port));
        }
        issues.extend(missing_default_routes(local, other));
        issues.extend(history.lost_routes(local, other));
    }
    issues.sort();
    issues.dedup_by(|a, b| a.is_same_issue(b));
    issues
}

fn port_mismatch_issues(local_port: &PortReadiness, peer_port: &PortReadiness) -> Vec<ReadinessIssue> {
    let port = || local_port.port.clone();
    let mut issues = Vec::new();
    if local_port.zone != peer_port.zone {
        issues.push(ReadinessIssue::ZoneMismatch {
            port: port(),
            zone: local_port.zone.clone(),
            peer_zone: peer_port.zone.clone(),
        });
    }
    if peer_port.carries_traffic && !local_port.carries_traffic {
        issues.push(match local_port.is_up_but_not_forwarding {
            true => ReadinessIssue::NotForwarding { port: port() },
            false => ReadinessIssue::NoCarrier { port: port(), cause: local_port.down_cause },
        });
    }
    if let (Some(mtu), Some(peer_mtu)) = (local_port.mtu, peer_port.mtu)
        && mtu < peer_mtu
        && local_port.carries_traffic
    {
        issues.push(ReadinessIssue::SmallerMtu { port: port(), mtu, peer_mtu });
    }
    issues
}

pub(super) fn is_accepted(issue: &ReadinessIssue, accepted_names: &[String]) -> bool {
    issue.accept_command_argument().is_some_and(|name| accepted_names.contains(&name))
}

/// The properties by which two nodes are ranked.
#[derive(Clone, Copy)]
pub(super) struct NodeHealthRank<'a> {
    pub(super) issues: &'a [ReadinessIssue],
    /// True if the node is active for a redundancy group.
    pub(super) is_active: bool,
}

/// Returns true if the peer is in better condition, which normally means that it has fewer readiness issues.
///
/// If the nodes have equally many issues but different ones, the active node wins. If neither is active, neither
/// wins, since otherwise no node would be ready.
pub(super) fn is_peer_healthier(peer: NodeHealthRank<'_>, local: NodeHealthRank<'_>) -> bool {
    peer.issues.len() < local.issues.len()
        || peer.issues.len() == local.issues.len()
            && peer.is_active
            && !local.is_active
            && !new_issues_after_failover(local.issues, peer.issues).is_empty()
}

/// Debounces readiness issues by tracking when each first appeared.
#[derive(Default)]
pub(super) struct ReadinessIssueDebouncer {
    started_at: Option<Instant>,
    issues_with_first_seen_time: Vec<(ReadinessIssue, Instant)>,
}

impl ReadinessIssueDebouncer {
    /// Records the current issues, and returns those that have persisted for `READINESS_DIFFERENCE_DEBOUNCE_PERIOD` or that appeared within
    /// `STARTUP_NO_DEBOUNCE_PERIOD` of the first call.
    pub(super) fn debounce(&mut self, issues: Vec<ReadinessIssue>, now: Instant) -> Vec<ReadinessIssue> {
        let is_starting =
            now.duration_since(*self.started_at.get_or_insert(now)) < STARTUP_NO_DEBOUNCE_PERIOD;
        let before = std::mem::take(&mut self.issues_with_first_seen_time);
        let first_seen_at = |issue: &ReadinessIssue| {
            let known = before.iter().find(|(other, _)| is_continuation(other, issue));
            known.map_or(
                if is_starting { now.checked_sub(READINESS_DIFFERENCE_DEBOUNCE_PERIOD) } else { None }
                    .unwrap_or(now),
                |(_, at)| *at,
            )
        };
        self.issues_with_first_seen_time =
            issues.iter().map(|issue| (issue.clone(), first_seen_at(issue))).collect();
        let if_persistent = |(issue, at): &(ReadinessIssue, Instant)| {
            (now.duration_since(*at) >= READINESS_DIFFERENCE_DEBOUNCE_PERIOD).then(|| issue.clone())
        };
        self.issues_with_first_seen_time.iter().filter_map(if_persistent).collect()
    }
}

/// Returns true if `current` continues the issue `earlier`. Missing routes into one zone count as one issue,
/// because a gap between two of them would let the node preempt.
fn is_continuation(earlier: &ReadinessIssue, current: &ReadinessIssue) -> bool {
    match (earlier, current) {
        (
            ReadinessIssue::NoRoute { prefix, zone, .. },
            ReadinessIssue::NoRoute { prefix: current_prefix, zone: current_zone, .. },
        ) => prefix == current_prefix && zone == current_zone,
        _ => earlier.is_same_issue(current),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::{PortDownCause, ZoneRoute};

    fn node_readiness(ports: &[(&str, &str, bool)], routes: &[(&str, &str)]) -> NodeReadiness {
        let port = |(port, zone, up): &(&str, &str, bool)| PortReadiness {
            port: (*port).to_owned(),
            zone: (*zone).to_owned(),
            carries_traffic: *up,
            is_up_but_not_forwarding: false,
            down_cause: PortDownCause::NoCarrier,
            mtu: Some(1500),
        };
        let route = |(prefix, zone): &(&str, &str)| ZoneRoute {
            prefix: (*prefix).to_owned(),
            zone: (*zone).to_owned(),
        };
        NodeReadiness {
            ports: ports.iter().map(port).collect(),
            default_routes: routes.iter().map(route).collect(),
            ..NodeReadiness::default()
        }
    }

    #[test]
    fn only_differences_from_peers_are_issues() {
        let healthy = node_readiness(&[("wan", "wan", true), ("lan", "lan", true)], &[("0.0.0.0/0", "wan")]);
        let issue_codes = |local: &NodeReadiness, other: &NodeReadiness| {
            issues_relative_to_peers(
                local,
                &SpecificRouteHistory::default(),
                &BTreeMap::from([(2, other.clone())]),
            )
            .iter()
            .map(|issue| serde_json::to_value(issue).unwrap()["code"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
        };
        assert_eq!(issue_codes(&healthy, &healthy), [""; 0]);
        let unplugged = node_readiness(&[("wan", "wan", true), ("lan", "lan", false)], &[]);
        assert_eq!(issue_codes(&unplugged, &healthy), ["no_carrier", "no_route"]);
        assert_eq!(issue_codes(&healthy, &unplugged), [""; 0]);
        assert_eq!(issue_codes(&unplugged, &unplugged), [""; 0]);
        let swapped = node_readiness(&[("wan", "lan", true), ("lan", "wan", true)], &[("0.0.0.0/0", "lan")]);
        assert_eq!(issue_codes(&swapped, &healthy), ["other_zone", "other_zone", "no_route"]);
        let mut faulty = healthy.clone();
        (faulty.ports[1].carries_traffic, faulty.ports[1].is_up_but_not_forwarding) = (false, true);
        assert_eq!(issue_codes(&faulty, &healthy), ["not_forwarding"]);
        let mut small_mtu = healthy.clone();
        small_mtu.ports[0].mtu = Some(1400);
        assert_eq!(issue_codes(&small_mtu, &healthy), ["shorter_packets"]);
        // A port that only one node has is not an issue.
        assert_eq!(issue_codes(&node_readiness(&[], &[("0.0.0.0/0", "wan")]), &healthy), [""; 0]);
    }

    #[test]
    fn unopened_port_is_not_reported_as_no_carrier() {
        let peer: NodeReadiness = node_readiness(&[("lan", "lan", true)], &[]);
        let mut starting: NodeReadiness = node_readiness(&[("lan", "lan", false)], &[]);
        starting.ports[0].down_cause = PortDownCause::NotOpenedYet;
        let issues: Vec<ReadinessIssue> = issues_relative_to_peers(
            &starting,
            &SpecificRouteHistory::default(),
            &BTreeMap::from([(2, peer)]),
        );
        assert_eq!(tidegate_api::describe_issues(&issues), "port lan is still being initialised");
    }

    #[test]
    fn differing_nodes_are_not_all_unready() {
        // Fails if different uplinks without a redundancy group make both nodes not ready, or if a standby
        // with swapped zones is ready.
        // Also fails if an issue that both nodes share makes the standby not ready.
        let active = |issues| NodeHealthRank { issues, is_active: true };
        let standby = |issues| NodeHealthRank { issues, is_active: false };
        let (a, b) = (&[ReadinessIssue::NoNatPorts][..], &[ReadinessIssue::VpnGatewayNotRunning][..]);
        assert!(is_peer_healthier(standby(&[]), active(a)) && is_peer_healthier(active(a), standby(b)));
        assert!(!is_peer_healthier(standby(a), standby(b)) && !is_peer_healthier(standby(a), active(b)));
        assert!(!is_peer_healthier(active(&[]), standby(&[])) && !is_peer_healthier(active(b), standby(b)));
    }

    #[test]
    fn second_lost_uplink_leaves_no_gap() {
        let (start, mut debouncer) = (Instant::now(), ReadinessIssueDebouncer::default());
        let issue = |port: Option<String>| {
            vec![ReadinessIssue::NoRoute { prefix: "::/0".to_owned(), zone: "wan".to_owned(), port }]
        };
        debouncer.debounce(issue(Some("wan1".to_owned())), start);
        assert_eq!(debouncer.debounce(issue(None), start + STARTUP_NO_DEBOUNCE_PERIOD), issue(None));
    }

    #[test]
    fn brief_difference_counts_only_at_startup() {
        let (start, mut debouncer) = (Instant::now(), ReadinessIssueDebouncer::default());
        let at = |s| start + Duration::from_secs(s);
        let issue =
            || vec![ReadinessIssue::NoCarrier { port: "lan".to_owned(), cause: PortDownCause::NoCarrier }];
        assert_eq!(debouncer.debounce(issue(), start), issue());
        assert_eq!(debouncer.debounce(Vec::new(), at(1)), []);
        assert_eq!(debouncer.debounce(issue(), at(20)), []);
        assert_eq!(debouncer.debounce(issue(), at(22)), []);
        assert_eq!(debouncer.debounce(issue(), at(23)), issue());
        assert_eq!(debouncer.debounce(Vec::new(), at(24)), []);
        assert_eq!(debouncer.debounce(issue(), at(25)), []);
    }
}
