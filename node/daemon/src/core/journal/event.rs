//! Builds the events that the journal records, each with a text for people and a stable name for scripts. The journal adds
//! the timestamp.
//!
//! The journal identifies nodes by number. `{peer}`, `{from}` and `{to}` in a text are placeholders that are
//! replaced with node names for display. Each `cause` is intended for operators, and names the requester if there is one.

use crate::core::display::to_hex;
use tidegate_api::{AgeingStatus, EventInfo, EventKind, LimitAction, NodeFault, format_count};
use tidegate_sync::replication::coordinator::CoordinatorEvent;

/// Maximum length of a stored cause in characters, because an error may quote an entire policy.
const CAUSE_CHARS_MAX: usize = 300;

/// Builds an event. The cause is joined into one line and truncated, and is omitted if it is empty.
fn new_event(kind: EventKind, event_type: &str, text: impl Into<String>, cause: &str) -> EventInfo {
    let mut line = cause.replace("\n  help:", "; help:").split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(CAUSE_CHARS_MAX) {
        line.truncate(end);
        line.push_str("...");
    }
    let cause = Some(line).filter(|line| !line.is_empty());
    EventInfo { kind, event_type: event_type.to_owned(), text: text.into(), cause, ..EventInfo::default() }
}

fn group_event(group: u8, event_type: &str, text: String, cause: &str) -> EventInfo {
    EventInfo { redundancy_group: Some(group), ..new_event(EventKind::Group, event_type, text, cause) }
}

/// This node, `to`, became active for a group. `from` is the previous active node.
pub(crate) fn group_activated(group: u8, from: Option<u16>, to: u16, cause: &str) -> EventInfo {
    let from_text = if from.is_some_and(|from| from != to) { " from {from}" } else { "" };
    let event = group_event(group, "taken", format!("took over group {group}{from_text}"), cause);
    EventInfo { from_node_id: from, to_node_id: Some(to), ..event }
}

/// This node, `from`, released a group. `to` is the new active node, if it is known.
pub(crate) fn group_released(group: u8, from: u16, to: Option<u16>, cause: &str) -> EventInfo {
    let to_text = if to.is_some_and(|to| from != to) { " to {to}" } else { "" };
    let event = group_event(group, "let_go", format!("released group {group}{to_text}"), cause);
    EventInfo { from_node_id: Some(from), to_node_id: to, ..event }
}

/// An operator requested a switchover, or a failover if `is_forced`, of one group or of all.
pub(crate) fn move_requested(
    group: Option<u8>,
    from: Option<u16>,
    to: u16,
    is_forced: bool,
    cause: &str,
) -> EventInfo {
    let (event_type, operation) = match is_forced {
        true => ("failover_asked", "failover"),
        false => ("switchover_asked", "switchover"),
    };
    let groups_text = group.map_or_else(|| "all groups".to_owned(), |group| format!("group {group}"));
    let event = new_event(
        EventKind::Group,
        event_type,
        format!("{operation} of {groups_text} to {{to}} requested"),
        cause,
    );
    EventInfo { redundancy_group: group, from_node_id: from, to_node_id: Some(to), ..event }
}

pub(crate) fn monitor_failed(group: u8, cause: &str) -> EventInfo {
    group_event(group, "monitor_failed", format!("is not ready for group {group}"), cause)
}

pub(crate) fn monitor_recovered(group: u8) -> EventInfo {
    group_event(group, "monitor_well", format!("is ready for group {group} again"), "")
}

/// The notify command keeps failing, or works again if there is no `failure`.
pub(crate) fn notify_changed(group: u8, is_active: bool, failure: Option<String>) -> EventInfo {
    let role = if is_active { "active" } else { "standby" };
    let (event_type, result) =
        if failure.is_some() { ("notify_failed", "fails") } else { ("notify_recovered", "succeeds") };
    let text = format!("notify command for group {group} {result} for the {role} role");
    group_event(group, event_type, text, &failure.unwrap_or_default())
}

/// The state of an uplink changed, or a default route disappeared or returned.
pub(crate) fn uplink_changed(event_type: &str, text: String, cause: &str) -> EventInfo {
    new_event(EventKind::Uplink, event_type, text, cause)
}

pub(crate) fn node_down(node: u16) -> EventInfo {
    EventInfo { peer_id: Some(node), ..new_event(EventKind::Node, "down", "{peer} is down", "") }
}

