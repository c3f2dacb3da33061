//! Builds the steps of a drill from its name and a cluster snapshot.

use super::catalogue::{DefaultDrillTargets, Drill};
use super::cluster_state::ClusterSnapshot;
use super::flood::{self, FLOOD_FILL_PERCENT};
use tidegate_api::MemberRole;
use tidegate_api::{DrillNodeState, DrillPlan, NodeFault, PartitionDirection};

/// Duration of a fault that blocks, drops or delays packets.
const IMPAIRMENT_DURATION_MS: u64 = 8_000;
/// Duration of a daemon pause.
const FREEZE_DURATION_MS: u64 = 5_000;
/// Maximum time for which the session tables stay flooded.
const FLOOD_DURATION_MS: u64 = 55_000;
/// Time allowed for a killed daemon to be restarted by its supervisor and to resync.
pub(crate) const RESTART_AND_RESYNC_TIMEOUT_S: u64 = 60;

/// The outages of new connections that drills allow. Two unrelated losses of a SYN stay below the lower one.
const NEW_CONNECTION_OUTAGE_RANGE_MS: (u64, u64) = (2_000, 5_000);
/// Routers drop a dead daemon after up to 4 s. TCP's next retransmission is the one after about 6.5 s.
const ROUTED_TRAFFIC_GAP_MS: u64 = 8_000;
/// Faults that break new connections if several nodes keep receiving traffic, with the reason.
const ACTIVE_ACTIVE_HAZARDS: [(&str, &str); 2] = [
    (
        "cut",
        "a node that cannot replicate still receives traffic, so connections fail if only one of their \
         directions passes through it",
    ),
    ("delay", "replies through another node are dropped unless `replication.park_ms` exceeds the delay"),
];
/// Time for which traffic recovers between two restarts, so that their outages are measured separately.
const PAUSE_BETWEEN_RESTARTS_MS: u64 = 3_000;

/// One step of a drill.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum DrillAction {
    /// Makes a node inject a fault into itself.
    InjectFault {
        node: String,
        fault: NodeFault,
        duration_ms: u64,
    },
    /// Moves redundancy groups to the given node.
    Switchover {
        groups: Vec<u8>,
        to: String,
    },
    Sleep {
        ms: u64,
    },
    /// Waits until a killed daemon is running again.
    WaitForRestart {
        node: String,
    },
    /// Waits until the cluster is healthy again.
    WaitUntilHealthy,
    /// Waits until all forwarding nodes have started aggressive ageing.
    WaitForAgeingStart,
    /// Waits until the session table of the named node is below the low watermark.
    WaitForLowWatermark {
        node: String,
    },
    /// Waits until all forwarding nodes have stopped aggressive ageing.
    WaitForAgeingEnd,
    /// Ends all faults.
    EndFaults,
    /// Applies a policy change and then rolls it back.
    ApplyAndRollBackPolicy,
}

/// The expected effect of a drill on the active node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TakeoverExpectation {
    /// Another node must take over, at least temporarily.
    Required,
    /// No takeover may happen.
    Forbidden,
    /// Either outcome is acceptable.
    Optional,
}

/// The expectations of one drill, in addition to the checks common to all drills.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DrillExpectations {
    pub(crate) takeover: TakeoverExpectation,
    /// Maximum traffic gap of any flow.
    pub(crate) traffic_gap_ms_max: u64,
    /// Maximum time for which some new connections may fail.
    pub(crate) new_connection_outage_ms_max: u64,
    /// Why the drill's fault can break new connections, although the cluster works as designed.
    pub(crate) new_connection_hazard: Option<&'static str>,
    /// No datagram may be lost.
    pub(crate) requires_zero_loss: bool,
    /// Aggressive ageing must run during the drill.
    pub(crate) requires_aggressive_ageing: bool,
}

/// A planned drill that is ready to run.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct PlannedDrill {
    pub(crate) plan_summary: DrillPlan,
    pub(crate) actions: Vec<DrillAction>,
    pub(crate) expectations: DrillExpectations,
}

