//! Implements `group list|show|reset`, `cluster switchover|failover` and `node drain|undrain`.
//!
//! Only the active node hands over a redundancy group, so that two nodes never answer for the same addresses.
//! Only the target node takes over a group by force. The node that receives an operator's command therefore
//! forwards it to one of those two.
//!
//! The `readiness` module handles `node accept` and the readiness reports that members exchange, and
//! `confirmation` finds the nodes that missed a change.

mod confirmation;
pub(crate) mod readiness;

use crate::commands::cluster::require_cluster;
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::sessions::query::SessionFilterNames;
use crate::core::journal::event;
use crate::member_client::CHEAP_MEMBER_REQUEST_TIMEOUT;
use crate::node::Node;
use crate::redundancy::{ElectionSnapshot, report};
use confirmation::nodes_missing_group_change;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::GroupRole;
use tidegate_api::request::RequestGroupChange;
use tidegate_api::{
    DrainReply, DrainRequest, GroupDetails, GroupList, GroupMove, GroupNode, GroupRequest, MoveRequest,
    MoveResponse, Operator, ReadinessIssue, ResetRequest, UnansweredNode, describe_issues,
    new_issues_after_switchover,
};
use tidegate_dataplane::group::GroupId;
use tidegate_health::condition::Condition;
use tidegate_sync::groups::{ElectionInputs, OperatorRequest, penalty};
use tokio::time::{Instant, sleep, timeout};

/// Time that a switchover waits for the target node to be ready and in sync.
const TARGET_IN_SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval while a switchover or drain waits.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
const DRAIN_SAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a node may take to become active for a group.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a switchover waits for the first heartbeats, and for an election that is in progress.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for another node's state to reach this node by heartbeat.
const HEARTBEAT_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait for another node's readiness report, which is polled about once per second.
const READINESS_PROPAGATION_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Returns the state of all redundancy groups, as known to this node.
pub(crate) async fn list_groups(node: Arc<Node>) -> ApiResult<GroupList> {
    Ok(report::group_list(&node.core, &node.redundancy, node.replication.cluster_view().as_deref()))
}

/// A redundancy group and its active node, as known to this node.
struct GroupPlacement {
    group: GroupId,
    active_node: Option<u16>,
}

/// Returns the selected group, or all groups if `group` is `None`. Fails if there is none.
fn placements_of_selected_groups(node: &Node, group: Option<u8>) -> Result<Vec<GroupPlacement>, ApiError> {
    let policy = node.core.policy.active_policy();
    let configured = policy.as_ref().map_or(&[][..], |active_policy| active_policy.policy.groups());
    let election = node.redundancy.watch_election().borrow().clone();
    let to_placement =
        |id: GroupId| GroupPlacement { group: id, active_node: election.active_node(id, node.id()) };
    let selected = configured.iter().filter(|it| group.is_none_or(|id| it.id == GroupId(id)));
    let selected: Vec<GroupPlacement> = selected.map(|it| to_placement(it.id)).collect();
    match (selected.is_empty(), group) {
        (false, _) => Ok(selected),
        (true, Some(id)) => Err(ApiError::not_found(format!(
            "there is no redundancy group {id}\n  help: `tidegate group list` lists the groups"
        ))),
        (true, None) => Err(ApiError::conflict(
            "the policy has no redundancy groups, so there are no virtual addresses to move\n  \
             help: add a [[group]] to the policy",
        )),
    }
}