pub(super) fn from_coordinator(event: &CoordinatorEvent) -> EventInfo {
    match event {
        CoordinatorEvent::PeerUp { incarnation: peer } => {
            EventInfo { peer_id: Some(peer.node), ..new_event(EventKind::Node, "alive", "{peer} is up", "") }
        }
        CoordinatorEvent::PeerDown { incarnation: peer } => node_down(peer.node),
        CoordinatorEvent::InSync => new_event(EventKind::Node, "in_sync", "is in sync", ""),
        CoordinatorEvent::Partitioned => {
            let cause = "the node was on the minority side of a partition";
            new_event(EventKind::Node, "cut_off", "is no longer in sync", cause)
        }
        CoordinatorEvent::Stalled { duration_ms } => {
            EventInfo { took_ms: Some(*duration_ms), ..new_event(EventKind::Node, "paused", "stalled", "") }
        }
    }
}

pub(super) fn started(cause: &str) -> EventInfo {
    new_event(EventKind::Node, "started", "started", cause)
}

pub(crate) fn stopping(cause: &str) -> EventInfo {
    new_event(EventKind::Node, "ending", "is stopping", cause)
}

/// Aggressive ageing started or stopped. `previous_duration_ms` is the duration of the previous mode.
pub(crate) fn ageing_changed(status: &AgeingStatus, previous_duration_ms: Option<u64>) -> EventInfo {
    let (event_type, text) = match status.aggressive {
        true => ("aggressive", "aggressive ageing started"),
        false => ("normal", "aggressive ageing stopped"),
    };
    EventInfo {
        ageing_epoch: Some(status.epoch),
        took_ms: previous_duration_ms.filter(|_| !status.aggressive),
        // A change that this node decided alone happens at a different time on each node, so it gets no key that
        // merges it with other nodes' events.
        dedup_key: (status.decided_by == "cluster").then(|| format!("ageing {}", status.epoch)),
        ..new_event(EventKind::Ageing, event_type, text, status.cause.as_deref().unwrap_or_default())
    }
}

/// New flows have started to reach a limit.
pub(crate) fn limit_reached(action: LimitAction, text: String, cause: &str) -> EventInfo {
    new_event(EventKind::Limit, action.as_str(), text, cause)
}

/// The membership or a member's details changed in the Raft log entry `log_index`.
pub(super) fn membership_changed(event_type: &str, text: String, cause: &str, log_index: u64) -> EventInfo {
    let dedup_key = Some(membership_dedup_key(event_type, log_index));
    EventInfo { dedup_key, ..new_event(EventKind::Member, event_type, text, cause) }
}

/// Returns the key that identifies a membership change in the journals of all nodes.
pub(super) fn membership_dedup_key(event_type: &str, index: u64) -> String {
    format!("{event_type} {index}")
}

/// The kind of policy change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PolicyChangeKind {
    /// Activated on this node alone, because it started, joined a cluster, or is standalone.
    Local,
    /// Committed by the cluster. Every node records this event.
    Committed,
    /// Like `Committed`, but the revision repeats the text of an earlier one.
    RolledBack,
    /// Reactivated because a newer revision was not confirmed in time.
    ConfirmTimedOut {
        /// The unconfirmed revision.
        unconfirmed_revision: u32,
    },
    /// There is no active policy.
    Withdrawn,
    /// The policy cannot be enforced on this node.
    Refused,
}

pub(super) fn policy_changed(
    kind: PolicyChangeKind,
    revision: Option<u32>,
    sha256: Option<[u8; 32]>,
    cause: &str,
) -> EventInfo {
    let number = revision.unwrap_or_default();
    let (active_text, key) = (format!("policy revision {number} is active"), format!("policy {number}"));
    let (event_type, text, dedup_key) = match kind {
        PolicyChangeKind::Local => ("in_force", active_text, None),
        PolicyChangeKind::Committed => ("in_force", active_text, Some(key)),
        PolicyChangeKind::RolledBack => ("rolled_back", active_text, Some(key)),
        PolicyChangeKind::ConfirmTimedOut { unconfirmed_revision } => {
            ("fell_back", active_text + " again", Some(format!("{key} after {unconfirmed_revision}")))
        }
        PolicyChangeKind::Withdrawn => {
            ("withdrawn", "no active policy: all traffic is denied".to_owned(), None)
        }
        PolicyChangeKind::Refused => {
            ("refused", format!("could not load policy revision {number}, and kept its current policy"), None)
        }
    };
    let event = new_event(EventKind::Policy, event_type, text, cause);
    EventInfo { policy_revision: revision, policy_sha256: sha256.map(|it| to_hex(&it)), dedup_key, ..event }
}

/// A standalone node has loaded its policy file.
pub(crate) fn policy_file_loaded(revision: u32, file: &str) -> EventInfo {
    policy_changed(PolicyChangeKind::Local, Some(revision), None, &format!("read from {file}"))
}

