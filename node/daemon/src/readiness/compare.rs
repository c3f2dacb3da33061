//! Compares this node's interfaces and default routes with those of its peers. A working link or a route
//! counts as missing only if another node has it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidegate_api::{Lack, NodeReadiness, PortReadiness};

/// A difference must persist this long to count, because routes and policies do not reach all nodes at the
/// same moment.
const LASTS: Duration = Duration::from_secs(3);
/// Period after the first comparison in which issues count immediately, because the node has no history yet.
const STARTS: Duration = Duration::from_secs(10);

/// Returns this node's readiness issues: ports that are down, have a smaller MTU or are in a different zone
/// compared with any other node, and default routes that only another node has.
pub(super) fn lacks(own: &NodeReadiness, others: &BTreeMap<u16, NodeReadiness>) -> Vec<Lack> {
    let mut lacks: Vec<Lack> = Vec::new();
    for other in others.values() {
        for theirs in &other.ports {
            // Nodes need not have the same set of ports.
            let Some(mine) = own.ports.iter().find(|port| port.port == theirs.port) else { continue };
            lacks.extend(of_port(mine, theirs));
        }
        let missing = other.routes.iter().filter(|route| !own.routes.contains(route));
        lacks.extend(missing.map(|it| Lack::NoRoute { prefix: it.prefix.clone(), zone: it.zone.clone() }));
    }
    lacks.sort();
    lacks.dedup_by(|a, b| a.is_like(b));
    lacks
}

fn of_port(mine: &PortReadiness, theirs: &PortReadiness) -> Vec<Lack> {
    let port = || mine.port.clone();
    let mut lacks = Vec::new();
    if mine.zone != theirs.zone {
        lacks.push(Lack::OtherZone { port: port(), zone: mine.zone.clone(), elsewhere: theirs.zone.clone() });
    }
    if theirs.up && !mine.up {
        lacks.push(match mine.not_forwarding {
            true => Lack::NotForwarding { port: port() },
            false => Lack::NoCarrier { port: port(), cause: mine.down_cause },
        });
    }
    if let (Some(mtu), Some(elsewhere)) = (mine.mtu, theirs.mtu)
        && mtu < elsewhere
        && mine.up
    {
        lacks.push(Lack::ShorterPackets { port: port(), mtu, elsewhere });
    }
    lacks
}

/// Returns true if the other node is in better condition. Each argument is the number of readiness issues and
/// whether the node is active for a group.
///
/// With equally many issues, the active node wins. If neither is active, neither wins, since otherwise no
/// node would be ready.
pub(super) fn is_better(theirs: (usize, bool), own: (usize, bool)) -> bool {
    theirs.0 < own.0 || theirs.0 == own.0 && own.0 > 0 && theirs.1 && !own.1
}

/// Debounces readiness issues by tracking when each first appeared.
#[derive(Default)]
pub(super) struct Lasting {
    began: Option<Instant>,
    since: Vec<(Lack, Instant)>,
}