/// Handles `request::MoveGroups`: performs a switchover or a forced failover.
pub(crate) async fn move_groups(
    node: Arc<Node>,
    Operator(by): Operator,
    request: MoveRequest,
) -> ApiResult<MoveResponse> {
    require_cluster(&node)?;
    let to = match (&request.target_node, request.forced) {
        (Some(to), _) => SessionFilterNames::from_node(&node).resolve_node("to", to)?,
        (None, true) => node.id(),
        (None, false) => {
            return Err(ApiError::usage("`--to` is required: name the node that should become active"));
        }
    };
    if !request.forced {
        wait_for_election(&node, request.group, to).await?;
    }
    let placements = placements_of_selected_groups(&node, request.group)?;
    let to_move: Vec<GroupPlacement> =
        placements.into_iter().filter(|placement| placement.active_node != Some(to)).collect();
    let name = node_name(&node, to);
    if to_move.is_empty() {
        return match request.group {
            _ if request.if_needed => Ok(MoveResponse { changed: false, ..MoveResponse::default() }),
            Some(group) => {
                Err(ApiError::conflict(format!("node {name} is already active for redundancy group {group}")))
            }
            None => {
                Err(ApiError::conflict(format!("node {name} is already active for all redundancy groups")))
            }
        };
    }
    check_target_eligible(&node, to, &name, &to_move).await?;
    if !request.forced {
        wait_until_switchover_is_lossless(&node, to, &name, &to_move).await?;
    }
    tracing::info!(
        by,
        to = name,
        forced = request.forced,
        "operator requested that redundancy groups move to another node"
    );
    for placement in &to_move {
        let (group, from, cause) = (Some(placement.group.0), placement.active_node, by.clone());
        let is_forced = request.forced;
        node.core.journal.record(event::move_requested(group, from, to, is_forced, &cause));
    }
    let mut moves: Vec<GroupMove> = Vec::new();
    for placement in to_move {
        let (group, from) = (placement.group.0, placement.active_node);
        let started_at = Instant::now();
        match (request.forced, from) {
            (false, Some(active_node)) => {
                send_group_request(&node, active_node, GroupRequest::HandOver { group, target_node_id: to })
                    .await?
            }
            _ => send_group_request(&node, to, GroupRequest::TakeOver { group }).await?,
        }
        if !wait_until_active(&node, to, placement.group).await {
            return Err(ApiError::degraded(format!(
                "node {name} did not become active for redundancy group {group} within {} s; see `tidegate \
                 group show {group}`",
                TAKEOVER_TIMEOUT.as_secs()
            )));
        }
        let took_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        moves.push(GroupMove {
            group,
            from_node: from.map(|n| node_name(&node, n)),
            to_node: name.clone(),
            took_ms,
        });
    }
    Ok(MoveResponse { moves, changed: true, unanswered_nodes: nodes_missing_group_change(&node).await })
}

/// Waits until a switchover of the selected groups to node `to` can be decided, or until `ELECTION_TIMEOUT`.
async fn wait_for_election(node: &Node, group: Option<u8>, to: u16) -> Result<(), ApiError> {
    let (placements, local_id) = (placements_of_selected_groups(node, group)?, node.id());
    let can_decide = |election: &Arc<ElectionSnapshot>| {
        placements.iter().all(|it| election.can_decide_switchover(it.group, local_id, to))
    };
    drop(timeout(ELECTION_TIMEOUT, node.redundancy.watch_election().wait_for(can_decide)).await);
    Ok(())
}

fn node_name(node: &Node, id: u16) -> String {
    let entry = node.core.forwarding_nodes().into_iter().find(|(number, _)| *number == id);
    entry.map_or_else(|| id.to_string(), |(_, name)| name)
}

/// Returns a node's priority for a group and its health penalty, which ranks how unfit the node is to become
/// active. Returns `None` if they are unknown here.
fn priority_and_penalty(
    node: &Node,
    election: &ElectionSnapshot,
    id: u16,
    group: GroupId,
) -> Option<(u8, u8)> {
    match id == node.id() {
        true => node
            .redundancy
            .election_inputs(group)
            .map(|ElectionInputs { priority, health_penalty, .. }| (priority, health_penalty)),
        false => election.advert(id, group).map(|advert| (advert.priority, advert.health_penalty)),
    }
}

/// Fails if the target node is ineligible and would immediately give up the groups again. Waits briefly
/// before failing, because a recent change such as `node undrain` may not have reached this node yet.
async fn check_target_eligible(
    node: &Node,
    to: u16,
    name: &str,
    placements: &[GroupPlacement],
) -> Result<(), ApiError> {
    let mut election = node.redundancy.watch_election();
    let is_eligible = |election: &Arc<ElectionSnapshot>| {
        ineligibility_reason(node, election, to, name, placements).is_none()
    };
    if timeout(HEARTBEAT_PROPAGATION_TIMEOUT, election.wait_for(is_eligible))
        .await
        .is_ok_and(|result| result.is_ok())
    {
        return Ok(());
    }
    let election = election.borrow().clone();
    match ineligibility_reason(node, &election, to, name, placements) {
        Some(reason) => Err(ApiError::refused(format!("nothing was moved: {reason}"))),
        None => Ok(()),
    }
}

