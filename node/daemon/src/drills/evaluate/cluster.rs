//! Checks the state of the cluster and its sessions after a drill.

use super::{DrillMeasurements, RECOVERY_TIMEOUT_S, format_error_as_check_result, new_drill_check};
use crate::drills::cluster_state::ClusterSnapshot;
use crate::drills::flood;
use crate::drills::plan::{DrillExpectations, TakeoverExpectation};
use std::collections::BTreeMap;
use tidegate_api::{DrillCheck, DrillSessions, DrillVerdict, EventInfo, EventKind, format_count};
use tidegate_sync::groups::ClaimReason;

pub(super) fn check_recovery(measurements: &DrillMeasurements) -> DrillCheck {
    let expected = format!("a healthy cluster within {RECOVERY_TIMEOUT_S} s");
    match measurements.recovery_ms {
        Some(ms) => new_drill_check(
            "cluster whole",
            ms <= RECOVERY_TIMEOUT_S * 1_000,
            expected,
            format!("a healthy cluster after {:.1} s", ms as f64 / 1e3),
        ),
        None => {
            let mut found: Vec<String> = vec!["no recovery".to_owned()];
            found.extend(measurements.snapshot_after.health_problems());
            new_drill_check("cluster whole", false, expected, found.join("; "))
        }
    }
}

/// Checks that every forwarding node that answered enforces the expected policy revision or a later one. The
/// expected revision is the one that the drill applied, or else the newest that was active before the drill.
pub(super) fn check_policy_enforced(measurements: &DrillMeasurements) -> DrillCheck {
    let newest_policy = |snapshot: &ClusterSnapshot| {
        let active_policy = |node: &tidegate_api::DrillNodeState| {
            Some((node.status.policy_revision?, node.status.policy_sha256.clone()?))
        };
        snapshot.forwarding_nodes().filter_map(active_policy).max()
    };
    let Some((revision, sha256)) = measurements
        .applied_policy_revision_and_hash
        .clone()
        .or_else(|| newest_policy(&measurements.snapshot_before))
    else {
        return new_drill_check("policy", true, "no policy", "no policy");
    };
    let has_policy = |node: &&tidegate_api::DrillNodeState| {
        // A later revision may have a different text, so its hash is not compared.
        let active_revision = node.status.policy_revision.unwrap_or(0);
        active_revision > revision
            || active_revision == revision && node.status.policy_sha256.as_ref() == Some(&sha256)
    };
    let outdated_nodes: Vec<&str> = measurements
        .snapshot_after
        .forwarding_nodes()
        .filter(|node| !has_policy(node))
        .map(|node| &*node.status.node)
        .collect();
    let expected: String = format!("revision {revision} active on all nodes");
    let found = match outdated_nodes.is_empty() {
        true => expected.clone(),
        false => format!("a different policy on {}", outdated_nodes.join(", ")),
    };
    new_drill_check("policy", outdated_nodes.is_empty(), expected, found)
}

pub(super) fn check_active_node(
    expectations: &DrillExpectations,
    measurements: &DrillMeasurements,
) -> Option<DrillCheck> {
    let before: &ClusterSnapshot = &measurements.snapshot_before;
    before.active_node()?;
    let takeovers: Vec<&EventInfo> = measurements
        .events
        .iter()
        .filter(|event| event.kind == EventKind::Group && event.event_type == "taken")
        .collect();
    let takeover_by_other = takeovers.iter().find(|event| {
        event.redundancy_group.and_then(|group| before.active_node_of(group)) != Some(&event.node)
    });
    // A preemption that was pending changes which nodes the drill's fault affects.
    let follows_preemption = |event: &&EventInfo| {
        let first = takeovers.iter().find(|it| it.redundancy_group == event.redundancy_group);
        first.is_some_and(|it| it.cause.as_deref() == Some(ClaimReason::Priority.into_str()))
    };
    let is_only_preemption: bool = takeovers.iter().all(follows_preemption);
    let has_no_active_node =
        measurements.snapshot_after.members.iter().all(|node| node.active_groups.is_empty());
    if has_no_active_node {
        return Some(new_drill_check("virtual addresses", false, "an active node", "no active node"));
    }
    let expected = match expectations.takeover {
        TakeoverExpectation::Optional => return None,
        TakeoverExpectation::Required => "a takeover by another node",
        TakeoverExpectation::Forbidden => "no takeover",
    };
    let found = match takeovers.last() {
        None => "no takeover".to_owned(),
        Some(_) if is_only_preemption => "a group returning to its preferred node".to_owned(),
        Some(last) => {
            let event = takeover_by_other.unwrap_or(last);
            let vacancy_text =
                event.took_ms.map_or(String::new(), |ms| format!(" (no node was active for {ms} ms)"));
            format!("a takeover by {}{vacancy_text}", event.node)
        }
    };
    let has_passed = if expectations.takeover == TakeoverExpectation::Required {
        takeover_by_other.is_some()
    } else {
        is_only_preemption
    };
    Some(new_drill_check("virtual addresses", has_passed, expected, found))
}

