//! Predicts the impact of losing a member. Uses only local knowledge, without querying other members.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidegate_api::GroupRole;
use tidegate_api::MemberRole;
use tidegate_api::{
    AddressMove, ClusterStatus, Failover, GroupList, GroupNode, GroupShow, GroupSummary, Lack, MemberImpact,
    MemberStatus, lacks_beside,
};
use tidegate_dataplane::session::owner::ClusterView;

/// The sync state and readiness of the nodes.
pub(crate) struct NodeFacts {
    /// Ids of the nodes that are in sync.
    pub(crate) in_sync: Vec<u64>,
    /// Readiness issues that are not specific to a redundancy group, by node id.
    pub(crate) lacks: BTreeMap<u64, Vec<Lack>>,
}

impl NodeFacts {
    /// Returns the readiness issues of the failover target `heir` that the node `lost` does not have.
    fn lacks_beside(&self, heir: u64, lost: u64) -> Vec<Lack> {
        let of = |node| self.lacks.get(&node).map_or(&[][..], Vec::as_slice);
        lacks_beside(of(heir), of(lost))
    }
}

/// Returns the impact of losing each connected member.
pub(crate) fn of_each(cluster: &ClusterStatus, groups: &GroupList, nodes: &NodeFacts) -> Vec<MemberImpact> {
    let there = |member: &&MemberStatus| member.connected;
    cluster.members.iter().filter(there).map(|member| of(member, cluster, groups, nodes)).collect()
}

fn of(lost: &MemberStatus, cluster: &ClusterStatus, groups: &GroupList, nodes: &NodeFacts) -> MemberImpact {
    let others = || cluster.members.iter().filter(|it| it.node_id != lost.node_id);
    let votes = cluster.members.iter().filter(|it| it.votes).count();
    let votes_left = others().filter(|it| it.votes && it.connected).count();
    let held = groups.groups.iter().filter(|group| group.holder.as_deref() == Some(&*lost.node));
    let heirs: Vec<(&GroupShow, Option<&GroupNode>)> = held.map(|group| (group, heir(group))).collect();
    let mut problems = Vec::new();
    let heirs_in_sync = || others().filter(|it| it.connected && nodes.in_sync.contains(&it.node_id));
    if lost.role == MemberRole::Node && !others().any(|it| it.role == MemberRole::Node && it.connected) {
        problems.push("no other node is available to forward traffic".to_owned());
    } else if lost.role == MemberRole::Node && heirs_in_sync().next().is_none() {
        problems.push("connections could be lost because no other node is in sync".to_owned());
    } else if lost.role == MemberRole::Node && groups.groups.is_empty() {
        // Without groups, routers send traffic to the surviving nodes, so at least one of them must be ready.
        let lacks = heirs_in_sync().map(|it| (it, nodes.lacks_beside(it.node_id, lost.node_id)));
        if let Some((heir, lacks)) = lacks.min_by_key(|(_, lacks)| lacks.len()) {
            let problem = |lack: &Lack| {
                format!("node {} would take over the traffic but is not ready: {lack}", heir.node)
            };
            problems.extend(lacks.iter().map(problem));
        }
    } else {
        for (group, heir) in &heirs {
            match heir {
                None => problems.push(format!("no other node could take over group {}", group.id)),
                Some(heir) if !heir.in_sync => {
                    problems.push(format!(
                        "node {} would take over group {} but is not in sync",
                        heir.node, group.id
                    ));
                }
                Some(heir) => {
                    problems.extend(beside_holder(group, heir).iter().map(|lack| {
                        format!(
                            "node {} would take over group {} but is not ready: {lack}",
                            heir.node, group.id
                        )
                    }));
                }
            }
        }
    }
    let moves = heirs.iter().map(|(group, heir)| AddressMove {
        group: group.id,
        addresses: group.addresses.iter().map(|it| it.address.clone()).collect(),
        to: heir.map(|heir| heir.node.clone()),
    });
    MemberImpact {
        node: lost.node.clone(),
        node_id: lost.node_id,
        problems,
        can_change: votes_left * 2 > votes,
        moves: moves.collect(),
        sessions: None,
    }
}

