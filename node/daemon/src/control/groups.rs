//! Implements `group list|show|reset`, `cluster switchover|failover` and `node drain|undrain`.
//!
//! Only the active node hands over a redundancy group, so that two nodes never answer for the same addresses.
//! Only the target node takes over a group by force. The node that receives an operator's command therefore
//! forwards it to one of those two.

use super::cluster::member;
use super::error::{Answer, ApiError};
use super::query::Vocabulary;
use crate::node::Node;
use crate::parts::groups::{DecidedGroups, report};
use crate::parts::journal::Happening;
use crate::parts::members::{NoMemberAnswer, SOON};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::GroupRole;
use tidegate_api::question::WishForGroup;
use tidegate_api::{
    DrainReply, DrainRequest, GroupList, GroupMove, GroupNode, GroupShow, GroupWish, Lack, MoveRequest,
    Moves, Operator, ResetRequest, lacks_in_words, loses_by_move,
};
use tidegate_dataplane::group::GroupId;
use tidegate_sync::groups::{OperatorWish, Terms, trouble};
use tokio::time::{Instant, sleep, timeout};

/// Time that a switchover waits for the target node to be ready and in sync.
const SYNC_MAX: Duration = Duration::from_secs(60);
/// Polling interval while a switchover or drain waits.
const LOOK: Duration = Duration::from_millis(50);
/// Time that a node may take to become active for a group.
const TAKE_MAX: Duration = Duration::from_secs(5);
/// Maximum wait for another node's state to reach this node by heartbeat. `TOLD_MAX` is the same for
/// readiness reports, which are polled once per second.
const HEARD_MAX: Duration = Duration::from_secs(1);
const TOLD_MAX: Duration = Duration::from_millis(2_500);

/// Returns the state of all redundancy groups, as known to this node.
pub(super) async fn list(node: Arc<Node>) -> Answer<GroupList> {
    Ok(report::list(&node.core, &node.redundancy, node.replication.view().as_deref()))
}

/// A redundancy group and its active node, as known to this node.
struct KnownHolder {
    group: GroupId,
    holder: Option<u16>,
}

/// Returns the selected group, or all groups if `group` is `None`. Fails if there is none.
fn meant(node: &Node, group: Option<u8>) -> Result<Vec<KnownHolder>, ApiError> {
    let policy = node.core.policy.current();
    let all = policy.as_ref().map_or(&[][..], |in_force| in_force.policy.groups());
    let shown = node.redundancy.shown().borrow().clone();
    let place = |id: GroupId| KnownHolder { group: id, holder: shown.holder(id, node.id()) };
    let meant = all.iter().filter(|it| group.is_none_or(|id| it.id == GroupId(id)));
    let meant: Vec<KnownHolder> = meant.map(|it| place(it.id)).collect();
    match (meant.is_empty(), group) {
        (false, _) => Ok(meant),
        (true, Some(id)) => Err(ApiError::not_found(format!(
            "there is no redundancy group {id}\n  help: `tidegate group list` lists the groups"
        ))),
        (true, None) => Err(ApiError::conflict(
            "the policy has no redundancy groups, so there are no virtual addresses to move\n  \
             help: add a [[group]] to the policy",
        )),
    }
}

