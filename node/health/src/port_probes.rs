//! Decides from a standby's probes which ports are silent (`docs/internals/virtual-addresses.md#port-probes`).
//!
//! Silence does not show whose port is broken, so no result of this module is an input to the election.

use crate::report::{NodeReadiness, PortLink, PortProbeReport, SilentPort};
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::time::Now;

/// A port is silent after this long without an answer, which is at least six probes.
const SILENCE_MS: u64 = 10_000;
const VIRTUAL_MAC_SILENCE_MS: u64 = 3_000;
/// A classic spanning tree blocks a new link for up to 50 s.
const LINK_UP_GRACE_MS: u64 = 60_000;
/// Silence counts only while the peer answers queries, which are this far apart at most.
const REPORT_INTERVAL_MS: u64 = 1_250;
/// A peer's findings are shown for this long.
const REPORT_LIFETIME_MS: u64 = 4_000;
/// The kernel keeps an entry for up to four seconds while its probes go unanswered.
const OWN_ADDRESS_PROOF_MS: u64 = 5_000;

/// The state of one group's probes on one port.
pub struct ProbeObservation<'a> {
    pub group: GroupId,
    pub port: &'a str,
    pub virtual_mac: Option<Mac>,
    /// `None` unless this node is a standby of the group.
    pub active_peer: Option<u16>,
    pub answered_at: Option<Now>,
}

/// Everything that this node observes at one time.
pub struct PortObservations<'a> {
    pub links: BTreeMap<String, PortLink>,
    pub probes: Vec<ProbeObservation<'a>>,
    /// The incarnation of each reachable node.
    pub incarnations: BTreeMap<u16, u32>,
    /// Returns the MAC address that the kernel has learned for a neighbour on a port.
    pub learned_mac: &'a dyn Fn(&str, IpAddr) -> Option<Mac>,
}

#[derive(Default)]
struct Peer {
    report: PortProbeReport,
    reported_at: Now,
    /// The time since which its reports have arrived without a gap.
    reporting_since: Now,
}

/// The path between this node and one peer on one port.
#[derive(Default)]
struct Path {
    /// The generations of both links and the peer's incarnation, once they are known.
    identity: Option<(u64, Option<u64>, u32)>,
    /// When either end was last down, or 0.
    down_at: Now,
    answered_at: Option<Now>,
    /// When this node learned of the first answer after `down_at`.
    proved_at: Now,
    own_address_resolved_since: Option<Now>,
    /// When the peer last reported that this node does not answer, unless a virtual MAC address may be the cause.
    reported_silent_at: Option<Now>,
}

/// One group's probes on one port.
#[derive(Default)]
struct Watch {
    /// The active peer and the virtual MAC address.
    target: Option<(u16, Option<Mac>)>,
    answered_at: Option<Now>,
    /// When there was last an answer, or a reason not to expect one.
    quiet_since: Now,
    is_silent: bool,
}

#[derive(Default)]
pub struct PortProbeTracker {
    links: BTreeMap<String, PortLink>,
    peers: BTreeMap<u16, Peer>,
    paths: BTreeMap<(String, u16), Path>,
    watches: BTreeMap<(GroupId, String), Watch>,
    silent_ports: Vec<SilentPort>,
    addresses_to_resolve: Vec<(String, IpAddr)>,
}

impl Path {
    fn is_proved(&self) -> bool {
        self.answered_at > Some(self.down_at)
    }

    fn record_answer(&mut self, at: Now, now: Now) {
        if !self.is_proved() && at > self.down_at {
            self.proved_at = now;
        }
        self.answered_at = self.answered_at.max(Some(at));
    }

    fn is_expected_to_work(&self, now: Now) -> bool {
        self.is_proved() || self.answered_at.is_some() && now.ms_since(self.down_at) >= LINK_UP_GRACE_MS
    }
}

impl PortProbeTracker {
    /// Forgets the nodes that are no longer members.
    pub fn set_peers(&mut self, peers: &[u16]) {
        self.peers.retain(|id, _| peers.contains(id));
        self.paths.retain(|(_, id), _| peers.contains(id));
    }

    /// Takes the probe results out of the report that `peer` was asked for at `asked_at`.
    pub fn record_report(&mut self, (local, peer): (u16, u16), readiness: &mut NodeReadiness, asked_at: Now) {
        let report: PortProbeReport = std::mem::take(&mut readiness.port_probes);
        for (port, ages_ms) in &report.answer_age_ms {
            if let Some((path, age_ms)) = self.paths.get_mut(&(port.clone(), peer)).zip(ages_ms.get(&local)) {
                path.record_answer(Now(asked_at.0.saturating_sub(*age_ms)), asked_at);
            }
        }
        for silent in report.silent_ports.iter().filter(|it| it.active_node == local && !it.has_virtual_mac) {
            self.paths
                .entry((silent.port.clone(), peer))
                .and_modify(|it| it.reported_silent_at = Some(asked_at));
        }
        let known: &mut Peer = self.peers.entry(peer).or_default();
        if asked_at.ms_since(known.reported_at) > 2 * REPORT_INTERVAL_MS {
            known.reporting_since = asked_at;
        }
        (known.report, known.reported_at) = (report, asked_at);
    }

