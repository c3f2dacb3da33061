//! Converts events to human-readable text and to stable names for scripts.
//!
//! The journal identifies nodes by number. `{peer}`, `{from}` and `{to}` in a text are placeholders that are
//! replaced with node names for display.

use super::Happening;
use super::happening::PolicyTurn;
use crate::parts::view::hex;
use tidegate_api::EventKind;
use tidegate_api::counted;
use tidegate_api::{EventShow, NodeFault};

/// Maximum length of a stored cause in characters, because an error may quote an entire policy.
const CAUSE_MAX: usize = 300;

/// Builds an event without a timestamp.
fn event(kind: EventKind, what: &str, text: impl Into<String>) -> EventShow {
    EventShow { kind, what: what.to_owned(), text: text.into(), ..EventShow::default() }
}

/// Joins a cause into one line and truncates it. Returns `None` if it is empty.
fn cause(text: impl Into<String>) -> Option<String> {
    let text: String = text.into();
    let mut line = text.replace("\n  help:", "; help:").split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(CAUSE_MAX) {
        line.truncate(end);
        line.push_str("...");
    }
    Some(line).filter(|line| !line.is_empty())
}

/// Returns `event` with its cause set.
fn because(why: impl Into<String>, event: EventShow) -> EventShow {
    EventShow { cause: cause(why), ..event }
}

impl From<Happening> for EventShow {
    fn from(happening: Happening) -> EventShow {
        match happening {
            Happening::GroupTaken { group, from, to, cause: why, took_ms, sessions } => {
                let whose = if from.is_some() && from != to { " from {from}" } else { "" };
                let taken = event(EventKind::Group, "taken", format!("took over group {group}{whose}"));
                let taken = EventShow { took_ms, sessions, ..because(why, taken) };
                EventShow { group: Some(group), from_id: from, to_id: to, ..taken }
            }
            Happening::GroupLetGo { group, from, to, cause: why, took_ms } => {
                let text: String = match to.is_some() && from != to {
                    true => format!("released group {group} to {{to}}"),
                    false => format!("released group {group}"),
                };
                let let_go = event(EventKind::Group, "let_go", text);
                let let_go = EventShow { took_ms, ..because(why, let_go) };
                EventShow { group: Some(group), from_id: from, to_id: to, ..let_go }
            }
            Happening::MoveAsked { group, from, to, is_forced, cause: why } => {
                let asked = move_asked(group, to.is_some(), is_forced);
                EventShow { group, from_id: from, to_id: to, ..because(why, asked) }
            }
            Happening::MonitorFailed { group, cause: why } => {
                let text = format!("is not ready for group {group}");
                EventShow {
                    group: Some(group),
                    ..because(why, event(EventKind::Group, "monitor_failed", text))
                }
            }
            Happening::MonitorWell { group } => {
                let text = format!("is ready for group {group} again");
                EventShow { group: Some(group), ..event(EventKind::Group, "monitor_well", text) }
            }
            Happening::NodeAlive { node } => {
                EventShow { peer_id: Some(node), ..event(EventKind::Node, "alive", "{peer} is up") }
            }
            Happening::NodeDown { node } => {
                EventShow { peer_id: Some(node), ..event(EventKind::Node, "down", "{peer} is down") }
            }
            Happening::InSync => event(EventKind::Node, "in_sync", "is in sync"),
            Happening::CutOff => because(
                "the node was on the minority side of a partition",
                event(EventKind::Node, "cut_off", "is no longer in sync"),
            ),
            Happening::Paused { took_ms } => {
                EventShow { took_ms: Some(took_ms), ..event(EventKind::Node, "paused", "stalled") }
            }
            Happening::Started { cause: why } => because(why, event(EventKind::Node, "started", "started")),
            Happening::Ending { cause: why } => because(why, event(EventKind::Node, "ending", "is stopping")),
            Happening::Ageing { epoch, is_aggressive, is_agreed, cause: why, took_ms } => {
                // A change that this node decided alone happens at a different time on each node, so it gets
                // no key that merges it with other nodes' events.
                let shared = is_agreed.then(|| format!("ageing {epoch}"));
                let cause = why.and_then(cause);
                EventShow { epoch: Some(epoch), cause, took_ms, shared, ..ageing(is_aggressive) }
            }
            Happening::Members { what, text, cause: why, index } => {
                let shared = Some(members_name(what, index));
                EventShow { shared, ..because(why, event(EventKind::Member, what, text)) }
            }
            Happening::Policy { turn, revision, sha256, cause: why, took_ms } => EventShow {
                revision,
                sha256: sha256.map(|sha256| hex(&sha256)),
                cause: why.and_then(cause),
                took_ms,
                ..of_policy(turn, revision.unwrap_or_default())
            },
            Happening::Fault { fault, lasts_ms, cause: why } => because(why, begun(&fault, lasts_ms)),
            Happening::GatewayServes { federations } => {
                let text = format!(
                    "the VPN gateway is now active on this node ({} can reconnect without a new login)",
                    counted(federations, "client")
                );
                event(EventKind::Gateway, "serves", text)
            }
            Happening::GatewayFailed { cause: why } => because(
                why,
                event(EventKind::Gateway, "failed", "the VPN gateway is not running on this node"),
            ),
            Happening::Blocked { prefix, is_blocked, cause: why } => {
                let what = if is_blocked { "blocked" } else { "unblocked" };
                because(why, event(EventKind::Block, what, format!("{prefix} was {what}")))
            }
            Happening::GatewayCleared { federations, cause: why } => {
                let text = format!("cleared {}", counted(federations, "VPN session"));
                because(why, event(EventKind::Gateway, "cleared", text))
            }
            Happening::SessionsCleared { sessions, cause: why } => {
                let cleared = because(
                    why,
                    event(EventKind::Session, "cleared", format!("cleared {}", counted(sessions, "session"))),
                );
                EventShow { sessions: Some(sessions), ..cleared }
            }
            Happening::Drained { is_out, cause: why } => because(
                why,
                match is_out {
                    true => event(EventKind::Node, "drained", "was drained by an operator"),
                    false => event(EventKind::Node, "undrained", "is no longer drained"),
                },
            ),
            Happening::LeftOut { count } => because(
                "too many events occurred at once",
                event(
                    EventKind::Journal,
                    "left_out",
                    format!("could not record {}", counted(count, "event")),
                ),
            ),
        }
    }
}