/// Handles `question::MoveGroups`: performs a switchover or a forced failover.
pub(super) async fn shift(node: Arc<Node>, Operator(by): Operator, request: MoveRequest) -> Answer<Moves> {
    member(&node)?;
    let to = match (&request.to, request.forced) {
        (Some(to), _) => Vocabulary::of(&node).node("to", to)?,
        (None, true) => node.id(),
        (None, false) => {
            return Err(ApiError::usage("`--to` is required: name the node that should become active"));
        }
    };
    let places = meant(&node, request.group)?;
    let elsewhere: Vec<KnownHolder> = places.into_iter().filter(|place| place.holder != Some(to)).collect();
    let name = name_of(&node, to);
    if elsewhere.is_empty() {
        return match request.group {
            Some(group) => {
                Err(ApiError::conflict(format!("node {name} is already active for redundancy group {group}")))
            }
            None => {
                Err(ApiError::conflict(format!("node {name} is already active for all redundancy groups")))
            }
        };
    }
    may_keep(&node, to, &name, &elsewhere).await?;
    if !request.forced {
        may_take(&node, to, &name, &elsewhere).await?;
    }
    tracing::info!(
        by,
        to = name,
        forced = request.forced,
        "operator requested that redundancy groups move to another node"
    );
    for place in &elsewhere {
        let (group, from, cause) = (Some(place.group.0), place.holder, by.clone());
        let is_forced = request.forced;
        node.core.journal.note(Happening::MoveAsked { group, from, to: Some(to), is_forced, cause });
    }
    let mut moves = Moves::default();
    for place in elsewhere {
        let (group, from) = (place.group.0, place.holder);
        let asked = Instant::now();
        match (request.forced, from) {
            (false, Some(holder)) => pass_on(&node, holder, GroupWish::Give { group, to }).await?,
            _ => pass_on(&node, to, GroupWish::Take { group }).await?,
        }
        if !has_taken(&node, to, place.group).await {
            return Err(ApiError::degraded(format!(
                "node {name} did not become active for redundancy group {group} within {} s; see `tidegate \
                 group show {group}`",
                TAKE_MAX.as_secs()
            )));
        }
        let took_ms = u64::try_from(asked.elapsed().as_millis()).unwrap_or(u64::MAX);
        moves.moves.push(GroupMove {
            group,
            from: from.map(|n| name_of(&node, n)),
            to: name.clone(),
            took_ms,
        });
    }
    Ok(moves)
}

fn name_of(node: &Node, id: u16) -> String {
    let known = node.core.nodes_with_sessions().into_iter().find(|(number, _)| *number == id);
    known.map_or_else(|| id.to_string(), |(_, name)| name)
}

/// Returns a node's priority and health penalty for a group, or `None` if they are unknown here.
fn terms(node: &Node, shown: &DecidedGroups, id: u16, group: GroupId) -> Option<(u8, u8)> {
    match id == node.id() {
        true => node.redundancy.terms(group).map(|Terms { priority, trouble, .. }| (priority, trouble)),
        false => shown.advert(id, group).map(|advert| (advert.priority, advert.trouble)),
    }
}

/// Fails if the target node is ineligible and would immediately give up the groups again. Waits briefly
/// before failing, because a recent change such as `node undrain` may not have reached this node yet.
async fn may_keep(node: &Node, to: u16, name: &str, places: &[KnownHolder]) -> Result<(), ApiError> {
    let mut shown = node.redundancy.shown();
    let would = |shown: &Arc<DecidedGroups>| why_not(node, shown, to, name, places).is_none();
    if timeout(HEARD_MAX, shown.wait_for(would)).await.is_ok_and(|would| would.is_ok()) {
        return Ok(());
    }
    let shown = shown.borrow().clone();
    match why_not(node, &shown, to, name, places) {
        Some(why) => Err(ApiError::gate(format!("nothing was moved: {why}"))),
        None => Ok(()),
    }
}

fn why_not(
    node: &Node,
    shown: &DecidedGroups,
    to: u16,
    name: &str,
    places: &[KnownHolder],
) -> Option<String> {
    places.iter().find_map(|KnownHolder { group, .. }| {
        let id = group.0;
        match terms(node, shown, to, *group)? {
            (0, _) => Some(format!(
                "{name} has priority 0 for group {id} in the policy, so it cannot become active"
            )),
            (_, trouble::UNABLE) => Some(format!(
                "{name} cannot take over group {id}. Its interfaces are unavailable, or the virtual \
                 addresses are also configured in Linux on that node. Run `tidegate status` on {name}"
            )),
            (_, trouble::DRAINED) => {
                Some(format!("{name} is drained; run `tidegate node undrain` on {name} first"))
            }
            _ => None,
        }
    })
}

/// Returns the reason why `heir` would serve the group worse than the active node, `holder`, if there is one.
fn why_worse(group: &GroupShow, holder: &str, heir: &GroupNode) -> Option<String> {
    let of_holder = group.nodes.iter().find(|it| it.node == holder).map_or(&[][..], |it| &it.lacks);
    let lacks = loses_by_move(&heir.lacks, of_holder);
    let name = &heir.node;
    match (lacks.as_slice(), &heir.role) {
        (_, GroupRole::Unheard) => Some(format!("{name} is unreachable")),
        ([], _) if !heir.in_sync => Some(format!("{name} is not in sync")),
        ([], GroupRole::Unfit) => Some(format!(
            "{name} is not eligible to become active (it has priority 0, is drained, or cannot serve the \
             virtual addresses)"
        )),
        ([], _) => None,
        (lacks, _) => Some(format!("{name} is not ready: {}", lacks_in_words(lacks))),
    }
}

