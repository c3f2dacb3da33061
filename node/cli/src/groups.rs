//! The `group` and `node` commands, and `cluster switchover` and `cluster failover`.

use super::OutputFormat;
use super::args_group::{GroupVerb, NodeVerb};
use super::ask::{confirm, gate};
use super::output::{or_dash, print, print_facts, print_json, print_table};
use tidegate_api::GroupRole;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    AcceptReply, AcceptRequest, DrainReply, DrainRequest, GroupList, GroupNode, GroupShow, MoveRequest,
    Moves, ResetRequest, cause_text,
};

/// Runs a `group` subcommand.
pub(super) async fn group(client: &ControlClient, output: OutputFormat, verb: GroupVerb) -> VerbResult {
    match verb {
        GroupVerb::List => list(client, output).await,
        GroupVerb::Show { id } => {
            let all: GroupList = client.get(question::Groups).await?;
            show(all, id, output)
        }
        GroupVerb::Reset { id } => {
            let all: GroupList = client.ask(question::ResetGroup, &ResetRequest { group: id }).await?;
            match output {
                OutputFormat::Json => show(all, id, output),
                _ => print(&format!(
                    "manual override cleared; priorities now decide which node is active for redundancy \
                     group {id} (see `tidegate group show {id}`)\n"
                ))
                .map(|()| Exit::Ok),
            }
        }
    }
}

async fn list(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let all: GroupList = client.get(question::Groups).await?;
    if output == OutputFormat::Json {
        print_json(&all)?;
    } else if all.groups.is_empty() {
        print("the policy has no redundancy groups\n")?;
    } else {
        let header = ["GROUP", "ACTIVE", "CAUSE", "STANDBY", "ADDRESSES"];
        print_table(&header, all.groups.iter().map(row))?;
    }
    Ok(exit(&all.groups))
}

/// Returns exit code 5 if any group has no active node or a possible split brain.
fn exit(groups: &[GroupShow]) -> Exit {
    let is_well = |group: &GroupShow| group.holder.is_some() && !group.doubt;
    if groups.iter().all(is_well) { Exit::Ok } else { Exit::Degraded }
}

fn row(group: &GroupShow) -> Vec<String> {
    let standby = group.nodes.iter().filter(|node| node.role == GroupRole::Standby && node.in_sync);
    let standby: Vec<&str> = standby.map(|node| &*node.node).collect();
    let doubt = if group.doubt { " (possible split brain)" } else { "" };
    vec![
        group.id.to_string(),
        format!("{}{doubt}", or_dash(group.holder.as_deref())),
        cause(group),
        or_dash((!standby.is_empty()).then(|| standby.join(", "))),
        addresses(group),
    ]
}

fn cause(group: &GroupShow) -> String {
    let by_hand = if group.manual { ", sticky" } else { "" };
    format!("{}{by_hand}", or_dash(group.cause.as_deref().map(cause_text)))
}

fn addresses(group: &GroupShow) -> String {
    let all = group.addresses.iter().map(|it| format!("{} ({})", it.address, it.port));
    all.collect::<Vec<_>>().join(", ")
}

fn show(all: GroupList, id: u8, output: OutputFormat) -> VerbResult {
    let Some(group) = all.groups.into_iter().find(|group| group.id == id) else {
        return Err(VerbFailure::error(format!(
            "redundancy group {id} does not exist\n  help: `tidegate group list` shows all groups"
        )));
    };
    if output == OutputFormat::Json {
        print_json(&group)?;
        return Ok(exit(&[group]));
    }
    let doubt =
        if group.doubt { " (possible split brain: an unreachable node may also be active)" } else { "" };
    print_facts(&[
        ("group", group.id.to_string()),
        ("addresses", addresses(&group)),
        ("active node", format!("{}{doubt}", or_dash(group.holder.as_deref()))),
        ("cause", cause(&group)),
        ("claim number", group.claim.to_string()),
    ])?;
    print("\n")?;
    print_table(&["NODE", "PRIORITY", "ROLE", "IN SYNC", "PROBLEMS"], group.nodes.iter().map(node_row))?;
    Ok(exit(&[group]))
}

/// Returns the name of a role in tables. JSON output keeps the API's names, such as `holder`, for
/// compatibility.
fn role_text(role: &GroupRole) -> &str {
    match role {
        GroupRole::Holder => "active",
        GroupRole::Standby => "standby",
        GroupRole::Unfit => "ineligible",
        GroupRole::Unheard => "unreachable",
        GroupRole::Other(word) => word,
    }
}

fn node_row(node: &GroupNode) -> Vec<String> {
    let problems = (!node.problems.is_empty()).then(|| node.problems.join("; "));
    let in_sync = if node.in_sync { "yes" } else { "no" };
    vec![
        node.node.clone(),
        node.priority.to_string(),
        role_text(&node.role).to_owned(),
        in_sync.to_owned(),
        or_dash(problems),
    ]
}

/// Runs `cluster switchover`.
pub(super) async fn switchover(
    client: &ControlClient,
    output: OutputFormat,
    group: Option<u8>,
    to: String,
) -> VerbResult {
    shift(client, output, MoveRequest { group, to: Some(to), forced: false }).await
}