/// Plans a drill. `requesting_node` is the member that received the operator's command, and `chosen_target` is the target
/// node, if the operator chose one. The error explains why the drill cannot run in this cluster.
pub(crate) fn plan_drill(
    drill: &Drill,
    snapshot: &ClusterSnapshot,
    requesting_node: &str,
    chosen_target: Option<&str>,
) -> Result<PlannedDrill, String> {
    let targets = select_targets(drill, snapshot, requesting_node, chosen_target)?;
    check_drill_requirements(drill, snapshot, &targets)?;
    let disrupted = disrupted_nodes(drill, snapshot, &targets);
    let coordinator = select_drill_coordinator(snapshot, requesting_node, &disrupted)?;
    let actions = build_actions(drill, snapshot, &targets)?;
    let expectations = build_expectations(drill, snapshot);
    let target_names: Vec<String> = targets.iter().map(|it| it.status.node.clone()).collect();
    let target_list = target_names.join(", ");
    let gap_limit_text: String = format!(
        "; if `--probe` is given, no traffic gap is longer than {:.1} s, and new connections fail for at most {:.1} s",
        expectations.traffic_gap_ms_max as f64 / 1e3,
        expectations.new_connection_outage_ms_max as f64 / 1e3
    );
    let plan_summary = DrillPlan {
        name: drill.name.to_owned(),
        description: drill.fault_description.replace("{node}", &target_list),
        expected_result: drill.expected_result.replace("{node}", &target_list) + &gap_limit_text,
        target_nodes: target_names,
        coordinator: coordinator.status.node.clone(),
        duration_s_max: actions.iter().map(max_duration_s).sum::<u64>() + RESTART_AND_RESYNC_TIMEOUT_S,
        warning: expectations.requires_aggressive_ageing.then(|| flood::FLOOD_DRILL_WARNING.to_owned()),
    };
    Ok(PlannedDrill { plan_summary, actions, expectations })
}

fn max_duration_s(action: &DrillAction) -> u64 {
    match action {
        DrillAction::Sleep { ms } => ms.div_ceil(1_000),
        DrillAction::WaitForRestart { .. }
        | DrillAction::WaitUntilHealthy
        | DrillAction::WaitForAgeingStart
        | DrillAction::WaitForLowWatermark { .. }
        | DrillAction::WaitForAgeingEnd => RESTART_AND_RESYNC_TIMEOUT_S,
        DrillAction::ApplyAndRollBackPolicy => 20,
        DrillAction::InjectFault { .. } | DrillAction::Switchover { .. } | DrillAction::EndFaults => 5,
    }
}

/// Selects the target nodes.
fn select_targets<'a>(
    drill: &Drill,
    snapshot: &'a ClusterSnapshot,
    requesting_node: &str,
    chosen_target: Option<&str>,
) -> Result<Vec<&'a DrillNodeState>, String> {
    if let Some(name) = chosen_target {
        if !drill.default_targets.is_single_node() {
            return Err(format!(
                "the drill `{}` always targets {}; omit `--node`",
                drill.name,
                drill.default_targets.describe()
            ));
        }
        let member_names =
            || snapshot.members.iter().map(|it| &*it.status.node).collect::<Vec<_>>().join(", ");
        let member = snapshot
            .member(name)
            .ok_or_else(|| format!("unknown member {name}; the members are {}", member_names()))?;
        if member.status.role != MemberRole::Node && drill.default_targets != DefaultDrillTargets::RaftLeader
        {
            return Err(format!(
                "{name} is a witness, but the drill `{}` must target a forwarding node",
                drill.name
            ));
        }
        return Ok(vec![member]);
    }
    let no_node_error = || "the cluster has no forwarding node".to_owned();
    let single_target = |it: Option<&'a DrillNodeState>| it.map(|it| vec![it]).ok_or_else(no_node_error);
    match drill.default_targets {
        DefaultDrillTargets::ActiveNode => {
            single_target(snapshot.active_node().or_else(|| snapshot.forwarding_nodes().next()))
        }
        DefaultDrillTargets::RaftLeader => snapshot
            .agreed_raft_leader()
            .map(|it| vec![it])
            .ok_or_else(|| "the cluster has no Raft leader".to_owned()),
        // Choose the node that is active for the fewest groups. Among equals, prefer a node other than the
        // one that received the operator's command.
        DefaultDrillTargets::Standby => single_target(
            snapshot
                .forwarding_nodes()
                .min_by_key(|it| (it.active_groups.len(), it.status.node == requesting_node)),
        ),
        DefaultDrillTargets::AllNodes => Ok(snapshot.forwarding_nodes().collect()),
        DefaultDrillTargets::OtherMembers => {
            let spared_node = snapshot
                .forwarding_nodes()
                .min_by_key(|it| it.status.node != requesting_node)
                .map(|it| &it.status.node);
            Ok(snapshot.members.iter().filter(|it| Some(&it.status.node) != spared_node).collect())
        }
        // One node must stay up to coordinate the drill.
        DefaultDrillTargets::OtherNodesSequentially => {
            Ok(snapshot.forwarding_nodes().filter(|it| it.status.node != requesting_node).collect())
        }
    }
}

