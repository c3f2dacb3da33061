//! The text of `tidegate status`: health, roles and problems first, then the state of each subsystem.

use crate::output::duration;
use tidegate_api::{ClusterStatus, ExpressUse, GroupSummary, MemberRole, Status, Walls};

/// A label and its value.
type Line = (String, String);

/// Returns the lines to print. `is_wide` adds the details that are rarely needed.
pub(super) fn lines(status: &Status, is_wide: bool) -> Vec<Line> {
    let mut lines = health(status);
    if is_wide {
        let cluster = status.cluster.iter().flat_map(crate::cluster::facts);
        let replication = status.sync.iter().flat_map(crate::sync::facts);
        lines.extend(cluster.chain(replication).map(|(label, value)| line(label, value)));
    } else {
        lines.extend(status.cluster.iter().flat_map(cluster));
        lines.extend(
            status
                .sync
                .iter()
                .map(|s| line("replication", if s.in_sync { "in sync" } else { "not in sync" })),
        );
    }
    if status.role == MemberRole::Node {
        lines.extend(dataplane(status, is_wide));
    }
    lines.push(line("version", &status.version));
    lines.push(line("up", format!("{} (pid {})", duration(Some(status.uptime_s)), status.pid)));
    lines
}

fn line(label: &str, value: impl Into<String>) -> Line {
    (label.to_owned(), value.into())
}

fn health(status: &Status) -> Vec<Line> {
    let role = if status.role == MemberRole::Node { String::new() } else { format!(", {}", status.role) };
    let mut lines = vec![
        line("state", if status.degraded.is_empty() { "ok" } else { "degraded" }),
        line("node", format!("{} (id {}{role})", status.node, status.node_id)),
    ];
    lines.extend(
        status.groups.iter().map(|group| (format!("group {}", group.id), roles(group, &status.node))),
    );
    match &status.failover {
        Some(failover) if failover.ok => {
            lines.push(line("redundant", "yes, survives the loss of any one node"))
        }
        Some(failover) => {
            lines.push(line("redundant", "NO"));
            lines.extend(failover.problems.iter().map(|problem| line("  reason", problem)));
        }
        None if status.cluster.is_none() => {
            lines.push(line("redundant", format!("no (node {} is not in a cluster)", status.node)))
        }
        None => {}
    }
    lines.extend(status.degraded.iter().map(|problem| line("degraded", problem)));
    lines.extend(status.notes.iter().map(|note| line("note", note)));
    lines
}

fn roles(group: &GroupSummary, this_node: &str) -> String {
    let name = |node: &str| if node == this_node { format!("{node} (this node)") } else { node.to_owned() };
    let active =
        group.active.as_deref().map_or("NO ACTIVE NODE".to_owned(), |n| format!("active on {}", name(n)));
    let standby =
        group.standby.as_deref().map_or("no standby".to_owned(), |n| format!("standby {}", name(n)));
    format!("{active}, {standby}")
}

fn cluster(cluster: &ClusterStatus) -> Vec<Line> {
    let connected = cluster.members.iter().filter(|member| member.connected).count();
    let quorum = match (&cluster.leader, cluster.quorum) {
        (Some(leader), true) => format!("yes (Raft leader: {leader})"),
        (None, true) => "yes".to_owned(),
        (_, false) => "NO (the policy and the membership cannot be changed)".to_owned(),
    };
    let mut lines = vec![
        line(
            "cluster",
            format!("{}, {connected} of {} members connected", cluster.cluster, cluster.members.len()),
        ),
        line("quorum", quorum),
    ];
    if let Some(pending) = &cluster.policy.pending {
        let (revision, left) = (pending.revision, duration(Some(pending.remaining_s)));
        let text = format!(
            "revision {revision} will be rolled back in {left} unless you run `tidegate policy confirm`"
        );
        lines.push(line("unconfirmed", text));
    }
    if let Some(revision) = cluster.policy.fell_back_from {
        lines.push(line("rolled back", format!("revision {revision} was not confirmed in time")));
    }
    lines
}

