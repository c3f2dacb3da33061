//! Redacts user names and host addresses from the status page, unless `metrics.show_names` is set.
//!
//! Redaction uses an allowlist, because events from newer releases could contain anything.

use std::net::{IpAddr, SocketAddr};
use tidegate_api::{EventKind, EventShow};

/// Removes user names and host addresses from an event.
pub(super) fn nameless(event: EventShow) -> EventShow {
    use EventKind::{Ageing, Drill, Gateway, Group, Journal, Member, Node, Policy, Session};
    let (text, cause) = match (&event.kind, event.what.as_str()) {
        (Group, "taken" | "let_go")
        | (Node, "started" | "ending" | "cut_off")
        | (Ageing, "aggressive" | "normal")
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
        (kind, what) => (format!("{kind}: {}", what.replace('_', " ")), None),
    };
    EventShow { text, cause, ..event }
}

/// Redacts host addresses in a `status` message. Keeps route prefixes and the addresses in `public`.
pub(super) fn hostless(sentence: &str, public: &[&str]) -> String {
    let word = |word: &str| {
        let whole = word.trim_matches([',', ';', '.', '(', ')', '`', '"']);
        // A trailing colon can be punctuation or part of an IPv6 address.
        let is_host = |it: &&str| it.parse::<IpAddr>().is_ok() || it.parse::<SocketAddr>().is_ok();
        match [whole, whole.strip_suffix(':').unwrap_or(whole)].into_iter().find(is_host) {
            Some(host) if !public.contains(&host) => word.replace(host, "(address)"),
            _ => word.to_owned(),
        }
    };
    sentence.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_people_nor_hosts_are_named() {
        // Fails if an unknown event type is shown verbatim, which could leak names or addresses.
        let shown = |kind: &str, what: &str, text: &str| {
            let (what, text, cause) = (what.to_owned(), text.to_owned(), Some("ann".to_owned()));
            let event = nameless(EventShow { kind: kind.into(), what, text, cause, ..EventShow::default() });
            (event.text, event.cause)
        };
        assert_eq!(shown("node", "drained", "is drained"), ("is drained".to_owned(), None));
        assert_eq!(shown("policy", "new_thing", "about 10.0.0.7"), ("policy: new thing".to_owned(), None));
        assert_eq!(
            hostless("no route 0.0.0.0/0 as to 10.0.0.7, fd00::7: or [fd00::]:22 (10.0.0.1)", &["10.0.0.1"]),
            "no route 0.0.0.0/0 as to (address), (address): or (address) (10.0.0.1)"
        );
    }
}
