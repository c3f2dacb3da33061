//! Converts events to human-readable text and to stable names for scripts.
//!
//! The journal identifies nodes by number. `{peer}`, `{from}` and `{to}` in a text are placeholders that are
//! replaced with node names for display.

use super::JournalEvent;
use super::event::PolicyChangeKind;
use crate::core::display::to_hex;
use tidegate_api::EventKind;
use tidegate_api::format_count;
use tidegate_api::{EventInfo, NodeFault};

/// Maximum length of a stored cause in characters, because an error may quote an entire policy.
const CAUSE_CHARS_MAX: usize = 300;

/// Builds an event without a timestamp.
fn new_event(kind: EventKind, event_type: &str, text: impl Into<String>) -> EventInfo {
    EventInfo { kind, event_type: event_type.to_owned(), text: text.into(), ..EventInfo::default() }
}

/// Joins a cause into one line and truncates it. Returns `None` if it is empty.
fn flatten_and_truncate_cause(text: impl Into<String>) -> Option<String> {
    let text: String = text.into();
    let mut line = text.replace("\n  help:", "; help:").split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(CAUSE_CHARS_MAX) {
        line.truncate(end);
        line.push_str("...");
    }
    Some(line).filter(|line| !line.is_empty())
}

/// Returns `event` with its cause set.
fn with_cause(reason: impl Into<String>, event: EventInfo) -> EventInfo {
    EventInfo { cause: flatten_and_truncate_cause(reason), ..event }
}