/// Checks that the cluster meets the drill's requirements and that the target nodes allow its faults.
fn check_drill_requirements(
    drill: &Drill,
    snapshot: &ClusterSnapshot,
    targets: &[&DrillNodeState],
) -> Result<(), String> {
    if snapshot.forwarding_nodes().count() < 2 {
        return Err("the drill needs at least two forwarding nodes, so that one can take over".to_owned());
    }
    let needs_third_member = drill.required_drill_allow_entries.contains(&"cut")
        || drill.default_targets == DefaultDrillTargets::RaftLeader;
    if needs_third_member && snapshot.members.len() < 3 {
        return Err(
            "the drill needs at least three members, because a two-member cluster loses quorum when one \
             member fails or is isolated\n  \
             help: add a witness"
                .to_owned(),
        );
    }
    if drill.required_drill_allow_entries.contains(&"switchover")
        && targets.iter().all(|it| it.active_groups.is_empty())
    {
        return Err("the target node has no virtual addresses to move\n  help: define a [[group]] in the \
                    policy, and target its active node"
            .to_owned());
    }
    let mut policies =
        snapshot.members.iter().filter_map(|it| it.status.cluster.as_ref()).map(|it| &it.policy);
    if drill.name == "policy-under-failure"
        && let Some(pending) = policies.find_map(|it| it.pending.as_ref())
    {
        return Err(format!(
            "policy revision {} is awaiting confirmation. This drill changes the policy, and that change \
             would make the unconfirmed revision permanent\n  help: run `tidegate policy confirm` or wait \
             for the automatic rollback",
            pending.revision
        ));
    }
    if drill.required_drill_allow_entries.contains(&"fill") {
        flood::check_flood_preconditions(snapshot)?;
    }
    for member in targets {
        let allowed = &member.faults.allowed_faults;
        let Some(missing) = drill
            .required_drill_allow_entries
            .iter()
            .find(|fault_name| !allowed.iter().any(|it| it == *fault_name))
        else {
            continue;
        };
        let allow_list: Vec<String> = allowed
            .iter()
            .map(|it| &**it)
            .chain([*missing])
            .map(|fault_name| format!("\"{fault_name}\""))
            .collect();
        return Err(format!(
            "node.toml on {} does not allow the fault `{missing}`\n  help: add this line under [drill] in that \
             node's node.toml, then restart its daemon:\n    allow = [{}]",
            member.status.node,
            allow_list.join(", ")
        ));
    }
    Ok(())
}

/// Returns the nodes that the drill makes unavailable for a while.
fn disrupted_nodes<'a>(
    drill: &Drill,
    snapshot: &'a ClusterSnapshot,
    targets: &[&'a DrillNodeState],
) -> Vec<&'a str> {
    match drill.name {
        "table-flood" | "switchover" => Vec::new(),
        "flood-and-kill" => snapshot
            .active_node()
            .or(targets.first().copied())
            .map(|it| &*it.status.node)
            .into_iter()
            .collect(),
        _ => targets.iter().map(|it| &*it.status.node).collect(),
    }
}

/// Selects the drill's coordinator, preferring the node that received the command if it stays available
/// throughout.
fn select_drill_coordinator<'a>(
    snapshot: &'a ClusterSnapshot,
    requesting_node: &str,
    disrupted: &[&str],
) -> Result<&'a DrillNodeState, String> {
    let stays_available = |it: &&DrillNodeState| !disrupted.contains(&&*it.status.node);
    // Only a forwarding node can coordinate. Members do not accept drill requests from a witness, which could
    // otherwise take down the whole cluster.
    let candidates = snapshot.forwarding_nodes().filter(stays_available);
    let coordinator = candidates.min_by_key(|it| it.status.node != requesting_node);
    coordinator.ok_or_else(|| {
        "the drill would disrupt every node, but one node must stay up to run the drill. A witness cannot \
         run drills"
            .to_owned()
    })
}

