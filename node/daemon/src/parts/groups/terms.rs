//! Computes this node's priority and health for each redundancy group from the policy, interfaces, neighbours
//! and routes.

use super::drain::DrainedWhy;
use crate::parts::ports::{PortRuntimes, down_cause};
use ipnet::{IpNet, Ipv6Net};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::Lack;
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::group::{Advertised, GroupId, VirtualAddress, VirtualAddresses};
use tidegate_dataplane::packet::build::PREFIX_OVER_S;
use tidegate_dataplane::route::{PortId, Route};
use tidegate_dataplane::time::Now;
use tidegate_netlink::Derived;
use tidegate_rules::{Group, Monitor};
use tidegate_sync::groups::{Terms, trouble};

/// Prefix length for stateless address autoconfiguration (RFC 4862 section 5.5.3).
const PREFIX_LEN: u8 = 64;

/// Grace period for the first reply from a newly monitored neighbour.
const FIRST_ANSWER_MS: u64 = 3_000;

/// This node's priority, health and virtual addresses for all groups.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Own {
    pub(super) terms: Vec<Terms>,
    /// Readiness issues by group that this node finds by itself: failed monitors, virtual addresses that are
    /// also local addresses, the drain state and an outdated policy.
    pub(super) lacks: BTreeMap<GroupId, Vec<Lack>>,
    /// All readiness issues by group, including those found by comparison with other nodes.
    pub(super) all_lacks: BTreeMap<GroupId, Vec<Lack>>,
    /// The (group, node) pairs for which that node is less ready than this one.
    pub(super) worse: Vec<(GroupId, u16)>,
    /// The virtual addresses on interfaces that this node has.
    pub(super) addresses: Arc<VirtualAddresses>,
}

/// The inputs from which `Own` is computed.
pub(super) struct TermFacts<'a> {
    pub(super) node: &'a str,
    pub(super) ports: &'a [PortConfig],
    pub(super) derived: &'a Derived,
    pub(super) runtimes: &'a PortRuntimes,
    /// The reasons why this node yields its groups to other nodes.
    pub(super) out: DrainedWhy,
    /// Readiness issues that are not specific to a group.
    pub(super) common: &'a [Lack],
    pub(super) now: Now,
}

impl TermFacts<'_> {
    fn port(&self, name: &str) -> Option<PortId> {
        self.ports.iter().position(|port| port.name == name).map(|at| PortId(at as u8))
    }

    fn has_carrier(&self, id: PortId) -> bool {
        self.derived.infos.iter().any(|info| info.id == id && info.up)
    }

    fn carries_traffic(&self, id: PortId) -> bool {
        self.has_carrier(id) && !self.derived.not_forwarding.contains(&id)
    }

    /// Returns the interface whose connected subnet contains `address`.
    pub(super) fn port_to(&self, address: IpAddr) -> Option<PortId> {
        let leads = |net: &IpNet| net.prefix_len() < net.max_prefix_len() && net.contains(&address);
        self.derived.ports.iter().find(|port| port.addresses.iter().any(leads)).map(|port| port.id)
    }

    fn is_there(&self, neighbour: IpAddr) -> bool {
        let known = |port| self.derived.neighbours.contains_key(&(port, Addr::from(neighbour)));
        self.port_to(neighbour).is_some_and(known)
    }

    /// Evaluates a monitor. Returns the readiness issue if the monitor fails.
    fn look(&self, monitor: &Monitor) -> Option<Lack> {
        match monitor {
            Monitor::Port(name) => match self.port(name) {
                Some(id) if self.carries_traffic(id) => None,
                Some(id) if self.has_carrier(id) => Some(Lack::NotForwarding { port: name.to_string() }),
                Some(id) => Some(Lack::NoCarrier {
                    port: name.to_string(),
                    cause: down_cause(id, self.derived, self.runtimes),
                }),
                None => Some(Lack::NoPort { port: name.to_string() }),
            },
            Monitor::Neighbour(address) => {
                (!self.is_there(*address)).then(|| Lack::NoNeighbour { address: address.to_string() })
            }
            Monitor::Route(prefix) => {
                let leads = |route: &Route| {
                    matches!(route, Route::Via(hops) if hops.iter().any(|hop| {
                        hop.port.is_some_and(|port| self.carries_traffic(port))
                    }))
                };
                (!self.derived.routes.main.get(prefix).is_some_and(leads))
                    .then(|| Lack::NoMonitoredRoute { prefix: prefix.to_string() })
            }
        }
    }
}