/// Describes the readiness issues that the node `name` has for one of these groups and the active node does
/// not. The flag is true if all of the issues are transient.
fn worse(node: &Node, name: &str, places: &[KnownHolder]) -> Option<(String, bool)> {
    let groups = report::list(&node.core, &node.redundancy, node.replication.view().as_deref()).groups;
    groups.iter().filter(|group| places.iter().any(|place| place.group.0 == group.id)).find_map(|group| {
        let lacks_of =
            |name: &str| group.nodes.iter().find(|it| it.node == name).map_or(&[][..], |it| &it.lacks);
        let lacks = loses_by_move(lacks_of(name), lacks_of(group.holder.as_deref()?));
        let passes = lacks.iter().all(Lack::passes);
        (!lacks.is_empty()).then(|| {
            (format!("{name} is not ready for group {}: {}", group.id, lacks_in_words(&lacks)), passes)
        })
    })
}

/// Waits until a switchover would be lossless. Fails if the target or the active node is unreachable, if a
/// group has no active node, or if the target does not become ready and in sync in time.
async fn may_take(node: &Node, to: u16, name: &str, places: &[KnownHolder]) -> Result<(), ApiError> {
    let force = "\n  help: to move the virtual addresses anyway, run `tidegate cluster failover`";
    let no = |why: String| Err(ApiError::gate(format!("nothing was moved: {why}{force}")));
    let shown = node.redundancy.shown().borrow().clone();
    for KnownHolder { group, holder } in places {
        let id = group.0;
        if terms(node, &shown, to, *group).is_none() {
            return no(format!("{name} is unreachable"));
        }
        if holder.and_then(|holder| terms(node, &shown, holder, *group)).is_none() {
            return no(format!("group {id} has no reachable active node"));
        }
    }
    let in_sync = || {
        let view = node.replication.view();
        view.is_some_and(|view| view.in_sync().iter().any(|it| it.node == to))
    };
    let began = Instant::now();
    loop {
        let is_late = began.elapsed() >= SYNC_MAX;
        match worse(node, name, places) {
            Some((why, passes)) if is_late || !passes && began.elapsed() >= TOLD_MAX => return no(why),
            None if in_sync() => return Ok(()),
            None if is_late => {
                return no(format!(
                    "the session table of {name} is still not in sync after {} s",
                    SYNC_MAX.as_secs()
                ));
            }
            _ => sleep(LOOK).await,
        }
    }
}

/// Waits until node `to` is active for the group. Returns false on timeout.
async fn has_taken(node: &Node, to: u16, group: GroupId) -> bool {
    let me = node.id();
    let answers = |shown: &Arc<DecidedGroups>| match to == me {
        true => shown.group(group).is_some_and(|it| it.turn != 0),
        false => {
            shown.advert(to, group).is_some_and(|it| it.claim.holder.is_some_and(|holder| holder.node == to))
        }
    };
    let mut shown = node.redundancy.shown();
    timeout(TAKE_MAX, shown.wait_for(answers)).await.is_ok_and(|taken| taken.is_ok())
}

/// Delivers a group command to node `to`, which may be this node.
async fn pass_on(node: &Node, to: u16, wish: GroupWish) -> Result<(), ApiError> {
    if to == node.id() {
        heed(node, wish);
        return Ok(());
    }
    let member = node.others().into_iter().find(|member| member.id == to);
    let Some(member) = member else {
        return Err(ApiError::not_found(format!(
            "the request was not sent, because the node with ID {to} is no longer a cluster member; see \
             `tidegate cluster members`"
        )));
    };
    match member.ask(&node.core, WishForGroup, &wish, SOON).await {
        Ok(()) => Ok(()),
        Err(NoMemberAnswer::NotFound) => Err(ApiError::conflict(format!(
            "node {} does not support redundancy groups; check whether it runs a different release",
            member.name
        ))),
        Err(NoMemberAnswer::Silent(why)) => {
            Err(ApiError::unreachable(format!("node {} did not answer: {why}", member.name)))
        }
    }
}

