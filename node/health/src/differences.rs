//! Compares this node's interfaces and routes with those of its peers. A working link or a route
//! counts as missing only if another node has it.

use crate::issue::ReadinessIssue;
use crate::report::{NodeReadiness, PortReadiness};
use crate::routes::{SpecificRouteHistory, missing_default_routes};
use std::collections::BTreeMap;
use tidegate_dataplane::time::Now;

/// A difference must persist this long to count, because routes and policies do not reach all nodes at the
/// same moment.
const DEBOUNCE_MS: u64 = 3_000;
/// Period after the first comparison in which issues count immediately, because the node has no history yet.
const STARTUP_WITHOUT_DEBOUNCE_MS: u64 = 10_000;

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
        issues.extend(history.lost_rule_routes(local, other));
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

/// Corrects `issues` for zones that the policy does not define. Only the node with such a zone is at fault.
pub(super) fn attribute_undefined_zones(
    issues: &mut Vec<ReadinessIssue>,
    local: &NodeReadiness,
    peers: &BTreeMap<u16, NodeReadiness>,
    policy_zones: &[String],
) {
    issues.retain(|issue| match issue {
        ReadinessIssue::ZoneMismatch { peer_zone: zone, .. } | ReadinessIssue::NoRoute { zone, .. } => {
            policy_zones.contains(zone)
        }
        _ => true,
    });
    // The nodes may use different names for the interfaces of a zone.
    let is_missing_here = |peer_port: &&PortReadiness| {
        policy_zones.contains(&peer_port.zone)
            && local.ports.iter().all(|own| own.zone != peer_port.zone && own.port != peer_port.port)
    };
    if let Some(own) = local.ports.iter().find(|own| !policy_zones.contains(&own.zone))
        && let Some(peer_port) = peers.values().flat_map(|peer| &peer.ports).find(is_missing_here)
    {
        issues.push(ReadinessIssue::ZoneMismatch {
            port: own.port.clone(),
            zone: own.zone.clone(),
            peer_zone: peer_port.zone.clone(),
        });
    }
}

#[derive(Default)]
pub(super) struct ReadinessIssueDebouncer {
    started_at: Option<Now>,
    /// The current issues, each with the time from which it counts.
    issues: Vec<(ReadinessIssue, Now)>,
}

impl ReadinessIssueDebouncer {
    /// Records the current issues, and returns those that have persisted or that appeared at startup.
    pub(super) fn debounce(&mut self, issues: Vec<ReadinessIssue>, now: Now) -> Vec<ReadinessIssue> {
        let is_starting: bool =
            now.ms_since(*self.started_at.get_or_insert(now)) < STARTUP_WITHOUT_DEBOUNCE_MS;
        let new_issues_count_at: Now = if is_starting { now } else { Now(now.0 + DEBOUNCE_MS) };
        let with_time = |issue: ReadinessIssue| {
            let known = self.issues.iter().find(|(earlier, _)| is_continuation(earlier, &issue));
            (issue, known.map_or(new_issues_count_at, |(_, at)| *at))
        };
        self.issues = issues.into_iter().map(with_time).collect();
        self.issues.iter().filter(|(_, at)| *at <= now).map(|(issue, _)| issue.clone()).collect()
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
    use crate::issue::{PortDownCause, describe_issues};
    use crate::report::ZoneRoute;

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
        assert_eq!(describe_issues(&issues), "port lan is still being initialised");
    }

    #[test]
    fn only_the_node_with_an_undefined_zone_has_issues() {
        let count = |local: &NodeReadiness, other: &NodeReadiness| {
            let peers = BTreeMap::from([(2, other.clone())]);
            let mut issues = issues_relative_to_peers(local, &SpecificRouteHistory::default(), &peers);
            attribute_undefined_zones(&mut issues, local, &peers, &["wan".to_owned()]);
            issues.len()
        };
        let correct = node_readiness(&[("eth1", "wan", true)], &[("::/0", "wan")]);
        for port in ["eth1", "another-name"] {
            let mistyped = node_readiness(&[(port, "wna", true)], &[("::/0", "wna")]);
            assert_eq!(
                [count(&mistyped, &correct), count(&correct, &mistyped), count(&mistyped, &mistyped)],
                [2, 0, 0]
            );
        }
    }

    #[test]
    fn second_lost_uplink_leaves_no_gap() {
        let (start, mut debouncer) = (Now(0), ReadinessIssueDebouncer::default());
        let issue = |port: Option<String>| {
            vec![ReadinessIssue::NoRoute { prefix: "::/0".to_owned(), zone: "wan".to_owned(), port }]
        };
        debouncer.debounce(issue(Some("wan1".to_owned())), start);
        assert_eq!(debouncer.debounce(issue(None), Now(STARTUP_WITHOUT_DEBOUNCE_MS)), issue(None));
    }

    #[test]
    fn brief_difference_counts_only_at_startup() {
        let (start, mut debouncer) = (Now(0), ReadinessIssueDebouncer::default());
        let at = |s: u64| Now(s * 1_000);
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
