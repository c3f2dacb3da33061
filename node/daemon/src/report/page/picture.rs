//! Who holds which address: groups on the left, members on the right, and lines between them.
//!
//! The boxes of each side are equally high, so the lines find them whatever the browser makes of the text.

use super::chart::colour;
use super::curves::NodeLoad;
use std::fmt::Write;
use tidegate_api::markup::escaped;
use tidegate_api::{ClusterOccupancy, GroupRole, GroupShow, MemberRole, Status};

/// Addresses that a group's box lists.
const ADDRESSES: usize = 6;
/// With more pairs of a group and a node than these, only holders have lines.
const PAIRS_MAX: usize = 24;

/// One box on the right.
struct Member<'a> {
    name: &'a str,
    version: Option<&'a str>,
    is_there: bool,
    is_witness: bool,
    leads: bool,
}

pub(super) fn picture(
    status: &Status,
    groups: &[GroupShow],
    tables: &ClusterOccupancy,
    nodes: &[NodeLoad],
) -> String {
    let members = members(status);
    let colour_of = |name: &str| nodes.iter().position(|it| it.name == name).map_or(String::new(), colour);
    let boxes = members.iter().map(|it| member(it, &colour_of(it.name), groups, tables));
    let boxes = format!("<div class=\"side\">\n{}</div>", boxes.collect::<String>());
    if groups.is_empty() {
        return format!("<h2>Nodes</h2>\n{boxes}\n");
    }
    let mut lines = String::new();
    let middle = |at: usize, of: usize| (2 * at + 1) * 500 / of;
    for (at, group) in groups.iter().enumerate() {
        for (place, member) in members.iter().enumerate() {
            let class = match role(group, member.name) {
                Some(GroupRole::Holder) => format!("holds {}", colour_of(member.name)),
                Some(GroupRole::Standby) if groups.len() * members.len() <= PAIRS_MAX => "standby".to_owned(),
                _ => continue,
            };
            let (from, to) = (middle(at, groups.len()), middle(place, members.len()));
            let _ = write!(lines, "<path class=\"{class}\" d=\"M0 {from}C60 {from} 40 {to} 100 {to}\"/>");
        }
    }
    let groups = groups.iter().map(|it| group(it, &it.holder.as_deref().map_or(String::new(), colour_of)));
    format!(
        "<h2>Addresses and nodes</h2>\n<div class=\"picture\"><div class=\"side\">\n{}</div>\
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
            is_there: true,
            is_witness,
            leads: false,
        }];
    };
    let members = cluster.members.iter().map(|it| Member {
        name: &it.node,
        version: it.version.as_deref(),
        is_there: it.connected,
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

fn group(group: &GroupShow, colour: &str) -> String {
    let (class, holder) = match &group.holder {
        Some(holder) => (colour, format!("at {}", escaped(holder))),
        None => ("lost", "<span class=\"no\">nobody answers</span>".to_owned()),
    };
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
    format!("<article class=\"{class}\"><b>Group {}</b> {holder}<ul>{addresses}</ul></article>\n", group.id)
}

fn member(member: &Member<'_>, colour: &str, groups: &[GroupShow], tables: &ClusterOccupancy) -> String {
    let is = |wanted: GroupRole| groups.iter().any(|group| role(group, member.name) == Some(&wanted));
    let does = match member {
        Member { is_there: false, .. } => "<span class=\"no\">not connected</span>",
        Member { is_witness: true, .. } => "only votes",
        _ if is(GroupRole::Holder) => "active",
        _ if is(GroupRole::Standby) => "standby",
        _ if is(GroupRole::Unfit) => "<span class=\"no\">takes no group</span>",
        _ if is(GroupRole::Unheard) => "<span class=\"no\">not heard</span>",
        _ => "",
    };
    let table = tables.nodes.iter().find(|it| it.node == member.name).map(|it| {
        let percent = it.occupancy_percent;
        format!(
            "<p>{} sessions, {percent:.1}&nbsp;%&nbsp;full</p><progress max=\"100\" value=\"{percent:.1}\"></progress>",
            it.used
        )
    });
    format!(
        "<article class=\"{}\"><b>{}</b> {does}<p class=\"muted\">{}{}</p>{}</article>\n",
        if member.is_there { colour } else { "lost" },
        escaped(member.name),
        member.version.map_or("release not known".to_owned(), escaped),
        if member.leads { ", leader" } else { "" },
        table.unwrap_or_default()
    )
}