fn build_actions(
    drill: &Drill,
    snapshot: &ClusterSnapshot,
    targets: &[&DrillNodeState],
) -> Result<Vec<DrillAction>, String> {
    let node = targets.first().map(|it| it.status.node.clone()).unwrap_or_default();
    let inject = |node: &str, fault, duration_ms| DrillAction::InjectFault {
        node: node.to_owned(),
        fault,
        duration_ms,
    };
    let kill_and_wait = |node: &str| {
        [inject(node, NodeFault::Exit, 0), DrillAction::WaitForRestart { node: node.to_owned() }]
    };
    let impair = |fault| {
        vec![inject(&node, fault, IMPAIRMENT_DURATION_MS), DrillAction::Sleep { ms: IMPAIRMENT_DURATION_MS }]
    };
    let flood_table = |node: &str| {
        let fill = NodeFault::FillTable { percent: FLOOD_FILL_PERCENT };
        [inject(node, fill, FLOOD_DURATION_MS), DrillAction::WaitForAgeingStart].into_iter()
    };
    // The dummy sessions are removed only after the measurement.
    let cleanup: [DrillAction; 2] = [DrillAction::WaitForAgeingEnd, DrillAction::EndFaults];
    let other_node = || {
        let other = snapshot.forwarding_nodes().find(|it| it.status.node != node);
        other
            .map(|it| it.status.node.clone())
            .ok_or_else(|| "the cluster has no other forwarding node".to_owned())
    };
    let all_peers = Vec::new;
    let groups: Vec<u8> = targets.first().map(|it| it.active_groups.clone()).unwrap_or_default();
    Ok(match drill.name {
        "switchover" => vec![
            DrillAction::Switchover { groups: groups.clone(), to: other_node()? },
            DrillAction::Sleep { ms: 2_000 },
            DrillAction::Switchover { groups, to: node },
            DrillAction::Sleep { ms: 1_000 },
        ],
        "kill-active" | "leader-kill" => kill_and_wait(&node).into(),
        "freeze-active" => {
            vec![
                inject(&node, NodeFault::Freeze, FREEZE_DURATION_MS),
                DrillAction::Sleep { ms: FREEZE_DURATION_MS },
            ]
        }
        "sync-cut" => {
            let others =
                snapshot.forwarding_nodes().map(|it| it.status.node.clone()).filter(|it| *it != node);
            impair(NodeFault::Partition { peers: others.collect(), direction: PartitionDirection::Both })
        }
        "one-way-cut" => {
            impair(NodeFault::Partition { peers: all_peers(), direction: PartitionDirection::Out })
        }
        "partition" => {
            impair(NodeFault::Partition { peers: all_peers(), direction: PartitionDirection::Both })
        }
        "sync-switch" => {
            let cut = || NodeFault::Partition { peers: all_peers(), direction: PartitionDirection::Both };
            let per_target = targets.iter().map(|it| inject(&it.status.node, cut(), IMPAIRMENT_DURATION_MS));
            per_target.chain([DrillAction::Sleep { ms: IMPAIRMENT_DURATION_MS }]).collect()
        }
        "rolling-restart" => {
            let per_target: Vec<Vec<DrillAction>> = targets
                .iter()
                .map(|it| {
                    kill_and_wait(&it.status.node)
                        .into_iter()
                        .chain([DrillAction::WaitUntilHealthy])
                        .collect()
                })
                .collect();
            per_target.join(&DrillAction::Sleep { ms: PAUSE_BETWEEN_RESTARTS_MS })
        }
        "restart-storm" => (0..3).flat_map(|_| kill_and_wait(&node)).collect(),
        "slow-peer" => impair(NodeFault::Delay { peers: all_peers(), delay_ms: 200 }),
        "sync-loss" => impair(NodeFault::Loss { peers: all_peers(), percent: 10 }),
        "table-flood" => {
            flood_table(&node).chain([DrillAction::WaitForLowWatermark { node }]).chain(cleanup).collect()
        }
        "flood-and-kill" => {
            let active_node = snapshot.active_node().map_or(node, |it| it.status.node.clone());
            let failover_target = snapshot.forwarding_nodes().find(|it| it.status.node != active_node);
            let failover_target = failover_target
                .map(|it| it.status.node.clone())
                .ok_or_else(|| "the cluster has no other forwarding node".to_owned())?;
            let [kill, wait_for_restart]: [DrillAction; 2] = kill_and_wait(&active_node);
            flood_table(&failover_target)
                .chain([kill, DrillAction::WaitForLowWatermark { node: failover_target }, wait_for_restart])
                .chain(cleanup)
                .collect()
        }
        "policy-under-failure" => {
            let cut = NodeFault::Partition { peers: all_peers(), direction: PartitionDirection::Both };
            vec![
                inject(&node, cut, IMPAIRMENT_DURATION_MS),
                DrillAction::ApplyAndRollBackPolicy,
                DrillAction::Sleep { ms: IMPAIRMENT_DURATION_MS },
            ]
        }
        unknown => return Err(format!("unknown drill {unknown}")),
    })
}