fn move_asked(group: Option<u8>, is_whom_named: bool, is_forced: bool) -> EventShow {
    let (what, verb) = match is_forced {
        true => ("failover_asked", "failover"),
        false => ("switchover_asked", "switchover"),
    };
    let which = group.map_or_else(|| "all groups".to_owned(), |group| format!("group {group}"));
    let whom = if is_whom_named { " to {to}" } else { "" };
    event(EventKind::Group, what, format!("{verb} of {which}{whom} requested"))
}

fn ageing(is_aggressive: bool) -> EventShow {
    match is_aggressive {
        true => event(EventKind::Ageing, "aggressive", "aggressive ageing started"),
        false => event(EventKind::Ageing, "normal", "aggressive ageing stopped"),
    }
}

/// Builds the event for an injected fault.
fn begun(fault: &NodeFault, lasts_ms: u64) -> EventShow {
    let lasts = match lasts_ms {
        0 => String::new(),
        ms => format!(" for {:.1} s", ms as f64 / 1e3),
    };
    event(
        EventKind::Drill,
        "fault",
        format!(
            "a drill injected the fault `{}` ({}) on this node{lasts}",
            fault.name(),
            tidegate_api::fault_description(fault.name())
        ),
    )
}

/// Returns the key that identifies a membership change in the journals of all nodes.
pub(super) fn members_name(what: &str, index: u64) -> String {
    format!("{what} {index}")
}

fn of_policy(turn: PolicyTurn, revision: u32) -> EventShow {
    let in_force = format!("policy revision {revision} is active");
    match turn {
        PolicyTurn::Own => event(EventKind::Policy, "in_force", in_force),
        PolicyTurn::Agreed => EventShow {
            shared: Some(format!("policy {revision}")),
            ..event(EventKind::Policy, "in_force", in_force)
        },
        PolicyTurn::RolledBack => EventShow {
            shared: Some(format!("policy {revision}")),
            ..event(EventKind::Policy, "rolled_back", in_force)
        },
        PolicyTurn::FellBack { from } => EventShow {
            shared: Some(format!("policy {revision} after {from}")),
            ..event(EventKind::Policy, "fell_back", in_force + " again")
        },
        PolicyTurn::Withdrawn => {
            event(EventKind::Policy, "withdrawn", "no active policy: all traffic is denied")
        }
        PolicyTurn::Refused => event(
            EventKind::Policy,
            "refused",
            format!("could not load policy revision {revision}, and kept its current policy"),
        ),
    }
}

/// Fills in a stored event's node names and replaces the placeholders in its text.
pub(crate) fn name_nodes(event: &mut EventShow, name: impl Fn(u16) -> String) {
    let EventShow { text, peer, peer_id, from, from_id, to, to_id, .. } = event;
    for (place, id, known) in [("{peer}", peer_id, peer), ("{from}", from_id, from), ("{to}", to_id, to)] {
        *known = id.map(&name);
        if let Some(known) = known {
            *text = text.replace(place, known);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_says_who_and_why_in_one_line() {
        // Fails if a placeholder is left in the text, or if a multi-line error breaks the one-line format.
        let taken = Happening::GroupTaken {
            group: 3,
            from: Some(1),
            to: Some(2),
            cause: "node 1\n  is down".into(),
            took_ms: Some(142),
            sessions: Some(100),
        };
        let mut event = EventShow::from(taken);
        name_nodes(&mut event, |node| format!("fw-{node}"));
        assert_eq!(
            (event.text.as_str(), event.cause.as_deref()),
            ("took over group 3 from fw-1", Some("node 1 is down"))
        );
        assert_eq!((event.from.as_deref(), event.to.as_deref()), (Some("fw-1"), Some("fw-2")));
        let mut down = EventShow::from(Happening::NodeDown { node: 2 });
        name_nodes(&mut down, |node| format!("fw-{node}"));
        assert_eq!(down.text, "fw-2 is down");
        let long = EventShow::from(Happening::Ending { cause: "ä".repeat(9_999) });
        assert_eq!(long.cause.unwrap().chars().count(), CAUSE_MAX + 3);
    }

    #[test]
    fn help_line_is_joined_to_its_error() {
        let failed =
            EventShow::from(Happening::GatewayFailed { cause: "no key\n  help: create one".to_owned() });
        assert_eq!(failed.cause.as_deref(), Some("no key; help: create one"));
    }
}
