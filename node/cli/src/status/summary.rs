//! The text of `tidegate status`: health, roles and problems first, then the state of each subsystem.

use crate::output::{format_bytes, format_duration};
use tidegate_api::{ClusterStatus, FastPathUsage, GroupSummary, GuardStatus, MemberRole, Status};

type LabelledLine = (String, String);

/// Returns the lines to print. `is_wide` adds the details that are rarely needed.
pub(super) fn status_lines(status: &Status, is_wide: bool) -> Vec<LabelledLine> {
    let mut lines = health_lines(status);
    if is_wide {
        let cluster = status.cluster.iter().flat_map(crate::cluster_status::status_fields);
        let replication = status.sync.iter().flat_map(crate::sync::status_fields);
        lines.extend(cluster.chain(replication).map(|(label, value)| labelled_line(label, value)));
    } else {
        lines.extend(status.cluster.iter().flat_map(|cluster| cluster_lines(cluster, status)));
        lines.extend(
            status.sync.iter().map(|s| labelled_line("replication", crate::sync::describe_replication(s))),
        );
    }
    if status.role == MemberRole::Node {
        lines.extend(dataplane_lines(status, is_wide));
    }
    lines.push(labelled_line("version", &status.version));
    lines.push(labelled_line(
        "up",
        format!("{} (pid {})", format_duration(Some(status.uptime_s)), status.pid),
    ));
    lines
}

fn labelled_line(label: &str, value: impl Into<String>) -> LabelledLine {
    (label.to_owned(), value.into())
}

fn health_lines(status: &Status) -> Vec<LabelledLine> {
    let role = if status.role == MemberRole::Node { String::new() } else { format!(", {}", status.role) };
    let mut lines = vec![
        labelled_line("state", if status.degraded_reasons.is_empty() { "ok" } else { "degraded" }),
        labelled_line("node", format!("{} (id {}{role})", status.node, status.node_id)),
    ];
    lines.extend(
        status
            .groups
            .iter()
            .map(|group| (format!("group {}", group.id), describe_roles(group, &status.node))),
    );
    match &status.redundancy {
        Some(failover) if failover.is_redundant => {
            lines.push(labelled_line("redundant", "yes, survives the loss of any one node"))
        }
        Some(failover) => {
            lines.push(labelled_line("redundant", "NO"));
            lines.extend(failover.problems.iter().map(|problem| labelled_line("  reason", problem)));
        }
        None if status.cluster.is_none() => {
            lines.push(labelled_line("redundant", format!("no (node {} is not in a cluster)", status.node)))
        }
        None => {}
    }
    lines.extend(
        status
            .uplinks
            .iter()
            .map(|it| labelled_line("uplink", format!("{} ({}): {}", it.name, it.family, it.summary()))),
    );
    lines.extend(status.degraded_reasons.iter().map(|problem| labelled_line("degraded", problem)));
    lines.extend(status.notes.iter().map(|note| labelled_line("note", note)));
    lines
}

fn describe_roles(group: &GroupSummary, this_node: &str) -> String {
    let name = |node: &str| if node == this_node { format!("{node} (this node)") } else { node.to_owned() };
    let active = group
        .active_node
        .as_deref()
        .map_or("NO ACTIVE NODE".to_owned(), |n| format!("active on {}", name(n)));
    let standby =
        group.standby_node.as_deref().map_or("no standby".to_owned(), |n| format!("standby {}", name(n)));
    let sharing = if group.sharing.is_empty() { "" } else { ", sharing hosts with " };
    format!("{active}, {standby}{sharing}{}", group.sharing.join(", "))
}

fn cluster_lines(cluster: &ClusterStatus, status: &Status) -> Vec<LabelledLine> {
    // The connection to a dead node takes seconds to time out.
    let is_dead =
        |name: &str| status.sync.iter().flat_map(|it| &it.peers).any(|it| it.node == name && !it.alive);
    let connected =
        cluster.members.iter().filter(|member| member.connected && !is_dead(&member.node)).count();
    let quorum = match (&cluster.leader, cluster.has_quorum) {
        (Some(leader), true) => format!("yes (Raft leader: {leader})"),
        (None, true) => "yes".to_owned(),
        (_, false) => "NO (the policy and the membership cannot be changed)".to_owned(),
    };
    let mut lines = vec![
        labelled_line(
            "cluster",
            format!("{}, {connected} of {} members connected", cluster.cluster, cluster.members.len()),
        ),
        labelled_line("quorum", quorum),
    ];
    if let Some(pending) = &cluster.policy.pending {
        let (revision, remaining) = (pending.revision, format_duration(Some(pending.confirm_remaining_s)));
        let text = format!(
            "revision {revision} will be rolled back in {remaining} unless you run `tidegate policy confirm`"
        );
        lines.push(labelled_line("unconfirmed", text));
    }
    if let Some(revision) = cluster.policy.locally_rolled_back_revision {
        lines.push(labelled_line("rolled back", format!("revision {revision} was not confirmed in time")));
    }
    lines
}