/// Returns the active node and the failover target of each group.
pub(crate) fn group_summaries(groups: &GroupList) -> Vec<GroupSummary> {
    let summary = |group: &GroupShow| GroupSummary {
        id: group.id,
        active: group.holder.clone(),
        standby: heir(group).map(|heir| heir.node.clone()),
    };
    groups.groups.iter().map(summary).collect()
}

/// Returns the standby that would take over the group if its active node failed.
fn heir(group: &GroupShow) -> Option<&GroupNode> {
    let able = group.nodes.iter().filter(|it| it.role == GroupRole::Standby);
    let graves = |it: &GroupNode| it.lacks.iter().filter(|lack| lack.is_grave()).count();
    able.min_by_key(|it| (!it.in_sync, graves(it), !it.lacks.is_empty(), Reverse(it.priority)))
}

/// Returns the readiness issues of the failover target that the active node does not have. Ignores a health
/// monitor that failed recently but has recovered.
fn beside_holder(group: &GroupShow, heir: &GroupNode) -> Vec<Lack> {
    let holder = group.nodes.iter().find(|it| Some(&it.node) == group.holder.as_ref());
    let mut lacks = lacks_beside(&heir.lacks, holder.map_or(&[], |it| &it.lacks));
    lacks.retain(|lack| *lack != Lack::FailedLately);
    lacks
}

/// Returns the ids of the nodes that are in sync.
pub(crate) fn in_sync(view: Option<&ClusterView>) -> Vec<u64> {
    view.map_or(Vec::new(), |view| view.in_sync().iter().map(|boot| boot.node.into()).collect())
}

