//! Draws the redundancy groups on the left and the members on the right, joined by lines that show their
//! roles.
//!
//! The boxes on each side have equal heights, so the lines meet them however the browser lays out the text.

use std::fmt::Write;
use tidegate_api::markup::escape_for_html;
use tidegate_api::{ClusterOccupancy, GroupDetails, GroupRole, MemberRole, Status};

/// Maximum number of addresses listed in a group's box.
const MAX_ADDRESSES_SHOWN: usize = 6;
/// If the number of groups times the number of members exceeds this, lines are drawn only to active nodes.
const MAX_GROUP_TO_MEMBER_LINES: usize = 24;

/// The data for one member's box.
struct MemberBox<'a> {
    name: &'a str,
    version: Option<&'a str>,
    /// Whether this node has a cluster connection to the member. The connection to a dead node stays open
    /// until it times out.
    is_connected: bool,
    /// Whether the member's heartbeats arrive, or `None` if replication does not track the member.
    is_alive: Option<bool>,
    is_witness: bool,
    is_leader: bool,
}

/// The state of a member or redundancy group, which determines the colour of its box.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DiagramBoxHealth {
    Healthy,
    Impaired,
    Down,
}

impl DiagramBoxHealth {
    fn css_class(self) -> &'static str {
        match self {
            DiagramBoxHealth::Healthy => "healthy",
            DiagramBoxHealth::Impaired => "impaired",
            DiagramBoxHealth::Down => "down",
        }
    }
}

pub(super) fn render_diagram(
    status: &Status,
    groups: &[GroupDetails],
    occupancy: &ClusterOccupancy,
) -> String {
    let members = member_boxes(status);
    let boxes = members.iter().map(|it| render_member_box(it, groups, occupancy));
    let boxes = format!("<div class=\"side\">\n{}</div>", boxes.collect::<String>());
    if groups.is_empty() {
        return format!("<h2>Nodes</h2>\n{boxes}\n");
    }
    let mut lines = String::new();
    let centre_y = |index: usize, count: usize| (2 * index + 1) * 500 / count;
    for (group_index, group) in groups.iter().enumerate() {
        for (member_index, member) in members.iter().enumerate() {
            let class = match role_in_group(group, member.name) {
                Some(GroupRole::Active) => "holds",
                Some(GroupRole::Standby) if groups.len() * members.len() <= MAX_GROUP_TO_MEMBER_LINES => {
                    "standby"
                }
                _ => continue,
            };
            let (from, to) = (centre_y(group_index, groups.len()), centre_y(member_index, members.len()));
            let _ = write!(lines, "<path class=\"{class}\" d=\"M0 {from}C60 {from} 40 {to} 100 {to}\"/>");
        }
    }
    let groups = groups.iter().map(render_group_box);
    format!(
        "<h2>Redundancy groups and nodes</h2>\n<div class=\"picture\"><div class=\"side\">\n{}</div>\
         <div class=\"wires\"><svg viewBox=\"0 0 100 1000\" preserveAspectRatio=\"none\" aria-hidden=\"true\">{lines}</svg></div>\
         {boxes}</div>\n",
        groups.collect::<String>()
    )
}

fn member_boxes(status: &Status) -> Vec<MemberBox<'_>> {
    let Some(cluster) = &status.cluster else {
        let is_witness = status.role == MemberRole::Witness;
        return vec![MemberBox {
            name: &status.node,
            version: Some(&status.version),
            is_connected: true,
            is_alive: Some(true),
            is_witness,
            is_leader: false,
        }];
    };
    let is_alive = |name: &str| {
        let peer = status.sync.iter().flat_map(|sync| &sync.peers).find(|peer| peer.node == name);
        if name == status.node { Some(true) } else { peer.map(|peer| peer.alive) }
    };
    let members = cluster.members.iter().map(|it| MemberBox {
        name: &it.node,
        version: it.version.as_deref(),
        is_connected: it.connected,
        is_alive: is_alive(&it.node),
        is_witness: it.role == MemberRole::Witness,
        is_leader: it.is_leader,
    });
    members.collect()
}