fn dataplane_lines(status: &Status, is_wide: bool) -> Vec<LabelledLine> {
    let table = &status.table;
    let ageing = if status.ageing.aggressive { "AGGRESSIVE" } else { "normal" };
    let displaced = match status.ageing.idle_sessions_displaced {
        0 => String::new(),
        count => format!(", {count} displaced while idle"),
    };
    let mut lines = vec![
        labelled_line(
            "policy",
            status.policy_revision.map_or("none loaded".to_owned(), |r| format!("revision {r}")),
        ),
        labelled_line("ports", describe_ports(status)),
        labelled_line(
            "sessions",
            format!(
                "{} of {} ({:.1} %), {ageing} ageing{displaced}",
                table.in_use, table.capacity, table.occupancy_percent
            ),
        ),
        labelled_line("fast path", describe_fastpath(&status.fastpath)),
    ];
    if !is_wide {
        return lines;
    }
    let (fragments, routes) = (&status.fragments, &status.routes);
    lines.extend(
        status
            .fastpath
            .excluded_ports
            .iter()
            .map(|(port, reason)| labelled_line("  not used", format!("port {port}: {reason}"))),
    );
    let workers: String = format!("{} of {} running", status.workers_alive, status.workers_started);
    lines.push(labelled_line("workers", workers));
    if let Some(bytes) = status.socket_kernel_memory_bytes {
        lines.push(labelled_line("socket memory", format!("about {} in the kernel", format_bytes(bytes))));
    }
    lines.extend([
        labelled_line(
            "fragments",
            format!(
                "{} of {} reassembly slots in use; {} datagrams dropped for lack of a slot since startup",
                fragments.in_use, fragments.capacity, fragments.evicted
            ),
        ),
        labelled_line("fail-closed", describe_fail_closed_guards(&status.guards)),
        labelled_line("sysctls corrected", status.guards.settings_repaired.to_string()),
        labelled_line(
            "routes",
            format!(
                "{} routes, {} neighbours (generation {})",
                routes.routes, routes.neighbours, routes.generation
            ),
        ),
        labelled_line("route resyncs", routes.resyncs.to_string()),
    ]);
    lines
}

fn describe_ports(status: &Status) -> String {
    let count: String = format!("{} of {} up", status.ports_up, status.ports_configured);
    match status.fastpath.tc_ports.as_slice() {
        [] => count,
        names => format!("{count} (TC mode: {})", names.join(", ")),
    }
}

fn describe_fastpath(fastpath: &FastPathUsage) -> String {
    match fastpath.ports.is_empty() {
        true => "not in use; `tidegate port list -o wide` gives the reason".to_owned(),
        false => format!(
            "{} offloaded (interfaces: {})",
            tidegate_api::format_count(fastpath.sessions, "session"),
            fastpath.ports.join(", ")
        ),
    }
}

fn describe_fail_closed_guards(guards: &GuardStatus) -> String {
    let forwarding =
        if guards.kernel_forwarding_off { "kernel forwarding off" } else { "KERNEL FORWARDING IS ON" };
    let program = if guards.xdp_program_attached { "XDP program attached" } else { "XDP PROGRAM MISSING" };
    format!("{forwarding}, {program}")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tidegate_api::RedundancyStatus;

    pub(in crate::status) fn standby_status() -> Status {
        Status {
            version: "0.11.0".into(),
            node: "fw-2".into(),
            node_id: 2,
            role: MemberRole::Node,
            pid: 7,
            uptime_s: 1.0,
            policy_revision: Some(3),
            policy_sha256: None,
            cluster: None,
            sync: None,
            redundancy: Some(RedundancyStatus { is_redundant: true, problems: vec![] }),
            groups: vec![GroupSummary {
                sharing: Vec::new(),
                id: 1,
                active_node: Some("fw-1".into()),
                standby_node: Some("fw-2".into()),
            }],
            ports_up: 2,
            ports_configured: 2,
            workers_alive: 1,
            workers_started: 1,
            socket_kernel_memory_bytes: None,
            table: Default::default(),
            ageing: Default::default(),
            limit_episodes: vec![],
            uplinks: vec![],
            config_file: None,
            fragments: Default::default(),
            fastpath: Default::default(),
            guards: Default::default(),
            routes: Default::default(),
            degraded_reasons: vec![],
            notes: vec![],
            conditions: vec![],
        }
    }

    fn printed_lines(status: &Status, is_wide: bool) -> Vec<String> {
        status_lines(status, is_wide).iter().map(|(label, value)| format!("{label}: {value}")).collect()
    }

    #[test]
    fn health_and_roles_come_first() {
        let expected = [
            "state: ok",
            "node: fw-2 (id 2)",
            "group 1: active on fw-1, standby fw-2 (this node)",
            "redundant: yes, survives the loss of any one node",
        ];
        assert_eq!(printed_lines(&standby_status(), false)[..4], expected);
    }

    #[test]
    fn each_problem_has_its_own_line() {
        let status = Status {
            groups: vec![GroupSummary { sharing: Vec::new(), id: 1, active_node: None, standby_node: None }],
            redundancy: Some(RedundancyStatus {
                is_redundant: false,
                problems: vec!["a".into(), "b".into()],
            }),
            degraded_reasons: vec!["c".into(), "d".into()],
            ..standby_status()
        };
        let expected = [
            "state: degraded",
            "node: fw-2 (id 2)",
            "group 1: NO ACTIVE NODE, no standby",
            "redundant: NO",
            "  reason: a",
            "  reason: b",
            "degraded: c",
            "degraded: d",
        ];
        assert_eq!(printed_lines(&status, false)[..8], expected);
    }

    #[test]
    fn wide_output_shows_socket_memory() {
        let status = Status { socket_kernel_memory_bytes: Some(20 << 20), ..standby_status() };
        let line = "socket memory: about 20.0 MiB in the kernel".to_owned();
        assert!(printed_lines(&status, true).contains(&line));
        assert!(!printed_lines(&status, false).contains(&line));
    }

    #[test]
    fn details_need_wide_output() {
        let has_generation = |is_wide| {
            printed_lines(&standby_status(), is_wide).iter().any(|line| line.contains("generation"))
        };
        assert_eq!((has_generation(false), has_generation(true)), (false, true));
    }
}
