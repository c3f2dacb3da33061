//! Draws the redundancy groups on the left and the members on the right, joined by lines that show their
//! roles.
//!
//! The boxes on each side have equal heights, so the lines meet them however the browser lays out the text.

use std::fmt::Write;
use tidegate_api::markup::escaped;
use tidegate_api::{ClusterOccupancy, GroupRole, GroupShow, MemberRole, Status};

/// Maximum number of addresses listed in a group's box.
const ADDRESSES: usize = 6;
/// If the number of groups times the number of members exceeds this, lines are drawn only to active nodes.
const PAIRS_MAX: usize = 24;

/// The data for one member's box.
struct Member<'a> {
    name: &'a str,
    version: Option<&'a str>,
    /// Whether this node has a cluster connection to the member. The connection to a dead node stays open
    /// until it times out.
    is_connected: bool,
    /// Whether the member's heartbeats arrive, or `None` if replication does not track the member.
    is_alive: Option<bool>,
    is_witness: bool,
    leads: bool,
}

/// The state of a member or redundancy group, which determines the colour of its box.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Health {
    Healthy,
    Impaired,
    Down,
}

impl Health {
    fn class(self) -> &'static str {
        match self {
            Health::Healthy => "healthy",
            Health::Impaired => "impaired",
            Health::Down => "down",
        }
    }
}

pub(super) fn picture(status: &Status, groups: &[GroupShow], tables: &ClusterOccupancy) -> String {
    let members = members(status);
    let boxes = members.iter().map(|it| member(it, groups, tables));
    let boxes = format!("<div class=\"side\">\n{}</div>", boxes.collect::<String>());
    if groups.is_empty() {
        return format!("<h2>Nodes</h2>\n{boxes}\n");
    }
    let mut lines = String::new();
    let middle = |at: usize, of: usize| (2 * at + 1) * 500 / of;
    for (at, group) in groups.iter().enumerate() {
        for (place, member) in members.iter().enumerate() {
            let class = match role(group, member.name) {
                Some(GroupRole::Holder) => "holds",
                Some(GroupRole::Standby) if groups.len() * members.len() <= PAIRS_MAX => "standby",
                _ => continue,
            };
            let (from, to) = (middle(at, groups.len()), middle(place, members.len()));
            let _ = write!(lines, "<path class=\"{class}\" d=\"M0 {from}C60 {from} 40 {to} 100 {to}\"/>");
        }
    }
    let groups = groups.iter().map(group);
    format!(
        "<h2>Redundancy groups and nodes</h2>\n<div class=\"picture\"><div class=\"side\">\n{}</div>\
         <div class=\"wires\"><svg viewBox=\"0 0 100 1000\" preserveAspectRatio=\"none\" aria-hidden=\"true\">{lines}</svg></div>\
         {boxes}</div>\n",
        groups.collect::<String>()
    )
}

fn members(status: &Status) -> Vec<Member<'_>> {
    let Some(cluster) = &status.cluster else {
        let is_witness = status.role == MemberRole::Witness;
        return vec![Member {
            name: &status.node,
            version: Some(&status.version),
            is_connected: true,
            is_alive: Some(true),
            is_witness,
            leads: false,
        }];
    };
    let is_alive = |name: &str| {
        let peer = status.sync.iter().flat_map(|sync| &sync.peers).find(|peer| peer.node == name);
        if name == status.node { Some(true) } else { peer.map(|peer| peer.alive) }
    };
    let members = cluster.members.iter().map(|it| Member {
        name: &it.node,
        version: it.version.as_deref(),
        is_connected: it.connected,
        is_alive: is_alive(&it.node),
        is_witness: it.role == MemberRole::Witness,
        leads: it.leads,
    });
    members.collect()
}

fn role<'a>(group: &'a GroupShow, node: &str) -> Option<&'a GroupRole> {
    if group.holder.as_deref() == Some(node) {
        return Some(&GroupRole::Holder);
    }
    group.nodes.iter().find(|it| it.node == node).map(|it| &it.role)
}

fn group(group: &GroupShow) -> String {
    let (health, active) = match &group.holder {
        Some(holder) => (Health::Healthy, format!("Active: <b>{}</b>", escaped(holder))),
        None => (Health::Down, "<strong>No active node</strong>".to_owned()),
    };
    let standbys = group.nodes.iter().filter(|it| it.role == GroupRole::Standby);
    let standbys: Vec<String> = standbys.map(|it| escaped(&it.node)).collect();
    let standbys = if standbys.is_empty() { "none".to_owned() } else { standbys.join(", ") };
    let mut addresses = String::new();
    for of_port in group.addresses[..group.addresses.len().min(ADDRESSES)].chunk_by(|a, b| a.port == b.port) {
        let codes: String =
            of_port.iter().map(|it| format!(" <code>{}</code>", escaped(&it.address))).collect();
        let _ =
            write!(addresses, "<li><span class=\"muted\">{}</span>{codes}</li>", escaped(&of_port[0].port));
    }
    if let Some(more @ 1..) = group.addresses.len().checked_sub(ADDRESSES) {
        let _ = write!(addresses, "<li class=\"muted\">and {more} more</li>");
    }
    format!(
        "<article class=\"{}\"><b>Group {}</b><p>{active}</p><p>Standby: {standbys}</p>\
         <ul>{addresses}</ul></article>\n",
        health.class(),
        group.id
    )
}

