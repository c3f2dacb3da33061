//! Determines whether this node is ready to take over another node's traffic.
//!
//! Members query each other's interfaces and routes about once a second. Each node compares itself with the
//! others and reports its own readiness issues ([`Lack`](tidegate_api::Lack)). `status`, `/readyz`, `cluster
//! impact`, switchovers and drills use these issues, and heartbeats carry them as a number.
//!
//! | File | Responsibility |
//! |---|---|
//! | `compare` | Compares this node with its peers |
//! | `fitness` | Decides whether routers should send traffic to this node |
//! | `quiet` | Detects interfaces behind a switch that is not forwarding yet |

mod compare;
mod fitness;
mod quiet;

use crate::node::Node;
use crate::parts::groups::Compared;
use crate::parts::members::{NoMemberAnswer, OtherMember};
use crate::parts::ports::down_cause;
use compare::Lasting;
use fitness::SelfCheck;
use futures::future::join_all;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use quiet::QuietPorts;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::question::{self, Nothing};
use tidegate_api::{Fitness, Lack, NodeReadiness, PortDownCause, PortReadiness, PortState, ZoneRoute};
use tidegate_dataplane::engine::{Engine, LostWay};
use tidegate_dataplane::route::{PortId, Route};
use tidegate_dataplane::time::Now;
use tidegate_rules::TUNNEL_ZONE;
use tidegate_sync_net::cluster::MembershipState;
use tidegate_workers::dataplane::DataplaneNumbers;
use tokio::time::sleep;

/// Polling interval and timeout for querying the other members.
const LOOK: Duration = Duration::from_secs(1);
/// Target number of queries per second. In a larger cluster, each member is queried less often.
const ASKED_MAX: usize = 8;
/// Number of session slots that a worker scans for missing routes per call, to bound packet latency. `SLICES`
/// is the maximum number of calls per worker in each readiness check.
const SLOTS: u32 = 1_024;
const SLICES: usize = 4;

/// Keeps this node's readiness issues up to date. Never returns.
pub(crate) async fn follow(node: Arc<Node>) {
    let mut memberships = node.core.membership.watch();
    loop {
        if memberships.wait_for(Option::is_some).await.is_err() {
            return std::future::pending().await;
        }
        let mut looked = Looked::default();
        while node.core.membership.cluster().is_some() {
            let pause = looked.look(&node).await;
            sleep(pause).await;
        }
        node.redundancy.compare(Compared::default());
        node.core.membership.see(|view| view.told_revision = None);
    }
}

/// State that is kept between readiness checks.
#[derive(Default)]
struct Looked {
    others: BTreeMap<u16, NodeReadiness>,
    lasting: Lasting,
    quiet: QuietPorts,
    ways: Ways,
}

impl Looked {
    /// Queries the other members and publishes this node's readiness issues. Returns the delay until the next
    /// check.
    async fn look(&mut self, node: &Arc<Node>) -> Duration {
        let others = node.others();
        self.others.retain(|id, _| others.iter().any(|other| other.id == *id));
        let asked = join_all(others.iter().map(|other| ask(node, other))).await;
        let mut has_all = true;
        let mut told_revision = None;
        for (other, answer) in others.iter().zip(asked) {
            match answer {
                Ok(told) => {
                    told_revision = told_revision.max(told.policy_revision);
                    self.others.insert(other.id, told);
                }
                // An older release does not have this endpoint. The member's state is unknown, which is not a
                // readiness issue.
                Err(NoMemberAnswer::NotFound) => {}
                Err(NoMemberAnswer::Silent(_)) => has_all = false,
            }
        }
        if node.core.membership.view().told_revision != told_revision {
            node.core.membership.see(|view| view.told_revision = told_revision);
        }
        let own = own(node);
        let mut lacks = compare::lacks(&own, &self.others);
        lacks.extend(self.ways.look(node).await);
        let mut lacks = self.lasting.of(lacks, Instant::now());
        lacks.extend(self.unheard_ports(node, &own).await);
        let accepted = accepted_names(node, &self.others);
        let is_accepted = |lack: &Lack| lack.name().is_some_and(|name| accepted.contains(&name));
        let (accepted, mut lacks): (Vec<Lack>, Vec<Lack>) = lacks.into_iter().partition(is_accepted);
        lacks.extend(at_once(node));
        node.redundancy.compare(Compared { lacks, accepted, others: self.others.clone(), is_done: true });
        if has_all { LOOK * others.len().div_ceil(ASKED_MAX).max(1) as u32 } else { LOOK / 2 }
    }