fn build_expectations(drill: &Drill, snapshot: &ClusterSnapshot) -> DrillExpectations {
    // TCP retransmits after 0.2 s and then backs off exponentially, so a segment lost in an outage can be
    // delayed by up to twice the length of the outage.
    let outage_ms = 4 * snapshot.max_failure_detection_ms() + 1_000;
    let has_groups: bool = snapshot.active_node().is_some();
    let needs = |fault: &str| drill.required_drill_allow_entries.contains(&fault);
    let (shortest_ms, longest_ms) = NEW_CONNECTION_OUTAGE_RANGE_MS;
    let no_takeover = DrillExpectations {
        takeover: TakeoverExpectation::Forbidden,
        traffic_gap_ms_max: 1_000,
        new_connection_outage_ms_max: if has_groups { shortest_ms } else { longest_ms },
        new_connection_hazard: ACTIVE_ACTIVE_HAZARDS
            .into_iter()
            .find(|(fault, _)| snapshot.active_node_count() != 1 && needs(fault))
            .map(|(_, hazard)| hazard),
        requires_zero_loss: false,
        requires_aggressive_ageing: false,
    };
    let outage_ms: u64 = if !has_groups && (needs("exit") || needs("freeze")) {
        outage_ms.max(ROUTED_TRAFFIC_GAP_MS)
    } else {
        outage_ms
    };
    let with_takeover = DrillExpectations {
        takeover: if has_groups { TakeoverExpectation::Required } else { TakeoverExpectation::Optional },
        traffic_gap_ms_max: outage_ms,
        new_connection_outage_ms_max: outage_ms.clamp(no_takeover.new_connection_outage_ms_max, longest_ms),
        ..no_takeover
    };
    let has_shared_hosts: bool = snapshot.members.iter().any(|it| it.may_share);
    let with_recall = DrillExpectations { takeover: TakeoverExpectation::Forbidden, ..with_takeover };
    match drill.name {
        "switchover" => DrillExpectations {
            takeover: TakeoverExpectation::Required,
            requires_zero_loss: true,
            ..no_takeover
        },
        "kill-active" | "freeze-active" | "partition" => with_takeover,
        "leader-kill" | "rolling-restart" => {
            DrillExpectations { takeover: TakeoverExpectation::Optional, ..with_takeover }
        }
        "restart-storm" if !has_groups => with_takeover,
        "table-flood" => DrillExpectations { requires_aggressive_ageing: true, ..no_takeover },
        "sync-switch" if has_shared_hosts => with_recall,
        // Every active node stays active, even if there are several.
        "sync-switch" => no_takeover,
        "flood-and-kill" => DrillExpectations { requires_aggressive_ageing: true, ..with_takeover },
        // If every node is active for some group, then so is the target, and a takeover is allowed.
        _ if snapshot.forwarding_nodes().all(|it| !it.active_groups.is_empty()) => {
            DrillExpectations { takeover: TakeoverExpectation::Optional, ..with_takeover }
        }
        _ if has_shared_hosts => with_recall,
        _ => no_takeover,
    }
}

#[cfg(test)]
mod tests {
    use super::super::catalogue::{DRILLS, find};
    use super::super::cluster_state::tests::{healthy_cluster, pair_without_witness};
    use super::*;

    fn plan_by_name(
        name: &str,
        snapshot: &ClusterSnapshot,
        requesting_node: &str,
    ) -> Result<PlannedDrill, String> {
        plan_drill(find(name).unwrap(), snapshot, requesting_node, None)
    }

    #[test]
    fn cut_is_a_hazard_only_with_several_active_nodes() {
        let mut snapshot = healthy_cluster();
        let hazard = |it: &_| plan_by_name("sync-cut", it, "a").unwrap().expectations.new_connection_hazard;
        assert_eq!(hazard(&snapshot), None);
        snapshot.members[1].active_groups = vec![2];
        assert!(hazard(&snapshot).unwrap().contains("cannot replicate"));
    }