fn ineligibility_reason(
    node: &Node,
    election: &ElectionSnapshot,
    to: u16,
    name: &str,
    placements: &[GroupPlacement],
) -> Option<String> {
    placements.iter().find_map(|GroupPlacement { group, .. }| {
        let id = group.0;
        match priority_and_penalty(node, election, to, *group)? {
            (0, _) => Some(format!(
                "{name} has priority 0 for group {id} in the policy, so it cannot become active"
            )),
            (_, penalty::UNABLE_TO_SERVE) => Some(format!(
                "{name} cannot take over group {id}. Its interfaces are unavailable, or the virtual \
                 addresses are also configured in Linux on that node. Run `tidegate status` on {name}"
            )),
            (_, penalty::DRAINED) => {
                Some(format!("{name} is drained; run `tidegate node undrain` on {name} first"))
            }
            _ => None,
        }
    })
}

/// Returns the reason why `target` would serve the group worse than `active_node`, if there is one.
fn why_target_worse_than_active(
    group: &GroupDetails,
    active_node: &str,
    target: &GroupNode,
) -> Option<String> {
    let active_issues =
        group.nodes.iter().find(|it| it.node == active_node).map_or(&[][..], |it| &it.readiness_issues);
    let issues = new_issues_after_switchover(&target.readiness_issues, active_issues);
    let name = &target.node;
    match (issues.as_slice(), &target.role) {
        (_, GroupRole::Unreachable) => Some(format!("{name} is unreachable")),
        ([], _) if !target.in_sync => Some(format!("{name} is not in sync")),
        ([], GroupRole::Unfit) => Some(format!(
            "{name} is not eligible to become active (it has priority 0, is drained, or cannot serve the \
             virtual addresses)"
        )),
        ([], _) => None,
        (issues, _) => Some(format!("{name} is not ready: {}", describe_issues(issues))),
    }
}

/// Describes the readiness issues that the node `name` has for one of these groups and the active node does
/// not. The flag is true if all of the issues are transient.
fn describe_target_readiness_issues(
    node: &Node,
    name: &str,
    placements: &[GroupPlacement],
) -> Option<(String, bool)> {
    let groups =
        report::group_list(&node.core, &node.redundancy, node.replication.cluster_view().as_deref()).groups;
    groups.iter().filter(|group| placements.iter().any(|placement| placement.group.0 == group.id)).find_map(
        |group| {
            let issues_of = |name: &str| {
                group.nodes.iter().find(|it| it.node == name).map_or(&[][..], |it| &it.readiness_issues)
            };
            let issues =
                new_issues_after_switchover(issues_of(name), issues_of(group.active_node.as_deref()?));
            let is_transient = issues.iter().all(ReadinessIssue::is_transient);
            (!issues.is_empty()).then(|| {
                (
                    format!("{name} is not ready for group {}: {}", group.id, describe_issues(&issues)),
                    is_transient,
                )
            })
        },
    )
}

/// Waits until a switchover would be lossless. Fails if the target or the active node is unreachable, if a
/// group has no active node, or if the target does not become ready and in sync in time.
async fn wait_until_switchover_is_lossless(
    node: &Node,
    to: u16,
    name: &str,
    placements: &[GroupPlacement],
) -> Result<(), ApiError> {
    let force_hint = "\n  help: to move the virtual addresses anyway, run `tidegate cluster failover`";
    let refuse = |reason: String| Err(ApiError::refused(format!("nothing was moved: {reason}{force_hint}")));
    let election = node.redundancy.watch_election().borrow().clone();
    for GroupPlacement { group, active_node } in placements {
        let id = group.0;
        if priority_and_penalty(node, &election, to, *group).is_none() {
            return refuse(format!("{name} is unreachable"));
        }
        if active_node
            .and_then(|active_node| priority_and_penalty(node, &election, active_node, *group))
            .is_none()
        {
            return refuse(format!("group {id} has no reachable active node"));
        }
    }
    let is_in_sync = || {
        let view = node.replication.cluster_view();
        view.is_some_and(|view| view.in_sync_nodes().iter().any(|it| it.node == to))
    };
    let started_at = Instant::now();
    loop {
        let is_timed_out = started_at.elapsed() >= TARGET_IN_SYNC_TIMEOUT;
        match describe_target_readiness_issues(node, name, placements) {
            Some((reason, is_transient))
                if is_timed_out || !is_transient && started_at.elapsed() >= READINESS_PROPAGATION_TIMEOUT =>
            {
                return refuse(reason);
            }
            None if is_in_sync() => return Ok(()),
            None if is_timed_out => {
                return refuse(format!(
                    "the session table of {name} is still not in sync after {} s",
                    TARGET_IN_SYNC_TIMEOUT.as_secs()
                ));
            }
            _ => sleep(GROUP_POLL_INTERVAL).await,
        }
    }
}