    /// Returns an issue for each interface that has received nothing since its carrier came up, for at most a
    /// minute. Returns none unless this node is a standby: active for no group while another node is active
    /// for one.
    async fn unheard_ports(&mut self, node: &Node, own: &NodeReadiness) -> Vec<Lack> {
        let numbers = node.core.workers.numbers().await;
        let counted = node.core.ports.numbers(&numbers.workers);
        let now = Instant::now();
        let mut quiet = Vec::new();
        for (at, port) in own.ports.iter().enumerate() {
            let heard = counted.ports.get(&PortId(at as u8)).map_or(0, |it| it.rx_packets);
            if self.quiet.is_quiet(&port.port, port.up, heard, now) {
                quiet.push(Lack::NothingHeard { port: port.port.clone() });
            }
        }
        let shown = node.redundancy.shown().borrow().clone();
        let is_standby = !node.redundancy.holds_any()
            && shown.groups.iter().any(|group| shown.holder(group.group, node.id()).is_some());
        if is_standby { quiet } else { Vec::new() }
    }
}

async fn ask(node: &Arc<Node>, other: &OtherMember) -> Result<NodeReadiness, NoMemberAnswer> {
    other.ask(&node.core, question::Readiness, &Nothing {}, LOOK).await
}

/// Returns the names of the readiness issues that an operator has accepted with `tidegate node accept`. An
/// issue accepted on any node is accepted on all.
fn accepted_names(node: &Node, others: &BTreeMap<u16, NodeReadiness>) -> Vec<String> {
    let theirs = others.values().flat_map(|other| other.accepted.iter().cloned());
    node.accepted.names().into_iter().chain(theirs).collect()
}

/// Returns this node's interfaces, default routes and readiness issues, as reported to other members.
pub(crate) fn own(node: &Node) -> NodeReadiness {
    let ports = node.port_list(&DataplaneNumbers::default()).ports.into_iter();
    let update = node.core.mirror.updates().borrow().clone();
    let ports = ports.map(|port| PortReadiness {
        up: port.carries_traffic(),
        not_forwarding: port.not_forwarding,
        down_cause: match port.state == PortState::Up {
            true => PortDownCause::Unknown,
            false => down_cause(PortId(port.id), &update.derived, &node.port_table),
        },
        port: port.name,
        zone: port.zone,
        mtu: port.mtu,
    });
    let groups = node.redundancy.lacks().into_iter().map(|(id, lacks)| (id.0, lacks));
    NodeReadiness {
        ports: ports.collect(),
        routes: default_routes(node),
        policy_revision: node.core.membership.view().enforced.map(|(revision, _)| revision),
        lacks: lacks(node),
        groups: groups.collect(),
        accepted: node.accepted.names(),
        fitness: self_check(node).fitness().0,
    }
}

/// Returns this node's current readiness issues that are not specific to a redundancy group.
pub(crate) fn lacks(node: &Node) -> Vec<Lack> {
    let mut lacks = node.redundancy.compared().lacks.clone();
    for lack in at_once(node) {
        if !lacks.contains(&lack) {
            lacks.push(lack);
        }
    }
    lacks
}

/// Returns the readiness issues that need no comparison with another node.
fn at_once(node: &Node) -> Vec<Lack> {
    let mut lacks = Vec::new();
    let Some(cluster) = node.core.membership.cluster() else { return lacks };
    if matches!(*cluster.standing().borrow(), MembershipState::StoreFailed { .. }) {
        lacks.push(Lack::NoStore);
    }
    let policy = node.core.policy.current();
    let draws_ports =
        policy.as_ref().and_then(|it| it.policy.nat().cloned()).is_some_and(|nat| nat.draws_ports());
    if draws_ports && cluster.state().borrow().nat_ports.drawn_by(cluster.id()).is_empty() {
        lacks.push(Lack::NoNatPorts);
    }
    if node.gateway.has_problem() {
        lacks.push(Lack::NoGateway);
    }
    if node.redundancy.shown().borrow().is_served_unheard() {
        lacks.push(Lack::NoSessions);
    }
    lacks
}

/// Returns true if a reachable node is in better condition, or if an unreachable node is still answering for
/// virtual addresses. A lone survivor is otherwise as ready as it can be.
pub(crate) fn is_outdone(node: &Node) -> bool {
    let compared = node.redundancy.compared();
    let own = lacks(node).len();
    if node.redundancy.shown().borrow().is_served_unheard() {
        return true;
    }
    let shown = node.redundancy.shown().borrow().clone();
    let holds = |id: u16| shown.groups.iter().any(|it| shown.holder(it.group, node.id()) == Some(id));
    let own = (own, holds(node.id()));
    let others = node.others();
    let there = others.iter().filter(|other| other.is_there());
    let mut told =
        there.filter_map(|other| Some((compared.others.get(&other.id)?.lacks.len(), holds(other.id))));
    told.any(|theirs| compare::is_better(theirs, own))
}

