//! What this node would lack if it had to do the work of another one now.
//!
//! Members tell each other what they have, each second, by one question. Each compares, and says of itself what it lacks
//! ([`Lack`](tidegate_api::Lack)): `status`, `/readyz`, `cluster impact`, planned moves and drills go by these facts, and
//! heartbeats carry them as a number.
//!
//! | file | holds |
//! |---|---|
//! | `compare` | this node beside others |
//! | `fitness` | whether routers should send traffic here |
//! | `quiet` | ports behind a switch that passes nothing yet |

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

/// How often others are asked, and how long they may take to answer.
const LOOK: Duration = Duration::from_secs(1);
/// How many a node asks in a second: in a large cluster each is asked less often.
const ASKED_MAX: usize = 8;
/// Slots of each worker's table that are looked through at a time, so that no packet waits long; and how often in a second.
const SLOTS: u32 = 1_024;
const SLICES: usize = 4;

/// Keeps true to the facts what this node lacks. Never ends.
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

/// What the node remembers from one look to the next.
#[derive(Default)]
struct Looked {
    others: BTreeMap<u16, NodeReadiness>,
    lasting: Lasting,
    quiet: QuietPorts,
    ways: Ways,
}

impl Looked {
    /// Returns when the next look is due.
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
                // A member of an older release: what it has is not known, which is no reason to complain.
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

    /// Ports of a standby that have heard nothing since they have their carrier.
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

/// What is accepted at one node is accepted.
fn accepted_names(node: &Node, others: &BTreeMap<u16, NodeReadiness>) -> Vec<String> {
    let theirs = others.values().flat_map(|other| other.accepted.iter().cloned());
    node.accepted.names().into_iter().chain(theirs).collect()
}

/// What this node has, and what it lacks.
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

/// What this node lacks whatever the group, now.
pub(crate) fn lacks(node: &Node) -> Vec<Lack> {
    let mut lacks = node.redundancy.compared().lacks.clone();
    for lack in at_once(node) {
        if !lacks.contains(&lack) {
            lacks.push(lack);
        }
    }
    lacks
}

/// What needs no other node's word.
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

/// Whether another node that is there could do the work better: a lone survivor is as ready as it can be.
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

/// Whether others are there, and this node has not been compared with them since it came.
pub(crate) fn is_early(node: &Node) -> bool {
    !node.redundancy.compared().is_done && node.others().iter().any(OtherMember::is_there)
}

/// Why routers should send no traffic to this node now.
pub(crate) fn objection(node: &Node) -> Option<String> {
    if node.core.membership.cluster().is_none() {
        // It knows of no other node, so its own word counts.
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
    // One that has told nothing has just come, and is no better yet.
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

/// Where routes do not lead that sessions of other nodes take: a slice of each worker's table at a time.
#[derive(Default)]
struct Ways {
    walks: Vec<Walk>,
    /// Routes that were looked at.
    generation: u32,
}

/// One worker's table.
#[derive(Clone, Default)]
struct Walk {
    cursor: u32,
    /// Found since the walk began, and in the whole walk before.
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
        // Who is in a tunnel is reached by whichever node serves it.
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