impl Lasting {
    /// Records the current issues, and returns those that have persisted for `LASTS` or that appeared within
    /// `STARTS` of the first call.
    pub(super) fn of(&mut self, lacks: Vec<Lack>, now: Instant) -> Vec<Lack> {
        let has_just_begun = now.duration_since(*self.began.get_or_insert(now)) < STARTS;
        let before = std::mem::take(&mut self.since);
        let since = |lack: &Lack| {
            let known = before.iter().find(|(other, _)| other.is_like(lack));
            known.map_or(
                if has_just_begun { now.checked_sub(LASTS) } else { None }.unwrap_or(now),
                |(_, at)| *at,
            )
        };
        self.since = lacks.iter().map(|lack| (lack.clone(), since(lack))).collect();
        let lasts = |(lack, at): &(Lack, Instant)| (now.duration_since(*at) >= LASTS).then(|| lack.clone());
        self.since.iter().filter_map(lasts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::{PortDownCause, ZoneRoute};

    fn node(ports: &[(&str, &str, bool)], routes: &[(&str, &str)]) -> NodeReadiness {
        let port = |(port, zone, up): &(&str, &str, bool)| PortReadiness {
            port: (*port).to_owned(),
            zone: (*zone).to_owned(),
            up: *up,
            not_forwarding: false,
            down_cause: PortDownCause::NoCarrier,
            mtu: Some(1500),
        };
        let route = |(prefix, zone): &(&str, &str)| ZoneRoute {
            prefix: (*prefix).to_owned(),
            zone: (*zone).to_owned(),
        };
        NodeReadiness {
            ports: ports.iter().map(port).collect(),
            routes: routes.iter().map(route).collect(),
            ..NodeReadiness::default()
        }
    }

    #[test]
    fn what_another_node_has_is_missing_and_what_nobody_has_is_not() {
        let whole = node(&[("wan", "wan", true), ("lan", "lan", true)], &[("0.0.0.0/0", "wan")]);
        let beside = |own: &NodeReadiness, other: &NodeReadiness| {
            lacks(own, &BTreeMap::from([(2, other.clone())]))
                .iter()
                .map(|lack| serde_json::to_value(lack).unwrap()["code"].as_str().unwrap().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(beside(&whole, &whole), [""; 0]);
        let unplugged = node(&[("wan", "wan", true), ("lan", "lan", false)], &[]);
        assert_eq!(beside(&unplugged, &whole), ["no_carrier", "no_route"]);
        assert_eq!(beside(&whole, &unplugged), [""; 0]);
        assert_eq!(beside(&unplugged, &unplugged), [""; 0]);
        let swapped = node(&[("wan", "lan", true), ("lan", "wan", true)], &[("0.0.0.0/0", "lan")]);
        assert_eq!(beside(&swapped, &whole), ["other_zone", "other_zone", "no_route"]);
        let mut faulty = whole.clone();
        (faulty.ports[1].up, faulty.ports[1].not_forwarding) = (false, true);
        assert_eq!(beside(&faulty, &whole), ["not_forwarding"]);
        let mut narrow = whole.clone();
        narrow.ports[0].mtu = Some(1400);
        assert_eq!(beside(&narrow, &whole), ["shorter_packets"]);
        // A port that only one node has is not an issue.
        assert_eq!(beside(&node(&[], &[("0.0.0.0/0", "wan")]), &whole), [""; 0]);
    }

    #[test]
    fn unopened_port_is_not_reported_as_no_carrier() {
        let peer: NodeReadiness = node(&[("lan", "lan", true)], &[]);
        let mut starting: NodeReadiness = node(&[("lan", "lan", false)], &[]);
        starting.ports[0].down_cause = PortDownCause::NotOpenedYet;
        let issues: Vec<Lack> = lacks(&starting, &BTreeMap::from([(2, peer)]));
        assert_eq!(tidegate_api::lacks_in_words(&issues), "port lan is still being initialised");
    }

    #[test]
    fn nodes_that_differ_are_not_all_unready() {
        // Fails if different uplinks without a redundancy group make both nodes not ready, or if a standby
        // with swapped zones is ready.
        assert!(is_better((0, false), (1, true)) && is_better((1, true), (1, false)));
        assert!(!is_better((1, false), (1, false)) && !is_better((1, false), (1, true)));
        assert!(!is_better((0, true), (0, false)));
    }

    #[test]
    fn a_difference_of_a_moment_counts_only_at_the_start() {
        let (start, mut lasting) = (Instant::now(), Lasting::default());
        let at = |s| start + Duration::from_secs(s);
        let lack = || vec![Lack::NoCarrier { port: "lan".to_owned(), cause: PortDownCause::NoCarrier }];
        assert_eq!(lasting.of(lack(), start), lack());
        assert_eq!(lasting.of(Vec::new(), at(1)), []);
        assert_eq!(lasting.of(lack(), at(20)), []);
        assert_eq!(lasting.of(lack(), at(22)), []);
        assert_eq!(lasting.of(lack(), at(23)), lack());
        assert_eq!(lasting.of(Vec::new(), at(24)), []);
        assert_eq!(lasting.of(lack(), at(25)), []);
    }
}
