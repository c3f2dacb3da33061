//! Redacts user names and host addresses from the status page, unless `metrics.show_names` is set.
//!
//! Redaction uses an allowlist, because events from newer releases could contain anything.

use ipnet::Ipv6Net;
use std::net::{IpAddr, SocketAddr};
use tidegate_api::{ConditionInfo, EventInfo, EventKind};

/// Removes user names and host addresses from an event.
pub(super) fn redact_event(event: EventInfo) -> EventInfo {
    use EventKind::{Ageing, Drill, Gateway, Group, Journal, Member, Node, Policy, Session, Uplink};
    let (text, cause) = match (&event.kind, event.event_type.as_str()) {
        (Group, "taken" | "let_go")
        | (Node, "started" | "ending" | "cut_off")
        | (Ageing, "aggressive" | "normal")
        | (Uplink, "up" | "lossy" | "down" | "unknown" | "route_lost" | "route_restored")
        | (Journal, "left_out") => (event.text, event.cause),
        (Group, "monitor_failed" | "monitor_well" | "failover_asked" | "switchover_asked")
        | (Node, "alive" | "down" | "in_sync" | "paused" | "drained" | "undrained")
        | (Policy, "in_force" | "rolled_back" | "fell_back" | "withdrawn" | "refused")
        | (Member, "founded" | "removed" | "voters")
        | (Gateway, "serves" | "failed" | "cleared")
        | (Session, "cleared")
        | (Drill, "fault") => (event.text, None),
        (Member, "joined") => {
            (event.text.split(" by join token").next().unwrap_or_default().to_owned(), None)
        }
        (kind, event_name) => (format!("{kind}: {}", event_name.replace('_', " ")), None),
    };
    EventInfo { text, cause, ..event }
}

/// Returns a condition's message, or only its name and remedy if the message contains host names.
pub(super) fn redact_condition(condition: &ConditionInfo) -> String {
    match condition.code.as_str() {
        code @ ("stale_host_names" | "syslog_unreachable" | "log_records_lost") => {
            format!("{}; {}", code.replace('_', " "), condition.remedy)
        }
        _ => condition.message.clone(),
    }
}

/// Redacts host addresses in a `status` message. Keeps route prefixes and the addresses in `visible_addresses`.
pub(super) fn redact_host_addresses(message: &str, visible_addresses: &[&str]) -> String {
    let word = |word: &str| {
        let trimmed = word.trim_matches([',', ';', '.', '(', ')', '`', '"']);
        // A trailing colon can be punctuation or part of an IPv6 address.
        let is_host = |it: &&str| it.parse::<IpAddr>().is_ok() || it.parse::<SocketAddr>().is_ok();
        match [trimmed, trimmed.strip_suffix(':').unwrap_or(trimmed)].into_iter().find(is_host) {
            Some(host) if !visible_addresses.contains(&host) => word.replace(host, "(address)"),
            _ => word.to_owned(),
        }
    };
    message.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// Redacts the IPv6 prefixes in the message of a limit episode. Unlike the prefix of a route, such a prefix
/// identifies a source.
pub(super) fn redact_source_prefixes(message: &str) -> String {
    let words =
        message.split(' ').map(|word| if word.parse::<Ipv6Net>().is_ok() { "(address)" } else { word });
    words.collect::<Vec<&str>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_names_and_hosts_are_redacted() {
        // Fails if an unknown event type is shown verbatim, which could leak names or addresses.
        let redacted = |kind: &str, event_name: &str, text: &str| {
            let (event_name, text, cause) = (event_name.to_owned(), text.to_owned(), Some("ann".to_owned()));
            let event = redact_event(EventInfo {
                kind: kind.into(),
                event_type: event_name,
                text,
                cause,
                ..EventInfo::default()
            });
            (event.text, event.cause)
        };
        assert_eq!(redacted("node", "drained", "is drained"), ("is drained".to_owned(), None));
        assert_eq!(redacted("policy", "new_thing", "about 10.0.0.7"), ("policy: new thing".to_owned(), None));
        assert_eq!(
            redact_host_addresses(
                "no route 0.0.0.0/0 as to 10.0.0.7, fd00::7: or [fd00::]:22 (10.0.0.1)",
                &["10.0.0.1"]
            ),
            "no route 0.0.0.0/0 as to (address), (address): or (address) (10.0.0.1)"
        );
    }
}
