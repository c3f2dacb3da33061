//! The `group` and `node` commands, and `cluster switchover` and `cluster failover`.

use super::OutputFormat;
use super::missed_change::{warn_member_missed_change, warn_missed_change};
use super::output::{or_dash, print, print_fields, print_json, print_table};
use super::prompt::{confirm, require_yes_or_terminal};
use crate::args::group::{GroupCommand, NodeCommand};
use tidegate_api::GroupRole;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{
    AcceptReply, AcceptRequest, DrainReply, DrainRequest, GroupDetails, GroupList, GroupNode, MoveRequest,
    MoveResponse, ResetRequest, describe_cause,
};

/// The consequence for a node that missed a change of a redundancy group.
const UNTIL_HEARTBEATS_RESUME: &str = "That node learns of the change when heartbeats resume";

pub(super) async fn run_group_command(
    client: &ControlClient,
    output: OutputFormat,
    command: GroupCommand,
) -> CommandResult {
    match command {
        GroupCommand::List => run_list(client, output).await,
        GroupCommand::Show { id } => {
            let list: GroupList = client.get(request::Groups).await?;
            print_group(list, id, output)
        }
        GroupCommand::Reset { id } => {
            let list: GroupList = client.query(request::ResetGroup, &ResetRequest { group: id }).await?;
            let nodes: &[GroupNode] =
                list.groups.iter().find(|group| group.id == id).map_or(&[][..], |group| &group.nodes);
            for node in nodes.iter().filter(|node| node.role == GroupRole::Unreachable) {
                warn_member_missed_change(&node.node, "it is unreachable", UNTIL_HEARTBEATS_RESUME);
            }
            match output {
                OutputFormat::Json => print_group(list, id, output),
                _ => print(&format!(
                    "manual override cleared; priorities now decide which node is active for redundancy \
                     group {id} (see `tidegate group show {id}`)\n"
                ))
                .map(|()| Exit::Ok),
            }
        }
    }
}

async fn run_list(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let list: GroupList = client.get(request::Groups).await?;
    if output == OutputFormat::Json {
        print_json(&list)?;
    } else if list.groups.is_empty() {
        print("the policy has no redundancy groups\n")?;
    } else {
        let header = ["GROUP", "ACTIVE", "CAUSE", "STANDBY", "ADDRESSES"];
        print_table(&header, list.groups.iter().map(group_row))?;
    }
    Ok(exit_code(&list.groups))
}

/// Returns exit code 5 if any group has no active node or a possible split brain.
fn exit_code(groups: &[GroupDetails]) -> Exit {
    let is_healthy = |group: &GroupDetails| group.active_node.is_some() && !group.split_brain_possible;
    if groups.iter().all(is_healthy) { Exit::Ok } else { Exit::Degraded }
}

fn group_row(group: &GroupDetails) -> Vec<String> {
    let standby = group.nodes.iter().filter(|node| node.role == GroupRole::Standby && node.in_sync);
    let standby: Vec<&str> = standby.map(|node| &*node.node).collect();
    let split_brain_note = if group.split_brain_possible { " (possible split brain)" } else { "" };
    vec![
        group.id.to_string(),
        format!("{}{split_brain_note}", or_dash(group.active_node.as_deref())),
        format_active_node_cause(group),
        or_dash((!standby.is_empty()).then(|| standby.join(", "))),
        format_addresses(group),
    ]
}

fn format_active_node_cause(group: &GroupDetails) -> String {
    let sticky_note = if group.has_manual_override { ", sticky" } else { "" };
    format!("{}{sticky_note}", or_dash(group.takeover_cause.as_deref().map(describe_cause)))
}

fn format_addresses(group: &GroupDetails) -> String {
    let addresses = group.addresses.iter().map(|it| format!("{} ({})", it.address, it.interface));
    addresses.collect::<Vec<_>>().join(", ")
}