/// Returns true if other members are reachable but the first comparison with them has not finished.
pub(crate) fn is_early(node: &Node) -> bool {
    !node.redundancy.compared().is_done && node.others().iter().any(OtherMember::is_there)
}

/// Returns the reason that routers should not send traffic to this node, if any.
pub(crate) fn objection(node: &Node) -> Option<String> {
    if node.core.membership.cluster().is_none() {
        // A standalone node has no peer to compare with, so its own state decides.
        let drained = node.redundancy.is_drained().then(|| Lack::Drained.to_string());
        return node.readyz().problems.into_iter().next().or(drained);
    }
    if is_early(node) {
        return Some(
            "this node has not yet compared its interfaces and routes with those of its peers".to_owned(),
        );
    }
    let (compared, others) = (node.redundancy.compared(), node.others());
    let there = others.iter().filter(|other| other.is_there());
    // A peer that has not reported yet has only just appeared, and does not count as healthier.
    let told = |other: &OtherMember| compared.others.get(&other.id).map_or(Fitness::Unable, |it| it.fitness);
    self_check(node).objection(there.map(told).min())
}

fn self_check(node: &Node) -> SelfCheck {
    let check = SelfCheck::of(node);
    if is_outdone(node) { check.lacking(&lacks(node)) } else { check }
}

fn default_routes(node: &Node) -> Vec<ZoneRoute> {
    let update = node.core.mirror.updates().borrow().clone();
    let prefixes = [IpNet::from(Ipv4Net::default()), IpNet::from(Ipv6Net::default())];
    let mut routes = Vec::new();
    for prefix in prefixes {
        let Some(Route::Via(hops)) = update.derived.routes.main.get(&prefix) else { continue };
        for port in hops.iter().filter_map(|hop| hop.port) {
            let is_up = update.derived.infos.iter().any(|info| info.id == port && info.up);
            let Some(config) = node.core.config.ports.get(usize::from(port.0)).filter(|_| is_up) else {
                continue;
            };
            routes.push(ZoneRoute { prefix: prefix.to_string(), zone: config.zone.clone() });
        }
    }
    routes.sort();
    routes.dedup();
    routes
}

/// Finds replicated sessions for which this node has no route into the session's zone, by scanning the
/// workers' session tables incrementally.
#[derive(Default)]
struct Ways {
    walks: Vec<Walk>,
    /// Generation of the route snapshot to which the results apply.
    generation: u32,
}

/// The scan of one worker's table.
#[derive(Clone, Default)]
struct Walk {
    cursor: u32,
    /// The zones with missing routes found in the current pass. `before` holds those of the previous complete
    /// pass.
    found: Vec<LostWay>,
    before: Vec<LostWay>,
}

impl Ways {
    async fn look(&mut self, node: &Node) -> Vec<Lack> {
        let generation = node.core.mirror.updates().borrow().snapshot.generation();
        if self.generation != generation || self.walks.is_empty() {
            let walks = vec![Walk::default(); usize::from(node.core.workers.count())];
            *self = Ways { walks, generation };
        }
        for (worker, walk) in (0..).zip(&mut self.walks) {
            walk.go_on(node, worker).await;
        }
        let mut all = Vec::new();
        for walk in &self.walks {
            let most = if walk.found.is_empty() { &walk.before } else { &walk.found };
            most.iter().for_each(|lost| add(&mut all, *lost));
        }
        let names = node.core.policy.names();
        let lack = |lost: &LostWay| Lack::NoWay {
            zone: names.zone_name(lost.zone).to_owned(),
            sessions: lost.sessions,
            host: lost.host.to_string(),
        };
        // Ignore the tunnel zone, because VPN clients are reached through whichever node serves their tunnel.
        all.iter().filter(|lost| names.zone_name(lost.zone) != TUNNEL_ZONE).map(lack).collect()
    }
}

impl Walk {
    async fn go_on(&mut self, node: &Node, worker: u16) {
        for _ in 0..SLICES {
            let at = self.cursor;
            let scan = move |engine: &mut Engine, now: Now| engine.book.scan_ways(at, SLOTS, now);
            let Ok((lost, next)) = node.core.workers.call(worker, scan).await else { return };
            lost.into_iter().for_each(|lost| add(&mut self.found, lost));
            self.cursor = next.unwrap_or(0);
            if next.is_none() {
                self.before = std::mem::take(&mut self.found);
                return;
            }
        }
    }
}

fn add(all: &mut Vec<LostWay>, lost: LostWay) {
    match all.iter_mut().find(|known| known.zone == lost.zone) {
        Some(known) => known.sessions += lost.sessions,
        None => all.push(lost),
    }
}