fn role_in_group<'a>(group: &'a GroupDetails, node: &str) -> Option<&'a GroupRole> {
    if group.active_node.as_deref() == Some(node) {
        return Some(&GroupRole::Active);
    }
    group.nodes.iter().find(|it| it.node == node).map(|it| &it.role)
}

fn render_group_box(group: &GroupDetails) -> String {
    let (health, active) = match &group.active_node {
        Some(active_node) => {
            (DiagramBoxHealth::Healthy, format!("Active: <b>{}</b>", escape_for_html(active_node)))
        }
        None => (DiagramBoxHealth::Down, "<strong>No active node</strong>".to_owned()),
    };
    let standbys = group.nodes.iter().filter(|it| it.role == GroupRole::Standby);
    let standbys: Vec<String> = standbys
        .map(|it| escape_for_html(&it.node) + if it.sharing { " (sharing hosts)" } else { "" })
        .collect();
    let standbys = if standbys.is_empty() { "none".to_owned() } else { standbys.join(", ") };
    let not_sharing = group.nodes.iter().filter_map(|it| {
        let text: String = format!("{} carries no hosts: {}", it.node, it.not_sharing_reason.as_ref()?);
        Some(format!("<p class=\"muted\">{}</p>", escape_for_html(&text)))
    });
    let not_sharing: String = not_sharing.collect();
    let mut addresses = String::new();
    for port_addresses in group.addresses[..group.addresses.len().min(MAX_ADDRESSES_SHOWN)]
        .chunk_by(|a, b| a.interface == b.interface)
    {
        let codes: String = port_addresses
            .iter()
            .map(|it| format!(" <code>{}</code>", escape_for_html(&it.address)))
            .collect();
        let _ = write!(
            addresses,
            "<li><span class=\"muted\">{}</span>{codes}</li>",
            escape_for_html(&port_addresses[0].interface)
        );
    }
    if let Some(more @ 1..) = group.addresses.len().checked_sub(MAX_ADDRESSES_SHOWN) {
        let _ = write!(addresses, "<li class=\"muted\">and {more} more</li>");
    }
    format!(
        "<article class=\"{}\"><b>Group {}</b><p>{active}</p><p>Standby: {standbys}</p>{not_sharing}\
         <ul>{addresses}</ul></article>\n",
        health.css_class(),
        group.id
    )
}

