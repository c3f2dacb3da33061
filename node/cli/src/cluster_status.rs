//! The `cluster status` and `cluster members` commands.

use super::OutputFormat;
use super::output::{format_duration, or_dash, print, print_fields, print_json, print_table};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{ClusterStatus, MemberList, MemberRole, MemberStatus, MembershipStatus};

/// Warns on stderr that the output may be stale if `is_current` is false, which means that there is no quorum.
pub(super) fn warn_if_output_stale(is_current: bool) {
    if !is_current {
        eprintln!(
            "tidegate: the cluster has no quorum, so this output may be out of date. It shows the last \
             cluster state that the local node received (see `tidegate cluster status`)"
        );
    }
}

/// Returns the labelled cluster lines of `status -o wide` and `cluster status`.
pub(super) fn status_fields(status: &ClusterStatus) -> Vec<(&'static str, String)> {
    let policy_status = &status.policy;
    let leader = status.leader.as_deref().unwrap_or("none");
    let describe_revision = |r: Option<u32>| r.map_or("none".to_owned(), |r| format!("revision {r}"));
    let mut policy = format!("{} committed", describe_revision(policy_status.agreed_revision));
    if status.role == MemberRole::Node {
        policy.push_str(&format!(
            ", {} enforced on this node",
            describe_revision(policy_status.enforced_revision)
        ));
    }
    if let Some(from) = policy_status.locally_rolled_back_revision {
        policy.push_str(&format!(" (revision {from} was not confirmed in time)"));
    }
    let connected = status.members.iter().filter(|m| m.connected).count();
    let mut fields = vec![
        ("cluster", format!("{} (generation {})", status.cluster, status.recovery_generation)),
        (
            "member",
            format!(
                "{} ({}, ID {}){}",
                status.node,
                status.role,
                status.node_id,
                abnormal_membership_suffix(&status.membership)
            ),
        ),
        (
            "Raft leader",
            format!("{leader} (term {}; this member's Raft role: {})", status.raft_term, status.raft_role),
        ),
        (
            "quorum",
            if status.has_quorum { "yes" } else { "NO (the policy and the membership cannot be changed)" }
                .to_owned(),
        ),
        ("members", format!("{connected} of {} connected", status.members.len())),
        ("cluster policy", policy),
    ];
    if let Some(pending) = &policy_status.pending {
        let fallback = pending.fallback_revision.map_or("no policy".to_owned(), |r| format!("revision {r}"));
        fields.push((
            "unconfirmed",
            format!(
                "revision {} is awaiting confirmation; run `tidegate policy confirm` within {}, or the \
                 cluster rolls back to {fallback}",
                pending.revision,
                format_duration(Some(pending.confirm_remaining_s))
            ),
        ));
    }
    fields.push(("cluster format", describe_cluster_format_version(status)));
    fields.push((
        "certificate",
        format!(
            "expires {} ({})",
            status.certificate_expires_at,
            describe_expiry(status.certificate_remaining_s)
        ),
    ));
    fields
}

/// Returns the text that follows a member's name. Only an abnormal membership state is shown.
fn abnormal_membership_suffix(membership: &MembershipStatus) -> String {
    match membership {
        MembershipStatus::Member => String::new(),
        abnormal => format!(", {}", abnormal.as_str().replace('_', " ")),
    }
}

/// Describes the cluster format version, and names the members that block an upgrade to a newer one.
fn describe_cluster_format_version(status: &ClusterStatus) -> String {
    let newest = status
        .members
        .iter()
        .filter_map(|m| m.max_data_format_version)
        .max()
        .unwrap_or(status.data_format_version);
    let older =
        status.members.iter().filter(|m| m.max_data_format_version.is_none_or(|format| format < newest));
    let older: Vec<_> = older.map(|m| m.node.as_str()).collect();
    match newest > status.data_format_version && !older.is_empty() {
        true => format!(
            "version {}; the cluster will switch to version {newest} once you have upgraded {}",
            status.data_format_version,
            older.join(", ")
        ),
        false => status.data_format_version.to_string(),
    }
}