    #[test]
    fn hosts_of_a_sharing_standby_may_pause_but_the_group_stays() {
        let mut snapshot = healthy_cluster();
        snapshot.members[1].may_share = true;
        let [cut, kill] =
            ["sync-cut", "kill-active"].map(|it| plan_by_name(it, &snapshot, "a").unwrap().expectations);
        assert_eq!(cut.traffic_gap_ms_max, kill.traffic_gap_ms_max);
        assert!(cut.takeover == TakeoverExpectation::Forbidden && cut.new_connection_hazard.is_some());
    }

    #[test]
    fn coordinator_is_never_a_disrupted_node() {
        // Fails if the coordinator is chosen before the targets, which lets a node coordinate its own
        // failure.
        let snapshot = healthy_cluster();
        for drill in &DRILLS {
            for requesting_node in ["a", "b"] {
                let plan = plan_by_name(drill.name, &snapshot, requesting_node).unwrap();
                let disrupts_coordinator = |action: &DrillAction| match action {
                    DrillAction::InjectFault { fault: NodeFault::FillTable { .. }, .. } => false,
                    DrillAction::InjectFault { node, .. } => *node == plan.plan_summary.coordinator,
                    _ => false,
                };
                assert!(
                    !plan.actions.iter().any(disrupts_coordinator),
                    "{} asked at {requesting_node}: {plan:?}",
                    drill.name
                );
                assert!(
                    !plan.plan_summary.description.contains('{')
                        && !plan.plan_summary.expected_result.contains('{'),
                    "{plan:?}"
                );
            }
        }
        // `a` is the active node, and `w` is the Raft leader.
        let targets_of = |name| plan_by_name(name, &snapshot, "a").unwrap().plan_summary.target_nodes;
        assert_eq!([targets_of("kill-active"), targets_of("leader-kill")], [["a"], ["w"]]);
        assert_eq!(
            (targets_of("sync-cut"), targets_of("restart-storm")),
            (vec!["b".into()], vec!["b".into()])
        );
    }

    #[test]
    fn disallowed_fault_error_shows_config_line() {
        let mut snapshot = healthy_cluster();
        snapshot.members[0].faults.allowed_faults = vec!["switchover".into(), "cut".into()];
        let refused = plan_by_name("kill-active", &snapshot, "b").unwrap_err();
        assert!(refused.contains("allow = [\"switchover\", \"cut\", \"exit\"]"), "{refused}");
        plan_by_name("partition", &snapshot, "b").unwrap();
    }

    #[test]
    fn policy_drill_refuses_unconfirmed_policy() {
        let mut snapshot = healthy_cluster();
        let pending =
            tidegate_api::PendingPolicy { revision: 4, confirm_remaining_s: 9.0, fallback_revision: Some(3) };
        snapshot.members[1].status.cluster.as_mut().unwrap().policy.pending = Some(pending);
        assert!(plan_by_name("policy-under-failure", &snapshot, "a").unwrap_err().contains("policy confirm"));
        plan_by_name("partition", &snapshot, "a").unwrap();
    }

    #[test]
    fn partition_drills_require_three_members() {
        let snapshot = pair_without_witness();
        for name in ["partition", "sync-cut", "policy-under-failure", "leader-kill"] {
            assert!(plan_by_name(name, &snapshot, "a").unwrap_err().contains("witness"), "{name}");
        }
        let plan = plan_by_name("rolling-restart", &snapshot, "a").unwrap();
        assert_eq!(
            (plan.plan_summary.coordinator, plan.plan_summary.target_nodes),
            ("a".to_owned(), vec!["b".to_owned()])
        );
    }

    #[test]
    fn chosen_target_is_used_if_valid() {
        let snapshot = healthy_cluster();
        let plan_with_target = |name, node| plan_drill(find(name).unwrap(), &snapshot, "a", Some(node));
        assert_eq!(plan_with_target("sync-cut", "a").unwrap().plan_summary.target_nodes, ["a"]);
        assert!(plan_with_target("sync-cut", "x").unwrap_err().contains("a, b, w"));
        assert!(plan_with_target("sync-cut", "w").unwrap_err().contains("witness"));
        assert!(plan_with_target("flood-and-kill", "a").unwrap_err().contains("--node"));
    }
}