impl From<JournalEvent> for EventInfo {
    fn from(journal_event: JournalEvent) -> EventInfo {
        match journal_event {
            JournalEvent::GroupActivated { group, from, to, cause: reason, vacant_ms, sessions } => {
                let from_text = if from.is_some() && from != to { " from {from}" } else { "" };
                let takeover =
                    new_event(EventKind::Group, "taken", format!("took over group {group}{from_text}"));
                let takeover = EventInfo {
                    took_ms: vacant_ms,
                    moved_sessions: sessions,
                    ..with_cause(reason, takeover)
                };
                EventInfo { redundancy_group: Some(group), from_node_id: from, to_node_id: to, ..takeover }
            }
            JournalEvent::GroupReleased { group, from, to, cause: reason, vacant_ms } => {
                let text: String = match to.is_some() && from != to {
                    true => format!("released group {group} to {{to}}"),
                    false => format!("released group {group}"),
                };
                let released = new_event(EventKind::Group, "let_go", text);
                let released = EventInfo { took_ms: vacant_ms, ..with_cause(reason, released) };
                EventInfo { redundancy_group: Some(group), from_node_id: from, to_node_id: to, ..released }
            }
            JournalEvent::MoveRequested { group, from, to, is_forced, cause: reason } => {
                let request = failover_or_switchover_request_event(group, to.is_some(), is_forced);
                EventInfo {
                    redundancy_group: group,
                    from_node_id: from,
                    to_node_id: to,
                    ..with_cause(reason, request)
                }
            }
            JournalEvent::MonitorFailed { group, cause: reason } => {
                let text = format!("is not ready for group {group}");
                EventInfo {
                    redundancy_group: Some(group),
                    ..with_cause(reason, new_event(EventKind::Group, "monitor_failed", text))
                }
            }
            JournalEvent::MonitorRecovered { group } => {
                let text = format!("is ready for group {group} again");
                EventInfo {
                    redundancy_group: Some(group),
                    ..new_event(EventKind::Group, "monitor_well", text)
                }
            }
            JournalEvent::NodeUp { node } => {
                EventInfo { peer_id: Some(node), ..new_event(EventKind::Node, "alive", "{peer} is up") }
            }
            JournalEvent::NodeDown { node } => {
                EventInfo { peer_id: Some(node), ..new_event(EventKind::Node, "down", "{peer} is down") }
            }
            JournalEvent::NotifyChanged { group, is_active, failure } => {
                let role: &str = if is_active { "active" } else { "standby" };
                let (event_type, result) = if failure.is_some() {
                    ("notify_failed", "fails")
                } else {
                    ("notify_recovered", "succeeds")
                };
                let event = new_event(
                    EventKind::Group,
                    event_type,
                    format!("notify command for group {group} {result} for the {role} role"),
                );
                EventInfo { redundancy_group: Some(group), ..with_cause(failure.unwrap_or_default(), event) }
            }
            JournalEvent::UplinkChanged { event_type, text, cause } => {
                with_cause(cause, new_event(EventKind::Uplink, &event_type, text))
            }
            JournalEvent::InSync => new_event(EventKind::Node, "in_sync", "is in sync"),
            JournalEvent::Partitioned => with_cause(
                "the node was on the minority side of a partition",
                new_event(EventKind::Node, "cut_off", "is no longer in sync"),
            ),
            JournalEvent::Stalled { duration_ms } => {
                EventInfo { took_ms: Some(duration_ms), ..new_event(EventKind::Node, "paused", "stalled") }
            }
            JournalEvent::Started { cause: reason } => {
                with_cause(reason, new_event(EventKind::Node, "started", "started"))
            }
            JournalEvent::Stopping { cause: reason } => {
                with_cause(reason, new_event(EventKind::Node, "ending", "is stopping"))
            }
            JournalEvent::AgeingChanged {
                epoch,
                is_aggressive,
                is_cluster_decision,
                cause: reason,
                duration_ms,
            } => {
                // A change that this node decided alone happens at a different time on each node, so it gets
                // no key that merges it with other nodes' events.
                let dedup_key = is_cluster_decision.then(|| format!("ageing {epoch}"));
                let cause = reason.and_then(flatten_and_truncate_cause);
                EventInfo {
                    ageing_epoch: Some(epoch),
                    cause,
                    took_ms: duration_ms,
                    dedup_key,
                    ..ageing_event(is_aggressive)
                }
            }
            JournalEvent::LimitReached { action, text, cause: reason } => {
                with_cause(reason, new_event(EventKind::Limit, action.as_str(), text))
            }
            JournalEvent::MembershipChanged { change_kind: event_type, text, cause: reason, log_index } => {
                let dedup_key = Some(membership_dedup_key(event_type, log_index));
                EventInfo { dedup_key, ..with_cause(reason, new_event(EventKind::Member, event_type, text)) }
            }
            JournalEvent::PolicyChanged { kind, revision, sha256, cause: reason, duration_ms } => EventInfo {
                policy_revision: revision,
                policy_sha256: sha256.map(|sha256| to_hex(&sha256)),
                cause: reason.and_then(flatten_and_truncate_cause),
                took_ms: duration_ms,
                ..policy_event(kind, revision.unwrap_or_default())
            },
            JournalEvent::FaultInjected { fault, duration_ms, cause: reason } => {
                with_cause(reason, fault_event(&fault, duration_ms))
            }
            JournalEvent::GatewayActivated { federations } => {
                let text = format!(
                    "the VPN gateway is now active on this node ({} can reconnect without a new login)",
                    format_count(federations, "client")
                );
                new_event(EventKind::Gateway, "serves", text)
            }
            JournalEvent::GatewayFailed { cause: reason } => with_cause(
                reason,
                new_event(EventKind::Gateway, "failed", "the VPN gateway is not running on this node"),
            ),
            JournalEvent::BlockChanged { prefix, is_blocked, cause: reason } => {
                let event_type = if is_blocked { "blocked" } else { "unblocked" };
                with_cause(
                    reason,
                    new_event(EventKind::Block, event_type, format!("{prefix} was {event_type}")),
                )
            }
            JournalEvent::RulesSwitched { text, is_active, dedup_key } => EventInfo {
                dedup_key,
                ..new_event(EventKind::Policy, if is_active { "rules_on" } else { "rules_off" }, text)
            },
            JournalEvent::ListEdited { text, cause: reason } => {
                with_cause(reason, new_event(EventKind::List, "edited", text))
            }
            JournalEvent::GatewayCleared { federations, cause: reason } => {
                let text = format!("cleared {}", format_count(federations, "VPN session"));
                with_cause(reason, new_event(EventKind::Gateway, "cleared", text))
            }
            JournalEvent::SessionsCleared { sessions, cause: reason } => {
                let cleared = with_cause(
                    reason,
                    new_event(
                        EventKind::Session,
                        "cleared",
                        format!("cleared {}", format_count(sessions, "session")),
                    ),
                );
                EventInfo { moved_sessions: Some(sessions), ..cleared }
            }
            JournalEvent::DrainChanged { is_drained, cause: reason } => with_cause(
                reason,
                match is_drained {
                    true => new_event(EventKind::Node, "drained", "was drained by an operator"),
                    false => new_event(EventKind::Node, "undrained", "is no longer drained"),
                },
            ),
            JournalEvent::EventsDropped { count } => with_cause(
                "too many events occurred at once",
                new_event(
                    EventKind::Journal,
                    "left_out",
                    format!("could not record {}", format_count(count, "event")),
                ),
            ),
        }
    }
}