/// The history of monitor failures and advertised IPv6 prefixes, which is kept between evaluations.
#[derive(Default)]
pub(super) struct Failures {
    /// The time of each group's last monitor failure.
    last: BTreeMap<GroupId, Now>,
    /// For each monitored neighbour, the time since which its first reply has been awaited, or `None` once it
    /// has answered.
    awaited: BTreeMap<IpAddr, Option<Now>>,
    /// Prefixes advertised on each interface, with the time at which the interface lost the prefix, if it
    /// has.
    heard_of: BTreeMap<(PortId, Ipv6Net), Option<Now>>,
}

impl Failures {
    /// Computes this node's current priority, health and virtual addresses for each group.
    pub(super) fn judge(&mut self, groups: &[Group], facts: &TermFacts<'_>) -> Own {
        self.last.retain(|id, _| groups.iter().any(|group| group.id == *id));
        self.await_neighbours(groups, facts);
        let mut own = Own::default();
        let mut addresses = VirtualAddresses::default();
        for group in groups {
            let mut lacks = self.lacks(group, facts);
            let of_ports = |lack: &&Lack| concerns(group, lack) && !lacks.iter().any(|own| own.is_like(lack));
            let common: Vec<Lack> = facts.common.iter().filter(of_ports).cloned().collect();
            let undrained = self.trouble(group, facts, &lacks, &common);
            let trouble = match undrained {
                trouble::UNABLE => undrained,
                _ if facts.out.drained || facts.out.ends => {
                    lacks.push(Lack::Drained);
                    trouble::DRAINED
                }
                _ if facts.out.is_behind => {
                    lacks.push(Lack::OldPolicy);
                    trouble::BEHIND
                }
                _ => undrained,
            };
            own.terms.push(Terms {
                group: group.id,
                priority: group.priority_of(facts.node),
                preempt: group.preempt,
                hold_ms: u64::from(group.hold_s) * 1_000,
                trouble,
                trouble_undrained: if facts.out.is_behind { trouble::BEHIND } else { undrained },
                ends: facts.out.ends,
            });
            let lately = (undrained == trouble::LATELY && common.is_empty()).then_some(Lack::FailedLately);
            let all: Vec<Lack> = lacks.iter().cloned().chain(common).chain(lately).collect();
            if !all.is_empty() {
                own.all_lacks.insert(group.id, all);
            }
            if !lacks.is_empty() {
                own.lacks.insert(group.id, lacks);
            }
            let here = |(port, address): &(Arc<str>, IpAddr)| {
                let (group, address) = (group.id, Addr::from(*address));
                facts.port(port).map(|port| VirtualAddress { group, port, address })
            };
            addresses.addresses.extend(group.addresses.iter().filter_map(here));
            if group.advertise {
                addresses.advertised.extend(self.advertised(group, facts));
            }
        }
        own.addresses = Arc::new(addresses);
        own
    }

    /// Returns the router advertisements for a group: one per interface with a link-local virtual address,
    /// carrying that interface's /64 prefixes and those that it has recently lost.
    fn advertised(&mut self, group: &Group, facts: &TermFacts<'_>) -> Vec<Advertised> {
        let mut all: Vec<Advertised> = Vec::new();
        for (name, address) in &group.addresses {
            let IpAddr::V6(v6) = address else { continue };
            let Some(port) = facts.port(name).filter(|_| v6.is_unicast_link_local()) else { continue };
            if all.iter().any(|other| other.port == port) {
                continue;
            }
            let state = facts.derived.ports.iter().find(|state| state.id == port);
            let nets = state.into_iter().flat_map(|state| &state.addresses);
            let mut prefixes: Vec<Ipv6Net> = nets
                .filter_map(|net| match net {
                    IpNet::V6(net)
                        if net.prefix_len() == PREFIX_LEN && !net.addr().is_unicast_link_local() =>
                    {
                        Some(net.trunc())
                    }
                    _ => None,
                })
                .collect();
            prefixes.sort_unstable();
            prefixes.dedup();
            let over = self.lost_prefixes(port, &prefixes, facts.now);
            all.push(Advertised { group: group.id, port, source: Addr::from(*address), prefixes, over });
        }
        all
    }