fn dataplane(status: &Status, is_wide: bool) -> Vec<Line> {
    let table = &status.table;
    let ageing = if status.ageing.aggressive { "AGGRESSIVE" } else { "normal" };
    let mut lines = vec![
        line("policy", status.policy_revision.map_or("none loaded".to_owned(), |r| format!("revision {r}"))),
        line("ports", format!("{} of {} up", status.ports_up, status.ports_configured)),
        line(
            "sessions",
            format!(
                "{} of {} ({:.1} %), {ageing} ageing",
                table.in_use, table.capacity, table.occupancy_percent
            ),
        ),
        line("fast path", fast_path(&status.express)),
    ];
    if !is_wide {
        return lines;
    }
    let (fragments, routes) = (&status.fragments, &status.routes);
    lines.extend(
        status.express.without.iter().map(|(port, why)| line("  not used", format!("port {port}: {why}"))),
    );
    lines.extend([
        line("workers", format!("{} of {} running", status.workers_alive, status.workers_started)),
        line(
            "fragments",
            format!(
                "{} of {} reassembly slots in use; {} datagrams dropped for lack of a slot since startup",
                fragments.in_use, fragments.capacity, fragments.evicted
            ),
        ),
        line("fail-closed", fail_closed(&status.walls)),
        line("sysctls corrected", status.walls.settings_repaired.to_string()),
        line(
            "routes",
            format!(
                "{} routes, {} neighbours (generation {})",
                routes.routes, routes.neighbours, routes.generation
            ),
        ),
        line("route resyncs", routes.resyncs.to_string()),
    ]);
    lines
}

fn fast_path(express: &ExpressUse) -> String {
    match express.ports.is_empty() {
        true => "not in use".to_owned(),
        false => format!(
            "{} offloaded to XDP (interfaces: {})",
            tidegate_api::counted(express.sessions, "session"),
            express.ports.join(", ")
        ),
    }
}

fn fail_closed(walls: &Walls) -> String {
    let forwarding =
        if walls.kernel_forwarding_off { "kernel forwarding off" } else { "KERNEL FORWARDING IS ON" };
    let program = if walls.xdp_program_attached { "XDP program attached" } else { "XDP PROGRAM MISSING" };
    format!("{forwarding}, {program}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::Failover;

    fn standby() -> Status {
        Status {
            version: "0.5.0".into(),
            node: "fw-2".into(),
            node_id: 2,
            role: MemberRole::Node,
            pid: 7,
            uptime_s: 1.0,
            policy_revision: Some(3),
            policy_sha256: None,
            cluster: None,
            sync: None,
            failover: Some(Failover { ok: true, problems: vec![] }),
            groups: vec![GroupSummary { id: 1, active: Some("fw-1".into()), standby: Some("fw-2".into()) }],
            ports_up: 2,
            ports_configured: 2,
            workers_alive: 1,
            workers_started: 1,
            table: Default::default(),
            ageing: Default::default(),
            fragments: Default::default(),
            express: Default::default(),
            walls: Default::default(),
            routes: Default::default(),
            degraded: vec![],
            notes: vec![],
        }
    }

    fn printed(status: &Status, is_wide: bool) -> Vec<String> {
        lines(status, is_wide).iter().map(|(label, value)| format!("{label}: {value}")).collect()
    }

    #[test]
    fn health_and_roles_come_first() {
        let expected = [
            "state: ok",
            "node: fw-2 (id 2)",
            "group 1: active on fw-1, standby fw-2 (this node)",
            "redundant: yes, survives the loss of any one node",
        ];
        assert_eq!(printed(&standby(), false)[..4], expected);
    }

    #[test]
    fn each_problem_has_its_own_line() {
        let status = Status {
            groups: vec![GroupSummary { id: 1, active: None, standby: None }],
            failover: Some(Failover { ok: false, problems: vec!["a".into(), "b".into()] }),
            degraded: vec!["c".into(), "d".into()],
            ..standby()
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
        assert_eq!(printed(&status, false)[..8], expected);
    }

    #[test]
    fn details_need_wide_output() {
        let has_generation =
            |is_wide| printed(&standby(), is_wide).iter().any(|line| line.contains("generation"));
        assert_eq!((has_generation(false), has_generation(true)), (false, true));
    }
}