fn print_group(list: GroupList, id: u8, output: OutputFormat) -> CommandResult {
    let Some(group) = list.groups.into_iter().find(|group| group.id == id) else {
        return Err(CommandFailure::error(format!(
            "redundancy group {id} does not exist\n  help: `tidegate group list` shows all groups"
        )));
    };
    if output == OutputFormat::Json {
        print_json(&group)?;
        return Ok(exit_code(&[group]));
    }
    let split_brain_note = if group.split_brain_possible {
        " (possible split brain: an unreachable node may also be active)"
    } else {
        ""
    };
    let mut fields = vec![("group", group.id.to_string()), ("addresses", format_addresses(&group))];
    if !group.virtual_mac.is_empty() {
        let macs: Vec<String> =
            group.virtual_mac.iter().map(|(port, mac)| format!("{mac} ({port})")).collect();
        fields.push(("virtual MAC", macs.join(", ")));
    }
    fields.extend([
        ("active node", format!("{}{split_brain_note}", or_dash(group.active_node.as_deref()))),
        ("cause", format_active_node_cause(&group)),
        ("claim number", group.active_node_generation.to_string()),
    ]);
    print_fields(&fields)?;
    print("\n")?;
    print_table(&["NODE", "PRIORITY", "ROLE", "IN SYNC", "PROBLEMS"], group.nodes.iter().map(node_row))?;
    if !group.balance.is_empty() {
        print(&format!("\nbalanced ports: {}\n", group.balance.join(", ")))?;
    }
    for (node, reason) in
        group.nodes.iter().filter_map(|it| Some((&it.node, it.not_sharing_reason.as_ref()?)))
    {
        print(&format!("node {node} carries no hosts: {reason}\n"))?;
    }
    Ok(exit_code(&[group]))
}

/// Returns the name of a role in tables. JSON output keeps the API's names, such as `holder`, for
/// compatibility.
fn role_name(role: &GroupRole) -> &str {
    match role {
        GroupRole::Active => "active",
        GroupRole::Standby => "standby",
        GroupRole::Unfit => "ineligible",
        GroupRole::Unreachable => "unreachable",
        GroupRole::Other(other) => other,
    }
}

fn node_row(node: &GroupNode) -> Vec<String> {
    let problems = (!node.problems.is_empty()).then(|| node.problems.join("; "));
    let in_sync = if node.in_sync { "yes" } else { "no" };
    vec![
        node.node.clone(),
        node.priority.to_string(),
        role_name(&node.role).to_owned() + if node.sharing { ", sharing" } else { "" },
        in_sync.to_owned(),
        or_dash(problems),
    ]
}

pub(super) async fn run_switchover(
    client: &ControlClient,
    output: OutputFormat,
    group: Option<u8>,
    to: String,
    if_needed: bool,
) -> CommandResult {
    move_groups(client, output, MoveRequest { group, target_node: Some(to), forced: false, if_needed }).await
}

/// Runs `cluster failover`. Unless `--yes` was given, first asks the operator to confirm that sessions may
/// break.
pub(super) async fn run_failover(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    group: Option<u8>,
    to: Option<String>,
) -> CommandResult {
    require_yes_or_terminal(yes, "a forced failover may break sessions")?;
    let list: GroupList = client.get(request::Groups).await?;
    confirm(yes, &failover_prompt(&list, group, to.as_deref()))?;
    move_groups(client, output, MoveRequest { group, target_node: to, forced: true, if_needed: false }).await
}

/// Builds the confirmation prompt, which describes what the failover may break.
fn failover_prompt(list: &GroupList, group: Option<u8>, to: Option<&str>) -> String {
    let affected_groups =
        group.map_or("all redundancy groups".to_owned(), |id| format!("redundancy group {id}"));
    let groups = || list.groups.iter().filter(|it| group.is_none_or(|id| it.id == id));
    let mut nodes = groups().flat_map(|it| &it.nodes);
    let loss_warning = match to.and_then(|to| nodes.find(|node| node.node == to)) {
        Some(node) if node.in_sync => {
            "That node is in sync, but the newest sessions may not have reached it yet and may break"
        }
        Some(_) => "That node is NOT in sync: any session that has not been replicated to it will break",
        None => "Any session that has not been replicated to that node will break",
    };
    let has_unreachable_node =
        groups().any(|it| it.nodes.iter().any(|node| node.role == GroupRole::Unreachable));
    let split_brain_warning = match has_unreachable_node {
        true => {
            ". At least one node is unreachable now (see `tidegate group list`). If it is still running, \
             two nodes may be active (split brain) until they exchange heartbeats again"
        }
        false => "",
    };
    format!(
        "The failover makes {} the active node for {affected_groups} immediately. {loss_warning}{split_brain_warning}. Continue?",
        to.unwrap_or("the local node")
    )
}

async fn move_groups(client: &ControlClient, output: OutputFormat, request: MoveRequest) -> CommandResult {
    let moves: MoveResponse = client.query(request::MoveGroups, &request).await?;
    if output == OutputFormat::Json {
        print_json(&moves)?;
    } else if !moves.changed {
        let target: &str = request.target_node.as_deref().unwrap_or_default();
        print(&format!("unchanged: node {target} is already active for the selected redundancy groups\n"))?;
    } else {
        let row = |it: &tidegate_api::GroupMove| {
            vec![
                it.group.to_string(),
                or_dash(it.from_node.as_deref()),
                it.to_node.clone(),
                format!("{} ms", it.took_ms),
            ]
        };
        print_table(&["GROUP", "FROM", "TO", "TOOK"], moves.moves.iter().map(row))?;
    }
    warn_missed_change(&moves.unanswered_nodes, UNTIL_HEARTBEATS_RESUME);
    Ok(Exit::Ok)
}