/// Scheduled or expiring rules became active or inactive. `dedup_key` identifies the edge on all nodes, and is `None` if
/// this node's clock was set back.
pub(crate) fn rules_switched(text: String, is_active: bool, dedup_key: Option<String>) -> EventInfo {
    let event_type = if is_active { "rules_on" } else { "rules_off" };
    EventInfo { dedup_key, ..new_event(EventKind::Policy, event_type, text, "") }
}

pub(crate) fn fault_injected(fault: &NodeFault, duration_ms: u64, cause: &str) -> EventInfo {
    let duration_text = match duration_ms {
        0 => String::new(),
        ms => format!(" for {:.1} s", ms as f64 / 1e3),
    };
    let (name, description) = (fault.name(), tidegate_api::fault_description(fault.name()));
    let text = format!("a drill injected the fault `{name}` ({description}) on this node{duration_text}");
    new_event(EventKind::Drill, "fault", text, cause)
}

/// The VPN gateway became active on this node, and already knows `logins` clients.
pub(crate) fn gateway_activated(logins: u64) -> EventInfo {
    let clients = format_count(logins, "client");
    let text =
        format!("the VPN gateway is now active on this node ({clients} can reconnect without a new login)");
    new_event(EventKind::Gateway, "serves", text, "")
}

pub(crate) fn gateway_failed(cause: &str) -> EventInfo {
    new_event(EventKind::Gateway, "failed", "the VPN gateway is not running on this node", cause)
}

pub(crate) fn gateway_cleared(logins: u64, cause: &str) -> EventInfo {
    new_event(
        EventKind::Gateway,
        "cleared",
        format!("cleared {}", format_count(logins, "VPN session")),
        cause,
    )
}

pub(crate) fn block_changed(prefix: ipnet::IpNet, is_blocked: bool, cause: &str) -> EventInfo {
    let event_type = if is_blocked { "blocked" } else { "unblocked" };
    new_event(EventKind::Block, event_type, format!("{prefix} was {event_type}"), cause)
}

pub(crate) fn list_edited(text: String, cause: &str) -> EventInfo {
    new_event(EventKind::List, "edited", text, cause)
}

pub(crate) fn sessions_cleared(sessions: u64, cause: &str) -> EventInfo {
    let text = format!("cleared {}", format_count(sessions, "session"));
    EventInfo { moved_sessions: Some(sessions), ..new_event(EventKind::Session, "cleared", text, cause) }
}

pub(crate) fn drain_changed(is_drained: bool, cause: &str) -> EventInfo {
    match is_drained {
        true => new_event(EventKind::Node, "drained", "was drained by an operator", cause),
        false => new_event(EventKind::Node, "undrained", "is no longer drained", cause),
    }
}

pub(super) fn events_dropped(count: u64) -> EventInfo {
    let text = format!("could not record {}", format_count(count, "event"));
    new_event(EventKind::Journal, "left_out", text, "too many events occurred at once")
}

/// Fills in a stored event's node names and replaces the placeholders in its text.
pub(crate) fn fill_in_node_names(event: &mut EventInfo, name: impl Fn(u16) -> String) {
    let EventInfo {
        text,
        peer,
        peer_id,
        from_node: from,
        from_node_id: from_id,
        to_node: to,
        to_node_id: to_id,
        ..
    } = event;
    for (placeholder, id, node_name) in
        [("{peer}", peer_id, peer), ("{from}", from_id, from), ("{to}", to_id, to)]
    {
        *node_name = id.map(&name);
        if let Some(node_name) = node_name {
            *text = text.replace(placeholder, node_name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_text_has_node_names_and_one_line() {
        // Fails if a placeholder is left in the text, or if a multi-line error breaks the one-line format.
        let mut event = group_activated(3, Some(1), 2, "node 1\n  is down");
        fill_in_node_names(&mut event, |node| format!("fw-{node}"));
        assert_eq!(
            (event.text.as_str(), event.cause.as_deref()),
            ("took over group 3 from fw-1", Some("node 1 is down"))
        );
        assert_eq!((event.from_node.as_deref(), event.to_node.as_deref()), (Some("fw-1"), Some("fw-2")));
        let mut down = node_down(2);
        fill_in_node_names(&mut down, |node| format!("fw-{node}"));
        assert_eq!(down.text, "fw-2 is down");
        let long = stopping(&"ä".repeat(9_999));
        assert_eq!(long.cause.unwrap().chars().count(), CAUSE_CHARS_MAX + 3);
    }

    #[test]
    fn help_line_is_joined_to_its_error() {
        let failed = gateway_failed("no key\n  help: create one");
        assert_eq!(failed.cause.as_deref(), Some("no key; help: create one"));
    }
}