/// Runs `cluster failover`. Unless `--yes` was given, first asks the operator to confirm that sessions may
/// break.
pub(super) async fn failover(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    group: Option<u8>,
    to: Option<String>,
) -> VerbResult {
    gate(yes, "a forced failover may break sessions")?;
    let all: GroupList = client.get(question::Groups).await?;
    confirm(yes, &question(&all, group, to.as_deref()))?;
    shift(client, output, MoveRequest { group, to, forced: true }).await
}

/// Builds the confirmation prompt, which describes what the failover may break.
fn question(all: &GroupList, group: Option<u8>, to: Option<&str>) -> String {
    let which = group.map_or("all redundancy groups".to_owned(), |id| format!("redundancy group {id}"));
    let groups = || all.groups.iter().filter(|it| group.is_none_or(|id| it.id == id));
    let mut nodes = groups().flat_map(|it| &it.nodes);
    let lost = match to.and_then(|to| nodes.find(|node| node.node == to)) {
        Some(node) if node.in_sync => {
            "That node is in sync, but the newest sessions may not have reached it yet and may break"
        }
        Some(_) => "That node is NOT in sync: any session that has not been replicated to it will break",
        None => "Any session that has not been replicated to that node will break",
    };
    let unheard = groups().any(|it| it.nodes.iter().any(|node| node.role == GroupRole::Unheard));
    let both = match unheard {
        true => {
            ". At least one node is unreachable now (see `tidegate group list`). If it is still running, \
             two nodes may be active (split brain) until they exchange heartbeats again"
        }
        false => "",
    };
    format!(
        "The failover makes {} the active node for {which} immediately. {lost}{both}. Continue?",
        to.unwrap_or("the local node")
    )
}

async fn shift(client: &ControlClient, output: OutputFormat, request: MoveRequest) -> VerbResult {
    let moves: Moves = client.ask(question::MoveGroups, &request).await?;
    if output == OutputFormat::Json {
        print_json(&moves)?;
    } else {
        let row = |it: &tidegate_api::GroupMove| {
            vec![
                it.group.to_string(),
                or_dash(it.from.as_deref()),
                it.to.clone(),
                format!("{} ms", it.took_ms),
            ]
        };
        print_table(&["GROUP", "FROM", "TO", "TOOK"], moves.moves.iter().map(row))?;
    }
    Ok(Exit::Ok)
}

/// Runs a `node` subcommand.
pub(super) async fn node(client: &ControlClient, output: OutputFormat, verb: NodeVerb) -> VerbResult {
    match verb {
        NodeVerb::Drain => drain(client, output, true).await,
        NodeVerb::Undrain => drain(client, output, false).await,
        NodeVerb::Accept { names, again } => accept(client, output, AcceptRequest { names, again }).await,
    }
}

async fn accept(client: &ControlClient, output: OutputFormat, request: AcceptRequest) -> VerbResult {
    let it: AcceptReply = client.ask(question::Accept, &request).await?;
    if output == OutputFormat::Json {
        print_json(&it)?;
        return Ok(Exit::Ok);
    }
    let accepted = it.accepted.iter().map(|name| vec![name.clone(), "accepted".to_owned()]);
    let open = it.open.iter().filter_map(|lack| Some(vec![lack.name()?, lack.to_string()]));
    let rows: Vec<_> = accepted.chain(open).collect();
    match rows.is_empty() {
        true => print(&format!(
            "node {} has the same zones, MTUs and routes as the other nodes; no action is needed\n",
            it.node
        ))?,
        false => print_table(&["DIFFERENCE", "DETAILS"], rows)?,
    }
    Ok(Exit::Ok)
}

async fn drain(client: &ControlClient, output: OutputFormat, drained: bool) -> VerbResult {
    let request = DrainRequest { drained };
    let it: DrainReply = client.ask(question::Drain, &request).await?;
    let exit = if it.still_held.is_empty() { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&it)?;
        return Ok(exit);
    }
    let mut text = match it.drained {
        true => format!(
            "{} is drained and will not be the active node of any redundancy group until you run `tidegate \
             node undrain`\n",
            it.node
        ),
        false => format!("{} is no longer drained and can become the active node again\n", it.node),
    };
    if !it.still_held.is_empty() {
        let held: Vec<String> = it.still_held.iter().map(u8::to_string).collect();
        let why = match it.problems.is_empty() {
            true => "no other node can take over".to_owned(),
            false => it.problems.join("; "),
        };
        text = format!(
            "node {} is marked as drained, but is still the active node for redundancy group {}: {why}\n  \
             help: the group will move automatically once another node can take over. To force the move, run \
             `tidegate cluster failover --to NODE`\n",
            it.node,
            held.join(", ")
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
        let group = GroupShow { cause: Some("drained".to_owned()), ..GroupShow::default() };
        assert_eq!(row(&group)[2], "drained or stopped");
    }

    #[test]
    fn roles_use_standard_terms() {
        let roles = [GroupRole::Holder, GroupRole::Standby, GroupRole::Unfit, GroupRole::Unheard];
        assert_eq!(roles.each_ref().map(role_text), ["active", "standby", "ineligible", "unreachable"]);
    }
}