/// Waits until node `to` is active for the group. Returns false on timeout.
async fn wait_until_active(node: &Node, to: u16, group: GroupId) -> bool {
    let local_id = node.id();
    let is_active = |election: &Arc<ElectionSnapshot>| match to == local_id {
        true => election.group(group).is_some_and(|it| it.address_announcement_seq != 0),
        false => election
            .advert(to, group)
            .is_some_and(|it| it.winning_claim.active_node.is_some_and(|claimant| claimant.node == to)),
    };
    let mut election = node.redundancy.watch_election();
    timeout(TAKEOVER_TIMEOUT, election.wait_for(is_active)).await.is_ok_and(|result| result.is_ok())
}

/// Delivers a group command to node `to`, which may be this node.
async fn send_group_request(node: &Node, to: u16, request: GroupRequest) -> Result<(), ApiError> {
    if to == node.id() {
        submit_group_request_locally(node, request);
        return Ok(());
    }
    let member = node.other_forwarding_nodes().into_iter().find(|member| member.id == to);
    let Some(member) = member else {
        return Err(ApiError::not_found(format!(
            "the request was not sent, because the node with ID {to} is no longer a cluster member; see \
             `tidegate cluster members`"
        )));
    };
    let response =
        member.send_request(&node.core, RequestGroupChange, &request, CHEAP_MEMBER_REQUEST_TIMEOUT).await;
    response.map_err(|error| {
        ApiError::unreachable(format!("node {} did not answer: {}", member.name, error.into_message()))
    })
}

fn submit_group_request_locally(node: &Node, request: GroupRequest) {
    node.replication.send_group_request(match request {
        GroupRequest::HandOver { group, target_node_id: to } => {
            OperatorRequest::Switchover(GroupId(group), to)
        }
        GroupRequest::TakeOver { group } => OperatorRequest::ForceTakeover(GroupId(group)),
        GroupRequest::Reset { group } => OperatorRequest::ClearManual(GroupId(group)),
    });
}

/// Handles a group command that another member forwarded.
pub(crate) async fn handle_forwarded_group_request(node: Arc<Node>, request: GroupRequest) -> ApiResult<()> {
    // A node that has just started can hear this node one heartbeat before this node hears it.
    if let GroupRequest::HandOver { target_node_id, .. } = request {
        let is_heard = |election: &Arc<ElectionSnapshot>| election.is_reachable(target_node_id);
        drop(
            timeout(HEARTBEAT_PROPAGATION_TIMEOUT, node.redundancy.watch_election().wait_for(is_heard)).await,
        );
    }
    submit_group_request_locally(&node, request);
    Ok(())
}

/// Clears a group's manual override, so that its active node is chosen automatically again, and waits for
/// that to take effect.
pub(crate) async fn clear_manual_override(node: Arc<Node>, request: ResetRequest) -> ApiResult<GroupList> {
    require_cluster(&node)?;
    let ResetRequest { group } = request;
    for placement in placements_of_selected_groups(&node, Some(group))? {
        let Some(active_node) = placement.active_node else {
            return Err(ApiError::conflict(format!(
                "cannot return redundancy group {group} to automatic selection of its active node: no \
                 node is active for the group now; see `tidegate group show {group}`"
            )));
        };
        send_group_request(&node, active_node, GroupRequest::Reset { group }).await?;
        let is_reset = |election: &Arc<ElectionSnapshot>| {
            election.group(placement.group).is_some_and(|it| !it.active_node_claim.is_manual_switchover)
        };
        let mut election = node.redundancy.watch_election();
        if !timeout(TAKEOVER_TIMEOUT, election.wait_for(is_reset)).await.is_ok_and(|result| result.is_ok()) {
            return Err(ApiError::degraded(format!(
                "the reset did not take effect within {} s: redundancy group {group} is still pinned to \
                 the node that an operator moved it to. Check `tidegate group show {group}`, and try \
                 again",
                TAKEOVER_TIMEOUT.as_secs()
            )));
        }
    }
    Ok(report::group_list(&node.core, &node.redundancy, node.replication.cluster_view().as_deref()))
}