fn describe_expiry(remaining_s: i64) -> String {
    if remaining_s < 0 {
        "EXPIRED".to_owned()
    } else {
        format!("in {}", format_duration(Some(remaining_s as f64)))
    }
}

pub(super) async fn run_status(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let status: ClusterStatus = client.get(request::Cluster).await?;
    let is_healthy = status.membership_note.is_none()
        && status.change_refusal_reason.is_none()
        && status.policy.error.is_none();
    let exit = if is_healthy { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&status)?;
        return Ok(exit);
    }
    let mut fields = status_fields(&status);
    fields.extend(status.membership_note.iter().map(|note| ("degraded", note.clone())));
    fields.extend(status.change_refusal_reason.iter().map(|reason| ("degraded", reason.clone())));
    fields.extend(status.policy.error.iter().map(|reason| ("degraded", reason.clone())));
    print_fields(&fields)?;
    print("\n")?;
    print_members(output, &status.members)?;
    Ok(exit)
}

pub(super) async fn run_members(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let list: MemberList = client.get(request::ClusterMembers).await?;
    if output == OutputFormat::Json {
        print_json(&list)?;
    } else {
        print_members(output, &list.members)?;
        if output == OutputFormat::Wide && !list.removed.is_empty() {
            let removed: Vec<_> =
                list.removed.iter().map(|r| format!("{} ({})", r.node, r.node_id)).collect();
            print(&format!("removed: {}\n", removed.join(", ")))?;
        }
    }
    warn_if_output_stale(list.is_up_to_date);
    Ok(Exit::Ok)
}

fn print_members(output: OutputFormat, members: &[MemberStatus]) -> Result<(), CommandFailure> {
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["ID", "NODE", "ROLE", "RAFT", "STATE", "POLICY", "VERSION", "ADDRESS"];
    if wide {
        header.extend(["RTT", "FORMAT", "CERT EXPIRES", "JOINED", "POLICY SHA-256", "ALL ADDRESSES"]);
    }
    let rows = members.iter().map(|m| {
        let raft = match (m.is_leader, m.is_voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let state = match (m.is_this_node, m.connected, &m.disconnected_reason) {
            (true, ..) => "this node".to_owned(),
            (_, true, _) if m.raft_fault.is_some() => "connected, but OUT OF RAFT".to_owned(),
            (_, true, None) => "connected".to_owned(),
            (_, true, Some(reason)) => format!("connected: {reason}"),
            (_, false, reason) => format!("UNREACHABLE: {}", reason.as_deref().unwrap_or("no connection")),
        };
        let policy = m.enforced_revision.map(|r| format!("revision {r}"));
        let mut row = vec![
            m.node_id.to_string(),
            m.node.clone(),
            m.role.to_string(),
            raft.to_owned(),
            state,
            or_dash(policy),
            or_dash(m.version.as_deref()),
            m.connected_address
                .clone()
                .or_else(|| m.advertised_addresses.first().cloned())
                .unwrap_or_default(),
        ];
        if wide {
            row.extend([
                or_dash(m.rtt_ms.map(|ms| format!("{ms:.1} ms"))),
                or_dash(m.max_data_format_version),
                or_dash(m.certificate_expires_at.as_deref()),
                m.joined_at.clone(),
                or_dash(m.enforced_sha256.as_deref()),
                m.advertised_addresses.join(" "),
            ]);
        }
        row
    });
    print_table(&header, rows)?;
    if members.iter().any(|member| member.is_leader) {
        eprintln!(
            "The Raft leader only coordinates policy and membership changes. To see which nodes are active, \
             run `tidegate group list`."
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abnormal_membership_is_shown() {
        assert_eq!(abnormal_membership_suffix(&MembershipStatus::Member), "");
        assert_eq!(abnormal_membership_suffix(&MembershipStatus::StoreFailed), ", store failed");
    }
}