    /// Returns the prefixes that an interface has recently lost, for example after a change of provider.
    fn lost_prefixes(&mut self, port: PortId, prefixes: &[Ipv6Net], now: Now) -> Vec<Ipv6Net> {
        for ((_, prefix), lost) in self.heard_of.iter_mut().filter(|((at, _), _)| *at == port) {
            *lost = if prefixes.contains(prefix) { None } else { lost.or(Some(now)) };
        }
        prefixes.iter().for_each(|prefix| _ = self.heard_of.entry((port, *prefix)).or_default());
        let is_over =
            |lost: &Option<Now>| lost.is_some_and(|at| now.since(at) >= 1_000 * u64::from(PREFIX_OVER_S));
        self.heard_of.retain(|_, lost| !is_over(lost));
        let of_port = self.heard_of.iter().filter(|((at, _), lost)| *at == port && lost.is_some());
        of_port.map(|((_, prefix), _)| *prefix).collect()
    }

    fn await_neighbours(&mut self, groups: &[Group], facts: &TermFacts<'_>) {
        let before = std::mem::take(&mut self.awaited);
        for monitor in groups.iter().flat_map(|group| &group.monitors) {
            if let Monitor::Neighbour(address) = monitor {
                let since = before.get(address).copied().unwrap_or(Some(facts.now));
                self.awaited.insert(*address, since.filter(|_| !facts.is_there(*address)));
            }
        }
    }

    /// Returns true if a neighbour monitor is still in its initial grace period.
    fn is_early(&self, monitor: &Monitor, now: Now) -> bool {
        let Monitor::Neighbour(address) = monitor else { return false };
        let since = self.awaited.get(address).copied().flatten();
        since.is_some_and(|since| now.since(since) < FIRST_ANSWER_MS)
    }

    /// Returns the group's current readiness issues, and records the time if a monitor fails.
    fn lacks(&mut self, group: &Group, facts: &TermFacts<'_>) -> Vec<Lack> {
        let own = ports_of(group).into_iter().cloned().map(Monitor::Port);
        let others = group.monitors.iter().filter(|monitor| !is_of_its_own(group, monitor)).cloned();
        let due = own.chain(others).filter(|monitor| !self.is_early(monitor, facts.now));
        let mut lacks: Vec<Lack> = due.filter_map(|monitor| facts.look(&monitor)).collect();
        if !lacks.is_empty() {
            self.last.insert(group.id, facts.now);
        }
        let of_machine =
            group.addresses.iter().filter(|(_, it)| facts.derived.local.contains(&Addr::from(*it)));
        lacks.extend(of_machine.map(|(_, address)| Lack::OwnAddress { address: address.to_string() }));
        lacks
    }

    /// Converts the readiness issues to a health penalty. Returns `UNABLE` only if the node can serve none of
    /// the group's addresses, so a node that is missing one of the interfaces can still serve the others.
    fn trouble(&self, group: &Group, facts: &TermFacts<'_>, lacks: &[Lack], common: &[Lack]) -> u8 {
        let is_servable = |(port, address): &(Arc<str>, IpAddr)| {
            facts.port(port).is_some() && !facts.derived.local.contains(&Addr::from(*address))
        };
        if !group.addresses.iter().any(is_servable) {
            return trouble::UNABLE;
        }
        let hold_ms = u64::from(group.hold_s) * 1_000;
        let is_late = self.last.get(&group.id).is_some_and(|at| facts.now.since(*at) < hold_ms);
        let zones = common.iter().filter(|lack| matches!(lack, Lack::OtherZone { .. }));
        match lacks.iter().filter(|lack| lack.is_grave()).chain(zones).count() {
            0 if is_late || !common.is_empty() => trouble::LATELY,
            0 => 0,
            count => (count + 1).min(usize::from(trouble::BEHIND) - 1) as u8,
        }
    }
}

/// Returns the names of the interfaces that have addresses of the group, without duplicates.
fn ports_of(group: &Group) -> Vec<&Arc<str>> {
    let mut ports: Vec<&Arc<str>> = Vec::new();
    for (port, _) in &group.addresses {
        if !ports.contains(&port) {
            ports.push(port);
        }
    }
    ports
}

/// Returns true if the issue affects the group. `OtherZone`, `ShorterPackets` and `NothingHeard` affect only
/// groups with an address on the interface concerned.
fn concerns(group: &Group, lack: &Lack) -> bool {
    match lack {
        Lack::OtherZone { port, .. } | Lack::ShorterPackets { port, .. } | Lack::NothingHeard { port } => {
            group.addresses.iter().any(|(name, _)| **name == **port)
        }
        _ => true,
    }
}

/// Returns true if the monitor names an interface with an address of the group. Such interfaces are monitored
/// implicitly.
fn is_of_its_own(group: &Group, monitor: &Monitor) -> bool {
    matches!(monitor, Monitor::Port(name) if group.addresses.iter().any(|(port, _)| port == name))
}

#[cfg(test)]
#[path = "terms_tests.rs"]
mod tests;