    pub fn evaluate(&mut self, observed: &PortObservations<'_>, now: Now) {
        self.links.clone_from(&observed.links);
        self.paths.retain(|(port, _), _| observed.probes.iter().any(|it| it.port == port));
        self.watches.retain(|(group, port), _| {
            observed.probes.iter().any(|it| it.group == *group && it.port == port)
        });
        self.silent_ports.clear();
        self.addresses_to_resolve.clear();
        for probe in &observed.probes {
            self.follow_links(probe.port, &observed.incarnations, now);
            let silent_port: Option<SilentPort> = self.evaluate_probes(probe, observed, now);
            self.silent_ports.extend(silent_port);
        }
    }

    fn follow_links(&mut self, port: &str, incarnations: &BTreeMap<u16, u32>, now: Now) {
        for (id, peer) in &self.peers {
            let path: &mut Path = self.paths.entry((port.to_owned(), *id)).or_default();
            let identity = self.links.get(port).zip(incarnations.get(id)).map(|(link, incarnation)| {
                (link.generation, peer.report.links.get(port).map(|it| it.generation), *incarnation)
            });
            let is_up: bool = identity.is_some() && peer.report.links.contains_key(port);
            if !is_up || path.identity.is_some() && path.identity != identity {
                (path.down_at, path.own_address_resolved_since) = (now, None);
            }
            path.identity = identity;
        }
    }

    fn evaluate_probes(
        &mut self,
        probe: &ProbeObservation<'_>,
        observed: &PortObservations<'_>,
        now: Now,
    ) -> Option<SilentPort> {
        let port: String = probe.port.to_owned();
        let watch: &mut Watch = self.watches.entry((probe.group, port.clone())).or_default();
        let target: Option<(u16, Option<Mac>)> = probe.active_peer.map(|peer| (peer, probe.virtual_mac));
        if std::mem::replace(&mut watch.target, target) != target {
            // A switchover repairs no port, so the previous standby's finding holds until there is an answer.
            let reported_at: Option<Now> =
                probe.active_peer.and_then(|peer| self.paths.get(&(port.clone(), peer))?.reported_silent_at);
            (watch.quiet_since, watch.is_silent) =
                (now, reported_at.is_some_and(|at| now.ms_since(at) < REPORT_LIFETIME_MS));
        }
        let active_node: u16 = probe.active_peer?;
        let (peer, path) = (self.peers.get(&active_node)?, self.paths.get_mut(&(port.clone(), active_node))?);
        if std::mem::replace(&mut watch.answered_at, probe.answered_at) != probe.answered_at {
            path.record_answer(probe.answered_at.unwrap_or_default(), now);
        }
        // If the active node's own address answers, the port works, and only the virtual address is filtered.
        if let Some(PortLink { mac, address: Some(address), .. }) = peer.report.links.get(&port).copied()
            && probe.virtual_mac.is_some()
            && watch.is_silent
            && !path.is_proved()
        {
            self.addresses_to_resolve.push((port.clone(), address));
            let is_resolved: bool = (observed.learned_mac)(&port, address) == Some(Mac(mac));
            path.own_address_resolved_since =
                path.own_address_resolved_since.or(Some(now)).filter(|_| is_resolved);
            if path.own_address_resolved_since.is_some_and(|at| now.ms_since(at) >= OWN_ADDRESS_PROOF_MS) {
                path.record_answer(now, path.proved_at);
            }
        }
        let quiet_since: Now = probe.answered_at.unwrap_or_default().max(path.down_at).max(path.proved_at);
        if quiet_since > watch.quiet_since {
            (watch.quiet_since, watch.is_silent) = (quiet_since, false);
        }
        let limit_ms: u64 = if probe.virtual_mac.is_some() { VIRTUAL_MAC_SILENCE_MS } else { SILENCE_MS };
        let counted_from: Now = watch.quiet_since.max(peer.reporting_since);
        watch.is_silent |= now.ms_since(counted_from) >= limit_ms
            && peer.reported_at.ms_since(counted_from) >= limit_ms - REPORT_INTERVAL_MS;
        watch.is_silent.then(|| SilentPort {
            port,
            active_node,
            has_virtual_mac: probe.virtual_mac.is_some(),
            is_fault: path.is_expected_to_work(now),
        })
    }

    /// Returns the peers' own addresses that the kernel is to probe, each with its port.
    pub fn addresses_to_resolve(&self) -> &[(String, IpAddr)] {
        &self.addresses_to_resolve
    }

    pub fn report(&self, now: Now) -> PortProbeReport {
        let mut answer_age_ms: BTreeMap<String, BTreeMap<u16, u64>> = BTreeMap::new();
        for ((port, peer), path) in &self.paths {
            answer_age_ms
                .entry(port.clone())
                .or_default()
                .extend(path.answered_at.map(|at| (*peer, now.ms_since(at))));
        }
        PortProbeReport { links: self.links.clone(), answer_age_ms, silent_ports: self.silent_ports.clone() }
    }

    /// Returns the findings of this node, whose ID is `local`, and of its peers, each with the ID of the standby.
    pub fn silent_ports(&self, local: u16, now: Now) -> Vec<(u16, SilentPort)> {
        let recent =
            self.peers.iter().filter(|(_, peer)| now.ms_since(peer.reported_at) < REPORT_LIFETIME_MS);
        let by_node =
            recent.map(|(id, peer)| (*id, &peer.report.silent_ports)).chain([(local, &self.silent_ports)]);
        by_node.flat_map(|(id, ports)| ports.iter().map(move |port| (id, port.clone()))).collect()
    }
}

#[cfg(test)]
#[path = "port_probes_tests.rs"]
mod tests;