/// Describes a node's roles, one entry per role, such as "active" or "standby for group 2".
fn describe_group_roles(node: &str, groups: &[GroupDetails]) -> Vec<String> {
    let labels =
        [(GroupRole::Active, "active"), (GroupRole::Standby, "standby"), (GroupRole::Unfit, "ineligible")];
    let describe = |(wanted, label): &(GroupRole, &str)| {
        let matching = groups.iter().filter(|group| role_in_group(group, node) == Some(wanted));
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
fn member_health_and_label(member: &MemberBox<'_>, groups: &[GroupDetails]) -> (DiagramBoxHealth, String) {
    let entries = || groups.iter().flat_map(|group| &group.nodes).filter(|it| it.node == member.name);
    let is_group_state_unknown = entries().any(|it| it.role == GroupRole::Unreachable);
    if !member.is_alive.unwrap_or(member.is_connected && !is_group_state_unknown) {
        return (DiagramBoxHealth::Down, "unreachable".to_owned());
    }
    let problem = if !member.is_connected {
        Some("no cluster connection")
    } else if is_group_state_unknown {
        Some("group state unknown")
    } else if entries().any(|it| !it.problems.is_empty()) {
        Some("not ready")
    } else if entries().any(|it| it.role == GroupRole::Standby && !it.in_sync) {
        Some("not in sync")
    } else {
        None
    };
    let mut parts = if member.is_witness {
        vec!["witness".to_owned()]
    } else {
        describe_group_roles(member.name, groups)
    };
    parts.extend(problem.map(str::to_owned));
    (if problem.is_some() { DiagramBoxHealth::Impaired } else { DiagramBoxHealth::Healthy }, parts.join("; "))
}

fn render_member_box(
    member: &MemberBox<'_>,
    groups: &[GroupDetails],
    occupancy: &ClusterOccupancy,
) -> String {
    let (health, state) = member_health_and_label(member, groups);
    let occupancy_html = occupancy.nodes.iter().find(|it| it.node == member.name).map(|it| {
        let percent = it.occupancy_percent;
        format!(
            "<p>{} sessions, {percent:.1}&nbsp;%&nbsp;full</p><progress max=\"100\" value=\"{percent:.1}\"></progress>",
            it.used_slots
        )
    });
    format!(
        "<article class=\"{}\"><b>{}</b> <strong>{state}</strong><p class=\"muted\">{}{}</p>{}</article>\n",
        health.css_class(),
        escape_for_html(member.name),
        member.version.map_or("version unknown".to_owned(), escape_for_html),
        if member.is_leader { ", Raft leader" } else { "" },
        occupancy_html.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::GroupNode;

    fn healthy_member(name: &str) -> MemberBox<'_> {
        MemberBox {
            name,
            version: None,
            is_connected: true,
            is_alive: Some(true),
            is_witness: false,
            is_leader: false,
        }
    }

    fn two_node_group(id: u8, active: &str, standby: &str) -> GroupDetails {
        let entry = |node: &str, role: GroupRole| GroupNode {
            node: node.to_owned(),
            priority: 100,
            role,
            in_sync: true,
            ..GroupNode::default()
        };
        let nodes = vec![entry(active, GroupRole::Active), entry(standby, GroupRole::Standby)];
        GroupDetails { id, active_node: Some(active.to_owned()), nodes, ..GroupDetails::default() }
    }

    #[test]
    fn active_and_standby_are_named() {
        let groups = [two_node_group(1, "fw-1", "fw-2"), two_node_group(2, "fw-2", "fw-1")];
        assert!(render_group_box(&groups[0]).contains("<p>Active: <b>fw-1</b></p><p>Standby: fw-2</p>"));
        assert_eq!(member_health_and_label(&healthy_member("fw-1"), &groups[..1]).1, "active");
        assert_eq!(
            member_health_and_label(&healthy_member("fw-1"), &groups).1,
            "active for group 1; standby for group 2"
        );
    }

    #[test]
    fn standby_colour_shows_health() {
        let mut groups = [two_node_group(1, "fw-1", "fw-2")];
        let html = render_member_box(&healthy_member("fw-2"), &groups, &ClusterOccupancy::default());
        assert!(
            html.starts_with("<article class=\"healthy\"><b>fw-2</b> <strong>standby</strong>"),
            "{html}"
        );
        groups[0].nodes[1].in_sync = false;
        assert_eq!(
            member_health_and_label(&healthy_member("fw-2"), &groups),
            (DiagramBoxHealth::Impaired, "standby; not in sync".to_owned())
        );
        groups[0].nodes[1].problems.push("port outside has no carrier".to_owned());
        assert_eq!(
            member_health_and_label(&healthy_member("fw-2"), &groups),
            (DiagramBoxHealth::Impaired, "standby; not ready".to_owned())
        );
    }

    #[test]
    fn dead_node_is_down_while_still_connected() {
        let mut groups = [two_node_group(1, "fw-1", "fw-2")];
        groups[0].nodes[1].role = GroupRole::Unreachable;
        let down = (DiagramBoxHealth::Down, "unreachable".to_owned());
        for is_alive in [Some(false), None] {
            assert_eq!(
                member_health_and_label(&MemberBox { is_alive, ..healthy_member("fw-2") }, &groups),
                down
            );
        }
        assert_eq!(
            member_health_and_label(&MemberBox { is_alive: Some(false), ..healthy_member("fw-2") }, &[]),
            down
        );
    }
}
