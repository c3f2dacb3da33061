//! Finds the conditions that depend on how this node compares with its live peers.

use crate::condition::Condition;
use crate::issue::{ReadinessIssue, new_issues_after_failover};
use crate::report::{ForwardingFitness, NodeReadiness};
use crate::routes::is_last_default_route;
use crate::verdict::fitness;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use tidegate_dataplane::route::{PortId, PortSet};
use tidegate_sync::forwarding_advert::ForwardingAdvert;
use tidegate_sync::groups::ForwardingLoss;

/// What this node knows of a live peer.
pub struct Peer<'a> {
    pub id: u16,
    pub name: String,
    /// True if the peer is active for a redundancy group.
    pub is_active: bool,
    /// The last report, which is outdated if the peer is reachable only through a third member.
    pub report: Option<&'a NodeReadiness>,
    /// `None` until a heartbeat has carried one.
    pub advert: Option<ForwardingAdvert>,
}

/// This node among its peers.
pub struct PeerView<'a> {
    pub local_id: u16,
    pub local: &'a NodeReadiness,
    /// True if this node is active for a redundancy group.
    pub is_active: bool,
    /// The IDs of all forwarding nodes, dead or alive.
    pub members: BTreeSet<u16>,
    pub live_peers: Vec<Peer<'a>>,
    /// The result of this node's [`ReplicationMonitor`](crate::replication::ReplicationMonitor).
    pub unreplicated_peers: BTreeSet<u16>,
}