fn failover_or_switchover_request_event(group: Option<u8>, has_target: bool, is_forced: bool) -> EventInfo {
    let (event_type, operation) = match is_forced {
        true => ("failover_asked", "failover"),
        false => ("switchover_asked", "switchover"),
    };
    let groups_text = group.map_or_else(|| "all groups".to_owned(), |group| format!("group {group}"));
    let to_text = if has_target { " to {to}" } else { "" };
    new_event(EventKind::Group, event_type, format!("{operation} of {groups_text}{to_text} requested"))
}

fn ageing_event(is_aggressive: bool) -> EventInfo {
    match is_aggressive {
        true => new_event(EventKind::Ageing, "aggressive", "aggressive ageing started"),
        false => new_event(EventKind::Ageing, "normal", "aggressive ageing stopped"),
    }
}

/// Builds the event for an injected fault.
fn fault_event(fault: &NodeFault, duration_ms: u64) -> EventInfo {
    let duration_text = match duration_ms {
        0 => String::new(),
        ms => format!(" for {:.1} s", ms as f64 / 1e3),
    };
    new_event(
        EventKind::Drill,
        "fault",
        format!(
            "a drill injected the fault `{}` ({}) on this node{duration_text}",
            fault.name(),
            tidegate_api::fault_description(fault.name())
        ),
    )
}

/// Returns the key that identifies a membership change in the journals of all nodes.
pub(super) fn membership_dedup_key(event_type: &str, index: u64) -> String {
    format!("{event_type} {index}")
}

fn policy_event(kind: PolicyChangeKind, revision: u32) -> EventInfo {
    let active_text = format!("policy revision {revision} is active");
    match kind {
        PolicyChangeKind::Local => new_event(EventKind::Policy, "in_force", active_text),
        PolicyChangeKind::Committed => EventInfo {
            dedup_key: Some(format!("policy {revision}")),
            ..new_event(EventKind::Policy, "in_force", active_text)
        },
        PolicyChangeKind::RolledBack => EventInfo {
            dedup_key: Some(format!("policy {revision}")),
            ..new_event(EventKind::Policy, "rolled_back", active_text)
        },
        PolicyChangeKind::ConfirmTimedOut { unconfirmed_revision } => EventInfo {
            dedup_key: Some(format!("policy {revision} after {unconfirmed_revision}")),
            ..new_event(EventKind::Policy, "fell_back", active_text + " again")
        },
        PolicyChangeKind::Withdrawn => {
            new_event(EventKind::Policy, "withdrawn", "no active policy: all traffic is denied")
        }
        PolicyChangeKind::Refused => new_event(
            EventKind::Policy,
            "refused",
            format!("could not load policy revision {revision}, and kept its current policy"),
        ),
    }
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
        let takeover = JournalEvent::GroupActivated {
            group: 3,
            from: Some(1),
            to: Some(2),
            cause: "node 1\n  is down".into(),
            vacant_ms: Some(142),
            sessions: Some(100),
        };
        let mut event = EventInfo::from(takeover);
        fill_in_node_names(&mut event, |node| format!("fw-{node}"));
        assert_eq!(
            (event.text.as_str(), event.cause.as_deref()),
            ("took over group 3 from fw-1", Some("node 1 is down"))
        );
        assert_eq!((event.from_node.as_deref(), event.to_node.as_deref()), (Some("fw-1"), Some("fw-2")));
        let mut down = EventInfo::from(JournalEvent::NodeDown { node: 2 });
        fill_in_node_names(&mut down, |node| format!("fw-{node}"));
        assert_eq!(down.text, "fw-2 is down");
        let long = EventInfo::from(JournalEvent::Stopping { cause: "ä".repeat(9_999) });
        assert_eq!(long.cause.unwrap().chars().count(), CAUSE_CHARS_MAX + 3);
    }

    #[test]
    fn help_line_is_joined_to_its_error() {
        let failed =
            EventInfo::from(JournalEvent::GatewayFailed { cause: "no key\n  help: create one".to_owned() });
        assert_eq!(failed.cause.as_deref(), Some("no key; help: create one"));
    }
}