fn heed(node: &Node, wish: GroupWish) {
    node.replication.wish(match wish {
        GroupWish::Give { group, to } => OperatorWish::Move(GroupId(group), to),
        GroupWish::Take { group } => OperatorWish::Take(GroupId(group)),
        GroupWish::Reset { group } => OperatorWish::Reset(GroupId(group)),
    });
}

/// Handles a group command that another member forwarded.
pub(super) async fn wish(node: Arc<Node>, wish: GroupWish) -> Answer<()> {
    heed(&node, wish);
    Ok(())
}

/// Clears a group's manual override, so that its active node is chosen automatically again, and waits for
/// that to take effect.
pub(super) async fn reset(node: Arc<Node>, request: ResetRequest) -> Answer<GroupList> {
    member(&node)?;
    let ResetRequest { group } = request;
    for place in meant(&node, Some(group))? {
        let Some(holder) = place.holder else {
            return Err(ApiError::conflict(format!(
                "cannot return redundancy group {group} to automatic selection of its active node: no \
                 node is active for the group now; see `tidegate group show {group}`"
            )));
        };
        pass_on(&node, holder, GroupWish::Reset { group }).await?;
        let is_reset =
            |shown: &Arc<DecidedGroups>| shown.group(place.group).is_some_and(|it| !it.claim.manual);
        let mut shown = node.redundancy.shown();
        if !timeout(TAKE_MAX, shown.wait_for(is_reset)).await.is_ok_and(|reset| reset.is_ok()) {
            return Err(ApiError::degraded(format!(
                "the reset did not take effect within {} s: redundancy group {group} is still pinned to \
                 the node that an operator moved it to. Check `tidegate group show {group}`, and try \
                 again",
                TAKE_MAX.as_secs()
            )));
        }
    }
    Ok(report::list(&node.core, &node.redundancy, node.replication.view().as_deref()))
}

/// Drains or undrains this node. A drain waits up to `TAKE_MAX` for other nodes to take over, and reports the
/// groups for which this node is still active.
pub(super) async fn drain(
    node: Arc<Node>,
    Operator(by): Operator,
    request: DrainRequest,
) -> Answer<DrainReply> {
    let DrainRequest { drained } = request;
    let set = node.redundancy.drain(drained);
    set.map_err(|error| {
        let directory = node.core.config.cluster.directory.display();
        ApiError::conflict(format!(
            "cannot save the drain state in {directory} (`cluster.directory`): {error}"
        ))
    })?;
    node.core.journal.note(Happening::Drained { is_out: drained, cause: by });
    let asked = Instant::now();
    loop {
        let (still_held, problems, is_hopeless) = held(&node);
        let is_over = still_held.is_empty() || is_hopeless && asked.elapsed() >= TOLD_MAX;
        if !drained || is_over || asked.elapsed() >= TAKE_MAX {
            let still_held = if drained { still_held } else { Vec::new() };
            let problems = if still_held.is_empty() { Vec::new() } else { problems };
            return Ok(DrainReply { node: node.name(), drained, still_held, problems });
        }
        sleep(LOOK).await;
    }
}

/// Returns the groups for which this node is active, the reasons why other nodes would serve them worse, and
/// whether that applies to every other node.
fn held(node: &Node) -> (Vec<u8>, Vec<String>, bool) {
    let (name, shown) = (node.name(), node.redundancy.shown().borrow().clone());
    let held: Vec<u8> =
        shown.groups.iter().filter(|group| group.turn != 0).map(|group| group.group.0).collect();
    let groups = report::list(&node.core, &node.redundancy, node.replication.view().as_deref()).groups;
    let of_held = groups.iter().filter(|group| held.contains(&group.id));
    let others: Vec<Option<String>> = of_held
        .flat_map(|group| {
            group.nodes.iter().filter(|it| it.node != name).map(|it| why_worse(group, &name, it))
        })
        .collect();
    let is_hopeless = others.iter().all(Option::is_some);
    let mut problems: Vec<String> = others.into_iter().flatten().collect();
    problems.dedup();
    (held, problems, is_hopeless)
}