/// Drains or undrains this node. A drain waits up to `TAKEOVER_TIMEOUT` for other nodes to take over, and reports the
/// groups and routes that this node still has.
pub(crate) async fn drain(
    node: Arc<Node>,
    Operator(by): Operator,
    request: DrainRequest,
) -> ApiResult<DrainReply> {
    let DrainRequest { drained, withdraw_if_alone } = request;
    let is_alone = || crate::health::collect(&node, None).conditions.contains(&Condition::Alone);
    let is_without_peer: bool = withdraw_if_alone && is_alone();
    let mut election = node.redundancy.watch_election();
    let was_sharing: bool = election.borrow().is_sharing_standby();
    node.redundancy.set_drained(drained, is_without_peer);
    node.core.journal.record(event::drain_changed(drained, &by));
    let save_error: Option<String> = save_drain_state(&node).await;
    if drained && was_sharing {
        drop(timeout(TAKEOVER_TIMEOUT, election.wait_for(|it| !it.is_sharing_standby())).await);
        sleep(crate::redundancy::FORWARDING_TIME_AFTER_HANDOVER).await;
    }
    let started_at = Instant::now();
    loop {
        let DrainProgress { still_active_groups, target_readiness_problems, has_no_ready_failover_target }: DrainProgress =
            drain_progress(&node);
        let is_done = still_active_groups.is_empty()
            || has_no_ready_failover_target && started_at.elapsed() >= READINESS_PROPAGATION_TIMEOUT;
        let is_announcing: bool =
            drained && node.core.config.ready_file.as_ref().is_some_and(|it| it.file.exists());
        if !drained || is_done && !is_announcing || started_at.elapsed() >= TAKEOVER_TIMEOUT {
            let still_active_groups = if drained { still_active_groups } else { Vec::new() };
            let problems =
                if still_active_groups.is_empty() { Vec::new() } else { target_readiness_problems };
            let unanswered_nodes: Vec<UnansweredNode> = nodes_missing_group_change(&node).await;
            return Ok(DrainReply {
                node: node.name(),
                drained,
                still_active_groups,
                still_announcing: is_announcing.then(|| {
                    if is_alone() { "it reaches no other node" } else { "no other node is fitter" }.to_owned()
                }),
                problems,
                unanswered_nodes,
                save_error,
            });
        }
        sleep(GROUP_POLL_INTERVAL).await;
    }
}

/// Returns the reason if the state is not on the disk after `DRAIN_SAVE_TIMEOUT`. The write then continues.
async fn save_drain_state(node: &Node) -> Option<String> {
    let redundancy = node.redundancy.clone();
    let saving = tokio::task::spawn_blocking(move || redundancy.save_drain_state());
    let reason: String = match timeout(DRAIN_SAVE_TIMEOUT, saving).await {
        Ok(Ok(Ok(()))) => return None,
        Ok(Ok(Err(error))) if error.kind() != std::io::ErrorKind::WouldBlock => error.to_string(),
        _ => "the disk has not responded yet".to_owned(),
    };
    let directory = node.core.config.cluster.state_directory.display();
    Some(format!("cannot save the drain state in {directory} (`cluster.directory`): {reason}"))
}

/// The redundancy groups that a drain has not moved to another node yet, and the reasons.
struct DrainProgress {
    still_active_groups: Vec<u8>,
    /// The reasons why other nodes would serve these groups worse than this node.
    target_readiness_problems: Vec<String>,
    /// True if every other node has such a reason for each of these groups.
    has_no_ready_failover_target: bool,
}

fn drain_progress(node: &Node) -> DrainProgress {
    let (name, election) = (node.name(), node.redundancy.watch_election().borrow().clone());
    let active_groups: Vec<u8> = election
        .groups
        .iter()
        .filter(|group| group.address_announcement_seq != 0)
        .map(|group| group.group.0)
        .collect();
    let groups =
        report::group_list(&node.core, &node.redundancy, node.replication.cluster_view().as_deref()).groups;
    let active_group_details = groups.iter().filter(|group| active_groups.contains(&group.id));
    let target_reasons: Vec<Option<String>> = active_group_details
        .flat_map(|group| {
            group
                .nodes
                .iter()
                .filter(|it| it.node != name)
                .map(|it| why_target_worse_than_active(group, &name, it))
        })
        .collect();
    let has_no_ready_failover_target = target_reasons.iter().all(Option::is_some);
    let mut target_readiness_problems: Vec<String> = target_reasons.into_iter().flatten().collect();
    target_readiness_problems.dedup();
    DrainProgress {
        still_active_groups: active_groups,
        target_readiness_problems,
        has_no_ready_failover_target,
    }
}