pub(super) async fn run_node_command(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    command: NodeCommand,
) -> CommandResult {
    match command {
        NodeCommand::Check { .. } => unreachable!("handled without a daemon"),
        NodeCommand::Drain => {
            set_drained(client, output, DrainRequest { drained: true, withdraw_if_alone: yes }).await
        }
        NodeCommand::Undrain => set_drained(client, output, DrainRequest::default()).await,
        NodeCommand::Accept { names, again: undo } => {
            run_accept_node_differences(client, output, AcceptRequest { difference_names: names, undo }).await
        }
    }
}

async fn run_accept_node_differences(
    client: &ControlClient,
    output: OutputFormat,
    request: AcceptRequest,
) -> CommandResult {
    let reply: AcceptReply = client.query(request::AcceptDifferences, &request).await?;
    if output == OutputFormat::Json {
        print_json(&reply)?;
        return Ok(Exit::Ok);
    }
    let accepted = reply.accepted_differences.iter().map(|name| vec![name.clone(), "accepted".to_owned()]);
    let unaccepted = reply
        .unaccepted
        .iter()
        .filter_map(|issue| Some(vec![issue.accept_command_argument()?, issue.to_string()]));
    let rows: Vec<_> = accepted.chain(unaccepted).collect();
    match rows.is_empty() {
        true => print(&format!(
            "node {} has no differences to accept in zones, MTUs, routes or virtual services\n",
            reply.node
        ))?,
        false => print_table(&["DIFFERENCE", "DETAILS"], rows)?,
    }
    Ok(Exit::Ok)
}

async fn set_drained(client: &ControlClient, output: OutputFormat, request: DrainRequest) -> CommandResult {
    let reply: DrainReply = client.query(request::Drain, &request).await?;
    warn_missed_change(&reply.unanswered_nodes, UNTIL_HEARTBEATS_RESUME);
    if let Some(error) = &reply.save_error {
        eprintln!("tidegate: the change is in effect, but a restart of the daemon could undo it: {error}");
    }
    let exit = if reply.still_active_groups.is_empty() && reply.still_announcing.is_none() {
        Exit::Ok
    } else {
        Exit::Degraded
    };
    if output == OutputFormat::Json {
        print_json(&reply)?;
        return Ok(exit);
    }
    let mut text = match reply.drained {
        true => format!(
            "{} is drained and will not be the active node of any redundancy group until you run `tidegate \
             node undrain`\n",
            reply.node
        ),
        false => format!("{} is no longer drained and can become the active node again\n", reply.node),
    };
    if !reply.still_active_groups.is_empty() {
        let active_groups: Vec<String> = reply.still_active_groups.iter().map(u8::to_string).collect();
        let reason = match reply.problems.is_empty() {
            true => "no other node can take over".to_owned(),
            false => reply.problems.join("; "),
        };
        text = format!(
            "node {} is marked as drained, but is still the active node for redundancy group {}: {reason}\n  \
             help: the group will move automatically once another node can take over. To force the move, run \
             `tidegate cluster failover --to NODE`\n",
            reply.node,
            active_groups.join(", ")
        );
    }
    if let Some(reason) = &reply.still_announcing {
        if reply.still_active_groups.is_empty() {
            text.clear();
        }
        text += &format!(
            "node {} is marked as drained, but still announces its routes, because {reason}\n  \
             help: it withdraws them once another node can take over{}\n",
            reply.node,
            if request.withdraw_if_alone {
                ""
            } else {
                ". If it is cut off from working nodes, run `tidegate node drain --yes`"
            }
        );
    }
    print(&text)?;
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A daemon that was merely stopped reports the cause `drained` too.
    #[test]
    fn drained_cause_includes_stopped() {
        let group = GroupDetails { takeover_cause: Some("drained".to_owned()), ..GroupDetails::default() };
        assert_eq!(group_row(&group)[2], "drained or stopped");
    }

    #[test]
    fn roles_use_standard_names() {
        let roles = [GroupRole::Active, GroupRole::Standby, GroupRole::Unfit, GroupRole::Unreachable];
        assert_eq!(roles.each_ref().map(role_name), ["active", "standby", "ineligible", "unreachable"]);
    }
}