pub(super) fn check_session_tables(measurements: &DrillMeasurements) -> DrillCheck {
    let table_full_drops = |node: &tidegate_api::DrillNodeState| {
        // A daemon that was restarted in between counts from 0.
        let before = measurements
            .snapshot_before
            .member(&node.status.node)
            .filter(|previous| previous.status.uptime_s <= node.status.uptime_s);
        node.table_full_packets.saturating_sub(before.map_or(0, |previous| previous.table_full_packets))
    };
    let packets: u64 = measurements.snapshot_after.members.iter().map(table_full_drops).sum();
    let drops =
        |count: u64| format!("{} dropped because a session table was full", format_count(count, "packet"));
    new_drill_check("session tables", packets == 0, drops(0), drops(packets))
}

pub(super) fn check_lost_sessions(measurements: &DrillMeasurements) -> DrillCheck {
    let unknown: u64 = measurements
        .sessions
        .lost
        .iter()
        .filter(|lost| lost.cause == UNKNOWN_END_CAUSE)
        .map(|lost| lost.sessions)
        .sum();
    let found = format!("{unknown} of {} lost", measurements.sessions.sampled_before_drill);
    new_drill_check("sessions", unknown == 0, "none lost", found)
}

/// Cause given to a session that disappeared for no known reason.
pub(crate) const UNKNOWN_END_CAUSE: &str = "unknown";

/// Compares the session IDs from before and after a drill, and counts the missing sessions by cause. `end_causes`
/// maps session IDs to their reported end causes.
pub(crate) fn compare_sessions(
    before: &[String],
    after: &std::collections::BTreeSet<String>,
    end_causes: &BTreeMap<String, String>,
) -> DrillSessions {
    let mut lost: BTreeMap<&str, u64> = BTreeMap::new();
    for id in before.iter().filter(|id| !after.contains(*id)) {
        *lost.entry(end_causes.get(id).map_or(UNKNOWN_END_CAUSE, |cause| cause)).or_default() += 1;
    }
    let lost_total: u64 = lost.values().sum();
    let lost = lost
        .into_iter()
        .map(|(cause, sessions)| tidegate_api::LostSessions { cause: cause.to_owned(), sessions });
    DrillSessions {
        sampled_before_drill: before.len() as u64,
        survived: before.len() as u64 - lost_total,
        lost: lost.collect(),
    }
}

pub(super) fn check_session_replicas_match(measurements: &DrillMeasurements) -> Option<DrillCheck> {
    let expected = "the same sessions on all nodes";
    Some(match measurements.sessions_match_across_nodes.as_ref()? {
        Ok(true) => new_drill_check("copies of sessions", true, expected, expected),
        Ok(false) => new_drill_check(
            "copies of sessions",
            false,
            expected,
            "differences; run `tidegate session verify`",
        ),
        Err(message) => DrillCheck {
            verdict: DrillVerdict::Inconclusive,
            ..new_drill_check("copies of sessions", false, expected, format_error_as_check_result(message))
        },
    })
}

pub(super) fn check_ageing(
    expectations: &DrillExpectations,
    measurements: &DrillMeasurements,
) -> Option<DrillCheck> {
    if !expectations.requires_aggressive_ageing {
        let is_start =
            |event: &&EventInfo| event.kind == EventKind::Ageing && event.event_type == "aggressive";
        let starts: usize = measurements.events.iter().filter(is_start).count();
        let found: String = format!("{} of aggressive ageing", format_count(starts as u64, "run"));
        return (starts > 0).then(|| new_drill_check("ageing", false, "normal ageing throughout", found));
    }
    let found: Result<String, String> = match &measurements.flood_result {
        Some(result) => flood::check_flood_aged_out(&measurements.snapshot_before, result),
        None => Err("aggressive ageing unfinished or never started when the drill ended".to_owned()),
    };
    let expected: &str = "aggressive ageing to run once and bring all session tables below the low \
        watermark";
    Some(new_drill_check("ageing", found.is_ok(), expected, found.unwrap_or_else(|message| message)))
}