/// Reports whether forwarding survives the loss of any one of `members`. A loss of quorum does not count as a
/// problem.
pub(crate) fn failover(members: &[MemberImpact]) -> Failover {
    let problems: Vec<String> = members
        .iter()
        .flat_map(|it| it.problems.iter().map(|problem| format!("if {} failed, {problem}", it.node)))
        .collect();
    Failover { ok: problems.is_empty(), problems }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::Standing;
    use tidegate_api::{ClusterPolicy, GroupAddress, PortDownCause};

    fn member(node_id: u64, node: &str, role: &str, connected: bool) -> MemberStatus {
        MemberStatus {
            node_id,
            node: node.to_owned(),
            role: role.into(),
            votes: true,
            leads: false,
            this_node: false,
            connected,
            problem: None,
            addresses: Vec::new(),
            address: None,
            rtt_ms: None,
            version: None,
            format: None,
            enforced_revision: None,
            enforced_sha256: None,
            certificate_expires_at: None,
            joined_at: String::new(),
        }
    }

    fn cluster(members: Vec<MemberStatus>) -> ClusterStatus {
        ClusterStatus {
            cluster: String::new(),
            cluster_id: String::new(),
            generation: 1,
            node_id: 1,
            node: "a".to_owned(),
            role: MemberRole::Node,
            standing: Standing::Member,
            standing_note: None,
            raft_role: "leader".to_owned(),
            term: 1,
            leader_id: None,
            leader: None,
            quorum: true,
            changes_refused: None,
            commit_index: 0,
            applied_index: 0,
            certificate_expires_at: String::new(),
            certificate_remaining_s: 0,
            certificate_renewal_error: None,
            policy: ClusterPolicy::default(),
            format: 0,
            members,
        }
    }

    fn groups(standby: &str, in_sync: bool) -> GroupList {
        let node = |node: &str, role: &str, in_sync| GroupNode {
            node: node.to_owned(),
            priority: 100,
            role: role.into(),
            in_sync,
            problems: Vec::new(),
            lacks: Vec::new(),
        };
        let address = GroupAddress { port: "inside".to_owned(), address: "10.0.2.1".to_owned() };
        let group = GroupShow {
            id: 1,
            addresses: vec![address],
            holder: Some("a".to_owned()),
            nodes: vec![node("a", "holder", true), node("b", standby, in_sync)],
            ..GroupShow::default()
        };
        GroupList { groups: vec![group] }
    }

    fn nodes(in_sync: &[u64]) -> NodeFacts {
        NodeFacts { in_sync: in_sync.to_vec(), lacks: BTreeMap::new() }
    }

    #[test]
    fn a_pair_with_a_witness_may_lose_any_and_says_why_not() {
        // Fails if a vote is counted twice, or if an ineligible node counts as a failover target.
        let whole = || {
            vec![member(1, "a", "node", true), member(2, "b", "node", true), member(3, "w", "witness", true)]
        };
        let all = of_each(&cluster(whole()), &groups("standby", true), &nodes(&[1, 2]));
        assert!(failover(&all).ok && all.iter().all(|it| it.can_change), "{all:?}");
        assert_eq!(all[0].moves[0].to.as_deref(), Some("b"));
        assert!(all[1].moves.is_empty());

        let drained = failover(&of_each(&cluster(whole()), &groups("unfit", true), &nodes(&[1, 2])));
        assert_eq!(drained.problems, ["if a failed, no other node could take over group 1"]);
        let behind = failover(&of_each(&cluster(whole()), &groups("standby", false), &nodes(&[1, 2])));
        assert_eq!(behind.problems, ["if a failed, node b would take over group 1 but is not in sync"]);

        let late = failover(&of_each(&cluster(whole()), &GroupList::default(), &nodes(&[1])));
        assert_eq!(
            late.problems,
            ["if a failed, connections could be lost because no other node is in sync"]
        );

        let mut without_witness = whole();
        without_witness[2].connected = false;
        let all = of_each(&cluster(without_witness), &groups("standby", true), &nodes(&[1, 2]));
        assert!(failover(&all).ok && all.iter().all(|it| !it.can_change), "{all:?}");
        let mut alone = whole();
        alone[1].connected = false;
        let alone = failover(&of_each(&cluster(alone), &groups("unheard", false), &nodes(&[1])));
        assert_eq!(alone.problems, ["if a failed, no other node is available to forward traffic"]);
    }

    #[test]
    fn summary_names_active_node_and_standby() {
        let summary = |standby: Option<&str>| GroupSummary {
            id: 1,
            active: Some("a".to_owned()),
            standby: standby.map(str::to_owned),
        };
        assert_eq!(group_summaries(&groups("standby", true)), [summary(Some("b"))]);
        assert_eq!(group_summaries(&groups("unfit", true)), [summary(None)]);
        assert_eq!(group_summaries(&groups("unheard", false)), [summary(None)]);
    }

    #[test]
    fn a_heir_must_have_what_its_holder_has() {
        // Checking only liveness and sync state would move all traffic to a node with an unplugged cable.
        let pair = cluster(vec![member(1, "a", "node", true), member(2, "b", "node", true)]);
        let no = |port: &str| Lack::NoCarrier { port: port.to_owned(), cause: PortDownCause::NoCarrier };
        let mut of_b = groups("standby", true);
        of_b.groups[0].nodes[1].lacks = vec![no("inside"), no("guest")];
        let says = |groups: &GroupList| failover(&of_each(&pair, groups, &nodes(&[1, 2]))).problems;
        assert_eq!(
            says(&of_b),
            [
                "if a failed, node b would take over group 1 but is not ready: port inside has no carrier",
                "if a failed, node b would take over group 1 but is not ready: port guest has no carrier"
            ]
        );
        // Issues that both nodes share, and monitors that have recovered from a failure, do not count.
        of_b.groups[0].nodes[0].lacks = vec![no("inside"), no("guest")];
        assert_eq!(says(&of_b), [""; 0]);
        of_b.groups[0].nodes[0].lacks.clear();
        of_b.groups[0].nodes[1].lacks = vec![Lack::FailedLately];
        assert_eq!(says(&of_b), [""; 0]);
        // The same applies without redundancy groups.
        let mut without = nodes(&[1, 2]);
        without.lacks.insert(2, vec![no("inside")]);
        let says = failover(&of_each(&pair, &GroupList::default(), &without)).problems;
        assert_eq!(
            says,
            ["if a failed, node b would take over the traffic but is not ready: port inside has no carrier"]
        );
    }
}
