//! Builds the status output for redundancy groups.

use super::terms::Own;
use super::{Compared, DecidedGroups, Redundancy};
use crate::parts::core::NodeCore;
use tidegate_api::GroupRole;
use tidegate_api::{self as api, Lack};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::ClusterView;
use tidegate_rules::Group;
use tidegate_sync::groups::{Right, trouble};

/// Returns this node's data for `group list`. `view` lists the live nodes, and is `None` on a standalone
/// node.
pub(crate) fn list(core: &NodeCore, it: &Redundancy, view: Option<&ClusterView>) -> api::GroupList {
    let (own, shown, compared) = (it.own(), it.shown.borrow().clone(), it.compared());
    let policy = core.policy.current();
    let groups = policy.as_ref().map_or(&[][..], |in_force| in_force.policy.groups());
    let names = core.node_names();
    let name = |id: u16| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let groups = groups.iter().map(|group| {
        let status = shown.group(group.id);
        let claim = status.map(|status| status.claim).unwrap_or_default();
        let holder = shown.holder(group.id, core.id());
        api::GroupShow {
            id: group.id.0,
            addresses: addresses(group),
            holder: holder.map(name),
            claim: claim.number,
            cause: holder.map(|_| claim.why.name().to_owned()),
            manual: claim.manual,
            doubt: shown.right == Right::Doubt || shown.holds_unheard(),
            nodes: nodes(core, group, (&own, &compared), &shown, view),
        }
    });
    api::GroupList { groups: groups.collect() }
}

fn addresses(group: &Group) -> Vec<api::GroupAddress> {
    let address = |(port, address): &(std::sync::Arc<str>, std::net::IpAddr)| api::GroupAddress {
        port: port.to_string(),
        address: address.to_string(),
    };
    group.addresses.iter().map(address).collect()
}

fn nodes(
    core: &NodeCore,
    group: &Group,
    (own, compared): (&Own, &Compared),
    shown: &DecidedGroups,
    view: Option<&ClusterView>,
) -> Vec<api::GroupNode> {
    let holder = shown.holder(group.id, core.id());
    let in_sync = |id: u16| view.is_none_or(|view| view.in_sync().iter().any(|b| b.node == id));
    let one = |(id, name): (u16, String)| {
        let (trouble, lacks) = match id == core.id() {
            true => {
                let terms = own.terms.iter().find(|terms| terms.group == group.id);
                (terms.map(|terms| terms.trouble), own.all_lacks.get(&group.id).cloned().unwrap_or_default())
            }
            false => {
                let trouble = shown.advert(id, group.id).map(|advert| advert.trouble);
                let told = compared.others.get(&id).and_then(|told| told.groups.get(&group.id.0));
                (trouble, lacks_of(trouble.unwrap_or_default(), told.map_or(&[], Vec::as_slice)))
            }
        };
        let priority = group.priority_of(&name);
        let role = match trouble {
            None => GroupRole::Unheard,
            Some(_) if holder == Some(id) => GroupRole::Holder,
            Some(trouble) if priority == 0 || trouble >= trouble::DRAINED => GroupRole::Unfit,
            Some(_) => GroupRole::Standby,
        };
        let in_sync = trouble.is_some() && in_sync(id);
        let problems = lacks.iter().map(ToString::to_string).collect();
        api::GroupNode { node: name, priority, role, in_sync, problems, lacks }
    };
    core.nodes_with_sessions().into_iter().map(one).collect()
}

/// Returns a peer's readiness issues. Combines the health penalty from its heartbeats, which is more recent,
/// with its last report, which has more detail.
fn lacks_of(trouble: u8, told: &[Lack]) -> Vec<Lack> {
    let graves = told.iter().filter(|lack| lack.is_grave()).count();
    match trouble {
        0 => Vec::new(),
        _ if graves > 0 => told.to_vec(),
        trouble::LATELY if !told.is_empty() => told.to_vec(),
        trouble::LATELY => vec![Lack::FailedLately],
        trouble::BEHIND => vec![Lack::OldPolicy],
        trouble::DRAINED => vec![Lack::Drained],
        trouble::UNABLE => vec![Lack::Unable],
        more => vec![Lack::Monitors { count: more - 1 }],
    }
}

/// Returns a warning if this node has only one cluster address, so that a single switch failure could isolate
/// it. Returns `None` if there are no other members or no redundancy groups.
pub(crate) fn single_way(core: &NodeCore, it: &Redundancy) -> Option<String> {
    let cluster = core.membership.cluster()?;
    let state = cluster.state().borrow().clone();
    let ways = state.members.get(&cluster.id())?.addresses.len();
    (ways == 1 && state.members.len() > 1 && !it.own().terms.is_empty()).then(|| {
        "other members reach this node at only one address, so a single switch failure could partition the \
         cluster; add the address of a forwarding interface to `cluster.listen`"
            .to_owned()
    })
}

/// Returns a message for each redundancy group problem that degrades this node's status.
pub(crate) fn degraded(core: &NodeCore, it: &Redundancy) -> Vec<String> {
    let (own, shown) = (it.own(), it.shown.borrow().clone());
    if own.terms.is_empty() {
        return Vec::new();
    }
    let names = core.node_names();
    let mut why = Vec::new();
    let missing: Vec<String> =
        shown.missing.iter().map(|id| names.get(id).cloned().unwrap_or_else(|| id.to_string())).collect();
    match shown.right {
        Right::Doubt => why.push(format!(
            "possible split brain: no heartbeats from {}, and no witness to break the tie; the virtual \
             addresses may be active on both sides",
            missing.join(", ")
        )),
        Right::No if shown.holds_unheard() => why.push(format!(
            "this node receives no heartbeats from {} and cannot reach a majority of the members. This \
             node keeps its virtual addresses unless it detects another node using them",
            missing.join(", ")
        )),
        Right::No if !missing.is_empty() => why.push(format!(
            "this node serves no virtual addresses: it receives no heartbeats from {} and cannot reach a \
             majority of the members",
            missing.join(", ")
        )),
        _ => {}
    }
    let is_held = |id: &GroupId| shown.is_answered(*id, core.id());
    for terms in own.terms.iter().filter(|terms| !is_held(&terms.group)) {
        why.push(format!("redundancy group {} has no active node", terms.group.0));
    }
    for (group, lacks) in &own.lacks {
        why.extend(
            lacks.iter().map(|lack| format!("this node is not ready to serve group {}: {lack}", group.0)),
        );
    }
    for rival in it.rivals.now() {
        let port = core.config.ports.get(usize::from(rival.port.0)).map_or("?", |port| &port.name);
        why.push(format!(
            "address conflict on interface {port}: virtual address {} is also used by {}; either a second \
             node is active, or a host is configured with the same address",
            rival.address, rival.mac
        ));
    }
    why
}