/// Describes a node's roles, one entry per role, such as "active" or "standby for group 2".
fn describe_roles(node: &str, groups: &[GroupShow]) -> Vec<String> {
    let labels =
        [(GroupRole::Holder, "active"), (GroupRole::Standby, "standby"), (GroupRole::Unfit, "ineligible")];
    let describe = |(wanted, label): &(GroupRole, &str)| {
        let matching = groups.iter().filter(|group| role(group, node) == Some(wanted));
        let ids: Vec<String> = matching.map(|group| group.id.to_string()).collect();
        match ids.len() {
            0 => None,
            count if count == groups.len() => Some((*label).to_owned()),
            1 => Some(format!("{label} for group {}", ids[0])),
            _ => Some(format!("{label} for groups {}", ids.join(", "))),
        }
    };
    labels.iter().filter_map(describe).collect()
}

/// Returns a member's health, and the text next to its name: its roles, followed by any problem.
fn member_state(member: &Member<'_>, groups: &[GroupShow]) -> (Health, String) {
    let entries = || groups.iter().flat_map(|group| &group.nodes).filter(|it| it.node == member.name);
    let is_unheard = entries().any(|it| it.role == GroupRole::Unheard);
    if !member.is_alive.unwrap_or(member.is_connected && !is_unheard) {
        return (Health::Down, "unreachable".to_owned());
    }
    let problem = if !member.is_connected {
        Some("no cluster connection")
    } else if is_unheard {
        Some("group state unknown")
    } else if entries().any(|it| !it.problems.is_empty()) {
        Some("not ready")
    } else if entries().any(|it| it.role == GroupRole::Standby && !it.in_sync) {
        Some("not in sync")
    } else {
        None
    };
    let mut parts =
        if member.is_witness { vec!["witness".to_owned()] } else { describe_roles(member.name, groups) };
    parts.extend(problem.map(str::to_owned));
    (if problem.is_some() { Health::Impaired } else { Health::Healthy }, parts.join("; "))
}

fn member(member: &Member<'_>, groups: &[GroupShow], tables: &ClusterOccupancy) -> String {
    let (health, state) = member_state(member, groups);
    let table = tables.nodes.iter().find(|it| it.node == member.name).map(|it| {
        let percent = it.occupancy_percent;
        format!(
            "<p>{} sessions, {percent:.1}&nbsp;%&nbsp;full</p><progress max=\"100\" value=\"{percent:.1}\"></progress>",
            it.used
        )
    });
    format!(
        "<article class=\"{}\"><b>{}</b> <strong>{state}</strong><p class=\"muted\">{}{}</p>{}</article>\n",
        health.class(),
        escaped(member.name),
        member.version.map_or("version unknown".to_owned(), escaped),
        if member.leads { ", Raft leader" } else { "" },
        table.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::GroupNode;

    fn node(name: &str) -> Member<'_> {
        Member {
            name,
            version: None,
            is_connected: true,
            is_alive: Some(true),
            is_witness: false,
            leads: false,
        }
    }

    fn pair(id: u8, active: &str, standby: &str) -> GroupShow {
        let entry = |node: &str, role: GroupRole| GroupNode {
            node: node.to_owned(),
            priority: 100,
            role,
            in_sync: true,
            problems: Vec::new(),
            lacks: Vec::new(),
        };
        let nodes = vec![entry(active, GroupRole::Holder), entry(standby, GroupRole::Standby)];
        GroupShow { id, holder: Some(active.to_owned()), nodes, ..GroupShow::default() }
    }

    #[test]
    fn active_and_standby_are_named() {
        let groups = [pair(1, "fw-1", "fw-2"), pair(2, "fw-2", "fw-1")];
        assert!(group(&groups[0]).contains("<p>Active: <b>fw-1</b></p><p>Standby: fw-2</p>"));
        assert_eq!(member_state(&node("fw-1"), &groups[..1]).1, "active");
        assert_eq!(member_state(&node("fw-1"), &groups).1, "active for group 1; standby for group 2");
    }

    #[test]
    fn standby_colour_shows_health() {
        let mut groups = [pair(1, "fw-1", "fw-2")];
        let html = member(&node("fw-2"), &groups, &ClusterOccupancy::default());
        assert!(
            html.starts_with("<article class=\"healthy\"><b>fw-2</b> <strong>standby</strong>"),
            "{html}"
        );
        groups[0].nodes[1].in_sync = false;
        assert_eq!(
            member_state(&node("fw-2"), &groups),
            (Health::Impaired, "standby; not in sync".to_owned())
        );
        groups[0].nodes[1].problems.push("port outside has no carrier".to_owned());
        assert_eq!(member_state(&node("fw-2"), &groups), (Health::Impaired, "standby; not ready".to_owned()));
    }

    #[test]
    fn dead_node_is_down_while_still_connected() {
        let mut groups = [pair(1, "fw-1", "fw-2")];
        groups[0].nodes[1].role = GroupRole::Unheard;
        let down = (Health::Down, "unreachable".to_owned());
        for is_alive in [Some(false), None] {
            assert_eq!(member_state(&Member { is_alive, ..node("fw-2") }, &groups), down);
        }
        assert_eq!(member_state(&Member { is_alive: Some(false), ..node("fw-2") }, &[]), down);
    }
}