impl PeerView<'_> {
    /// Completes this node's own conditions, and returns the summary for its heartbeats.
    pub fn add_conditions(&self, conditions: &mut Vec<Condition>) -> ForwardingAdvert {
        conditions.extend(self.local.issues.iter().cloned().map(Condition::Issue));
        conditions.extend(self.live_peers.is_empty().then_some(Condition::Alone));
        // The missing sessions are those of an unreachable node that still serves a group.
        if self.local.issues.contains(&ReadinessIssue::PeerSessionsMissing)
            || self.live_peers.iter().any(|peer| self.is_outranked_by(peer))
        {
            conditions.push(Condition::Outranked);
        }
        let mut own: ForwardingAdvert = self.advert(fitness(conditions));
        // No reports cross a failed link, so the summaries must show who can forward more.
        let mut losses =
            self.unreplicated().filter_map(|peer| peer.advert.as_ref()).map(ForwardingLoss::advertised);
        if losses.any(|loss| loss < ForwardingLoss::advertised(&own)) {
            own.fitness = own.fitness.max(ForwardingFitness::NotReady as u8);
        }
        let fitness_of =
            |peer: &Peer<'_>| peer.advert.map(|it| it.fitness).or(peer.report.map(|it| it.fitness as u8));
        if self.live_peers.iter().filter_map(fitness_of).any(|fitness| fitness < own.fitness) {
            conditions.push(Condition::FitterPeer);
        }
        for peer in self.unreplicated() {
            conditions.push(Condition::ReplicationFailed { peer: peer.name.clone() });
            if peer
                .advert
                .is_some_and(|advert| precedence(&advert, peer.id) < precedence(&own, self.local_id))
            {
                conditions.push(Condition::YieldsToPeer { peer: peer.name.clone() });
            }
        }
        own
    }

    /// Returns true if a peer may have withdrawn its routes in favour of this node.
    pub fn is_covering_for_peer(&self) -> bool {
        let mut adverts = self.live_peers.iter().filter_map(|peer| peer.advert);
        adverts.any(|it| it.failed_replication_links > 0 || it.fitness != ForwardingFitness::Fit as u8)
    }

    /// Returns the pairs of live nodes that cannot replicate, in both orders.
    pub fn failed_links(&self) -> BTreeSet<(u16, u16)> {
        let live = || self.live_peers.iter().map(|peer| peer.id).chain([self.local_id]);
        live()
            .flat_map(|a| live().map(move |b| (a, b)))
            .filter(|(a, b)| self.has_link_failed(*a, *b))
            .collect()
    }

    /// Returns this node's interfaces whose namesakes are down on a peer, for each peer that has any.
    pub fn ports_down_on_peers(&self) -> Vec<(u16, PortSet)> {
        let ports_down = |peer: &Peer<'_>| {
            let (report, advert) = (peer.report?, peer.advert?);
            let local_port = |id: PortId| {
                let name: &str = &report.ports.get(usize::from(id.0))?.port;
                self.local.ports.iter().position(|own| own.port == name).map(|at| PortId(at as u8))
            };
            let ports: PortSet =
                PortSet::from_bits(advert.ports_down).iter().filter_map(local_port).collect();
            (!ports.is_empty()).then_some((peer.id, ports))
        };
        self.live_peers.iter().filter_map(ports_down).collect()
    }

    fn unreplicated(&self) -> impl Iterator<Item = &Peer<'_>> {
        self.live_peers.iter().filter(|peer| self.has_link_failed(self.local_id, peer.id))
    }

    /// A link has failed if either side says so, because only the sender notices missing acknowledgements.
    fn has_link_failed(&self, a: u16, b: u16) -> bool {
        let reports_failure = |from: u16, to: u16| match self.live_peers.iter().find(|peer| peer.id == from) {
            Some(peer) => peer.advert.is_some_and(|advert| advert.unreplicated_peers & self.bit(to) != 0),
            None => self.unreplicated_peers.contains(&to),
        };
        reports_failure(a, b) || reports_failure(b, a)
    }

    fn bit(&self, node: u16) -> u16 {
        1u16.checked_shl(self.members.range(..node).count() as u32).unwrap_or(0)
    }

    fn advert(&self, fitness: ForwardingFitness) -> ForwardingAdvert {
        let failed_ports =
            || (0..).map(PortId).zip(&self.local.ports).filter(|(_, port)| !port.carries_traffic);
        let ports_down: PortSet =
            failed_ports().filter(|(_, port)| !port.is_up_but_not_forwarding).map(|(id, _)| id).collect();
        let groups = self.local.ranking.groups.values();
        ForwardingAdvert {
            missing_default_routes: forwarding_loss(self.local).missing_default_routes as u8,
            minor_failures: groups
                .map(|it| it.spare_uplinks_down.saturating_add(it.remembered_failures))
                .max()
                .unwrap_or(0),
            fitness: fitness as u8,
            essential_ports_down: failed_ports()
                .filter(|(_, it)| !self.local.is_spare_uplink(&it.port))
                .count() as u8,
            default_routes: self.local.uplinks.len() as u8,
            failed_replication_links: self.unreplicated().count() as u8,
            is_active_for_a_group: self.is_active,
            unreplicated_peers: self.unreplicated_peers.iter().fold(0, |bits, node| bits | self.bit(*node)),
            ports_down: ports_down.bits(),
        }
    }

    /// Compares the readiness issues. Of two nodes with equally serious but different issues, the active one wins.
    /// If neither is active, neither wins, since otherwise no node would be ready.
    fn is_outranked_by(&self, peer: &Peer<'_>) -> bool {
        let Some(report) = peer.report else { return false };
        let own_loss = || {
            forwarding_loss(self.local).max(ForwardingLoss::advertised(&self.advert(ForwardingFitness::Fit)))
        };
        // Across a failed link, only the summary shows what the peer has lost since its last report.
        if let Some(advert) = peer.advert.filter(|_| self.has_link_failed(self.local_id, peer.id))
            && (ForwardingLoss::advertised(&advert), Reverse(usize::from(advert.default_routes)))
                > (own_loss(), Reverse(self.local.uplinks.len()))
        {
            return false;
        }
        let weight = |node: &NodeReadiness| (forwarding_loss(node), node.issues.len());
        weight(report) < weight(self.local)
            || weight(report) == weight(self.local)
                && peer.is_active
                && !self.is_active
                && !new_issues_after_failover(&self.local.issues, &report.issues).is_empty()
    }
}

/// Returns the loss as a readiness report shows it.
fn forwarding_loss(node: &NodeReadiness) -> ForwardingLoss {
    let is_essential = |issue: &&ReadinessIssue| {
        issue.affects_traffic() && !issue.failed_port().is_some_and(|port| node.is_spare_uplink(port))
    };
    let families = node.issues.iter().filter_map(|issue| match issue {
        ReadinessIssue::NoRoute { prefix, .. } if is_last_default_route(issue, node) => Some(prefix),
        _ => None,
    });
    ForwardingLoss {
        essential_failures: node.issues.iter().filter(is_essential).count() as u8,
        missing_default_routes: families.collect::<BTreeSet<&String>>().len() as i8,
    }
}

/// Of two nodes that cannot replicate, the one with the lower value keeps its routes. The order is total, so the
/// best node never yields.
fn precedence(advert: &ForwardingAdvert, node: u16) -> (u8, ForwardingLoss, Reverse<u8>, u8, bool, u16) {
    (
        advert.fitness,
        ForwardingLoss::advertised(advert),
        Reverse(advert.default_routes),
        advert.failed_replication_links,
        !advert.is_active_for_a_group,
        node,
    )
}
